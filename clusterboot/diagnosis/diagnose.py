"""Why a cluster is not Ready: from the views of both sides and the evidence to a few sentences. Pure.

Many symptoms of one cause become one problem: every other node misses a node that none reaches. What no cause
explains is shown as the rules of `reasons` say it.
"""

from __future__ import annotations

from itertools import islice

from clusterboot.command_lines import UP
from clusterboot.diagnosis import wrong_address
from clusterboot.diagnosis.bus import BusView, Evidence, bus_problem
from clusterboot.diagnosis.gaps import MAX_ALIKE, explain_gaps
from clusterboot.diagnosis.old_owners import old_owners
from clusterboot.diagnosis.priority import in_order
from clusterboot.diagnosis.reasons import Explained, Findings, symptoms
from clusterboot.diagnosis.replicas import unsynced
from clusterboot.errors import Lasting, Problem
from clusterboot.wording import shortened


def diagnose(bus: BusView, findings: Findings, evidence: Evidence) -> tuple[Problem, ...]:
    """Return every reason why the cluster is not Ready: causes first, without what follows from them."""
    refused = wrong_address.refused(bus, evidence)
    alone = wrong_address.forgetful(bus)
    # Others that were told to forget a node may just be between two drops of it.
    banning = {name for name in evidence.forgot if evidence.ports.get(bus.endpoint(name), "open") == "open"}
    nodes = {problem.node for problem in findings.causes if problem.node}.union(*alone.values())
    pairs = {frozenset((node, peer)) for peer, names in refused.items() for node in banning.union(names)}
    explained = Explained(nodes, pairs)
    gaps = [gap for pair, gap in bus.gaps.items() if not explained(*pair) and pair not in evidence.closed]
    causes = [
        *(wrong_address.forgotten(bus, evidence, *item) for item in islice(refused.items(), MAX_ALIKE)),
        *(wrong_address.left_alone(names, how) for how, names in alone.items()),
        *explain_gaps(bus, gaps, evidence),
    ]
    if not causes and evidence.closed.isdisjoint(bus.gaps):
        causes = _apart(bus)
    # A node that is dropped again and again never ends its first sync.
    behind = unsynced(findings, evidence, bus.nodes.values())
    replicas = (problem for problem in behind if problem.node not in refused)
    causes += [*replicas, *old_owners(findings)]
    return in_order((*findings.causes, *symptoms(findings, explained), *causes))


def _apart(bus: BusView) -> list[Problem]:
    """Groups between which no connection was ever tried: no node has met one of another group."""
    groups = bus.groups()
    if len(groups) < 2:
        return []
    parts = [shortened(group) for group in groups[:MAX_ALIKE]]
    more = f" | and {len(groups) - MAX_ALIKE} more" if len(groups) > MAX_ALIKE else ""
    first, second = groups[0][0], groups[1][0]
    message = f"the nodes are {len(groups)} groups that do not know each other: {' | '.join(parts)}{more}."
    hint = f"run '{UP}': it lets them meet"
    return [bus_problem("not-met", message, first, second, hint, commands=(UP,), lasting=Lasting.FOR_UP)]
