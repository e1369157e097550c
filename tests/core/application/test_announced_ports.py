"""Which announced ports are reported, and which are left alone because they may be meant that way."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.core.application.announced_ports import (
    closed_port_warnings,
    port_for_replica,
    port_remedy,
    ports_to_probe,
    tls_port_warnings,
)
from clusterboot.topology import Announce, Tls
from tests.core.application.clusters import configured, messages
from tests.models.world import build, topology

TWO = topology("a", "b")
BY_HOSTNAME = {"cluster-preferred-endpoint-type": "hostname"}
BEHIND_NAT = {"cluster-announce-ip": "203.0.113.7"}
WITH_TLS_PORT = {"tls-port": "8001"}
REAL_PORT = "clusterboot call TOPOLOGY --node a -- CONFIG SET cluster-announce-port 7001"


def announcing(settings=None, *, port=8001, joined="", version="7.4.1"):
    """Return views in which the node a listens on 7001, and announces `port`."""
    views = build(TWO, joined=joined).views()
    peers = tuple(line._replace(port=port) if line.myself else line for line in views["a"].peers)
    views = views.with_views({"a": replace(views["a"], peers=peers)})
    config = {"cluster-announce-ip": "", "cluster-announce-port": str(port), **(settings or {})}
    info = {"tcp_port": "7001", "redis_version": version}
    return configured(configured(views, a=config), "info", a=info)


def closed(views, primary_of=None, reachable=(), top=TWO):
    probed = ports_to_probe(top, views, primary_of or {})
    return [*closed_port_warnings(probed, reachable, top.nodes, views)]


def test_a_closed_port_is_named_before_the_nodes_join():
    [problem] = closed(announcing())
    assert problem.message == (
        "a listens on port 7001, but announces port 8001 (cluster-announce-port), and this machine cannot "
        "reach 10.0.0.1:8001."
    )
    assert problem.hint == "announce the real port, also in the config files:"
    assert problem.commands == (REAL_PORT,)


def test_redis_6_also_needs_a_restart():
    [problem] = closed(announcing(version="6.2.14"))
    assert "restart one node at a time" in problem.hint


def test_a_port_for_clients_in_another_network_matters_only_to_replicas():
    assert closed(announcing(BY_HOSTNAME)) == []
    [problem] = closed(announcing(BY_HOSTNAME), {"b": "a"})
    assert problem.hint.startswith("make each server listen on the port that it announces")
    assert "SHUTDOWN SAVE" in problem.hint
    assert problem.commands == ()


def test_ports_that_work_or_are_declared_are_left_alone():
    replicas = {"b": "a"}
    declared = TWO._replace(nodes=(TWO.nodes[0]._replace(announce=Announce("10.0.0.1", 8001)), TWO.nodes[1]))
    assert closed(announcing(), replicas, reachable={Endpoint("10.0.0.1", 8001)}) == []
    assert closed(announcing(port=7001), replicas) == []
    assert closed(announcing(BEHIND_NAT), replicas) == []
    assert closed(announcing(), replicas, top=declared) == []
    assert closed(announcing(), top=topology("a")) == []
    assert closed(announcing(joined="ab"), replicas) == [], "other rules judge the members"


@pytest.mark.parametrize("joined", ["", "ab"])
def test_the_tls_port_is_wrong_only_for_clients_without_tls(joined):
    views = announcing(WITH_TLS_PORT, joined=joined)
    assert messages(tls_port_warnings(TWO, views)) == [
        "a listens on port 7001, but announces its TLS port 8001 (cluster-announce-port), so clients without "
        "TLS fail when they are sent there."
    ]
    assert messages(tls_port_warnings(TWO._replace(tls=Tls()), views)) == []


def test_a_replica_with_tls_may_dial_the_tls_port_under_either_setting():
    views = configured(announcing(WITH_TLS_PORT, version="7.0.15"), b={"tls-replication": "yes"})
    assert port_for_replica(views["b"], TWO.nodes[0], views["a"]) is None


def test_behind_nat_the_port_is_not_taken_away():
    views = announcing(BEHIND_NAT)
    remedy = port_remedy(port_for_replica(views["b"], TWO.nodes[0], views["a"]), TWO.nodes, views)
    hint = "check that port 8001 is forwarded to a, also from the other nodes, or correct "
    assert remedy == {"hint": f"{hint}cluster-announce-port"}
