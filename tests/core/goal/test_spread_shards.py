"""One `up --rebalance` spreads the shards of a live cluster, with few syncs, and no failover undoes that."""

from __future__ import annotations

import random

import pytest

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.core.diagnosis.health import faults_for_monitors
from clusterboot.core.goal.examine import examine
from clusterboot.core.plan.steps import Failover, Replicate
from tests.core.goal.live_clusters import assess, live, owners
from tests.core.plan.layouts import (
    needlessly_in_one_place,
    regular_layouts,
    shards_of,
    unevenly_shared,
)
from tests.core.plan.samples import zoned
from tests.models.world import fresh

SIZES = [8, pytest.param(24, marks=pytest.mark.slow)]


def cluster(top, shards):
    """A live cluster with these shards. Each is a list of names, with its primary first."""
    world = fresh(top)
    world.join(*top.names)
    for (primary, *replicas), slots in zip(
        shards, split_by_weight(ALL_SLOTS, [1] * len(shards)), strict=True
    ):
        world[primary].slots = slots
        for name in replicas:
            world[name].primary = primary
    return world


def formed_at_random(top, dice):
    names = dice.sample(top.names, len(top.names))
    count = len(names) // (1 + top.replicas)
    return cluster(top, [names[start::count] for start in range(count)])


def live_shards(top, world):
    return shards_of(top, {name: server.primary for name, server in world.servers.items()})


def moved_replicas(steps):
    return [step.node for step in steps if isinstance(step, Replicate)]


def fail_over_some(world, dice):
    for primary in owners(world):
        replicas = [name for name, server in world.servers.items() if server.primary == primary]
        if dice.random() < 0.7:
            world.do(Failover(dice.choice(replicas), primary))


def faults(top, world):
    return faults_for_monitors(examine(top, world.views()).warnings)


@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize("most_nodes", SIZES)
def test_after_one_rebalance_no_failover_makes_a_replica_move(replicas, most_nodes):
    dice = random.Random(replicas)
    for label, top in regular_layouts(replicas, most_nodes):
        world = formed_at_random(top, dice)
        assert assess(world, top, rebalance=False)[1] == (), f"plain up changes nothing: {label}"
        live(world, top)
        assert unevenly_shared(live_shards(top, world)) == set(), label
        assert needlessly_in_one_place(live_shards(top, world)) == 0, label
        fail_over_some(world, dice)
        assert moved_replicas(live(world, top)) == [], label


@pytest.mark.parametrize("most_nodes", SIZES)
def test_runs_that_are_killed_after_each_move_reach_the_best_layout_too(most_nodes):
    dice = random.Random(0)
    for label, top in regular_layouts(2, most_nodes):
        world = formed_at_random(top, dice)
        live(world, top, cut_off=True)
        assert unevenly_shared(live_shards(top, world)) == set(), label


@pytest.mark.parametrize(
    ("zones", "replicas", "shards", "syncs"),
    [
        # Each shard has both replicas in one zone, and so needs one other replica.
        ("x y z " * 3, 2, "aeh bfi cdg", 3),
        ("x y z " * 6, 2, "ahk bil cgj dnq eor fmp", 6),
        # The first shard could swap with the second, but a swap with the third corrects both.
        ("x y y x w z x z z", 2, "abc def ghi", 2),
        # A shard that is all in one zone takes the extra replica of another shard.
        ("x x y x z x y", 1, "ab cd efg", 1),
        # A shard with too many replicas gives up the one that suits both shards.
        ("x y z x y z", 2, "ab cdef", 1),
        # A replica in its primary's zone stays, if some shard must have two nodes there.
        ("x x y y y x x y x", 2, "abc def ghi", 0),
    ],
)
@pytest.mark.parametrize("cut_off", [False, True])
def test_a_rebalance_syncs_no_more_replicas_than_it_must(zones, replicas, shards, syncs, cut_off):
    top = zoned(zones, replicas=replicas)
    world = cluster(top, shards.split())
    assert len(moved_replicas(live(world, top, cut_off=cut_off))) == syncs
    assert unevenly_shared(live_shards(top, world)) == set()
    assert needlessly_in_one_place(live_shards(top, world)) == 0


def test_two_replicas_in_one_zone_get_no_warning():
    top = zoned("x y z " * 3, replicas=2)
    assert examine(top, cluster(top, ["aeh", "bfi", "cdg"]).views()).warnings == ()


@pytest.mark.parametrize("most_nodes", SIZES)
def test_a_warning_that_a_rebalance_ends_advises_one(most_nodes):
    dice = random.Random(0)
    for label, top in regular_layouts(2, most_nodes):
        world = formed_at_random(top, dice)
        before = faults(top, world)
        live(world, top)
        lasting = {problem.code for problem in faults(top, world)}
        for problem in before:
            assert problem.code in lasting or problem.hint.startswith(f"run '{REBALANCE}'"), label
