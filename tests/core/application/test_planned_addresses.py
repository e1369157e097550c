"""Which addresses the dry run expects nodes to give out once they have met."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.core.application.addresses import address_warnings, find_redirects
from clusterboot.core.application.planned_addresses import views_after_meeting
from clusterboot.topology import Tls
from tests.core.application.clusters import configured
from tests.core.up.model import NAMES, Fleet, up
from tests.models.world import build, topology

THREE = topology(*"abc")
STAR = [("a", "b"), ("a", "c")]
SILENT = {"cluster-announce-ip": ""}


def fresh(name="b", *, own_ip="", reached="10.0.0.1", config=SILENT, joined=""):
    """Return views in which one node has these facts."""
    views = configured(build(THREE, joined=joined).views(), "info", abc={"redis_version": "8.0.2"})
    peers = tuple(line._replace(ip=own_ip) if line.myself else line for line in views[name].peers)
    return views.with_views({name: replace(views[name], ip=reached, peers=peers, config=config)})


def given_out(views, name="b", *, top=THREE, meets=STAR, arrives_at=None):
    local_addresses = {name: Endpoint(arrives_at, 7002)} if arrives_at else {}
    redirects = find_redirects(top, views_after_meeting(top, views, meets, local_addresses))
    return {str(redirect.address) for redirect in redirects if redirect.node.name == name}


@pytest.mark.parametrize(
    ("facts", "arrives_at", "host"),
    [
        pytest.param({}, None, "10.0.0.1", id="nothing announced"),
        pytest.param({"reached": "fd00::2"}, "fd00::2", "[fd00::2]", id="IPv6"),
        pytest.param({}, "172.17.0.2", "172.17.0.2", id="behind NAT"),
        pytest.param({}, "127.0.0.1", "10.0.0.1", id="behind a sidecar"),
        pytest.param({"reached": "127.0.0.1"}, "172.17.0.2", "127.0.0.1", id="all in one container"),
        pytest.param({"own_ip": "10.9.9.9"}, None, "10.0.0.1", id="a former address"),
        pytest.param({"own_ip": "10.9.9.9", "config": {}}, None, "10.9.9.9", id="CONFIG refused"),
        pytest.param(
            {"own_ip": "pod-1", "config": {"cluster-announce-ip": "pod-1"}},
            "172.17.0.2",
            "pod-1",
            id="announced",
        ),
        pytest.param(
            {"own_ip": "10.9.9.9", "config": {**SILENT, "cluster-announce-client-ipv4": "10.9.9.9"}},
            None,
            "10.9.9.9",
            id="an address for clients",
        ),
    ],
)
def test_the_host_of_a_joining_node(facts, arrives_at, host):
    assert given_out(fresh(**facts), arrives_at=arrives_at) == {f"{host}:7002"}


def test_only_a_node_that_receives_no_meet_keeps_its_former_address():
    minimal = THREE._replace(extra_meets=False)
    assert given_out(fresh("a", own_ip="10.9.9.9"), "a") == {"10.0.0.1:7001"}
    assert given_out(fresh("a", own_ip="10.9.9.9"), "a", top=minimal) == {"10.0.0.1:7001", "10.9.9.9:7001"}
    assert given_out(fresh("a"), "a", top=minimal) == {"10.0.0.1:7001"}
    assert given_out(fresh(own_ip="10.9.9.9"), top=minimal) == {"10.0.0.1:7002"}


def test_the_meet_that_corrects_a_former_address_must_wait_for_up():
    minimal = THREE._replace(extra_meets=False)
    views = configured(fresh("a", own_ip="10.9.9.9"), "cluster", a={"cluster_known_nodes": "1"})
    redirects = find_redirects(minimal, views_after_meeting(minimal, views, STAR, {}))
    [warning] = address_warnings(redirects, reachable=(), direct="abc")
    assert warning.hint.endswith("so after 'up' run:")


@pytest.mark.parametrize(
    ("version", "tls_cluster", "ports"),
    [("7.0.15", "no", {7002, 8002}), ("7.0.15", "yes", {7002}), ("7.2.0", "no", {7002})],
)
def test_an_older_peer_gives_tls_clients_the_plaintext_port(version, tls_cluster, ports):
    views = fresh(config={**SILENT, "tls-port": "7002", "tls-cluster": tls_cluster})
    views = configured(views, "info", a={"redis_version": version}, b={"tcp_port": "8002"})
    assert given_out(views, top=THREE._replace(tls=Tls())) == {f"10.0.0.1:{port}" for port in ports}


def test_a_new_node_gives_out_the_addresses_at_which_the_members_know_each_other():
    views = fresh(own_ip="10.9.9.9", joined="ab")
    views = configured(views, ab={"cluster-preferred-endpoint-type": "unknown-endpoint"})
    assert find_redirects(THREE, views) == []
    assert given_out(views, meets=[("a", "c")]) == {"10.0.0.1:7002"}


def test_a_dry_run_warns_about_the_address_of_a_fresh_node():
    assert "address-unusable" not in up(Fleet(), dry_run=True).warned
    fleet = Fleet()
    for name in NAMES:
        fleet.nodes[name].config["cluster-announce-ip"] = ""
    arrival = "id=3 addr=192.0.2.9:50000 laddr=192.0.2.1:6379 fd=8"
    fleet.instead = lambda name, command: arrival if (name, *command) == ("b", "CLIENT", "INFO") else None
    warning = up(fleet, dry_run=True).warned["address-unusable"]
    assert (warning.node, fleet.changes) == ("b", [])
    assert "sent to 192.0.2.1:6379" in warning.message
