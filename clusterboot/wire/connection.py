"""A single connection to a node. redis-py connects and authenticates, and `ReplyReader` reads the replies.

`Connection` subclasses redis-py's AbstractConnection. The only private redis-py names that it uses are
`_connect`, `_host_error`, `_reader` and `_writer`. redis-py's parsers are unsuitable because they strip codes
such as NOAUTH from error replies, close the connection on LOADING, and trust every declared length.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Any

from redis.asyncio.connection import AbstractConnection
from redis.exceptions import ResponseError

from clusterboot.base.addresses import is_unix_socket
from clusterboot.base.x509 import Certificate
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.ask import Pacing, now
from clusterboot.wire.node_commands import command_name
from clusterboot.wire.raw import write_chunks
from clusterboot.wire.replies import (
    Command,
    FilteredCommand,
    Rejected,
    Reply,
    explain_reply,
    hide_secrets,
    too_long_problem,
)
from clusterboot.wire.resp import KEEP_BYTES, ReplyReader, ReplyTooLong, encode
from clusterboot.wire.tls import peer_certificates
from clusterboot.wire.traffic import Recorder

# A request that contains one of these commands gets higher limits for its replies (see `resp`). The commands
# return key names, values, functions, clients or slot migrations. A client cannot keep such replies small:
# - No server lets a client cap their size in bytes, and a single key name or element may have 512 MB.
# - MEMORY USAGE cannot predict their size, because it only samples a value.
# - Even a scan returns a whole value in one go if the value is compactly encoded.
_USER_DATA_COMMANDS = {
    "CLUSTER GETKEYSINSLOT",
    "SCAN",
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
    "CLIENT LIST",
    "CLUSTER GETSLOTMIGRATIONS",
    "CLUSTER MIGRATION",
    "CLUSTER SLOT-STATS",  # a few hundred kB, but with more elements than other replies may have
}


class Connection(AbstractConnection):
    """A connection that never retries and closes without waiting. `open` connects it and sends AUTH."""

    def __init__(
        self, ip: str, port: int, username: str | None, password: str | None, tls: dict[str, Any]
    ) -> None:
        """Take a numeric address or the path of a Unix socket, and the TLS arguments of `open_connection`."""
        if not password:
            username = None  # without a password, send no AUTH at all
        # The base class keeps the credentials, and its `connect` logs in with them.
        super().__init__(
            # Without a username, redis-py sends the old form of AUTH, which also works before Redis 6.
            username=username,
            password=password,
            protocol=2,
            socket_timeout=None,
            socket_connect_timeout=None,
            encoding_errors=KEEP_BYTES,
        )
        # Clear these attributes so that redis-py skips CLIENT SETINFO, which a node might reject. redis-py 7
        # reads driver_info, and earlier versions read lib_name and lib_version.
        self.driver_info = self.lib_name = self.lib_version = None
        self.user = username or "default"
        self._ip = ip
        self._port = port
        self._tls = tls
        self.handshake_begun = False  # whether TCP has connected and the TLS handshake has started
        self.accepted = False  # whether the stream has opened, including any TLS handshake
        self._on_step: Callable[[], None] = lambda: None

    async def open(self, on_step: Callable[[], None]) -> None:
        """Connect and log in. `on_step` is called after the TCP handshake, and after any TLS handshake."""
        self._on_step = on_step
        await self.connect()  # type: ignore[no-untyped-call]  # redis-py has no type here

    async def _connect(self) -> None:
        if is_unix_socket(self._ip):
            self.streams = await asyncio.open_unix_connection(self._ip)
        elif self._tls:
            # Connect first and start TLS afterward, so that the caller knows which step timed out.
            # The caller limits the time of both steps, so asyncio's own handshake timeout is turned off.
            tcp = await _connected_socket(self._ip, self._port)
            self.handshake_begun = True
            self._on_step()
            self.streams = await asyncio.open_connection(sock=tcp, ssl_handshake_timeout=inf, **self._tls)
        else:
            self.streams = await asyncio.open_connection(self._ip, self._port)
        self._reader, self._writer = self.streams
        self._replies = ReplyReader(self._reader)
        self.accepted = True
        self._on_step()

    def _host_error(self) -> str:
        return f"{self._ip}:{self._port}"

    def repr_pieces(self) -> list[tuple[str, Any]]:
        """Return the fields that redis-py shows in a connection's repr."""
        return [("host", self._ip), ("port", self._port)]

    async def send(
        self, commands: Sequence[Command], on_progress: Callable[[], None], *, user_data: bool
    ) -> None:
        """Send `commands` in one go. Each produces one reply, which `receive` reads.

        `user_data` means that the replies contain user data. `on_progress` is called for each megabyte that
        is sent, and for each megabyte of user data that is received.
        """
        if user_data:
            self._replies.reset_limits(on_progress)  # a callback also selects the higher limits
        else:
            self._replies.reset_limits()
        assert self._writer is not None, "connect comes first"
        writer = self._writer  # `abort` may clear the attribute in the meantime
        await write_chunks(writer, encode(commands), on_progress)
        await writer.drain()

    def prepare_write(self, commands: Sequence[Command]) -> Callable[[], None]:
        """Encode `commands` in advance, and return a function that only has to write them."""
        self._replies.reset_limits()
        assert self._writer is not None, "connect comes first"
        return partial(self._writer.write, encode(commands))

    async def receive(self, limit: int = 1, line_filter: str = "") -> list[Reply]:
        """Wait for the next reply, and return it with any others that have arrived, up to `limit` in total.

        `line_filter` applies only to the first reply. `ReplyReader.read` describes the filter and the errors.
        """
        first = await self._replies.read(line_filter)
        return [first, *self._replies.read_buffered(limit - 1)]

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
            self._writer = None
            self._reader = None

    async def disconnect(self, *_: Any, **__: Any) -> None:
        """Call `abort`. redis-py calls this method after errors, and the inherited version would wait."""
        self.abort()


async def _connected_socket(ip: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    # asyncio sets TCP_NODELAY only if the protocol is given explicitly.
    tcp = socket.socket(family, proto=socket.IPPROTO_TCP)
    try:
        tcp.setblocking(False)
        await asyncio.get_running_loop().sock_connect(tcp, (ip, port))
    except BaseException:
        tcp.close()
        raise
    return tcp


async def exchange(
    connection: Connection,
    node: str,
    commands: tuple[Command, ...],
    secrets: Iterable[str],
    pacing: Pacing | None,
    on_progress: Callable[[], None],
    recorder: Recorder | None,
    *,
    sent: bool = False,
) -> list[Reply]:
    """Send commands to `node` and return the replies.

    `on_progress` is called whenever replies arrive, and during long transfers (see `Connection.send`).
    `secrets` are hidden in error replies. `recorder` receives every command and reply. `sent` means that the
    commands have already been sent.
    """
    if pacing is None:
        pacing = Pacing(commands=max(1, len(commands)))  # a single packet
    packet_size = pacing.commands
    packet_starts = range(0, len(commands), packet_size)
    packets = deque(commands[start : start + packet_size] for start in packet_starts)
    user_data = _returns_user_data(commands)
    # Send the next packet only when at most this many commands are unanswered. Otherwise more than
    # `pacing.depth` packets would be in flight.
    max_unanswered = packet_size * (pacing.depth - 1)
    replies: list[Reply] = []
    sent_count = 0
    next_packet_at = 0.0  # loop time
    # Each round either sends a packet or reads replies.
    while packets or len(replies) < sent_count:
        unanswered_count = sent_count - len(replies)
        if packets and unanswered_count <= max_unanswered:
            if pacing.interval:
                await asyncio.sleep(next_packet_at - now())
                next_packet_at = now() + pacing.interval
            packet = packets.popleft()
            if recorder is not None:
                recorder.on_send(len(packet))
            if not sent:  # otherwise the caller has already written the commands
                await connection.send(packet, on_progress, user_data=user_data)
            sent_count += len(packet)
            continue
        command = commands[len(replies)]  # the oldest command without a reply
        line_filter = command.line_filter if isinstance(command, FilteredCommand) else ""
        try:
            received = await connection.receive(unanswered_count, line_filter)
        except (OSError, ValueError) as error:
            if problem := _explain_missing_reply(error, node, command, replies):
                raise NodeFailed(problem) from error
            raise
        if isinstance(received[0], Rejected):  # `receive` returns an error only as the first reply
            text = hide_secrets(secrets, received[0])
            received[0] = Rejected(text, user=connection.user, command=command_name(command))
            packets.clear()  # send no more packets after an error
        replies += received
        if recorder is not None:
            recorder.on_replies(received)
        on_progress()
    return replies


def _returns_user_data(commands: Sequence[Command]) -> bool:
    """Return whether any of the commands is in `_USER_DATA_COMMANDS`."""
    # A command's name has at most two words, so commands with the same first two words need only one lookup.
    # A filtered command never counts as user data. Its reply has no size limit, and each megabyte of user
    # data extends the timeout, so the reply could extend the timeout forever.
    distinct_starts = {command[:2] for command in commands if type(command) is not FilteredCommand}
    for start in distinct_starts:  # noqa: SIM110 - a generator would add a call for each key
        if command_name(start) in _USER_DATA_COMMANDS:
            return True
    return False


def _explain_missing_reply(
    error: Exception, node: str, command: Command, replies: list[Reply]
) -> Problem | None:
    """Return why `command` got no reply, if the node or the reply reader gave a reason."""
    if replies and isinstance(replies[0], Rejected):
        # The server sent an error and then hung up. It does that when it has too many clients, and in
        # protected mode.
        return explain_reply(replies[0], node)
    if isinstance(error, ReplyTooLong):
        return too_long_problem(node, command_name(command), str(error))
    return None
