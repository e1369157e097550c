"""How a look becomes the next goal of a run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.core.up.final_result import preview
from clusterboot.core.up.request import UpRequest
from clusterboot.core.up.run import Run, accept_goal, goal_for
from clusterboot.errors import Refused
from clusterboot.render.forecast import headline
from tests.core.goal.live_clusters import add, file, running
from tests.core.up.model import Fleet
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


async def test_a_dry_run_that_only_meets_counts_the_nodes_before_and_after() -> None:
    world = running(3, 1)
    add(world, "a", "b")
    request = UpRequest(
        file(world, world.servers), Fleet("ab"), lambda event: None, Deadline(10), mesh_only=True
    )
    run = Run(request, dry_run=True)
    assert headline(preview(run, accept_goal(run, goal_for(run, world.views())))) == "6 → 8 nodes"
