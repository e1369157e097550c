"""Finds nodes that run, but that their peers cannot reach on the cluster bus. Pure.

As long as such a node's own pings arrive, its peers do not flag it (cluster_legacy.c, clusterCron). They list
it as connected while they dial, and no replica takes over. Only the age of their ping shows the fault. If the
node has moved and still announces its old address, its peers also send all its clients there.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from clusterboot.base.addresses import Endpoint
from clusterboot.base.wording import inflect, join_few, with_verb
from clusterboot.core.nodes.addressing import ANNOUNCE_BUS_PORT, ANNOUNCE_IP, ENDPOINT_TYPE
from clusterboot.core.nodes.parsing import with_disconnected
from clusterboot.core.nodes.views import Peer, View, Views, group_pairs
from clusterboot.errors import Problem, warning


def doubtful_addresses(views: Views) -> dict[str, Endpoint]:
    """Return the address for clients of each node that most of its peers cannot reach, by ID."""
    addresses = {}
    for node_id, waiting in _waiting_peers(views).items():
        peer_count = len(views) - 1
        if len(waiting) > peer_count / 2:
            lister, line = waiting[0]
            if address := _address_for_clients(lister, line):
                addresses[node_id] = address
    return addresses


def _waiting_peers(views: Views) -> Mapping[str, list[tuple[View, Peer]]]:
    """Return the nodes that wait for a pong, each with its line, by the ID of the node that owes it."""
    pairs = []
    for view in views.values():
        if view.overdue_pongs:
            lines = (line for line in view.peers if line.id in view.overdue_pongs)
            pairs += [(line.id, (view, line)) for line in lines if line.id in views.name_by_id]
    return group_pairs(pairs)


def _address_for_clients(lister: View, line: Peer) -> Endpoint | None:
    """Return the address in `lister`'s redirects, or None if it has none or leaves the host to the client."""
    hosts = {"ip": line.ip, "hostname": line.hostname}
    host = hosts.get(lister.config.get(ENDPOINT_TYPE, "ip"))
    return Endpoint(host, line.port) if host and line.port else None


def with_misdirected(views: Views, ids: frozenset[str]) -> Views:
    """Return the views, given the nodes whose `doubtful_addresses` accept no connection.

    The links to these nodes count as lost, so the cluster is not Ready, and `gaps` finds the cause.
    """
    corrected = {}
    for name, view in views.items():
        if lost := view.overdue_pongs & ids:
            corrected[name] = replace(view, peers=with_disconnected(view.peers, lost), misdirected=lost)
    return views.with_views(corrected)


def overdue_pong_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning about the nodes that owe a pong, unless their link already counts as lost."""
    waiting_by_name = {}
    for node_id, waiting in _waiting_peers(views).items():
        if listers := [lister.name for lister, line in waiting if line.healthy]:
            waiting_by_name[views.name_by_id[node_id]] = listers
    names = [name for name in views if name in waiting_by_name]
    if not names:
        return
    name, *others = names
    peers = waiting_by_name[name]
    message = (
        f"{name} most likely cannot be reached on its bus port: {with_verb(peers, 'has')} waited longer "
        f"than {inflect('its', peers)} node timeout for a pong (CLUSTER NODES)."
    )
    if others:
        message += f" The same goes for {join_few(others)}."
    hint = f"open the bus ports between all nodes, and check {ANNOUNCE_IP} and {ANNOUNCE_BUS_PORT}"
    yield warning("pong-overdue", message, name, peer=peers[0], hint=hint)
