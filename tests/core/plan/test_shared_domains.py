"""The warnings about hosts and zones. Nodes behind one address may be on different hosts."""

from __future__ import annotations

from collections import Counter

import pytest

from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.shared_domains import shared_domain_warnings
from clusterboot.topology import Announce
from clusterboot.topology.machines import with_machines_from_file
from tests.models.world import node, topology


@pytest.mark.parametrize(("announced", "codes"), [("12", []), ("11", ["replica-same-host"])])
def test_nodes_behind_one_address_are_on_the_hosts_that_they_announce(announced, codes):
    nodes = [
        node(name, announce=Announce(f"10.1.0.{host}")) for name, host in zip("ab", announced, strict=True)
    ]
    warnings = shared_domain_warnings(with_machines_from_file(topology(*nodes)), {"b": "a"}, formats={})
    assert [warning.code for warning in warnings.values()] == codes


def two_domain_warnings(places, replicas=1):
    """Return the warnings for nodes at places such as "host/zone"."""
    nodes = []
    for number, place in enumerate(places.split()):
        host, _, zone = place.partition("/")
        nodes.append(node(f"n{number}", host=host, zone=zone or None))
    warnings = place_nodes(topology(*nodes, replicas=replicas)).warnings
    return [warning for warning in warnings if warning.code.startswith("two-")]


def test_two_hosts_are_told_that_it_takes_a_third():
    [warning] = two_domain_warnings("a a a b b b")
    assert warning.message == (
        "every node is on host a or on host b. If a host with at least half of the primaries fails, the rest "
        "have no majority, so no replica can take over."
    )
    assert warning.hint == (
        "to survive that, it takes a third host. Add at least a node there, set 'primaries: 3', and run "
        "'clusterboot up TOPOLOGY --rebalance' if the cluster is already formed"
    )


@pytest.mark.parametrize(
    ("primaries", "advice", "new_hosts"),
    [
        (3, "a third host. Add at least a node", "c"),
        (3, "a third host. Add at least a node", "cc"),
        (4, "a third and a fourth host. Add at least two nodes", "cd"),
        (5, "a third host. Add at least a node", "c"),
        (6, "a third host. Add at least two nodes", "cc"),
    ],
)
def test_after_following_the_hint_any_host_may_fail(primaries, advice, new_hosts):
    hosts = "ab" * primaries
    [warning] = two_domain_warnings(" ".join(hosts))
    assert f"{advice} there, set 'primaries: {primaries}'" in warning.hint
    nodes = [node(f"n{number}", host=host) for number, host in enumerate(hosts + new_hosts)]
    placement = place_nodes(topology(*nodes, replicas=1, primaries=primaries))
    per_host = Counter(node.host for node in nodes if placement.places[node.name].slots)
    assert (per_host.total(), placement.warnings) == (primaries, ())
    assert max(per_host.values()) < primaries / 2


@pytest.mark.parametrize(
    ("places", "replicas", "codes"),
    [
        pytest.param("a/x b/x c/x d/y e/y f/y", 1, ["two-zones"], id="two zones"),
        pytest.param("a/x a/x a/x b/y b/y b/y", 1, ["two-zones"], id="two zones with one host each"),
        pytest.param("a/x a/x a/x b/x b/x b/x", 1, ["two-hosts"], id="two hosts in one zone"),
        pytest.param("a/x a/y a/z b/x b/y b/z", 1, [], id="three zones behind two NATs"),
        pytest.param("a a b b c c", 1, [], id="three hosts"),
        pytest.param("a a a a a a", 1, [], id="one host has its own warning"),
        pytest.param("a a b b", 1, [], id="two primaries have their own warning"),
        pytest.param("a a a b b b", 0, [], id="no replicas"),
        pytest.param("127.0.0.1 127.0.0.2 " * 3, 1, [], id="loopback"),
    ],
)
def test_only_two_domains_that_look_safe_are_warned_about(places, replicas, codes):
    assert [warning.code for warning in two_domain_warnings(places, replicas)] == codes
