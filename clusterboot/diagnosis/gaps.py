"""Finds the causes of gaps on the cluster bus, with one rule for each cause. Pure.

Each rule receives the gaps that earlier rules left unexplained, and yields problems along with the gaps that
they explain. The broadest causes come first, so that a network split is reported once rather than per link.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from clusterboot.diagnosis import blocked, bus_tls, wrong_address
from clusterboot.diagnosis.bus import BusView, Evidence, Gap, by_peer
from clusterboot.errors import Problem
from clusterboot.nodes.views import grouped

_MAX_GAPS = 2000  # maximum number of gaps that are explained individually
MAX_ALIKE = 5  # maximum number of problems of one kind; the rest are merged into one

Explanation = tuple[Problem, Iterable[Gap]]
Rule = Callable[[BusView, Sequence[Gap], Evidence], Iterator[Explanation]]


def explain_gaps(bus: BusView, gaps: Iterable[Gap], evidence: Evidence) -> list[Problem]:
    """Return one problem for each cause of `gaps`, broadest cause first."""
    place = {name: index for index, name in enumerate(bus.names)}
    unexplained = sorted(gaps, key=lambda gap: (place[gap.peer], place[gap.node]))
    problems: list[Problem] = []
    for rules in (_RULES, _RULES_FOR_SINGLE_NODES):
        for rule in rules:
            explained: set[Gap] = set()
            for problem, its_gaps in rule(bus, unexplained, evidence):
                problems.append(problem)
                explained.update(its_gaps)
            unexplained = [gap for gap in unexplained if gap not in explained]
        del unexplained[_MAX_GAPS:]  # the first of the remaining gaps are enough to show the cause
    return problems


def _just_back(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    # Rely on CLUSTER LINKS, because CLUSTER NODES shows a link as connected while it is still being dialed.
    standing = (gap for gap in gaps if evidence.links.get(gap.node, {}).get(gap.at))
    if returned := [gap for gap in standing if gap.kind == "fail"]:
        yield blocked.just_back(returned), returned


def _tls_on_one_side(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    tls = evidence.tls
    known = (gap for gap in gaps if gap.node in tls and gap.peer in tls)
    if mixed := [gap for gap in known if tls[gap.node] != tls[gap.peer]]:
        yield bus_tls.tls_differs(bus, mixed, evidence), mixed


def _old_bus_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    # The problem names every node that is on its old port, even a node without a gap, because links to such
    # a node may work briefly after a MEET.
    ports = bus_tls.old_ports(bus, evidence)
    if about := [gap for gap in gaps if gap.peer in ports]:
        yield bus_tls.still_on_old_port(bus, ports, evidence), about


def _wrong_bus_port(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    for missed in by_peer(gaps).values():
        if wrong_address.wrong_port(bus, missed, evidence):
            yield wrong_address.other_port(bus, missed, evidence), missed


def _published_ports(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    if published := [gap for gap in gaps if wrong_address.published(bus, gap)]:
        yield wrong_address.own_port(bus, published, evidence), published


def _other_source_address(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    if elsewhere := [gap for gap in gaps if wrong_address.sources(bus, gap, evidence)]:
        peers = {gap.peer for gap in elsewhere}
        # The hint sets cluster-announce-ip on all nodes, so it also covers gaps where this cause is
        # possible but not certain.
        unclear = {gap for gap in gaps if wrong_address.unclear(bus, gap, evidence)}
        about = unclear.union(gap for gap in gaps if peers & {gap.node, gap.peer})
        yield wrong_address.from_elsewhere(bus, elsewhere, evidence), about


def _former_address(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    peers = by_peer(gaps).values()
    former = [missed for missed in peers if all(blocked.at_former_address(bus, gap) for gap in missed)]
    if moved := [gap for missed in former for gap in missed]:
        yield blocked.moved(bus, moved, evidence), moved


def _announced_address(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    for name, missed in by_peer(gaps).items():
        if all(gap.at.host != bus.views[name].ip for gap in missed):
            about = [gap for gap in gaps if name in (gap.node, gap.peer)]
            yield blocked.announced(bus, missed, evidence), about


def _split(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    """Explain gaps in both directions between two or more groups of at least two nodes each."""
    groups = [group for group in bus.groups() if len(group) > 1]
    side = {name: index for index, group in enumerate(groups) for name in group}
    inside = (gap for gap in gaps if gap.node in side and gap.peer in side)
    across = [gap for gap in inside if side[gap.node] != side[gap.peer]]
    ways = {(side[gap.node], side[gap.peer]) for gap in across}
    if across and all((there, here) in ways for here, there in ways):
        yield blocked.split(groups, evidence), across


def _cut_off(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    """Explain nodes that see no peer and that no peer sees. Three or more such nodes share one problem."""
    if len(bus.names) < 3:
        return
    trying, missed = {gap.node for gap in gaps}, {gap.peer for gap in gaps}
    alone = [name for name in bus.names if name in trying and (name in missed or bus.capped)]
    alone = [name for name in alone if not bus.sees(name) and not bus.seen(name)]
    for names in [[name] for name in alone] if len(alone) < 3 else [alone]:
        about = [gap for gap in gaps if gap.node in names or gap.peer in names]
        yield blocked.cut_off(names, [gap for gap in about if gap.peer in names], evidence), about


def _reaches_no_other(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    outgoing = grouped((gap.node, gap) for gap in gaps)
    for name in bus.names:
        missed = outgoing.get(name, [])
        others_do = all(evidence.ports.get(gap.at) == "open" or bus.seen(gap.peer) for gap in missed)
        if len(missed) > 1 and others_do and not bus.sees(name):
            yield blocked.reaches_none(name, missed, evidence), missed


def _both_ways(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    ways = {(gap.node, gap.peer): gap for gap in gaps}
    for gap in gaps:
        back = ways.get((gap.peer, gap.node))
        if back is not None and not blocked.stuck([gap, back], evidence):
            del ways[gap.node, gap.peer]  # so that `back` does not report the same pair again
            yield blocked.each_other(back, gap, evidence), [gap, back]


def _unclear(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    unclear = (gap for gap in gaps if wrong_address.unclear(bus, gap, evidence))
    for missed in by_peer(unclear).values():
        yield wrong_address.perhaps_from_elsewhere(bus, missed, evidence), missed


def _unreached(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Iterator[Explanation]:
    """Yield one problem per set of peers that the same nodes fail to reach in the same way, up to a limit."""

    def way(missed: Sequence[Gap]) -> tuple[str | None, ...]:
        shown = blocked.cannot_reach(bus, missed), blocked.observed(missed, evidence)
        return *shown, evidence.ports.get(missed[0].at)

    alike = grouped((way(missed), gap) for missed in by_peer(gaps).values() for gap in missed)
    groups = list(alike.values())
    for missed in groups[:MAX_ALIKE]:
        yield blocked.unreached(bus, missed, evidence), missed
    if more := [gap for missed in groups[MAX_ALIKE:] for gap in missed]:
        yield blocked.many(more, evidence), more


_RULES: tuple[Rule, ...] = (
    _tls_on_one_side,
    # Must precede `_just_back`. After a MEET, a node on its old port has a link until the next ping, so it
    # could be mistaken for a node that has just come back.
    _old_bus_port,
    _just_back,
    _wrong_bus_port,
    _published_ports,
    _other_source_address,
    _former_address,
    _announced_address,
    _split,
    _cut_off,
)
_RULES_FOR_SINGLE_NODES: tuple[Rule, ...] = (_reaches_no_other, _both_ways, _unclear, _unreached)
