"""Goes through the keys of a loaded RDB file in batches, several at a time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import compress
from typing import NamedTuple, cast

from clusterboot.loop.node_keys import used_databases
from clusterboot.nodes.memory import data_size
from clusterboot.nodes.views import Views
from clusterboot.slots import slot_of_bytes
from clusterboot.throwaway.rdb_server import Loaded
from clusterboot.transfer.router import Router
from clusterboot.transfer.session import Session, run_all
from clusterboot.wire.raw import RawConnection, RawReply, as_bulks, before_key, packed
from clusterboot.wire.replies import Rejected, raise_errors

# A batch keeps the clients of a target waiting for a few milliseconds. SCAN returns keys in random order, so
# big ones rarely come together.
_MAX_KEYS, _BATCH_BYTES = 500, 2 * 2**20
# Batches under way at once: the local server, this process and the target each work on one.
_AT_ONCE = 3

Value = tuple[bytes, int, bytes, int]
"""A key, its slot, its DUMP, and when it expires: in Unix milliseconds, or 0 for a key without TTL.

Not a NamedTuple, which takes several times as long to create.
"""


class Batch(NamedTuple):
    """Some `keys` of one database with their `slots`, and connections to both sides that only it uses."""

    loaded: Loaded
    database: int
    keys: list[bytes]
    slots: list[int]
    source: RawConnection
    target: Router

    async def sizes(self) -> list[int]:
        """Return the bytes of memory that each key takes; 0 for a key that has just expired."""
        return [size if isinstance(size, int) else 0 for size in await self._ask("MEMORY USAGE")]

    async def values(self) -> list[Value]:
        """Return the values of the keys that have not expired since they were listed."""
        # Redis 6.2 has no PEXPIRETIME.
        relative = self.loaded.view.version.major < 7
        replies = await self._ask("DUMP", "PTTL" if relative else "PEXPIRETIME")
        base, half = int(time.time() * 1000) if relative else 0, len(self.keys)
        dumps, times = cast("list[bytes | None]", replies[:half]), cast("list[int]", replies[half:])
        # The time is -1 for a key without TTL, and -2 for a missing key.
        return [
            (key, slot, dump, 0 if expires == -1 else base + expires)
            for key, slot, dump, expires in zip(self.keys, self.slots, dumps, times, strict=True)
            if dump is not None and expires != -2
        ]

    async def _ask(self, *names: str) -> list[RawReply]:
        """Send the first command for each key, then the next one."""
        keys = [b"", *as_bulks(self.keys)]  # so that `join` puts the command before the first key too
        commands = b"".join(before_key(name).join(keys) for name in names)
        return await _ask(self.source, names[0], commands, len(names) * len(self.keys))


async def for_each_batch(
    session: Session, views: Views, loaded: Loaded, work: Callable[[Batch], Awaitable[None]]
) -> int:
    """Call `work` with all keys in the slots of a file; return the number of its other, outdated keys."""
    view, valid = loaded.view, frozenset(loaded.file.slots)
    size = max(1, min(_MAX_KEYS, _BATCH_BYTES * view.keys // max(1, data_size(view.info))))
    cursors = dict.fromkeys(used_databases(view), b"")
    scanning, outdated = asyncio.Lock(), 0

    async def worker(database: int) -> None:
        nonlocal outdated
        async with loaded.fleet.raw(view.name) as source, AsyncExitStack() as connections:
            await source.select(database)
            target = Router(session, views, database, connections)
            while True:
                async with scanning:
                    if cursors[database] == b"0":
                        return
                    scan = packed(b"SCAN", cursors[database] or b"0", b"COUNT", b"%d" % size)
                    # `ask` flattens the reply: the cursor, then the keys.
                    cursors[database], *keys = cast("list[bytes]", await _ask(source, "SCAN", scan, 1))
                slots = [*map(slot_of_bytes, keys)]
                wanted = [*map(valid.__contains__, slots)]
                outdated += wanted.count(False)
                keys, slots = [*compress(keys, wanted)], [*compress(slots, wanted)]
                if keys:
                    await work(Batch(loaded, database, keys, slots, source, target))
                session.deadline.progress()

    for database in cursors:
        await run_all(worker(database) for _ in range(_AT_ONCE))
    return outdated


async def _ask(source: RawConnection, name: str, commands: bytes, number: int) -> list[RawReply]:
    replies = await source.ask(name, commands, number)
    if Rejected in map(type, replies):
        raise_errors(source.node, *replies)
    return replies
