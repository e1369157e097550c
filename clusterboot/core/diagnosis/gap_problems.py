"""Builds the problems that describe gaps on the cluster bus. Pure.

A gap means that one node cannot reach another node's bus port (`bus.Gap`). Gaps with the same cause share one
problem. Each problem gives the nodes, the address and bus port, what was observed and where, the most likely
cause, and the next step.
"""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.addresses import BUS_OFFSET, Endpoint, is_loopback_address
from clusterboot.base.command_lines import UP, config_set_lines
from clusterboot.base.wording import (
    MAX_NAMES_SHOWN,
    count_of,
    inflect,
    it_or_them,
    join_few,
    join_words,
    with_verb,
)
from clusterboot.core.diagnosis.bus import (
    BusView,
    Evidence,
    Gap,
    GapKind,
    bus_problem,
    nodes_of,
    peers_of,
)
from clusterboot.core.nodes.addressing import ANNOUNCE_IP, ANNOUNCE_PORT, needs_port_with_host, setting_name
from clusterboot.errors import Lasting, Problem

_CLEAREST_FIRST: tuple[GapKind, ...] = ("handshake", "noaddr", "fail", "fail?", "down", "one-sided", "met")


def open_ports_step(bus: BusView) -> str:
    """Return the advice for any blocked link. It covers all nodes, because one block may hide another."""
    if len(bus.ports) == 1:
        ports = f"port (TCP {bus.ports[0]})"
    elif len(bus.ports) <= MAX_NAMES_SHOWN:
        ports = f"ports (TCP {join_words([str(port) for port in bus.ports])})"
    else:
        ports = f"ports (TCP {bus.ports[0]} to {bus.ports[-1]})"
    return f"open the bus {ports} between all nodes, in both directions"


def _firewall_hint(bus: BusView, evidence: Evidence) -> str:
    return f"{open_ports_step(bus)}; {evidence.rerun}"


def unreachable_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for bus ports that the same set of nodes cannot reach."""
    peers = peers_of(gaps)
    nodes = nodes_of(gaps)
    # The problem is about the unreachable peer, so its `node` is a gap's peer, and its `peer` is the dialer.
    only_dialer = nodes[0] if len(nodes) == 1 else None
    symptom = symptom_text(gaps, evidence)
    if is_handshake_stuck(gaps, evidence):
        message = (
            f"{join_few(nodes)} and {join_few(peers)} never finish their handshake on the cluster bus at "
            f"{_join_addresses(gaps)}: {symptom}. Most likely something else is answering there."
        )
        addresses = join_words([str(address) for address in _addresses(gaps)])
        advice = f"check that {addresses} leads directly to {join_words(peers)}"
        hint = f"{advice} and not to a proxy, and check the logs on both sides; {evidence.rerun}"
        return bus_problem("handshake-stuck", message, node=peers[0], peer=only_dialer, hint=hint)
    ports = "its bus port" if len(peers) == 1 else "their bus ports"
    message = (
        f"{cannot_reach_phrase(bus, gaps)} {join_few(peers)} on {ports} {_join_addresses(gaps)}"
        f"{_bus_port_note(bus, gaps)}: {symptom}{probe_note(gaps, evidence)}."
    )
    hint = _firewall_hint(bus, evidence)
    return bus_problem("bus-unreachable", message, node=peers[0], peer=only_dialer, hint=hint)


def both_ways_problem(bus: BusView, first: Gap, second: Gap, evidence: Evidence) -> Problem:
    """Return the problem for two nodes that cannot reach each other."""
    # Reverse the gaps, so that the addresses are in the same order as the names in the message. A gap holds
    # the address of its peer, so `second` holds the address of `first.node`.
    gaps = [second, first]
    both = f"{first.node} and {second.node}"
    symptom = ", and ".join(symptom_text([gap], evidence, peer=gap.peer) for gap in (first, second))
    symptom += probe_note(gaps, evidence)
    message = f"{both} cannot reach each other on their bus ports {_join_addresses(gaps)}: {symptom}."
    hint = _firewall_hint(bus, evidence)
    return bus_problem("bus-unreachable", message, node=first.node, peer=second.node, hint=hint)


def cut_off_problem(
    bus: BusView, isolated: Sequence[str], gaps: Sequence[Gap], evidence: Evidence
) -> Problem:
    """Return the problem for the nodes in `isolated`, which are cut off in both directions.

    `gaps` are the gaps from the other nodes to the isolated nodes.
    """
    names = join_few(isolated)
    message = (
        f"{names} {inflect('is', isolated)} cut off from all other nodes on the cluster bus, in both "
        f"directions: {symptom_text(gaps, evidence)}, and {names} {inflect('sees', isolated)} no other node"
        f"{probe_note(gaps, evidence)}."
    )
    return bus_problem("bus-cut-off", message, isolated[0], hint=_firewall_hint(bus, evidence))


def outgoing_blocked_problem(bus: BusView, name: str, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for a node that cannot reach any peer, although those peers are reachable."""
    symptom = f"{symptom_text(gaps, evidence)}{probe_note(gaps, evidence)}"
    message = f"{name} cannot reach any other node on the cluster bus at {_join_addresses(gaps)}: {symptom}."
    return bus_problem("bus-outgoing-blocked", message, name, hint=_firewall_hint(bus, evidence))


def split_problem(bus: BusView, groups: Sequence[Sequence[str]], evidence: Evidence) -> Problem:
    """Return the problem for groups whose nodes see each other but cannot reach the other groups."""
    parts = "; ".join(f"{join_few(group)} see each other" for group in groups)
    message = (
        f"the cluster bus is split: {parts}. No traffic gets from one group to another (CLUSTER NODES on all "
        "nodes)."
    )
    first = groups[0][0]
    second = groups[1][0]
    return bus_problem("bus-split", message, node=first, peer=second, hint=_firewall_hint(bus, evidence))


def more_gaps_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return one problem for gaps that are too numerous to report individually."""
    pairs = [f"{gap.node} to {gap.peer} ({gap.address})" for gap in gaps]
    more = count_of(len(gaps), "more connection")
    message = f"{more} between nodes {inflect('is', gaps)} blocked on the cluster bus: {join_few(pairs)}."
    hint = _firewall_hint(bus, evidence)
    # The problem is about the node that cannot be reached, which is the gap's peer.
    return bus_problem("bus-unreachable", message, node=gaps[0].peer, peer=gaps[0].node, hint=hint)


def announces_old_address(bus: BusView, gap: Gap) -> bool:
    """Return whether `gap.peer` announces an IP address that works neither for its peers nor for clients."""
    view = bus.views[gap.peer]
    is_misdirected = view.id in bus.views[gap.node].misdirected
    host = gap.address.host
    return is_misdirected and host != view.ip and _can_announce_reached_ip(bus, gap.peer, wrong_host=host)


def old_announcement_problem(bus: BusView, gaps: Sequence[Gap]) -> Problem:
    """Return the problem for nodes that have moved, and still announce their old address."""
    names = peers_of(gaps)
    name, *others = names
    message = (
        f"{name} has {ANNOUNCE_IP} {gaps[0].address.host}, where neither its peers nor clients reach it."
    )
    if others:
        message += f" {with_verb(others, 'has')} the same problem."
    hint = (
        "announce the current address, also in the config file. If it may change again, set it at each start:"
    )
    commands = _announce_reached_ip_lines(bus, names)
    return bus_problem("announced-unreachable", message, name, hint=hint, commands=commands)


def announced_address_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that do not answer at their announced addresses, as happens with NAT."""
    name, *other_peers = peers_of(gaps)
    example = [gap for gap in gaps if gap.peer == name]
    address = example[0].address
    view = bus.views[name]
    node = bus.nodes[name]
    # Omit the usual guess at the cause (`guess=False`), because this problem blames the address instead.
    symptom = symptom_text(example, evidence) + probe_note(example[:1], evidence, guess=False)
    may_announce_ip = view.config.get(ANNOUNCE_IP) != ""  # also true if CONFIG is refused
    if node.announce and node.announce.host == address.host:
        origin = "announced in the topology"
    elif may_announce_ip:
        origin = "that it announces"
    else:
        origin = "that the other nodes have for it"
    message = (
        f"{cannot_reach_phrase(bus, example)} {name} at {address}, the address {origin}, although "
        f"clusterboot reached it at {Endpoint(view.ip, node.port)}: {symptom}."
    )
    if other_peers:
        message += f" {with_verb(other_peers, 'has')} the same problem."
    advice, commands = _announce_advice(bus, gaps)
    hint = f"{advice} (or, if {address.host} is correct, {open_ports_step(bus)}); {evidence.rerun}"
    return bus_problem("announced-unreachable", message, name, hint=hint, commands=commands)


def _announce_advice(bus: BusView, gaps: Sequence[Gap]) -> tuple[str, tuple[str, ...]]:
    """Return advice and commands for the peers of `gaps`, and for unreached nodes with the same mistake."""
    expected = {name: bus.bus_endpoint(name).host for name in bus.unreached_nodes()}
    suspect_hosts = {name: host for name, host in expected.items() if host != bus.views[name].ip}
    suspect_hosts |= {gap.peer: gap.address.host for gap in gaps}
    names = [name for name in bus.names if name in suspect_hosts]
    who = each_node_or_names(bus, names)
    if all(_can_announce_reached_ip(bus, name, suspect_hosts[name]) for name in names):
        commands = _announce_reached_ip_lines(bus, names)
        advice = f"make {who} announce the address that clusterboot used, which must be a fixed one"
        return f"{advice}, also in the config file", commands
    advice = f"set {ANNOUNCE_IP} (and -port, -bus-port) on {who} to a fixed address that all nodes can reach"
    return f"{advice}, and set 'announce' in the topology to match", ()


def _announce_reached_ip_lines(bus: BusView, names: Sequence[str]) -> tuple[str, ...]:
    settings: dict[str, dict[str, object]] = {}
    for name in names:
        view = bus.views[name]
        settings[name] = {ANNOUNCE_IP: view.ip}
        if needs_port_with_host(view):
            settings[name][setting_name(ANNOUNCE_PORT, view)] = view.me.port
    return config_set_lines(settings)


def each_node_or_names(bus: BusView, names: Sequence[str]) -> str:
    """Return the nodes that a hint is about."""
    return "each node" if len(names) == len(bus.names) else join_few(names)


def _can_announce_reached_ip(bus: BusView, name: str, wrong_host: str) -> bool:
    """Whether it is enough for a node to announce the IP at which clusterboot reached it."""
    view = bus.views[name]
    node = bus.nodes[name]
    announced_only_in_config = view.config.get(ANNOUNCE_IP) == wrong_host and node.announce is None
    # Advise announcing a loopback address only if the other nodes use loopback addresses too. Nodes in
    # containers do not.
    others = (other for other in bus.views.values() if other is not view)
    others_use_loopback = all(is_loopback_address(other.me.ip or other.ip) for other in others)
    peers_can_use_ip = others_use_loopback or not is_loopback_address(view.ip)
    return announced_only_in_config and view.me.port == node.port and peers_can_use_ip


def is_former_address(bus: BusView, gap: Gap) -> bool:
    """Return whether `gap.peer` is being dialed at an old address, and this run has sent no MEET to fix that.

    Other nodes keep dialing the last address at which they heard from the peer. The address that the peer
    announces never counts as old. If CONFIG is refused, the announced address is read from the peer's own
    line in CLUSTER NODES.
    """
    if bus.met:
        return False
    if gap.kind == "noaddr":
        return True  # a different node answered at the peer's address
    node = bus.nodes[gap.peer]
    view = bus.views[gap.peer]
    link_is_lost = gap.kind in ("down", "fail?", "fail")
    if not link_is_lost or node.announce is not None:
        return False
    announced_ip = view.config.get(ANNOUNCE_IP, view.me.ip)
    return gap.address.host != announced_ip and gap.address != bus.bus_endpoint(gap.peer)


def moved_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that their peers still dial at an old address."""
    names = peers_of(gaps)
    still_dialed = [gap for gap in gaps if gap.kind != "noaddr"]
    if still_dialed:  # the old addresses are known, so use a message that shows them
        new_addresses = join_reached_addresses(bus, names)
        message = (
            f"{with_verb(names, 'is')} now at {new_addresses}, but the other nodes still try to reach "
            f"{it_or_them(names)} at {_join_addresses(still_dialed)}: {symptom_text(still_dialed, evidence)}."
        )
    else:
        message = f"{with_verb(names, 'has')} changed address: {symptom_text(gaps, evidence)}."
    hint = f"run '{UP}' to give the nodes each other's new addresses"
    step = None
    # Check whether a MEET has already failed to reconnect two moved nodes. A node that changed address must
    # have restarted, and a restart resets its counters. So any MEET in those counters was run after the
    # change, as an attempt to reconnect the node.
    between_moved = (gap for gap in still_dialed if gap.node in names)
    despite_meet = [
        gap for gap in between_moved if gap.node in evidence.ran_meet or gap.peer in evidence.ran_meet
    ]
    if despite_meet:
        message += " A MEET did not help, so the network is most likely down as well."
        example = despite_meet[0]
        step = f"repair the network between {example.node} and {example.peer} (bus ports, both directions)"
    problem = bus_problem("node-moved", message, names[0], lasting=Lasting.UNTIL_UP)
    return problem.with_hint(hint, server_steps=step, commands=(UP,))


def reconnected_problem(gaps: Sequence[Gap]) -> Problem:
    """Return the problem for nodes that failed and have reconnected.

    If such a node owns slots, its peers wait before they clear its fail flag, in case its replica takes over
    (clearNodeFailureIfNeeded).
    """
    names = peers_of(gaps)
    nodes = nodes_of(gaps)
    back = join_few(names)
    message = (
        f"{back} {inflect('has', names)} just come back: {with_verb(nodes, 'has')} reconnected "
        f"but still {inflect('lists', nodes)} {back} as fail (CLUSTER NODES)."
    )
    hint = "wait for this to clear, which takes seconds (at most twice cluster-node-timeout)"
    return bus_problem("node-back", message, names[0], hint=hint, lasting=Lasting.MAY_CLEAR)


def cannot_reach_phrase(bus: BusView, gaps: Sequence[Gap]) -> str:
    """Return "no other node can reach" or "a and b cannot reach". The caller appends the peers."""
    nodes = nodes_of(gaps)
    if len(nodes) > 1:
        other_node_count = len(bus.names) - len(peers_of(gaps))
        if len(nodes) == other_node_count:
            return "no other node can reach"
    return f"{join_few(nodes)} cannot reach"


def join_reached_addresses(bus: BusView, names: Sequence[str]) -> str:
    """Return the addresses at which clusterboot reached the nodes, for a message."""
    addresses = [Endpoint(host=bus.views[name].ip, port=bus.nodes[name].port) for name in names]
    return join_few([str(address) for address in addresses])


def _bus_port_note(bus: BusView, gaps: Sequence[Gap]) -> str:
    """Return a remark if the bus port is not the default."""
    node = bus.nodes[gaps[0].peer]
    port = gaps[0].address.port
    is_port_declared = node.bus_port is not None or node.announce
    has_several_peers = len(peers_of(gaps)) > 1
    if has_several_peers or is_port_declared or port == node.port + BUS_OFFSET:
        return ""
    return f" (it reports {port}, not port + 10000)"


def uses_tls(gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Return whether both ends of all gaps use TLS on the bus."""
    return all(evidence.tls.get(gap.node) and evidence.tls.get(gap.peer) for gap in gaps)


def is_handshake_stuck(gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Return whether the connections are established but the handshakes never finish."""
    handshakes = [gap for gap in gaps if gap.kind == "handshake"]
    return bool(handshakes) and all(is_established(gap, evidence) for gap in handshakes)


def is_established(gap: Gap, evidence: Evidence) -> bool:
    """Return whether CLUSTER LINKS shows an established connection despite the gap."""
    links = evidence.links.get(gap.node, {})
    return links.get(gap.address, False)


def symptom_text(gaps: Sequence[Gap], evidence: Evidence, peer: str = "") -> str:
    """Return the clearest symptom of the gaps, and the command that showed that symptom.

    The text calls the unreachable peers "it" or "them", unless `peer` gives a name to use instead.
    """
    kinds = [gap.kind for gap in gaps]
    kind = min(kinds, key=_CLEAREST_FIRST.index)
    clearest = [gap for gap in gaps if gap.kind == kind]
    nodes = nodes_of(clearest)
    peers = peers_of(clearest)
    names = join_few(nodes)
    target = peer or it_or_them(peers)  # a name, "it" or "them"
    if kind == "handshake":
        # Whether each gap's link is established. Gaps whose node does not report its links are left out.
        link_states = [is_established(gap, evidence) for gap in clearest if gap.node in evidence.links]
        if link_states and not any(link_states):
            return f"CLUSTER LINKS on {names} shows no connection to {target}"
        if link_states and all(link_states):
            return f"{names} can connect to {target} but {inflect('gets', nodes)} no reply (CLUSTER LINKS)"
        return f"{names} {inflect('is', nodes)} stuck in a handshake with {target} (CLUSTER NODES)"
    if kind == "noaddr":
        return f"{names} no longer {inflect('has', nodes)} an address for {target} (CLUSTER NODES)"
    if kind == "down":
        return f"{names} {inflect('has', nodes)} lost the link to {target} (CLUSTER NODES)"
    if kind in ("fail", "fail?"):
        return f"{names} {inflect('lists', nodes)} {target} as {kind} (CLUSTER NODES)"
    does = inflect("does", nodes)
    if kind == "met":
        was = inflect("was", nodes)
        return f"{names} {was} told to meet {target} but {does} not list {target} (CLUSTER NODES)"
    # The only kind left is "one-sided".
    subject = "they" if target == "them" else target
    lists = inflect("lists", peers)
    return f"{subject} {lists} {names}, but {names} {does} not list {target} (CLUSTER NODES on both)"


def probe_note(gaps: Sequence[Gap], evidence: Evidence, *, guess: bool = True) -> str:
    """Return a sentence on whether this machine can connect to the peers. `guess` adds the likely cause.

    The text starts with ". ", which ends the caller's previous sentence. The caller adds the final period.
    """
    addresses = _addresses(gaps)
    outcomes = {evidence.ports.get(address) for address in addresses}
    outcome = outcomes.pop() if len(outcomes) == 1 else None  # None if they differ, or were not probed
    port = "the port" if len(addresses) == 1 else "the ports"
    match outcome:
        case "open":
            result = f"{port} {inflect('accepts', addresses)} connections"
            likely = "there is a firewall or a missing route between the nodes"
            if uses_tls(gaps, evidence):
                likely = f"a node rejects a certificate, or {likely}"
        case "refused":
            result = f"{port} also {inflect('refuses', addresses)} connections"
            likely = f"a firewall is rejecting them, or a container does not publish {port}"
        case "silent":
            result = f"{port} {inflect('does', addresses)} not answer either"
            likely = "a firewall is dropping packets"
        case "unreachable":
            # The host has answered on its client port, so the error does not come from a missing route.
            result = f"{port} cannot be reached either"
            likely = "a firewall is rejecting connections"
        case None:
            return ""
    if guess:
        return f". From this machine, {result}, so most likely {likely}"
    return f". From this machine, {result}"


def _join_addresses(gaps: Sequence[Gap]) -> str:
    return join_few([str(address) for address in _addresses(gaps)])


def _addresses(gaps: Sequence[Gap]) -> list[Endpoint]:
    """Return the addresses that cannot be reached, in order and without duplicates."""
    return list(dict.fromkeys(gap.address for gap in gaps))
