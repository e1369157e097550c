"""Iterates over one server's keys in batches, with several batches in flight at a time."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from itertools import compress
from typing import NamedTuple, cast

from clusterboot.base.slots import SLOT_COUNT, Slots, slots_of
from clusterboot.core.keys.node_keys import batches
from clusterboot.core.nodes.memory import data_size, free_memory
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.router import Router
from clusterboot.data.session import Session, run_all
from clusterboot.data.sources.local_memory import big_key_refusal
from clusterboot.errors import NodeFailed, Problem, node_problem, raise_problems
from clusterboot.wire.ask import Asker
from clusterboot.wire.raw import RawConnection, RawReply, any_rejected, encode_command, encode_per_key
from clusterboot.wire.replies import Rejected, raise_errors

# Max keys per batch, and the bounds of `Origin.batch_bytes`. A large batch does not block a server, which
# reads it in pieces and serves its other clients in between.
_MAX_KEYS, _MAX_BYTES, _MIN_BYTES = 2000, 2**20, 2**15
# Batches in flight at one time, enough to keep the source, this process and the target all busy.
_BATCHES_IN_FLIGHT = 6
# Dumps above this size are copied one at a time, so that memory use depends only on the biggest key.
_BIG_VALUE_BYTES = 16 * 2**20
# Batches in flight count toward the target's maxmemory, so they are smaller if it has little free memory.
_LOW_MEMORY_BYTES, _LOW_MEMORY_KEYS = 256 * 2**20, 250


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
        return Values._make([*compress(column, wanted)] for column in cast("Iterable[list[object]]", self))


class Origin(NamedTuple):
    """One server of a `source`, which holds the keys of some `slots`.

    `rewording_errors` is a context manager that rewords errors to name the source. `clock_offset` is how many
    seconds the server's clock is ahead of this machine's. A server that is not `live` has loaded a file.
    """

    source: str
    fleet: Asker
    view: View
    slots: Slots
    rewording_errors: Callable[[], AbstractContextManager[None]] = nullcontext
    clock_offset: float = 0.0
    live: bool = False

    @property
    def average_size(self) -> int:
        """The average memory per key, in bytes."""
        return max(1, data_size(self.view.info) // max(1, self.view.key_count))

    @property
    def batch_bytes(self) -> int:
        """The max bytes per batch. It is limited because replies count toward the server's maxmemory."""
        return int(max(_MIN_BYTES, min(_MAX_BYTES, free_memory(self.view) / (2 * _BATCHES_IN_FLIGHT))))

    @property
    def expiry_command(self) -> str:
        """The command that returns a key's expiry. Redis 6.2 has no PEXPIRETIME."""
        return "PTTL" if self.view.version.major < 7 else "PEXPIRETIME"


class Batch(NamedTuple):
    """A batch of `keys` from one database, with their `slots` and connections to the source and target."""

    scan: Scan
    database: int
    keys: list[bytes]
    slots: list[int]
    source: RawConnection
    target: Router

    def only(self, wanted: list[bool]) -> Batch:
        """Return a batch with only the keys whose entry in `wanted` is true."""
        return self._replace(keys=[*compress(self.keys, wanted)], slots=[*compress(self.slots, wanted)])

    async def sizes(self) -> list[int]:
        """Return each key's memory usage in bytes, or 0 if the key no longer exists."""
        sizes = await self.numbers("MEMORY USAGE")
        self.scan.batch_sizes[self.database].record(len(sizes), sum(sizes))
        return sizes

    async def numbers(self, command: str) -> list[int]:
        """Return each key's reply to a command such as HLEN, or 0 if the key no longer exists."""
        return [reply if isinstance(reply, int) else 0 for reply in await self.scan.ask(self, command)]

    async def texts(self, command: str) -> list[str]:
        """Return each key's reply to a command such as TYPE, or "" if it has none."""
        replies = await self.scan.ask(self, command)
        return [reply.decode(errors="replace") if isinstance(reply, bytes) else "" for reply in replies]

    async def values(self) -> Values:
        """Return the values of the keys that still exist."""
        command = self.scan.origin.expiry_command
        replies = await self.scan.ask(self, "DUMP", command)
        dumps, times = replies[::2], replies[1::2]
        values = Values(self.keys, self.slots, cast("list[bytes]", dumps), cast("list[int]", times))
        # A missing key has no dump, or an expiry of -2.
        if {*map(type, dumps)} != {bytes} or {*map(type, times)} != {int} or -2 in times:
            pairs = zip(dumps, times, strict=True)
            values = values.only([type(dump) is bytes and type(at) is int and at != -2 for dump, at in pairs])
        self.scan.batch_sizes[self.database].record(len(values.keys), sum(map(len, values.dumps)))
        if command == "PTTL":
            base = int(1000 * (time.time() + self.scan.origin.clock_offset))
            return values._replace(expiry=[ttl if ttl == -1 else base + ttl for ttl in values.expiry])
        return values


BatchHandler = Callable[[Batch], Awaitable[None]]


class BatchSize:
    """How many keys of one database fit in a batch, and how many batches may be `in_flight`.

    A server reports only the memory of all databases together, and this one may use all of it. So batches
    start small enough for that case, and grow as the keys turn out to be smaller.
    """

    def __init__(self, origin: Origin, key_count: int, max_keys: int) -> None:
        max_average = max(1, data_size(origin.view.info) // key_count)
        self._batch_bytes = origin.batch_bytes
        self._max_keys = min(max_keys, origin.batch_bytes // origin.average_size)
        self._seen_bytes = _BATCHES_IN_FLIGHT * origin.batch_bytes
        self._seen_keys = self._seen_bytes / max_average
        budget = max(
            self._seen_bytes, min(_BATCHES_IN_FLIGHT * _BIG_VALUE_BYTES, free_memory(origin.view) / 2)
        )
        self.in_flight = max(1, min(_BATCHES_IN_FLIGHT, int(budget / max_average)))

    @property
    def keys(self) -> int:
        """The number of keys for the next batch."""
        return max(1, min(self._max_keys, int(self._batch_bytes * self._seen_keys / self._seen_bytes)))

    def record(self, keys: int, size: int) -> None:
        """Record that so many keys had `size` bytes together."""
        self._seen_keys += keys
        # One outlier must not make all later batches tiny.
        self._seen_bytes += min(size, _BATCHES_IN_FLIGHT * self._batch_bytes)


class Scan:
    """One pass over a server's selected keys. `keys` counts those in `slots`, and `skipped` the rest."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.slots = {*origin.slots}
        self.keys = self.skipped = 0
        self.batch_sizes: dict[int, BatchSize] = {}
        # A worker holds this lock while it uses the cursor, and from a big value until its batch is done.
        self._turn = asyncio.Lock()
        self._big_reader: RawConnection | None = None

    async def run(self, session: Session, views: Views, handle: BatchHandler) -> None:
        """Call `handle` for each batch of keys. `views` are those of the target cluster."""
        origin, selection = self.origin, session.selection
        low_memory = min(map(free_memory, views.primaries)) < _LOW_MEMORY_BYTES
        max_keys = _LOW_MEMORY_KEYS if low_memory else _MAX_KEYS
        match = () if selection.pattern is None else (b"MATCH", os.fsencode(selection.pattern))
        cursors = dict.fromkeys(selection.databases(origin.view), b"")

        async def worker(database: int, size: BatchSize) -> None:
            async with AsyncExitStack() as connections:
                source = await self.connect(database, connections)
                target = Router(session, views, selection.target_database(database), connections)
                while True:
                    async with self._turn:
                        if cursors[database] == b"0" or not self.slots:
                            return
                        if source.closed:  # a server closes idle connections after its `timeout`
                            source = await self.connect(database, connections)
                        words = (b"SCAN", cursors[database] or b"0", b"COUNT", b"%d" % size.keys, *match)
                        with origin.rewording_errors():
                            cursors[database], *keys = await self._list_keys(source, encode_command(*words))
                    batch = Batch(self, database, keys, slots_of(keys), source, target)
                    await self._handle_batch(batch, handle)
                    if self._big_reader is source:
                        self._big_reader = None
                        self._turn.release()
                    self._note_progress(session)

        for database, key_count in selection.databases(origin.view).items():
            size = self.batch_sizes[database] = BatchSize(origin, key_count, max_keys)
            await run_all(worker(database, size) for _ in range(size.in_flight))

    async def connect(self, database: int, connections: AsyncExitStack) -> RawConnection:
        """Return a new connection to the server, which closes with `connections`."""
        view = self.origin.view
        with self.origin.rewording_errors():
            source = await connections.enter_async_context(self.origin.fleet.raw(view.name))
            # All connections share one SCAN cursor, so they must all reach the same server process.
            [info] = expect_strings(source, await source.ask("INFO", encode_command(b"INFO", b"server"), 1))
            if parse_fields(info.decode(errors="replace")).get("run_id", "") != view.run_id:
                raise NodeFailed(restart_problem(view.name))
            await source.select(database)
        return source

    async def _list_keys(self, source: RawConnection, command: bytes) -> list[bytes]:
        """Send SCAN, and return the next cursor and the keys."""
        return expect_strings(source, await source.ask("SCAN", command, 1))

    async def _handle_batch(self, batch: Batch, handle: BatchHandler) -> None:
        whole = len(self.slots) == SLOT_COUNT or self.slots.issuperset(batch.slots)
        wanted = batch if whole else batch.only([slot in self.slots for slot in batch.slots])
        self.keys += len(wanted.keys)
        self.skipped += len(batch.keys) - len(wanted.keys)
        if wanted.keys:
            await handle(wanted)

    def _note_progress(self, session: Session) -> None:
        session.deadline.note_progress()

    async def ask(self, batch: Batch, *names: str) -> list[RawReply]:
        """Send these commands for each key in turn, and return all replies."""

        async def wait_for_turn(index: int, size: int) -> None:
            if size > _BIG_VALUE_BYTES:
                if self._big_reader is not batch.source:
                    await self._turn.acquire()
                    self._big_reader = batch.source
                raise_problems([big_key_refusal(batch.keys[index // len(names)], size)])

        if not batch.keys:
            return []
        with self.origin.rewording_errors():
            commands = b"".join(encode_per_key(names, batch.keys))
            replies = await batch.source.ask(
                names[0], commands, len(names) * len(batch.keys), on_big_reply=wait_for_turn
            )
            if any_rejected(replies):
                self._handle_rejections(batch, replies)
        return replies

    async def split_batch(self, batch: Batch) -> list[Batch]:
        """Split a batch into parts that are small enough to read in one request.

        SCAN returns keys in random order, so a batch rarely has several big keys. But it returns whole
        buckets, which may be many times the few keys that were asked for.
        """
        size = self.batch_sizes[batch.database].keys
        if len(batch.keys) < 2 * size:
            return [batch]
        parts = zip(batches(batch.keys, size), batches(batch.slots, size), strict=True)
        return [batch._replace(keys=[*keys], slots=[*slots]) for keys, slots in parts]

    def _handle_rejections(self, batch: Batch, replies: list[RawReply]) -> None:
        raise_errors(batch.source.node, *replies)


def restart_problem(name: str) -> Problem:
    """Return the problem for a source server whose run_id has changed."""
    message = f"{name} restarted while it was being read, or its address points to more than one server."
    hint = "check that it still has its keys, and that the address is not a load balancer"
    return node_problem("primary-changed", message, name, hint=hint)


def expect_strings(source: RawConnection, replies: list[RawReply]) -> list[bytes]:
    """Return the replies as strings. Raises NodeFailed if any has another type."""
    if {*map(type, replies)} != {bytes}:
        raise_errors(source.node, *replies, Rejected("its reply has the wrong type", command="SCAN"))
    return cast("list[bytes]", replies)
