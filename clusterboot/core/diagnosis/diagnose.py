"""Explains in a few problems why a cluster is not Ready, using the views and further evidence. Pure.

Symptoms with a common cause become one problem. For example, an unreachable node is reported once, although
every other node fails to see it. Symptoms without a known cause are reported by the rules in `reasons`.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

from clusterboot.base.command_lines import UP
from clusterboot.base.wording import join_few
from clusterboot.core.diagnosis import wrong_address
from clusterboot.core.diagnosis.bus import BusView, Evidence, bus_problem
from clusterboot.core.diagnosis.gaps import MAX_PER_KIND, explain_gaps
from clusterboot.core.diagnosis.old_owners import old_owner_problems
from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.core.diagnosis.reasons import Explained, Findings, find_symptoms
from clusterboot.core.diagnosis.replicas import sync_problems
from clusterboot.errors import Lasting, Problem


def diagnose(bus: BusView, findings: Findings, evidence: Evidence) -> tuple[Problem, ...]:
    """Return every reason why the cluster is not Ready, causes first, omitting their consequences."""
    banned = wrong_address.banned_nodes(bus, evidence)
    reset_by_cause = wrong_address.reset_nodes(bus)
    explained_nodes = {problem.node for problem in findings.causes if problem.node}
    for names in reset_by_cause.values():
        explained_nodes.update(names)
    is_explained = Explained(nodes=explained_nodes, pairs=_banned_pairs(bus, evidence, banned))
    lasting_gaps = (gap for pair, gap in bus.gaps.items() if pair not in evidence.healed)
    gaps = [gap for gap in lasting_gaps if not is_explained(gap.node, gap.peer)]
    shown_bans = islice(banned.items(), MAX_PER_KIND)
    # `causes` has what this function finds. The causes that were already known are in `findings.causes`.
    causes = [
        wrong_address.forgotten_problem(bus, evidence, forgotten, known_to_ban)
        for forgotten, known_to_ban in shown_bans
    ]
    causes += [wrong_address.reset_problem(names, cause) for cause, names in reset_by_cause.items()]
    causes += explain_gaps(bus, gaps, evidence)
    some_gap_healed = any(pair in bus.gaps for pair in evidence.healed)
    # Separate groups may be due to a cause above or to a temporary gap. Otherwise, blame a missing MEET.
    if not causes and not some_gap_healed:
        causes = _not_met_problems(bus)
    # Do not report a forgotten replica as out of sync, because that is only a consequence. Its peers keep
    # dropping it, so it cannot finish its first sync.
    out_of_sync_problems = sync_problems(findings, evidence, bus.nodes.values())
    causes += [problem for problem in out_of_sync_problems if problem.node not in banned]
    causes += old_owner_problems(findings)
    symptoms = find_symptoms(findings, explained=is_explained)
    return prioritize((*findings.causes, *symptoms, *causes))


def _banned_pairs(bus: BusView, evidence: Evidence, banned: Mapping[str, list[str]]) -> set[frozenset[str]]:
    """Return the pairs of nodes that have no link because of a ban. `banned` is the result of `banned_nodes`.

    After CLUSTER FORGET, a node bans the forgotten node for a while.
    """
    # Assume that every node that ran CLUSTER FORGET bans the forgotten node. Even a node that lists the
    # forgotten node right now may be about to drop it again. But skip a node whose own bus port was probed
    # and is not open.
    assumed_to_ban = set()
    for name in evidence.ran_forget:
        probe = evidence.ports.get(bus.bus_endpoint(name))
        may_be_reachable = probe is None or probe == "open"  # None if the port was not probed
        if may_be_reachable:
            assumed_to_ban.add(name)
    pairs = set()
    for forgotten, known_to_ban in banned.items():
        for node in assumed_to_ban.union(known_to_ban):
            pairs.add(frozenset((node, forgotten)))
    return pairs


def _not_met_problems(bus: BusView) -> list[Problem]:
    """Report the groups of nodes, if there are several because no MEET has ever connected them."""
    groups = bus.groups()
    if len(groups) < 2:
        return []
    parts = [join_few(group) for group in groups[:MAX_PER_KIND]]
    if len(groups) > MAX_PER_KIND:
        parts.append(f"and {len(groups) - MAX_PER_KIND} more")
    first = groups[0][0]
    second = groups[1][0]
    message = f"the nodes form {len(groups)} groups that do not know each other: {' | '.join(parts)}."
    hint = f"run '{UP}' to join them"
    problem = bus_problem(
        "not-met", message, node=first, peer=second, hint=hint, commands=(UP,), lasting=Lasting.UNTIL_UP
    )
    return [problem]
