"""What a run's changes of roles cost: the primaries' AOFs, and writes that need a replica."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from clusterboot.core.goal.examine import examine
from clusterboot.core.goal.forecast import forecast_run
from clusterboot.core.goal.side_effects import (
    lost_aof_warnings,
    stopped_write_warnings,
)
from clusterboot.core.plan.steps import Failover
from tests.core.goal.live_clusters import P, R, file, live, look
from tests.core.goal.test_majority import on_hosts
from tests.core.goal.test_pins import PROMOTED

SPREAD = "a1b2 c2d3 e3f1"
FAILED_OVER = "a1b2 c2d3 f1e3"
NEW_PINS = {"b": P, "d": P, "f": P}


def planned(world, top, **config):
    extended, views, retiring = look(world, top)
    views = views.with_views({name: replace(view, config=config) for name, view in views.items()})
    goal = examine(extended, views, retiring, rebalance=True)
    return extended, goal, forecast_run(extended, goal, retiring.leavers, rebalance=True)


def test_spreading_fails_back_to_the_original_primary():
    shards = "a1d2g3 b2e3h1 c3f1i2"
    for old, new in ("ad", "ag", "be", "bh", "cf", "ci"):
        world = on_hosts(shards)
        world.do(Failover(new, old))
        steps = live(world, file(world, sorted(world.servers))._replace(replicas=2))
        assert [step for step in steps if isinstance(step, Failover)] == [Failover(old, new, spreads=True)]


@pytest.mark.parametrize(
    ("shards", "with_aof", "keys", "leave", "named"),
    [
        pytest.param(SPREAD, "ace", NEW_PINS, "", "bdf", id="pinned replicas"),
        pytest.param(SPREAD, "abcdef", NEW_PINS, "", "", id="an AOF everywhere"),
        pytest.param(SPREAD, "", NEW_PINS, "", "", id="no AOF"),
        pytest.param(FAILED_OVER, "bdf", {}, "", "ace", id="failing back"),
        pytest.param(FAILED_OVER, "bdf", {"e": P}, "", "ace", id="failing back to a pin"),
        pytest.param(FAILED_OVER, "ace", {"e": R}, "", "bdf", id="no way to fail back"),
        pytest.param("a1b2 c2d3 e3f4 g4h1", "aceg", {"g": R}, "h", "", id="fewer shards"),
        pytest.param("a1b4x5 c2d3 e3f1", "acex", {"b": P}, "a", "b", id="the wrong successor"),
        pytest.param("a1b4x5 c2d3 e3f1", "ace", {"b": P}, "a", "", id="named by settings-differ"),
    ],
)
def test_fewer_primaries_with_an_aof_get_a_warning(shards, with_aof, keys, leave, named):
    world = on_hosts(shards)
    for name in with_aof:
        world[name].info["aof_enabled"] = "1"
    if shards == FAILED_OVER:
        world["f"].info |= PROMOTED
    staying = [name for name in "acegbdfhx" if name in world.servers and name not in leave]
    extended, goal, forecast = planned(world, file(world, staying, leave=leave, **keys))
    assert forecast.steps
    messages = [problem.message for problem in lost_aof_warnings(extended, forecast, goal.views)]
    listed = "".join(messages).rpartition(": ")[2]
    assert "".join(sorted(re.findall(r"\b\w\b", listed))) == named


@pytest.mark.parametrize(
    ("shards", "required", "blocked"),
    [
        ("a1b1 c2d2 e3f4", "1", 1),
        ("a1b1 c2d2 e3f4", "0", 0),
        ("a1b1g3 c2d2h4 e3f4i1", "1", 0),
        ("a1b1g3 c2d2h4 e3f4i1", "2", 1),
    ],
)
def test_a_swap_of_needed_replicas_gets_a_warning_and_no_refusal(shards, required, blocked):
    world = on_hosts(shards)
    top = file(world, world.servers, b={"replica_of": "c"}, d={"replica_of": "a"})
    _, goal, forecast = planned(world, top, **{"min-replicas-to-write": required})
    assert (len(forecast.steps), goal.refusals) == (2, ())
    assert len(list(stopped_write_warnings(goal.target.places, forecast.steps, goal.views))) == blocked


def test_spreading_two_replicas_per_shard_never_stops_writes_that_need_one():
    world = on_hosts("a1d1g1 b2e2h2 c3f3i3")
    top = file(world, sorted(world.servers))._replace(replicas=2)
    _, goal, forecast = planned(world, top, **{"min-replicas-to-write": "1"})
    assert len(forecast.steps) == 6
    assert list(stopped_write_warnings(goal.target.places, forecast.steps, goal.views)) == []
