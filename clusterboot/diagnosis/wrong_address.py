"""Nodes that others look for in the wrong place or refuse, which is no firewall. Pure.

A node that hears of another by MEET looks for it where the packets come from, unless the other one announces
an address (cluster_legacy.c, nodeIp2String), and at the bus port that it announces (clusterBuildMessageHdr).

CLUSTER FORGET bans an id for 60 s on the node that gets it: gossip about it is ignored (cluster_legacy.c,
clusterBlacklistExists). A MEET still brings it in, but Valkey and Redis since 7.2 send bans in every ping,
and receivers drop the node again (clusterProcessPingExtensions). So a banned node is either not listed by a
node that it sees, or listed and dropped again; nothing else ever removes a known id.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from clusterboot.addresses import BUS_OFFSET, Endpoint, is_loopback_address
from clusterboot.command_lines import UP, call, configure
from clusterboot.diagnosis.blocked import cannot_reach, observed, stuck
from clusterboot.diagnosis.bus import BusView, Evidence, Gap, bus_problem
from clusterboot.errors import Lasting, Problem, Remedy, Urgency, steps
from clusterboot.nodes.addressing import BUS_PORT, IP, PORT, PUBLISH
from clusterboot.nodes.ports import bus_has_tls, default_bus_port
from clusterboot.nodes.views import View, grouped, number
from clusterboot.safety.held_copies import not_held
from clusterboot.safety.newer_replicas import promote
from clusterboot.slots import COUNT
from clusterboot.wording import agree, it_or_them, join_words, shortened

# Fields of CLUSTER INFO.
_COUNTS = (
    *("cluster_stats_messages_ping_sent", "cluster_stats_messages_ping_received"),
    *("cluster_stats_messages_meet_sent", "cluster_stats_messages_meet_received"),
    *("cluster_current_epoch", "cluster_my_epoch"),
)
_OWN_ADDRESSES = "let each node announce its address, also in its configuration file"


def sources(bus: BusView, gap: Gap, evidence: Evidence) -> set[str]:
    """Return from which other addresses the peer of a gap dials the node, which looks for it there.

    They show as handshakes at the peer's port, and at no address of any other node. On one host the source is
    the address that is dialled, or 127.0.0.1: that is a handshake of the node with itself, or after a MEET
    the peer is listed there by its id.
    """
    peer, place = bus.views[gap.peer], bus.endpoint(gap.peer).host
    if not _silent(bus, gap.peer):
        return set()
    tried = (end for end in evidence.handshakes.get(gap.node, ()) if end.port == peer.me.port)
    hosts = {end.host for end in tried if not {*bus.at.get(end, ())} - {gap.node}}
    at = gap.at.host
    one_host = at != place and (at == bus.endpoint(gap.node).host or is_loopback_address(at))
    return hosts | {at} if bus.met and one_host else hosts


def _silent(bus: BusView, name: str) -> bool:
    """Whether a node announces no address, so that the others take the one that its packets come from."""
    return bus.views[name].config.get(IP) == "" and bus.nodes[name].announce is None


def from_elsewhere(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Nodes that dial from another address than they are known by."""
    names = list(dict.fromkeys(gap.peer for gap in gaps))
    nodes = list(dict.fromkeys(gap.node for gap in gaps))
    hosts = sorted({host for gap in gaps for host in sources(bus, gap, evidence)})
    peers = it_or_them(names)
    return bus_problem(
        "announce-ip-missing",
        f"{shortened(names)} {agree('connects', names)} to {shortened(nodes)} from {shortened(hosts)}, where "
        f"{agree('it', nodes)} then {agree('looks', nodes)} for {peers} in vain (CLUSTER NODES): "
        f"{IP} is not set.",
        names[0],
        nodes[0],
        f"{_OWN_ADDRESSES}; {evidence.rerun}",
        commands=_set_own_addresses(bus),
        # A handshake is one of the node with itself, or with the address where nobody is.
        replaces=frozenset({"state-fail", "not-seen", "roles-disagree", "handshake"}),
        lasting=Lasting.SETTING,
    )


def unclear(bus: BusView, gap: Gap, evidence: Evidence) -> bool:
    """Return whether a gap may come from such an address or from a firewall.

    The node has dropped its handshake with the peer, and with it the address where it looked for the peer.
    """
    tried = Endpoint(gap.at.host, bus.views[gap.peer].me.port) in evidence.handshakes.get(gap.node, ())
    open_here = evidence.ports.get(gap.at) == "open"
    return gap.kind == "one-sided" and open_here and not tried and _silent(bus, gap.peer)


def perhaps_from_elsewhere(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Nodes that do not find a peer: its packets come from another address, or a firewall is there."""
    name, end = gaps[0].peer, gaps[0].at
    nodes = [gap.node for gap in gaps]
    node = nodes[0] if len(nodes) == 1 else None
    message = (
        f"{cannot_reach(bus, gaps)} {name} on its bus port {end}: {observed(gaps, evidence)}; from here it "
        f"takes connections: most likely {name} connects to {shortened(nodes)} from another address than "
        f"{end.host}, or a firewall is between the nodes."
    )
    way = f"if it still says this, let the other nodes through to TCP port {end.port} of {name}"
    hint = f"{_OWN_ADDRESSES}; {evidence.rerun}; {way}"
    return bus_problem("bus-unreachable", message, name, node, hint, commands=_set_own_addresses(bus))


def _set_own_addresses(bus: BusView) -> tuple[str, ...]:
    """Return the commands that let every node announce the address at which it is met.

    All need it: a node that has it stops to find one that has not at the next ping of that one
    (nodeUpdateAddressIfNeeded).
    """
    return configure({name: {IP: bus.endpoint(name).host} for name in bus.names if _silent(bus, name)})


def published(bus: BusView, gap: Gap) -> bool:
    """Return whether the peer is reached from here at another port than it tells the other nodes."""
    node, view = bus.nodes[gap.peer], bus.views[gap.peer]
    own = _tells_own_port(view) and view.me.port != node.port
    return own and node.announce is None and gap.at == bus.endpoint(gap.peer)


def _tells_own_port(view: View) -> bool:
    """Whether the port that a node tells others is its own, and not one that it announces."""
    return view.me.port in (number(view.info.get("tcp_port", "")), number(view.config.get("tls-port", "")))


def own_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Nodes behind published ports, as those of containers, that tell the others the ports inside."""
    names = list(dict.fromkeys(gap.peer for gap in gaps))
    ports = {name: bus.nodes[name].port for name in bus.names}
    outside = {
        name: {IP: bus.endpoint(name).host, PORT: port, BUS_PORT: port + BUS_OFFSET}
        for name, port in ports.items()
        if bus.views[name].me.port != port
    }
    return bus_problem(
        "announce-port-missing",
        f"{cannot_reach(bus, gaps)} {shortened(names)} at port {bus.views[names[0]].me.port}, which "
        f"{agree('it', names)} {agree('tells', names)} the others; clusterboot reached "
        f"{shortened([str(Endpoint(bus.views[name].ip, bus.nodes[name].port)) for name in names])}, as with "
        f"published ports of containers: {observed(gaps, evidence)}.",
        names[0],
        hint=f"{_OWN_ADDRESSES} (before Redis 7.0 start it again after that); {evidence.rerun}",
        unless=PUBLISH,
        commands=configure(outside),
        lasting=Lasting.SETTING,
    )


def bus_ends(bus: BusView) -> Iterator[Endpoint]:
    """Yield where the bus really listens of nodes that announce another port and are missed by others."""
    for name in dict.fromkeys(gap.peer for gap in bus.gaps.values()):
        if (end := _real(bus, name)) is not None:
            yield end


def wrong_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Return whether the peer of `gaps` has its bus elsewhere than it announces, and not because of NAT."""
    name, at = gaps[0].peer, gaps[0].at
    real = _real(bus, name)
    if real is None or real.host != at.host or evidence.ports.get(real) != "open":
        return False
    return evidence.ports.get(at) != "open" or stuck(gaps, evidence) or at in _taken(bus, name)


def _real(bus: BusView, name: str) -> Endpoint | None:
    """Return where a node with another announced bus port listens; None where that may be right, as with NAT.

    Then the client port is another one too, or the topology has the same announcement.
    """
    view = bus.views[name]
    announced = number(view.config.get(BUS_PORT, ""))
    if not (announced and _tells_own_port(view)) or bus.nodes[name].announce:
        return None
    real = number(view.config.get("cluster-port", "")) or default_bus_port(view, tls=bus_has_tls(view))
    return Endpoint(view.ip, real) if real not in (0, announced) else None


def _taken(bus: BusView, name: str) -> Iterable[Endpoint]:
    """Return what else listens: client ports, and the bus ports of other nodes."""
    clients = [Endpoint(view.ip, bus.nodes[other].port) for other, view in bus.views.items()]
    return (*clients, *(bus.endpoint(other) for other in bus.names if other != name))


def other_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """A node whose bus port is not the one that it announces."""
    name, at = gaps[0].peer, gaps[0].at
    view = bus.views[name]
    real = _real(bus, name)
    assert real is not None, "wrong_port has found it"
    remove = f"take {BUS_PORT} out of the configuration of {name}"
    remedy: Remedy = {
        "unless": remove,
        "hint": f"let {name} announce its own; {evidence.rerun}",
        "commands": (call([name], f"CONFIG SET {BUS_PORT} 0"),),
    }
    if view.kind == "redis" and view.version.major < 7:
        # It takes its own announced port only when it starts (clusterInit).
        restart = f"run 'SHUTDOWN SAVE' on {name}, and start it again"
        remedy = {"unless": steps(remove, restart), "hint": evidence.rerun.removeprefix("then ")}
    message = (
        f"{cannot_reach(bus, gaps)} {name} at {at}, the bus port that it announces ({BUS_PORT} {at.port}): "
        f"its bus is at port {real.port}; {observed(gaps, evidence)}."
    )
    return bus_problem("announced-bus-port", message, name, **remedy, lasting=Lasting.SETTING)


def refused(bus: BusView, evidence: Evidence) -> dict[str, list[str]]:
    """Return the nodes that are refused, each with the nodes that refuse it, in the order of the topology."""
    banned = (pair for pair in bus.unlisted() if _banned(bus, evidence, *pair))
    refusing = grouped((peer, node) for node, peer in (*banned, *evidence.dropped))
    return {
        name: [node for node in bus.names if node in refusing[name]] for name in bus.names if name in refusing
    }


def _banned(bus: BusView, evidence: Evidence, node: str, peer: str) -> bool:
    """Whether `node`, which does not list `peer`, most likely has it banned; `peer` sees `node`."""
    if (node, peer) in evidence.closed or evidence.ports.get(bus.endpoint(peer), "open") != "open":
        return False
    gap = bus.gaps.get((node, peer))
    if gap is not None and gap.kind == "handshake":
        # A ban ends a handshake at once; one that is still there has another reason not to end.
        links = evidence.links.get(node)
        if links is None or gap.at in links:
            return False
    view = bus.views[node]
    told_by_pings = view.kind == "valkey" or view.version[:2] >= (7, 2)
    return node in evidence.forgot or (told_by_pings and bool(evidence.forgot))


def forgotten(bus: BusView, evidence: Evidence, peer: str, nodes: Sequence[str]) -> Problem:
    """Return the problem that `nodes` refuse `peer`, with what shows it."""
    again = [node for node in nodes if (node, peer) in evidence.dropped]
    if again == list(nodes):
        lists, drops = agree("lists", nodes), agree("drops", nodes)
        how = f"{shortened(nodes)} {lists} {peer} and {drops} it again (CLUSTER NODES)"
    else:
        seen, does = it_or_them(nodes), agree("does", nodes)
        how = f"{shortened(nodes)} {does} not list {peer}, which sees {seen} (CLUSTER NODES of both)"
    end = bus.endpoint(peer)
    if evidence.ports.get(end) == "open":
        how += f"; from here its bus port {end} takes connections"
    # Counts of FORGET have no date: only a node that is dropped again is certainly refused.
    news = "" if again else ", or gossip about it is still under way"
    told = list(nodes)
    if not evidence.forgot.issuperset(nodes):
        told = [name for name in bus.names if name in evidence.forgot]
    cause = f"{shortened(told)} {agree('was', told)} told to forget a node (INFO commandstats)"
    message = f"{how}; {cause}: most likely {peer}, which is then refused for 60 s{news}."
    if remedy := _replica_takes_over(bus, peer):
        return bus_problem("forgotten", message, nodes[0], peer, **remedy, lasting=Lasting.MAY_PASS)
    way = f"if it still says this, let TCP port {end.port} of {peer} through for {join_words(nodes)}"
    # Clients do not miss a node without slots, so slots that nobody serves come first.
    served = len(bus.views.served) in (0, COUNT) or bus.views[peer].me.slots
    urgency = Urgency.CAUSE if served else Urgency.SYMPTOM
    remedy = {"unless": "wait a minute", "hint": f"run '{UP}'; {way}", "commands": (UP,)}
    return bus_problem(
        "forgotten", message, nodes[0], peer, **remedy, lasting=Lasting.MAY_PASS, urgency=urgency
    )


def _replica_takes_over(bus: BusView, name: str) -> Remedy | None:
    """Return how the slots of a forgotten primary are served at once, if all nodes know a replica of it."""
    primary, views = bus.views[name], bus.views.values()
    for replica in views if primary.me.slots else ():
        if (
            replica.me.primary == primary.id
            and replica.in_sync
            and all(view.knows(replica.id) for view in views)
        ):
            # Clients may still write to the forgotten node, which then copies its successor.
            what = f"promote {replica.name}, which all nodes still know, so that its slots are served now"
            return promote([replica.name], not_held([replica]), what)
    return None


def forgetful(bus: BusView) -> dict[str, list[str]]:
    """Return the nodes that know no other, though others list them as members, by what has happened there.

    CLUSTER RESET SOFT keeps the id and the epochs (clusterReset). The highest one that a node has heard of is
    its own, unless other members have told it theirs. A node that has known others since its start has sent
    them a PING; one that was to meet others has counted a MEET. A run that has sent MEETs has corrected this.
    """
    views = [bus.views[name] for name in bus.names]
    # The others make new links to it when its own end: they list it all the time.
    listed_ids = {peer.id for view in views if len(view.peers) > 1 for peer in view.peers}
    alone: dict[str, list[str]] = {}
    for view in views:
        if bus.met or len(view.peers) > 1 or view.id not in listed_ids:
            continue
        sent, heard, met, met_by, epoch, own = (number(view.cluster.get(field, "")) for field in _COUNTS)
        if heard and not (sent or met or met_by):
            alone.setdefault("nodes.conf had no other node at the start", []).append(view.name)
        elif epoch > own:
            alone.setdefault("somebody has run CLUSTER RESET there", []).append(view.name)
    return alone


def left_alone(names: Sequence[str], how: str) -> Problem:
    """Return the problem that nodes do not know their cluster any more."""
    message = (
        f"{shortened(names)} {agree('knows', names)} no other node any more, and the others still list "
        f"{it_or_them(names)} (CLUSTER NODES): {how}."
    )
    hint = f"run '{UP}': it joins {join_words(names)} to the others again"
    return bus_problem("node-reset", message, names[0], hint=hint, commands=(UP,), lasting=Lasting.FOR_UP)
