"""The warning about three or more zones or hosts, of which one has half of the primaries in any case."""

from __future__ import annotations

import re
from collections import Counter
from itertools import combinations_with_replacement, product

import pytest

from clusterboot.cli.planning import plan_fresh
from clusterboot.core.diagnosis.health import faults_among, faults_for_monitors
from clusterboot.core.goal.examine import examine
from clusterboot.core.nodes.views import group_pairs
from clusterboot.core.plan.crowding import with_crowding_warnings
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import Failover
from clusterboot.render.words import routine_summary
from clusterboot.topology import Node, Topology
from tests.core.goal.live_clusters import assess, live, owners
from tests.harness.problem_cases import codes_of
from tests.models.world import Server, World, node, topology


def at_risk(warnings):
    return [problem for problem in warnings if problem.code == "majority-at-risk"]


def planned_warnings(places, replicas=1, first=None, **keys):
    """Return the warnings for new nodes at places such as "host/zone". `first` has the first node's keys."""
    nodes = []
    for number, place in enumerate(places.split()):
        host, _, zone = place.partition("/")
        nodes.append(node(f"n{number}", host=host, zone=zone or None))
    nodes[0] = nodes[0]._replace(**first or {})
    top = topology(*nodes, replicas=replicas, **keys)
    return at_risk(with_crowding_warnings(top, place_nodes(top)).warnings)


def test_four_primaries_in_three_zones_are_told_that_three_work():
    [warning] = planned_warnings("a/x b/y c/z d/x e/y f/z g/x h/y")
    assert warning.message == (
        "2 of 4 primaries are in zone x. If they fail together, the remaining primaries have no majority, so "
        "no replica can take over."
    )
    assert warning.hint == (
        "to survive that, set 'primaries: 3', and run 'clusterboot up TOPOLOGY --rebalance' if the cluster "
        "is already formed"
    )
    assert (faults_among([warning]), faults_for_monitors([warning])) == ([warning], [])


@pytest.mark.parametrize(
    ("places", "keys", "edit"),
    [
        ("a b c " * 3, {}, "that, set 'primaries: 3',"),
        ("a b c " * 4, {"primaries": 4}, "that, set 'primaries: 5',"),
        ("a b c " * 4, {"replicas": 2}, "that, set 'primaries: 3',"),
        ("a/x b/x c/x " * 3, {}, "that, set 'primaries: 3',"),
        (
            "a b c " * 3,
            {"first": {"role": "primary"}},
            "that, remove 'role' from all nodes, set 'primaries: 3',",
        ),
        ("a a a a a a b c", {}, "that, add 2 nodes, each on a new host, set 'primaries: 4',"),
        (
            "a/x b/y c/z d/x e/y",
            {"primaries": 4},
            "that, add 3 nodes, each in a new zone, set 'primaries: 4',",
        ),
    ],
)
def test_the_hint_fits_the_nodes(places, keys, edit):
    [warning] = planned_warnings(places, **keys)
    assert edit in warning.hint


@pytest.mark.parametrize(
    ("places", "replicas"),
    [
        pytest.param("a b c " * 2, 1, id="three primaries"),
        pytest.param("a b c " * 3 + "a", 1, id="five primaries"),
        pytest.param("a b c d " * 2, 1, id="four hosts"),
        pytest.param("a b c a", 0, id="no replicas"),
        pytest.param("a b c a", 1, id="two primaries have their own warning"),
        pytest.param("a b " * 4, 1, id="two hosts have their own warning"),
        pytest.param("a/x b/x c/y " * 3, 1, id="two zones have their own warning"),
        pytest.param("a/w a/x b/y c/z " * 2, 1, id="four zones behind three NATs"),
        pytest.param("127.0.0.1 127.0.0.2 127.0.0.3 " * 3, 1, id="loopback"),
    ],
)
def test_other_shapes_get_no_such_warning(places, replicas):
    assert planned_warnings(places, replicas) == []


def test_plan_warns_too(tmp_path):
    file = tmp_path / "topology.yaml"
    file.write_text("version: 1\nnodes: ['10.0.0.{1..3}:7001-7003']\nreplicas: 1\n")
    assert codes_of(plan_fresh(file).warnings) == ["majority-at-risk"]


class Cluster:
    """A cluster that `up` has formed. `sizes` has the number of nodes on each host."""

    def __init__(self, sizes, primaries, *, spread=True):
        self.world = World()
        for host, size in enumerate(sizes):
            for port in range(size):
                self.add(f"10.0.0.{host}", port)
        top = self.topology(primaries)
        if not spread:  # as by a tool that knows no hosts
            top = top._replace(nodes=tuple(node._replace(real_host=node.name) for node in top.nodes))
        goal = examine(top, self.world.views())
        self.foreseen = at_risk(goal.warnings)
        self.world.do(*goal.plan.steps)

    def add(self, ip, port=0):
        self.world.add(Server(f"{ip}:{port}", ip, 7000 + port))

    def topology(self, primaries):
        nodes = tuple(Node(server.name, server.ip, server.port) for server in self.world.servers.values())
        return Topology(nodes, replicas=1, primaries=primaries)

    def warnings(self, primaries, *, rebalance=False):
        return assess(self.world, self.topology(primaries), rebalance=rebalance)[0].target.warnings

    def hosts_by_shard(self):
        return group_pairs((server.primary or name, server.ip) for name, server in self.world.servers.items())


def keeps_majority(primary_hosts):
    return 2 * max(Counter(primary_hosts).values()) < len(primary_hosts)


def shapes(sizes, host_counts):
    for count in host_counts:
        for hosts in combinations_with_replacement(sizes, count):
            yield from ((hosts, primaries) for primaries in range(3, sum(hosts) // 2 + 1))


@pytest.mark.parametrize("spread", [True, False])
@pytest.mark.parametrize(
    "cases",
    [
        pytest.param([((3, 3, 3), 4), ((6, 1, 1), 4), ((4, 1, 1), 3)], id="some"),
        pytest.param(
            list(shapes((6, 3, 2, 1), (3,))) + list(shapes((3, 2, 1), (4,))), id="all", marks=pytest.mark.slow
        ),
    ],
)
def test_it_warns_exactly_if_no_failover_helps_and_following_the_hint_once_is_enough(cases, spread):
    for sizes, primaries in cases:
        cluster = Cluster(sizes, primaries, spread=spread)
        warnings = at_risk(cluster.warnings(primaries))
        lasting = [warning for warning in warnings if not faults_for_monitors([warning])]
        can_be_fixed = any(keeps_majority(choice) for choice in product(*cluster.hosts_by_shard().values()))
        assert len(lasting) == (0 if can_be_fixed else 1)
        if spread:
            assert cluster.foreseen == lasting
        if can_be_fixed:
            continue
        assert warnings == lasting
        hint = lasting[0].hint
        if added := re.search(r"add (\w+) node", hint):
            for number in range(int(added[1].replace("a", "1"))):
                cluster.add(f"10.0.1.{number}")
        edited = int(re.search(r"primaries: (\d+)", hint)[1])
        live(cluster.world, cluster.topology(edited))
        assert keeps_majority([cluster.world[name].ip for name in owners(cluster.world)])
        assert all(len(set(hosts)) > 1 for hosts in cluster.hosts_by_shard().values())


@pytest.mark.parametrize(("before", "after", "count"), [(4, 3, 0), (4, 5, 0), (3, 4, 1), (4, 4, 1)])
def test_a_rebalance_is_judged_by_the_primaries_that_it_ends_with(before, after, count):
    assert len(at_risk(Cluster((4, 3, 3), before).warnings(after, rebalance=True))) == count


def test_a_failover_in_such_a_cluster_still_needs_no_action():
    cluster = Cluster((3, 3, 2), 4)
    replica = next(server for server in cluster.world.servers.values() if server.primary)
    cluster.world.do(Failover(replica.name, replica.primary))
    warnings = cluster.warnings(4)
    assert len(at_risk(warnings)) == 1
    assert routine_summary(warnings) == "1 failover, no action needed [failed-over]"
