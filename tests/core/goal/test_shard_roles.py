"""The nodes of a named shard stay together, and any of them may be the primary."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, Slots, split_by_weight
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import Failover, Replicate
from clusterboot.topology import load
from tests.core.goal.live_clusters import (
    add,
    assess,
    file,
    kinds,
    listed,
    live,
    look,
    moved,
    retire_entry,
    running,
)
from tests.core.goal.test_forecast import check, predict, run_rebalance
from tests.core.plan.samples import described
from tests.harness.problem_cases import codes_of
from tests.models.world import examples, topology


def named(world, leave="", **keys):
    """A file in which each shard of `running` is named after its first primary, and has its slots."""
    staying = [name for name in world.servers if name not in leave.split()]
    first_primaries = [name for name in world.servers if name.startswith("p") and "-" not in name]
    shares = dict(zip(first_primaries, split_by_weight(ALL_SLOTS, [1] * len(first_primaries)), strict=True))
    all_keys = {}
    for name in staying:
        key = name.replace("-", "_")
        shard = keys.get(key, {}).get("shard", name.partition("-")[0])
        in_shard = {"shard": shard, "slots": shares[shard]} if shard in shares else {}
        all_keys[key] = in_shard | keys.get(key, {})
    return file(world, staying, leave=leave, **all_keys)


def fresh_layout(*entries, keys=""):
    lines = "".join(f"  - {{name: {entry}, port: {port}}}\n" for port, entry in enumerate(entries, 1))
    return described(place_nodes(load(f"version: 1\nnodes:\n{lines}{keys}", "t.yaml")))


def test_fresh_shards_get_their_slots_and_spread_their_primaries_over_the_hosts():
    assert fresh_layout(
        "a, host: x, shard: 1",
        "b, host: y, shard: 1, slots: 0-99",
        "c, host: z, shard: 2, weight: 3",
        "d, host: y, shard: 2",
        "e, host: x, shard: 3",
        "f, host: z, shard: 3",
    ) == ["a > b", "b 0-99", "c 100-12312", "d > c", "e 12313-16383", "f > e"]


def test_nodes_without_a_shard_fill_up_the_named_shards_before_they_form_another():
    entries = ("a, host: h, shard: s", "b, host: h", "c, host: h", "d, host: h")
    assert fresh_layout(*entries[:3], keys="replicas: 1") == ["a 0-16383", "b > a", "c > a"]
    assert fresh_layout(*entries, keys="replicas: 1") == ["a 0-8191", "b 8192-16383", "c > a", "d > b"]


def test_the_older_node_of_a_fresh_shard_becomes_the_primary():
    world = running(1, 1)
    formats = {"p1": 12, "p1-1": 10}
    assert place_nodes(named(world), formats=formats).primary_of == {"p1": "p1-1"}


def test_a_failover_is_kept_without_a_warning():
    world = running(3, 1)
    top = named(world)
    world.do(Failover("p1-1", "p1"))
    assert live(world, top) == []
    assert set(codes_of(assess(world, top, rebalance=False)[0].target.warnings)) == {"replica-same-host"}


def test_a_role_pins_the_primary_of_a_named_shard():
    world = running(3, 1)
    assert live(world, named(world, p1_1={"role": "primary"})) == [Failover("p1-1", "p1")]
    assert live(world, named(world, p1_1={"role": "replica"})) == [Failover("p1", "p1-1")]


def test_a_migrated_replica_is_reported_and_goes_back():
    world = running(3, 2)
    top = named(world)
    world["p1-2"].primary = "p2"
    warnings = assess(world, top, rebalance=False)[0].target.warnings
    assert [(warning.message, warning.hint) for warning in warnings if warning.code == "replica-moved"] == [
        (
            "p1-2 and p1 have 'shard: p1', but are in different shards.",
            "'clusterboot up TOPOLOGY --rebalance' moves p1-2; or change the topology",
        )
    ]
    assert live(world, top) == [Replicate("p1-2", "p1")]


def test_a_migrated_replica_that_was_elected_hands_over_before_it_goes_back():
    world = running(3, 2)
    top = named(world)
    world["p1-2"].primary = "p2"
    world.do(Failover("p1-2", "p2"))
    assert live(world, top) == [Failover("p2", "p1-2"), Replicate("p1-2", "p1")]


def test_a_node_without_a_shard_replaces_a_member_and_may_be_elected():
    world = running(3, 1)
    add(world, "new")
    top = named(world, leave="p1")
    assert kinds(live(world, top)) == ["failover", "forget", "reset"]
    assert world["new"].primary == "p1-1"
    world.do(Failover("new", "p1-1"))
    assert live(world, top) == []


def test_a_named_shard_moves_to_new_nodes_without_moving_slots():
    world = running(3, 1)
    add(world, "a", "b")
    steps = live(world, named(world, leave="p2 p2-1", a={"shard": "p2"}, b={"shard": "p2"}))
    assert kinds(steps) == ["failover", "forget", "reset"]
    assert (world["a"].slots, world["b"].primary) == (Slots.parse("5461-10922"), "a")


def test_a_replica_that_its_primary_needs_for_writes_does_not_take_over_another_shard():
    world = running(3, 2)
    successor = {"shard": "p2", "role": "primary"}
    top = named(world, leave="p2 p2-1 p2-2", p1_1=successor, p3_2={"shard": "p1"})._replace(replicas=0)
    extended, views, leaving = look(world, top)
    views["p1"] = replace(views["p1"], config={"min-replicas-to-write": "2"})
    adopted = adopt_cluster(extended, views, leaving.leavers, rebalance=True)
    assert codes_of(adopted.refusals) == ["writes-would-stop"]


def test_a_replica_gets_a_shard_of_its_own_only_with_more_primaries():
    world = running(3, 1)
    keys = {name.replace("-", "_"): {"shard": name[:2]} for name in world.servers}
    top = file(world, world.servers, **keys | {"p1_1": {"shard": "new"}})
    [refusal] = assess(world, top)[0].refusals
    assert refusal.message.startswith("p1-1 has a shard of its own in the topology, but is a replica of p1.")
    assert refusal.hint.startswith("set 'primaries: 4' in the topology")
    assert refusal.hint.endswith("or change its 'shard' in the topology")
    assert kinds(live(world, top._replace(primaries=4))) == ["detach", "slots-move"]


@pytest.mark.parametrize("keys", [{}, {"slots": Slots.parse("0-5460")}])
def test_a_spare_replica_of_an_unnamed_shard_starts_a_named_one_with_a_new_node(keys):
    world = running(3, 2)
    add(world, "a")
    top = file(world, world.servers, p1=keys, p1_2={"shard": "new"}, a={"shard": "new"})
    live(world, top._replace(primaries=4))
    assert (bool(world["a"].slots), world["p1-2"].primary) == (True, "a")


def test_the_hint_for_a_shard_on_one_host_separates_it():
    world = running(3, 1)
    for name, host in zip(world.servers, "112332", strict=True):
        world[name].ip = f"10.0.0.{host}"
    top = file(world, world.servers, p1={"shard": "s1"}, p1_1={"shard": "s1"})
    [warning] = assess(world, top, rebalance=False)[0].target.warnings
    assert warning.hint == "remove 'shard' from p1-1, then run 'clusterboot up TOPOLOGY --rebalance'"
    edited = file(world, world.servers, p1={"shard": "s1"})
    assert kinds(live(world, edited)) == ["replicate"]
    assert assess(world, edited, rebalance=False)[0].target.warnings == ()


@st.composite
def edits(draw):
    """A cluster after failovers, and a file that adds, removes and regroups nodes of named shards."""
    shard_count = draw(st.integers(2, 4))
    replicas = draw(st.integers(0, 2))
    world = running(shard_count, replicas)
    members = list(world.servers)
    for name in draw(st.lists(st.sampled_from(members), max_size=3)):
        if primary := world[name].primary:
            world.do(Failover(name, primary))
    leaving = draw(st.lists(st.sampled_from(members), unique=True, max_size=len(members) - 1))
    add(world, *"abcd"[: draw(st.integers(0, 4))])
    any_shard = st.sampled_from([None, "p1", "p2", "p3", "new"])
    unnamed = draw(st.sets(st.sampled_from(["p1", "p2"])))
    nodes = []
    for name in draw(st.permutations([name for name in world.servers if name not in leaving])):
        stays_in_shard = name in members and draw(st.integers(0, 7))
        shard = name[:2] if stays_in_shard else draw(any_shard)
        nodes.append(listed(world, name, shard=None if shard in unnamed else shard))
    top = topology(*nodes, retire=tuple(retire_entry(world, name) for name in leaving))
    top = top._replace(replicas=draw(st.integers(0, min(replicas, len(nodes) - 1))))
    if draw(st.booleans()):
        unnamed_count = sum(node.shard is None for node in nodes)
        more = draw(st.integers(0, unnamed_count))
        top = top._replace(primaries=max(1, len(top.named_shards) + more))
    return world, top


@examples(300)
@given(edits(), st.booleans())
@pytest.mark.slow
def test_a_rebalance_brings_each_named_shard_together_as_announced(case, cut_off):
    world, top = case
    assume(not assess(world, top)[0].refusals)
    if cut_off:
        live(world, top, cut_off=True)
    else:
        forecast, _ = predict(world, top)
        run_rebalance(world, top)
        check(world, top, forecast)
    primaries = []
    for members in top.named_shards.values():
        [primary] = {world[node.name].primary or node.name for node in members}
        assert world[primary].slots
        primaries.append(primary)
    assert len(set(primaries)) == len(primaries)
    assert moved(live(world, top)) == 0
