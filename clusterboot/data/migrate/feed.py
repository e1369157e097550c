"""Reads a primary's replication stream (the feed), as a replica would, to learn which keys change."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import cast

from clusterboot.base.deadline import note_progress
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.saves import save_progress
from clusterboot.core.nodes.views import View
from clusterboot.data.migrate.cutover_timing import overflow_problem
from clusterboot.data.migrate.refusals import CHECK_SOURCE, FEED_NAME
from clusterboot.data.session import running_alongside
from clusterboot.errors import ClusterbootError, NodeFailed, OutOfTime, node_problem
from clusterboot.wire.ask import INFO_PERSISTENCE, Asker
from clusterboot.wire.nested import parse_values
from clusterboot.wire.raw import RawConnection, encode_command
from clusterboot.wire.replies import raise_errors

_ACK_SECONDS = 0.25
# Unread writes are kept here, because in the source's output buffer they would use its memory.
_MAX_UNREAD_BYTES = 2**30
# The stream is read between two portions, and reading has to outrun parsing.
_PARSE_BYTES = 2**15


class Feed:
    """One primary's writes. `received` is the replication offset up to which they have arrived."""

    def __init__(self, connection: RawConnection, offset: int) -> None:
        self._connection = connection
        self.received = self.parsed = offset
        self._chunks: list[bytes] = []
        self._needed = offset + 1  # the next command is not complete before this offset
        self._arrived = asyncio.Event()
        self._failure: ClusterbootError | None = None

    async def receive(self) -> None:
        """Collect the stream until it breaks. The next `wait_for` then raises."""
        node = self._connection.node
        try:
            while self.received - self.parsed <= _MAX_UNREAD_BYTES:
                self._chunks.append(await self._connection.read_writes())
                self.received += len(self._chunks[-1])
                self._arrived.set()
            self._failure = OutOfTime(overflow_problem(node))
        except NodeFailed:
            message = f"{node} stopped sending its writes."
            hint = f"check its log, and {CHECK_SOURCE}"
            self._failure = NodeFailed(node_problem("feed-lost", message, node, hint=hint))
        self._arrived.set()

    async def acknowledge(self) -> None:
        """Keep the primary from dropping this reader. It also starts the stream only after the first call."""
        while True:
            self._connection.acknowledge_nothing()
            await asyncio.sleep(_ACK_SECONDS)

    async def wait_for(self, offset: int) -> None:
        """Wait until the stream has arrived up to `offset`. Raises if it is broken."""
        while self.received < offset and not self._failure:
            self._arrived.clear()
            await self._arrived.wait()
        if self._failure:
            raise self._failure

    def commands(self) -> Iterator[list[tuple[list[bytes], int, int]]]:
        """Yield the commands that have arrived, in portions, each with the offsets of its start and end."""
        data, position = b"".join(self._chunks) if self.received >= self._needed else b"", 0
        if data:
            self._chunks.clear()
        while (size := self._needed - self.parsed) <= len(data) - position:
            piece = data[position : position + max(2 * size, _PARSE_BYTES)]
            values, ends, missing = parse_values(piece)
            offsets = [self.parsed, *(self.parsed + end for end in ends)]
            self._needed = self.parsed + len(piece) + missing
            position, self.parsed = position + offsets[-1] - self.parsed, offsets[-1]
            yield [*zip(cast("list[list[bytes]]", values), offsets, offsets[1:], strict=False)]
        if data:
            self._chunks.insert(0, data[position:])


@asynccontextmanager
async def open_feed(fleet: Asker, primary: View) -> AsyncIterator[Feed]:
    """Yield the feed of a primary, which has all writes from this moment on. Raises NodeFailed."""
    # Ask for a file without keys. Redis 6.2 does not know that option, and sends all keys.
    # Valkey is not told a version, because it would then wait for this reader in CLUSTER SETSLOT.
    options = [b"capa eof capa psync2".split(), [b"rdb-filter-only", b""]]
    commands = [encode_command(b"REPLCONF", *words) for words in options]
    async with fleet.raw(name := primary.name) as connection:
        naming = encode_command(b"CLIENT", b"SETNAME", FEED_NAME.encode())
        raise_errors(name, *await connection.ask("CLIENT SETNAME", naming, 1))
        raise_errors(name, (await connection.ask("REPLCONF", b"".join(commands), len(commands)))[0])
        async with running_alongside(_note_save_progress(fleet, primary)):
            feed = Feed(connection, await connection.psync())
            async for _ in connection.rdb_file():
                note_progress()
        tasks = [asyncio.ensure_future(job) for job in (feed.receive(), feed.acknowledge())]
        try:
            yield feed
        finally:
            for task in tasks:
                task.cancel()


async def _note_save_progress(fleet: Asker, primary: View) -> None:
    """Count a running save as progress. The stream starts only after it, which may take minutes."""
    while True:
        await asyncio.sleep(1)
        with suppress(NodeFailed):  # a node is silent while it forks
            fields = parse_fields(*await fleet.ask(primary.name, INFO_PERSISTENCE))
            note_progress(
                *save_progress(primary, fields), key=(primary.name, fields.get("rdb_last_save_time"))
            )
