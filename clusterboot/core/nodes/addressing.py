"""Finds the address at which other nodes reach a node, and detects addresses that cannot be right. Pure.

Once a node has been met, the address that it announces soon replaces the address given to MEET
(cluster_legacy.c, nodeUpdateAddressIfNeeded). So if the topology has a different address, MEET cannot enforce
that address.

MOVED and CLUSTER SLOTS direct clients to announced addresses, and replicas use these addresses to find their
primary. Nodes may announce the same address, or port 0, and still see each other, as long as their bus ports
differ.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from clusterboot.base.addresses import BUS_OFFSET, Endpoint, is_ip_address, is_loopback_address
from clusterboot.base.command_lines import call_line, config_set_lines
from clusterboot.base.wording import inflect, join_few, join_words, with_verb
from clusterboot.core.nodes.ports import bus_has_tls, peer_port
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Problem, Remedy, refusal
from clusterboot.topology import Announce, Node, Topology

ANNOUNCE_IP = "cluster-announce-ip"
ANNOUNCE_PORT = "cluster-announce-port"
ANNOUNCE_TLS_PORT = "cluster-announce-tls-port"
ANNOUNCE_BUS_PORT = "cluster-announce-bus-port"
ANNOUNCE_HOSTNAME = "cluster-announce-hostname"
_CLIENT_IP = "cluster-announce-client-ipv4"
ENDPOINT_TYPE = "cluster-preferred-endpoint-type"
# Bus messages have room for this many characters of ANNOUNCE_IP (NET_IP_STR_LEN). Redis 8.10 and Valkey 9.1
# reject a longer value. Older versions accept it, and announce only its start.
_MAX_ANNOUNCED_LENGTH = 45

_PERSIST_HINT = "and update the config files to match, then rerun the same command"
PUBLISH_BUS_PORTS = "also publish the bus ports, each as client port + 10000"
# A hint that pins an IP address must say this. If a node comes back at another address and still announces
# the old one, clients cannot reach it, and nothing fails over.
MUST_BE_FIXED = "the IP address must be a fixed one"
_ANNOUNCE_HINT = f"make each node announce its own address, {_PERSIST_HINT}"
_ANNOUNCE_IP_HINT = f"make each node announce its own address ({MUST_BE_FIXED}), {_PERSIST_HINT}"


def meet_address(node: Node, view: View | None) -> tuple[str, int, int | None]:
    """Return the host, port and bus port (None for the default) at which other nodes should meet `node`.

    The topology's `announce` takes precedence. Without it, the host and port come from `view` if there is
    one, and otherwise from the topology. For the bus port, the topology's value comes before the node's.

    If clusterboot reaches a node at a loopback address, the address in the node's own CLUSTER NODES line is
    used instead. But if that line also has a loopback address, the line is ignored. It may be outdated: it
    keeps the old address when a node restarts at another loopback address.

    If the node or the topology announces a hostname, the host is that name until `resolve_announced` has
    resolved it.
    """
    host = node.host
    port = node.port
    bus_port = node.bus_port
    if view is not None:
        host = _reported_host(view)
        port = view.me.port or port
        bus_port = bus_port or view.me.bus_port  # here the topology's value comes first
    if node.announce is not None:
        host = node.announce.host
        port = node.announce.port or port
        bus_port = node.announce.bus_port or bus_port
    if not bus_port or bus_port == port + BUS_OFFSET:
        return host, port, None
    return host, port, bus_port


def _reported_host(view: View) -> str:
    """Return the host at which to meet a node according to its own replies (see `meet_address`)."""
    host = view.config.get(ANNOUNCE_IP) or view.ip
    own_ip = view.me.ip
    if not own_ip or view.shows_client_address(view.ip):
        return host  # its own line does not show the address for other nodes
    # If CONFIG is refused, infer the announced address. A node that lists its own address before it knows any
    # other node must be announcing that address.
    knows_only_itself = len(view.peers) == 1
    if ANNOUNCE_IP not in view.config and knows_only_itself:
        return own_ip
    if is_loopback_address(host) and not is_loopback_address(own_ip):
        return own_ip
    return host


def possible_addresses(node: Node, ip: str | None) -> tuple[tuple[str, int], ...]:
    """Return the addresses at which others may list a node that does not answer; `ip` is its IP, if known."""
    addresses = [(node.host, node.port), (ip or node.host, node.port)]
    if node.announce is not None:
        addresses.append((node.announce.host, node.announce.port or node.port))
    return tuple(addresses)


def address_contradictions(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield a problem for every node whose announced address or bus port contradicts the topology."""
    for node in topology.nodes:
        view = views.get(node.name)
        if view is None:
            continue
        if node.announce is not None:
            yield from _announce_refusals(node, node.announce, view)
            continue
        if not node.bus_port or not view.me.bus_port:
            continue  # there is nothing to compare
        if node.bus_port != view.me.bus_port:
            yield _bus_port_refusal(node, node.bus_port, view)


def _announce_refusals(node: Node, announce: Announce, view: View) -> Iterator[Problem]:
    bus_port = announce.bus_port or node.bus_port
    expected = {ANNOUNCE_IP: announce.host, ANNOUNCE_PORT: announce.port, ANNOUNCE_BUS_PORT: bus_port}
    announced = announced_values(view)  # "" if the node announces nothing, None if unknown
    announces_no_ip = announced[ANNOUNCE_IP] == ""
    if announces_no_ip and _may_be_equal(view.ip, announce.host):
        # This is no contradiction, because other nodes use the source address of the node's packets.
        del announced[ANNOUNCE_IP]
    wrong = {}  # by setting, what the node announces instead of the expected value
    for setting, value in announced.items():
        if value is None or not expected[setting]:
            continue  # the node's value is unknown, or the topology has none
        if not _may_be_equal(value, str(expected[setting])):
            wrong[setting] = value or "nothing"
    if wrong:
        announced_text = ", ".join(f"{value} as {setting}" for setting, value in wrong.items())
        expected_text = ", ".join(str(expected[setting]) for setting in wrong)
        settings = {setting_name(setting, view): expected[setting] for setting in wrong}
        caveat = f"; {MUST_BE_FIXED}" if ANNOUNCE_IP in wrong and is_ip_address(announce.host) else ""
        yield refusal(
            "announce-contradiction",
            f"{node.name} announces {announced_text}, but the topology says {expected_text}. "
            "The node's setting wins.",
            node.name,
            hint=f"make {node.name} announce the topology's address (also in its config file{caveat}), or "
            "correct 'announce' in the topology",
            commands=config_set_lines({node.name: settings}),
        )


def announced_values(view: View) -> dict[str, str | None]:
    """Return what a node announces, by setting: "" for nothing, None if unknown.

    The node's own CLUSTER NODES line shows the announced ports, or else the real ones. The IP address in that
    line may have been learned from other nodes, so only CONFIG shows whether an address is announced.
    """
    return {
        ANNOUNCE_IP: view.config.get(ANNOUNCE_IP),
        ANNOUNCE_PORT: _announced_port(view, ANNOUNCE_PORT, view.me.port),
        ANNOUNCE_BUS_PORT: _announced_port(view, ANNOUNCE_BUS_PORT, view.me.bus_port),
    }


def _announced_port(view: View, setting: str, listed_port: int) -> str | None:
    """Return the value of a port `setting`, or else the port in the node's own line; None if unknown."""
    configured = view.config.get(setting_name(setting, view), "0")
    if configured != "0":
        return configured
    return str(listed_port) if listed_port else None


def setting_name(setting: str, view: View) -> str:
    """Return the name of `setting` on a node: the TLS client port has a separate setting."""
    # Clients such as clusterboot connect to `me.port`. So clients use TLS if `me.port` is the TLS port.
    has_tls_port = view.config.get("tls-port", "0") != "0"
    clients_use_tls = has_tls_port and view.me.port == peer_port(view, tls=True)
    uses_tls = clients_use_tls or bus_has_tls(view)
    if uses_tls and setting == ANNOUNCE_PORT:
        return ANNOUNCE_TLS_PORT
    return setting


def needs_port_with_host(view: View) -> bool:
    """Whether a new host to announce must come with the port, even if that is correct.

    Valkey 8 caches its reply to CLUSTER SLOTS. Setting the port clears that cache, but a new host does not.
    """
    return view.kind == "valkey" and view.version.major == 8


def _may_be_equal(value: str, other: str) -> bool:
    """Whether two values may be the same. A hostname may match any address, since the nodes resolve it."""
    from ipaddress import ip_address

    if value == other:
        return True
    if not value or not other:
        return False
    if is_ip_address(value) != is_ip_address(other):
        return True  # a hostname and an IP address
    return is_ip_address(value) and ip_address(value) == ip_address(other)


def _bus_port_refusal(node: Node, wanted: int, view: View) -> Problem:
    # cluster-port was added in Redis 7.0; Valkey has always had it. Version 0 means unknown.
    if view.kind == "redis" and 0 < view.version.major < 7:
        default = node.port + BUS_OFFSET
        hint_ending = f". Before Redis 7.0, the bus port is always port + 10000, in this case {default}"
    else:
        hint_ending = (
            f", or set cluster-port {wanted} in the config file, run 'SHUTDOWN SAVE' and restart the node"
        )
    message = f"{node.name} uses bus port {view.me.bus_port}, but the topology says {wanted}."
    hint = f"remove bus_port from the topology{hint_ending}"
    return refusal("bus-port-contradiction", message, node.name, hint=hint)


class _Address(NamedTuple):
    """An address at which a node is expected, and the setting that can make that address unique.

    If the node announces no address, `hosts` has two candidates: the host that clusterboot reached, and the
    host in the node's own CLUSTER NODES line. Neither is enough alone. Behind NAT, several nodes may be
    reached at the same host. After a change of address, the host in the node's own line is outdated.

    If the host is certain, `hosts` has that host twice.
    """

    setting: str
    hosts: tuple[str, str]
    port: int


def unusable_announcements(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield a problem for nodes that announce the same address, or an incomplete one."""
    nodes = [node for node in topology.nodes if node.name in views]
    yield from _shared_address_refusals(nodes, views)
    yield from _cut_name_refusals(views)
    portless = [node for node in nodes if _lacks_port(views[node.name])]
    if portless:
        names = [node.name for node in portless]
        yield refusal(
            "announce-unusable",
            f"{with_verb(names, 'announces')} port 0, which clients and other nodes cannot reach. "
            f"{inflect('it has', names).capitalize()} only a TLS port, and before Redis 7.2 that port is "
            "announced only with tls-cluster.",
            names[0],
            hint=_ANNOUNCE_HINT,
            commands=config_set_lines({node.name: {ANNOUNCE_PORT: node.port} for node in portless}),
        )
    redirecting = [node.name for node in nodes if _prefers_hostnames(views[node.name])]
    nameless = [node.name for node in nodes if not views[node.name].me.hostname]
    if redirecting and nameless:
        yield refusal(
            "announce-unusable",
            f"{with_verb(redirecting, 'redirects')} clients to hostnames ({ENDPOINT_TYPE}), but "
            f"{with_verb(nameless, 'has')} no hostname, so clients get a question mark instead.",
            nameless[0],
            hint=f"make {join_words(redirecting)} redirect clients to IP addresses, or set "
            f"{ANNOUNCE_HOSTNAME} on {join_words(nameless)}, {_PERSIST_HINT}",
            commands=(call_line(redirecting, f"CONFIG SET {ENDPOINT_TYPE} ip"),),
        )


def _cut_name_refusals(views: Views) -> Iterator[Problem]:
    names = [name for name, view in views.items() if _announces_cut_name(view)]
    if not names:
        return
    cut_name = views[names[0]].config[ANNOUNCE_IP][:_MAX_ANNOUNCED_LENGTH]
    yield refusal(
        "announce-unusable",
        f"{with_verb(names, 'has')} a {ANNOUNCE_IP} of more than {_MAX_ANNOUNCED_LENGTH} characters, which "
        f"the server cuts off, as in {cut_name}.",
        names[0],
        hint=f"clear it ({ANNOUNCE_HOSTNAME} takes long names), {_PERSIST_HINT}",
        commands=config_set_lines({name: {ANNOUNCE_IP: ""} for name in names}),
    )


def _announces_cut_name(view: View) -> bool:
    announced = view.config.get(ANNOUNCE_IP, "")
    if len(announced) <= _MAX_ANNOUNCED_LENGTH or view.me.ip == announced:
        return False
    # A name that is cut right before a dot may still resolve, through the hosts' search domains. A cluster
    # that was formed with such names must stay usable.
    may_resolve = announced[_MAX_ANNOUNCED_LENGTH] == "."
    is_member = len(view.peers) > 1
    return not (may_resolve and is_member)


def _public_addresses(node: Node, view: View) -> Iterator[_Address]:
    """Yield a node's addresses for other nodes (port and bus port), then any that only clients are given."""
    announced = announced_values(view)
    host = announced[ANNOUNCE_IP]
    port = to_int(announced[ANNOUNCE_PORT] or "")
    bus_port = to_int(announced[ANNOUNCE_BUS_PORT] or "")
    if not host and node.announce is not None:
        # Assume the topology's address. `address_contradictions` reports a node that does not announce it.
        host = node.announce.host
        port = node.announce.port or port
        bus_port = node.announce.bus_port or bus_port
    shows_client_address = view.shows_client_address(view.ip)
    me = view.me
    if host:
        hosts = (host, host)
    elif shows_client_address:
        hosts = (view.ip, "")  # its own line does not show the address for other nodes
    else:
        hosts = (view.ip, me.ip)
    if port:
        yield _Address(setting=ANNOUNCE_PORT, hosts=hosts, port=port)
    # Peers dial such a member at the source address of its packets, which differs from that of a load
    # balancer for clients. If members do share a bus address, their broken links show it.
    is_bus_host_unknown = shows_client_address and not host and len(view.peers) > 1
    if bus_port and not is_bus_host_unknown:
        yield _Address(setting=ANNOUNCE_BUS_PORT, hosts=hosts, port=bus_port)
    if shows_client_address:
        yield _Address(setting=_CLIENT_IP, hosts=(me.ip, me.ip), port=me.port)
    if _prefers_hostnames(view) and me.hostname:
        yield _Address(setting=ANNOUNCE_HOSTNAME, hosts=(me.hostname, me.hostname), port=me.port)


def _shared_address_refusals(nodes: Iterable[Node], views: Views) -> Iterator[Problem]:
    """Yield a refusal for each group of nodes that share one or more addresses."""
    # For each address, the nodes that are expected there, by process.
    nodes_at: defaultdict[_Address, dict[str, Node]] = defaultdict(dict)
    for node in nodes:
        view = views[node.name]
        for address in _public_addresses(node, view):
            # Keep one node per process. A process that is listed twice is a separate problem.
            process = view.run_id or view.id
            nodes_at[address].setdefault(process, node)
    # Regroup, so that nodes that share several addresses get only one refusal.
    shared_addresses: defaultdict[tuple[Node, ...], list[_Address]] = defaultdict(list)
    for address, node_by_process in nodes_at.items():
        sharers = tuple(node_by_process.values())
        node_ids = {views[node.name].id for node in sharers}
        if len(node_ids) > 1:  # nodes that all have the same ID are a separate problem too
            shared_addresses[sharers].append(address)
    for sharers, addresses in shared_addresses.items():
        names = [node.name for node in sharers]
        settings = [address.setting for address in addresses]
        first = addresses[0]
        address_kind = "bus address" if first.setting == ANNOUNCE_BUS_PORT else "address"
        shared = f"the same {address_kind}, {Endpoint(first.hosts[0], first.port)}"
        if any(_announces(views[name], first.setting) for name in names):
            fact = f"announce {shared}"
        else:
            fact = f"announce no {address_kind}, so the cluster would give them {shared}"
        yield refusal(
            "announce-unusable",
            f"{join_few(names)} {fact}, but only one of them can be reached there.",
            node=names[0],
            peer=names[1],
            **_unique_address_remedy(sharers, settings, views),
        )


def _announces(view: View, setting: str) -> bool:
    """Whether a node has set its host, or else `setting`, the setting of an `_Address`."""
    if setting == ANNOUNCE_HOSTNAME:
        return True
    # If CONFIG is refused, an address in the node's own line may be an announced one.
    host = view.config.get(ANNOUNCE_IP, view.me.ip)
    return bool(host) or view.config.get(setting_name(setting, view), "0") != "0"


def _unique_address_remedy(nodes: Sequence[Node], settings: Sequence[str], views: Views) -> Remedy:
    """Return the problem fields (hint, commands) that give each of `nodes` its own address.

    `settings` has the setting of each shared address, in the order of `_public_addresses`. So if the first is
    for a hostname or a client IP, the nodes share only addresses that are given to clients.
    """
    view = views[nodes[-1].name]  # one node stands for all, because they announce the same address
    ip_settings = {node.name: {ANNOUNCE_IP: views[node.name].ip} for node in nodes}
    if settings[0] == ANNOUNCE_HOSTNAME:
        hint = f"give each node its own {ANNOUNCE_HOSTNAME}, or redirect clients to IP addresses, "
        hint += _PERSIST_HINT
        command = call_line(ip_settings.keys(), f"CONFIG SET {ENDPOINT_TYPE} ip")  # the names of `nodes`
        return {"hint": hint, "commands": (command,)}
    if settings[0] == _CLIENT_IP:
        own_address = f"its own client port or its own {_CLIENT_IP} ({MUST_BE_FIXED})"
        return {"hint": f"give each node {own_address}, {_PERSIST_HINT}"}
    reached_ips = {views[node.name].ip for node in nodes}
    have_distinct_ips = len(reached_ips) == len(nodes)
    if view.config.get(ANNOUNCE_IP) and have_distinct_ips:
        return {"hint": _ANNOUNCE_IP_HINT, "commands": config_set_lines(ip_settings)}
    port_settings = {node.name: _corrected_ports(node, settings, views) for node in nodes}
    if any(port_settings.values()):
        return {"hint": _ANNOUNCE_HINT, "commands": config_set_lines(port_settings)}
    if not is_loopback_address(view.ip):
        # The nodes are reached through published ports, as with containers.
        published = {node.name: ip_settings[node.name] | _topology_ports(node) for node in nodes}
        commands = config_set_lines(published)
        return {"hint": _ANNOUNCE_IP_HINT, "commands": commands, "server_steps": PUBLISH_BUS_PORTS}
    advice = host_address_advice(view, other_ports=True)
    return {"hint": f"{loopback_cause(view.ip)}, so {advice}; then rerun the same command"}


def loopback_cause(host: str) -> str:
    """Return why nodes may not reach each other at the loopback address `host`."""
    return f"in a container or behind a tunnel, {host} is the node itself"


def host_address_advice(view: View, *, other_ports: bool) -> str:
    """Return the advice for nodes that cannot reach each other at a loopback address.

    `view` is one of these nodes. `other_ports` means that they announce different ports from the ones that
    clusterboot connects to.
    """
    # The ports come first, because nodes that announce an address where they do not listen lose their links.
    advice = (
        "make each node's client and bus ports reachable at its host's network address (published ports, or "
        f"'bind'). Set {ANNOUNCE_IP} to that address (only a fixed one), also in the configuration"
    )
    if not other_ports:
        return advice
    advice += f", and {setting_name(ANNOUNCE_PORT, view)} and {ANNOUNCE_BUS_PORT} to any published ports"
    if view.kind == "redis" and view.version.major == 6:
        # Redis 6.2 applies its own announced ports only at startup (clusterInit).
        advice += " (restart with 'SHUTDOWN SAVE')"
    return advice


def _corrected_ports(node: Node, settings: Sequence[str], views: Views) -> dict[str, int]:
    """Return the topology's value for each port setting that is in `settings` and that the node has set."""
    view = views[node.name]
    corrected = {}
    for setting, port in _topology_ports(node).items():
        name = setting_name(setting, view)
        if setting in settings and view.config.get(name, "0") != "0":
            corrected[name] = port
    return corrected


def _topology_ports(node: Node) -> dict[str, int]:
    return {ANNOUNCE_PORT: node.port, ANNOUNCE_BUS_PORT: node.bus_port or node.port + BUS_OFFSET}


def _prefers_hostnames(view: View) -> bool:
    """Whether a node redirects clients to hostnames instead of IP addresses (since Redis 7.0)."""
    return view.config.get(ENDPOINT_TYPE) == "hostname"


def _lacks_port(view: View) -> bool:
    """Whether a node announces port 0, as it does before Redis 7.2 with `port 0` and no TLS on the bus.

    The node's own CLUSTER NODES line still shows port 0 if tls-cluster is turned on later. So this is False
    for a node that uses TLS on the bus.
    """
    if view.me.port or bus_has_tls(view):
        return False
    # Its own line has port 0, so None here means that CONFIG shows no announced port either.
    return announced_values(view)[ANNOUNCE_PORT] is None
