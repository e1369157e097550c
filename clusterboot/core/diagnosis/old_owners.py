"""Finds nodes that still list a lost member as the owner of slots that another node serves. Pure.

A replica cannot forget its own primary. When that primary is lost, the replica starts replicating the node
that took over. But if the lost primary has the higher epoch, the replica still lists the lost primary as the
owner of the slots (clusterUpdateSlotsConfigWith). `up` does not fix this, because `up` removes a lost member
only once the cluster is Ready.
"""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import inflect, join_words, with_verb
from clusterboot.core.diagnosis.reasons import Findings
from clusterboot.errors import Problem, not_ready


def old_owner_problems(findings: Findings) -> Iterator[Problem]:
    """Yield a problem for each lost member that is still listed with slots that another node serves."""
    for lost_id, names in _reporters_by_lost_id(findings).items():
        # `hides` takes both codes and (code, node) pairs. A pair hides that code only for that node.
        symptoms = {("roles-disagree", name) for name in names}
        yield not_ready(
            "old-slot-owner",
            f"{with_verb(names, 'lists')} a lost node (ID {lost_id}) as the owner of slots that another node "
            "now serves (CLUSTER NODES).",
            node=names[0],
            hint=f"make {join_words(names)} forget the lost node ({inflect('it keeps its', names)} keys):",
            commands=(call_line(names, f"CLUSTER FORGET {lost_id}"),),
            hides=frozenset({"state-fail", *symptoms}),
        )


def _reporters_by_lost_id(findings: Findings) -> dict[str, list[str]]:
    """Return, for each lost member's ID, the nodes that should be told to forget that member.

    Such a node lists the lost member as the owner of slots, although other nodes serve all of those slots.
    """
    views = findings.usable_views
    topology_ids = findings.judge.names.keys()
    reporters: dict[str, list[str]] = {}
    for name, health in findings.verdict.nodes.items():
        if not health.stale or name not in views:
            continue
        view = views[name]
        for peer in view.peers:
            if peer.id in topology_ids:
                continue
            if peer.id in health.unlisted:
                continue  # an unlisted node may have keys and may come back
            # Any other peer is a member that is waiting to be forgotten.
            is_lost_owner = peer.slots and not peer.healthy
            if not is_lost_owner:
                continue
            others_serve_all_slots = not (peer.slots - views.served_slots)
            can_forget = view.me.primary_id != peer.id  # a replica cannot forget its own primary
            if others_serve_all_slots and can_forget:
                reporters.setdefault(peer.id, []).append(name)
    return reporters
