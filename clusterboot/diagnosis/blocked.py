"""Builds the problems that describe gaps on the cluster bus. Pure.

A gap means that one node cannot reach another node's bus port (`bus.Gap`). Gaps with the same cause share one
problem. Each problem gives the nodes, the address and bus port, what was observed and where, the most likely
cause, and the next step.
"""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.addresses import BUS_OFFSET, Endpoint
from clusterboot.base.command_lines import UP
from clusterboot.base.wording import agree, count, it_or_them, join_words, shortened
from clusterboot.diagnosis.bus import BusView, Evidence, Gap, GapKind, bus_problem
from clusterboot.errors import Lasting, Problem

_ORDER: tuple[GapKind, ...] = ("handshake", "noaddr", "fail", "fail?", "down", "one-sided", "met")


def unreached(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for bus ports that the same set of nodes cannot reach."""
    peers, nodes, ends = _peers(gaps), _nodes(gaps), _ends(gaps)
    node = nodes[0] if len(nodes) == 1 else None
    seen = observed(gaps, evidence)
    if stuck(gaps, evidence):
        message = (
            f"{shortened(nodes)} and {shortened(peers)} never finish their handshake on the cluster bus at "
            f"{_places(ends)}: {seen}. Most likely something else is answering there."
        )
        way = f"check that {join_words([str(end) for end in ends])} leads directly to {join_words(peers)}"
        hint = f"{way} and not to a proxy, and check the logs on both sides; {evidence.rerun}"
        return bus_problem("handshake-stuck", message, peers[0], node, hint)
    ports = "its bus port" if len(peers) == 1 else "their bus ports"
    message = (
        f"{cannot_reach(bus, gaps)} {shortened(peers)} on {ports} {_places(ends)}{_odd(bus, gaps)}: "
        f"{seen}{from_here(ends, evidence)}."
    )
    hint = f"open TCP port {_ports(ends)} on {join_words(peers)} to the other nodes; {evidence.rerun}"
    return bus_problem("bus-unreachable", message, peers[0], node, hint)


def each_other(first: Gap, second: Gap, evidence: Evidence) -> Problem:
    """Return the problem for two nodes that cannot reach each other."""
    ends = _ends([second, first])
    both = f"{first.node} and {second.node}"
    seen = f"{observed([first], evidence, first.peer)}, and {observed([second], evidence, second.peer)}"
    seen += from_here(ends, evidence)
    message = f"{both} cannot reach each other on their bus ports {_places(ends)}: {seen}."
    hint = f"open TCP port {_ports(ends)} between {both} in both directions; {evidence.rerun}"
    return bus_problem("bus-unreachable", message, first.node, second.node, hint)


def cut_off(alone: Sequence[str], gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for the nodes in `alone`, which are cut off in both directions.

    `gaps` are those in which other nodes fail to reach them.
    """
    ends = _ends(gaps)
    names = shortened(alone)
    message = (
        f"{names} {agree('is', alone)} cut off from all other nodes on the cluster bus, in both directions: "
        f"{observed(gaps, evidence)}, and {names} {agree('sees', alone)} no other node"
        f"{from_here(ends, evidence)}."
    )
    way = f"open TCP port {_ports(ends)} between {join_words(alone)} and the other nodes"
    return bus_problem("bus-cut-off", message, alone[0], hint=f"{way} in both directions; {evidence.rerun}")


def reaches_none(name: str, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for a node that cannot reach any peer, although others can reach those peers."""
    ends = _ends(gaps)
    seen = f"{observed(gaps, evidence)}{from_here(ends, evidence)}"
    message = f"{name} cannot reach any other node on the cluster bus at {_places(ends)}: {seen}."
    hint = f"allow {name} to connect to TCP port {_ports(ends)} on the other nodes; {evidence.rerun}"
    return bus_problem("bus-outgoing-blocked", message, name, hint=hint)


def split(groups: Sequence[Sequence[str]], evidence: Evidence) -> Problem:
    """Return the problem for groups whose nodes see each other but cannot reach the other groups."""
    parts = "; ".join(f"{shortened(group)} see each other" for group in groups)
    message = (
        f"the cluster bus is split: {parts}. No traffic gets from one group to another (CLUSTER NODES on all "
        "nodes)."
    )
    first, second = groups[0][0], groups[1][0]
    hint = f"open the bus ports between {first} and {second} in both directions; {evidence.rerun}"
    return bus_problem("bus-split", message, first, second, hint)


def many(gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return one problem for gaps that are too numerous to report individually."""
    pairs = [f"{gap.node} to {gap.peer} ({gap.at})" for gap in gaps]
    more = count(len(gaps), "more connection")
    message = f"{more} between nodes {agree('is', gaps)} blocked on the cluster bus: {shortened(pairs)}."
    hint = f"open the bus ports between all nodes in both directions; {evidence.rerun}"
    return bus_problem("bus-unreachable", message, gaps[0].peer, gaps[0].node, hint)


def announced(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for a node that does not answer at its announced address, as happens with NAT."""
    name, at = gaps[0].peer, gaps[0].at
    view, node = bus.views[name], bus.nodes[name]
    # Omit the usual guess at the cause, because here the address is wrong.
    seen = f"{observed(gaps, evidence)}{from_here([at], evidence, guess=False)}"
    by = "that the other nodes have for it"
    if node.announce and node.announce.host == at.host:
        by = "announced in the topology"
    elif view.config.get("cluster-announce-ip") != "":
        by = "that it announces"
    message = (
        f"{cannot_reach(bus, gaps)} {name} at {at}, the address {by}, although clusterboot reached it at "
        f"{Endpoint(view.ip, node.port)}: {seen}."
    )
    announce = f"set cluster-announce-ip (and -port, -bus-port) on {name} to an address its peers can reach"
    hint = f"{announce}, and set 'announce' in the topology to match; {evidence.rerun}"
    return bus_problem("announced-unreachable", message, name, hint=hint)


def at_former_address(bus: BusView, gap: Gap) -> bool:
    """Return whether a node is being dialed at an old address, and this run has sent no MEET to fix that.

    Peers keep dialing the last address at which they heard from the node. The address that the node announces
    never counts as old. If CONFIG is refused, the announced address is read from the node's own line in
    CLUSTER NODES.
    """
    if gap.kind == "noaddr":
        # The noaddr flag means that a different node answered at the peer's address.
        return not bus.met
    node, view = bus.nodes[gap.peer], bus.views[gap.peer]
    known = gap.kind in ("down", "fail?", "fail") and not bus.met
    announced = view.config.get("cluster-announce-ip", view.me.ip)
    elsewhere = gap.at.host != announced and gap.at != bus.endpoint(gap.peer)
    return known and elsewhere and node.announce is None


def moved(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for nodes that their peers still dial at an old address."""
    names = _peers(gaps)
    tried = [gap for gap in gaps if gap.kind != "noaddr"]
    message = f"{shortened(names)} {agree('has', names)} changed address: {observed(gaps, evidence)}."
    if tried:
        before = _places(_ends(tried))
        now = _places([Endpoint(bus.views[name].ip, bus.nodes[name].port) for name in names])
        message = (
            f"{shortened(names)} {agree('is', names)} now at {now}, but the other nodes still try to reach "
            f"{it_or_them(names)} at {before}: {observed(tried, evidence)}."
        )
    hint = f"run '{UP}' to give the nodes each other's new addresses"
    unless = None
    # A node that changed address must have restarted, which resets its counters. So any MEET that it has
    # counted came after the change, as an attempt to reconnect it.
    if told := [gap for gap in tried if gap.node in names and evidence.met & {gap.node, gap.peer}]:
        message = (
            f"{message.removesuffix('.')}. A MEET did not help, so the network is most likely down as well."
        )
        unless = f"repair the network between {told[0].node} and {told[0].peer} (bus ports, both directions)"
    return bus_problem(
        "node-moved", message, names[0], hint=hint, unless=unless, commands=(UP,), lasting=Lasting.FOR_UP
    )


def just_back(gaps: Sequence[Gap]) -> Problem:
    """Return the problem for nodes that failed and have reconnected.

    Peers wait before they clear the fail flag of a node that owns slots, in case its replica takes over
    (clearNodeFailureIfNeeded).
    """
    names, nodes = _peers(gaps), _nodes(gaps)
    back = shortened(names)
    message = (
        f"{back} {agree('has', names)} just come back: {shortened(nodes)} {agree('has', nodes)} reconnected "
        f"but still {agree('lists', nodes)} {back} as fail (CLUSTER NODES)."
    )
    hint = "wait for this to clear, which takes seconds (at most twice cluster-node-timeout)"
    return bus_problem("node-back", message, names[0], hint=hint, lasting=Lasting.MAY_PASS)


def cannot_reach(bus: BusView, gaps: Sequence[Gap]) -> str:
    """Return "no other node can reach" or "a and b cannot reach". The caller appends the peers."""
    nodes = _nodes(gaps)
    all_others = len(nodes) > 1 and len(nodes) == len(bus.names) - len(_peers(gaps))
    return "no other node can reach" if all_others else f"{shortened(nodes)} cannot reach"


def _odd(bus: BusView, gaps: Sequence[Gap]) -> str:
    """Return a remark if the bus port is not the default."""
    node = bus.nodes[gaps[0].peer]
    port = gaps[0].at[1]
    if len(_peers(gaps)) > 1 or node.bus_port is not None or node.announce or port == node.port + BUS_OFFSET:
        return ""
    return f" (it reports {port}, not port + 10000)"


def stuck(gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Return whether the connections are established but the handshakes never finish."""
    shaking = [gap for gap in gaps if gap.kind == "handshake"]
    return bool(shaking) and all(evidence.links.get(gap.node, {}).get(gap.at) is True for gap in shaking)


def observed(gaps: Sequence[Gap], evidence: Evidence, peer: str = "") -> str:
    """Return the clearest symptom of the gaps, and the command that showed it."""
    kind = min((gap.kind for gap in gaps), key=_ORDER.index)
    clearest = [gap for gap in gaps if gap.kind == kind]
    nodes, peers = _nodes(clearest), _peers(clearest)
    names = shortened(nodes)
    peer = peer or (it_or_them(peers))
    if kind == "handshake":
        made = [evidence.links[gap.node].get(gap.at) for gap in clearest if gap.node in evidence.links]
        if made and not any(made):
            return f"CLUSTER LINKS on {names} shows no connection to {peer}"
        if made and all(made):
            return f"{names} can connect to {peer} but {agree('gets', nodes)} no reply (CLUSTER LINKS)"
        return f"{names} {agree('is', nodes)} stuck in a handshake with {peer} (CLUSTER NODES)"
    they = "they" if peer == "them" else peer
    seen = {
        "noaddr": f"{names} no longer {agree('has', nodes)} an address for {peer} (CLUSTER NODES)",
        "down": f"{names} {agree('has', nodes)} lost the link to {peer} (CLUSTER NODES)",
        "one-sided": f"{they} {agree('lists', peers)} {names}, but {names} {agree('does', nodes)} not list "
        f"{peer} (CLUSTER NODES on both)",
        "met": f"{names} {agree('was', nodes)} told to meet {peer} but {agree('does', nodes)} not list "
        f"{peer} (CLUSTER NODES)",
    }
    return seen.get(kind, f"{names} {agree('lists', nodes)} {peer} as {kind} (CLUSTER NODES)")


def from_here(ends: Sequence[Endpoint], evidence: Evidence, *, guess: bool = True) -> str:
    """Return a sentence on whether this machine can connect to `ends`. `guess` adds the most likely cause."""
    outcomes = {evidence.ports.get(end) for end in ends}
    outcome = outcomes.pop() if len(outcomes) == 1 else None
    port = "the port" if len(ends) == 1 else "the ports"
    match outcome:
        case "open":
            seen = f"{port} {agree('accepts', ends)} connections"
            likely = "there is a firewall or a missing route between the nodes"
        case "refused":
            seen = f"{port} also {agree('refuses', ends)} connections"
            likely = "nothing is listening or a firewall is rejecting them"
        case "silent":
            seen, likely = f"{port} {agree('does', ends)} not answer either", "a firewall is dropping packets"
        case "unreachable":
            seen, likely = f"there is no route to {port} either", "the address is wrong or a route is missing"
        case None:
            return ""
    return (
        f". From this machine, {seen}, so most likely {likely}" if guess else f". From this machine, {seen}"
    )


def _places(ends: Sequence[Endpoint]) -> str:
    return shortened([str(end) for end in ends])


def _ports(ends: Sequence[Endpoint]) -> str:
    return join_words(list(dict.fromkeys(str(port) for _, port in ends)))


def _nodes(gaps: Sequence[Gap]) -> list[str]:
    return list(dict.fromkeys(gap.node for gap in gaps))


def _peers(gaps: Sequence[Gap]) -> list[str]:
    return list(dict.fromkeys(gap.peer for gap in gaps))


def _ends(gaps: Sequence[Gap]) -> list[Endpoint]:
    return list(dict.fromkeys(gap.at for gap in gaps))
