"""Checks the client ports that nodes announce in place of the ones that they listen on. Pure.

Replicas dial their primary's announced port, and clients are redirected to it. The bus has a port of its own,
so the nodes see each other even if that port is wrong.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.addresses import Endpoint
from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.wording import join_few
from clusterboot.core.nodes.addressing import ANNOUNCE_IP, ANNOUNCE_PORT, ANNOUNCE_TLS_PORT, ENDPOINT_TYPE
from clusterboot.core.nodes.ports import dialed_port, listening_port
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Problem, Remedy, warning
from clusterboot.topology import Node, Topology

_FORWARDED_HINT = (
    "make each server listen on the port that it announces (restart one at a time, with 'SHUTDOWN SAVE'), "
    "and list it with that port in the topology; or forward that port to it, also from the other nodes"
)


class OtherPort(NamedTuple):
    """A `port` that a node announces because of `setting`, although it listens on `real_port`."""

    node: Node
    view: View
    setting: str
    port: int
    real_port: int

    @property
    def address(self) -> Endpoint:
        """The announced port, on the host at which clusterboot reached the node."""
        return Endpoint(self.view.ip, self.port)

    @property
    def is_on_reached_host(self) -> bool:
        """Whether peers dial `address`. Otherwise the node announces a host too, as it does behind NAT."""
        hosts = ("", self.view.ip, self.node.host)
        return self.node.announce is None and self.view.config.get(ANNOUNCE_IP) in hosts

    @property
    def is_given_to_clients(self) -> bool:
        """Whether clients are sent to `address`, rather than to a hostname or an address of their own."""
        gives_ips = self.view.config.get(ENDPOINT_TYPE, "ip") == "ip"
        return gives_ips and self.is_on_reached_host and not self.view.shows_client_address(self.view.ip)

    @property
    def is_tls_port(self) -> bool:
        """Whether the node takes only TLS on that port, although the caller uses none."""
        return self.is_on_reached_host and self.port == listening_port(self.view, tls=True)

    @property
    def fact(self) -> str:
        """A sentence without its final period."""
        which = "its TLS port" if self.is_tls_port else "port"
        announces = f"announces {which} {self.port} ({self.setting})"
        return f"{self.node.name} listens on port {self.real_port}, but {announces}"


def other_port(node: Node, view: View, port: int, *, tls: bool) -> OtherPort | None:
    """Return how a node comes to announce `port`, unless it is known to serve a caller with `tls` there."""
    real_port = listening_port(view, tls=tls)
    if not real_port or port in (real_port, node.port):
        return None
    for setting in (ANNOUNCE_TLS_PORT, ANNOUNCE_PORT) if tls else (ANNOUNCE_PORT,):
        if port and to_int(view.config.get(setting, "")) == port:
            return OtherPort(node, view, setting, port, real_port)
    return None


def port_for_replica(replica: View, node: Node, view: View) -> OtherPort | None:
    """Return the port that `replica` dials to sync from `node`, if that is an `other_port`."""
    port = dialed_port(caller=replica, node=view, link="replication")
    return other_port(node, view, port, tls=replica.config.get("tls-replication") == "yes")


def ports_for_clients(topology: Topology, views: Views) -> list[OtherPort]:
    """Return each `other_port` to which clients are redirected. A single node redirects nobody."""
    nodes = [node for node in topology.without_leaving.nodes if node.name in views]
    if len(nodes) < 2:
        return []
    ports = []
    for node in nodes:
        view = views[node.name]
        other = other_port(node, view, view.me.port, tls=topology.tls is not None)
        if other and other.is_given_to_clients:
            ports.append(other)
    return ports


def ports_to_probe(topology: Topology, views: Views, primary_of: Mapping[str, str]) -> list[OtherPort]:
    """Return the doubtful ports of the nodes that have yet to join, if clients or replicas will need them.

    `primary_of` has the planned replicas. Once the nodes have joined, `addresses` and `diagnosis/replicas`
    report such ports.
    """
    nodes = {node.name: node for node in topology.nodes}
    for_clients = {other.node.name: other for other in ports_for_clients(topology, views)}
    for_replicas = {}
    for replica, primary in primary_of.items():
        if replica in views and primary in views:
            other = port_for_replica(views[replica], nodes[primary], views[primary])
            if other and other.is_on_reached_host:
                for_replicas[primary] = other
    doubtful = (for_replicas | for_clients).values()
    return [other for other in doubtful if len(other.view.peers) == 1]


def closed_port_warnings(
    probed: Iterable[OtherPort], reachable: Collection[Endpoint], nodes: Iterable[Node], views: Views
) -> Iterator[Problem]:
    """Yield a warning for the ports from `ports_to_probe` that accept no connection."""
    if closed := [other for other in probed if other.address not in reachable]:
        cause = f"and this machine cannot reach {closed[0].address}"
        yield _warning(closed, cause, port_remedy(closed[0], nodes, views))


def tls_port_warnings(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield a warning if clients without TLS are redirected to a TLS port."""
    if wrong := [other for other in ports_for_clients(topology, views) if other.is_tls_port]:
        cause = "so clients without TLS fail when they are sent there"
        yield _warning(wrong, cause, port_remedy(wrong[0], topology.nodes, views))


def port_remedy(wrong: OtherPort, nodes: Iterable[Node], views: Views) -> Remedy:
    """Return the remedy for a wrong port. It covers all nodes, because any of them may become a primary."""
    if not wrong.is_on_reached_host:
        forwarded = f"port {wrong.port} is forwarded to {wrong.node.name}, also from the other nodes"
        return {"hint": f"check that {forwarded}, or correct {wrong.setting}"}
    if not wrong.is_given_to_clients and not wrong.is_tls_port:
        return {"hint": _FORWARDED_HINT}  # clients in another network may need the announced port
    tls = wrong.real_port == listening_port(wrong.view, tls=True)
    settings = {}
    for node in nodes:
        view = views.get(node.name)
        other = view and other_port(node, view, to_int(view.config.get(wrong.setting, "")), tls=tls)
        if other and other.is_on_reached_host:
            settings[node.name] = {other.setting: _port_to_announce(other)}
    hint = f"announce the real port, also in the config files{restart_note([wrong.view])}:"
    return {"hint": hint, "commands": config_set_lines(settings)}


def restart_note(views: Iterable[View]) -> str:
    """Return what a hint must add if it changes the port that these nodes announce."""
    # Redis 6.2 applies its own announced ports only at startup (clusterInit).
    if any(view.kind == "redis" and view.version.major == 6 for view in views):
        return ". Then restart one node at a time ('SHUTDOWN SAVE'), or it keeps giving clients its old port"
    return ""


def _port_to_announce(other: OtherPort) -> int:
    """Return the port that is known to work: the one that the node listens on, or else a published one."""
    own_ports = (listening_port(other.view, tls=False), listening_port(other.view, tls=True))
    return other.real_port if other.node.port in own_ports else other.node.port


def _warning(group: Sequence[OtherPort], cause: str, remedy: Remedy) -> Problem:
    first, *others = group
    message = f"{first.fact}, {cause}."
    if others:
        message += f" The same goes for {join_few([other.node.name for other in others])}."
    return warning("address-unusable", message, node=first.node.name, **remedy)
