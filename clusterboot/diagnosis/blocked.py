"""Problems about gaps on the cluster bus: one for all gaps that have the same cause. Pure.

Each names the nodes, the address and bus port, what was observed and where, the most likely cause, and what
to do.
"""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.addresses import BUS_OFFSET, Endpoint
from clusterboot.command_lines import UP
from clusterboot.diagnosis.bus import BusView, Evidence, Gap, GapKind, bus_problem
from clusterboot.errors import Lasting, Problem
from clusterboot.wording import agree, count, it_or_them, join_words, shortened

_ORDER: tuple[GapKind, ...] = ("handshake", "noaddr", "fail", "fail?", "down", "one-sided", "met")


def unreached(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Bus ports that the same nodes cannot reach."""
    peers, nodes, ends = _peers(gaps), _nodes(gaps), _ends(gaps)
    node = nodes[0] if len(nodes) == 1 else None
    seen = observed(gaps, evidence)
    if stuck(gaps, evidence):
        message = (
            f"{shortened(nodes)} and {shortened(peers)} never finish their handshake on the cluster bus, "
            f"{_places(ends)}: {seen}: most likely something else answers there."
        )
        way = f"check that {join_words([str(end) for end in ends])} leads to {join_words(peers)} itself"
        hint = f"{way} and not to a proxy, and look at the logs of both; {evidence.rerun}"
        return bus_problem("handshake-stuck", message, peers[0], node, hint)
    ports = "its bus port" if len(peers) == 1 else "their bus ports"
    message = (
        f"{cannot_reach(bus, gaps)} {shortened(peers)} on {ports} {_places(ends)}{_odd(bus, gaps)}: "
        f"{seen}{from_here(ends, evidence)}."
    )
    hint = f"let the other nodes through to TCP port {_ports(ends)} of {join_words(peers)}; {evidence.rerun}"
    return bus_problem("bus-unreachable", message, peers[0], node, hint)


def each_other(first: Gap, second: Gap, evidence: Evidence) -> Problem:
    """Two nodes of which neither reaches the other."""
    ends = _ends([second, first])
    both = f"{first.node} and {second.node}"
    seen = f"{observed([first], evidence, first.peer)}, {observed([second], evidence, second.peer)}"
    seen += from_here(ends, evidence)
    message = f"{both} cannot reach each other on their bus ports {_places(ends)}: {seen}."
    hint = f"let TCP port {_ports(ends)} through between {both}, both ways; {evidence.rerun}"
    return bus_problem("bus-unreachable", message, first.node, second.node, hint)


def cut_off(alone: Sequence[str], gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Nodes that no other node reaches and that reach none; `gaps` are those towards them."""
    ends = _ends(gaps)
    names = shortened(alone)
    message = (
        f"{names} {agree('is', alone)} cut off from all other nodes on the cluster bus, in both directions: "
        f"{observed(gaps, evidence)}, and {names} {agree('sees', alone)} no other node"
        f"{from_here(ends, evidence)}."
    )
    way = f"let TCP port {_ports(ends)} through between {join_words(alone)} and the other nodes"
    return bus_problem("bus-cut-off", message, alone[0], hint=f"{way}, both ways; {evidence.rerun}")


def reaches_none(name: str, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """A node that reaches no other, while others do."""
    ends = _ends(gaps)
    seen = f"{observed(gaps, evidence)}{from_here(ends, evidence)}"
    message = f"{name} can reach no other node on the cluster bus, {_places(ends)}: {seen}."
    hint = f"allow {name} to connect to TCP port {_ports(ends)} of the other nodes; {evidence.rerun}"
    return bus_problem("bus-outgoing-blocked", message, name, hint=hint)


def split(groups: Sequence[Sequence[str]], evidence: Evidence) -> Problem:
    """Groups of nodes that see each other, with nothing between the groups."""
    parts = "; ".join(f"{shortened(group)} see each other" for group in groups)
    message = (
        f"the nodes are split on the cluster bus: {parts}; nothing passes between them (CLUSTER NODES of "
        "all)."
    )
    first, second = groups[0][0], groups[1][0]
    hint = f"let the bus ports through between {first} and {second}, both ways; {evidence.rerun}"
    return bus_problem("bus-split", message, first, second, hint)


def many(gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Too many gaps to name one by one."""
    pairs = [f"{gap.node} to {gap.peer} ({gap.at})" for gap in gaps]
    more = count(len(gaps), "more connection")
    message = f"{more} between nodes {agree('is', gaps)} blocked on the cluster bus: {shortened(pairs)}."
    hint = f"let the bus ports through between all nodes, both ways; {evidence.rerun}"
    return bus_problem("bus-unreachable", message, gaps[0].peer, gaps[0].node, hint)


def announced(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """A node that others try at an announced address where it does not answer, as with NAT."""
    name, at = gaps[0].peer, gaps[0].at
    view, node = bus.views[name], bus.nodes[name]
    # Without the usual likely cause: here the address is wrong.
    seen = f"{observed(gaps, evidence)}{from_here([at], evidence, guess=False)}"
    by = "that the others have for it"
    if node.announce and node.announce.host == at.host:
        by = "that the topology announces"
    elif view.config.get("cluster-announce-ip") != "":
        by = "that it announces"
    message = (
        f"{cannot_reach(bus, gaps)} {name} at {at}, the address {by}; clusterboot reached it at "
        f"{Endpoint(view.ip, node.port)}: {seen}."
    )
    announce = f"set cluster-announce-ip (and -port, -bus-port) on {name} to what the other nodes can reach"
    hint = f"{announce}, and 'announce' in the topology to the same; {evidence.rerun}"
    return bus_problem("announced-unreachable", message, name, hint=hint)


def at_former_address(bus: BusView, gap: Gap) -> bool:
    """Return whether a node is tried at a former address, and this run has sent no MEET to correct it.

    The others keep the last address at which they heard of it. What it announces is no former address; where
    CONFIG is refused, its own line has that.
    """
    if gap.kind == "noaddr":
        # Another node has answered there.
        return not bus.met
    node, view = bus.nodes[gap.peer], bus.views[gap.peer]
    known = gap.kind in ("down", "fail?", "fail") and not bus.met
    announced = view.config.get("cluster-announce-ip", view.me.ip)
    elsewhere = gap.at.host != announced and gap.at != bus.endpoint(gap.peer)
    return known and elsewhere and node.announce is None


def moved(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Nodes that the others try at their former addresses."""
    names = _peers(gaps)
    tried = [gap for gap in gaps if gap.kind != "noaddr"]
    message = f"{shortened(names)} {agree('has', names)} another address now: {observed(gaps, evidence)}."
    if tried:
        before = _places(_ends(tried))
        now = _places([Endpoint(bus.views[name].ip, bus.nodes[name].port) for name in names])
        message = (
            f"{shortened(names)} cannot be reached at {before}, which the other nodes still have for "
            f"{it_or_them(names)}: {agree('it', names)} {agree('is', names)} at {now} now; "
            f"{observed(tried, evidence)}."
        )
    hint = f"run '{UP}': it tells the nodes each other's new addresses"
    unless = None
    # A node that has moved has restarted, so its MEETs were an attempt to correct this.
    if told := [gap for gap in tried if gap.node in names and evidence.met & {gap.node, gap.peer}]:
        message = (
            f"{message.removesuffix('.')}; a MEET has not helped, so most likely the network is cut too."
        )
        unless = f"repair the network between {told[0].node} and {told[0].peer}: the bus ports, both ways"
    return bus_problem(
        "node-moved", message, names[0], hint=hint, unless=unless, commands=(UP,), lasting=Lasting.FOR_UP
    )


def just_back(gaps: Sequence[Gap]) -> Problem:
    """Nodes that have failed and are connected again.

    For a primary with slots the others wait, in case a replica takes over (clearNodeFailureIfNeeded).
    """
    names, nodes = _peers(gaps), _nodes(gaps)
    back = shortened(names)
    message = (
        f"{shortened(nodes)} still {agree('lists', nodes)} {back} as fail, and {agree('is', nodes)} "
        f"connected again (CLUSTER NODES): {back} {agree('has', names)} just come back."
    )
    hint = "wait: this passes within seconds, at the latest after twice cluster-node-timeout"
    return bus_problem("node-back", message, names[0], hint=hint, lasting=Lasting.MAY_PASS)


def cannot_reach(bus: BusView, gaps: Sequence[Gap]) -> str:
    """Return "no other node can reach" or "a and b cannot reach", without the peers of `gaps`."""
    nodes = _nodes(gaps)
    all_others = len(nodes) > 1 and len(nodes) == len(bus.names) - len(_peers(gaps))
    return "no other node can reach" if all_others else f"{shortened(nodes)} cannot reach"


def _odd(bus: BusView, gaps: Sequence[Gap]) -> str:
    """A remark on a bus port other than the default."""
    node = bus.nodes[gaps[0].peer]
    port = gaps[0].at[1]
    if len(_peers(gaps)) > 1 or node.bus_port is not None or node.announce or port == node.port + BUS_OFFSET:
        return ""
    return f" ({port} as it reports itself, not port + 10000)"


def stuck(gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Return whether connections stand and only the handshake does not end."""
    shaking = [gap for gap in gaps if gap.kind == "handshake"]
    return bool(shaking) and all(evidence.links.get(gap.node, {}).get(gap.at) is True for gap in shaking)


def observed(gaps: Sequence[Gap], evidence: Evidence, peer: str = "") -> str:
    """Return the clearest sign of the gaps, and where it was seen."""
    kind = min((gap.kind for gap in gaps), key=_ORDER.index)
    clearest = [gap for gap in gaps if gap.kind == kind]
    nodes, peers = _nodes(clearest), _peers(clearest)
    names = shortened(nodes)
    peer = peer or (it_or_them(peers))
    if kind == "handshake":
        made = [evidence.links[gap.node].get(gap.at) for gap in clearest if gap.node in evidence.links]
        if made and not any(made):
            return f"{names} {agree('gets', nodes)} no connection to {peer} (CLUSTER LINKS)"
        if made and all(made):
            return f"{names} {agree('gets', nodes)} a connection to {peer} but no answer (CLUSTER LINKS)"
        return f"{names} {agree('has', nodes)} a handshake with {peer} that does not end (CLUSTER NODES)"
    they = "they" if peer == "them" else peer
    seen = {
        "noaddr": f"{names} {agree('has', nodes)} no address for {peer} any more (CLUSTER NODES)",
        "down": f"{names} {agree('has', nodes)} lost the link to {peer} (CLUSTER NODES)",
        "one-sided": f"{they} {agree('lists', peers)} {names}, but {names} {agree('does', nodes)} not list "
        f"{peer} (CLUSTER NODES of both)",
        "met": f"{names} {agree('was', nodes)} told to meet {peer} and {agree('does', nodes)} not list "
        f"{peer} (CLUSTER NODES)",
    }
    return seen.get(kind, f"{names} {agree('lists', nodes)} {peer} as {kind} (CLUSTER NODES)")


def from_here(ends: Sequence[Endpoint], evidence: Evidence, *, guess: bool = True) -> str:
    """Return the outcome of a connection from this machine; with `guess` also what it most likely means."""
    outcomes = {evidence.ports.get(end) for end in ends}
    outcome = outcomes.pop() if len(outcomes) == 1 else None
    port = agree("it", ends)
    match outcome:
        case "open":
            seen = f"{port} {agree('takes', ends)} connections"
            likely = "a firewall or a missing route between the nodes themselves"
        case "refused":
            seen = f"{port} {agree('refuses', ends)} connections too"
            likely = "nothing listens there, or a firewall rejects them"
        case "silent":
            seen, likely = f"{port} {agree('does', ends)} not answer either", "a firewall drops the packets"
        case "unreachable":
            seen, likely = f"there is no route to {port} either", "a wrong address or a missing route"
        case None:
            return ""
    return f"; from here {seen}: most likely {likely}" if guess else f"; from here {seen}"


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
