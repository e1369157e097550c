"""TLS on the cluster bus that is switched on for some nodes only, or while they run. Pure.

A server opens its bus port once, when it starts (clusterInit). Unless that port is configured, the server
derives the port that it announces from the current value of tls-cluster (deriveAnnouncedPorts).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from clusterboot.addresses import Endpoint
from clusterboot.command_lines import configure
from clusterboot.diagnosis.bus import BusView, Evidence, Gap, bus_problem
from clusterboot.errors import Lasting, Problem, Remedy
from clusterboot.nodes.addressing import BUS_PORT
from clusterboot.nodes.ports import bus_has_tls, default_bus_port, replicates_by_bus_setting
from clusterboot.nodes.views import View, number
from clusterboot.wording import agree, clause, join_words, shortened


def _derives_port(view: View) -> bool:
    """Whether the bus port that a node announces changes with tls-cluster."""
    configured = any(number(view.config.get(setting, "")) for setting in (BUS_PORT, "cluster-port"))
    return "tls-cluster" in view.config and not configured


def _bus_ends(view: View) -> tuple[Endpoint, Endpoint] | None:
    """Return the bus address that a node announces, and the one for the other value of tls-cluster."""
    tls = bus_has_tls(view)
    announced, other = default_bus_port(view, tls=tls), default_bus_port(view, tls=not tls)
    if not (_derives_port(view) and announced and other):
        return None
    return Endpoint(view.ip, announced), Endpoint(view.ip, other)


def possible_bus_ends(bus: BusView) -> Iterator[Endpoint]:
    """Yield both addresses at which the bus may listen, for the nodes that other nodes miss."""
    for name in dict.fromkeys(gap.peer for gap in bus.gaps.values()):
        yield from _bus_ends(bus.views[name]) or ()


def old_ports(bus: BusView, evidence: Evidence) -> dict[str, int]:
    """Return the bus port of each node whose tls-cluster has changed since it opened that port."""
    ports = {}
    for name in bus.names:
        view = bus.views[name]
        if (ends := _bus_ends(view)) is None:
            continue
        at_announced, at_other = map(evidence.ports.get, ends)
        other = ends[1].port
        # Its own line in CLUSTER NODES keeps the old port until another CONFIG SET updates that line.
        listed = view.me.bus_port == other and at_announced != "open"
        if listed or (at_announced, at_other) == ("refused", "open"):
            ports[name] = other
    return ports


def still_on_old_port(bus: BusView, ports: Mapping[str, int], evidence: Evidence) -> Problem:
    """Nodes that listen on these bus `ports`, and announce others."""
    names = [*ports]
    views = [bus.views[name] for name in names]
    announced = dict.fromkeys(str(default_bus_port(view, tls=bus_has_tls(view))) for view in views)
    old = dict.fromkeys(map(str, ports.values()))
    message = (
        f"{shortened(names)} still {agree('listens on its', names)} old bus port ({shortened([*old])}), not "
        f"on the one that {agree('it announces', names)} ({shortened([*announced])}): tls-cluster was "
        "changed without a restart."
    )
    hint = (
        f"announce the old port with the lines below; {evidence.rerun}. Keep {BUS_PORT} out of the "
        "configuration files, because a restart moves the bus to the new port. To restart instead, first "
        "write the TLS settings into these files, and stop each server with 'SHUTDOWN SAVE': otherwise it "
        "loses settings made with CONFIG SET, and unsaved keys"
    )
    commands = configure({name: {BUS_PORT: port} for name, port in ports.items()})
    return bus_problem(
        "old-bus-port", message, names[0], hint=hint, commands=commands, lasting=Lasting.SETTING
    )


def tls_differs(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Nodes of which some speak TLS on the bus and some do not."""
    names = list(dict.fromkeys(name for gap in gaps for name in (gap.node, gap.peer)))
    with_tls = [name for name in names if evidence.tls[name]]
    without = [name for name in names if not evidence.tls[name]]
    message = (
        f"{clause(with_tls, 'speaks')} TLS on the cluster bus and {clause(without, 'does')} not, so their "
        "handshake never completes (CONFIG GET tls-cluster of both)."
    )
    remedy = _switch_together(bus, evidence)
    return bus_problem("bus-tls-differs", message, with_tls[0], without[0], **remedy, lasting=Lasting.SETTING)


def _switch_together(bus: BusView, evidence: Evidence) -> Remedy:
    """Return how all nodes get TLS on the bus while they run."""
    views = {name: bus.views[name] for name in bus.names}
    with_tls = [name for name, view in views.items() if evidence.tls.get(name, bus_has_tls(view))]
    without = {name: view for name, view in views.items() if name not in with_tls}
    ports = {name: view.me.bus_port for name, view in without.items() if _derives_port(view)}
    ports |= old_ports(bus, evidence)
    # Newer servers would keep dialling the plain port of their primary, so they get this at their restart.
    replication = [
        name
        for name, view in views.items()
        if replicates_by_bus_setting(view) and view.config.get("tls-replication") == "no"
    ]
    commands = (
        *configure({name: {BUS_PORT: port} for name, port in ports.items()}),
        *configure({name: {"tls-replication": "yes"} for name in replication}),
        *configure({name: {"tls-cluster": "yes"} for name in without}),
    )
    unless = None
    if unprepared := [name for name, view in views.items() if not default_bus_port(view, tls=True)]:
        unless = (
            f"set tls-cert-file, tls-key-file, tls-ca-cert-file and tls-port on {join_words(unprepared)}, "
            f"with CONFIG SET and in {agree('its', unprepared)} configuration"
        )
    hint = (
        "the bus cannot change to TLS one restart at a time: first switch all running nodes with the lines "
        "below, then write 'tls-cluster yes' and 'tls-replication yes' into all configuration files (but not "
        f"{BUS_PORT}: a restart moves the bus to tls-port + 10000); {evidence.rerun}. If you do not want TLS "
        f"on the bus, set 'tls-cluster no' on {join_words(with_tls)} instead"
    )
    return {"unless": unless, "hint": hint, "commands": commands}
