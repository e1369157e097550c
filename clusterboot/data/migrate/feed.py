"""Collects and parses a primary's replication stream (the feed), to learn which keys change."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import cast

from clusterboot.core.nodes.views import View
from clusterboot.data.migrate.cutover_timing import overflow_problem
from clusterboot.data.migrate.refusals import CHECK_SOURCE
from clusterboot.data.migrate.replication_link import ReplicationLink, WritesMissed
from clusterboot.errors import ClusterbootError, NodeFailed, OutOfTime, node_problem
from clusterboot.wire.ask import Asker
from clusterboot.wire.nested import parse_values
from clusterboot.wire.outages import OUTAGE_SECONDS, outlasting_deadline
from clusterboot.wire.pauses import timeout_without_pauses

_ACK_SECONDS = 0.25
# Max bytes of unparsed writes that a feed keeps. They wait on this machine, because they would use the
# source's memory if they waited in its output buffer.
_MAX_UNPARSED_BYTES = 2**30
# Parse about this many bytes at a time. The stream is read only between two such portions, so a big portion
# would make the feed fall behind.
_PARSE_BYTES = 2**15


class Feed:
    """One primary's writes.

    The stream has arrived up to the replication offset `received`, and is parsed up to the offset `parsed`.
    """

    def __init__(self, link: ReplicationLink, offset: int) -> None:
        self._link = link
        self.received = offset
        self.parsed = offset
        self._chunks: list[bytes] = []
        self._needed_offset = offset + 1  # the next command is not complete before this offset
        self._arrived = asyncio.Event()
        self._failure: ClusterbootError | None = None

    async def receive(self) -> None:
        """Collect the stream until it is lost or too much is unparsed. From then on, `wait_for` raises."""
        node = self._link.node
        try:
            while self.received - self.parsed <= _MAX_UNPARSED_BYTES:
                chunk = await self._link.read_writes()
                self._chunks.append(chunk)
                self.received += len(chunk)
                self._arrived.set()
            self._failure = OutOfTime(overflow_problem(node))
        except WritesMissed:
            message = f"{node} no longer has the writes that were missed while a connection was broken."
            hint = f"raise its repl-backlog-size as --dry-run shows, and {CHECK_SOURCE}"
            self._failure = NodeFailed(node_problem("feed-lost", message, node, hint=hint))
        except NodeFailed:
            self._failure = _stopped_error(node, suspects="its log")
        self._arrived.set()  # wake up `wait_for`, so that it sees the failure

    async def acknowledge(self) -> None:
        """Keep sending ACKs, so that the primary does not drop this reader.

        The primary starts its stream only after the first ACK.
        """
        while True:
            self._link.acknowledge_nothing()
            await asyncio.sleep(_ACK_SECONDS)

    async def wait_for(self, offset: int) -> None:
        """Wait until the stream has arrived up to `offset`. Raises if it is lost, or stays silent."""
        while self.received < offset and not self._failure:
            self._arrived.clear()
            try:
                with outlasting_deadline():
                    async with timeout_without_pauses(OUTAGE_SECONDS):
                        await self._arrived.wait()
            except TimeoutError:
                raise _stopped_error(self._link.node, suspects="its log and any firewall or VPN") from None
        if self._failure:
            raise self._failure

    def commands(self) -> Iterator[list[tuple[list[bytes], int, int]]]:
        """Yield the commands that have arrived, in portions.

        Each command comes with the replication offsets at which it starts and ends.
        """
        if self.received < self._needed_offset:
            return
        data = b"".join(self._chunks)
        self._chunks.clear()
        data_start_offset = self.parsed
        data_end_offset = data_start_offset + len(data)
        while self._needed_offset <= data_end_offset:
            position = self.parsed - data_start_offset
            min_command_bytes = self._needed_offset - self.parsed
            # Take twice the bytes that the next command is known to need. Otherwise, a huge command would be
            # parsed again for each of its words.
            size = max(2 * min_command_bytes, _PARSE_BYTES)
            portion = data[position : position + size]
            values, ends_in_portion, missing_bytes = parse_values(portion)
            commands = cast("list[list[bytes]]", values)
            ends = [self.parsed + end for end in ends_in_portion]
            # `starts` has one entry more than `ends`: the start of the next, incomplete command.
            starts = [self.parsed, *ends]
            self._needed_offset = self.parsed + len(portion) + missing_bytes
            self.parsed = starts[-1]
            yield list(zip(commands, starts, ends, strict=False))
        unparsed = data[self.parsed - data_start_offset :]
        self._chunks.insert(0, unparsed)  # more chunks may have arrived between two portions


def _stopped_error(node: str, suspects: str) -> NodeFailed:
    hint = f"check {suspects}, and {CHECK_SOURCE}"
    return NodeFailed.of("feed-lost", f"{node} stopped sending its writes.", node=node, hint=hint)


@asynccontextmanager
async def open_feed(fleet: Asker, primary: View, client_name: str) -> AsyncIterator[Feed]:
    """Yield a feed that gets all of the primary's writes from this moment on. Raises NodeFailed."""
    async with AsyncExitStack() as stack:
        link = ReplicationLink(fleet, primary, client_name, stack)
        await link.attach()
        feed = Feed(link, link.offset)
        tasks = [asyncio.ensure_future(feed.receive()), asyncio.ensure_future(feed.acknowledge())]
        try:
            yield feed
        finally:
            for task in tasks:
                task.cancel()
