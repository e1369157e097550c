"""The key `primaries`: which nodes change roles, and in which stages, in a pure model of the servers."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from clusterboot.base.slots import NO_SLOTS, SLOT_COUNT
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.placement import declared_role, place_nodes
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, detach_step
from clusterboot.resize.roll.layouts import with_emptied_primary
from tests.core.goal.live_clusters import (
    REFUSALS,
    P,
    R,
    add,
    assess,
    file,
    kinds,
    listed,
    live,
    moved,
    owners,
    retire_entry,
    running,
)
from tests.harness.problem_cases import codes_of, shown
from tests.models.world import Server, World, examples, topology


def resized(world, primaries, replicas=0, **keys):
    return file(world, world.servers, **keys)._replace(primaries=primaries, replicas=replicas)


def replica_counts(world):
    return sorted(sum(server.primary == name for server in world.servers.values()) for name in owners(world))


def test_fresh_nodes_get_the_number_of_primaries_and_an_empty_one_does_not_count():
    world = running(4, 1)
    top = resized(world, 3, p4={"slots": NO_SLOTS})
    spots = place_nodes(top).places.values()
    assert Counter((spot.role, bool(spot.slots)) for spot in spots) == {
        ("primary", True): 3,
        ("primary", False): 1,
        ("replica", False): 4,
    }


def test_replicas_become_primaries_and_get_half_of_the_slots():
    world = running(3, 1)
    steps = live(world, resized(world, 6))
    assert kinds(steps) == ["detach", "slots-move"]
    assert (len(owners(world)), moved(steps)) == (6, SLOT_COUNT // 2)


def test_new_nodes_become_primaries_before_any_replica_does():
    world = running(3, 1)
    add(world, "n1", "n2")
    steps = live(world, resized(world, 6))
    assert len([step for step in steps if isinstance(step, Detach)]) == 1
    assert {"n1", "n2"} < owners(world).keys()


def test_no_shard_loses_both_replicas_and_every_zone_gets_as_many_primaries():
    world = running(3, 2)
    zones = dict(zip(world.servers, "xyzyxzzxy", strict=True))
    top = topology(*(listed(world, name, zone=zones[name]) for name in world.servers), primaries=6)
    [detaches, *_] = assess(world, top)[0].stages
    assert sorted(step.peer for step in detaches) == ["p1", "p2", "p3"]
    assert sorted(zones[step.node] for step in detaches) == ["x", "y", "z"]


@pytest.mark.parametrize(("before", "after", "drained"), [(6, 3, [3]), (9, 3, [4, 2]), (8, 1, [4, 2, 1])])
def test_at_most_half_of_the_primaries_are_drained_in_one_stage(before, after, drained):
    world = running(before, 0)
    top = resized(world, after)
    stages = assess(world, top)[0].stages
    assert [
        len({step.node for step in stage}) for stage in stages if kinds(stage) == ["slots-move"]
    ] == drained
    assert kinds(stages[-1]) == ["replicate"]
    live(world, top)
    assert [*owners(world)] == [f"p{number}" for number in range(1, after + 1)]
    assert set(replica_counts(world)) == {before // after - 1}


def test_the_primaries_that_stay_are_in_different_zones():
    world = running(6, 0)
    zones = dict(zip(world.servers, "xxyyzz", strict=True))
    live(world, topology(*(listed(world, name, zone=zones[name]) for name in zones), primaries=3))
    assert sorted(map(zones.get, owners(world))) == ["x", "y", "z"]
    assert all(zones[name] != zones.get(world[name].primary) for name in zones)


def test_a_primary_that_is_half_drained_already_is_the_one_to_go():
    world = running(4, 0)
    world.do(MoveSlots("p1", "p4", world["p1"].slots.take(4000)[0]))
    live(world, resized(world, 3))
    assert [*owners(world)] == ["p2", "p3", "p4"]


def test_the_nodes_of_a_dissolved_shard_trade_places_before_other_replicas_do():
    """Only p2-1 shares a zone with its primary. Any other replica that moved would sync for nothing."""
    world = running(4, 1)
    nodes = [listed(world, name, zone=zone) for name, zone in zip(world.servers, "zyxxyxyy", strict=True)]
    _drain, replicates = assess(world, topology(*nodes, primaries=3))[0].stages
    assert [step.node for step in replicates] == ["p4-1", "p4", "p2-1"]


def test_a_primary_that_is_to_be_a_replica_is_drained_and_not_replaced_by_its_replica():
    world = running(4, 1)
    steps = live(world, resized(world, 3, p2=R))
    assert not any(isinstance(step, Failover) for step in steps)
    assert [*owners(world)] == ["p1", "p3", "p4"]


@pytest.mark.parametrize(("shards", "before", "after"), [(3, 1, 0), (4, 1, 0), (4, 0, 1)])
def test_replicas_alone_changes_nothing_and_the_hint_names_both_numbers(shards, before, after):
    world = running(shards, before)
    top = resized(world, None, after)
    adopted, steps = assess(world, top)
    assert (adopted.stages, steps) == ((), ())
    [hint] = [warning.hint for warning in adopted.target.warnings if warning.code == "primaries-differ"]
    assert hint.startswith(f"to stay at {shards}, set 'primaries: {shards}' in the topology. ")
    wanted = shards * (1 + before) // (1 + after)
    assert f"To change to {wanted}, set 'primaries: {wanted}'" in hint
    assert assess(world, top._replace(primaries=shards))[0].stages == ()


def test_a_former_primary_that_comes_back_empty_does_not_cost_a_shard():
    world = running(3, 1)
    world.do(Failover("p1-1", "p1"))
    world["p1"].primary = None
    assert moved(live(world, resized(world, 3, 1, p1=P))) == 0


def test_the_hint_for_a_replica_that_the_file_calls_a_primary_works():
    world = running(3, 1)
    top = resized(world, None, p1=P, p2=P, p3=P, p1_1=P, p2_1=R, p3_1=R)
    [refusal] = assess(world, top)[0].refusals
    assert refusal.hint.startswith("set 'primaries: 4' in the topology")
    live(world, top._replace(primaries=4))
    assert [*owners(world)] == ["p1", "p1-1", "p2", "p3"]
    # Two replicas cannot cover four primaries, so no warning may ask for another rebalance.
    warnings = assess(world, top._replace(primaries=4), rebalance=False)[0].target.warnings
    assert "replicas-fewer" not in codes_of(warnings)


@pytest.mark.parametrize("primaries", [None, 3])
@pytest.mark.parametrize("role", [{}, R, {"replica_of": "e-1"}], ids=str)
@pytest.mark.parametrize("siblings", [0, 1])
def test_the_nodes_of_a_shard_without_slots_swap_roles_without_an_election(primaries, role, siblings):
    world = running(3, 1)
    world.add(Server("e", port=7900))
    for number in range(1, siblings + 2):
        world.add(Server(f"e-{number}", port=7900 + number, primary="e"))
    world.join(*world.servers)
    steps = live(world, resized(world, primaries, 1, e=role, e_1={"slots": NO_SLOTS}))
    assert [step.node for step in steps if isinstance(step, Detach | Failover)] == ["e-1"]
    assert (world["e-1"].primary, moved(steps)) == (None, 0)
    assert world["e"].primary is not None


@pytest.mark.parametrize("primaries", [None, 4])
def test_one_replica_replaces_a_primary_without_slots_that_the_file_calls_a_replica(primaries):
    world = running(3, 2)
    world.add(Server("e", port=7900))
    for number in (1, 2):
        world.add(Server(f"e-{number}", port=7900 + number, primary="e"))
    world.join(*world.servers)
    steps = live(world, resized(world, primaries, 2, e=R))
    assert sum(isinstance(step, Detach) for step in steps) == 1
    assert replica_counts(world) == [2] * 4


def test_a_replica_that_the_file_calls_a_primary_needs_no_failover_if_there_is_room():
    world = running(3, 1)
    top = resized(world, 6, p1_1=P)
    adopted, _ = assess(world, top)
    assert adopted.target.warnings == ()
    assert live(world, top) == [step for stage in adopted.stages for step in stage]
    assert [kinds(stage) for stage in adopted.stages] == [["detach"], ["slots-move"]]


def test_a_primary_with_a_higher_weight_stays():
    world = running(6, 0)
    live(world, resized(world, 3, p1={"weight": 0.1}, p6={"weight": 50.0}))
    assert [*owners(world)] == ["p2", "p3", "p6"]


def test_a_hint_does_not_offer_to_keep_a_primary_that_the_file_calls_a_replica():
    world = running(4, 0)
    warnings = assess(world, resized(world, None, 1, p4=R), rebalance=False)[0].target.warnings
    [hint] = [warning.hint for warning in warnings if warning.code == "primaries-differ"]
    assert hint.startswith("set 'primaries: 2' in the topology and run")


def test_a_roll_drains_only_the_primary_that_restarts_whatever_number_the_file_has():
    world = running(6, 0)
    top = with_emptied_primary(resized(world, 3, 1), world.views(), "p1")
    assert {(step.kind, step.node) for step in live(world, top)} == {("slots-move", "p1")}


def test_new_primaries_get_no_slots_if_they_would_refuse_writes():
    world = running(2, 1)
    add(world, "n1", "n2")
    config = {"min-replicas-to-write": "1"}
    views = Views({name: replace(view, config=config) for name, view in world.views().items()})
    assert adopt_cluster(resized(world, 3), views, rebalance=True).refusals == ()
    assert codes_of(adopt_cluster(resized(world, 4), views, rebalance=True).refusals) == ["writes-would-stop"]


def test_a_shard_may_not_be_without_the_replicas_that_it_needs_even_for_a_while():
    world = running(3, 2)
    add(world, "n1")
    config = {"min-replicas-to-write": "1"}
    views = Views({name: replace(view, config=config) for name, view in world.views().items()})
    views["n1"] = world.view("n1")
    top = resized(world, 5, p1_1=P, p1_2=P)
    [refusal] = adopt_cluster(top, views, rebalance=True).refusals
    assert shown([refusal]) == REFUSALS["a shard loses all its replicas"]
    lower, rerun = refusal.commands
    assert lower.endswith("CONFIG SET min-replicas-to-write 0")
    assert rerun.endswith("--rebalance")


def test_replicas_stay_if_their_primaries_would_refuse_writes_without_them():
    world = running(3, 2)
    config = {"min-replicas-to-write": "1"}
    views = Views({name: replace(view, config=config) for name, view in world.views().items()})
    assert adopt_cluster(resized(world, 4), views, rebalance=True).refusals == ()
    [refusal] = adopt_cluster(resized(world, 5), views, rebalance=True).refusals
    assert refusal.code == "writes-would-stop"
    # The replicas are missing for good, not only during the run.
    assert refusal.hint == "lower min-replicas-to-write to 0, and make the same change in the config files"
    assert "only after you have added enough replicas, restore the setting:" in refusal.extra_lines


@pytest.mark.parametrize(
    ("replica", "other", "by"),
    [
        ({"redis_version": "6.2.14"}, {"redis_version": "7.0.15"}, "RESET SOFT"),
        ({"redis_version": "7.0.15"}, {"redis_version": "7.2.0"}, "RESET HARD"),
        ({"redis_version": ""}, {"redis_version": ""}, "RESET HARD"),
        ({"valkey_version": "8.1.1"}, {"valkey_version": "8.1.1"}, "RESET HARD"),
        ({"valkey_version": "9.1.0"}, {"valkey_version": "8.1.1"}, "REPLICATE NO ONE"),
    ],
)
def test_a_replica_is_detached_by_a_command_that_gives_it_a_shard_of_its_own(replica, other, by):
    world = running(1, 1)
    world["p1-1"].info, world["p1"].info = replica, other
    assert detach_step("p1-1", "p1", world.views()).by == by


@st.composite
def resizes(draw):
    """A cluster after some failovers, and a valid file with `primaries`, zones, some roles, and `retire`."""
    shards, replicas = draw(st.integers(1, 6)), draw(st.integers(0, 2))
    world: World = running(shards, replicas)
    for number in draw(st.sets(st.integers(1, shards))) if replicas else ():
        world.do(Failover(f"p{number}-1", f"p{number}"))
    leaving = draw(st.sets(st.sampled_from([*world.servers]), max_size=2))
    add(world, *[f"n{number}" for number in range(draw(st.integers(0, 2)))])
    roles = st.sampled_from([{}] * 6 + [P, R]) if draw(st.booleans()) else st.just({})
    zones = st.sampled_from("xyz") if draw(st.booleans()) else st.none()
    staying = [name for name in draw(st.permutations([*world.servers])) if name not in leaving]
    nodes = [listed(world, name, zone=draw(zones), **draw(roles)) for name in staying]
    spelled = Counter(map(declared_role, nodes))
    least, most = max(1, spelled["primary"]), len(nodes) - spelled["replica"]
    assume(least <= most)
    retire = tuple(retire_entry(world, name) for name in sorted(leaving))
    return world, topology(*nodes, primaries=draw(st.integers(least, most)), retire=retire)


@examples(400)
@given(resizes(), st.booleans())
@pytest.mark.slow
def test_a_rebalance_reaches_the_number_however_often_it_is_interrupted(case, cut_off):
    world, top = case
    before = len(owners(world))
    steps = live(world, top, cut_off=cut_off, most=150)
    assert len(owners(world)) == top.primaries
    assert sum(world[node.name].primary is None for node in top.nodes) == top.primaries
    for node in top.nodes:
        assert declared_role(node) in (None, "replica" if world[node.name].primary else "primary"), steps
    counts = replica_counts(world)
    assert counts[-1] - counts[0] <= 1
    times = Counter(slot for step in steps if isinstance(step, MoveSlots) for slot in step.slots)
    assert max(times.values(), default=0) <= 1
    if not top.retire and not any(map(declared_role, top.nodes)):
        assert sum(isinstance(step, Detach) for step in steps) <= max(0, top.primaries - before)
        assert all(step.spreads for step in steps if isinstance(step, Failover))
    assert live(world, top) == []


@examples(200)
@given(resizes())
@pytest.mark.slow
def test_while_slots_move_a_shard_has_as_many_replicas_as_before_or_as_afterward(case):
    world, top = case
    while True:  # until the shards have their final primaries
        adopted, steps = assess(world, top)
        if not steps and not any(isinstance(stage[0], Failover | Detach) for stage in adopted.stages):
            break
        world.do(*(steps or adopted.stages[0]))
    counts = [Counter(server.primary for server in world.servers.values())]
    for stage in adopted.stages:
        world.do(*stage)
        counts.append(Counter(server.primary for server in world.servers.values()))
    for name in owners(world):
        assert min(count[name] for count in counts) == min(counts[0][name], counts[-1][name])


@pytest.mark.parametrize(("primaries", "replicas", "wanted"), [(6, 0, 3), (7, 0, 3), (6, 1, 4)])
def test_after_raising_replicas_all_hints_agree_and_work(primaries, replicas, wanted):
    world = running(primaries, replicas)
    warnings = assess(world, resized(world, None, replicas + 1), rebalance=False)[0].target.warnings
    assert {
        warning.hint for warning in warnings if warning.code in ("primaries-differ", "replicas-fewer")
    } == {
        f"set 'primaries: {wanted}' in the topology, and run 'clusterboot up TOPOLOGY --rebalance' to turn "
        "the extra primaries into replicas"
    }
    top = resized(world, wanted, replicas + 1)
    live(world, top)
    codes = codes_of(assess(world, top, rebalance=False)[0].target.warnings)
    assert {"primaries-differ", "replicas-fewer"}.isdisjoint(codes)


@pytest.mark.parametrize("lost", [["p1-1"], ["p1-1", "p2-1"], ["p1-1", "p2-1", "p3-1", "p4-1"]])
def test_lost_replicas_are_replaced_and_no_hint_leaves_too_few_primaries(lost):
    world = running(4, 1)
    for name in lost:
        del world.servers[name]
    for server in world.servers.values():
        server.knows -= set(lost)
    warnings = assess(world, resized(world, None, 1), rebalance=False)[0].target.warnings
    [hint] = [warning.hint for warning in warnings if warning.code == "replicas-fewer"]
    assert hint.startswith("add a node")
