"""Compares a key's value on the source and the target of a move."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from clusterboot.base.deadline import progress_counter
from clusterboot.core.keys.node_keys import ask_in_db, ask_per_key, scan
from clusterboot.core.nodes.views import View
from clusterboot.wire.ask import Asker, as_text
from clusterboot.wire.replies import Command, Reply

# Max bytes and elements compared per request. This limits reply size and how long other clients wait.
_MAX_BYTES, _MAX_ELEMENTS = 2**20, 5000
# Max size in bytes, as estimated by MEMORY USAGE, of a value that is compared through DUMP.
_MAX_DUMP_BYTES = 4 * 2**20
# Max size in bytes of a value that is compared in a batch with other values.
_SMALL_BYTES = 4096
_LENGTH_COMMANDS = {"string": "STRLEN", "list": "LLEN", "zset": "ZCARD", "hash": "HLEN", "set": "SCARD"}
# The command that reads a range of a value, and its options.
_RANGE_COMMANDS = {"string": "GETRANGE", "list": "LRANGE", "zset": "ZRANGE WITHSCORES"}


async def small_equal_keys(
    fleet: Asker, source: View, target: View, database: int, keys: Sequence[str]
) -> frozenset[str]:
    """Return the `keys` whose values are small and identical on both nodes, compared in one batch.

    Other keys may also be identical; use `has_same_value` to find out.
    """

    async def ask_both(command: str, keys: Sequence[str]) -> dict[str, tuple[Reply, ...]]:
        queries = (ask_per_key(fleet, view.name, database, command, keys) for view in (source, target))
        return dict(zip(keys, zip(*await asyncio.gather(*queries), strict=True), strict=True))

    sizes = await ask_both("MEMORY USAGE", keys)
    small = [key for key in keys if all(type(size) is int and size <= _SMALL_BYTES for size in sizes[key])]
    dumps = await ask_both("DUMP", small)
    return frozenset(key for key in small if dumps[key][0] is not None and _are_equal(dumps[key]))


async def has_same_value(fleet: Asker, source: View, target: View, database: int, key: str) -> bool:
    """Return whether `key` has the same value on both nodes, or is now missing on either. TTLs may differ.

    Values that cannot be compared count as different: streams, arrays and module values above 4 MB. Each
    piece that is compared counts as progress. Raises NodeFailed if a node rejects a command.
    """
    return await _Comparison(fleet, source.name, target.name, database, key).is_equal()


@dataclass(frozen=True, slots=True)
class _Comparison:
    """Compares one key's value on two nodes."""

    fleet: Asker
    source: str
    target: str
    database: int
    key: str

    async def is_equal(self) -> bool:
        note_progress = progress_counter("compare", self.source, self.target, self.database, self.key)
        kind, other_kind = (as_text(reply) or "none" for reply in await self._ask_both("TYPE"))
        note_progress()
        if "none" in (kind, other_kind):
            return True
        if kind != other_kind:
            return False
        sizes = [size for size in await self._ask_both("MEMORY USAGE") if isinstance(size, int)]
        if kind not in _LENGTH_COMMANDS:
            can_dump = len(sizes) == 2 and max(sizes) <= _MAX_DUMP_BYTES
            return can_dump and _are_equal(await self._ask_both("DUMP"))
        lengths = await self._ask_both(_LENGTH_COMMANDS[kind])
        if not (_are_equal(lengths) and isinstance(lengths[0], int)):
            return False
        size = max(sizes, default=1)  # the key may expire between two queries
        step = _MAX_BYTES if kind == "string" else max(1, min(_MAX_ELEMENTS, lengths[0] * _MAX_BYTES // size))
        compare = self._compare_ranges if kind in _RANGE_COMMANDS else self._compare_members
        async for same in compare(kind, lengths[0], step):
            if not same:
                return False
            note_progress()
        return True

    async def _compare_ranges(self, kind: str, length: int, step: int) -> AsyncIterator[bool]:
        read, *options = _RANGE_COMMANDS[kind].split()
        for start in range(0, length, step):
            yield _are_equal(await self._ask_both(read, str(start), str(start + step - 1), *options))

    async def _compare_members(self, kind: str, length: int, step: int) -> AsyncIterator[bool]:
        """Look up the source's members on the target, because each server orders them differently."""
        scanning, lookup = ("HSCAN", "HGET") if kind == "hash" else ("SSCAN", "SISMEMBER")
        async for batch in scan(self.fleet, self.source, self.database, scanning, self.key, count=step):
            members = batch[::2] if kind == "hash" else batch
            expected: list[Reply] = [*batch[1::2]] if kind == "hash" else [1] * len(batch)
            length -= len(members)
            # SMISMEMBER checks many members in one command, but it requires Redis 6.2.
            lookups: list[Command] = [(lookup, self.key, member) for member in members]
            yield await ask_in_db(self.fleet, self.target, self.database, *lookups, asking=True) == expected
        yield length <= 0

    async def _ask_both(self, name: str, *options: str) -> list[Reply]:
        command = (*name.split(), self.key, *options)
        nodes = self.source, self.target
        queries = (ask_in_db(self.fleet, node, self.database, command, asking=True) for node in nodes)
        return [reply for [reply] in await asyncio.gather(*queries)]


def _are_equal(replies: Sequence[Reply]) -> bool:
    return replies[0] == replies[1]
