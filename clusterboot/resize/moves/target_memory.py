"""Checks that targets have enough memory for the incoming keys before a move starts."""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.slots import union
from clusterboot.base.wording import megabytes
from clusterboot.core.acceptance import Risk
from clusterboot.core.nodes.memory import data_size, eviction_cost, keys_to_evict, room_needed
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.core.results import PlannedMove
from clusterboot.errors import refusal

# A source, and the bytes of keys that it sends.
_Delivery = tuple[View, float]


def memory_risks(moves: Sequence[PlannedMove], views: Views) -> list[Risk]:
    """Return a risk for each target that would exceed its maxmemory."""
    deliveries = group_pairs((move.step.peer, _delivery(move, views)) for move in moves)
    overfull = [name for name in deliveries if not _has_room(views[name], deliveries[name])]
    moved = union(move.step.slots for move in moves)
    has_staying_source = any(views[move.step.node].me.slots - moved for move in moves)
    can_go_elsewhere = has_staying_source or len(overfull) < len(deliveries)
    return [_risk(views[name], deliveries[name], can_go_elsewhere=can_go_elsewhere) for name in overfull]


def _has_room(target: View, deliveries: Sequence[_Delivery]) -> bool:
    limit = to_int(target.info.get("maxmemory", ""))  # 0 means no limit
    return not limit or _memory_needed(target, deliveries) <= limit


def _memory_needed(target: View, deliveries: Sequence[_Delivery]) -> float:
    used = to_int(target.info.get("used_memory", ""))
    return used + sum(room_needed(size, source, target) for source, size in deliveries)


def _risk(target: View, deliveries: Sequence[_Delivery], *, can_go_elsewhere: bool) -> Risk:
    name = target.name
    used_after = to_int(target.info.get("used_memory", "")) + sum(size for _, size in deliveries)
    needed = max(used_after, _memory_needed(target, deliveries))
    message = f"{name} would use about {megabytes(needed)} of memory after the move, "
    message += f"but its maxmemory is {megabytes(to_int(target.info['maxmemory']))}."
    hint = f"raise maxmemory on {name} and any replicas"
    if can_go_elsewhere:
        hint += ", or give it fewer slots ('weight' in the topology)"
    evicted = keys_to_evict(target, used_after, [(target, data_size(target.info)), *deliveries])
    return Risk(refusal("too-little-memory", message, node=name, hint=hint), eviction_cost(evicted))


def _delivery(move: PlannedMove, views: Views) -> _Delivery:
    source = views[move.step.node]
    return source, _moved_bytes(move, source)


def _moved_bytes(move: PlannedMove, source: View) -> float:
    """Return the size of a move's keys. If it is unknown, estimate it from the source's data size."""
    if move.size is not None:
        return move.size
    if not source.key_count:
        return 0  # slots without any keys need no memory
    share_of_keys = move.keys / source.key_count
    share_of_slots = len(move.step.slots) / max(len(source.me.slots), 1)
    share = max(share_of_keys, share_of_slots)
    return data_size(source.info) * min(share, 1.0)
