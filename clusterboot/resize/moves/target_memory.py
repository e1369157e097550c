"""Checks that targets have enough memory for the incoming keys before a move starts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from clusterboot.base.wording import megabytes
from clusterboot.core.nodes.memory import data_size
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.core.results import PlannedMove
from clusterboot.errors import Problem, refusal

# Allows for hash tables that grow and for clients that keep writing.
_HEADROOM_FACTOR = 1.1


def memory_refusals(moves: Sequence[PlannedMove], views: Views) -> list[Problem]:
    """Return a refusal for each target that would exceed its maxmemory."""
    needed: defaultdict[str, float] = defaultdict(float)
    for move in moves:
        step, source = move.step, views[move.step.node]
        size: float | None = move.size
        if size is None:
            share = max(move.keys / max(source.key_count, 1), len(step.slots) / max(len(source.me.slots), 1))
            # Slots without any keys need no memory.
            size = data_size(source.info) * min(share, 1.0) if source.key_count else 0
        needed[step.peer] += _HEADROOM_FACTOR * size
    problems = []
    for name, extra in needed.items():
        used, limit = (to_int(views[name].info.get(key, "")) for key in ("used_memory", "maxmemory"))
        if limit and used + extra > limit:
            usage = f"would use about {megabytes(used + extra)} of memory after the move"
            message = f"{name} {usage}, but its maxmemory is {megabytes(limit)}."
            hint = f"raise maxmemory on {name}, or give it fewer slots ('weight' in the topology)"
            problems.append(refusal("too-little-memory", message, name, hint=hint))
    return problems
