"""Makes the calls of application.py with GLIDE."""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any

import glide

Config = glide.GlideClusterClientConfiguration
# On a busy machine, the default of 250 ms expires even if the cluster does not change.
_TIMEOUT_MS = 20_000


class Calls:
    def __init__(self) -> None:
        self._clients: list[glide.GlideClusterClient] = []
        self._heard: set[bytes] = set()

    async def connect(self, ports: list[int], replicas: bool, **options: Any) -> int:
        config = Config(
            [glide.NodeAddress("127.0.0.1", port) for port in ports],
            read_from=glide.ReadFrom.PREFER_REPLICA if replicas else glide.ReadFrom.PRIMARY,
            request_timeout=_TIMEOUT_MS,
            advanced_config=glide.AdvancedGlideClusterClientConfiguration(connection_timeout=_TIMEOUT_MS),
            **options,
        )
        self._clients.append(await glide.GlideClusterClient.create(config))
        return len(self._clients) - 1

    async def subscribe(self, ports: list[int], channel: str) -> None:
        channels = {Config.PubSubChannelModes.Exact: {channel}}
        wanted = Config.PubSubSubscriptions(channels, lambda event, _: self._heard.add(event.message), None)
        await self.connect(ports, False, pubsub_subscriptions=wanted)

    async def incr(self, client: int, key: str) -> int:
        return await self._clients[client].incr(key)

    async def get(self, client: int, key: str) -> bytes | None:
        return await self._clients[client].get(key)

    async def heard(self) -> list[bytes]:
        return [*self._heard]


async def main() -> None:
    glide.Logger.set_logger_config(glide.LogLevel.OFF)  # it would log to stdout
    calls = Calls()
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *args = json.loads(line)
        try:
            reply = {"value": await getattr(calls, name)(*args)}
        except glide.GlideError as error:
            reply = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(reply, default=bytes.decode), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
