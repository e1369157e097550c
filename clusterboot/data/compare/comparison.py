"""Compares all keys of two servers or clusters, by value. Only `delete_extra_keys` writes."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, NamedTuple, cast

from clusterboot.base.slots import slot_of_bytes, slots_of
from clusterboot.core.keys import differences
from clusterboot.core.keys.differences import MISSING, PIECE_BYTES, Check, Key, Words
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.results import Difference
from clusterboot.data.router import NestedRouter, Routers
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Batch, max_batch_keys
from clusterboot.data.sources.cluster_source import ClusterSource
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.live_source import ServerSource, live_source
from clusterboot.errors import raise_problems
from clusterboot.events import CopyProgress
from clusterboot.wire.ask import now
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.raw import any_rejected, encode_command, encode_per_key
from clusterboot.wire.replies import Command, Rejected, raise_errors

# A filter is a context manager around the comparison of one batch. It gets the batch's keys and a dict for
# their differences. It may remove keys at any time, and it may remove differences on exit.
Filter = Callable[[set[bytes], dict[bytes, str]], AbstractAsyncContextManager[None]]

# The result names at most this many differing keys.
_MAX_NAMED = 10
# Two TTLs count as equal if they differ by at most this much, plus the time that it took to read them.
_TOLERANCE_MS = 1000
# The first versions with HPTTL.
_FIELD_TTLS_SINCE = {"redis": (7, 4), "valkey": (9, 0)}
# These errors mean that a client has deleted or replaced a key or a consumer group during the comparison.
_KEY_HAS_CHANGED = "^(WRONGTYPE|NOGROUP|ERR no such key)"
# Only these commands are tested for permissions. They represent all reads, because the ACL rule that allows
# them is +@read.
_READ_PROBES = (("MEMORY", "USAGE"), ("LRANGE",))


class Side(NamedTuple):
    """A server or cluster, with the `views` of its nodes. `keys` is the object that scans its keys."""

    session: LiveSession
    keys: ServerSource | ClusterSource
    views: Views

    @property
    def owners(self) -> list[View]:
        """The nodes that serve slots."""
        return slot_owners(self.views)

    async def refuse_unreadable(self, *more: Command) -> None:
        """Raise NodeFailed unless the user has permission to read values and to run the `more` commands."""
        commands = (*_READ_PROBES, *more)
        needed = [(view.name, command) for view in self.owners for command in commands]
        with self.session.rewording_errors():
            raise_problems(await missing_permissions(self.session.fleet, needed))


async def look_at_side(session: LiveSession) -> Side:
    """Look at a server or cluster, and return it as a `Side`. Raises unless all its slots are served."""
    keys = await live_source(session)
    views = await keys.look()
    return Side(session=session, keys=keys, views=views)


class _Reader:
    """Reads keys in one database of a side."""

    def __init__(self, side: Side, database: int, stack: AsyncExitStack) -> None:
        self._session = side.session
        self._router = NestedRouter(session=side.session, views=side.views, database=database, stack=stack)
        has_keys = any(view.databases.get(database) for view in side.owners)
        # An empty database is not queried, because a cluster may not even have that database. Database 0 is
        # the exception, because it always exists.
        self._is_empty = database > 0 and not has_keys
        self.supports_field_ttls = any(
            view.version[:2] >= _FIELD_TTLS_SINCE[view.kind] for view in side.owners
        )

    async def per_key(self, command: str, keys: Sequence[bytes]) -> list[Any]:
        """Return each key's reply to a command such as DUMP."""
        if self._is_empty:
            reply = MISSING if command == "PTTL" else None
            return [reply] * len(keys)
        encoded = encode_per_key([command], keys)

        def name_of(index: int) -> str:
            return command

        return await self._ask(command, slots_of(keys), encoded, name_of)

    async def run(self, keys: Sequence[bytes], commands: Sequence[Words]) -> list[Any]:
        """Send one command per key, and return the replies. An empty command is skipped, and gets None."""
        sent = [words for words in commands if words]
        slots = [slot_of_bytes(key) for key, words in zip(keys, commands, strict=True) if words]
        encoded = []
        for words in sent:
            as_bytes = [word if isinstance(word, bytes) else b"%d" % word for word in words]
            encoded.append(encode_command(*as_bytes))

        def name_of(index: int) -> str:
            name = cast("bytes", sent[index][0])
            return name.decode()

        replies = await self._ask("read", slots, encoded, name_of)
        remaining_replies = iter(replies)  # only the commands that were sent have a reply
        return [next(remaining_replies) if words else None for words in commands]

    async def _ask(
        self, label: str, slots: Sequence[int], commands: Sequence[bytes], name_of: Callable[[int], str]
    ) -> list[Any]:
        """Send the commands, and return the replies. An error reply is raised unless its key has changed.

        `name_of` takes a command's index and returns the command's name, which is used in error messages.
        """
        with self._session.rewording_errors():
            replies = await self._router.ask(label, slots, commands)
            if not any_rejected(replies):
                return replies
            for index, reply in enumerate(replies):
                if isinstance(reply, Rejected):
                    error = Rejected(reply, user=reply.user, command=name_of(index))
                    node = self._router.owners[slots[index]]
                    raise_errors(node, error, ignore=_KEY_HAS_CHANGED)
        return replies


class _Readers(NamedTuple):
    source: _Reader
    target: _Reader


@asynccontextmanager
async def _keep_all(keys: set[bytes], differing: dict[bytes, str]) -> AsyncIterator[None]:
    """The filter that removes nothing."""
    yield


class Comparison:
    """Compares the keys of two sides, and holds the results.

    `compared` is how many of the source's keys were compared. `counts` has the number of differences of each
    kind. `named` has the first few differences.
    """

    def __init__(self, source: Side, target: Side, only_stable: Filter = _keep_all) -> None:
        """Take both sides, and a filter that leaves out the keys that are changing."""
        self._source = source
        self._target = target
        self._only_stable = only_stable
        self._max_keys = max_batch_keys(target.views)
        self.compared = 0
        self._listed_keys = 0
        self._compared_bytes = 0
        self.counts: Counter[str] = Counter()
        self.named: list[Difference] = []
        self._stack = AsyncExitStack()
        self._idle_readers: defaultdict[int, list[_Readers]] = defaultdict(list)
        self._start = now()

    async def run(self) -> None:
        """Compare each of the source's keys, and then look for keys that only the target has."""
        async with self._stack:
            await self._source.keys.for_each_batch(self._compare_source_keys, self._max_keys)
            await self._target.keys.for_each_batch(self._compare_extra_keys, self._max_keys)

    async def delete_extra_keys(self) -> None:
        """Delete the keys that only the target has. Unlike `run`, this writes."""
        main_session = self._target.session.run
        routers = Routers(main_session, self._target.views)

        async def delete(batch: Batch) -> None:
            extra = await self._extra_keys(batch)
            target = routers.for_worker(batch.reader.stack, batch.database)
            await target.unlink(extra)

        async with self._stack:
            await self._target.keys.for_each_batch(delete, self._max_keys)

    async def _compare_source_keys(self, batch: Batch) -> None:
        # Add to the total only after the `await`, because other batches add to it at the same time.
        compared = await self._compare(batch.database, batch.keys)
        self.compared += compared
        self._listed_keys += len(batch.keys)
        expected = sum(view.key_count for view in self._source.owners)
        progress = CopyProgress(
            keys=self._listed_keys,
            total_keys=max(self._listed_keys, expected),
            size=self._compared_bytes,
            seconds=now() - self._start,
        )
        self._source.session.report(progress)

    async def _compare_extra_keys(self, batch: Batch) -> None:
        extra = await self._extra_keys(batch)
        if extra:
            await self._compare(batch.database, extra)  # `compared` counts only the source's keys

    async def _extra_keys(self, batch: Batch) -> list[bytes]:
        async with self._readers(batch.database) as readers:
            ttls = await readers.source.per_key("PTTL", batch.keys)
        return [key for key, ttl in zip(batch.keys, ttls, strict=True) if ttl == MISSING]

    @asynccontextmanager
    async def _readers(self, database: int) -> AsyncIterator[_Readers]:
        """Lend a pair of readers, one for each side. Only one batch can use a pair at a time."""
        idle = self._idle_readers[database]
        if idle:
            readers = idle.pop()
        else:
            source = _Reader(self._source, database, self._stack)
            target = _Reader(self._target, database, self._stack)
            readers = _Readers(source=source, target=target)
        yield readers
        idle.append(readers)  # skipped after an error, so such a pair is never lent again

    async def _compare(self, database: int, keys: Sequence[bytes]) -> int:
        """Record the differences, and return how many of the keys were stable enough to compare."""
        stable = set(keys)
        differing: dict[bytes, str] = {}
        # The filter may remove keys from `stable` and `differing` in place.
        async with self._only_stable(stable, differing), self._readers(database) as readers:
            stable_at_start = list(stable)
            replies = await readers.source.per_key("MEMORY USAGE", stable_at_start)
            sizes = [size or 0 for size in replies]  # a key that is gone has no size
            self._compared_bytes += sum(sizes)
            for part in _parts(stable_at_start, sizes):
                differing |= await _find_differences(readers, part)
        self.counts.update(differing.values())
        for key, kind in differing.items():
            if len(self.named) >= _MAX_NAMED:
                break
            self.named.append(Difference(key=key, database=database, kind=kind))
        return len(stable)


def _parts(keys: Sequence[bytes], sizes: Sequence[int]) -> Iterator[dict[bytes, int]]:
    """Split the keys into parts that each fit in one request. A part maps its keys to their sizes."""
    part: dict[bytes, int] = {}
    total = 0
    for key, size in zip(keys, sizes, strict=True):
        total += min(size, PIECE_BYTES)  # a bigger key is read in pieces
        if total >= PIECE_BYTES:
            # This key starts the next part. The bytes beyond the limit carry over into that part's total.
            total -= PIECE_BYTES
            if part:
                yield part
            part = {}
        part[key] = size
    if part:
        yield part


async def _find_differences(readers: _Readers, sizes: dict[bytes, int]) -> dict[bytes, str]:
    """Return the kind of difference for each key that differs.

    For most keys, comparing the TTLs and the dumps is enough. The other keys are checked by value.
    """
    keys = list(sizes)
    start = now()
    source_ttls, target_ttls = await asyncio.gather(*(reader.per_key("PTTL", keys) for reader in readers))
    elapsed_ms = int(1000 * (now() - start))
    tolerance = _TOLERANCE_MS + elapsed_ms
    field_ttl_support = (readers.source.supports_field_ttls, readers.target.supports_field_ttls)
    differing = {}
    small = []
    # The keys to check by value. Each has two flags, for the source and the target, that say whether the
    # key's fields may have TTLs on that side.
    unsettled = {}
    for key, source_ttl, target_ttl in zip(keys, source_ttls, target_ttls, strict=True):
        difference = differences.NO_DIFFERENCE
        if source_ttl != target_ttl:
            difference = differences.ttl_difference(source_ttl, target_ttl, tolerance)
        if MISSING in (source_ttl, target_ttl):
            if not difference:
                continue
            holder = readers.target if source_ttl == MISSING else readers.source
            # A key that exists on only one side may be a hash whose fields have all expired, so check it.
            if holder.supports_field_ttls:
                unsettled[key] = field_ttl_support
            else:
                differing[key] = difference
            continue
        if difference:
            differing[key] = difference  # if the values differ too, that replaces this entry below
        if sizes[key] <= PIECE_BYTES:
            small.append(key)
        else:  # check a big key by value, because its DUMP would block the server
            unsettled[key] = field_ttl_support
    source_dumps, target_dumps = await asyncio.gather(*(reader.per_key("DUMP", small) for reader in readers))
    for key, source_dump, target_dump in zip(small, source_dumps, target_dumps, strict=True):
        if not differences.same_dump(source_dump, target_dump):
            unsettled[key] = (_has_field_ttls(source_dump), _has_field_ttls(target_dump))
    checks = {}
    for key, field_ttls in unsettled.items():
        facts = Key(name=key, size=sizes[key], tolerance=tolerance, field_ttls=field_ttls)
        checks[key] = differences.check_value(facts)
    differing |= await _run_checks(readers, checks)
    return differing


def _has_field_ttls(dump: bytes | None) -> bool:
    if not dump:
        return False
    value_type = dump[0]
    return value_type in differences.FIELD_TTL_TYPES


async def _run_checks(readers: _Readers, checks: dict[bytes, Check]) -> dict[bytes, str]:
    """Run all checks side by side, and return the differences.

    A check is a generator. It yields a pair of commands, one for each side, and receives the two replies.
    When it is done, it returns the difference, if there is one.
    """
    differing = {}
    commands = {key: next(check) for key, check in checks.items()}  # each key's next command for both sides
    while commands:
        keys = list(commands)
        source_commands = [words for words, _ in commands.values()]
        target_commands = [words for _, words in commands.values()]
        source_replies, target_replies = await asyncio.gather(
            readers.source.run(keys, source_commands), readers.target.run(keys, target_commands)
        )
        commands = {}
        for key, source_reply, target_reply in zip(keys, source_replies, target_replies, strict=True):
            if isinstance(source_reply, Rejected) or isinstance(target_reply, Rejected):
                differing[key] = differences.VALUE_DIFFERS
                continue
            try:
                commands[key] = checks[key].send((source_reply, target_reply))
            except StopIteration as done:
                difference = done.value
                if difference:
                    differing[key] = difference
    return differing
