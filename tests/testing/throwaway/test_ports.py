"""A throwaway cluster gets free ports, and keeps them while a node is down."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest

import clusterboot
from clusterboot.errors import NodeFailed
from clusterboot.testing import ports
from clusterboot.testing.ports import HOST, PORTS, claim, claim_free_ports
from tests.harness import servers as harness
from tests.harness.cli import run
from tests.harness.servers import Servers, binary


def offer_only(monkeypatch, *offered):
    monkeypatch.setattr(ports, "PORTS", offered)


def assert_no_port_for_a_cluster(server):
    with pytest.raises(NodeFailed, match="only 0 of the 1 free"), clusterboot.throwaway_cluster(1, 0, server):
        pass


def unclaimed(count):
    """Return free ports that no other test claims, because they are just below `PORTS`."""
    below = range(PORTS[0] - 100, PORTS[0])
    return [port for port in below if harness.free(HOST, port, port + 10000)][:count]


@pytest.mark.parametrize("offset", [0, 10000])
def test_a_port_is_not_free_if_it_or_its_bus_port_is_in_use(offset, monkeypatch):
    [port] = harness.free_ports(1)
    offer_only(monkeypatch, port)
    monkeypatch.setattr(ports, "claim", lambda *_: True)  # this test has the claim
    assert claim_free_ports(1, ExitStack()) == [port]
    with socket.create_server((HOST, port + offset)), pytest.raises(NodeFailed, match="only 0 of the 1 free"):
        claim_free_ports(1, ExitStack())


def test_a_claim_also_holds_against_ports_that_are_10000_apart():
    [port] = harness.free_ports(1)
    with ExitStack() as claims:
        assert [claim(other, claims) for other in (port - 10000, port, port + 10000)] == [False] * 3


def test_no_bus_port_is_a_client_port_or_that_of_an_outgoing_connection():
    assert PORTS[-1] < PORTS[0] + 10000
    assert PORTS[-1] + 10000 < 32768


def test_the_bus_ports_of_local_clusters_stay_free():
    assert not set(PORTS) & {port + 10000 for port in range(7000, 7200)}


@pytest.mark.server
def test_a_killed_node_keeps_its_port_until_its_cluster_is_gone(any_server, monkeypatch):
    server, (chosen, fixed) = binary(any_server), unclaimed(2)
    offer_only(monkeypatch, chosen)
    with (
        clusterboot.throwaway_cluster(1, 0, server) as one,
        clusterboot.throwaway_cluster(1, 0, server, port=fixed) as other,
    ):
        for cluster in (one, other):
            run("fault", "kill", cluster.nodes[0], cluster.topology)
        offer_only(monkeypatch, chosen, fixed)
        assert_no_port_for_a_cluster(server)
    with ExitStack() as claims:
        assert sorted(claim_free_ports(2, claims)) == [chosen, fixed]


@pytest.mark.server
def test_a_cluster_does_not_take_the_port_of_a_stopped_test_server(any_server, monkeypatch):
    with Servers(any_server, 1) as servers:
        servers.kill(0)
        offer_only(monkeypatch, *servers.ports)
        assert_no_port_for_a_cluster(binary(any_server))
