"""Decides whether a node that has come back from its restart with a new ID may rejoin its shard. Pure.

A node without a volume loses its nodes.conf at every restart. It had only a copy of its primary's keys, so it
can start over as a new replica. But a node whose disk has failed to mount looks the same.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.command_lines import REBALANCE, STATUS
from clusterboot.base.wording import count_of, inflect, join_few
from clusterboot.core.nodes.data_files import Persistence
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.placement import place_nodes
from clusterboot.errors import Problem, node_problem
from clusterboot.topology import Topology


class Rejoin(NamedTuple):
    """The primary that each empty node will replicate, and the IDs that all nodes will forget."""

    primary_of: Mapping[str, str]
    old_ids: frozenset[str]


def may_persist(disk: Persistence) -> bool:
    """Whether a node has an AOF or save points, or does not say."""
    return disk.has_aof or disk.needs_bgsave or disk.hides_persistence


def new_id_problems(
    names: Sequence[str], before: Views, after: Views, persistent: Collection[str]
) -> Iterator[Problem]:
    """Yield the reasons why these nodes, which have new IDs, must not rejoin.

    `persistent` has the nodes whose disks should have outlived the restart.
    """
    member_ids = {*before.name_by_id, *after.name_by_id}
    for name in names:
        obstacle = _why_not_empty(after[name], member_ids) or _why_no_primary(before[name], before, after)
        if obstacle:
            message = f"{name} came back with a new ID, and {obstacle}."
            hint = f"check that it runs with its own data directory, and follow '{STATUS}'"
            yield node_problem("restarted-empty", message, name, hint=hint)
            return
    old_ids = [before[name].id for name in names]
    if former_primaries := [name for name in names if not before[name].me.is_replica]:
        name = former_primaries[0]
        message = f"{name} lost its cluster-config-file and came back as a new node with a new ID."
        hint = f"{_retire_step(old_ids)}; make sure that every node's data directory survives a restart"
        yield node_problem("restarted-empty", message, name, hint=hint)
    elif without_disks := [name for name in names if name in persistent]:
        yield missing_disk_problem(without_disks, old_ids)


def missing_disk_problem(names: Sequence[str], old_ids: Collection[str]) -> Problem:
    """Return the problem of empty nodes whose disks may only be unmounted."""
    message = f"{join_few(names)} came back without {inflect('its', names)} ID and data."
    hint = (
        "if the disk is not mounted, mount it and restart the server. If disks never outlive a restart, "
        f"add --ephemeral-disks before '--'. If the disk is lost, {_retire_step(old_ids)}"
    )
    return node_problem("restarted-empty", message, names[0], hint=hint)


def _retire_step(old_ids: Collection[str]) -> str:
    quoted = ", ".join(f'"{old_id}"' for old_id in sorted(old_ids))
    return f"add 'retire: [{quoted}]' to the topology and run '{REBALANCE}'"


def _why_not_empty(view: View, member_ids: Collection[str]) -> str | None:
    # It may already know members, because Valkey nodes meet any server at the address of a missing peer.
    if any(peer.id not in member_ids and not peer.handshake for peer in view.peers):
        return "knows nodes of another cluster"
    if view.key_count:
        return f"has {count_of(view.key_count, 'key')}"
    if view.me.slots:
        return "claims slots"
    return None


def _why_no_primary(replica: View, before: Views, after: Views) -> str | None:
    if not replica.me.is_replica:
        return None
    primary = before.primary_of(replica)
    current = after[primary.name]
    if current.run_id != primary.run_id or not _is_serving(current):
        return f"its primary {primary.name} has failed"
    return None


def _is_serving(view: View) -> bool:
    return view.state_ok and not view.me.is_replica


def is_gone(node_id: str, views: Views) -> bool:
    """Whether no node is in contact with this ID or believes that it owns slots."""
    return not any(line.healthy or line.slots for line in views.lines_about(node_id).values())


def unfinished_rejoin(topology: Topology, views: Views, restarted: Collection[str]) -> Rejoin | None:
    """Return what an interrupted run had yet to do for nodes with new IDs. That run has `restarted` nodes.

    Old IDs are forgotten last, so they show that work is left. Returns None unless each of them was a replica
    of a healthy primary, and a restarted node can have replaced it.
    """
    vacancies = []  # the primary of each old ID
    for old_id, lines in views.outside_lines.items():
        primary_id = next((line.primary_id for line in lines.values() if line.primary_id), "")
        primary = views.name_by_id.get(primary_id)
        if primary is None or not _is_serving(views[primary]) or not is_gone(old_id, views):
            return None
        vacancies.append(primary)
    slotless_by_design = {node.name for node in topology.nodes if node.slots is not None and not node.slots}
    empty = []
    for view in views.primaries:
        if view.name in restarted and view.name not in slotless_by_design and not view.me.slots:
            empty.append(view.name)
    if not vacancies or len(empty) > len(vacancies) or any(views[name].key_count for name in empty):
        return None
    # The interrupted run may have filled some vacancies. Their shards have more nodes, so they come last.
    vacancies.sort(key=lambda primary: len(views.shard_of(views[primary])))
    for primary in vacancies[len(empty) :]:
        replicas = views.shard_of(views[primary]) - {primary}
        if replicas.isdisjoint(restarted):
            return None
    primary_of = _fill_vacancies(empty, vacancies[: len(empty)], topology, views)
    return Rejoin(primary_of, frozenset(views.outside_lines))


def _fill_vacancies(
    names: Sequence[str], vacancies: Sequence[str], topology: Topology, views: Views
) -> dict[str, str]:
    """Give each node one of the primaries in `vacancies`, if possible that of its shard in the topology.

    Servers drop the address of an ID once another ID answers there, so they cannot say which node had it.
    """
    places = place_nodes(topology).places
    listed_shard = {name: place.primary or name for name, place in places.items()}
    remaining = list(vacancies)
    primary_of = {}
    for name in names:
        matching = [primary for primary in remaining if listed_shard[primary] == listed_shard[name]]
        if matching:
            primary_of[name] = matching[0]
            remaining.remove(matching[0])
    unmatched = [name for name in names if name not in primary_of]
    return primary_of | dict(zip(unmatched, remaining, strict=True))
