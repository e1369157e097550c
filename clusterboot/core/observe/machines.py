"""Collects what a look has shown about the nodes' machines. `topology/machines` has the rules."""

from __future__ import annotations

from collections.abc import Mapping

from clusterboot.base.addresses import is_loopback
from clusterboot.core.nodes.addressing import ANNOUNCE_IP, meet_address
from clusterboot.core.nodes.views import View, Views
from clusterboot.topology import Node, Topology
from clusterboot.topology.machines import Machines, find_machines
from clusterboot.wire.ask import Asker


def seen_machines(fleet: Asker, topology: Topology, views: Views, away_ids: Mapping[str, str]) -> Machines:
    """Return each node's machine. This sends nothing, and uses the lookups that were made to connect."""
    ids = views.id_by_name | dict(away_ids)
    listed_at = {line.id: line.ip for line in views.lines if line.ip and not line.myself}
    peer_hosts = {}
    addresses = {}
    for node in topology.nodes:
        if ips := fleet.addresses(node.name):
            addresses[node.host] = ips
        if peer_host := _peer_host(node, views.get(node.name), listed_at.get(ids.get(node.name, ""))):
            peer_hosts[node.name] = peer_host
    return find_machines(topology, peer_hosts, addresses)


def _peer_host(node: Node, view: View | None, listed_at: str | None) -> str | None:
    """Return the host at which the other nodes reach a node, or will once they have met it."""
    if view is None:
        host = listed_at
    elif announced := view.config.get(ANNOUNCE_IP):
        return announced
    elif view.shows_client_address(view.ip):
        return None  # CLUSTER NODES shows that address instead
    else:
        host = listed_at or meet_address(node, view)[0]
    # The near end of a tunnel says nothing about the machine behind it.
    return None if host and is_loopback(host) and is_loopback(node.host) else host
