"""Explains bus failures after TLS was enabled on only some nodes, or was enabled without a restart. Pure.

A server opens its bus port once, at startup (clusterInit). But unless the bus port is configured explicitly,
the port that the server announces follows the current value of tls-cluster (deriveAnnouncedPorts). Changing
tls-cluster at runtime therefore makes the server announce a port that it does not listen on.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from clusterboot.base.addresses import Endpoint
from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.wording import inflect, join_few, join_words, with_verb
from clusterboot.core.diagnosis.bus import BusView, Evidence, Gap, bus_problem, peers_of
from clusterboot.core.nodes.addressing import ANNOUNCE_BUS_PORT
from clusterboot.core.nodes.ports import bus_has_tls, default_bus_port, syncs_by_tls_cluster
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import Lasting, Problem, Remedy


def _derives_port(view: View) -> bool:
    """Whether the bus port that a node announces changes with tls-cluster."""
    ports = (to_int(view.config.get(setting, "")) for setting in (ANNOUNCE_BUS_PORT, "cluster-port"))
    has_fixed_port = any(port != 0 for port in ports)  # 0 means that it is not set
    return "tls-cluster" in view.config and not has_fixed_port


def _bus_addresses(view: View) -> tuple[Endpoint, Endpoint] | None:
    """Return the bus address that a node announces, and the address it would use with tls-cluster flipped."""
    tls = bus_has_tls(view)
    announced = default_bus_port(view, tls=tls)
    flipped = default_bus_port(view, tls=not tls)
    knows_both_ports = announced != 0 and flipped != 0
    # With `port 0`, the two are equal, because INFO then reports the TLS port as tcp_port.
    if _derives_port(view) and knows_both_ports and announced != flipped:
        return Endpoint(view.ip, announced), Endpoint(view.ip, flipped)
    return None


def possible_bus_addresses(bus: BusView) -> Iterator[Endpoint]:
    """Yield two possible bus addresses for each unreachable node: one with tls-cluster and one without."""
    for name in peers_of(bus.gaps.values()):
        if addresses := _bus_addresses(bus.views[name]):
            yield from addresses


def old_ports(bus: BusView, evidence: Evidence) -> dict[str, int]:
    """Find the nodes whose tls-cluster changed at runtime, and return the bus port that each still uses."""
    ports = {}
    for name in bus.names:
        view = bus.views[name]
        addresses = _bus_addresses(view)
        if addresses is None:
            continue
        announced, flipped = addresses  # if tls-cluster has changed, `flipped` is the old address
        announced_probe = evidence.ports.get(announced)
        # The node's own line in CLUSTER NODES keeps the old port until another CONFIG SET updates it.
        own_line_shows_flipped = view.me.bus_port == flipped.port and announced_probe != "open"
        listens_at_flipped = announced_probe == "refused" and evidence.ports.get(flipped) == "open"
        if own_line_shows_flipped or listens_at_flipped:
            ports[name] = flipped.port
    return ports


def old_port_problem(bus: BusView, ports: Mapping[str, int], evidence: Evidence) -> Problem:
    """Return the problem for nodes that listen on these bus `ports` but announce different ones."""
    names = list(ports)
    views = [bus.views[name] for name in names]
    announced = _join_few_ports(default_bus_port(view, tls=bus_has_tls(view)) for view in views)
    old = _join_few_ports(ports.values())
    message = (
        f"{join_few(names)} still {inflect('listens on its', names)} old bus port ({old}) but "
        f"{inflect('announces', names)} a new one ({announced}), because tls-cluster was "
        "changed without a restart."
    )
    hint = (
        f"announce the old port with the commands below; {evidence.rerun}. Keep {ANNOUNCE_BUS_PORT} out of "
        "the config files, because a restart moves the bus to the new port"
    )
    commands = config_set_lines({name: {ANNOUNCE_BUS_PORT: port} for name, port in ports.items()})
    return bus_problem(
        "old-bus-port", message, names[0], hint=hint, commands=commands, lasting=Lasting.UNTIL_FIXED
    )


def _join_few_ports(ports: Iterable[int]) -> str:
    distinct_ports = dict.fromkeys(ports)
    return join_few([str(port) for port in distinct_ports])


def mixed_tls_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for a bus on which some nodes use TLS and some do not."""
    both_ends = []
    for gap in gaps:
        both_ends += [gap.node, gap.peer]
    names = list(dict.fromkeys(both_ends))  # without duplicates
    with_tls = [name for name in names if evidence.tls[name]]
    plaintext = [name for name in names if not evidence.tls[name]]
    message = (
        f"{with_verb(with_tls, 'uses')} TLS on the cluster bus but {with_verb(plaintext, 'does')} not, so "
        "their handshake never completes (CONFIG GET tls-cluster on both)."
    )
    problem = bus_problem(
        "bus-tls-differs", message, node=with_tls[0], peer=plaintext[0], lasting=Lasting.UNTIL_FIXED
    )
    views = {name: bus.views[name] for name in bus.names}
    remedy = enable_tls_remedy(views, old_ports(bus, evidence), evidence)
    return problem.with_hint(**remedy)


def enable_tls_remedy(views: Mapping[str, View], old: Mapping[str, int], evidence: Evidence) -> Remedy:
    """Return the remedy that enables TLS on every node's bus without a restart.

    `old` is the result of `old_ports`.
    """
    plaintext = {}
    for name, view in views.items():
        has_tls = evidence.tls.get(name, bus_has_tls(view))
        if not has_tls:
            plaintext[name] = view
    # These nodes must keep announcing the bus port that they listen on, whatever tls-cluster says.
    ports_to_pin = {name: view.me.bus_port for name, view in plaintext.items() if _derives_port(view)}
    ports_to_pin |= old
    # Set tls-replication at runtime only on Redis before 7.2. A newer server would keep dialing its primary's
    # plaintext port, so it gets the setting from its config file at its next restart.
    needs_tls_replication = [
        name
        for name, view in views.items()
        if syncs_by_tls_cluster(view) and view.config.get("tls-replication") == "no"
    ]
    commands = config_set_lines({name: {ANNOUNCE_BUS_PORT: port} for name, port in ports_to_pin.items()})
    commands += config_set_lines({name: {"tls-replication": "yes"} for name in needs_tls_replication})
    commands += config_set_lines({name: {"tls-cluster": "yes"} for name in plaintext})
    server_steps = None
    # The bus port for TLS is 0 if the node is not known to have a TLS port.
    unprepared = [name for name, view in views.items() if default_bus_port(view, tls=True) == 0]
    if unprepared:
        server_steps = (
            f"set tls-cert-file, tls-key-file, tls-ca-cert-file and tls-port on {join_words(unprepared)}, "
            f"both with CONFIG SET and in {inflect('its', unprepared)} config file"
        )
    hint = (
        "first switch all running nodes with the commands below. Next, add 'tls-cluster yes' and "
        f"'tls-replication yes' (but not {ANNOUNCE_BUS_PORT}) to all config files; {evidence.rerun}"
    )
    return {"server_steps": server_steps, "hint": hint, "commands": commands}
