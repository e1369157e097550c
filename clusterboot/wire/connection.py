"""One connection to a node: redis-py connects and authenticates; `ReplyReader` reads replies.

A subclass of AbstractConnection opens the stream. The only private names of redis-py that it uses are
`_connect`, `_host_error`, `_reader` and `_writer`. redis-py's parsers cannot be used: they drop codes such as
NOAUTH from error replies, close the connection on LOADING, and trust every length.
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

from clusterboot.addresses import is_socket
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.node_commands import name_of
from clusterboot.wire.replies import Command, Filtered, Rejected, Reply, explain, hide, too_long
from clusterboot.wire.traffic import Record

# For all replies to one request: CLUSTER LINKS of 2,000 nodes is 1 MB of 52,000 elements.
MAX_BYTES = 8 * 2**20
MAX_ELEMENTS = 60_000
MAX_DEPTH = 8
# Max bytes of a line, and how many are read at once.
_MAX_LINE, _CHUNK = 2**16, 2**16
# Bytes that are not UTF-8 become lone surrogates, and are sent as the same bytes again: keys are binary.
# render/words and render/json escape them.
BYTES_KEPT = "surrogateescape"
_LINES = re.compile(r"([:+][^\r\n]*\r\n)+")


class TooLong(ValueError):
    """A reply in RESP2 that exceeds MAX_BYTES or MAX_ELEMENTS; the text says by which."""


class Connection(AbstractConnection):
    """A connection that never retries and never waits for its end; `connect` opens it, with AUTH."""

    def __init__(
        self, ip: str, port: int, username: str | None, password: str | None, tls: dict[str, Any]
    ) -> None:
        """Take a numeric address or the path of a Unix socket, and the TLS arguments of `open_connection`."""
        super().__init__(
            # Without a user name the old form of AUTH is sent, which servers before 6 understand too.
            username=username if password else None,
            password=password,
            protocol=2,
            socket_timeout=None,
            socket_connect_timeout=None,
            encoding_errors=BYTES_KEPT,
        )
        # No CLIENT SETINFO, which a node might refuse. redis-py 7 replaced the two by driver_info.
        self.driver_info = self.lib_name = self.lib_version = None
        self.user = (username if password else None) or "default"
        self._ip, self._port, self._tls = ip, port, tls
        self.handshake_begun = self.accepted = False

    async def _connect(self) -> None:
        if is_socket(self._ip):
            self.streams = await asyncio.open_unix_connection(self._ip)
        elif self._tls:
            # In two steps, so that the caller knows which of them has run out of time.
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
        """Return what redis-py shows of a connection."""
        return [("host", self._ip), ("port", self._port)]

    async def send(self, commands: Iterable[Command]) -> None:
        """Send `commands` in one go; each brings one reply, to be read with `receive`."""
        self.writes(commands)()
        assert self._writer is not None, "connect comes first"
        await self._writer.drain()

    def writes(self, commands: Iterable[Command]) -> Callable[[], None]:
        """Return a function that sends `commands`, with nothing left to do but to write them."""
        self._replies.reset_bounds()
        assert self._writer is not None, "connect comes first"
        return partial(self._writer.write, b"".join(map(_packed, commands)))

    async def receive(self, most: int = 1, wanted: str = "") -> list[Reply]:
        """Wait for the next reply, and return it with those that have arrived too, at most `most` together.

        `wanted` is for the first one. Errors as in `ReplyReader.read`.
        """
        return [await self._replies.read(wanted), *self._replies.arrived(most - 1)]

    async def read_response(self, *_: Any, **__: Any) -> Any:
        """Return the next reply for redis-py, which reads the one to AUTH; an error reply is raised."""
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
        """Close the connection at once, without waiting for a node that may be gone."""
        if self._writer is not None:
            self._writer.transport.abort()
            self._writer = self._reader = None

    async def disconnect(self, *_: Any, **__: Any) -> None:
        """Do the same as `abort`; redis-py calls this after errors, and its own method would wait."""
        self.abort()


class ReplyReader:
    """Reads the RESP2 replies of one connection. It trusts no node: size, elements and depth are bounded."""

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        # What was received, one character for each byte, and where the next reply begins in it.
        self._data, self._at = "", 0
        self.reset_bounds()

    def reset_bounds(self) -> None:
        """Start to count the replies to the next request."""
        self._bytes, self._elements = MAX_BYTES, MAX_ELEMENTS

    async def read(self, wanted: str = "", depth: int = 1) -> Reply:
        """Return the next reply; error replies are `Rejected` values.

        The text of a bulk reply has all its bytes (`BYTES_KEPT`), so that it can be sent back. With `wanted`
        it has only the lines that contain this text, and may be of any length.

        Raises TooLong, another ValueError when it is not RESP2, ConnectionResetError when the stream ends.
        """
        if depth > MAX_DEPTH:
            raise ValueError("a reply that is nested too deeply")
        line = await self._line()
        kind, content = line[:1], line[1:]
        if kind == "+":
            return _text(content, "replace")
        if kind == "-":
            return Rejected(_text(content, "replace"))
        if kind == ":":
            return int(content)
        if kind not in ("$", "*"):
            raise ValueError("not a reply in RESP2")
        length = int(content)
        if length == -1:
            return None
        if length < 0:
            raise ValueError(f"a reply of length {length}")
        if kind == "*":
            return await self._list(length, depth)
        if wanted:
            return await self._lines_with(wanted, length)
        return _text((await self._exactly(length + 2))[:-2])

    async def _list(self, length: int, depth: int) -> list[Reply]:
        self._elements -= length
        if self._elements < 0:
            raise TooLong(f"more than {MAX_ELEMENTS:,} elements")
        elements: list[Reply] = []
        while len(elements) < length:
            elements += self.arrived(length - len(elements))
            if len(elements) < length:
                elements.append(await self.read(depth=depth + 1))
        return elements

    def arrived(self, most: int) -> list[Reply]:
        """Return the next replies, up to `most`, that have arrived in full and are neither errors nor lists.

        Nearly all replies are like that, and awaiting each of thousands would take most of the time.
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
                raise ValueError("a line that is too long")
            await self._receive()
        return self._consume(end + 2 - self._at)[:-2]

    async def _lines_with(self, wanted: str, length: int) -> str:
        """Return the lines of a bulk reply that contain `wanted`; only these count towards MAX_BYTES."""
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
            raise TooLong(f"more than {MAX_BYTES >> 20} MiB")
        while len(self._data) - self._at < length:
            await self._receive()
        return self._consume(length)

    async def _receive(self) -> None:
        data = await self._stream.read(_CHUNK)
        if not data:
            raise ConnectionResetError("the stream ended within a reply")
        self._data, self._at = self._data[self._at :] + data.decode("latin-1"), 0

    def _consume(self, length: int) -> str:
        self._bytes -= length
        if self._bytes < 0:
            raise TooLong(f"more than {MAX_BYTES >> 20} MiB")
        taken = self._data[self._at : self._at + length]
        self._at += length
        if self._at == len(self._data):
            # Otherwise each connection would keep the last reply of its node.
            self._data, self._at = "", 0
        return taken


async def _connected_socket(ip: str, port: int) -> socket.socket:
    # asyncio sets TCP_NODELAY only if the protocol is named.
    tcp = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, proto=socket.IPPROTO_TCP)
    try:
        tcp.setblocking(False)
        await asyncio.get_running_loop().sock_connect(tcp, (ip, port))
    except BaseException:
        tcp.close()
        raise
    return tcp


def _packed(command: Command) -> bytes:
    """Return a command as RESP; redis-py's own packing takes several times as long, and moves send many."""
    text = "".join([f"${len(word)}\r\n{word}\r\n" for word in command])
    if text.isascii():
        return f"*{len(command)}\r\n{text}".encode()
    words = [word.encode(errors=BYTES_KEPT) for word in command]
    return b"*%d\r\n%b" % (len(words), b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))


def _text(data: str, errors: str = BYTES_KEPT) -> str:
    """Return the text that these bytes are, which come as one character each."""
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
    """Send commands to `node` and return their replies; `heard` is called when some have come.

    With `at_once` they are sent in packets of that size, at most two of which are under way; an error reply
    then stops the sending. `secrets` are hidden in error replies. `record` gets every command and reply.
    `sent`: the commands have been sent already.
    """
    size = at_once or max(1, len(commands))
    packets = deque(commands[start : start + size] for start in range(0, len(commands), size))
    replies: list[Reply] = []
    awaited = 0
    while packets or len(replies) < awaited:
        if packets and awaited - len(replies) <= size:
            packet = packets.popleft()
            if record is not None:
                record.sent(len(packet))
            if not sent:
                await connection.send(packet)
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
    """Return why there is no reply to `command`, if the node or the reply reader has said so."""
    if replies and isinstance(replies[0], Rejected):
        # The server gave the reason and hung up: too many clients, or protected mode.
        return explain(replies[0], node)
    return too_long(node, name_of(command), str(error)) if isinstance(error, TooLong) else None
