"""The topology file of a running cluster: it changes nothing in that cluster, and warns of silent members."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.goal.describe import Answers, describe_cluster
from clusterboot.core.nodes.views import Views
from clusterboot.topology import Announce, Node, Topology, load
from clusterboot.topology.writer import live_cluster_yaml
from tests.harness.problem_cases import codes_of
from tests.models.world import Server, World, examples, slots, stranger


def cluster(*servers: Server) -> World:
    """Servers that all know each other, on the ports 7001, 7002, …"""
    for index, server in enumerate(servers):
        server.port = 7001 + index
    world = World(*servers)
    world.join(*world.servers)
    return world


def answers(world: World, names: Sequence[str] | None = None, **changes: object) -> Answers:
    """The answers of all servers, or of those in `names`, with `changes` in each view."""
    replies = {}
    for view in world.views(names).values():
        address = Endpoint(view.ip, world[view.name].port)
        replies[view.id] = (address, replace(view, name=str(address), **changes))  # type: ignore[arg-type]
    return replies


def written(topology: Topology) -> Topology:
    """Write the topology to a file, read it back, and check for the same nodes and no warnings."""
    loaded = load(live_cluster_yaml(topology, "10.0.0.1:7001"), "t.yaml")
    assert loaded.warnings == ()
    fields = ("name", "host", "port", "bus_port", "replica_of", "slots", "announce")

    def values(nodes: Sequence[Node]) -> list[list[object]]:
        return [[getattr(node, field) for field in fields] for node in nodes]

    assert values(loaded.nodes) == values(topology.nodes)
    assert loaded.retire == ()
    text = re.sub("^# (?=retire:|  - )", "", live_cluster_yaml(topology, "10.0.0.1:7001"), flags=re.MULTILINE)
    assert [entry.id for entry in load(text, "t.yaml").retire] == [entry.id for entry in topology.retire]
    return loaded


def shape(topology: Topology) -> list[tuple[int, int | None, str | None]]:
    """The port of each node, the port of its primary, and its slots."""
    return [
        (
            node.port,
            int(node.replica_of.rpartition(":")[2]) if node.replica_of else None,
            None if node.slots is None else str(node.slots),
        )
        for node in topology.nodes
    ]


@examples(40)
@given(
    st.lists(st.integers(0, 2), min_size=1, max_size=5),
    st.lists(st.integers(0, 20), min_size=6, max_size=6).filter(lambda weights: weights[0] > 0),
    st.randoms(use_true_random=False),
)
def test_a_cluster_matches_its_own_file(replicas: list[int], weights: list[int], random: object) -> None:
    """Whatever slots and replicas it has, nothing is refused, and `--rebalance` has no stages."""
    shares = split_by_weight(ALL_SLOTS, weights[: len(replicas)])
    servers = [Server(f"p{index}", slots=share) for index, share in enumerate(shares)]
    servers += [
        Server(f"r{index}-{n}", primary=f"p{index}")
        for index, count in enumerate(replicas)
        for n in range(count)
    ]
    random.shuffle(servers)  # type: ignore[attr-defined]
    replies = answers(cluster(*servers))
    topology = written(describe_cluster(replies))
    views: Views = Views({view.name: view for _, view in replies.values()})
    for rebalance in (False, True):
        adopted = adopt_cluster(topology, views, rebalance=rebalance)
        assert (adopted.refusals, adopted.stages) == ((), ())
        assert {*codes_of(adopted.target.warnings)} <= {"few-primaries", "replica-same-host"}
        assert all(spot.slots == views[name].me.slots for name, spot in adopted.target.places.items())


def test_primaries_are_in_the_order_of_their_slots_and_followed_by_their_replicas() -> None:
    world = cluster(
        Server("a", slots=slots("8192-16383")),
        Server("b", primary="c"),
        Server("c", slots=slots("0-8191")),
        Server("d"),
        Server("e", primary="b"),  # a replica of a replica gets the primary's data
    )
    assert shape(written(describe_cluster(answers(world)))) == [
        (7003, None, None),
        (7002, 7003, None),
        (7005, 7003, None),
        (7001, None, None),
        (7004, None, ""),
    ]


def test_slots_are_written_only_if_they_differ_from_even_shares() -> None:
    def written_slots(*served: str) -> list[str | None]:
        world = cluster(*(Server(name, slots=slots(text)) for name, text in zip("abc", served, strict=False)))
        return [text for _, _, text in shape(written(describe_cluster(answers(world))))]

    assert written_slots("0-8250", "8251-16383") == [None, None]
    assert written_slots("0-99,200-16383", "100-199") == ["0-99,200-16383", "100-199"]
    # A file assigns every slot to a node.
    assert written_slots("5-99", "110-199", "") == ["0-109", "110-16383", ""]


def test_a_silent_member_is_a_node_and_an_id_that_cannot_come_back_is_under_retire() -> None:
    fail = frozenset({"fail"})
    world = cluster(
        Server("a", slots=slots("0-8191")),
        Server("b", slots=slots("8192-16383"), flags=fail),
        Server("c", primary="b"),
        Server("d", primary="a", flags=fail),
    )
    old_ids = [stranger(number, flags=("fail",)) for number in (3, 4)]  # old IDs of one server at one address
    world["a"].lines = (stranger(1, ip="", flags=("noaddr",)), stranger(2, flags=("handshake",)), *old_ids)
    topology = describe_cluster(answers(world, ["a"]))
    assert shape(written(topology)) == [
        (7001, None, None),
        (7004, 7001, None),
        (7002, None, None),
        (7003, 7002, None),
    ]
    assert [entry.name for entry in topology.retire] == [stranger(number).id for number in (1, 3, 4)]
    assert [(warning.code, warning.node) for warning in topology.warnings] == [
        ("members-silent", "10.0.0.1:7004"),
        ("members-gone", stranger(1).id),
    ]


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"cluster-announce-ip": "10.0.0.1"}, Announce("10.0.0.1")),
        ({"cluster-announce-ip": ""}, None),  # the other nodes took the address from its packets
        ({}, Announce("10.0.0.1")),  # CONFIG GET was refused
    ],
)
def test_the_file_has_the_announced_address(config: dict[str, str], expected: Announce | None) -> None:
    world = cluster(Server("a", slots=ALL_SLOTS))
    ((id_, (_, view)),) = answers(world, config=config).items()
    outside = Endpoint("203.0.113.7", 7001)
    topology = written(describe_cluster({id_: (outside, replace(view, name=str(outside), ip=outside.host))}))
    assert [(node.address, node.announce) for node in topology.nodes] == [("203.0.113.7:7001", expected)]


def test_a_failed_primary_without_slots_is_a_replica_unless_it_still_has_a_replica() -> None:
    world = cluster(
        Server("a", flags=frozenset({"fail"})),
        Server("b", flags=frozenset({"fail"})),
        Server("c", primary="b"),
        Server("d", slots=ALL_SLOTS),
    )
    topology = written(describe_cluster(answers(world, ["c", "d"])))
    assert [(node.port, node.role, node.replica_of) for node in topology.nodes] == [
        (7004, None, None),  # a primary, because the file has replicas: 1
        (7001, "replica", None),
        (7002, "primary", None),
        (7003, "replica", "10.0.0.1:7002"),
    ]


def test_slots_that_no_node_serves_yet_are_not_written_if_shares_are_even() -> None:
    """A standalone server that has just become a cluster node serves the slots of its keys only."""
    world = cluster(Server("a", slots=slots("0-99,200-16383")))
    assert [node.slots for node in written(describe_cluster(answers(world))).nodes] == [None]


@pytest.mark.parametrize(
    ("replicas", "replaced", "expected"),
    [("bc", 1, 1), ("", 3, 1), ("abbcc", 1, 2), ("abc", 1, 1), ("c", 1, 0), ("bb", 1, 0), ("aab", 0, 0)],
)
def test_a_dead_former_primary_counts_toward_the_replicas(
    replicas: str, replaced: int, expected: int
) -> None:
    """Without `replicas` in the file, the node that replaces it would become an additional primary."""
    shares = split_by_weight(ALL_SLOTS, [1, 1, 1])
    world = cluster(
        *(Server(name, slots=share) for name, share in zip("abc", shares, strict=True)),
        *(Server(f"r{index}", primary=name) for index, name in enumerate(replicas)),
        *(Server(f"dead{index}", flags=frozenset({"fail"})) for index in range(replaced)),
    )
    assert written(describe_cluster(answers(world, ["a"]))).replicas == expected
