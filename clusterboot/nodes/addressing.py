"""The address at which other nodes reach a node, and addresses that cannot be right. Pure.

What a node announces soon replaces the address at which it was met (cluster_legacy.c,
nodeUpdateAddressIfNeeded), so MEET cannot enforce another address from the topology.

MOVED and CLUSTER SLOTS send clients to announced addresses, and replicas look for their primary there. Nodes
that announce the same address, or port 0, still see each other, as long as each has its own bus port.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from clusterboot.addresses import BUS_OFFSET, Endpoint, is_loopback_address, is_numeric
from clusterboot.command_lines import call, configure
from clusterboot.errors import Problem, refusal
from clusterboot.nodes.ports import port
from clusterboot.nodes.views import View, Views, grouped, number
from clusterboot.topology import Announce, Node, Topology
from clusterboot.wording import agree, clause, join_words, shortened

_CLIENT_IP, _HOSTNAME = "cluster-announce-client-ipv4", "cluster-announce-hostname"
_ENDPOINT_TYPE = "cluster-preferred-endpoint-type"
_PERSIST = "and write it into the configuration files; then run this again"
PUBLISH = "publish the bus ports too, each as client port + 10000"
_ANNOUNCE_OWN = f"let each node announce its own, {_PERSIST}"

IP, PORT, BUS_PORT = "cluster-announce-ip", "cluster-announce-port", "cluster-announce-bus-port"


def meeting_point(node: Node, view: View | None) -> tuple[str, int, int | None]:
    """Return host, port and bus port (None: the default) at which other nodes are to meet `node`.

    The announcement in the topology comes first, then the topology's own values, then what the node says. A
    node dialled at a loopback address is met at the address in its own line, if that is not loopback: after
    a restart at another loopback address its own line still has the old one. The host is a name where a node
    or the topology announces a name, until `resolve_announced` has put its address into the topology.
    """
    host, port, bus_port = node.host, node.port, node.bus_port
    if view is not None:
        host = view.config.get(IP) or view.ip
        # Where CONFIG is refused, an address that a node has before it knows another node is announced.
        announces = IP not in view.config and len(view.peers) == 1
        own = "" if view.shows_client_address(view.ip) else view.me.ip
        if own and (announces or (is_loopback_address(host) and not is_loopback_address(own))):
            host = own
        port = view.me.port or port
        bus_port = bus_port or view.me.bus_port
    if node.announce is not None:
        host = node.announce.host
        port = node.announce.port or port
        bus_port = node.announce.bus_port or bus_port
    return host, port, bus_port if bus_port and bus_port != port + BUS_OFFSET else None


def listed_at(node: Node, ip: str | None) -> tuple[tuple[str, int], ...]:
    """Return where others may list a node that does not answer; `ip` is the address of its host, if known."""
    hosts = [(node.host, node.port), (ip or node.host, node.port)]
    if node.announce is not None:
        hosts.append((node.announce.host, node.announce.port or node.port))
    return tuple(hosts)


def contradictions(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield a problem for every node that announces something else, or has another bus port."""
    for node in topology.nodes:
        view = views.get(node.name)
        if view is not None and node.announce is not None:
            yield from _other_announcement(node, node.announce, view)
        elif view is not None and node.bus_port and view.me.bus_port and node.bus_port != view.me.bus_port:
            yield _other_bus_port(node, node.bus_port, view)


def _other_announcement(node: Node, announce: Announce, view: View) -> Iterator[Problem]:
    expected = {IP: announce.host, PORT: announce.port, BUS_PORT: announce.bus_port or node.bus_port}
    announced = announcement(view)
    if announced[IP] == "" and _same(view.ip, announce.host):
        del announced[IP]  # the others take the address that its packets come from
    wrong = {
        setting: value
        for setting, value in announced.items()
        if value is not None and expected[setting] is not None and not _same(value, str(expected[setting]))
    }
    if wrong:
        announces = ", ".join(f"{value or 'nothing'} as {setting}" for setting, value in wrong.items())
        says = ", ".join(str(expected[setting]) for setting in wrong)
        settings = {_name_at(setting, view): expected[setting] for setting in wrong}
        yield refusal(
            "announce-contradiction",
            f"{node.name} announces {announces}, the topology says {says}: what the node announces wins.",
            node.name,
            hint=f"let {node.name} announce that, also in its configuration file, or correct 'announce' in "
            "the topology",
            commands=configure({node.name: settings}),
        )


def announcement(view: View) -> dict[str, str | None]:
    """Return what a node announces, by setting: "" for nothing, None if unknown.

    Its own line has the ports that it announces or really has. The address there may come from other nodes,
    so only CONFIG is certain.
    """
    values = {IP: view.config.get(IP)}
    for setting, actual in ((PORT, view.me.port), (BUS_PORT, view.me.bus_port)):
        announced = view.config.get(_name_at(setting, view), "0")
        values[setting] = announced if announced != "0" else str(actual or "") or None
    return values


def _name_at(setting: str, view: View) -> str:
    """Return the name of `setting` at a node: the port for clients with TLS has its own setting."""
    clients = view.config.get("tls-port", "0") != "0" and view.me.port == port(view, tls=True)
    tls = clients or view.config.get("tls-cluster") == "yes"
    return "cluster-announce-tls-port" if tls and setting == PORT else setting


def _same(value: str, other: str) -> bool:
    """Whether two values may be the same; a name may stand for any address: nodes resolve it themselves."""
    from ipaddress import ip_address

    if value == other or not (value and other):
        return value == other
    if is_numeric(value) != is_numeric(other):
        return True
    return is_numeric(value) and ip_address(value) == ip_address(other)


def _other_bus_port(node: Node, wanted: int, view: View) -> Problem:
    instead = f", or set cluster-port {wanted} in its configuration, run 'SHUTDOWN SAVE' and start it again"
    # cluster-port came with Redis 7.0; Valkey always had it.
    if view.kind == "redis" and 0 < view.version.major < 7:
        default = node.port + BUS_OFFSET
        instead = f": before Redis 7.0 the bus port is always port + 10000, here {default}"
    message = f"{node.name} has its cluster bus at port {view.me.bus_port}, the topology says {wanted}."
    hint = f"take bus_port out of the topology{instead}"
    return refusal("bus-port-contradiction", message, node.name, hint=hint)


class _Place(NamedTuple):
    """Where others look for a node, and the setting that gives it another place than other nodes have.

    Without an announced address `hosts` are the one that clusterboot reached and the one in its own line:
    behind NAT nodes may share the first, and after a move the second is outdated.
    """

    setting: str
    hosts: tuple[str, str]
    port: int


def unusable_announcements(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield a problem for nodes that announce the same address, no port, or no host name if they need one."""
    nodes = [node for node in topology.nodes if node.name in views]
    yield from _shared_places(nodes, views)
    if portless := [node for node in nodes if _lacks_port(views[node.name])]:
        names = [node.name for node in portless]
        yield refusal(
            "announce-unusable",
            f"{clause(names, 'tells')} clients and other nodes port 0, where nobody reaches "
            f"{agree('it', names)}: {agree('it has', names)} a port for TLS alone, and before Redis 7.2 that "
            "counts only with tls-cluster.",
            names[0],
            hint=_ANNOUNCE_OWN,
            commands=configure({node.name: {PORT: node.port} for node in portless}),
        )
    by_name = [node.name for node in nodes if _prefers_names(views[node.name])]
    if by_name and (nameless := [node.name for node in nodes if not views[node.name].me.hostname]):
        yield refusal(
            "announce-unusable",
            f"{clause(by_name, 'sends')} clients to host names ({_ENDPOINT_TYPE}), and "
            f"{clause(nameless, 'has')} none: clients get a question mark.",
            nameless[0],
            hint=f"let {join_words(by_name)} send clients to addresses, or set {_HOSTNAME} on "
            f"{join_words(nameless)}, {_PERSIST}",
            commands=(call(by_name, f"CONFIG SET {_ENDPOINT_TYPE} ip"),),
        )


def _places(node: Node, view: View) -> Iterator[_Place]:
    announced = announcement(view)
    host = announced[IP]
    port, bus_port = number(announced[PORT] or ""), number(announced[BUS_PORT] or "")
    if not host and node.announce is not None:
        # `contradictions` reports a node that does not announce this.
        host, port = node.announce.host, node.announce.port or port
        bus_port = node.announce.bus_port or bus_port
    for_clients = view.shows_client_address(view.ip)
    hosts = (host, host) if host else (view.ip, "" if for_clients else view.me.ip)
    if port:
        yield _Place(PORT, hosts, port)
    if bus_port:
        yield _Place(BUS_PORT, hosts, bus_port)
    if for_clients:
        yield _Place(_CLIENT_IP, (view.me.ip, view.me.ip), view.me.port)
    if _prefers_names(view) and view.me.hostname:
        yield _Place(_HOSTNAME, (view.me.hostname, view.me.hostname), view.me.port)


def _shared_places(nodes: Iterable[Node], views: Views) -> Iterator[Problem]:
    at: defaultdict[_Place, dict[str, Node]] = defaultdict(dict)
    for node in nodes:
        view = views[node.name]
        for place in _places(node, view):
            # A process or an id that is listed twice is another problem.
            at[place].setdefault(view.run_id or view.id, node)
    shared = grouped(
        (tuple(sharers.values()), place)
        for place, sharers in at.items()
        if len({views[node.name].id for node in sharers.values()}) > 1
    )
    for sharers, places in shared.items():
        names, place = [node.name for node in sharers], places[0]
        what = "bus address" if place.setting == BUS_PORT else "address"
        yield refusal(
            "announce-unusable",
            f"{shortened(names)} tell clients and other nodes the same {what}, "
            f"{Endpoint(place.hosts[0], place.port)}: only one of them can be there.",
            names[0],
            names[1],
            **_remedy(sharers, [place.setting for place in places], views),
        )


def _remedy(nodes: Sequence[Node], settings: Sequence[str], views: Views) -> dict[str, Any]:
    """Return, as fields of a problem, how each of `nodes` gets an address of its own."""
    view = views[nodes[-1].name]
    ips = {node.name: {IP: views[node.name].ip} for node in nodes}
    if settings[0] == _HOSTNAME:
        hint = f"give each node a {_HOSTNAME} of its own, or let them send clients to addresses, {_PERSIST}"
        return {"hint": hint, "commands": (call(ips, f"CONFIG SET {_ENDPOINT_TYPE} ip"),)}
    if settings[0] == _CLIENT_IP:
        return {"hint": f"give each node a {_CLIENT_IP} or a client port of its own, {_PERSIST}"}
    if view.config.get(IP) and len({views[name].ip for name in ips}) == len(nodes):
        return {"hint": _ANNOUNCE_OWN, "commands": configure(ips)}
    announced = {node.name: _announced(node, settings, views) for node in nodes}
    if any(announced.values()):
        return {"hint": _ANNOUNCE_OWN, "commands": configure(announced)}
    if not is_loopback_address(view.ip):
        # Published ports, as those of containers.
        commands = configure({node.name: {**ips[node.name], **_ports(node)} for node in nodes})
        return {"hint": _ANNOUNCE_OWN, "commands": commands, "unless": PUBLISH}
    hint = f"set {IP} on each node to an address where the other nodes and clients reach it, and with "
    return {"hint": f"{hint}published ports {PORT} and {BUS_PORT} too, {_PERSIST}"}


def _announced(node: Node, settings: Sequence[str], views: Views) -> dict[str, int]:
    """Return the right values of the `settings` that a node announces."""
    view = views[node.name]
    ports = {_name_at(setting, view): port for setting, port in _ports(node).items() if setting in settings}
    return {name: port for name, port in ports.items() if view.config.get(name, "0") != "0"}


def _ports(node: Node) -> dict[str, int]:
    return {PORT: node.port, BUS_PORT: node.bus_port or node.port + BUS_OFFSET}


def _prefers_names(view: View) -> bool:
    """Whether a node sends clients to host names instead of addresses (since Redis 7.0)."""
    return view.config.get(_ENDPOINT_TYPE) == "hostname"


def _lacks_port(view: View) -> bool:
    """Whether a node tells others port 0: before Redis 7.2 with `port 0` and a bus without TLS.

    Its own line keeps the 0 when tls-cluster is switched on later.
    """
    return not view.me.port and view.config.get("tls-cluster") != "yes" and announcement(view)[PORT] is None
