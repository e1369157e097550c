"""Explains in a few problems why a cluster is not Ready, using the views and further evidence. Pure.

Symptoms with a common cause become one problem. For example, an unreachable node is reported once, although
every other node fails to see it. Symptoms without a known cause are reported by the rules in `reasons`.
"""

from __future__ import annotations

from itertools import islice

from clusterboot.base.command_lines import UP
from clusterboot.base.wording import shortened
from clusterboot.diagnosis import wrong_address
from clusterboot.diagnosis.bus import BusView, Evidence, bus_problem
from clusterboot.diagnosis.gaps import MAX_ALIKE, explain_gaps
from clusterboot.diagnosis.old_owners import old_owners
from clusterboot.diagnosis.priority import in_order
from clusterboot.diagnosis.reasons import Explained, Findings, symptoms
from clusterboot.diagnosis.replicas import unsynced
from clusterboot.errors import Lasting, Problem


def diagnose(bus: BusView, findings: Findings, evidence: Evidence) -> tuple[Problem, ...]:
    """Return every reason why the cluster is not Ready, causes first, omitting their consequences."""
    refused = wrong_address.refused(bus, evidence)
    alone = wrong_address.forgetful(bus)
    # Any node that ran CLUSTER FORGET may be rejecting the forgotten node. Even if it lists that node right
    # now, it may be about to drop it again.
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
    # Do not report a forgotten replica as out of sync. Its peers keep dropping it, so it cannot finish its
    # first sync.
    behind = unsynced(findings, evidence, bus.nodes.values())
    replicas = (problem for problem in behind if problem.node not in refused)
    causes += [*replicas, *old_owners(findings)]
    return in_order((*findings.causes, *symptoms(findings, explained), *causes))


def _apart(bus: BusView) -> list[Problem]:
    """Report groups that never tried to connect, because no node has met a node of another group."""
    groups = bus.groups()
    if len(groups) < 2:
        return []
    parts = [shortened(group) for group in groups[:MAX_ALIKE]]
    more = f" | and {len(groups) - MAX_ALIKE} more" if len(groups) > MAX_ALIKE else ""
    first, second = groups[0][0], groups[1][0]
    message = f"the nodes form {len(groups)} groups that do not know each other: {' | '.join(parts)}{more}."
    hint = f"run '{UP}' to join them"
    return [bus_problem("not-met", message, first, second, hint, commands=(UP,), lasting=Lasting.FOR_UP)]
