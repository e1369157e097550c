"""Makes local servers seem far away: a TCP proxy that delays all data, and counts round trips."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, closing, suppress
from functools import partial


class Distance:
    """Within the block, `addresses` lead to the `servers`, with a round trip of `seconds`.

    `round_trips` is the longest chain of requests in which each was sent after the reply to the one before.
    `connections` counts the connections. Opening one takes a round trip.
    """

    def __init__(self, servers: Sequence[str], seconds: float, ports: Sequence[int] = ()) -> None:
        """Listen on `ports`, one for each server, or else on free ports."""
        self._servers, self._one_way = servers, seconds / 2
        self._ports = ports or [0] * len(servers)
        self.round_trips = 0
        self.connections = 0

    def __enter__(self) -> Distance:
        listening: Future[list[str]] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(listening)), daemon=True)
        self._thread.start()
        self.addresses = listening.result(timeout=30)
        return self

    def __exit__(self, *exc: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()

    def stall(self, seconds: float) -> None:
        """Hold back all data for `seconds`, from now on. Returns at once."""
        self._loop.call_soon_threadsafe(time.sleep, seconds)

    async def _serve(self, listening: Future[list[str]]) -> None:
        self._loop, self._stop = asyncio.get_running_loop(), asyncio.Event()
        async with AsyncExitStack() as stack:
            ports = []
            for server, port in zip(self._servers, self._ports, strict=True):
                proxy = await asyncio.start_server(partial(self._connect, server), "127.0.0.1", port)
                stack.callback(proxy.close)
                ports.append(proxy.sockets[0].getsockname()[1])
            listening.set_result([f"127.0.0.1:{port}" for port in ports])
            await self._stop.wait()

    async def _connect(
        self, server: str, requests: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> None:
        chain = 0  # the place in its chain of the last request that has reached the server

        def deliver(writer: asyncio.StreamWriter, data: bytes, place: int) -> None:
            nonlocal chain
            if writer is client:
                self.round_trips = max(self.round_trips, place)
            else:
                chain = place
            if not writer.is_closing():
                writer.write(data)

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError):
                while data := await reader.read(2**18):
                    place = chain if writer is client else self.round_trips + 1
                    self._loop.call_later(self._one_way, deliver, writer, data, place)
                await asyncio.sleep(self._one_way)

        with closing(client), suppress(OSError, asyncio.CancelledError):
            self.connections += 1
            await asyncio.sleep(2 * self._one_way)
            replies, node = await asyncio.open_connection(*server.split(":"))
            await asyncio.gather(forward(requests, node), forward(replies, client))
