"""A node that its peers cannot reach is a warning, and an outage only if clients cannot reach it either."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.health import Service, service_of
from clusterboot.core.diagnosis.overdue_pongs import (
    doubtful_addresses,
    overdue_pong_warnings,
    with_misdirected,
)
from clusterboot.core.nodes.parsing import overdue_pong_ids
from clusterboot.core.nodes.views import View
from tests.core.goal.live_clusters import running

ALL_PEERS = "p2 p3 p1-1 p2-1 p3-1"


def waiting_for(name, listers, **config):
    """Return the views in which the `listers` wait for a pong from `name`, and that node's ID."""
    views = running(3, 1).views()
    node_id = views[name].id
    waiting = {}
    for lister in listers.split():
        peers = tuple(line._replace(hostname="db") for line in views[lister].peers)
        waiting[lister] = replace(
            views[lister], peers=peers, config=config, overdue_pongs=frozenset({node_id})
        )
    return views.with_views(waiting), node_id


@pytest.mark.parametrize(
    ("ping_sent", "clock", "is_overdue"),
    [(0, "60000000", False), (45000, "60000000", False), (44999, "60000000", True), (1, "", False)],
)
def test_a_pong_is_overdue_after_the_node_timeout_by_the_clock_of_the_node(ping_sent, clock, is_overdue):
    reply = f"{'a' * 40} 10.0.0.1:6379@16379 master - {ping_sent} 5 1 connected 0-99\n"
    view = View("b", "10.0.0.2", (), info={"server_time_usec": clock})
    assert overdue_pong_ids(reply, view) == ({"a" * 40} if is_overdue else set())


def test_one_waiting_peer_is_enough_for_a_warning():
    assert list(overdue_pong_warnings(running(3, 1).views())) == []
    [problem] = overdue_pong_warnings(waiting_for("p1", "p3")[0])
    assert (problem.code, problem.node, problem.peer) == ("pong-overdue", "p1", "p3")
    assert problem.message == (
        "p1 most likely cannot be reached on its bus port: p3 has waited longer than its node timeout for a "
        "pong (CLUSTER NODES)."
    )


@pytest.mark.parametrize(
    ("listers", "endpoint_type", "host"),
    [
        (ALL_PEERS, "ip", "10.0.0.1"),
        ("p2 p3 p1-1", "ip", "10.0.0.1"),
        ("p2 p3", "ip", None),  # the address works for most, although it may not for this machine
        (ALL_PEERS, "hostname", "db"),
        (ALL_PEERS, "unknown-endpoint", None),
    ],
)
def test_the_address_for_clients_is_tried_if_most_peers_wait(listers, endpoint_type, host):
    views, node_id = waiting_for("p1", listers, **{"cluster-preferred-endpoint-type": endpoint_type})
    assert doubtful_addresses(views) == ({node_id: Endpoint(host, 7001)} if host else {})


def test_a_peer_that_is_away_has_its_own_problem():
    views, _ = waiting_for("p1", ALL_PEERS)
    views = views.only(ALL_PEERS.split())
    assert (doubtful_addresses(views), list(overdue_pong_warnings(views))) == ({}, [])


@pytest.mark.parametrize(
    ("name", "service"),
    [
        ("p1", Service("critical", "5,461 slots not served", ["p1"])),
        ("p1-1", Service("ok", "all slots served")),
    ],
)
def test_misdirected_clients_make_the_links_lost_and_a_primary_unserved(name, service):
    views, node_id = waiting_for(name, "p2 p3 p2-1 p3-1")
    assert service_of(views, {}, views.id_by_name, mesh_only=False).level == "ok"
    views = with_misdirected(views, frozenset({node_id}))
    assert service_of(views, {}, views.id_by_name, mesh_only=False) == service
    assert not views["p2"].line_for(node_id).healthy
    assert list(overdue_pong_warnings(views)) == []
