"""What the TCP proxies in front of local servers share: a thread, and a port for each server."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack
from functools import partial
from typing import Self


class Proxy:
    """Within the block, `addresses` lead to the `servers`. A subclass carries each connection."""

    def __init__(self, servers: Sequence[str], ports: Sequence[int] = ()) -> None:
        """Listen on `ports`, one for each server, or else on free ports."""
        self._servers = servers
        self._ports = ports or [0] * len(servers)

    def __enter__(self) -> Self:
        listening: Future[list[str]] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(listening)), daemon=True)
        self._thread.start()
        self.addresses = listening.result(timeout=30)
        return self

    def __exit__(self, *exc: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()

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
        raise NotImplementedError
