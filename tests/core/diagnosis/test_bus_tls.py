"""TLS on the cluster bus, enabled on only some nodes or while they are running."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.bus import BusView, Evidence
from clusterboot.core.diagnosis.gaps import explain_gaps
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Lasting, Problem
from tests.core.diagnosis.broken_meshes import B, relist, topology, views, with_own_line

NEW = Endpoint("10.0.0.2", 16380)
ON = {"tls-port": "6380", "tls-cluster": "yes", "tls-replication": "no"}
OFF = ON | {"tls-cluster": "no"}


def cluster(of_a: dict[str, str], of_b: dict[str, str], version: str = "8.0.0") -> Views:
    """Two nodes with these settings. Node a fails to reach b's bus at b's tls-port + 10000."""
    nodes = views(2, a={"b": "down"})
    nodes["a"] = relist(nodes["a"], lambda peer: not peer.myself, bus_port=NEW.port)
    info = {"role": "master", "tcp_port": "6379", "redis_version": version}
    for name, config in zip("ab", (of_a, of_b), strict=True):
        nodes[name] = replace(nodes[name], info=info, config=config)
    return nodes


def explained(nodes: Views, **evidence: Any) -> Problem:
    bus = BusView(topology(2), nodes)
    [problem] = explain_gaps(bus, bus.gaps.values(), Evidence(**evidence))
    return problem


def sent(problem: Problem) -> list[str]:
    return [line.removeprefix("clusterboot call TOPOLOGY ") for line in problem.commands]


def test_all_nodes_on_their_old_bus_port_are_named_at_once() -> None:
    problem = explained(cluster(ON, ON))
    assert problem.message == (
        "a and b still listen on their old bus port (16379) but announce a new one (16380), "
        "because tls-cluster was changed without a restart."
    )
    assert sent(problem) == ["--node a --node b -- CONFIG SET cluster-announce-bus-port 16379"]
    assert problem.lasting is Lasting.UNTIL_FIXED


@pytest.mark.parametrize(
    ("of_b", "listed", "ports", "named"),
    [
        pytest.param(ON, NEW, {B: "open", NEW: "refused"}, True, id="only the probes show it"),
        pytest.param(OFF, NEW, {}, True, id="switched off"),
        pytest.param(ON, NEW, {B: "refused", NEW: "silent"}, False, id="a firewall"),
        pytest.param(ON, B, {NEW: "open"}, False, id="it listens there"),
        pytest.param(ON | {"cluster-port": "16379"}, B, {}, False, id="a fixed port"),
        pytest.param({}, B, {B: "open", NEW: "refused"}, False, id="CONFIG is refused"),
    ],
)
def test_an_old_bus_port_needs_evidence(
    of_b: dict[str, str], listed: Endpoint, ports: dict[Endpoint, str], named: bool
) -> None:
    nodes = cluster({}, of_b)
    nodes["b"] = with_own_line(nodes["b"], bus_port=listed.port)
    assert (explained(nodes, ports=ports).code == "old-bus-port") == named


def test_a_node_with_only_a_tls_port_has_no_old_bus_port() -> None:
    """With `port 0`, INFO has the TLS port as tcp_port."""
    nodes = cluster({}, ON | {"tls-port": "6379"})
    nodes["a"] = relist(nodes["a"], lambda peer: not peer.myself, bus_port=B.port)
    assert explained(nodes, ports={B: "silent"}).code == "bus-unreachable"


@pytest.mark.parametrize(("version", "replication"), [("7.0.0", True), ("7.2.0", False)])
def test_nodes_keep_their_bus_ports_when_they_switch_together(version: str, replication: bool) -> None:
    """Node b switched while running, so its port is not the next obstacle."""
    problem = explained(cluster(OFF, ON, version), tls={"a": False, "b": True})
    assert (problem.code, problem.server_steps) == ("bus-tls-differs", None)
    assert sent(problem) == [
        "--node a --node b -- CONFIG SET cluster-announce-bus-port 16379",
        *["--node a --node b -- CONFIG SET tls-replication yes"] * replication,
        "--node a -- CONFIG SET tls-cluster yes",
    ]


def test_a_node_without_a_tls_port_gets_one_first() -> None:
    problem = explained(cluster(OFF | {"tls-port": "0"}, ON), tls={"a": False, "b": True})
    assert "tls-ca-cert-file and tls-port on a, " in str(problem.server_steps)
