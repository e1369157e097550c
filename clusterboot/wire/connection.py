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

from clusterboot.base.addresses import is_socket
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.node_commands import name_of
from clusterboot.wire.raw import write
from clusterboot.wire.replies import Command, Filtered, Rejected, Reply, explain, hide, too_long
from clusterboot.wire.traffic import Record

# Limits for all replies to one request. CLUSTER LINKS for 2,000 nodes is 1 MB with 52,000 elements.
MAX_BYTES = 8 * 2**20
MAX_ELEMENTS = 60_000
MAX_DEPTH = 8
# These commands return key names, values, functions or a log of moves. No server can be asked for a limited
# number of bytes of them: a single name or element may have 512 MB, MEMORY USAGE only samples a value, and a
# compact value is scanned in one go. So a request with one of them gets _DATA_FACTOR times the limits: 1 GiB.
_USER_DATA = frozenset(
    {
        *("CLUSTER GETKEYSINSLOT", "SCAN", "DUMP", "LRANGE", "ZRANGE", "HSCAN", "HGET", "SSCAN"),
        *("FUNCTION LIST", "CLUSTER GETSLOTMIGRATIONS", "CLUSTER MIGRATION"),
    }
)
_DATA_FACTOR = 128
# The maximum line length and the size of each read, in bytes.
_MAX_LINE, _CHUNK = 2**16, 2**16
# Keys are binary, so bytes that are not valid UTF-8 become lone surrogates and are sent back unchanged.
# `render/words` and `render/json` escape them.
BYTES_KEPT = "surrogateescape"
_LINES = re.compile(r"([:+][^\r\n]*\r\n)+")


class TooLong(ValueError):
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
            encoding_errors=BYTES_KEPT,
        )
        # Skip CLIENT SETINFO, which a node might reject. redis-py 7 uses driver_info, and earlier versions
        # use lib_name and lib_version.
        self.driver_info = self.lib_name = self.lib_version = None
        self.user = (username if password else None) or "default"
        self._ip, self._port, self._tls = ip, port, tls
        self.handshake_begun = self.accepted = False

    async def _connect(self) -> None:
        if is_socket(self._ip):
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
        self, commands: Iterable[Command], flows: Callable[[], None] = lambda: None, *, data: bool = False
    ) -> None:
        """Send `commands` in one go. Each produces one reply, which `receive` reads.

        `data` means that the replies contain user data. `flows` is called for each MiB that is sent, and for
        each MiB of user data that is received.
        """
        self._replies.reset_bounds(flows if data else None)
        assert self._writer is not None, "connect comes first"
        await write(writer := self._writer, b"".join(map(_packed, commands)), flows)
        await writer.drain()

    def writes(self, commands: Iterable[Command]) -> Callable[[], None]:
        """Encode `commands` in advance, and return a function that only has to write them."""
        self._replies.reset_bounds()
        assert self._writer is not None, "connect comes first"
        return partial(self._writer.write, b"".join(map(_packed, commands)))

    async def receive(self, most: int = 1, wanted: str = "") -> list[Reply]:
        """Wait for the next reply, and return it with any others that have arrived, up to `most` in total.

        `wanted` filters the lines of the first reply. For that and for the errors, see `ReplyReader.read`.
        """
        return [await self._replies.read(wanted), *self._replies.arrived(most - 1)]

    async def read_response(self, *_: Any, **__: Any) -> Any:
        """Return the next reply, or raise it if it is an error. redis-py calls this for the AUTH reply."""
        [reply] = await self.receive()
        if isinstance(reply, Rejected):
            raise ResponseError(reply)
        return reply

    @property
    def ended(self) -> bool:
        """Whether the node has closed the connection."""
        return self._reader is not None and self._reader.at_eof()

    @property
    def descriptor(self) -> int:
        """The file descriptor of an open connection."""
        assert self._writer is not None, "connect comes first"
        return int(self._writer.get_extra_info("socket").fileno())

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
        self._data, self._at = "", 0
        self.reset_bounds()

    def reset_bounds(self, data_flows: Callable[[], None] | None = None) -> None:
        """Reset the limits for the replies to the next request.

        With `data_flows`, the higher limits for user data apply, and it is called for each MiB received.
        """
        self._data_flows, self._received = data_flows, 0
        self._factor = _DATA_FACTOR if data_flows else 1
        self._bytes, self._elements = self._factor * MAX_BYTES, self._factor * MAX_ELEMENTS

    async def read(self, wanted: str = "", depth: int = 1) -> Reply:
        """Return the next reply. Error replies are `Rejected` values.

        A bulk reply keeps all its bytes (`BYTES_KEPT`), so that it can be sent back. If `wanted` is given,
        only the lines that contain it are kept, and the reply may be of any length.

        Raises TooLong, another ValueError for invalid RESP2, or ConnectionResetError if the stream ends.
        """
        if depth > MAX_DEPTH:
            raise ValueError("reply is nested too deeply")
        line = await self._line()
        kind, content = line[:1], line[1:]
        if kind == "+":
            return _text(content, "replace")
        if kind == "-":
            return Rejected(_text(content, "replace"))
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
            return await self._list(length, depth)
        if wanted:
            return await self._lines_with(wanted, length)
        return _text((await self._exactly(length + 2))[:-2])

    async def _list(self, length: int, depth: int) -> list[Reply]:
        self._elements -= length
        if self._elements < 0:
            raise TooLong(f"more than {self._factor * MAX_ELEMENTS:,} elements")
        elements: list[Reply] = []
        while len(elements) < length:
            elements += self.arrived(length - len(elements))
            if len(elements) < length:
                elements.append(await self.read(depth=depth + 1))
        return elements

    def arrived(self, most: int) -> list[Reply]:
        """Return up to `most` replies that are already in the buffer. Stops at the first error or list.

        This is the fast path for nearly all replies. Awaiting thousands of them one by one would dominate the
        run time.
        """
        data, at = self._data, self._at
        replies: list[Reply] = []
        while len(replies) < most:
            if match := _LINES.match(data, at):
                *lines, tail = match[0].split("\r\n", most - len(replies))
                replies += [int(line[1:]) if line[0] == ":" else _text(line[1:], "replace") for line in lines]
                at = match.end() - len(tail)
                continue
            if not data.startswith("$", at) or (end := data.find("\r\n", at)) < 0:
                break
            stop = end + 2 + int(data[at + 1 : end])
            if stop < end + 2 or stop + 2 > len(data):
                break
            replies.append(_text(data[end + 2 : stop]))
            at = stop + 2
        self._consume(at - self._at)
        return replies

    async def _line(self) -> str:
        while (end := self._data.find("\r\n", self._at)) < 0:
            if len(self._data) - self._at > _MAX_LINE:
                raise ValueError("line is too long")
            await self._receive()
        return self._consume(end + 2 - self._at)[:-2]

    async def _lines_with(self, wanted: str, length: int) -> str:
        """Return the lines of a bulk reply that contain `wanted`. Only those count toward MAX_BYTES."""
        matches, tail = [], ""
        while length:
            part = await self._exactly(min(length, _CHUNK))
            length -= len(part)
            *lines, tail = (tail + part).split("\n")
            for line in lines:
                if wanted in line:
                    matches.append(line)
                else:
                    self._bytes += len(line) + 1
        await self._exactly(2)
        return _text("\n".join([*matches, tail]))

    async def _exactly(self, length: int) -> str:
        if length > self._bytes:
            raise self._too_many_bytes()
        await self._receive(length - len(self._data) + self._at)
        return self._consume(length)

    async def _receive(self, missing: int = 1) -> None:
        """Add at least `missing` bytes to the buffer. Joining them only once keeps long replies fast."""
        parts = []
        while missing > 0:
            data = await self._stream.read(_CHUNK)
            if not data:
                raise ConnectionResetError("the stream ended in the middle of a reply")
            parts.append(data.decode("latin-1"))
            missing -= len(data)
            mebibytes, self._received = divmod(self._received + len(data), 2**20)
            if mebibytes and self._data_flows:
                self._data_flows()
        if parts:
            self._data, self._at = "".join([self._data[self._at :], *parts]), 0

    def _too_many_bytes(self) -> TooLong:
        return TooLong(f"more than {self._factor * MAX_BYTES >> 20:,} MiB")

    def _consume(self, length: int) -> str:
        self._bytes -= length
        if self._bytes < 0:
            raise self._too_many_bytes()
        taken = self._data[self._at : self._at + length]
        self._at += length
        if self._at == len(self._data):
            # Otherwise each connection would keep its last reply in memory.
            self._data, self._at = "", 0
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


def _packed(command: Command) -> bytes:
    """Encode a command as RESP. redis-py's encoder is several times slower, and moves send many commands."""
    text = "".join([f"${len(word)}\r\n{word}\r\n" for word in command])
    if text.isascii():
        return f"*{len(command)}\r\n{text}".encode()
    words = [word.encode(errors=BYTES_KEPT) for word in command]
    return b"*%d\r\n%b" % (len(words), b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))


def _text(data: str, errors: str = BYTES_KEPT) -> str:
    """Decode UTF-8 data that is stored as one character per byte."""
    return data if data.isascii() else data.encode("latin-1").decode(errors=errors)


async def exchange(
    connection: Connection,
    node: str,
    commands: tuple[Command, ...],
    secrets: Iterable[str],
    at_once: int | None,
    heard: Callable[[], None],
    record: Record | None,
    *,
    sent: bool = False,
) -> list[Reply]:
    """Send commands to `node` and return the replies. `heard` is called whenever the node advances.

    With `at_once`, commands are sent in batches of that size with at most two in flight, and an error reply
    stops the sending. `secrets` are hidden in error replies. `record` receives every command and reply.
    `sent` means that the commands have already been sent.
    """
    size = at_once or max(1, len(commands))
    packets = deque(commands[start : start + size] for start in range(0, len(commands), size))
    replies: list[Reply] = []
    awaited, data = 0, not _USER_DATA.isdisjoint(map(name_of, commands))
    while packets or len(replies) < awaited:
        if packets and awaited - len(replies) <= size:
            packet = packets.popleft()
            if record is not None:
                record.sent(len(packet))
            if not sent:
                await connection.send(packet, heard, data=data)
            awaited += len(packet)
            continue
        command = commands[len(replies)]
        wanted = command.wanted if isinstance(command, Filtered) else ""
        try:
            received = await connection.receive(awaited - len(replies), wanted)
        except (OSError, ValueError) as error:
            if problem := _explain(error, node, command, replies):
                raise NodeFailed(problem) from error
            raise
        if isinstance(received[0], Rejected):
            received[0] = Rejected(hide(secrets, received[0]), connection.user, name_of(command))
            packets.clear()
        replies += received
        if record is not None:
            for reply in received:
                record.heard(reply)
        heard()
    return replies


def _explain(error: Exception, node: str, command: Command, replies: list[Reply]) -> Problem | None:
    """Return why `command` got no reply, if the node or the reply reader gave a reason."""
    if replies and isinstance(replies[0], Rejected):
        # The server gave the reason and hung up: too many clients, or protected mode.
        return explain(replies[0], node)
    return too_long(node, name_of(command), str(error)) if isinstance(error, TooLong) else None
