"""The topology file of a running cluster: it changes nothing in that cluster, and warns of silent members."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.core.diagnosis.health import faults_among
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.goal.describe import Answers, describe_cluster
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.shared_domains import host_by_node
from clusterboot.core.plan.steps import Failover, MoveSlots, Plan, plan_steps
from clusterboot.topology import Announce, Node, Topology, load
from clusterboot.topology.writer import live_cluster_yaml
from tests.core.plan.samples import described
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
    fields = ("name", "host", "port", "bus_port", "zone", "shard", "replica_of", "slots", "announce")

    def values(nodes: Sequence[Node]) -> list[list[object]]:
        return [[getattr(node, field) for field in fields] for node in nodes]

    assert values(loaded.nodes) == values(topology.nodes)
    assert loaded.retire == ()
    text = re.sub("^# (?=retire:|  - )", "", live_cluster_yaml(topology, "10.0.0.1:7001"), flags=re.MULTILINE)
    assert [entry.id for entry in load(text, "t.yaml").retire] == [entry.id for entry in topology.retire]
    return loaded


def shape(topology: Topology) -> list[tuple[int, str | None, str | None]]:
    """The port of each node, its shard, and its slots."""
    return [
        (node.port, node.shard, None if node.slots is None else str(node.slots)) for node in topology.nodes
    ]


def shards_of(*replica_counts, weights=None):
    """The servers of a cluster with these numbers of replicas, each on a host of its own."""
    shares = split_by_weight(ALL_SLOTS, weights or [1] * len(replica_counts))
    servers = []
    for index, (share, count) in enumerate(zip(shares, replica_counts, strict=True)):
        servers.append(Server(f"p{index}", slots=share))
        servers += [Server(f"r{index}-{number}", primary=f"p{index}") for number in range(count)]
    for number, server in enumerate(servers, 1):
        server.ip = f"10.0.0.{number}"
    return servers


def assert_nothing_to_do(topology, world):
    views = Views({view.name: view for _, view in answers(world).values()})
    for rebalance in (False, True):
        adopted = adopt_cluster(topology, views, rebalance=rebalance)
        assert adopted.refusals == ()
        assert Plan(tuple(chain(*adopted.stages)), groups=1).without_spreading.steps == ()
        assert plan_steps(topology, adopted.target, views).steps == ()
        codes = set(codes_of(adopted.target.warnings))
        if len(topology.nodes) == 1 + topology.replicas:
            codes.discard("failed-over")  # a single shard is the same as in a new cluster
        if len(set(host_by_node(topology).values())) == 2:
            codes.discard("two-hosts")
        assert codes <= {"few-primaries", "replica-same-host", "majority-at-risk"}


@examples(300)
@given(
    st.lists(st.integers(0, 3), min_size=1, max_size=5),
    st.one_of(st.just([1] * 5), st.tuples(st.integers(1, 20), *[st.integers(0, 20)] * 4)),
    st.sampled_from([1, 2, 3, 4, 200]),
    st.randoms(use_true_random=False),
)
def test_a_cluster_matches_its_own_file_also_after_failovers(replicas, weights, host_count, random):
    servers = shards_of(*replicas, weights=weights[: len(replicas)])
    random.shuffle(servers)
    for server in servers:
        server.ip = f"10.0.0.{random.randint(1, host_count)}"
    world = cluster(*servers)
    topology = written(describe_cluster(answers(world)))
    assert not any(node.replica_of or node.role == "replica" for node in topology.nodes)
    assert_nothing_to_do(topology, world)
    for server in random.choices(servers, k=4):
        if server.primary and world[server.primary].slots:
            world.do(Failover(server.name, server.primary))
            assert_nothing_to_do(topology, world)


@pytest.mark.parametrize(
    ("replica_counts", "weights", "names", "replicas"),
    [
        ((1, 1, 1), None, "- - - - - -", 1),
        ((0, 0, 0), None, "- - -", 0),
        ((2, 1, 1), None, "- - - - - - -", 1),  # a rebalance leaves one extra replica alone
        ((2, 2, 1), None, "s1 s1 s1 s2 s2 s2 - -", 1),  # eight nodes would make four shards
        ((1, 3, 1), None, "- - s2 s2 s2 s2 - -", 1),
        ((1, 1, 0), None, "s1 s1 s2 s2 -", 0),
        ((1, 1, 0), [2, 1, 1], "s1 s1 s2 s2 -", 0),
        ((1, 1, 1), [2, 1, 1], "s1 s1 s2 s2 s3 s3", 1),
    ],
)
def test_a_shard_is_named_only_where_needed(replica_counts, weights, names, replicas):
    topology = written(describe_cluster(answers(cluster(*shards_of(*replica_counts, weights=weights)))))
    assert " ".join(node.shard or "-" for node in topology.nodes) == names
    assert topology.replicas == replicas


def test_a_shard_on_one_host_is_named_because_a_rebalance_would_separate_it():
    world = cluster(*shards_of(1, 1, 1))
    world["r1-0"].ip = world["p1"].ip
    topology = written(describe_cluster(answers(world)))
    assert [node.shard for node in topology.nodes] == [None, None, "s2", "s2", None, None]


def test_each_line_of_a_shard_has_its_slots():
    world = cluster(*shards_of(1, 1, weights=[3, 1]))
    text = live_cluster_yaml(describe_cluster(answers(world)), "10.0.0.1:7001")
    assert text.partition("version: 1\n")[2] == (
        "nodes:\n"
        "  - {host: 10.0.0.1, port: 7001, shard: s1, slots: 0-12287}\n"
        "  - {host: 10.0.0.2, port: 7002, shard: s1, slots: 0-12287}\n"
        "  - {host: 10.0.0.3, port: 7003, shard: s2, slots: 12288-16383}\n"
        "  - {host: 10.0.0.4, port: 7004, shard: s2, slots: 12288-16383}\n"
        "# Nodes with the same 'shard' stay together, and any of them may be the primary.\n"
        "# 'slots' is the current distribution. Without it, --rebalance spreads slots evenly.\n"
        "replicas: 1  # per primary; applies to nodes that you add\n"
        "# primaries: 2  # if set, --rebalance changes the number of primaries to match\n"
    )


@pytest.mark.parametrize(
    ("replica_counts", "weights", "edit"),
    [
        ((0, 0, 0, 0), [1, 1, 1, 0], "'slots: none'"),
        ((1, 1, 1, 1), [1, 1, 1, 0], "'slots: none'"),
        ((1, 1, 1, 0, 0), [1, 1, 1, 0, 0], "'slots: none'"),
        ((1, 1, 1, 1), [2, 1, 1, 0], "'slots'"),
    ],
)
def test_empty_primaries_get_their_share_after_the_advised_edit(replica_counts, weights, edit):
    world = cluster(*shards_of(*replica_counts, weights=weights))
    topology = describe_cluster(answers(world))
    text = live_cluster_yaml(topology, "10.0.0.1:7001")
    [note] = topology.warnings
    assert f"delete {edit} from every node" in note.hint
    assert f"# To give it its share, delete {edit} from every node" in text
    pattern = ", slots: none" if "none" in edit else ", slots: [^}]*"
    views = Views({view.name: view for _, view in answers(world).values()})
    [moves] = adopt_cluster(load(re.sub(pattern, "", text), "t.yaml"), views, rebalance=True).stages
    receivers = {step.peer for step in moves if isinstance(step, MoveSlots)}
    assert receivers >= {view.name for view in views.primaries if not view.me.slots}


def test_an_empty_primary_is_no_fault_and_a_mesh_has_none():
    [note] = describe_cluster(answers(cluster(Server("a", slots=ALL_SLOTS), Server("b")))).warnings
    assert note.message == "10.0.0.1:7002 has no slots, so it serves no keys."
    assert note.hint == (
        "to give it a share, edit the topology: delete 'slots: none' from every node. "
        "Then run 'clusterboot up TOPOLOGY --rebalance'"
    )
    assert faults_among([note]) == []
    mesh = describe_cluster(answers(cluster(Server("a"), Server("b"))))
    assert mesh.warnings == ()
    assert "share" not in live_cluster_yaml(mesh, "10.0.0.1:7001")


def test_a_backup_describes_even_slots_exactly():
    world = cluster(
        Server("a", slots=slots("0-4095,12288-16383")),
        Server("b", slots=slots("4096-12287")),
        Server("c", primary="a"),
    )
    topology = written(describe_cluster(answers(world), exact_slots=True))
    assert described(place_nodes(topology)) == [
        "10.0.0.1:7001 0-4095,12288-16383",
        "10.0.0.1:7003 > 10.0.0.1:7001",
        "10.0.0.1:7002 4096-12287",
    ]


def test_a_shard_on_one_machine_keeps_its_nodes_although_one_was_reached_by_name():
    servers = shards_of(1, 1, 1)
    primary, replica = servers[:2]
    replica.ip = primary.ip
    replies = dict(answers(cluster(*servers)))
    replies[primary.id] = (Endpoint("first.test", primary.port), replies[primary.id][1])
    assert [node.shard for node in describe_cluster(replies).nodes] == ["s1", "s1", None, None, None, None]


@pytest.mark.parametrize(("last_bytes", "warns"), [("123123", False), ("111111", True)])
def test_hosts_behind_one_address_are_told_apart(last_bytes, warns):
    servers = shards_of(1, 1, 1)
    for server in servers:
        server.ip = "203.0.113.7"
    world = cluster(*servers)
    local_ips = {server.id: f"10.0.0.{byte}" for server, byte in zip(servers, last_bytes, strict=True)}
    topology = written(describe_cluster(answers(world), local_ips))
    views = Views({view.name: view for _, view in answers(world).values()})
    for placement in (place_nodes(topology), adopt_cluster(topology, views).target):
        assert codes_of(placement.warnings) == (["replica-same-host"] if warns else [])
    assert_nothing_to_do(topology, world)


def test_primaries_are_in_the_order_of_their_slots_and_followed_by_their_replicas() -> None:
    world = cluster(
        Server("a", slots=slots("8192-16383")),
        Server("b", primary="c"),
        Server("c", slots=slots("0-8191")),
        Server("d"),
        Server("e", primary="b"),  # a replica of a replica gets the primary's data
    )
    assert shape(written(describe_cluster(answers(world)))) == [
        (7003, "s1", None),
        (7002, "s1", None),
        (7005, "s1", None),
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
        (7004, None, None),
        (7002, None, None),
        (7003, None, None),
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
    assert shape(topology) == [(7004, None, None), (7001, None, None), (7002, "s2", ""), (7003, "s2", "")]
    assert topology.replicas == 1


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


def test_a_dead_former_primary_is_listed_in_the_shard_that_had_the_election():
    world = cluster(*shards_of(1, 3, 3))
    world.do(Failover("r1-0", "p1"))
    world["r1-0"].epoch = 1
    world["r1-0"].info = {"second_repl_offset": "100"}
    world["p1"].primary = None
    world["p1"].flags = frozenset({"fail"})
    topology = written(describe_cluster(answers(world, [name for name in world.servers if name != "p1"])))
    world["p1"].primary = "r1-0"
    world["p1"].flags = frozenset()
    assert_nothing_to_do(topology, world)


@pytest.mark.parametrize("answering", [["a", "b", "c"], ["a"]])
def test_a_bus_port_that_all_nodes_seem_to_share_is_left_out(answering: list[str]) -> None:
    """The lines of Valkey join a load balancer's address with the bus port at the node's own address."""
    parts = split_by_weight(ALL_SLOTS, [1.0] * 3)
    world = cluster(*(Server(name, slots=part) for name, part in zip("abc", parts, strict=True)))
    replies = {}
    for id_, (address, view) in answers(world, answering).items():
        peers = tuple(peer._replace(bus_port=16379) for peer in view.peers)
        replies[id_] = (address, replace(view, peers=peers))
    assert [node.bus_port for node in written(describe_cluster(replies)).nodes] == [None] * 3
