"""A single connection to a node. redis-py connects, packs and sends the commands, and parses the replies.

This module uses private names of redis-py: `_AsyncRESP2Parser`, and `_connect`, `_host_error`, `_reader` and
`_writer` of AbstractConnection. The only other one is `_wrap_socket_with_ssl`, which `api/cluster` overrides.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from math import inf
from typing import Any, cast

from redis._parsers import _AsyncRESP2Parser
from redis.asyncio.connection import AbstractConnection
from redis.exceptions import InvalidResponse, RedisError, ResponseError

from clusterboot.base.addresses import is_unix_socket
from clusterboot.base.wording import MEGABYTE
from clusterboot.base.x509 import Certificate
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.ask import Pacing, now
from clusterboot.wire.limited_stream import LimitedStream, ReplyTooLong, limits_for
from clusterboot.wire.nested import MAX_DEPTH
from clusterboot.wire.node_commands import command_name
from clusterboot.wire.raw_codec import RawCodec
from clusterboot.wire.replies import (
    KEEP_BYTES,
    Command,
    Rejected,
    Reply,
    explain_reply,
    hide_secrets,
    too_long_problem,
)
from clusterboot.wire.tls import peer_certificates
from clusterboot.wire.traffic import Recorder


class _Parser(_AsyncRESP2Parser):
    """redis-py's Python parser, even if hiredis is installed. hiredis accepts RESP3 and has no limits."""

    @classmethod
    def parse_error(cls, response: str) -> Rejected:
        """Make an error reply a value. redis-py would strip its code, and hang up on LOADING or NOAUTH."""
        return Rejected(response)


class Connection(AbstractConnection):
    """A connection that never retries and closes without waiting. `open` connects it and sends AUTH."""

    def __init__(
        self, ip: str, port: int, username: str | None, password: str | None, tls: dict[str, Any]
    ) -> None:
        """Take a numeric address or the path of a Unix socket, and the TLS arguments of `open_connection`."""
        super().__init__(
            parser_class=_Parser,
            decode_responses=True,
            protocol=2,
            socket_timeout=None,
            socket_connect_timeout=None,
            encoding_errors=KEEP_BYTES,
        )
        # Clear these attributes so that redis-py skips CLIENT SETINFO, which a node might reject. redis-py 7
        # reads driver_info, and earlier versions read lib_name and lib_version.
        self.driver_info = self.lib_name = self.lib_version = None
        self.user = "default"
        self._login: Command = ()
        if username and password:
            self.user = username
            self._login = ("AUTH", username, password)
        elif password:
            self._login = ("AUTH", password)  # this form also works before Redis 6
        self._ip = ip
        self._port = port
        self._tls = tls
        self.handshake_begun = False  # whether TCP has connected and the TLS handshake has started
        self.accepted = False  # whether the stream has opened, including any TLS handshake
        self._on_step: Callable[[], None] = lambda: None

    async def open(self, on_step: Callable[[], None]) -> None:
        """Connect and log in. `on_step` is called after the TCP handshake, and after any TLS handshake.

        Raises ResponseError with the node's reply if it rejects the login.
        """
        self._on_step = on_step
        await self.connect()  # type: ignore[no-untyped-call]  # redis-py has no type here
        if self._login:  # redis-py's own login would drop the text of a `Rejected` reply
            await self.send(self.pack([self._login]))
            reply = await self.receive()
            if isinstance(reply, Rejected):
                raise ResponseError(reply)
            if reply != "OK":
                raise ValueError("not a reply to AUTH")

    async def _connect(self) -> None:
        # redis-py reconnects if it is to send on a closed connection. The rest of a request would then run
        # without its login, SELECT or MULTI.
        if self.accepted:
            raise ConnectionResetError("the connection is closed")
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
        reader, self._writer = self.streams
        self.incoming = LimitedStream(reader)
        self._reader = cast(asyncio.StreamReader, self.incoming)  # the parser reads from this
        self.accepted = True
        self._on_step()

    def _host_error(self) -> str:
        return f"{self._ip}:{self._port}"

    def repr_pieces(self) -> list[tuple[str, Any]]:
        """Return the fields that redis-py shows in a connection's repr."""
        return [("host", self._ip), ("port", self._port)]

    def pack(self, commands: Sequence[Command]) -> bytes:
        """Return `commands` as RESP, with each word as it is."""
        # redis-py splits a command's first word at spaces, which would turn the unknown command
        # 'FLUSHALL SYNC' into a real one. An empty first word splits into nothing, and so shields the next.
        return b"".join(self.pack_commands([("", *command) for command in commands]))

    async def send(self, packed: bytes, on_progress: Callable[[], None] = lambda: None) -> None:
        """Send packed commands, and call `on_progress` after each megabyte."""
        _, writer = self.streams
        for start in range(0, len(packed), MEGABYTE):
            if start:
                on_progress()
            # If the connection has failed, this raises the reason, such as a TLS alert. redis-py would not.
            await writer.drain()
            await self.send_packed_command(packed[start : start + MEGABYTE])

    async def receive(self) -> Reply:
        """Return the next reply. Error replies are `Rejected` values.

        Raises ReplyTooLong if the reply exceeds a limit, and a plain ValueError if it is not valid RESP2.
        """
        try:
            reply: Reply = await self.read_response()
        except (InvalidResponse, RecursionError):
            raise ValueError("not a valid RESP2 reply") from None  # the error may quote the reply
        if isinstance(reply, list) and _depth(reply) > MAX_DEPTH:
            raise ValueError("reply is nested too deeply")
        return reply

    @property
    def closed(self) -> bool:
        """Whether the node has closed the connection."""
        return self.is_connected and self.streams[0].at_eof()

    @property
    def is_open(self) -> bool:
        """Whether it has connected, and has been neither closed nor reset since."""
        return self.is_connected and not self.closed and not self.streams[1].is_closing()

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


def _depth(reply: Reply) -> int:
    """Return how many levels of lists a reply has."""
    depth = 0
    values: Iterable[Reply] = [reply]
    while lists := [value for value in values if isinstance(value, list)]:
        depth += 1
        values = chain.from_iterable(lists)
    return depth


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
    raw: bool = False,
) -> list[Reply]:
    """Send commands to `node` and return the replies.

    `on_progress` is called whenever replies arrive, and for each megabyte that is sent or received.
    `secrets` are hidden in error replies. `recorder` receives every command and reply. `sent` means that the
    commands have already been sent. With `raw`, redis-py neither packs nor parses (see `Fleet.ask_raw`).
    """
    if pacing is None:
        pacing = Pacing(commands=max(1, len(commands)))  # a single packet
    packet_size = pacing.commands
    packet_starts = range(0, len(commands), packet_size)
    packets = deque(commands[start : start + packet_size] for start in packet_starts)
    incoming = connection.incoming
    incoming.begin_request(limits_for(commands), on_progress)
    codec = RawCodec(incoming) if raw else connection
    reported_bytes = 0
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
                await connection.send(codec.pack(packet), on_progress)
            sent_count += len(packet)
            continue
        command = commands[len(replies)]  # the oldest command without a reply
        try:
            reply = await codec.receive()
        except (RedisError, OSError, ValueError) as error:
            if problem := _explain_missing_reply(error, node, command, replies):
                raise NodeFailed(problem) from error
            raise
        if isinstance(reply, Rejected):
            text = hide_secrets(secrets, reply)
            reply = Rejected(text, user=connection.user, command=command_name(command))
            packets.clear()  # send no more packets after an error
        replies.append(reply)
        if recorder is not None:
            recorder.on_reply(reply)
        if incoming.received > reported_bytes:  # only once for replies that arrived together
            reported_bytes = incoming.received
            on_progress()
    return replies


def _explain_missing_reply(
    error: Exception, node: str, command: Command, replies: list[Reply]
) -> Problem | None:
    """Return why `command` got no reply, if the node gave a reason or the reply exceeded a limit."""
    if replies and isinstance(replies[0], Rejected):
        # The server sent an error and then hung up. It does that when it has too many clients, and in
        # protected mode.
        return explain_reply(replies[0], node)
    if isinstance(error, ReplyTooLong):
        return too_long_problem(node, command_name(command), str(error))
    return None
