"""Reads one server's keys: a `KeyReader` reads given keys, and a `Scan` lists all of them in batches."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from itertools import compress
from typing import NamedTuple, cast

from clusterboot.base.slots import SLOT_COUNT, Slots, slots_of
from clusterboot.core.keys.node_keys import batches
from clusterboot.core.nodes.memory import data_size, free_memory
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.lasting_connection import LastingConnection
from clusterboot.data.session import Session, run_all
from clusterboot.data.sources.local_memory import big_key_refusal, memory_for_replies
from clusterboot.errors import raise_problems
from clusterboot.wire.ask import Asker, now
from clusterboot.wire.raw import RawReply, any_rejected, encode_command, encode_per_key
from clusterboot.wire.replies import Rejected, raise_errors

# Max keys per batch. A large batch does not block a server, because the server reads the commands in pieces
# and serves its other clients in between.
_MAX_KEYS = 2000
# The bounds of `Origin.batch_bytes`.
_MIN_BYTES = 2**15
_MAX_BYTES = 2**20
# Batches in flight at one time, enough to keep the source, this process and the target all busy.
_BATCHES_IN_FLIGHT = 6
# Dumps above this size are copied one at a time, so that memory use depends only on the biggest key.
_BIG_VALUE_BYTES = 16 * 2**20
# If a primary of the target has less free memory than `_LOW_MEMORY_BYTES`, a batch has at most
# `_LOW_MEMORY_KEYS` keys. The reason is that batches in flight count toward the target's maxmemory.
_LOW_MEMORY_BYTES = 256 * 2**20
_LOW_MEMORY_KEYS = 250
# A remaining TTL is read again if its reply took longer than this, but only this often.
_FRESH_TTL_SECONDS = 1.0
_MAX_TTL_REREADS = 3


class Values(NamedTuple):
    """Keys with their `slots`, `dumps` and `expiry` times (Unix milliseconds, or -1 for never).

    Parallel lists are much faster than one object per key, because `map` and `zip` do the looping.
    """

    keys: list[bytes]
    slots: list[int]
    dumps: list[bytes]
    expiry: list[int]

    def only(self, wanted: list[bool]) -> Values:
        """Return the values whose entry in `wanted` is true."""
        return Values(
            keys=list(compress(self.keys, wanted)),
            slots=list(compress(self.slots, wanted)),
            dumps=list(compress(self.dumps, wanted)),
            expiry=list(compress(self.expiry, wanted)),
        )

    def between(self, start: int, end: int) -> Values:
        """Return the values from index `start` up to, but not including, index `end`."""
        return Values(
            keys=self.keys[start:end],
            slots=self.slots[start:end],
            dumps=self.dumps[start:end],
            expiry=self.expiry[start:end],
        )


class Origin(NamedTuple):
    """One server of a `source`. The server holds the keys of some `slots`.

    `rewording_errors` is a context manager that rewords errors to name the source. `clock_offset` is how many
    seconds the server's clock is ahead of this machine's. `live` is false for a local server that has loaded
    an RDB file, and `file_writer` then has the version that wrote the file.
    """

    source: str
    fleet: Asker
    view: View
    slots: Slots
    rewording_errors: Callable[[], AbstractContextManager[None]] = nullcontext
    clock_offset: float = 0.0
    live: bool = False
    file_writer: View | None = None

    @property
    def writer(self) -> View:
        """The server that has encoded the values. Loading and dumping a value keeps most of its bytes."""
        return self.file_writer or self.view

    @property
    def average_size(self) -> int:
        """The average memory per key, in bytes."""
        return max(1, data_size(self.view.info) // max(1, self.view.key_count))

    @property
    def batch_bytes(self) -> int:
        """The max bytes per batch. It is limited because replies count toward the server's maxmemory."""
        # The batches in flight share half of the free memory.
        share = free_memory(self.view) / (2 * _BATCHES_IN_FLIGHT)
        return int(max(_MIN_BYTES, min(_MAX_BYTES, share)))

    @property
    def expiry_command(self) -> str:
        """The command that returns a key's expiry. Redis 6.2 has no PEXPIRETIME."""
        return "PTTL" if self.view.version.major < 7 else "PEXPIRETIME"


class KeyReader:
    """Reads given keys from one database of a server. Its connection closes with `stack`."""

    def __init__(self, origin: Origin, database: int, stack: AsyncExitStack) -> None:
        self.origin = origin
        self.database = database
        self.stack = stack
        self.connection = LastingConnection(origin.fleet, origin.view, stack, database)

    async def ask(
        self,
        keys: Sequence[bytes],
        names: Sequence[str],
        before_big_value: Callable[[KeyReader], Awaitable[None]] | None = None,
    ) -> list[RawReply]:
        """Send the commands in `names` for each key in turn, and return all replies, including errors.

        Before a reply larger than `_BIG_VALUE_BYTES` is read, `before_big_value` is awaited. Raises Refused
        if this machine has too little memory for such a reply.
        """

        async def on_big_reply(index: int, size: int) -> None:
            if size <= _BIG_VALUE_BYTES:  # the connection has its own threshold for a big reply
                return
            if before_big_value:
                await before_big_value(self)
            key = keys[index // len(names)]  # each key has one reply for each name
            refusal_if_too_big = big_key_refusal(key, size)
            raise_problems([refusal_if_too_big])

        if not keys:
            return []
        commands = b"".join(encode_per_key(names, keys))
        count = len(names) * len(keys)
        if "DUMP" not in names:
            return await self.connection.ask(names[0], commands, count)
        asked_at = now()
        replies = await self.connection.ask(names[0], commands, count, memory_for_replies, on_big_reply)
        if "PTTL" in names:
            replies[1::2] = await self._fresh_ttls(keys, replies[1::2], asked_at)
        return replies

    async def _fresh_ttls(
        self, keys: Sequence[bytes], ttls: list[RawReply], asked_at: float
    ) -> list[RawReply]:
        """Return replies to PTTL, read again if they were late. The delay would extend the keys' lives."""
        for _ in range(_MAX_TTL_REREADS):
            if now() - asked_at < _FRESH_TTL_SECONDS or not any(type(ttl) is int and ttl > 0 for ttl in ttls):
                break
            asked_at = now()
            ttls = await self.connection.ask("PTTL", b"".join(encode_per_key(["PTTL"], keys)), len(keys))
        return ttls

    async def values(self, keys: list[bytes], slots: list[int]) -> Values:
        """Return the values of the keys that still exist. Raises NodeFailed if a command is rejected."""
        with self.origin.rewording_errors():
            replies = await self.ask(keys, ("DUMP", self.origin.expiry_command))
            if any_rejected(replies):
                raise_errors(self.connection.node, *replies)
        return _parse_values(self.origin, keys, slots, replies)


def _parse_values(origin: Origin, keys: list[bytes], slots: list[int], replies: list[RawReply]) -> Values:
    """Return the values of the keys that exist.

    `replies` has two entries for each key: the reply to DUMP, and then the reply to the expiry command.
    """
    dumps = cast("list[bytes]", replies[::2])
    expiry = cast("list[int]", replies[1::2])
    values = Values(keys=keys, slots=slots, dumps=dumps, expiry=expiry)
    # A key that no longer exists has no dump, or has an expiry of -2. First test the whole lists for such
    # keys, because that is much faster than a loop over the keys.
    dump_types = set(map(type, dumps))
    has_expected_types = dump_types == {bytes} and set(map(type, expiry)) == {int}
    if not has_expected_types or -2 in expiry:
        pairs = zip(dumps, expiry, strict=True)
        exists = [type(dump) is bytes and type(at) is int and at != -2 for dump, at in pairs]
        values = values.only(exists)
    if origin.expiry_command == "PTTL":
        server_time = int(1000 * (time.time() + origin.clock_offset))
        # A TTL of -1 means that the key never expires.
        absolute_expiry = [ttl if ttl == -1 else server_time + ttl for ttl in values.expiry]
        return values._replace(expiry=absolute_expiry)
    return values


class Batch(NamedTuple):
    """Some `keys` that a `scan` has listed, with their `slots`.

    Each worker of the scan has its own reader. `reader` belongs to the worker that handles this batch.
    """

    scan: Scan
    reader: KeyReader
    keys: list[bytes]
    slots: list[int]

    @property
    def origin(self) -> Origin:
        """The server that has the keys."""
        return self.reader.origin

    @property
    def database(self) -> int:
        """The database that has the keys."""
        return self.reader.database

    def only(self, wanted: list[bool]) -> Batch:
        """Return a batch with only the keys whose entry in `wanted` is true."""
        return self._replace(keys=list(compress(self.keys, wanted)), slots=list(compress(self.slots, wanted)))

    async def sizes(self) -> list[int]:
        """Return each key's memory usage in bytes, or 0 if the key no longer exists."""
        sizes = await self.numbers("MEMORY USAGE")
        self.scan.batch_sizes[self.database].record(keys=len(sizes), size=sum(sizes))
        return sizes

    async def numbers(self, command: str) -> list[int]:
        """Return each key's reply to a command such as HLEN, or 0 if the key no longer exists."""
        replies = await self.scan.ask(self, command)
        return [reply if isinstance(reply, int) else 0 for reply in replies]

    async def texts(self, command: str) -> list[str]:
        """Return each key's reply to a command such as TYPE, or "" if the reply is not a string."""
        replies = await self.scan.ask(self, command)
        return [reply.decode(errors="replace") if isinstance(reply, bytes) else "" for reply in replies]

    async def values(self) -> Values:
        """Return the values of the keys that still exist."""
        replies = await self.scan.ask(self, "DUMP", self.origin.expiry_command)
        values = _parse_values(self.origin, self.keys, self.slots, replies)
        size = sum(map(len, values.dumps))
        self.scan.batch_sizes[self.database].record(keys=len(values.keys), size=size)
        return values


BatchHandler = Callable[[Batch], Awaitable[None]]


def max_batch_keys(target: Views) -> int:
    """Return the max keys per batch, which depends on the free memory of the `target` primaries."""
    least_free = min(free_memory(view) for view in target.primaries)
    return _LOW_MEMORY_KEYS if least_free < _LOW_MEMORY_BYTES else _MAX_KEYS


class BatchSize:
    """How many keys of one database fit in a batch, and how many batches may be `in_flight`.

    A server reports only the total memory of all its databases. The first batches therefore assume that this
    database uses all of that memory. Later batches get more keys if the keys turn out to be smaller.
    """

    def __init__(self, origin: Origin, key_count: int, max_keys: int) -> None:
        # This divides the server's memory among the keys of this database only. `origin.average_size` divides
        # it among the keys of all databases.
        max_average_size = max(1, data_size(origin.view.info) // max(1, key_count))
        self._batch_bytes = origin.batch_bytes
        self._max_keys = max_keys
        if origin.view.key_count:  # otherwise the average is unknown
            self._max_keys = min(max_keys, origin.batch_bytes // origin.average_size)
        # Start as if a full set of batches had been read, with keys of the largest possible average size.
        full_set_bytes = _BATCHES_IN_FLIGHT * origin.batch_bytes
        self._seen_bytes = full_set_bytes
        self._seen_keys = full_set_bytes / max_average_size
        # A batch has at least one key. So if only a few keys fit in the budget, allow only that many batches.
        room_for_big_keys = min(_BATCHES_IN_FLIGHT * _BIG_VALUE_BYTES, free_memory(origin.view) / 2)
        budget = max(full_set_bytes, room_for_big_keys)
        fitting_keys = int(budget / max_average_size)
        self.in_flight = max(1, min(_BATCHES_IN_FLIGHT, fitting_keys))

    @property
    def keys(self) -> int:
        """The number of keys for the next batch."""
        fitting_keys = int(self._batch_bytes * self._seen_keys / self._seen_bytes)
        return max(1, min(self._max_keys, fitting_keys))

    def record(self, keys: int, size: int) -> None:
        """Record the number of `keys` in a batch, and their total `size` in bytes."""
        self._seen_keys += keys
        # Cap the size, so that one huge key does not make all later batches tiny.
        self._seen_bytes += min(size, _BATCHES_IN_FLIGHT * self._batch_bytes)


class Scan:
    """One pass over a server's selected keys.

    `slots` starts as a copy of `origin.slots`, and may shrink. `keys` counts the listed keys that are in
    `slots`. `skipped` counts the other listed keys.
    """

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.slots = set(origin.slots)
        self.keys = 0
        self.skipped = 0
        self.batch_sizes: dict[int, BatchSize] = {}
        # A worker holds this lock while it uses the cursor. A worker also takes the lock when it meets a big
        # value, and then keeps the lock until its batch is done.
        self._turn = asyncio.Lock()
        # The reader of the worker that holds the lock for a big value, if any worker does.
        self._big_reader: KeyReader | None = None

    async def run(self, session: Session, handle: BatchHandler, max_keys: int) -> None:
        """Call `handle` for each batch of up to about `max_keys` keys. Several workers run concurrently."""
        selection = session.selection
        match = () if selection.pattern is None else (b"MATCH", os.fsencode(selection.pattern))
        cursor_by_database: dict[int, bytes] = {}  # the workers of a database share its cursor

        async def worker(database: int, batch_size: BatchSize) -> None:
            async with AsyncExitStack() as stack:
                reader = KeyReader(self.origin, database, stack)
                while True:
                    async with self._turn:
                        # Cursor 0 also starts a scan, but it is stored only when SCAN returns it at the end.
                        is_finished = cursor_by_database.get(database) == b"0"
                        if is_finished or not self.slots:  # a subclass drops the slots that move away
                            return
                        cursor = cursor_by_database.get(database) or b"0"
                        command = encode_command(b"SCAN", cursor, b"COUNT", b"%d" % batch_size.keys, *match)
                        with self.origin.rewording_errors():
                            next_cursor, *keys = await self._list_keys(reader.connection, command)
                        cursor_by_database[database] = next_cursor
                    batch = Batch(scan=self, reader=reader, keys=keys, slots=slots_of(keys))
                    async with session.scan_gate.batch():
                        await self._handle_batch(batch, handle)
                    # If the batch had a big value, `_wait_for_turn` has taken the lock again. After an error,
                    # the lock need not be released, because `run_all` cancels the other workers.
                    took_turn_for_big_value = self._big_reader is reader
                    if took_turn_for_big_value:
                        self._big_reader = None
                        self._turn.release()
                    self._note_progress(session)

        for database, key_count in selection.databases(self.origin.view).items():
            batch_size = BatchSize(self.origin, key_count=key_count, max_keys=max_keys)
            self.batch_sizes[database] = batch_size
            await run_all(worker(database, batch_size) for _ in range(batch_size.in_flight))

    async def _list_keys(self, source: LastingConnection, command: bytes) -> list[bytes]:
        """Send SCAN, and return one flat list: the next cursor, followed by the keys."""
        replies = await source.ask("SCAN", command, count=1, free_memory=memory_for_replies)
        return expect_strings(source, "SCAN", replies)

    async def _handle_batch(self, batch: Batch, handle: BatchHandler) -> None:
        wants_all_slots = len(self.slots) == SLOT_COUNT
        if wants_all_slots or self.slots.issuperset(batch.slots):
            in_slots = batch
        else:
            in_slots = batch.only([slot in self.slots for slot in batch.slots])
        self.keys += len(in_slots.keys)
        self.skipped += len(batch.keys) - len(in_slots.keys)
        if in_slots.keys:
            await handle(in_slots)

    def _note_progress(self, session: Session) -> None:
        session.deadline.note_progress()

    async def ask(self, batch: Batch, *names: str) -> list[RawReply]:
        """Send these commands for each key in turn, and return all replies."""
        with self.origin.rewording_errors():
            replies = await batch.reader.ask(batch.keys, names, before_big_value=self._wait_for_turn)
            if any_rejected(replies):
                self._handle_rejections(batch, replies)
        return replies

    async def _wait_for_turn(self, reader: KeyReader) -> None:
        """Wait until no other worker has a big value. The turn lasts until this reader's batch is done."""
        if self._big_reader is not reader:
            await self._turn.acquire()
            self._big_reader = reader

    async def split_batch(self, batch: Batch) -> list[Batch]:
        """Split a batch into parts that are small enough to read in one request.

        The parts are cut by the number of keys, not by their size. SCAN returns keys in random order, so a
        batch rarely has several big keys. But SCAN returns whole hash table buckets, so a batch may have many
        times more keys than were asked for.
        """
        keys_per_part = self.batch_sizes[batch.database].keys
        is_small_enough = len(batch.keys) < 2 * keys_per_part
        if is_small_enough:
            return [batch]
        parts = zip(batches(batch.keys, keys_per_part), batches(batch.slots, keys_per_part), strict=True)
        return [batch._replace(keys=list(keys), slots=list(slots)) for keys, slots in parts]

    def _handle_rejections(self, batch: Batch, replies: list[RawReply]) -> None:
        """Raise NodeFailed for the first error among `replies`. A subclass may tolerate some errors."""
        raise_errors(batch.origin.view.name, *replies)


def expect_strings(source: LastingConnection, command: str, replies: list[RawReply]) -> list[bytes]:
    """Return the replies to `command` as strings. Raises NodeFailed if any has another type."""
    if set(map(type, replies)) != {bytes}:
        node = source.node
        raise_errors(node, *replies)  # the server's own error, if there is one
        wrong_type = Rejected("its reply has the wrong type", command=command)
        raise_errors(node, wrong_type)
    return cast("list[bytes]", replies)
