"""Limits what redis-py's parser reads from a node, because the parser trusts every declared length."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from io import BytesIO
from typing import NamedTuple

from clusterboot.base.wording import MEGABYTE, megabytes
from clusterboot.wire.nested import MAX_LINE_BYTES
from clusterboot.wire.node_commands import command_name
from clusterboot.wire.replies import Command


class Limits(NamedTuple):
    """The limits for all replies to one request together: their bytes, and the elements of their lists."""

    size: int
    elements: int


# For comparison, CLUSTER LINKS for 2,000 nodes is 1 MB and has 52,000 elements.
USUAL_LIMITS = Limits(size=8 * MEGABYTE, elements=60_000)
# Room for 100,000 clients, whose lines have 400 to 700 bytes.
_CLIENT_LIST_LIMITS = Limits(size=100 * MEGABYTE, elements=USUAL_LIMITS.elements)
# For key names, values, functions and slot migrations. A client cannot keep such replies small:
# - No server lets a client cap their size in bytes, and a single key name or element may have 512 MB.
# - MEMORY USAGE cannot predict their size, because it only samples a value.
# - Even a scan returns a whole value in one go if the value is compactly encoded.
_USER_DATA_LIMITS = Limits(size=1024 * MEGABYTE, elements=7_680_000)
_USER_DATA_COMMANDS = (
    "CLUSTER GETKEYSINSLOT",
    "SCAN",
    "RANDOMKEY",
    "DUMP",
    "LRANGE",
    "ZRANGE",
    "HSCAN",
    "HMGET",
    "SSCAN",
    "SMISMEMBER",
    "XRANGE",
    "XINFO",
    "XPENDING",
    "FUNCTION LIST",
    "CLUSTER GETSLOTMIGRATIONS",
    "CLUSTER MIGRATION",
    "CLUSTER SLOT-STATS",  # a few hundred kB, but with more elements than other replies may have
)
_LIMITS_BY_COMMAND = {
    "CLIENT LIST": _CLIENT_LIST_LIMITS,
    **dict.fromkeys(_USER_DATA_COMMANDS, _USER_DATA_LIMITS),
}
# The size of each read. It is small because each of a thousand connections keeps its last chunk.
_CHUNK_BYTES = 2**14


def limits_for(commands: Sequence[Command]) -> Limits:
    """Return the highest limits that any of `commands` needs."""
    # A command's name has at most two words, so commands with the same first two words need only one lookup.
    starts = {command[:2] for command in commands}
    names = [command_name([word.upper() for word in start]) for start in starts]  # `call` takes any case
    return max([_LIMITS_BY_COMMAND.get(name, USUAL_LIMITS) for name in names], default=USUAL_LIMITS)


class ReplyTooLong(ValueError):
    """A reply has too many bytes or elements. The message names the limit that it exceeds."""


class LimitedStream:
    """Has the two methods of a StreamReader that redis-py's Python parser calls.

    They raise ReplyTooLong beyond a limit, and ConnectionResetError if the stream ends. They read from a
    buffer of their own, because StreamReader's methods would double the parser's time. `received` counts the
    bytes of the current request's replies.
    """

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        self._buffer = BytesIO()
        self.begin_request(USUAL_LIMITS, on_progress=lambda: None)

    def begin_request(self, limits: Limits, on_progress: Callable[[], None]) -> None:
        """Apply `limits` to the replies from now on, and call `on_progress` for each megabyte of them."""
        self._limits = limits
        self._on_progress = on_progress
        self.received = 0
        self._elements = 0

    async def readline(self) -> bytes:
        """Return the first line of a reply or an element. Raises ValueError if it cannot be RESP."""
        line = self._buffer.readline()
        while not line.endswith(b"\r\n"):
            if line.endswith(b"\n") or len(line) > MAX_LINE_BYTES:
                raise ValueError("not a valid RESP2 reply")
            self._check_room(1)
            self._buffer = BytesIO(await self._receive(_CHUNK_BYTES))
            line += self._buffer.readline()
        if line[:1] == b"*":
            self.count_elements(int(line[1:]))
        return line

    async def readexactly(self, size: int) -> bytes:
        """Return a string with its line end. A string that is too long is refused before it is read."""
        if size < 2:
            raise ValueError("a string has a negative length")
        start = self._buffer.read(min(size, _CHUNK_BYTES))  # `size` may be too big for BytesIO
        if len(start) == size:
            return start
        self._check_room(size - len(start))
        string = BytesIO()
        string.write(start)
        while missing := size - string.tell():
            string.write(await self._receive(min(missing, MEGABYTE)))
        return string.getvalue()

    async def read_at_least(self, size: int) -> bytes:
        """For `RawCodec`: return `size` bytes, and any that arrived with them. It counts the elements."""
        if size > _CHUNK_BYTES:
            return await self.readexactly(size)
        data = self._buffer.read()
        while len(data) < size:
            self._check_room(size - len(data))
            data += await self._receive(MEGABYTE)
        return data

    def count_elements(self, length: int) -> None:
        """Count a list of this length against the limit."""
        if length < -1:  # -1 is nil
            raise ValueError("a list has a negative length")
        self._elements += max(0, length)
        if self._elements > self._limits.elements:
            raise ReplyTooLong(f"more than {self._limits.elements:,} elements")

    def _check_room(self, size: int) -> None:
        if self.received + size > self._limits.size:
            raise ReplyTooLong(f"more than {megabytes(self._limits.size)}")

    async def _receive(self, most: int) -> bytes:
        chunk = await self._stream.read(most)
        if not chunk:
            raise ConnectionResetError("the stream ended in the middle of a reply")
        self.received += len(chunk)
        if self.received % MEGABYTE < len(chunk):  # another megabyte is complete
            self._on_progress()
        return chunk
