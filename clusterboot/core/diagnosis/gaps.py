"""Finds the causes of gaps on the cluster bus, with one rule for each cause. Pure.

Each rule receives the gaps that earlier rules left unexplained, and yields problems along with the gaps that
they explain. The broadest causes come first, so that a network split is reported once rather than per link.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from clusterboot.base.addresses import is_loopback_address
from clusterboot.core.diagnosis import bus_tls, certificates, gap_problems, loopback, wrong_address
from clusterboot.core.diagnosis.bus import BusView, Evidence, Gap, gaps_by_peer, peers_of
from clusterboot.core.nodes.ports import bus_has_tls
from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import Problem

_MAX_GAPS = 2000  # maximum number of gaps that are passed to `_FALLBACK_RULES`
MAX_PER_KIND = 5  # maximum number of problems of one kind that are reported individually

Explanation = tuple[Problem, Iterable[Gap]]
Rule = Callable[[BusView, Sequence[Gap], Evidence], Iterator[Explanation]]


def explain_gaps(bus: BusView, gaps: Iterable[Gap], evidence: Evidence) -> list[Problem]:
    """Return one problem for each cause of `gaps`, broadest cause first."""
    position = {name: index for index, name in enumerate(bus.names)}
    ordered = sorted(gaps, key=lambda gap: (position[gap.peer], position[gap.node]))
    problems, unexplained = _apply_rules(_RULES, bus, ordered, evidence)
    # Limit the gaps that the fallback rules receive. A sample is enough to show the cause.
    fallback_problems, _ = _apply_rules(_FALLBACK_RULES, bus, unexplained[:_MAX_GAPS], evidence)
    return problems + fallback_problems


def _apply_rules(
    rules: Iterable[Rule], bus: BusView, gaps: list[Gap], evidence: Evidence
) -> tuple[list[Problem], list[Gap]]:
    """Apply `rules` in order. Return their problems, and the gaps that are still unexplained."""
    problems: list[Problem] = []
    unexplained = gaps
    for rule in rules:
        explained: set[Gap] = set()
        for problem, group in rule(bus, unexplained, evidence):
            problems.append(problem)
            explained.update(group)
        unexplained = [gap for gap in unexplained if gap not in explained]
    return problems, unexplained


def _just_reconnected(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    # Rely on CLUSTER LINKS, because CLUSTER NODES shows a link as connected while it is still being dialed.
    failed = (gap for gap in gaps if gap.kind == "fail")
    if reconnected := [gap for gap in failed if gap_problems.is_established(gap, evidence)]:
        yield gap_problems.reconnected_problem(reconnected), reconnected


def _tls_on_one_side(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    tls = evidence.tls
    known = (gap for gap in gaps if gap.node in tls and gap.peer in tls)
    if mixed := [gap for gap in known if tls[gap.node] != tls[gap.peer]]:
        yield bus_tls.mixed_tls_problem(bus, mixed, evidence), mixed


def _old_bus_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    # The problem names every node that still listens on its old port, even if no gap leads to that node.
    # Links to such a node may work briefly after a MEET.
    ports = bus_tls.old_ports(bus, evidence)
    if explained := [gap for gap in gaps if gap.peer in ports]:
        yield bus_tls.old_port_problem(bus, ports, evidence), explained


def _server_only_certificate(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    server_only = {name for name in certificates.server_only_nodes(evidence) if bus_has_tls(bus.views[name])}
    if rejected := [gap for gap in gaps if gap.node in server_only]:
        yield certificates.server_only_problem(evidence), rejected


def _untrusted_certificate(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    if failing := [gap for gap in gaps if certificates.may_be_distrust(bus, gap, evidence)]:
        yield certificates.distrust_problem(bus, failing, evidence), failing


def _wrong_bus_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    wrong: list[Gap] = []
    for group in gaps_by_peer(gaps).values():
        if wrong_address.has_wrong_bus_port(bus, group, evidence):
            wrong += group
    if wrong:
        yield wrong_address.wrong_bus_port_problem(bus, wrong, evidence), wrong


def _separate_loopbacks(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    if failed := loopback.failed_loopback_meets(bus, gaps, evidence):
        yield loopback.loopback_problem(bus, failed[0], evidence), failed


def _only_bus_ports_are_closed(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> bool:
    """Whether this machine reaches a peer's client port at its announced address, but not its bus port.

    That address is then right. One such peer stands for all, because only a sample of them is probed.
    """
    for gap in gaps:
        client_port_answers = evidence.ports.get(bus.client_endpoint(gap)) == "open"
        bus_port_is_closed = evidence.ports.get(gap.address, "open") != "open"
        # A probe of a loopback address says nothing about what another node finds there.
        if client_port_answers and bus_port_is_closed and not is_loopback_address(gap.address.host):
            return True
    return False


def _mapped_ports(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    mapped = [gap for gap in gaps if wrong_address.is_port_mapped(bus, gap)]
    if mapped and not _only_bus_ports_are_closed(bus, mapped, evidence):
        yield wrong_address.mapped_port_problem(bus, mapped, evidence), mapped


def _other_source_address(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    if elsewhere := [gap for gap in gaps if wrong_address.unexpected_sources(bus, gap, evidence)]:
        peers = {gap.peer for gap in elsewhere}
        # The problem explains every gap to or from these peers. It also explains the ambiguous gaps: a wrong
        # source address may be their cause, and the hint sets cluster-announce-ip on all nodes.
        unclear = {gap for gap in gaps if wrong_address.is_ambiguous(bus, gap, evidence)}
        involved = {gap for gap in gaps if gap.node in peers or gap.peer in peers}
        explained = unclear | involved
        yield wrong_address.source_address_problem(bus, elsewhere, evidence), explained


def _former_address(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    moved: list[Gap] = []
    for group in gaps_by_peer(gaps).values():
        if all(gap_problems.is_former_address(bus, gap) for gap in group):
            moved += group
    if moved:
        yield gap_problems.moved_problem(bus, moved, evidence), moved


def _announced_old_address(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    if outdated := [gap for gap in gaps if gap_problems.announces_old_address(bus, gap)]:
        peers = set(peers_of(outdated))
        explained = [gap for gap in gaps if gap.peer in peers]
        yield gap_problems.old_announcement_problem(bus, outdated), explained


def _announced_address(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    elsewhere: list[Gap] = []
    for name, group in gaps_by_peer(gaps).items():
        is_dialed_at_other_host = all(gap.address.host != bus.views[name].ip for gap in group)
        works_for_others = bus.is_seen(name) and group[0].address == bus.bus_endpoint(name)
        if is_dialed_at_other_host and not works_for_others:
            elsewhere += group
    if elsewhere and not _only_bus_ports_are_closed(bus, elsewhere, evidence):
        peers = set(peers_of(elsewhere))
        explained = [gap for gap in gaps if gap.node in peers or gap.peer in peers]
        yield gap_problems.announced_address_problem(bus, elsewhere, evidence), explained


def _network_split(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    """Explain gaps in both directions between two or more groups of at least two nodes each."""
    groups = [group for group in bus.groups() if len(group) > 1]
    group_number = {}  # by node
    for number, group in enumerate(groups):
        for name in group:
            group_number[name] = number
    grouped = (gap for gap in gaps if gap.node in group_number and gap.peer in group_number)
    across = [gap for gap in grouped if group_number[gap.node] != group_number[gap.peer]]
    directions = {(group_number[gap.node], group_number[gap.peer]) for gap in across}
    blocked_both_ways = all((there, here) in directions for here, there in directions)
    if across and blocked_both_ways:
        yield gap_problems.split_problem(bus, groups, evidence), across


def _cut_off_nodes(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    """Explain nodes that see no peer and that no peer sees. Three or more such nodes share one problem."""
    if len(bus.names) < 3:  # with only two nodes, neither is more cut off than the other
        return
    dialing = {gap.node for gap in gaps}
    unreached = {gap.peer for gap in gaps}
    suspects = [name for name in bus.names if name in dialing]
    # A suspect must also have a gap that leads to it. Skip this test if gaps were omitted, because that gap
    # may be among them.
    if not bus.capped:
        suspects = [name for name in suspects if name in unreached]
    isolated = [name for name in suspects if not bus.peers_seen_by(name) and not bus.is_seen(name)]
    if len(isolated) >= 3:
        names_per_problem = [isolated]
    else:
        names_per_problem = [[name] for name in isolated]
    for names in names_per_problem:
        explained = [gap for gap in gaps if gap.node in names or gap.peer in names]
        incoming = [gap for gap in explained if gap.peer in names]
        if incoming:  # otherwise nothing shows that this direction is blocked too
            yield gap_problems.cut_off_problem(bus, names, incoming, evidence), explained


def _outgoing_blocked(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    outgoing = group_pairs((gap.node, gap) for gap in gaps)
    for name in bus.names:
        group = outgoing.get(name, [])
        peers_are_up = all(
            evidence.ports.get(gap.address) == "open" or bus.is_seen(gap.peer) for gap in group
        )
        misses_several_peers = len(group) > 1
        if misses_several_peers and peers_are_up and not bus.peers_seen_by(name):
            yield gap_problems.outgoing_blocked_problem(bus, name, group, evidence), group


def _blocked_both_ways(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    gap_by_pair = {(gap.node, gap.peer): gap for gap in gaps}
    for gap in gaps:
        reverse = gap_by_pair.get((gap.peer, gap.node))
        if reverse is not None and not gap_problems.is_handshake_stuck([gap, reverse], evidence):
            del gap_by_pair[gap.node, gap.peer]  # so that `reverse` does not report the same pair again
            # The gaps are sorted by peer, so the node of `reverse` comes first in the topology.
            problem = gap_problems.both_ways_problem(bus, first=reverse, second=gap, evidence=evidence)
            yield problem, [gap, reverse]


def _ambiguous_gaps(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    unclear = (gap for gap in gaps if wrong_address.is_ambiguous(bus, gap, evidence))
    for group in gaps_by_peer(unclear).values():
        yield wrong_address.ambiguous_gap_problem(bus, group, evidence), group


def _unreachable_peers(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    """Explain all remaining gaps. Peers share a problem if the same nodes fail to reach them in the same way.

    After `MAX_PER_KIND` problems, one last problem covers the rest of the gaps.
    """

    def signature(group: Sequence[Gap]) -> tuple[str | None, ...]:
        who = gap_problems.cannot_reach_phrase(bus, group)
        symptom = gap_problems.symptom_text(group, evidence)
        probe = evidence.ports.get(group[0].address)
        return who, symptom, probe

    similar: dict[tuple[str | None, ...], list[Gap]] = {}
    for group in gaps_by_peer(gaps).values():
        similar.setdefault(signature(group), []).extend(group)
    groups = list(similar.values())
    for group in groups[:MAX_PER_KIND]:
        yield gap_problems.unreachable_problem(bus, group, evidence), group
    more: list[Gap] = []
    for group in groups[MAX_PER_KIND:]:
        more += group
    if more:
        yield gap_problems.more_gaps_problem(bus, more, evidence), more


_RULES: tuple[Rule, ...] = (
    _tls_on_one_side,
    # Must precede `_just_reconnected`. After a MEET, a node on its old port has a link until the next ping,
    # so it could be mistaken for a node that has just come back.
    _old_bus_port,
    _server_only_certificate,
    _just_reconnected,
    _wrong_bus_port,
    # Must precede the next two, whose commands would make the nodes announce the loopback address.
    _separate_loopbacks,
    _mapped_ports,
    _other_source_address,
    _former_address,
    _announced_old_address,
    _announced_address,
    _untrusted_certificate,
    _network_split,
    _cut_off_nodes,
)
_FALLBACK_RULES: tuple[Rule, ...] = (
    _outgoing_blocked,
    _blocked_both_ways,
    _ambiguous_gaps,
    _unreachable_peers,
)
