"""Makes local servers seem far away: a TCP proxy that delays all data, and counts round trips."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import closing, suppress

from tests.harness.proxy import Proxy


class Distance(Proxy):
    """Within the block, `addresses` lead to the `servers`, with a round trip of `seconds`.

    `round_trips` is the longest chain of requests in which each was sent after the reply to the one before.
    `connections` counts the connections. Opening one takes a round trip.
    """

    def __init__(self, servers: Sequence[str], seconds: float, ports: Sequence[int] = ()) -> None:
        super().__init__(servers, ports)
        self._one_way = seconds / 2
        self.round_trips = 0
        self.connections = 0

    def stall(self, seconds: float) -> None:
        """Hold back all data for `seconds`, from now on. Returns at once."""
        self._loop.call_soon_threadsafe(time.sleep, seconds)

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
