"""Paces writes so that no primary exceeds its maxmemory, however much the keys grow on arrival.

A primary that evicts keys replies OK to every write, so only INFO shows how full it is. A dump does not say
how much memory its value will need. So keys are sent together only if they fit even in the worst case, and
batches shrink as a primary fills up.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace

from clusterboot.base.wording import megabytes, quoted_key
from clusterboot.core.keys import dumps
from clusterboot.core.nodes.memory import free_memory, memory_and_limit, write_margin
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.views import Views
from clusterboot.data.counts import increase
from clusterboot.data.router import Router
from clusterboot.data.sources.batches import Values
from clusterboot.errors import Kind, NodeFailed, Problem, node_problem
from clusterboot.wire.ask import FAST_POLL_SECONDS, Asker, ask_all, ask_or_raise

# Extra bytes per key. They cover the RESTORE command around the value, or the key's entry in the tables.
_OVERHEAD_BYTES = 150
# The most bytes that one command adds to the replication backlog.
_MAX_BACKLOG_BYTES = 2**20
# A batch fits easily if it needs at most this share of the free memory. The share is so small that all
# batches in flight fit together.
_EASY_SHARE = 1 / 8


class MemoryGuard:
    """Tracks the memory that the batches in flight may need on each primary that has a maxmemory."""

    def __init__(self, fleet: Asker, views: Views, encodings: Mapping[str, int], *, keeps: bool) -> None:
        """Take the target's `encodings`. `keeps` means that the target's existing keys are not replaced."""
        self._compresses_lists = bool(encodings.get("list-compress-depth"))
        self._keeps_existing_keys = keeps
        self.kept = 0  # keys that were not sent, because the target has them
        self._fleet = fleet
        self._views = views
        self._limited_nodes: set[str] = set()
        for name, view in views.items():
            _, maxmemory = memory_and_limit(view)
            if maxmemory:
                self._limited_nodes.add(name)
        self._last_free = {view.name: free_memory(view) for view in views.primaries}
        self._in_flight_bytes: Counter[str] = Counter()
        self._exclusive_turn = asyncio.Lock()  # held by a batch that does not fit along with others

    async def write(self, target: Router, values: Values, send: Callable[[Values], Awaitable[None]]) -> None:
        """Call `send` with the values, in parts if necessary. Raises NodeFailed if a primary is full."""
        if not self._limited_nodes:
            await send(values)
            return
        needed = self._rough_bound(target, values)
        if not needed:  # the rough bound does not easily fit, or no receiver has a maxmemory
            needed = self._worst_case(target, values)
        if await self._try_sending_with_others(values, needed, send):
            return
        async with self._exclusive_turn:
            # The counter drops the nodes that reach 0, so it is empty once no batch is in flight.
            while self._in_flight_bytes:  # noqa: ASYNC110 - any of several batches may be the last
                await asyncio.sleep(FAST_POLL_SECONDS)
            await self._write_in_parts(target, values, send)

    async def _try_sending_with_others(
        self, values: Values, needed: Counter[str], send: Callable[[Values], Awaitable[None]]
    ) -> bool:
        """Send the values if their `needed` bytes fit beside the batches in flight. Return True if sent."""
        if self._exclusive_turn.locked():
            return False
        self._in_flight_bytes += needed
        try:
            # Copy the totals before asking for INFO. A batch that ends during the query is subtracted from
            # the totals, but the reply may not include its memory yet.
            in_flight = self._in_flight_bytes.copy()
            free = await self._free_memory(needed.keys())
            fits = all(in_flight[name] <= free[name] for name in needed)
            if fits:
                await send(values)
            return fits
        finally:
            self._in_flight_bytes -= needed

    async def _write_in_parts(
        self, target: Router, values: Values, send: Callable[[Values], Awaitable[None]]
    ) -> None:
        """Send as many values at a time as fit. No other batch may be in flight."""
        while values.keys:
            limited_receivers = self._worst_case(target, values).keys()
            free = await self._free_memory(limited_receivers)
            count = await self._count_fitting(target, values, free)
            await send(values.between(0, count))  # with a count of 0, this writes no key
            if count == 0:  # the target keeps its own key, so skip the first value
                self.kept += 1
                values = values.between(1, len(values.keys))
            else:
                values = values.between(count, len(values.keys))

    def _rough_bound(self, target: Router, values: Values) -> Counter[str]:
        """Return an upper bound for `_worst_case` that is much cheaper to compute.

        The result is empty if that bound does not fit easily.
        """
        key_bytes = sum(map(len, values.keys)) + len(values.keys) * _OVERHEAD_BYTES
        dump_bytes = sum(map(len, values.dumps))
        command_bytes = key_bytes + dump_bytes
        stored_bytes = key_bytes + dumps.MAX_COMPRESSION * dump_bytes
        size = 2 * command_bytes + stored_bytes  # as in `_worst_case`
        if size > _EASY_SHARE * min(self._last_free.values()):
            return Counter()
        owners = target.owners
        receivers = {owners[slot] for slot in values.slots}
        return Counter({name: size for name in self._limited_nodes if name in receivers})

    def _worst_case(self, target: Router, values: Values) -> Counter[str]:
        """Return the most bytes that the values may need on each receiver that has a maxmemory."""
        sizes = dict.fromkeys(self._views, 0)
        owners = target.owners
        for slot, key, dump in zip(values.slots, values.keys, values.dumps, strict=True):
            key_bytes = len(key) + _OVERHEAD_BYTES
            command_bytes = key_bytes + len(dump)
            stored_bytes = key_bytes + dumps.max_memory(dump)
            # The node holds the command, a copy in its replication backlog, and the value.
            sizes[owners[slot]] += 2 * command_bytes + stored_bytes
        return Counter({name: sizes[name] for name in self._limited_nodes if sizes[name]})

    async def _count_fitting(self, target: Router, values: Values, free: dict[str, float]) -> int:
        """Return how many values, from the first one on, can be sent together.

        If the first value may not fit, and the target keeps its own key of that name anyway, return 0.
        Raises NodeFailed if the first value has to be written and does not fit.
        """
        count = len(values.keys)
        while count:
            needed = self._worst_case(target, values.between(0, count))
            if all(size <= free[name] for name, size in needed.items()):
                return count
            count //= 2
        # In the worst case, not even the first key fits. So estimate that key's memory more exactly.
        first = values.between(0, 1)
        name = target.owners[first.slots[0]]
        dump = first.dumps[0]
        if self._keeps_existing_keys:
            missing_count = await target.count_missing(first.slots, first.keys)
            if missing_count == 0:
                return 0
        command_bytes = len(dump) + _OVERHEAD_BYTES
        value_bytes = dumps.expanded_memory(dump, compresses_lists=self._compresses_lists)
        backlog_bytes = min(command_bytes, _MAX_BACKLOG_BYTES)
        if command_bytes + value_bytes + backlog_bytes > free[name]:
            if dumps.has_estimate(dump):
                raise NodeFailed(full_problem(name))
            message = (
                f"{name} may have too little memory for the key {quoted_key(first.keys[0])}, whose type "
            )
            message += f"clusterboot does not know; it allows {megabytes(value_bytes)} for it."
            raise NodeFailed(full_problem(name)._replace(message=message))
        return 1

    async def _free_memory(self, names: Iterable[str]) -> dict[str, float]:
        """Return the nodes' free bytes. Raises NodeFailed if one has evicted keys since the start."""

        async def read(name: str) -> float:
            replies = await ask_or_raise(self._fleet, name, ("INFO", "memory"), ("INFO", "stats"))
            info, _ = parse_info(*replies)
            view = replace(self._views[name], info=info)
            if evicted := increase(self._views[name], view, "evicted_keys"):
                raise NodeFailed(full_problem(name, evicted))
            return free_memory(view) - write_margin(view)

        free, problems = await ask_all(names, read)
        if problems:
            raise NodeFailed(*problems.values())
        self._last_free |= free
        return free


def full_problem(name: str, evicted: int = 0) -> Problem:
    """Return the problem for a primary that has no room for more keys."""
    lost = f" and evicted {evicted:,} keys" if evicted else ""
    message = f"{name} reached its maxmemory{lost} during the copy."
    return node_problem("too-little-memory", message, name, hint="raise its maxmemory", kind=Kind.MEMORY_FULL)
