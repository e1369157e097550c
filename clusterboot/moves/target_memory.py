"""Checks that targets have enough memory for the incoming keys, both before and during a move."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from clusterboot.base.slots import Slots
from clusterboot.base.wording import megabytes
from clusterboot.errors import NodeFailed, Problem, refusal
from clusterboot.moves.arrival import STATS, Arrival
from clusterboot.nodes.memory import data_size
from clusterboot.nodes.views import View, Views, number
from clusterboot.results import Transfer
from clusterboot.wire.ask import Asker

# Allows for hash tables that grow and for clients that keep writing.
_RESERVE = 1.1


def too_little_memory(transfers: Sequence[Transfer], views: Views) -> list[Problem]:
    """Return a refusal for each target that would exceed its maxmemory."""
    needed: defaultdict[str, float] = defaultdict(float)
    for transfer in transfers:
        step, source = transfer.step, views[transfer.step.node]
        size: float | None = transfer.size
        if size is None:
            share = max(transfer.keys / max(source.keys, 1), len(step.slots) / max(len(source.me.slots), 1))
            # Slots without any keys need no memory.
            size = data_size(source.info) * min(share, 1.0) if source.keys else 0
        needed[step.peer] += _RESERVE * size
    problems = []
    for name, extra in needed.items():
        used, most = (number(views[name].info.get(key, "")) for key in ("used_memory", "maxmemory"))
        if most and used + extra > most:
            would = f"would use about {megabytes(used + extra)} of memory after the move"
            message = f"{name} {would}, but its maxmemory is {megabytes(most)}."
            hint = f"raise maxmemory on {name}, or give it fewer slots ('weight' in the topology)"
            problems.append(refusal("too-little-memory", message, name, hint=hint))
    return problems


@asynccontextmanager
async def no_evictions(fleet: Asker, source: View, target: View, slots: Slots) -> AsyncIterator[None]:
    """Raise NodeFailed if `target` evicts keys while the block copies `slots` to it.

    Sends no queries if the target has no maxmemory. Migration jobs have their own check.
    """
    if not number(target.info.get("maxmemory", "")):
        yield
        return
    arrival = Arrival(source, target, slots)
    arrival.count((await fleet.ask(target.name, STATS))[0])
    yield
    arrival.count((await fleet.ask(target.name, STATS))[0])
    if too_much := arrival.too_much:
        raise NodeFailed(too_much)
