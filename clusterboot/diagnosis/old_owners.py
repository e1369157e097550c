"""Nodes that still take a lost member for the owner of slots that another node serves. Pure.

A replica cannot forget its primary. Once it follows the successor, it still keeps the slots with the lost
member if that has the higher epoch (clusterUpdateSlotsConfigWith). `up` forgets it only in a Ready cluster.
"""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.command_lines import call
from clusterboot.diagnosis.reasons import Findings
from clusterboot.errors import Problem, not_ready
from clusterboot.nodes.views import grouped
from clusterboot.wording import agree, clause, join_words


def old_owners(findings: Findings) -> Iterator[Problem]:
    """Yield a problem for each member that is only to be forgotten, and is listed with served slots."""
    views, members = findings.there, findings.judge.names
    listers = grouped(
        (peer.id, name)
        for name, health in findings.verdict.nodes.items()
        if health.stale and name in views
        for peer in views[name].peers
        # Any other id outside the topology is a stranger, which may have keys and come back.
        if peer.id not in members and peer.id not in health.strangers
        if peer.slots and not (peer.seen or peer.slots - views.served or views[name].me.primary == peer.id)
    )
    for lost_id, names in listers.items():
        yield not_ready(
            "old-slot-owner",
            f"{clause(names, 'lists')} a lost node (id {lost_id}) as the owner of slots that another node "
            "serves now (CLUSTER NODES).",
            names[0],
            hint=f"let {join_words(names)} forget the lost node; {agree('it keeps its', names)} keys:",
            commands=(call(names, f"CLUSTER FORGET {lost_id}"),),
            replaces=frozenset({"state-fail", *(("roles-disagree", name) for name in names)}),
        )
