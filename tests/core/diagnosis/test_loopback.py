"""MEETs to loopback addresses that never arrive. tests/network/test_tunnels.py follows the advice."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.bus import Evidence
from clusterboot.core.nodes.views import Views
from tests.core.diagnosis.broken_meshes import missing_all, problems_of, relist, views
from tests.harness.problem_cases import codes_of

BUS_OF_B = Endpoint("127.0.0.2", 16379)
LONELY = {"a": missing_all("a", 3, "handshake"), "b": missing_all("b", 3), "c": missing_all("c", 3)}


def at_loopback(lists=LONELY, announced=""):
    """Three nodes at 127.0.0.x, where clusterboot has reached them."""
    nodes = {}
    for name, view in views(3, **lists).items():
        peers = tuple(peer._replace(ip=peer.ip.replace("10.", "127.", 1)) for peer in view.peers)
        ip = view.ip.replace("10.", "127.", 1)
        nodes[name] = replace(view, ip=ip, peers=peers, config={"cluster-announce-ip": announced})
    return Views(nodes)


@pytest.mark.parametrize("announced", ["", "localhost"])
def test_the_step_is_to_announce_the_address_of_the_host(announced):
    [problem] = problems_of(at_loopback(announced=announced), met=[("a", "b"), ("a", "c")])
    assert (problem.code, problem.node, problem.peer) == ("loopback-unreachable", "b", "a")
    assert problem.message == (
        "a cannot meet b at 127.0.0.2: in a container or behind a tunnel, 127.0.0.2 is the node itself."
    )
    assert problem.hint == (
        "make each node's client and bus ports reachable at its host's network address (published ports, or "
        "'bind'). Set cluster-announce-ip to that address "
        "(only a fixed one), also in the configuration; then rerun the same "
        "command"
    )
    assert problem.commands == (), "no address is guessed"


def test_for_an_announced_name_the_step_is_in_the_topology():
    [problem] = problems_of(at_loopback(announced="host.docker.internal"))
    assert problem.hint == (
        "set announce.host for each node in the topology, as in {host: 127.0.0.2, port: 6379, "
        "announce: {host: IP}}, where IP is the fixed "
        "address of host.docker.internal as the nodes resolve it. "
        "The bus ports must be published there, and clients must resolve that name; then rerun the same "
        "command"
    )


@pytest.mark.parametrize("announced", ["", "host.docker.internal"])
def test_nodes_with_other_ports_inside_must_announce_those_too(announced):
    containers = at_loopback(announced=announced)
    nodes = Views({name: relist(view, lambda _: True, port=7000) for name, view in containers.items()})
    [problem] = problems_of(nodes)
    assert "cluster-announce-port and cluster-announce-bus-port to any published ports" in problem.hint


def test_two_nodes_in_one_container_do_not_hide_the_cause():
    lists = {"a": {"c": "handshake"}, "b": {"c": ""}, "c": missing_all("c", 3)}
    assert codes_of(problems_of(at_loopback(lists))) == ["loopback-unreachable"]


@pytest.mark.parametrize(
    ("lists", "evidence"),
    [
        pytest.param({"b": {"c": "handshake"}}, Evidence(), id="both are linked to a third node"),
        pytest.param({"a": {"b": "fail?"}, "c": {"b": "fail?"}}, Evidence(), id="they have met before"),
        pytest.param(
            {**LONELY, "a": {"b": "handshake", "c": ""}},
            Evidence(links={"a": {BUS_OF_B: True}}),
            id="something answers",
        ),
    ],
)
def test_nodes_that_share_their_loopback_are_not_taken_for_containers(lists, evidence):
    codes = codes_of(problems_of(at_loopback(lists), evidence))
    assert codes
    assert "loopback-unreachable" not in codes


def test_nodes_that_were_reached_at_network_addresses_are_told_to_announce_those():
    nodes = Views(
        {
            name: replace(view, ip=f"10.0.0.{view.ip[-1]}", config={"cluster-announce-ip": view.ip})
            for name, view in at_loopback().items()
        }
    )
    # This machine finds a published client port at that loopback address, which proves nothing.
    evidence = Evidence(ports={Endpoint("127.0.0.2", 6379): "open", BUS_OF_B: "refused"})
    [problem] = problems_of(nodes, evidence)
    assert (problem.code, len(problem.commands)) == ("announced-unreachable", 3)


@pytest.mark.parametrize(
    ("local_ips", "code"),
    [
        ({"a": "172.17.0.2", "b": "172.17.0.3"}, "loopback-unreachable"),
        ({"a": "172.17.0.2", "b": "172.17.0.2"}, "bus-unreachable"),
        ({"a": "127.0.0.1", "b": "127.0.0.2"}, "bus-unreachable"),
        ({}, "bus-unreachable"),
    ],
)
def test_with_tls_only_separate_addresses_rule_out_the_certificates(local_ips, code):
    evidence = Evidence(tls=dict.fromkeys("ab", True), ports={BUS_OF_B: "open"}, local_ips=local_ips)
    nodes = at_loopback({**LONELY, "a": {"b": "handshake", "c": ""}})
    assert codes_of(problems_of(nodes, evidence)) == [code]
