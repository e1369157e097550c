"""MEETs beyond the plan: for newcomers to a live cluster, nodes that moved, and one-sided pairs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from clusterboot.core.diagnosis.bus import BusView
from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.plan.placement import Place, place_nodes
from clusterboot.core.plan.steps import Meet, plan_steps
from clusterboot.core.up import extra_meets
from clusterboot.core.up.extra_meets import MAX_MEETS_PER_ROUND
from clusterboot.topology import Announce, Topology
from tests.models.world import World, build, fresh, node, topology

Pairs = list[tuple[str, str]]


def grown(count: int) -> tuple[World, list[str]]:
    """Return a Ready cluster of three, and more nodes that do not know any other."""
    names = [f"n{index}" for index in range(count)]
    small = topology(*names[:3])
    world = fresh(topology(*names))
    world.do(*plan_steps(small, place_nodes(small)).steps)
    return world, names


def extra(world: World, joining: Sequence[str], spots: dict[str, Place] | None = None, **keys: Any) -> Pairs:
    """The MEETs, as (sender, receiver), for nodes that join; `spots` differ from the placement."""
    top, views = topology(*world.servers), world.views()
    target = place_nodes(top)
    target = target._replace(places={**target.places, **(spots or {})})
    judge = Judge(target, {name: view.id for name, view in views.items()}, mesh_only=spots is None)
    nodes = {node.name: node for node in top.nodes}
    meets = extra_meets.newcomer_meets(nodes, joining, judge.verdict(views), views, **keys)
    assert all((meet.host, meet.port) == (nodes[meet.peer].host, nodes[meet.peer].port) for meet in meets)
    return [(meet.node, meet.peer) for meet in meets]


def test_nodes_that_know_no_other_or_fewer_than_the_serving_ones_are_newcomers() -> None:
    world, names = grown(5)
    assert extra_meets.joining_nodes(world.views()) == {"n3", "n4"}
    world["n4"].knows.add("n0")
    assert extra_meets.joining_nodes(world.views()) == {"n3", "n4"}, "cut off in the middle"
    world["n4"].knows.update(names)
    assert extra_meets.joining_nodes(world.views()) == {"n3"}
    two = build(topology(*"abc"), "a:0-8191 b:8192-16383", "ab")
    two["c"].knows.add("a")
    assert extra_meets.joining_nodes(two.views()) == frozenset(), "it knows as many as they do"
    half = build(topology(*"abc"), "a:0-5")
    assert extra_meets.joining_nodes(half.views()) == frozenset(), (
        "half-built: a owns slots and serves nothing"
    )


def test_a_fresh_node_is_a_newcomer_to_a_cluster_of_one() -> None:
    assert extra_meets.joining_nodes(build(topology(*"ab"), "a:0-16383").views()) == {"b"}


def test_a_newcomer_meets_the_nodes_that_are_listed_after_it() -> None:
    world = build(topology(*"abc"), "b:0-8191 c:8192-16383", "bc")
    assert extra(world, ["a"]) == [("a", "b"), ("a", "c")]


def test_a_newcomer_meets_a_node_that_still_lists_its_former_role() -> None:
    top = topology(*"ab", replicas=1)
    world = build(top, "a:0-16383 b>a", "ab")
    views = world.views()
    outdated = world.peer("b", "a")._replace(flags=frozenset({"master"}), primary_id=None)
    views["a"] = replace(views["a"], peers=(views["a"].me, outdated))
    verdict = Judge(place_nodes(top), views.id_by_name).verdict(views)
    meets = extra_meets.newcomer_meets({name: node(name) for name in "ab"}, ["b"], verdict, views)
    assert meets == (Meet("b", "a", "10.0.0.1", 7001),)


def test_a_node_that_does_not_list_the_other_receives_the_meet() -> None:
    """Only the receiver learns from a MEET."""
    world, names = grown(4)
    world.join("n0", "n3")
    assert extra(world, ["n3"]) == [("n3", "n1"), ("n3", "n2")]
    world.join(*names)
    assert extra(world, ["n3"]) == []
    world["n3"].knows.discard("n1")
    assert extra(world, ["n3"]) == [("n1", "n3")]
    assert extra(world, ["n3"], delayed={("n1", "n3")}) == []
    two, _ = grown(5)
    two.join("n0", "n1", "n3", "n4")
    assert extra(two, ["n3", "n4"]) == [("n3", "n2"), ("n4", "n2")]


def test_nodes_are_met_at_the_address_that_they_announce() -> None:
    world, names = grown(4)
    views = world.views()
    views["n1"] = replace(views["n1"], config={"cluster-announce-ip": "192.0.2.1"})
    nodes = {name: node(name) for name in names}
    judge = Judge(
        place_nodes(topology(*names)), {name: view.id for name, view in views.items()}, mesh_only=True
    )
    meets = extra_meets.newcomer_meets(nodes, ["n3"], judge.verdict(views), views)
    assert [meet.host for meet in meets if meet.peer == "n1"] == ["192.0.2.1"]


def test_a_newcomer_to_a_large_cluster_sends_a_batch_at_a_time_and_leaves_out_pairs_that_rest() -> None:
    world, _ = grown(40)
    first = extra(world, ["n39"])
    second = extra(world, ["n39"], delayed=first)
    assert len({*first, *second}) == 2 * MAX_MEETS_PER_ROUND


def test_a_newcomer_that_is_to_become_a_replica_meets_only_its_primary_until_it_is_one() -> None:
    world, _ = grown(6)
    world.join("n0", "n5")
    assert extra(world, ["n5"], attaching={"n5": "n2"}) == [("n5", "n2")]


def test_there_is_no_meet_about_a_role_that_the_node_itself_does_not_have() -> None:
    """After a failover it is the plan that is outdated, so MEETs would cut links and change nothing."""
    world, names = grown(4)
    world.join(*names)
    assert extra(world, ["n3"], {"n3": Place("replica", "n0"), "n1": Place("replica", "n2")}) == []


def test_extra_meets_of_a_pair_become_rarer_where_they_do_not_help() -> None:
    assert [extra_meets.backoff_seconds(0.5, count) for count in range(12)] == [
        *[0.5] * 5,
        1,
        2,
        4,
        8,
        16,
        16,
        16,
    ]


def test_a_node_that_does_not_list_others_is_met_by_one_of_them_at_its_announced_address() -> None:
    top = topology(*"abcd")
    world = build(top, "", "abcd")

    def meets() -> tuple[Meet, ...]:
        views = world.views()
        views["a"] = replace(views["a"], config={"cluster-announce-ip": "192.0.2.1"})
        return extra_meets.one_sided_meets(top, views, BusView(top, views).one_sided_pairs())

    assert meets() == ()
    world["a"].knows -= {"b", "c", "d"}
    world["b"].knows -= {"c"}
    assert [(meet.node, meet.peer, meet.host) for meet in meets()] == [
        ("b", "a", "192.0.2.1"),
        ("c", "b", "10.0.0.1"),
    ]


def restarted(names: str, at: dict[str, int]) -> tuple[Topology, World]:
    """Nodes that know each other; those in `at` restarted at these ports, unknown to the others."""
    top = topology(*(node(name, port=at.get(name, 7000 + i)) for i, name in enumerate(names)))
    world = fresh(topology(*(node(name, port=7000 + i) for i, name in enumerate(names))))
    world.join(*names)
    for name in at:
        for other in names:
            if other != name:
                world[name].cut.add(other)
                world[other].cut.add(name)
    return top, world


def pairs(top: Topology, world: World, at: dict[str, int]) -> list[tuple[str, str, int]]:
    views = world.views()
    for name, port in at.items():
        me = views[name].me._replace(port=port)
        views[name] = replace(views[name], peers=(me, *views[name].peers[1:]))
    return [
        (meet.node, meet.peer, meet.port)
        for meet in extra_meets.new_address_meets({n.name: n for n in top.nodes}, views)
    ]


def test_a_pair_with_an_old_address_gets_one_meet_at_the_new_one() -> None:
    at = {"b": 8001, "c": 8002}
    top, world = restarted("abc", at)
    expected = [("a", "b", 8001), ("a", "c", 8002), ("b", "c", 8002)]
    assert pairs(top, world, at) == expected
    assert pairs(topology(*"abc"), world, at) == expected, "what a node says wins over where it is dialled"


def test_extra_meets_name_a_bus_port_that_is_not_the_default() -> None:
    top = topology("a", node("b", bus_port=9000))
    world = build(top, "", "ab")
    world["a"].cut, world["b"].cut = {"b"}, {"a"}
    views = world.views()
    views["b"] = replace(views["b"], config={"cluster-announce-ip": "192.0.2.1"})
    expected = (Meet("a", "b", "192.0.2.1", 7002, 9000),)
    assert extra_meets.new_address_meets({node.name: node for node in top.nodes}, views) == expected
    assert extra_meets.one_sided_meets(top, views, [("b", "a")]) == expected


def test_a_pair_of_which_one_node_reaches_the_other_gets_no_meet() -> None:
    at = {"b": 8001}
    top, world = restarted("abc", at)
    world["b"].cut.discard("a")
    assert pairs(top, world, at) == [("c", "b", 8001)]
    world["c"].cut.clear()
    assert pairs(top, world, at) == []


def test_a_link_that_is_only_down_gets_no_meet() -> None:
    top, world = restarted("ab", {})
    world["a"].cut, world["b"].cut = {"b"}, {"a"}
    assert pairs(top, world, {}) == []


def test_a_node_that_is_listed_under_the_name_that_it_announces_has_not_moved() -> None:
    """CLUSTER NODES shows the name instead of the address, and the topology has the resolved address."""
    top, world = restarted("ab", {})
    world["a"].cut, world["b"].cut = {"b"}, {"a"}
    views = world.views()
    views["b"] = replace(views["b"], config={"cluster-announce-ip": "b.test"})
    listed = views["a"].peers[1]._replace(ip="b.test")
    views["a"] = replace(views["a"], peers=(views["a"].me, listed))
    nodes = {node.name: node for node in top.nodes}
    nodes["b"] = nodes["b"]._replace(announce=Announce("10.0.0.1"))
    assert extra_meets.new_address_meets(nodes, views) == ()


def test_one_node_sends_a_batch_at_most() -> None:
    names = "abcdefghijklmnopqrstuvwxyz"
    at = {name: 8000 + i for i, name in enumerate(names) if name != "a"}
    top, world = restarted(names, at)
    meets = pairs(top, world, at)
    assert [meet for meet in meets if meet[0] == "a"] == [
        ("a", name, 8000 + i) for i, name in enumerate(names) if 0 < i <= MAX_MEETS_PER_ROUND
    ]
    senders = [sender for sender, _, _ in meets]
    assert max(senders.count(name) for name in names) == MAX_MEETS_PER_ROUND
    assert len({frozenset(pair) for *pair, _ in meets}) == len(meets)
