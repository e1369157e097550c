"""A single connection to a node. redis-py connects and authenticates, and `ReplyReader` reads the replies.

A subclass of AbstractConnection opens the stream. The only private redis-py names that it uses are
`_connect`, `_host_error`, `_reader` and `_writer`. redis-py's parsers are unsuitable because they strip codes
such as NOAUTH from error replies, close the connection on LOADING, and trust every declared length.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Any

from redis.asyncio.connection import AbstractConnection
from redis.exceptions import ResponseError

from clusterboot.base.addresses import is_unix_socket
from clusterboot.base.x509 import Certificate
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.node_commands import command_name
from clusterboot.wire.raw import encode_command, write_chunks
from clusterboot.wire.replies import (
    Command,
    FilteredCommand,
    Rejected,
    Reply,
    explain_reply,
    hide_secrets,
    too_long_problem,
)
from clusterboot.wire.tls import peer_certificates
from clusterboot.wire.traffic import Recorder

# Limits for all replies to one request. CLUSTER LINKS for 2,000 nodes is 1 MB with 52,000 elements.
MAX_BYTES = 8 * 2**20
MAX_ELEMENTS = 60_000
MAX_DEPTH = 8
# These commands return key names, values, functions, clients or moves. No server can be asked for a limited
# number of bytes of them: a single name or element may have 512 MB, MEMORY USAGE only samples a value, and a
# compact value is scanned in one go. So a request with one of them gets _DATA_FACTOR times the limits: 1 GiB.
_USER_DATA_COMMANDS = {
    *("CLUSTER GETKEYSINSLOT", "SCAN", "DUMP", "LRANGE", "ZRANGE", "HSCAN", "HGET", "SSCAN"),
    *("FUNCTION LIST", "CLIENT LIST", "CLUSTER GETSLOTMIGRATIONS", "CLUSTER MIGRATION"),
}
_DATA_FACTOR = 128
# The maximum line length and the size of each read, in bytes.
_MAX_LINE_BYTES, _CHUNK_BYTES = 2**16, 2**16
# Keys are binary, so bytes that are not valid UTF-8 become lone surrogates and are sent back unchanged.
# `render/words` and `render/json` escape them.
KEEP_BYTES = "surrogateescape"
_ONE_LINE_REPLIES = re.compile(r"([:+][^\r\n]*\r\n)+")


class ReplyTooLong(ValueError):
    """A RESP2 reply has too many bytes or elements. The message says which limit."""


class Connection(AbstractConnection):
    """A connection that never retries and closes without waiting. `connect` opens it and sends AUTH."""

    def __init__(
        self, ip: str, port: int, username: str | None, password: str | None, tls: dict[str, Any]
    ) -> None:
        """Take a numeric address or the path of a Unix socket, and the TLS arguments of `open_connection`."""
        super().__init__(
            # Without a username, the old form of AUTH is sent, which servers before Redis 6 also understand.
            username=username if password else None,
            password=password,
            protocol=2,
            socket_timeout=None,
            socket_connect_timeout=None,
            encoding_errors=KEEP_BYTES,
        )
        # Skip CLIENT SETINFO, which a node might reject. redis-py 7 uses driver_info, and earlier versions
        # use lib_name and lib_version.
        self.driver_info = self.lib_name = self.lib_version = None
        self.user = (username if password else None) or "default"
        self._ip, self._port, self._tls = ip, port, tls
        self.handshake_begun = self.accepted = False

    async def _connect(self) -> None:
        if is_unix_socket(self._ip):
            self.streams = await asyncio.open_unix_connection(self._ip)
        elif self._tls:
            # Connect first and start TLS afterward, so that the caller knows which of the two timed out.
            tcp = await _connected_socket(self._ip, self._port)
            self.handshake_begun = True
            self.streams = await asyncio.open_connection(sock=tcp, ssl_handshake_timeout=inf, **self._tls)
        else:
            self.streams = await asyncio.open_connection(self._ip, self._port)
        self._reader, self._writer = self.streams
        self._replies = ReplyReader(self._reader)
        self.accepted = True

    def _host_error(self) -> str:
        return f"{self._ip}:{self._port}"

    def repr_pieces(self) -> list[tuple[str, Any]]:
        """Return the fields that redis-py shows in a connection's repr."""
        return [("host", self._ip), ("port", self._port)]

    async def send(
        self, commands: Iterable[Command], on_progress: Callable[[], None], *, user_data: bool
    ) -> None:
        """Send `commands` in one go. Each produces one reply, which `receive` reads.

        `user_data` means that the replies contain user data. `on_progress` is called for each MiB that is
        sent, and for each MiB of user data that is received.
        """
        self._replies.reset_limits(on_progress if user_data else None)
        assert self._writer is not None, "connect comes first"
        await write_chunks(writer := self._writer, b"".join(map(_encode, commands)), on_progress)
        await writer.drain()

    def prepare_write(self, commands: Iterable[Command]) -> Callable[[], None]:
        """Encode `commands` in advance, and return a function that only has to write them."""
        self._replies.reset_limits()
        assert self._writer is not None, "connect comes first"
        return partial(self._writer.write, b"".join(map(_encode, commands)))

    async def receive(self, limit: int = 1, line_filter: str = "") -> list[Reply]:
        """Wait for the next reply, and return it with any others that have arrived, up to `limit` in total.

        See `ReplyReader.read` for the errors, and for `line_filter`, which applies to the first reply.
        """
        return [await self._replies.read(line_filter), *self._replies.read_buffered(limit - 1)]

    async def read_response(self, *_: Any, **__: Any) -> Any:
        """Return the next reply, or raise it if it is an error. redis-py calls this for the AUTH reply."""
        [reply] = await self.receive()
        if isinstance(reply, Rejected):
            raise ResponseError(reply)
        return reply

    @property
    def closed(self) -> bool:
        """Whether the node has closed the connection."""
        return self._reader is not None and self._reader.at_eof()

    @property
    def descriptor(self) -> int:
        """The file descriptor of an open connection."""
        assert self._writer is not None, "connect comes first"
        return int(self._writer.get_extra_info("socket").fileno())

    @property
    def certificates(self) -> list[Certificate]:
        """The node's TLS certificate, then those of its CAs; empty unless the connection is open."""
        return peer_certificates(self._writer) if self._writer else []

    def abort(self) -> None:
        """Close the connection immediately, without waiting for a node that may be gone."""
        if self._writer is not None:
            self._writer.transport.abort()
            self._writer = self._reader = None

    async def disconnect(self, *_: Any, **__: Any) -> None:
        """Same as `abort`. redis-py calls this after errors, and its own implementation would wait."""
        self.abort()


class ReplyReader:
    """Reads one connection's RESP2 replies. Nodes are not trusted, so size, elements and depth are capped."""

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        # The received data, one character per byte, and the offset at which the next reply starts.
        self._data, self._offset = "", 0
        self.reset_limits()

    def reset_limits(self, on_progress: Callable[[], None] | None = None) -> None:
        """Reset the limits for the replies to the next request.

        With `on_progress`, the higher limits for user data apply, and it is called for each MiB received.
        """
        self._on_progress, self._received = on_progress, 0
        self._factor = _DATA_FACTOR if on_progress else 1
        self._bytes_left, self._elements_left = self._factor * MAX_BYTES, self._factor * MAX_ELEMENTS

    async def read(self, line_filter: str = "", depth: int = 1) -> Reply:
        """Return the next reply. Error replies are `Rejected` values.

        A bulk reply keeps all its bytes (`KEEP_BYTES`), so that it can be sent back. If `line_filter` is
        given, only the lines that contain it are kept, and the reply may be of any length.

        Raises ReplyTooLong, another ValueError for invalid RESP2, or ConnectionResetError if the stream ends.
        """
        if depth > MAX_DEPTH:
            raise ValueError("reply is nested too deeply")
        line = await self._read_line()
        kind, content = line[:1], line[1:]
        if kind == "+":
            return _decode(content, "replace")
        if kind == "-":
            return Rejected(_decode(content, "replace"))
        if kind == ":":
            return int(content)
        if kind not in ("$", "*"):
            raise ValueError("not a valid RESP2 reply")
        length = int(content)
        if length == -1:
            return None
        if length < 0:
            raise ValueError(f"invalid reply length {length}")
        if kind == "*":
            return await self._read_list(length, depth)
        if line_filter:
            return await self._read_lines_with(line_filter, length)
        return _decode((await self._read_exactly(length + 2))[:-2])

    async def _read_list(self, length: int, depth: int) -> list[Reply]:
        self._elements_left -= length
        if self._elements_left < 0:
            raise ReplyTooLong(f"more than {self._factor * MAX_ELEMENTS:,} elements")
        elements: list[Reply] = []
        while len(elements) < length:
            elements += self.read_buffered(length - len(elements))
            if len(elements) < length:
                elements.append(await self.read(depth=depth + 1))
        return elements

    def read_buffered(self, limit: int) -> list[Reply]:
        """Return up to `limit` replies that are already in the buffer. Stops at the first error or list.

        This is the fast path for nearly all replies. Awaiting thousands of them one by one would dominate the
        run time.
        """
        data, offset = self._data, self._offset
        replies: list[Reply] = []
        while len(replies) < limit:
            if match := _ONE_LINE_REPLIES.match(data, offset):
                *lines, tail = match[0].split("\r\n", limit - len(replies))
                replies += [
                    int(line[1:]) if line[0] == ":" else _decode(line[1:], "replace") for line in lines
                ]
                offset = match.end() - len(tail)
                continue
            if not data.startswith("$", offset) or (end := data.find("\r\n", offset)) < 0:
                break
            stop = end + 2 + int(data[offset + 1 : end])
            if stop < end + 2 or stop + 2 > len(data):
                break
            replies.append(_decode(data[end + 2 : stop]))
            offset = stop + 2
        self._consume(offset - self._offset)
        return replies

    async def _read_line(self) -> str:
        while (end := self._data.find("\r\n", self._offset)) < 0:
            if len(self._data) - self._offset > _MAX_LINE_BYTES:
                raise ValueError("line is too long")
            await self._receive()
        return self._consume(end + 2 - self._offset)[:-2]

    async def _read_lines_with(self, line_filter: str, length: int) -> str:
        """Return the lines of a bulk reply that contain `line_filter`. Only those count toward MAX_BYTES."""
        matches, tail = [], ""
        while length:
            part = await self._read_exactly(min(length, _CHUNK_BYTES))
            length -= len(part)
            *lines, tail = (tail + part).split("\n")
            for line in lines:
                if line_filter in line:
                    matches.append(line)
                else:
                    self._bytes_left += len(line) + 1
        await self._read_exactly(2)
        return _decode("\n".join([*matches, tail]))

    async def _read_exactly(self, length: int) -> str:
        if length > self._bytes_left:
            raise self._size_error()
        await self._receive(length - len(self._data) + self._offset)
        return self._consume(length)

    async def _receive(self, missing: int = 1) -> None:
        """Add at least `missing` bytes to the buffer. Joining them only once keeps long replies fast."""
        parts = []
        while missing > 0:
            data = await self._stream.read(_CHUNK_BYTES)
            if not data:
                raise ConnectionResetError("the stream ended in the middle of a reply")
            parts.append(data.decode("latin-1"))
            missing -= len(data)
            mebibytes, self._received = divmod(self._received + len(data), 2**20)
            if mebibytes and self._on_progress:
                self._on_progress()
        if parts:
            self._data, self._offset = "".join([self._data[self._offset :], *parts]), 0

    def _size_error(self) -> ReplyTooLong:
        return ReplyTooLong(f"more than {self._factor * MAX_BYTES >> 20:,} MiB")

    def _consume(self, length: int) -> str:
        self._bytes_left -= length
        if self._bytes_left < 0:
            raise self._size_error()
        taken = self._data[self._offset : self._offset + length]
        self._offset += length
        if self._offset == len(self._data):
            # Otherwise each connection would keep its last reply in memory.
            self._data, self._offset = "", 0
        return taken


async def _connected_socket(ip: str, port: int) -> socket.socket:
    # asyncio sets TCP_NODELAY only if the protocol is given explicitly.
    tcp = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, proto=socket.IPPROTO_TCP)
    try:
        tcp.setblocking(False)
        await asyncio.get_running_loop().sock_connect(tcp, (ip, port))
    except BaseException:
        tcp.close()
        raise
    return tcp


def _encode(command: Command) -> bytes:
    """Encode a command as RESP. redis-py's encoder is several times slower, and moves send many commands."""
    text = "".join([f"${len(word)}\r\n{word}\r\n" for word in command])
    if text.isascii():
        return f"*{len(command)}\r\n{text}".encode()
    return encode_command(*(word.encode(errors=KEEP_BYTES) for word in command))


def _decode(data: str, errors: str = KEEP_BYTES) -> str:
    """Decode UTF-8 data that is stored as one character per byte."""
    return data if data.isascii() else data.encode("latin-1").decode(errors=errors)


async def exchange(
    connection: Connection,
    node: str,
    commands: tuple[Command, ...],
    secrets: Iterable[str],
    batch_size: int | None,
    on_progress: Callable[[], None],
    recorder: Recorder | None,
    *,
    sent: bool = False,
) -> list[Reply]:
    """Send commands to `node` and return the replies. `on_progress` is called whenever the node advances.

    With `batch_size`, commands are sent in batches of that size with at most two in flight, and an error
    reply stops the sending. `secrets` are hidden in error replies. `recorder` receives every command and
    reply. `sent` means that the commands have already been sent.
    """
    size = batch_size or max(1, len(commands))
    packets = deque(commands[start : start + size] for start in range(0, len(commands), size))
    replies: list[Reply] = []
    # A filtered reply has no size limit, so it must not extend its timeout.
    unfiltered = (command_name(command) for command in commands if not isinstance(command, FilteredCommand))
    awaited, user_data = 0, not _USER_DATA_COMMANDS.isdisjoint(unfiltered)
    while packets or len(replies) < awaited:
        if packets and awaited - len(replies) <= size:
            packet = packets.popleft()
            if recorder is not None:
                recorder.on_send(len(packet))
            if not sent:
                await connection.send(packet, on_progress, user_data=user_data)
            awaited += len(packet)
            continue
        command = commands[len(replies)]
        line_filter = command.line_filter if isinstance(command, FilteredCommand) else ""
        try:
            received = await connection.receive(awaited - len(replies), line_filter)
        except (OSError, ValueError) as error:
            if problem := _explain(error, node, command, replies):
                raise NodeFailed(problem) from error
            raise
        if isinstance(received[0], Rejected):
            received[0] = Rejected(hide_secrets(secrets, received[0]), connection.user, command_name(command))
            packets.clear()
        replies += received
        if recorder is not None:
            for reply in received:
                recorder.on_reply(reply)
        on_progress()
    return replies


def _explain(error: Exception, node: str, command: Command, replies: list[Reply]) -> Problem | None:
    """Return why `command` got no reply, if the node or the reply reader gave a reason."""
    if replies and isinstance(replies[0], Rejected):
        # The server gave the reason and hung up: too many clients, or protected mode.
        return explain_reply(replies[0], node)
    if isinstance(error, ReplyTooLong):
        return too_long_problem(node, command_name(command), str(error))
    return None
