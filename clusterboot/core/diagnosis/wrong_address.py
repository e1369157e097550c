"""Explains gaps that are caused by a wrong address or by CLUSTER FORGET, rather than by a firewall. Pure.

A node that learns of a peer through MEET dials the source address of the peer's packets, unless the peer
announces an address (cluster_legacy.c, nodeIp2String). The node uses the bus port that the peer announces
(clusterBuildMessageHdr).

A node that receives CLUSTER FORGET bans the ID for 60 s, and ignores gossip about that ID during the ban
(cluster_legacy.c, clusterBlacklistExists). A MEET still adds the banned node. However, Valkey and Redis 7.2
and later send their bans in every ping, and receivers drop the node again (clusterProcessPingExtensions). So
a ban shows in one of two ways:

- The banned node sees a peer, but that peer does not list the banned node.
- A peer lists the banned node and then drops it. Nothing but a ban ever removes a known ID.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from clusterboot.base.addresses import BUS_OFFSET, Endpoint, is_loopback_address
from clusterboot.base.command_lines import UP, call_line, config_set_lines
from clusterboot.base.slots import SLOT_COUNT
from clusterboot.base.wording import inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.diagnosis.bus import BusView, Evidence, Gap, bus_problem, nodes_of, peers_of
from clusterboot.core.diagnosis.gap_problems import (
    cannot_reach_phrase,
    each_node_or_names,
    is_handshake_stuck,
    join_reached_addresses,
    open_ports_step,
    symptom_text,
)
from clusterboot.core.nodes.addressing import (
    ANNOUNCE_BUS_PORT,
    ANNOUNCE_IP,
    ANNOUNCE_PORT,
    MUST_BE_FIXED,
    PUBLISH_BUS_PORTS,
)
from clusterboot.core.nodes.ports import bus_has_tls, default_bus_port
from clusterboot.core.nodes.views import View, group_pairs, to_int
from clusterboot.core.safety.held_syncs import unheld_nodes
from clusterboot.core.safety.newer_replicas import promote_remedy
from clusterboot.errors import Lasting, Problem, Remedy, Urgency, join_steps

_ANNOUNCE_HINT = f"make each node announce its address, also in its config file ({MUST_BE_FIXED})"


def unexpected_sources(bus: BusView, gap: Gap, evidence: Evidence) -> set[str]:
    """Return the unexpected source addresses from which `gap.peer` connects to `gap.node`.

    The node dials the peer back at such an address. The node then shows a handshake that has the peer's port,
    but an address that belongs to no other node.

    When both nodes share a host, the source is either 127.0.0.1 or the address that the peer dialed. The node
    then has a handshake with itself. After a MEET, it may instead list the peer's ID at that source address.
    """
    if not _is_dialed_at_source(bus, gap.peer):
        return set()
    peer_port = bus.views[gap.peer].me.port
    hosts = set()
    for address in evidence.handshakes.get(gap.node, ()):
        if address.port != peer_port:
            continue
        owners = bus.by_address.get(address, [])
        belongs_to_other_node = any(owner != gap.node for owner in owners)
        if not belongs_to_other_node:
            hosts.add(address.host)
    dialed = gap.address.host
    expected = bus.bus_endpoint(gap.peer).host
    if bus.met and dialed != expected:
        dials_own_host = dialed == bus.bus_endpoint(gap.node).host or is_loopback_address(dialed)
        if dials_own_host:
            hosts.add(dialed)
    return hosts


def _is_dialed_at_source(bus: BusView, name: str) -> bool:
    """Whether peers dial a node at the source address of its packets, because it announces no address."""
    return bus.views[name].config.get(ANNOUNCE_IP) == "" and bus.nodes[name].announce is None


def source_address_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes whose connections come from an unexpected source address."""
    names = peers_of(gaps)
    nodes = nodes_of(gaps)
    sources: set[str] = set()
    for gap in gaps:
        sources |= unexpected_sources(bus, gap, evidence)
    hosts = sorted(sources)
    return bus_problem(
        "announce-ip-missing",
        f"{with_verb(names, 'connects')} to {join_few(nodes)} from {join_few(hosts)}. "
        f"Because {ANNOUNCE_IP} is not set, {with_verb(nodes, 'dials')} back to that address, "
        "which is wrong (CLUSTER NODES).",
        node=names[0],
        peer=nodes[0],
        hint=f"{_ANNOUNCE_HINT}; {evidence.rerun}",
        commands=_announce_commands(bus),
        # Hide "handshake" too. Any handshake is with the node itself, or with an address where nothing is
        # listening, so it has the same cause.
        hides=frozenset({"state-fail", "not-seen", "roles-disagree", "handshake"}),
        lasting=Lasting.UNTIL_FIXED,
    )


def is_ambiguous(bus: BusView, gap: Gap, evidence: Evidence) -> bool:
    """Return whether a gap could be caused by either an unexpected source address or a firewall.

    The two causes look the same once the node has dropped its handshake with the peer, because the address
    that the node dialed is no longer visible.
    """
    tried_right_address = bus.client_endpoint(gap) in evidence.handshakes.get(gap.node, ())
    open_from_here = evidence.ports.get(gap.address) == "open"
    may_be_firewall = gap.kind == "one-sided" and open_from_here
    return may_be_firewall and not tried_right_address and _is_dialed_at_source(bus, gap.peer)


def ambiguous_gap_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for a peer that is unreachable because of its source address or a firewall."""
    name = gaps[0].peer
    address = gaps[0].address
    nodes = [gap.node for gap in gaps]
    only_node = nodes[0] if len(nodes) == 1 else None
    message = (
        f"{cannot_reach_phrase(bus, gaps)} {name} on its bus port {address}: {symptom_text(gaps, evidence)}. "
        f"From this machine, the port accepts connections, so most likely {name} connects to "
        f"{join_few(nodes)} from an address other than {address.host}, or there is a firewall "
        "between the nodes."
    )
    fallback = f"If the problem persists, {open_ports_step(bus)}"
    hint = f"{_ANNOUNCE_HINT}; {evidence.rerun}. {fallback}"
    return bus_problem(
        "bus-unreachable", message, node=name, peer=only_node, hint=hint, commands=_announce_commands(bus)
    )


def _announce_commands(bus: BusView) -> tuple[str, ...]:
    """Return the commands that make every node announce the address that MEET uses for it.

    Every node needs cluster-announce-ip. If a peer lacks the setting, the nodes that have it lose track of
    that peer as soon as the peer sends its next ping (nodeUpdateAddressIfNeeded).
    """
    names = (name for name in bus.names if _is_dialed_at_source(bus, name))
    return config_set_lines({name: {ANNOUNCE_IP: bus.bus_endpoint(name).host} for name in names})


def is_port_mapped(bus: BusView, gap: Gap) -> bool:
    """Return whether the peer announces the port that it listens on, but clusterboot uses another port."""
    node = bus.nodes[gap.peer]
    view = bus.views[gap.peer]
    announces_inner_port = _announces_own_port(view) and view.me.port != node.port
    return announces_inner_port and node.announce is None and gap.address == bus.bus_endpoint(gap.peer)


def _announces_own_port(view: View) -> bool:
    """Whether the port that a node gives its peers is the one it listens on, rather than an override."""
    plaintext_port = to_int(view.info.get("tcp_port", ""))
    tls_port = to_int(view.config.get("tls-port", ""))
    return view.me.port in (plaintext_port, tls_port)


def mapped_port_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that announce their port inside a container, not the published port."""
    names = peers_of(gaps)
    # Advise new settings for every node whose port is mapped, not only for the peers of `gaps`.
    settings = {}
    for name in bus.names:
        host = bus.bus_endpoint(name).host
        port = bus.nodes[name].port
        if bus.views[name].me.port != port:
            settings[name] = {ANNOUNCE_IP: host, ANNOUNCE_PORT: port, ANNOUNCE_BUS_PORT: port + BUS_OFFSET}
    return bus_problem(
        "announce-port-missing",
        f"{cannot_reach_phrase(bus, gaps)} {join_few(names)} on port {bus.views[names[0]].me.port}, which "
        f"{inflect('it announces', names)}: {symptom_text(gaps, evidence)}. However, clusterboot "
        f"reached {join_reached_addresses(bus, names)}, which is typical of published container ports.",
        names[0],
        hint=f"{_ANNOUNCE_HINT}. Before Redis 7.0, restart the node afterward; {evidence.rerun}",
        server_steps=PUBLISH_BUS_PORTS,
        commands=config_set_lines(settings),
        lasting=Lasting.UNTIL_FIXED,
    )


def real_bus_addresses(bus: BusView) -> Iterator[Endpoint]:
    """Yield the real bus address of each unreachable node that announces a different bus port."""
    for name in (*peers_of(bus.gaps.values()), *bus.unreached_nodes()):
        if address := _real_bus_address(bus, name):
            yield address


def has_wrong_bus_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Return whether the peer of `gaps` announces the wrong bus port, and NAT does not explain it."""
    name = gaps[0].peer
    dialed = gaps[0].address
    real = _real_bus_address(bus, name)
    if real is None or real.host != dialed.host or evidence.ports.get(real) != "open":
        return False
    # Even if the announced port is open, it is wrong if handshakes there never finish, or if it is in use as
    # a client port or as another node's bus port.
    in_use = [Endpoint(view.ip, bus.nodes[other].port) for other, view in bus.views.items()]
    in_use += [bus.bus_endpoint(other) for other in bus.names if other != name]
    return evidence.ports.get(dialed) != "open" or is_handshake_stuck(gaps, evidence) or dialed in in_use


def _real_bus_address(bus: BusView, name: str) -> Endpoint | None:
    """Return the real bus address of a node that announces a different bus port, otherwise None.

    Also returns None if the difference may be intended, as with NAT. That is the case if the node also
    announces a different client port, or if the topology has an `announce` for the node.
    """
    view = bus.views[name]
    announced_port = to_int(view.config.get(ANNOUNCE_BUS_PORT, ""))
    if not announced_port:
        return None
    may_be_intended = not _announces_own_port(view) or bus.nodes[name].announce
    if may_be_intended:
        return None
    configured_port = to_int(view.config.get("cluster-port", ""))
    real_port = configured_port or default_bus_port(view, tls=bus_has_tls(view))
    is_unknown = real_port == 0
    if is_unknown or real_port == announced_port:
        return None
    return Endpoint(view.ip, real_port)


def wrong_bus_port_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that announce a bus port that they do not listen on."""
    name, *other_peers = peers_of(gaps)
    example = [gap for gap in gaps if gap.peer == name]
    dialed = example[0].address
    real = _real_bus_address(bus, name)
    assert real is not None, "has_wrong_bus_port has found it"
    message = (
        f"{cannot_reach_phrase(bus, example)} {name} at {dialed}, the bus port that it announces "
        f"({ANNOUNCE_BUS_PORT} {dialed.port}): {symptom_text(example, evidence)}. "
        f"Its real bus port is {real.port}."
    )
    if other_peers:
        message += f" {with_verb(other_peers, 'announces')} a wrong bus port too."
    suspects = {name, *other_peers, *bus.unreached_nodes()}
    names = [
        other for other in bus.names if other in suspects and _may_listen_elsewhere(bus, other, evidence)
    ]
    remedy = _real_bus_port_remedy(bus, names, evidence)
    return bus_problem("announced-bus-port", message, name, **remedy, lasting=Lasting.UNTIL_FIXED)


def _may_listen_elsewhere(bus: BusView, name: str, evidence: Evidence) -> bool:
    """Whether a node's settings give it a bus port other than the announced one, and no probe refutes that.

    If tls-cluster was changed without a restart, the settings mislead: the node still listens on its old
    port, and is right to announce it (`bus_tls`).
    """
    real = _real_bus_address(bus, name)
    return real is not None and evidence.ports.get(real) != "refused"


def _real_bus_port_remedy(bus: BusView, names: Sequence[str], evidence: Evidence) -> Remedy:
    who = each_node_or_names(bus, names)
    remove = f"remove {ANNOUNCE_BUS_PORT} from the config file of {who}"
    views = [bus.views[name] for name in names]
    if any(view.kind == "redis" and view.version.major < 7 for view in views):
        # These versions apply their own announced port only at startup (clusterInit).
        restart = f"restart {who}, one node at a time: run 'SHUTDOWN SAVE', and start the server again"
        return {"server_steps": join_steps(remove, restart), "hint": evidence.rerun.removeprefix("then ")}
    return {
        "server_steps": remove,
        "hint": f"make {who} announce the real bus port; {evidence.rerun}",
        "commands": (call_line(names, f"CONFIG SET {ANNOUNCE_BUS_PORT} 0"),),
    }


def banned_nodes(bus: BusView, evidence: Evidence) -> dict[str, list[str]]:
    """Return each banned node with the nodes that reject it, in topology order."""
    pairs = [(node, peer) for node, peer in bus.one_sided_pairs() if _has_banned(bus, evidence, node, peer)]
    pairs += evidence.dropped
    rejecting = group_pairs((peer, node) for node, peer in pairs)
    banned = {}
    for peer in bus.names:
        if peer in rejecting:
            banned[peer] = [node for node in bus.names if node in rejecting[peer]]
    return banned


def _has_banned(bus: BusView, evidence: Evidence, node: str, peer: str) -> bool:
    """Whether `node` has most likely banned `peer`.

    Call this only if `peer` sees `node`, but `node` does not list `peer`.
    """
    if (node, peer) in evidence.healed:
        return False
    probe = evidence.ports.get(bus.bus_endpoint(peer))
    if probe is not None and probe != "open":
        return False  # the peer's bus port is unreachable, which explains the symptom without a ban
    gap = bus.gaps.get((node, peer))
    if gap is not None and gap.kind == "handshake":
        # A ban aborts a handshake immediately, so a handshake that persists has a different cause.
        links = evidence.links.get(node)  # None if the node does not report its links
        handshake_may_persist = links is None or gap.address in links
        if handshake_may_persist:
            return False
    view = bus.views[node]
    gossips_bans = view.kind == "valkey" or (view.version.major, view.version.minor) >= (7, 2)
    may_have_heard_of_ban = gossips_bans and bool(evidence.ran_forget)
    return node in evidence.ran_forget or may_have_heard_of_ban


def forgotten_problem(bus: BusView, evidence: Evidence, peer: str, nodes: Sequence[str]) -> Problem:
    """Return the problem for a forgotten `peer` that is rejected by `nodes`."""
    dropping = [node for node in nodes if (node, peer) in evidence.dropped]
    all_are_dropping = dropping == list(nodes)
    if all_are_dropping:
        drops = inflect("drops", nodes)
        symptom = f"{with_verb(nodes, 'lists')} {peer} and then {drops} it again (CLUSTER NODES)"
    else:
        sees = f"{peer} sees {it_or_them(nodes)}"
        symptom = f"{with_verb(nodes, 'does')} not list {peer}, although {sees} (CLUSTER NODES on both)"
    address = bus.bus_endpoint(peer)
    if evidence.ports.get(address) == "open":
        symptom += f". From this machine, its bus port {address} accepts connections"
    # Add a caveat unless a node was seen dropping the peer, which is the only proof of an active ban.
    # commandstats does not show when FORGET was run, so the ban may have expired.
    caveat = "" if dropping else ". Alternatively, gossip about it may still be spreading"
    if evidence.ran_forget.issuperset(nodes):
        ran_forget = list(nodes)
    else:  # some of `nodes` may only have heard of the ban, so name the nodes that did run FORGET
        ran_forget = [name for name in bus.names if name in evidence.ran_forget]
    cause = f"{with_verb(ran_forget, 'was')} told to forget a node (INFO commandstats)"
    message = f"{symptom}. {cause}, most likely {peer}, and a forgotten node is rejected for 60 s{caveat}."
    problem = bus_problem("forgotten", message, nodes[0], peer, lasting=Lasting.MAY_CLEAR)
    if remedy := _takeover_remedy(bus, peer):
        return problem.with_hint(**remedy)
    # If some slots are unserved and the forgotten node has no slots, rank this problem lower, so that the
    # unserved slots are reported first. A forgotten node without slots does not matter to clients.
    partly_served = 0 < len(bus.views.served_slots) < SLOT_COUNT
    if partly_served and not bus.views[peer].me.slots:
        problem = problem._replace(urgency=Urgency.SYMPTOM)
    fallback = f"If the problem persists, {open_ports_step(bus)}"
    return problem.with_hint(f"run '{UP}'. {fallback}", server_steps="wait a minute", commands=(UP,))


def _takeover_remedy(bus: BusView, name: str) -> Remedy | None:
    """Return the remedy that promotes a replica of the forgotten primary `name`, or None.

    The replica must be in sync, and all nodes must still list it.
    """
    primary = bus.views[name]
    if not primary.me.slots:
        return None
    views = bus.views.values()
    for replica in views:
        in_sync = replica.me.primary_id == primary.id and replica.in_sync
        if in_sync and all(view.line_for(replica.id) for view in views):
            # Put this replica's full syncs on hold first (`unheld`). Clients may still be writing to the
            # forgotten node, which will later sync from this replica.
            advice = f"promote {replica.name}, which all nodes still know, to get the slots served right away"
            return promote_remedy([replica.name], unheld=unheld_nodes([replica]), advice=advice)
    return None


def reset_nodes(bus: BusView) -> dict[str, list[str]]:
    """Return the nodes that know no peers but that other nodes still list, grouped by the cause.

    - If a node has received PINGs, but has neither sent a PING nor taken part in a MEET, it started without
      peers in nodes.conf. A node that has known any peer since startup has sent a PING.
    - If a node knows a higher epoch than its own, it was reset. It can only have learned that epoch from
      other members, and CLUSTER RESET SOFT keeps the ID and the epochs (clusterReset).

    Returns nothing if this run has sent MEETs, because those make such nodes rejoin.
    """
    if bus.met:
        return {}
    views = [bus.views[name] for name in bus.names]
    # Look for nodes that know no peers, but that members still list. Members never stop listing such a node:
    # when it closes its links, they simply reconnect.
    members = [view for view in views if len(view.peers) > 1]  # every node also lists itself
    listed_ids = {peer.id for view in members for peer in view.peers}
    by_cause: dict[str, list[str]] = {}
    for view in views:
        knows_other_nodes = len(view.peers) > 1
        if knows_other_nodes or view.id not in listed_ids:
            continue
        if cause := _reset_cause(view):
            by_cause.setdefault(cause, []).append(view.name)
    return by_cause


def _reset_cause(view: View) -> str | None:
    """Return why a node knows no peers, if its CLUSTER INFO shows that."""

    def counter(field: str) -> int:
        return to_int(view.cluster.get(field, ""))

    was_pinged = counter("cluster_stats_messages_ping_received") > 0
    has_pinged = counter("cluster_stats_messages_ping_sent") > 0
    meet_count = counter("cluster_stats_messages_meet_sent") + counter("cluster_stats_messages_meet_received")
    if was_pinged and not has_pinged and meet_count == 0:
        return "nodes.conf listed no other node at startup"
    if counter("cluster_current_epoch") > counter("cluster_my_epoch"):
        return "CLUSTER RESET was run"
    return None


def reset_problem(names: Sequence[str], cause: str) -> Problem:
    """Return the problem for nodes that no longer know their cluster."""
    message = (
        f"{join_few(names)} no longer {inflect('knows', names)} any other node, because {cause}. The other "
        f"nodes still list {it_or_them(names)} (CLUSTER NODES)."
    )
    hint = f"run '{UP}' to rejoin {join_words(names)} to the cluster"
    return bus_problem("node-reset", message, names[0], hint=hint, commands=(UP,), lasting=Lasting.UNTIL_UP)
