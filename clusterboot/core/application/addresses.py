"""Checks the addresses that nodes give to clients in MOVED and CLUSTER SLOTS. Pure.

A node takes these addresses, including its own, from the table that CLUSTER NODES shows. The check assumes
that clients can reach the addresses in the topology. So an address is suspect only if it differs from the
address at which clusterboot reached the node. An address that the user has declared is not suspect, because
it may be meant for clients in another network. For names, see `hostnames`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from shlex import quote
from typing import NamedTuple

from clusterboot.base.addresses import BUS_OFFSET, Endpoint, is_ip_address, is_loopback_address
from clusterboot.base.command_lines import call_line, config_set_lines
from clusterboot.base.wording import join_few
from clusterboot.base.x509 import Certificate
from clusterboot.core.application.announced_ports import restart_note
from clusterboot.core.nodes.addressing import (
    ANNOUNCE_HOSTNAME,
    ANNOUNCE_IP,
    ANNOUNCE_PORT,
    ENDPOINT_TYPE,
    MUST_BE_FIXED,
    needs_port_with_host,
    setting_name,
)
from clusterboot.core.nodes.borrowed import NODE_TIMEOUT, decode_mark
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.errors import Problem, Remedy, warning
from clusterboot.topology import Node, Topology

_HOST_SETTINGS = (ANNOUNCE_IP, "cluster-announce-client-ipv4", "cluster-announce-client-ipv6")
_CLIENT_PORT_SETTINGS = ("cluster-announce-client-port", "cluster-announce-client-tls-port")
_UNSPECIFIED_HOSTS = ("", "0.0.0.0", "::")  # noqa: S104 - nothing binds to it
_VALID_HOSTNAME = re.compile(r"[A-Za-z0-9.-]+")  # isValidAnnouncedHostname in config.c
_CHOOSE_ADDRESS_HINT = (
    f"set {ANNOUNCE_IP} on each node to a fixed address that both clients and nodes can reach. In "
    "containers, publish the bus port too, and set cluster-announce-port and cluster-announce-bus-port to "
    "the published ports"
)


class Redirect(NamedTuple):
    """An `address` to which clients are sent when they need `node`. `view` is the view of `node`.

    `correct_peer` is set if only the node itself gives out this address, and all its peers list it where
    clusterboot reached it. It names one of these peers.
    """

    node: Node
    view: View
    address: Endpoint
    correct_peer: str | None = None

    @property
    def reached(self) -> Endpoint:
        """Where clusterboot reached the node."""
        return Endpoint(self.view.ip, self.node.port)

    @property
    def is_plaintext(self) -> bool:
        """Whether the address has the node's plaintext port, although the node also has a TLS port."""
        tls_port = to_int(self.view.config.get("tls-port", ""))
        plaintext_port = to_int(self.view.info.get("tcp_port", ""))
        has_both = tls_port > 0 and tls_port != plaintext_port
        return has_both and self.address.port == plaintext_port and self.address.port != self.node.port

    @property
    def is_suspect(self) -> bool:
        """Whether the address is suspect: it is not known to work, and the user has not declared it."""
        host, port = self.address
        config = self.view.config
        if host in _UNSPECIFIED_HOSTS:
            return True
        declared_ports = [config.get(setting) for setting in _CLIENT_PORT_SETTINGS]
        if self.node.announce or str(port) in declared_ports:
            return False
        declared_hosts = [config.get(setting) for setting in _HOST_SETTINGS]
        is_host_declared = host == self.view.me.hostname or host in declared_hosts
        is_reached_host = host in (self.view.ip, self.node.host)
        if not is_reached_host:
            return is_ip_address(host) and not is_host_declared
        if port == self.node.port:
            return False  # clusterboot reached the node at this very address
        # Only the port differs. That is intended if the host is declared and the node listens on the port.
        listening_ports = (self.view.info.get("tcp_port"), config.get("tls-port"))
        return not is_host_declared or str(port) not in listening_ports


def find_redirects(topology: Topology, views: Views) -> list[Redirect]:
    """Return every address that any node gives to clients. A node that is alone redirects nobody."""
    answering = [node for node in topology.without_leaving.nodes if node.name in views]
    nodes_by_id = {views[node.name].id: node for node in answering}
    # A node's `peers` include the node itself.
    not_alone = (view for view in views.values() if len(view.peers) > 1)
    names_by_type = group_pairs((view.config.get(ENDPOINT_TYPE, "ip"), view.name) for view in not_alone)
    nodes_giving_ips = set(names_by_type.get("ip", []))
    nodes_giving_hostnames = set(names_by_type.get("hostname", []))
    ip_lines = views.only(nodes_giving_ips).lines
    hostname_lines = views.only(nodes_giving_hostnames).lines
    if not all(line.healthy for line in (*ip_lines, *hostname_lines)):
        return []  # Check nothing until the cluster bus is fixed, because the fix may change the addresses.
    addresses = {(line.id, Endpoint(line.ip, line.port)) for line in ip_lines}
    addresses |= {(line.id, Endpoint(line.hostname, line.port)) for line in hostname_lines if line.hostname}
    addresses_by_id = group_pairs(sorted(addresses))
    redirects = []
    for node_id, node in nodes_by_id.items():
        view = views[node.name]
        for address in addresses_by_id.get(node_id, []):
            # Skip port 0 here, like missing hostnames above, because `nodes/addressing` refuses both.
            if address.port:
                redirect = Redirect(node=node, view=view, address=address)
                redirects.append(redirect._replace(correct_peer=_correct_peer(redirect, views)))
    return redirects


def _correct_peer(redirect: Redirect, views: Views) -> str | None:
    view = redirect.view
    is_own_line = redirect.address == Endpoint(view.me.ip, view.me.port)
    if not is_own_line or not redirect.is_suspect:
        return None
    peer_lines = {name: line for name, line in views.lines_about(view.id).items() if not line.myself}
    listed_at = {Endpoint(line.ip, line.port) for line in peer_lines.values()}
    return next(iter(peer_lines)) if listed_at == {redirect.reached} else None


def addresses_to_probe(redirects: Sequence[Redirect]) -> set[Endpoint]:
    """Return the addresses that the caller must try to connect to before it calls `address_warnings`."""
    suspects = [redirect for redirect in redirects if redirect.is_suspect]
    return {suspect.address for suspect in suspects if not _evident_fault(suspect, redirects)}


def former_addresses(redirects: Sequence[Redirect], direct: Collection[str]) -> dict[str, Endpoint]:
    """Return, by node, an address that only the node itself lists. For `direct`, see `address_warnings`.

    It is the node's former address, or a second one that still works, such as Debian's 127.0.1.1.
    """
    addresses = {}
    for redirect in redirects:
        knows_own_address = bool(redirect.address.host)  # a new node learns it from the first ping
        if knows_own_address and _has_former_address(redirect, direct):
            addresses[redirect.node.name] = redirect.address
    return addresses


def address_warnings(
    redirects: Sequence[Redirect],
    reachable: Collection[Endpoint],
    direct: Collection[str],
    taken: Collection[Endpoint] = (),
) -> Iterator[Problem]:
    """Yield a warning for each kind of address that clients cannot use.

    `reachable` has the addresses from `addresses_to_probe` that accepted a connection. `direct` has the nodes
    that clusterboot reached at an address of their own, without NAT or a tunnel. `taken` has the
    `former_addresses` that lead to another server.
    """
    suspects_by_fault: dict[str, list[Redirect]] = {}
    suspects = [redirect for redirect in redirects if redirect.is_suspect]
    for suspect in suspects:
        fault = _evident_fault(suspect, redirects)
        if not fault and suspect.address not in reachable:
            fault = "which this machine cannot reach"
        if not fault and suspect.address in taken:
            fault = "where another server answers"
        if fault:
            suspects_by_fault.setdefault(fault, []).append(suspect)
    for fault, group in suspects_by_fault.items():
        outdated = [suspect for suspect in group if _has_former_address(suspect, direct)]
        if outdated:
            yield unusable_address_warning(outdated, fault, _meet_remedy(outdated))
        others = [suspect for suspect in group if not _has_former_address(suspect, direct)]
        if others:
            can_announce = all(
                suspect.node.name in direct and _peers_can_follow(suspect, redirects) for suspect in others
            )
            remedy = _announce_remedy(others) if can_announce else Remedy(hint=_CHOOSE_ADDRESS_HINT)
            yield unusable_address_warning(others, fault, remedy)


def _has_former_address(suspect: Redirect, direct: Collection[str]) -> bool:
    """Whether the only fault is that a node, which announces nothing, still lists itself at a former address.

    nodes.conf keeps that address, and only a MEET replaces it, with the address at which the MEET arrives
    (clusterProcessPacket). Behind NAT, that would be an inner address.
    """
    announces_host = any(suspect.view.config.get(setting) for setting in _HOST_SETTINGS)
    has_right_port = suspect.address.port == suspect.node.port
    is_direct = suspect.node.name in direct
    return suspect.correct_peer is not None and is_direct and has_right_port and not announces_host


def _meet_remedy(group: Sequence[Redirect]) -> Remedy:
    """Return the remedy for former addresses. It pins no address, because these nodes may move again."""
    commands = []
    for suspect in group:
        assert suspect.correct_peer is not None, "_has_former_address has checked it"
        host, port = suspect.reached
        meet = f"CLUSTER MEET {quote(host)} {port:d}"
        bus_port = suspect.view.me.bus_port
        if bus_port != port + BUS_OFFSET:
            meet += f" {bus_port:d}"
        commands.append(call_line([suspect.correct_peer], meet))
    # In a dry run the node may still be alone. An early MEET would only make another node the first to send.
    when = " after 'up'" if any(suspect.view.known_nodes == 1 for suspect in group) else ""
    hint = f"a node lists itself at its former address until a peer sends it a MEET, so{when} run:"
    return Remedy(hint=hint, commands=tuple(commands))


def _evident_fault(suspect: Redirect, redirects: Sequence[Redirect]) -> str:
    """Return a phrase for a fault that is evident without a probe, or "" if the address has no such fault.

    An address with such a fault is wrong even if it accepts connections from this machine.
    """
    if suspect.address.host in _UNSPECIFIED_HOSTS:
        return "which names no host"
    has_remote_node = any(not is_loopback_address(redirect.view.ip) for redirect in redirects)
    if has_remote_node and is_loopback_address(suspect.address.host):
        return "a loopback address that other machines cannot use"
    # A match is always another node, because the address at which a node was reached is not suspect for it.
    is_taken = any(suspect.address == other.reached for other in redirects)
    return "where another node answers" if is_taken else ""


def _peers_can_follow(suspect: Redirect, redirects: Sequence[Redirect]) -> bool:
    """Whether the other nodes can reach the suspect's node at the host that clusterboot used.

    If they cannot, announcing that host would break the cluster bus.
    """
    announced_hosts = {redirect.address.host for redirect in redirects if redirect.node is suspect.node}
    on_one_machine = all(host in _UNSPECIFIED_HOSTS or is_loopback_address(host) for host in announced_hosts)
    announces_reached_host = suspect.view.ip in announced_hosts or suspect.node.host in announced_hosts
    return on_one_machine or (announces_reached_host and not is_loopback_address(suspect.view.ip))


def _announce_remedy(group: Sequence[Redirect]) -> Remedy:
    """Return the remedy that makes nodes announce the addresses at which clusterboot reached them."""
    changes_by_node: dict[str, dict[str, object]] = {}
    for node, view, address, _peer in group:
        host, port = address
        changes = changes_by_node.setdefault(node.name, {})
        if host not in (view.ip, node.host):
            changes[_setting_for_host(view, host)] = view.ip
        if port != node.port or needs_port_with_host(view):
            changes[setting_name(ANNOUNCE_PORT, view)] = node.port
    pins_ip = any(setting in _HOST_SETTINGS for changes in changes_by_node.values() for setting in changes)
    caveat = f" ({MUST_BE_FIXED})" if pins_ip else ""
    hint = "run this, which takes a few seconds to spread, and make the same change in the config files"
    restart = restart_note(suspect.view for suspect in group if suspect.address.port != suspect.node.port)
    return Remedy(hint=f"{hint}{caveat}{restart}:", commands=config_set_lines(changes_by_node))


def _setting_for_host(view: View, host: str) -> str:
    """Return the setting that makes a node announce `host`. If no setting does, return `ANNOUNCE_IP`."""
    for setting in _HOST_SETTINGS:
        if host and view.config.get(setting) == host:
            return setting
    return ANNOUNCE_IP


def tls_address_warnings(
    redirects: Sequence[Redirect], verified: Mapping[str, Certificate], resolved: Mapping[str, Sequence[str]]
) -> Iterator[Problem]:
    """Yield the warnings for clients that use TLS.

    `verified` maps nodes to their certificates. It is empty unless clients check the names in a certificate.
    `resolved` has all IP addresses of each node's host.
    """
    if plaintext_redirects := [redirect for redirect in redirects if redirect.is_plaintext]:
        hint = "upgrade to Redis 7.2 or later, or turn on tls-cluster ('clusterboot explain security/tls')"
        yield unusable_address_warning(plaintext_redirects, "a port without TLS", Remedy(hint=hint))
    uncovered = []
    for redirect in redirects:
        certificate = verified.get(redirect.node.name)
        if certificate is None:
            continue
        host = redirect.address.host
        ip_instead_of_name = host in resolved[redirect.node.name] and host != redirect.node.host
        if ip_instead_of_name and host not in certificate.addresses:
            uncovered.append(redirect)
    if uncovered:
        # The remedy gets all redirects, not only the uncovered ones, because it switches every node.
        yield unusable_address_warning(
            uncovered, "which its TLS certificate does not cover", _hostname_remedy(redirects)
        )


def _hostname_remedy(redirects: Sequence[Redirect]) -> Remedy:
    fixed_name_advice = "If your clients expect a fixed name, set tls.server_name in the topology"
    for node, view, _address, _peer in redirects:
        can_announce_hostname = ENDPOINT_TYPE in view.config and _VALID_HOSTNAME.fullmatch(node.host)
        if not can_announce_hostname:
            hint = f"add each node's address to its certificate ({MUST_BE_FIXED})"
            return Remedy(hint=f"{hint}. {fixed_name_advice}")
    nodes = [redirect.node for redirect in redirects]
    announce_lines = config_set_lines({node.name: {ANNOUNCE_HOSTNAME: node.host} for node in nodes})
    # Wait for gossip to spread the hostnames before switching to them. A node that does not know a peer's
    # hostname yet would give clients a question mark instead.
    longest_timeout = max(_usual_node_timeout(redirect.view) for redirect in redirects)
    ping_interval_seconds = longest_timeout / 2  # a node pings each peer once per half timeout
    gossip_seconds = ping_interval_seconds + 2  # with a margin
    wait_line = f"sleep {gossip_seconds:.0f}"
    switch_line = call_line((), f"CONFIG SET {ENDPOINT_TYPE} hostname")  # on all nodes
    hint = f"make the nodes give out their hostnames, also in their config files. {fixed_name_advice} instead"
    return Remedy(hint=hint, commands=(*announce_lines, wait_line, switch_line))


def _usual_node_timeout(view: View) -> float:
    """Return a node's timeout in seconds. The last view of `up` may still have the lowered one."""
    original = decode_mark(view.config) or {}
    return to_int(original.get(NODE_TIMEOUT, "")) / 1000 or view.node_timeout


def unusable_address_warning(group: Sequence[Redirect], fault: str, remedy: Remedy) -> Problem:
    """Return the warning for addresses with the same `fault`, a phrase that follows the first address."""
    distinct_names = dict.fromkeys(redirect.node.name for redirect in group)
    first, *others = distinct_names
    message = f"clients that need {first} are sent to {group[0].address}, {fault}."
    if others:
        message += f" The same goes for {join_few(others)}."
    return warning("address-unusable", message, node=first, **remedy)
