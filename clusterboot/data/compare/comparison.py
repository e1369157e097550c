"""Compares all keys of two servers or clusters, by value. It only reads."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from itertools import accumulate, groupby
from typing import Any, NamedTuple

from clusterboot.base.slots import slot_of_bytes, slots_of
from clusterboot.core.keys import differences
from clusterboot.core.keys.differences import MISSING, PIECE_BYTES, Check, Key, Words
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.results import Difference
from clusterboot.data.router import NestedRouter
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Batch
from clusterboot.data.sources.cluster_source import ClusterSource
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.live_source import ServerSource, live_source
from clusterboot.errors import raise_problems
from clusterboot.events import CopyProgress
from clusterboot.wire.ask import now
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.raw import any_rejected, encode_command, encode_per_key
from clusterboot.wire.replies import Command, Rejected, raise_errors

# Wraps the comparison of a batch. It may remove keys at the start, and their differences at the end.
Filter = Callable[[set[bytes], dict[bytes, str]], AbstractAsyncContextManager[None]]

_MAX_NAMED = 10
_TOLERANCE_MS = 1000
# The first versions with HPTTL.
_FIELD_TTLS_SINCE = {"redis": (7, 4), "valkey": (9, 0)}
# A client has deleted or replaced the key, or its consumer group.
_CHANGED_MEANWHILE = "^(WRONGTYPE|NOGROUP|ERR no such key)"
# These stand for all reads, because the rule that allows them is +@read.
_READ_PROBES = (("MEMORY", "USAGE"), ("LRANGE",))


class Side(NamedTuple):
    """A server or cluster, with the `views` of its nodes."""

    session: LiveSession
    keys: ServerSource | ClusterSource
    views: Views

    @property
    def owners(self) -> list[View]:
        """The nodes that serve slots."""
        return slot_owners(self.views)

    async def refuse_unreadable(self, *more: Command) -> None:
        """Raise NodeFailed unless the user may read values, and run the commands in `more`."""
        needed = [(view.name, command) for view in self.owners for command in (*_READ_PROBES, *more)]
        with self.session.rewording_errors():
            raise_problems(await missing_permissions(self.session.fleet, needed))


async def look_at_side(session: LiveSession) -> Side:
    """Return a server or cluster. Raises unless all its slots are served."""
    keys = await live_source(session)
    return Side(session, keys, await keys.look())


class _Reader:
    """Reads keys in one database of a side."""

    def __init__(self, side: Side, database: int, stack: AsyncExitStack) -> None:
        self._session = side.session
        self._router = NestedRouter(side.session, side.views, database, stack)
        # A cluster may not even have this database.
        self._is_empty = database > 0 and not any(view.databases.get(database) for view in side.owners)
        self.has_field_ttls = any(view.version[:2] >= _FIELD_TTLS_SINCE[view.kind] for view in side.owners)

    async def per_key(self, command: str, keys: Sequence[bytes]) -> list[Any]:
        """Return each key's reply to a command such as DUMP."""
        if self._is_empty:
            return [MISSING if command == "PTTL" else None] * len(keys)
        return await self._ask(command, slots_of(keys), encode_per_key([command], keys), lambda _: command)

    async def run(self, keys: Sequence[bytes], commands: Sequence[Words]) -> list[Any]:
        """Return the reply to each key's command, or None if the command is empty."""
        sent = [(key, words) for key, words in zip(keys, commands, strict=True) if words]
        encoded = [
            encode_command(*(word if isinstance(word, bytes) else b"%d" % word for word in words))
            for _, words in sent
        ]
        slots = [slot_of_bytes(key) for key, _ in sent]
        replies = iter(await self._ask("read", slots, encoded, lambda index: str(sent[index][1][0])[2:-1]))
        return [next(replies) if words else None for words in commands]

    async def _ask(
        self, label: str, slots: Sequence[int], commands: Sequence[bytes], name_of: Callable[[int], str]
    ) -> list[Any]:
        with self._session.rewording_errors():
            replies = await self._router.ask(label, slots, commands)
            for index, reply in enumerate(replies if any_rejected(replies) else ()):
                if isinstance(reply, Rejected):
                    error = Rejected(reply, reply.user, name_of(index))
                    raise_errors(self._router.owners[slots[index]], error, ignore=_CHANGED_MEANWHILE)
        return [*replies]


@asynccontextmanager
async def _count_all(keys: set[bytes], differing: dict[bytes, str]) -> AsyncIterator[None]:
    yield


class Comparison:
    """Counts the source's `compared` keys, and the differences by kind. `named` has the first ones."""

    def __init__(self, source: Side, target: Side, only_stable: Filter = _count_all) -> None:
        """Take both sides, and a filter for the keys that are changing."""
        self._source, self._target, self._only_stable = source, target, only_stable
        self.compared = self._listed = self._size = 0
        self.counts: Counter[str] = Counter()
        self.named: list[Difference] = []
        self._stack = AsyncExitStack()
        self._idle_readers: defaultdict[int, list[tuple[_Reader, _Reader]]] = defaultdict(list)
        self._start = now()

    async def run(self) -> None:
        """Compare each of the source's keys, and then look for keys that only the target has."""
        async with self._stack:
            await self._source.keys.for_each_batch(self._target.views, self._compare_source_keys)
            await self._target.keys.for_each_batch(self._target.views, self._compare_extra_keys)

    async def delete_extra_keys(self) -> None:
        """Delete the keys that only the target has. Unlike `run`, this writes."""

        async def delete(batch: Batch) -> None:
            await batch.target.unlink(await self._extra_keys(batch))

        async with self._stack:
            await self._target.keys.for_each_batch(self._target.views, delete)

    async def _compare_source_keys(self, batch: Batch) -> None:
        compared = await self._compare(batch.database, batch.keys)
        self.compared, self._listed = self.compared + compared, self._listed + len(batch.keys)
        total = max(self._listed, sum(view.key_count for view in self._source.owners))
        self._source.session.report(CopyProgress(self._listed, total, self._size, now() - self._start))

    async def _compare_extra_keys(self, batch: Batch) -> None:
        if extra := await self._extra_keys(batch):
            await self._compare(batch.database, extra)

    async def _extra_keys(self, batch: Batch) -> list[bytes]:
        async with self._readers(batch.database) as (source, _):
            ttls = await source.per_key("PTTL", batch.keys)
        return [key for key, ttl in zip(batch.keys, ttls, strict=True) if ttl == MISSING]

    @asynccontextmanager
    async def _readers(self, database: int) -> AsyncIterator[tuple[_Reader, _Reader]]:
        """Lend connections to both sides, which only one batch can use at a time."""
        idle = self._idle_readers[database]
        sides = self._source, self._target
        source, target = idle.pop() if idle else (_Reader(side, database, self._stack) for side in sides)
        yield source, target
        idle.append((source, target))

    async def _compare(self, database: int, keys: Sequence[bytes]) -> int:
        """Record the differences, and return how many of the keys were stable enough to compare."""
        stable, differing = {*keys}, dict[bytes, str]()
        async with self._only_stable(stable, differing), self._readers(database) as readers:
            keys = [*stable]
            sizes = [size or 0 for size in await readers[0].per_key("MEMORY USAGE", keys)]
            self._size += sum(sizes)
            for part in _parts(keys, sizes):
                differing |= await _find_differences(readers, part)
        self.counts.update(differing.values())
        first = [*differing.items()][: _MAX_NAMED - len(self.named)]
        self.named += (Difference(key, database, kind) for key, kind in first)
        return len(stable)


def _parts(keys: Sequence[bytes], sizes: Sequence[int]) -> Iterator[dict[bytes, int]]:
    """Yield the sizes of as many keys at a time as fit in one request."""
    totals = accumulate(min(size, PIECE_BYTES) for size in sizes)
    for _, part in groupby(zip(keys, sizes, strict=True), lambda _: next(totals) // PIECE_BYTES):
        yield dict(part)


async def _find_differences(readers: tuple[_Reader, _Reader], sizes: dict[bytes, int]) -> dict[bytes, str]:
    start = now()
    ttls = await asyncio.gather(*(reader.per_key("PTTL", [*sizes]) for reader in readers))
    tolerance = _TOLERANCE_MS + int(1000 * (now() - start))
    field_ttls = readers[0].has_field_ttls, readers[1].has_field_ttls
    differing, small, unsettled = {}, [], []
    for key, source, target in zip(sizes, *ttls, strict=True):
        difference = differences.ttl_difference(source, target, tolerance) if source != target else ""
        if MISSING in (source, target):
            if difference and field_ttls[source == MISSING]:  # it may be a hash whose fields have all expired
                unsettled.append(Key(key, sizes[key], tolerance, field_ttls))
                continue
        elif sizes[key] <= PIECE_BYTES:
            small.append(key)
        else:  # a DUMP would block its server
            unsettled.append(Key(key, sizes[key], tolerance, field_ttls))
        if difference:
            differing[key] = difference
    dumps = await asyncio.gather(*(reader.per_key("DUMP", small) for reader in readers))
    for key, *pair in zip(small, *dumps, strict=True):
        if not differences.same_dump(*pair):
            source, target = (bool(dump) and dump[0] in differences.FIELD_TTL_TYPES for dump in pair)
            unsettled.append(Key(key, sizes[key], tolerance, (source, target)))
    return differing | await _run_checks(
        readers, {key.name: differences.check_value(key) for key in unsettled}
    )


async def _run_checks(readers: tuple[_Reader, _Reader], checks: dict[bytes, Check]) -> dict[bytes, str]:
    """Run all checks side by side, and return the differences."""
    commands, differing = {key: next(check) for key, check in checks.items()}, {}
    while keys := [*commands]:
        by_side = zip(readers, zip(*commands.values(), strict=True), strict=True)
        replies = await asyncio.gather(*(reader.run(keys, words) for reader, words in by_side))
        commands = {}
        for key, source, target in zip(keys, *replies, strict=True):
            if isinstance(source, Rejected) or isinstance(target, Rejected):
                differing[key] = differences.VALUE_DIFFERS
                continue
            try:
                commands[key] = checks[key].send((source, target))
            except StopIteration as done:
                differing |= {key: done.value} if done.value else {}
    return differing
