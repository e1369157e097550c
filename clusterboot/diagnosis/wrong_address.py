"""Explains gaps that are caused by a wrong address or by CLUSTER FORGET, rather than by a firewall. Pure.

A node that learns of a peer through MEET dials the source address of the peer's packets, unless the peer
announces an address (cluster_legacy.c, nodeIp2String). It uses the bus port that the peer announces
(clusterBuildMessageHdr).

CLUSTER FORGET bans an ID for 60 s on the node that receives the command, which ignores gossip about that ID
(cluster_legacy.c, clusterBlacklistExists). A MEET still adds the banned node. However, Valkey and Redis 7.2
and later send their bans in every ping, and receivers drop the node again (clusterProcessPingExtensions). So
a banned node is either not listed by a peer that it sees, or listed and then dropped. Nothing else ever
removes a known ID.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from clusterboot.base.addresses import BUS_OFFSET, Endpoint, is_loopback_address
from clusterboot.base.command_lines import UP, call, configure
from clusterboot.base.slots import COUNT
from clusterboot.base.wording import agree, it_or_them, join_words, shortened
from clusterboot.diagnosis.blocked import cannot_reach, observed, stuck
from clusterboot.diagnosis.bus import BusView, Evidence, Gap, bus_problem
from clusterboot.errors import Lasting, Problem, Remedy, Urgency, steps
from clusterboot.nodes.addressing import BUS_PORT, IP, PORT, PUBLISH
from clusterboot.nodes.ports import bus_has_tls, default_bus_port
from clusterboot.nodes.views import View, grouped, number
from clusterboot.safety.held_copies import not_held
from clusterboot.safety.newer_replicas import promote

# Fields of CLUSTER INFO.
_COUNTS = (
    *("cluster_stats_messages_ping_sent", "cluster_stats_messages_ping_received"),
    *("cluster_stats_messages_meet_sent", "cluster_stats_messages_meet_received"),
    *("cluster_current_epoch", "cluster_my_epoch"),
)
_OWN_ADDRESSES = "make each node announce its address, both at runtime and in its config file"


def sources(bus: BusView, gap: Gap, evidence: Evidence) -> set[str]:
    """Return the unexpected source addresses from which `gap.peer` connects to `gap.node`.

    The node dials the peer back at such an address. That shows up as a handshake with the peer's port, at an
    address that belongs to no other node. When both nodes share a host, the source is the address that the
    peer dialed, or 127.0.0.1. The node then has a handshake with itself or, after a MEET, lists the peer's ID
    at that address.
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
    """Whether a node announces no address, so that its peers use the source address of its packets."""
    return bus.views[name].config.get(IP) == "" and bus.nodes[name].announce is None


def from_elsewhere(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that connect from an address other than the one they are known by."""
    names = list(dict.fromkeys(gap.peer for gap in gaps))
    nodes = list(dict.fromkeys(gap.node for gap in gaps))
    hosts = sorted({host for gap in gaps for host in sources(bus, gap, evidence)})
    return bus_problem(
        "announce-ip-missing",
        f"{shortened(names)} {agree('connects', names)} to {shortened(nodes)} from {shortened(hosts)}. "
        f"Because {IP} is not set, {shortened(nodes)} {agree('dials', nodes)} back to that address, "
        "which is wrong (CLUSTER NODES).",
        names[0],
        nodes[0],
        f"{_OWN_ADDRESSES}; {evidence.rerun}",
        commands=_set_own_addresses(bus),
        # Any handshake is with the node itself, or with an address where nothing is listening.
        replaces=frozenset({"state-fail", "not-seen", "roles-disagree", "handshake"}),
        lasting=Lasting.SETTING,
    )


def unclear(bus: BusView, gap: Gap, evidence: Evidence) -> bool:
    """Return whether a gap could be caused by either an unexpected source address or a firewall.

    The node has dropped its handshake with the peer, so the address that it dialed is no longer visible.
    """
    tried = Endpoint(gap.at.host, bus.views[gap.peer].me.port) in evidence.handshakes.get(gap.node, ())
    open_here = evidence.ports.get(gap.at) == "open"
    return gap.kind == "one-sided" and open_here and not tried and _silent(bus, gap.peer)


def perhaps_from_elsewhere(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that cannot reach a peer, due to its source address or to a firewall."""
    name, end = gaps[0].peer, gaps[0].at
    nodes = [gap.node for gap in gaps]
    node = nodes[0] if len(nodes) == 1 else None
    message = (
        f"{cannot_reach(bus, gaps)} {name} on its bus port {end}: {observed(gaps, evidence)}. From this "
        f"machine, the port accepts connections, so most likely {name} connects to {shortened(nodes)} from "
        f"an address other than {end.host}, or there is a firewall between the nodes."
    )
    way = f"If the problem persists, open TCP port {end.port} on {name} to the other nodes"
    hint = f"{_OWN_ADDRESSES}; {evidence.rerun}. {way}"
    return bus_problem("bus-unreachable", message, name, node, hint, commands=_set_own_addresses(bus))


def _set_own_addresses(bus: BusView) -> tuple[str, ...]:
    """Return the commands that make every node announce the address that MEET uses for it.

    Every node needs cluster-announce-ip. If only some have it, they lose track of a peer without it as soon
    as that peer sends its next ping (nodeUpdateAddressIfNeeded).
    """
    return configure({name: {IP: bus.endpoint(name).host} for name in bus.names if _silent(bus, name)})


def published(bus: BusView, gap: Gap) -> bool:
    """Return whether the peer gives other nodes its own port, but clusterboot reaches it on another port."""
    node, view = bus.nodes[gap.peer], bus.views[gap.peer]
    own = _tells_own_port(view) and view.me.port != node.port
    return own and node.announce is None and gap.at == bus.endpoint(gap.peer)


def _tells_own_port(view: View) -> bool:
    """Whether the port that a node gives its peers is the one it listens on, rather than an override."""
    return view.me.port in (number(view.info.get("tcp_port", "")), number(view.config.get("tls-port", "")))


def own_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that announce their port inside a container, not the published port."""
    names = list(dict.fromkeys(gap.peer for gap in gaps))
    ports = {name: bus.nodes[name].port for name in bus.names}
    outside = {
        name: {IP: bus.endpoint(name).host, PORT: port, BUS_PORT: port + BUS_OFFSET}
        for name, port in ports.items()
        if bus.views[name].me.port != port
    }
    return bus_problem(
        "announce-port-missing",
        f"{cannot_reach(bus, gaps)} {shortened(names)} on port {bus.views[names[0]].me.port}, which "
        f"{agree('it', names)} {agree('announces', names)}: {observed(gaps, evidence)}. However, clusterboot "
        f"reached {shortened([str(Endpoint(bus.views[name].ip, bus.nodes[name].port)) for name in names])}, "
        "which is typical of published container ports.",
        names[0],
        hint=f"{_OWN_ADDRESSES} (before Redis 7.0, restart the node afterward); {evidence.rerun}",
        unless=PUBLISH,
        commands=configure(outside),
        lasting=Lasting.SETTING,
    )


def bus_ends(bus: BusView) -> Iterator[Endpoint]:
    """Yield the real bus address of each node that announces a different port and cannot be reached."""
    for name in dict.fromkeys(gap.peer for gap in bus.gaps.values()):
        if (end := _real(bus, name)) is not None:
            yield end


def wrong_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Return whether the peer of `gaps` announces the wrong bus port, and NAT does not explain it."""
    name, at = gaps[0].peer, gaps[0].at
    real = _real(bus, name)
    if real is None or real.host != at.host or evidence.ports.get(real) != "open":
        return False
    return evidence.ports.get(at) != "open" or stuck(gaps, evidence) or at in _taken(bus, name)


def _real(bus: BusView, name: str) -> Endpoint | None:
    """Return the real bus address of a node that announces a different port, or None if that may be intended.

    The difference may be intended, as with NAT, if the node also announces a different client port, or if the
    topology has an `announce` for the node.
    """
    view = bus.views[name]
    announced = number(view.config.get(BUS_PORT, ""))
    if not (announced and _tells_own_port(view)) or bus.nodes[name].announce:
        return None
    real = number(view.config.get("cluster-port", "")) or default_bus_port(view, tls=bus_has_tls(view))
    return Endpoint(view.ip, real) if real not in (0, announced) else None


def _taken(bus: BusView, name: str) -> Iterable[Endpoint]:
    """Return the endpoints that are in use for something else: client ports and other nodes' bus ports."""
    clients = [Endpoint(view.ip, bus.nodes[other].port) for other, view in bus.views.items()]
    return (*clients, *(bus.endpoint(other) for other in bus.names if other != name))


def other_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for a node that announces a bus port that it does not listen on."""
    name, at = gaps[0].peer, gaps[0].at
    view = bus.views[name]
    real = _real(bus, name)
    assert real is not None, "wrong_port has found it"
    remove = f"remove {BUS_PORT} from the config file of {name}"
    remedy: Remedy = {
        "unless": remove,
        "hint": f"make {name} announce its real bus port; {evidence.rerun}",
        "commands": (call([name], f"CONFIG SET {BUS_PORT} 0"),),
    }
    if view.kind == "redis" and view.version.major < 7:
        # These versions apply their own announced port only at startup (clusterInit).
        restart = f"run 'SHUTDOWN SAVE' on {name}, and start it again"
        remedy = {"unless": steps(remove, restart), "hint": evidence.rerun.removeprefix("then ")}
    message = (
        f"{cannot_reach(bus, gaps)} {name} at {at}, the bus port that it announces ({BUS_PORT} {at.port}): "
        f"{observed(gaps, evidence)}. Its real bus port is {real.port}."
    )
    return bus_problem("announced-bus-port", message, name, **remedy, lasting=Lasting.SETTING)


def refused(bus: BusView, evidence: Evidence) -> dict[str, list[str]]:
    """Return each banned node with the nodes that reject it, in topology order."""
    banned = (pair for pair in bus.unlisted() if _banned(bus, evidence, *pair))
    refusing = grouped((peer, node) for node, peer in (*banned, *evidence.dropped))
    return {
        name: [node for node in bus.names if node in refusing[name]] for name in bus.names if name in refusing
    }


def _banned(bus: BusView, evidence: Evidence, node: str, peer: str) -> bool:
    """Whether `node` has most likely banned `peer`, given that `peer` sees `node` but is not listed by it."""
    if (node, peer) in evidence.closed or evidence.ports.get(bus.endpoint(peer), "open") != "open":
        return False
    gap = bus.gaps.get((node, peer))
    if gap is not None and gap.kind == "handshake":
        # A ban aborts a handshake immediately, so a handshake that persists has a different cause.
        links = evidence.links.get(node)
        if links is None or gap.at in links:
            return False
    view = bus.views[node]
    told_by_pings = view.kind == "valkey" or view.version[:2] >= (7, 2)
    return node in evidence.forgot or (told_by_pings and bool(evidence.forgot))


def forgotten(bus: BusView, evidence: Evidence, peer: str, nodes: Sequence[str]) -> Problem:
    """Return the problem for a `peer` that `nodes` reject, including the evidence."""
    again = [node for node in nodes if (node, peer) in evidence.dropped]
    if again == list(nodes):
        lists, drops = agree("lists", nodes), agree("drops", nodes)
        how = f"{shortened(nodes)} {lists} {peer} and then {drops} it again (CLUSTER NODES)"
    else:
        seen, does = it_or_them(nodes), agree("does", nodes)
        how = (
            f"{shortened(nodes)} {does} not list {peer}, although {peer} sees {seen} (CLUSTER NODES on both)"
        )
    end = bus.endpoint(peer)
    if evidence.ports.get(end) == "open":
        how += f". From this machine, its bus port {end} accepts connections"
    # commandstats does not show when FORGET was run, so the ban may have expired. It is certain only if the
    # peer was seen being dropped again.
    news = "" if again else ". Alternatively, gossip about it may still be spreading"
    told = list(nodes)
    if not evidence.forgot.issuperset(nodes):
        told = [name for name in bus.names if name in evidence.forgot]
    cause = f"{shortened(told)} {agree('was', told)} told to forget a node (INFO commandstats)"
    message = f"{how}. {cause}, most likely {peer}, and a forgotten node is rejected for 60 s{news}."
    if remedy := _replica_takes_over(bus, peer):
        return bus_problem("forgotten", message, nodes[0], peer, **remedy, lasting=Lasting.MAY_PASS)
    way = f"If the problem persists, open TCP port {end.port} on {peer} to {join_words(nodes)}"
    # A forgotten node without slots does not matter to clients. If slots are unserved, report those first.
    served = len(bus.views.served) in (0, COUNT) or bus.views[peer].me.slots
    urgency = Urgency.CAUSE if served else Urgency.SYMPTOM
    remedy = {"unless": "wait a minute", "hint": f"run '{UP}'. {way}", "commands": (UP,)}
    return bus_problem(
        "forgotten", message, nodes[0], peer, **remedy, lasting=Lasting.MAY_PASS, urgency=urgency
    )


def _replica_takes_over(bus: BusView, name: str) -> Remedy | None:
    """Return the remedy that promotes a forgotten primary's replica, if all nodes know such a replica."""
    primary, views = bus.views[name], bus.views.values()
    for replica in views if primary.me.slots else ():
        if (
            replica.me.primary == primary.id
            and replica.in_sync
            and all(view.knows(replica.id) for view in views)
        ):
            # Clients may still be writing to the forgotten node, which will later sync from this replica.
            what = f"promote {replica.name}, which all nodes still know, to get the slots served right away"
            return promote([replica.name], not_held([replica]), what)
    return None


def forgetful(bus: BusView) -> dict[str, list[str]]:
    """Return the nodes that know no peers but that other nodes still list, grouped by the cause.

    - The node started without peers in nodes.conf if it has received PINGs but has neither sent one nor taken
      part in a MEET. A node that has known any peer since startup has sent a PING.
    - The node was reset if it knows a higher epoch than its own, which it can only have learned from other
      members. CLUSTER RESET SOFT keeps the ID and the epochs (clusterReset).

    Returns nothing if this run has sent MEETs, because those make such nodes rejoin.
    """
    views = [bus.views[name] for name in bus.names]
    # Peers simply reconnect when such a node closes its links, so they never stop listing it.
    listed_ids = {peer.id for view in views if len(view.peers) > 1 for peer in view.peers}
    alone: dict[str, list[str]] = {}
    for view in views:
        if bus.met or len(view.peers) > 1 or view.id not in listed_ids:
            continue
        sent, heard, met, met_by, epoch, own = (number(view.cluster.get(field, "")) for field in _COUNTS)
        if heard and not (sent or met or met_by):
            alone.setdefault("nodes.conf listed no other node at startup", []).append(view.name)
        elif epoch > own:
            alone.setdefault("CLUSTER RESET was run", []).append(view.name)
    return alone


def left_alone(names: Sequence[str], how: str) -> Problem:
    """Return the problem for nodes that no longer know their cluster."""
    message = (
        f"{shortened(names)} no longer {agree('knows', names)} any other node, because {how}. The other "
        f"nodes still list {it_or_them(names)} (CLUSTER NODES)."
    )
    hint = f"run '{UP}' to rejoin {join_words(names)} to the cluster"
    return bus_problem("node-reset", message, names[0], hint=hint, commands=(UP,), lasting=Lasting.FOR_UP)
