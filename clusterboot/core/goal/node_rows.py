"""Turns views into the table of nodes that `up` and `status` return. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from clusterboot.base.slots import NO_SLOTS
from clusterboot.core.diagnosis.verdict import Verdict
from clusterboot.core.nodes.memory import memory_and_limit
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.nodes.waiting_replicas import has_syncs_on_hold
from clusterboot.core.nodes.writes import takes_no_writes
from clusterboot.core.plan.placement import Place
from clusterboot.core.results import NodeRow
from clusterboot.topology import Node, Topology


def node_rows(
    topology: Topology, views: Views, verdict: Verdict, ids: Mapping[str, str]
) -> tuple[NodeRow, ...]:
    """Return a row for each node in the topology, based on what the nodes report about themselves."""
    name_by_id = {node_id: name for name, node_id in ids.items()}
    unseen_by: dict[str, list[str]] = {}
    for name, health in verdict.nodes.items():
        for peer in health.unseen:
            unseen_by.setdefault(peer, []).append(name)

    def row(node: Node) -> NodeRow:
        view = views.get(node.name)
        if view is None:
            return NodeRow(
                name=node.name,
                address=node.address,
                id=None,
                role=None,
                primary=None,
                slots=NO_SLOTS,
                state="away",
                last_place=_last_place(ids.get(node.name, ""), views, name_by_id),
            )
        me = view.me
        used, limit = memory_and_limit(view)
        primary = None
        if me.primary_id:
            primary = name_by_id.get(me.primary_id, me.primary_id)  # use the ID if the primary has no name
        health = verdict.nodes.get(node.name)
        return NodeRow(
            name=node.name,
            address=node.address,
            id=view.id,
            role="replica" if me.is_replica else "primary",
            primary=primary,
            slots=me.slots,
            version=f"{view.kind} {view.version}",
            state="ok" if view.state_ok else "fail",
            unseen=() if health is None else health.unseen,
            unseen_by=tuple(unseen_by.get(node.name, ())),
            ip=view.ip or None,
            keys=None if view.hides_info else view.key_count,
            memory=used,
            maxmemory=limit,
            trouble=_trouble(view, views),
        )

    return tuple(row(node) for node in topology.nodes)


def _trouble(view: View, views: Views) -> str | None:
    """Return why a node does not do its job, although its cluster_state may be ok."""
    if view.me.is_replica and not view.writable:
        return "cannot save"
    if takes_no_writes(view):
        return "no writes"
    if not view.me.is_replica or view.in_sync:
        return None
    primary = views.primary_of(view)
    is_held = primary is not view and has_syncs_on_hold(primary) and not view.is_receiving_sync
    return "sync on hold" if is_held else "not in sync"


def _last_place(node_id: str, views: Views, name_by_id: Mapping[str, str]) -> Place | None:
    """Return the place that other nodes list for a node that is away, or None if no node knows it."""
    lines = views.lines_about(node_id).values()
    if not lines:
        return None
    line = max(lines, key=lambda line: line.epoch)
    if line.is_replica:
        primary_id = line.primary_id or ""
        return Place("replica", name_by_id.get(primary_id, primary_id) or None)
    slots = line.slots - views.served_slots
    if slots:
        return Place("primary", slots=slots)
    return Place("primary", primary=_successor(line, views))


def _successor(replaced: Peer, views: Views) -> str | None:
    """Return the node that has taken over from a primary, or None if the signs of that are unclear."""
    elected_since = [
        view for view in views.primaries if view.me.epoch > replaced.epoch and was_promoted(view)
    ]
    if not elected_since:
        return None
    # Its shard is one node short now.
    sizes = {view.name: len(views.shard_of(view)) for view in elected_since}
    smallest = [name for name, size in sizes.items() if size == min(sizes.values())]
    return smallest[0] if len(smallest) == 1 else None
