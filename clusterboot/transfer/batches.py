"""Iterates over one server's keys in batches, with several batches in flight at a time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from itertools import compress
from typing import NamedTuple, cast

from clusterboot.base.slots import SLOT_COUNT, Slots, slots_of
from clusterboot.errors import NodeFailed, Problem, node_problem
from clusterboot.keys.node_keys import used_databases
from clusterboot.nodes.memory import data_size, free_memory
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, Views
from clusterboot.transfer.router import Router
from clusterboot.transfer.session import Session, run_all
from clusterboot.wire.ask import Asker
from clusterboot.wire.raw import RawConnection, RawReply, any_rejected, encode_command, encode_per_key
from clusterboot.wire.replies import Rejected, raise_errors

# Max keys per batch, and the bounds of `Origin.batch_bytes`. A large batch does not block a server, which
# reads it in pieces and serves its other clients in between.
_MAX_KEYS, _MAX_BYTES, _MIN_BYTES = 2000, 2**20, 2**15
# Batches in flight at one time, enough to keep the source, this process and the target all busy.
_BATCHES_IN_FLIGHT = 6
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
    seconds the server's clock is ahead of this machine's.
    """

    source: str
    fleet: Asker
    view: View
    slots: Slots
    rewording_errors: Callable[[], AbstractContextManager[None]] = nullcontext
    clock_offset: float = 0.0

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
        return [size if isinstance(size, int) else 0 for size in await self.scan.ask(self, "MEMORY USAGE")]

    async def types(self) -> set[str]:
        """Return the types of the keys."""
        kinds = {*await self.scan.ask(self, "TYPE")}
        return {kind.decode(errors="replace") for kind in kinds if isinstance(kind, bytes)}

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
        if command == "PTTL":
            base = int(1000 * (time.time() + self.scan.origin.clock_offset))
            return values._replace(expiry=[ttl if ttl == -1 else base + ttl for ttl in values.expiry])
        return values


BatchHandler = Callable[[Batch], Awaitable[None]]


class Scan:
    """One pass over a server's keys. `keys` counts the keys in `slots`, and `skipped` counts the rest."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.slots = {*origin.slots}
        self.keys = self.skipped = 0

    async def run(self, session: Session, views: Views, handle: BatchHandler) -> None:
        """Call `handle` for each batch of keys. `views` are those of the target cluster."""
        origin = self.origin
        low_memory = min(map(free_memory, views.primaries)) < _LOW_MEMORY_BYTES
        max_keys = _LOW_MEMORY_KEYS if low_memory else _MAX_KEYS
        size = b"%d" % max(1, min(max_keys, origin.batch_bytes // origin.average_size))
        cursors = dict.fromkeys(used_databases(origin.view), b"")
        cursor_lock = asyncio.Lock()

        async def worker(database: int) -> None:
            async with AsyncExitStack() as connections:
                source = await self._connect(database, connections)
                target = Router(session, views, database, connections)
                while True:
                    async with cursor_lock:
                        if cursors[database] == b"0" or not self.slots:
                            return
                        command = encode_command(b"SCAN", cursors[database] or b"0", b"COUNT", size)
                        with origin.rewording_errors():
                            cursors[database], *keys = await self._list_keys(source, command)
                    batch = Batch(self, database, keys, slots_of(keys), source, target)
                    await self._handle_batch(batch, handle)
                    self._note_progress(session)

        for database in cursors:
            await run_all(worker(database) for _ in range(_BATCHES_IN_FLIGHT))

    async def _connect(self, database: int, connections: AsyncExitStack) -> RawConnection:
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
        with self.origin.rewording_errors():
            commands = b"".join(encode_per_key(names, batch.keys))
            replies = await batch.source.ask(names[0], commands, len(names) * len(batch.keys))
            if any_rejected(replies):
                self._handle_rejections(batch, replies)
        return replies

    async def split_batch(self, batch: Batch) -> list[Batch]:
        """Split a batch into parts that are small enough to read in one request.

        The default is not to split. SCAN returns keys in random order, so a batch rarely has several big
        keys.
        """
        return [batch]

    def _handle_rejections(self, batch: Batch, replies: list[RawReply]) -> None:
        raise_errors(batch.source.node, *replies)


def restart_problem(name: str) -> Problem:
    """Return the problem for a source server whose run_id has changed."""
    message = f"{name} restarted during the restore, or its address points to more than one server."
    hint = "check that it still has its keys, and that the address is not a load balancer"
    return node_problem("primary-changed", message, name, hint=hint)


def expect_strings(source: RawConnection, replies: list[RawReply]) -> list[bytes]:
    """Return the replies as strings. Raises NodeFailed if any has another type."""
    if {*map(type, replies)} != {bytes}:
        raise_errors(source.node, *replies, Rejected("its reply has the wrong type", command="SCAN"))
    return cast("list[bytes]", replies)
