"""A TCP proxy that stalls, resets or drops connections, and delivers their last requests late."""

from __future__ import annotations

import asyncio
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from tests.harness.packet_loss import accept_packets, drop_packets
from tests.harness.proxy import Proxy


class _Pipe:
    """One connection. Once it is cut, its requests are held back, and its replies are dropped."""

    def __init__(self, client: asyncio.StreamWriter, server: asyncio.StreamWriter) -> None:
        self.client = client
        self.server = server
        self.is_cut = False
        self.is_dropped = False
        self.held = b""


def _reset(client: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        client.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
    client.transport.abort()


def _filter(change: Callable[[socket.socket], None], pipe: _Pipe) -> None:
    with suppress(OSError):  # the client may have closed it
        change(pipe.client.get_extra_info("socket"))


class BadNetwork(Proxy):
    """Within the block, `addresses` lead to the `servers`. Each kind of trouble begins at once, and passes.

    A reset does not reach the servers. Their ends stay open until `deliver_late`, as behind a firewall.
    """

    def __init__(self, servers: Sequence[str]) -> None:
        super().__init__(servers)
        self._pipes: set[_Pipe] = set()
        self._cut_pipes: list[_Pipe] = []
        self._triggers: list[tuple[bytes, bool, Callable[[], object]]] = []
        self._stalled_until = 0.0
        self._refusing_until = 0.0
        self.resets = 0
        self.drops = 0

    def stall(self, seconds: float) -> None:
        """Hold back all data for `seconds`."""
        self._stalled_until = self._loop.time() + seconds

    def reset(self, seconds: float = 0.0, *, swallowing: float = 0.0) -> None:
        """Reset all connections, and new ones for `seconds`. First let them swallow data for a while."""

        def cut() -> None:
            self._refusing_until = self._loop.time() + swallowing + seconds
            for pipe in self._pipes:
                pipe.is_cut = True
                self._loop.call_later(swallowing, _reset, pipe.client)
            self._cut_pipes += self._pipes
            self._pipes.clear()
            self.resets += 1

        self._in_loop(cut)

    def drop(self) -> None:
        """Forget all connections, and tell neither end. They first swallow data for a moment."""

        def cut() -> None:
            for pipe in self._pipes:
                pipe.is_cut = pipe.is_dropped = True
                self._loop.call_later(0.1, _filter, drop_packets, pipe)
            self._cut_pipes += self._pipes
            self._pipes.clear()
            self.drops += 1

        self._in_loop(cut)

    def black_out(self, seconds: float) -> None:
        """Lose the clients' packets on all open connections for `seconds`."""

        def begin() -> None:
            for pipe in self._pipes:
                _filter(drop_packets, pipe)
                self._loop.call_later(seconds, _filter, accept_packets, pipe)

        self._in_loop(begin)

    def deliver_late(self) -> None:
        """Send the servers the requests that cut connections have swallowed, and then close their ends."""

        def deliver() -> None:
            for pipe in self._cut_pipes:
                if not pipe.server.is_closing():
                    pipe.server.write(pipe.held)
                    with suppress(OSError):  # the server may just have closed its end, as after CLIENT KILL
                        pipe.server.write_eof()
                if not pipe.is_dropped:
                    _reset(pipe.client)
            self._cut_pipes.clear()

        self._in_loop(deliver)

    def before(self, request: bytes, trouble: Callable[[], object]) -> None:
        """Call `trouble` once, just before a server gets data that contains `request`."""
        self._triggers.append((request, False, trouble))

    def after(self, request: bytes, trouble: Callable[[], object]) -> None:
        """Like `before`, but when the request has been sent, and before its reply."""
        self._triggers.append((request, True, trouble))

    def _in_loop(self, action: Callable[[], None]) -> None:
        if threading.current_thread() is self._thread:
            return action()

        async def run() -> None:
            action()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(timeout=30)

    def _fire(self, data: bytes, *, was_sent: bool) -> None:
        for trigger in list(self._triggers):
            request, fires_after, trouble = trigger
            if fires_after == was_sent and request in data:
                self._triggers.remove(trigger)
                trouble()

    async def _connect(
        self, address: str, requests: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> None:
        with closing(client), suppress(OSError, asyncio.CancelledError):
            replies, server = await asyncio.open_connection(*address.split(":"))
            with closing(server):
                if self._loop.time() < self._refusing_until:
                    _reset(client)
                    return
                pipe = _Pipe(client, server)
                self._pipes.add(pipe)
                await asyncio.gather(self._carry_requests(pipe, requests), self._carry_replies(pipe, replies))
                self._pipes.discard(pipe)

    async def _carry_requests(self, pipe: _Pipe, requests: asyncio.StreamReader) -> None:
        with suppress(OSError):
            while data := await requests.read(2**18):
                self._fire(data, was_sent=False)
                await self._stall_ends()
                if pipe.is_cut:
                    pipe.held += data
                else:
                    pipe.server.write(data)
                    self._fire(data, was_sent=True)
        if not pipe.is_cut:
            pipe.server.close()

    async def _carry_replies(self, pipe: _Pipe, replies: asyncio.StreamReader) -> None:
        with suppress(OSError):
            while data := await replies.read(2**18):
                await self._stall_ends()
                if not pipe.is_cut and not pipe.client.is_closing():
                    pipe.client.write(data)
        pipe.server.close()
        if not pipe.is_cut:
            pipe.client.close()

    async def _stall_ends(self) -> None:
        while (seconds := self._stalled_until - self._loop.time()) > 0:  # noqa: ASYNC110 - it may be extended
            await asyncio.sleep(seconds)
