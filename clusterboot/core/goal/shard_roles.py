"""Chooses the primary of each named shard in a live cluster, so that failovers are kept. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from clusterboot.base.slots import NO_SLOTS
from clusterboot.core.goal.stages import FRESH
from clusterboot.core.nodes.versions import RdbFormats
from clusterboot.core.plan.named_shards import fresh_shard_primaries, possible_primaries, with_shard_roles
from clusterboot.core.plan.placement import Places, declared_role, primary_count
from clusterboot.topology import Node, Topology


def with_live_shard_roles(topology: Topology, current: Places, formats: RdbFormats) -> Topology:
    """Return the topology with roles for its named shards, as close to the `current` places as possible."""
    shards = topology.named_shards
    if not shards:
        return topology
    planned = fresh_shard_primaries(topology, formats)
    best = {}
    for shard, members in shards.items():
        best[shard] = _best_member(members, current, planned[shard], barred=topology.barred)
    led_by_members = _with_primaries(topology, current, best, outsiders=())
    # A node without a `shard` may have joined a named shard as a replica, and then been elected. It stays
    # the primary, unless the topology needs it for a shard of its own.
    if _needs_split(topology, current):
        return led_by_members
    outsiders = [node for node in topology.without_leaving.nodes if _may_lead_any_shard(node)]
    led_by_any = _with_primaries(topology, current, best, outsiders)
    if primary_count(led_by_any.without_leaving) < primary_count(led_by_members.without_leaving):
        return led_by_members
    return led_by_any


def _with_primaries(
    topology: Topology, current: Places, best: Mapping[str, Node], outsiders: Sequence[Node]
) -> Topology:
    """Return the topology with roles. Usually, a shard's `best` member becomes its primary."""
    shards = topology.named_shards
    outsider_by_name = {node.name: node for node in outsiders}
    # The live primaries that keep their shards, so that no named shard can take these over.
    claimed = {node.name for node in best.values()}
    for node in topology.without_leaving.nodes:
        if node.shard is None and declared_role(node) != "replica" and node.name not in outsider_by_name:
            claimed.add(node.name)
    primary_by_shard = dict(best)
    for shard, member in best.items():
        live_primary = current.get(member.name, FRESH).primary
        if live_primary is None or member.role == "primary":
            continue
        if live_primary in claimed:
            # This shard has to start empty. A node that is not a replica gives up no keys for that.
            eligible = possible_primaries(shards[shard])
            empty = [node for node in eligible if not current.get(node.name, FRESH).primary]
            primary_by_shard[shard] = empty[0] if empty else member
        elif live_primary in outsider_by_name:
            primary_by_shard[shard] = outsider_by_name[live_primary]
        claimed.add(live_primary)
    return with_shard_roles(topology, primary_by_shard)


def _needs_split(topology: Topology, current: Places) -> bool:
    """Whether the key `primaries` asks for more shards than the live primaries and new nodes can lead."""
    live_count = sum(1 for place in current.values() if place.role == "primary")
    new_count = sum(1 for node in topology.nodes if node.shard is None and node.name not in current)
    return topology.primaries is not None and topology.primaries > live_count + new_count


def _may_lead_any_shard(node: Node) -> bool:
    return node.shard is None and node.slots is None and declared_role(node) != "replica"


def _best_member(members: Sequence[Node], current: Places, planned: Node, barred: frozenset[str]) -> Node:
    """Return the node of a named shard that can be its primary with the fewest changes."""
    placed = [node for node in possible_primaries(members) if node.name in current]
    if not placed:
        return planned
    # The nodes may be in several live shards, if a replica has migrated or the file has been edited.
    live_primary = {}
    for node in members:
        if node.name in current:
            live_primary[node.name] = current[node.name].primary or node.name
    member_counts = Counter(live_primary.values())

    def merits(node: Node) -> tuple[int, ...]:
        primary = live_primary[node.name]
        live_slots = current[primary].slots
        return (
            bool(current[node.name].slots),  # it serves slots
            len(live_slots & (node.slots or NO_SLOTS)),  # its live shard has the slots of the named shard
            member_counts[primary],
            len(live_slots),
            primary == node.name,
            node.name not in barred,
            node == planned,
        )

    return max(placed, key=merits)
