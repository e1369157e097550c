"""What a run concludes from a later look: keys lost in a restart, an undone failover, ownerless slots."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.core.nodes.data_files import Persistence
from clusterboot.core.plan.steps import AddSlots
from clusterboot.core.safety.ownerless_slots import ownerless_slots_problem
from clusterboot.core.safety.unsaved_keys import (
    failed_save_problem,
    failed_save_refusal,
    moved_keys_lost_problem,
    restarted_from_dump,
    stopped_early_warning,
)
from clusterboot.resize.rebalance.undone_failovers import Candidate, lost_writes_problem, needs_another_check
from tests.core.goal.live_clusters import running

RESTARTED = {"run_id": "new"}
PROMOTED = {"second_repl_offset": "7", "master_replid2": "b" * 40}


def fail_over(world, *, old_knows: bool = True) -> None:
    world["p1-1"].primary, world["p1-1"].slots = None, world["p1"].slots
    if old_knows:
        world["p1"].primary, world["p1"].slots = "p1-1", NO_SLOTS


@pytest.mark.parametrize(
    ("info", "change", "lost"),
    [
        ({}, None, False),
        (RESTARTED, None, True),
        (RESTARTED | {"aof_enabled": "1"}, None, False),
        (RESTARTED | PROMOTED, None, False),
        (RESTARTED, fail_over, False),
        (RESTARTED, lambda world: fail_over(world, old_knows=False), False),
    ],
)
def test_a_restart_loses_the_moved_keys_unless_an_aof_or_a_replica_has_them(info, change, lost) -> None:
    world = running(3, 1)
    before = world.view("p1")
    world["p1"].info = info
    if change:
        change(world)
    assert restarted_from_dump(before, world.views()) == lost


@pytest.mark.parametrize(
    ("votes", "seen", "info", "change", "lost"),
    [
        (0, False, {}, None, False),
        (1, False, {}, None, False),
        (2, False, {}, None, True),
        (0, True, {}, None, True),
        (2, True, RESTARTED, None, True),
        (2, True, PROMOTED, None, False),  # it has synced, and was elected again
        (2, True, {}, fail_over, False),
        (2, True, {}, lambda world: fail_over(world, old_knows=False), False),
    ],
)
def test_writes_are_lost_if_an_elected_replica_follows_its_unchanged_primary(votes, seen, info, change, lost):
    def with_votes(view, number):
        counts = {"cluster_size": "3", "cluster_stats_messages_auth-ack_received": str(5 + number)}
        return replace(view, cluster=counts)

    world = running(3, 1)
    candidate = Candidate(with_votes(world.view("p1-1"), 0), world.view("p1"), seen)
    world["p1"].info = info
    if change:
        change(world)
    views = world.views().with_views({"p1-1": with_votes(world.view("p1-1"), votes)})
    assert bool(lost_writes_problem(candidate, views)) == lost


def keep_only_new_slots(world) -> None:
    fail_over(world, old_knows=False)
    world["p1"].slots, world["p2"].slots = world["p2"].slots.take(2)


def lose_shard_but_stay_primary(world) -> None:
    world["p1-1"].primary = None
    world["p1-1"].slots, world["p2"].slots = world["p2"].slots.take(2)


@pytest.mark.parametrize(
    ("change", "checked_again"),
    [
        (None, True),
        (lambda world: fail_over(world, old_knows=False), True),
        (lose_shard_but_stay_primary, True),
        (fail_over, False),
        (keep_only_new_slots, False),
    ],
)
def test_a_shard_is_checked_until_its_old_primary_has_lost_its_slots(change, checked_again) -> None:
    world = running(3, 1)
    candidate = Candidate(world.view("p1-1"), world.view("p1"), elected=True)
    if change:
        change(world)
    assert needs_another_check(candidate, world.views()) == checked_again


def test_only_slots_that_were_served_in_the_run_stop_it() -> None:
    steps = [AddSlots("a", Slots.parse("0-9"))]
    assert ownerless_slots_problem(steps, Slots.parse("10-20")) is None
    problem = ownerless_slots_problem(steps, Slots.parse("9-20"))
    assert problem.message == "slot 9 lost its owner during the run, so its keys may be lost."


@pytest.mark.parametrize(
    ("name", "config", "effect"),
    [
        ("p1", {}, "and rejects all writes until it has"),
        ("p1-1", {}, "and may exit at the next write"),
        ("p1", {"stop-writes-on-bgsave-error": "no"}, "so a crash would lose some"),
    ],
)
def test_a_failed_save_says_what_clients_notice(name, config, effect) -> None:
    problem = failed_save_problem(Persistence(running(1, 1).view(name), {}, config))
    assert problem.message == f"{name} could not save its keys, {effect}."
    assert problem.commands == (f"clusterboot call TOPOLOGY --node {name} -- BGSAVE SCHEDULE",)


def test_the_problems_are_short() -> None:
    world = running(3, 1)
    disk = Persistence(world.view("p1"), {}, {})
    problems = (
        failed_save_problem(disk).with_remarks("then rerun the same command"),
        failed_save_refusal(disk),
        stopped_early_warning(["a", "b"]),
        moved_keys_lost_problem("a", ["b", "c"]),
        ownerless_slots_problem([AddSlots("a", Slots.parse("0-9"))], Slots.parse("0-9")),
        lost_writes_problem(Candidate(world.view("p1-1"), world.view("p1"), elected=True), world.views()),
    )
    assert max(len(f"{problem.message} {problem.advice}".split()) for problem in problems) <= 60
