"""Finds nodes that still list a lost member as the owner of slots that another node serves. Pure.

A replica cannot forget its own primary. When that primary is lost, the replica starts replicating the node
that took over. But if the lost primary has the higher epoch, the replica still lists it as the owner of the
slots (clusterUpdateSlotsConfigWith). `up` does not fix this, because it removes a lost member only once the
cluster is Ready.
"""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import inflect, join_words, with_verb
from clusterboot.core.diagnosis.reasons import Findings
from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import Problem, not_ready


def old_owner_problems(findings: Findings) -> Iterator[Problem]:
    """Yield a problem for each lost member that is still listed with slots that another node serves."""
    views, members = findings.usable_views, findings.judge.names
    reporters = group_pairs(
        (peer.id, name)
        for name, health in findings.verdict.nodes.items()
        if health.stale and name in views
        for peer in views[name].peers
        # Consider only members that are waiting to be forgotten. Any other ID outside the topology is an
        # unlisted node, which may have keys and may come back.
        if peer.id not in members and peer.id not in health.unlisted
        if peer.slots
        and not (peer.healthy or peer.slots - views.served_slots or views[name].me.primary_id == peer.id)
    )
    for lost_id, names in reporters.items():
        yield not_ready(
            "old-slot-owner",
            f"{with_verb(names, 'lists')} a lost node (ID {lost_id}) as the owner of slots that another node "
            "now serves (CLUSTER NODES).",
            names[0],
            hint=f"make {join_words(names)} forget the lost node ({inflect('it keeps its', names)} keys):",
            commands=(call_line(names, f"CLUSTER FORGET {lost_id}"),),
            hides=frozenset({"state-fail", *(("roles-disagree", name) for name in names)}),
        )
