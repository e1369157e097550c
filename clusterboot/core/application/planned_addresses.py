"""Works out how nodes will list each other once they have met, so that a dry run can check that. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from clusterboot.base.addresses import Endpoint, is_loopback_address
from clusterboot.core.nodes.addressing import ANNOUNCE_IP, meet_address
from clusterboot.core.nodes.ports import bus_has_tls, peer_port, syncs_by_tls_cluster
from clusterboot.core.nodes.views import View, Views
from clusterboot.topology import Node, Topology

# The planned MEETs, as pairs of the sender's and the receiver's name.
Meets = Collection[tuple[str, str]]


def joining_nodes(views: Views, meets: Meets) -> set[str]:
    """Return the nodes that know no other node yet, but will."""
    return {name for pair in meets for name in pair if len(views[name].peers) == 1}


def views_after_meeting(
    topology: Topology, views: Views, meets: Meets, local_addresses: Mapping[str, Endpoint]
) -> Views:
    """Return the views of the nodes that stay, with the lines that they will have after the `meets`.

    Only the addresses in the new lines mean anything. `local_addresses` has each joining node's end of
    clusterboot's connection, if that is known.
    """
    nodes = [node for node in topology.without_leaving.nodes if node.name in views]
    joining = joining_nodes(views, meets)
    # A member's own line may have a former address, so prefer the line that a peer has for it.
    listed_by_peers = {line.id: line for line in views.lines if not line.myself}
    lines = {}
    lines_before_7_2 = {}
    for node in nodes:
        view = views[node.name]
        line = listed_by_peers.get(view.id, view.me)._replace(flags=frozenset())
        if node.name in joining:
            line = line._replace(ip=_future_host(node, view, local_addresses.get(node.name)))
        lines[view.id] = line
        lines_before_7_2[view.id] = line._replace(port=_port_before_7_2(topology, view))
    receivers = {receiver for _sender, receiver in meets}
    planned = {}
    for node in nodes:
        view = views[node.name]
        learned = lines_before_7_2 if syncs_by_tls_cluster(view) else lines
        known = {line.id: line for line in view.peers if line.id in lines}
        # A node that was reset keeps its former address until it receives a MEET (`core/up/moved_nodes`).
        learns_address = not view.me.ip or node.name in receivers or topology.extra_meets
        if node.name in joining and learns_address:
            known[view.id] = view.me._replace(ip=lines[view.id].ip)
        planned[node.name] = replace(view, peers=tuple((learned | known).values()))
    return Views(planned)


def _future_host(node: Node, view: View, local_address: Endpoint | None) -> str:
    """Return the host at which a joining node will be listed."""
    # If CONFIG is refused, an address in the line of a node that has met nobody must be an announced one.
    may_announce = view.config.get(ANNOUNCE_IP) != "" or view.shows_client_address(view.ip)
    if may_announce and view.me.ip:
        return view.me.ip
    # The node takes the address at which its peers' packets arrive (clusterProcessPacket). Behind NAT, that
    # is the inner address, at which clusterboot's packets arrive too. But a MEET to a loopback address passes
    # no NAT, and a connection that arrives on loopback has passed a proxy that may serve only clients.
    host, _port, _bus_port = meet_address(node, view)
    if local_address is None or is_loopback_address(host) or is_loopback_address(local_address.host):
        return host
    return local_address.host


def _port_before_7_2(topology: Topology, view: View) -> int:
    """Return the port that Redis before 7.2 lists for a peer. It is the TLS port only with tls-cluster."""
    if not view.config:
        return view.me.port
    return peer_port(view, tls=topology.tls is not None and bus_has_tls(view))
