"""Checks that targets have enough memory for the incoming keys before a move starts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from clusterboot.base.wording import megabytes
from clusterboot.core.nodes.memory import data_size
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.results import PlannedMove
from clusterboot.errors import Problem, refusal

# The size of the incoming keys is multiplied by this, because hash tables grow and clients keep writing.
_HEADROOM_FACTOR = 1.1


def memory_refusals(moves: Sequence[PlannedMove], views: Views) -> list[Problem]:
    """Return a refusal for each target that would exceed its maxmemory."""
    incoming_bytes: defaultdict[str, float] = defaultdict(float)
    for move in moves:
        target = move.step.peer
        incoming_bytes[target] += _HEADROOM_FACTOR * _moved_bytes(move, source=views[move.step.node])
    problems = []
    for name, incoming in incoming_bytes.items():
        used = to_int(views[name].info.get("used_memory", ""))
        limit = to_int(views[name].info.get("maxmemory", ""))  # 0 means no limit
        if limit and used + incoming > limit:
            message = f"{name} would use about {megabytes(used + incoming)} of memory after the move, "
            message += f"but its maxmemory is {megabytes(limit)}."
            hint = f"raise maxmemory on {name}, or give it fewer slots ('weight' in the topology)"
            problems.append(refusal("too-little-memory", message, node=name, hint=hint))
    return problems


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
