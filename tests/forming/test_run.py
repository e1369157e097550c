"""How a look becomes the next goal of a run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.errors import Refused
from clusterboot.forming.request import UpRequest
from clusterboot.forming.run import Run, accept_goal, goal_for
from tests.forming.model import Fleet
from tests.models.world import build, node, topology


async def test_a_run_that_is_stuck_sends_no_meet_to_a_loopback_address() -> None:
    """The receiver would meet itself there, or another server on its own host."""
    top = topology("a", "b", node("c", host="127.0.0.1"))
    world = build(top, "", "abc")
    world["c"].ip = "127.0.0.1"
    world["c"].knows = {"a"}
    views = world.views()
    views = views.with_views({"c": replace(views["c"], ip="127.0.0.1")})
    run = Run(UpRequest(top, Fleet("abc"), lambda event: None, Deadline(10)))
    goal = goal_for(run, views)
    assert (goal.plan.groups, goal.plan.meets) == (1, ())
    with pytest.raises(Refused) as refused:
        accept_goal(run, goal, stuck=True)
    assert [problem.code for problem in refused.value.problems] == ["loopback-among-others"]
