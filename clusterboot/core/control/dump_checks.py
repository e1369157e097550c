"""Makes nodes check every dump that a client restores, so that they refuse a value that would crash them.

See SHORTER_ELEMENTS in `core/nodes/known_bugs`. The setting needs no mark, unlike those in
`core/nodes/borrowed`. If a killed run leaves it on, RESTORE only stays a little slower until a restart.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress

from clusterboot.core.control.grace import GRACE_SECONDS
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import Asker, ask_each, finish_tasks, with_distance
from clusterboot.wire.replies import parse_config

_SETTING = "sanitize-dump-payload"


@asynccontextmanager
async def checking_dumps(fleet: Asker, names: Iterable[str]) -> AsyncIterator[None]:
    """Turn the check on during the block, on those nodes that allow it. Raises NodeFailed.

    Valkey 9.1 and later always check dumps, and no longer have the setting.
    """
    replies = await ask_each(fleet, names, ("CONFIG", "GET", _SETTING))
    unchecked = [name for name, reply in replies.items() if parse_config(reply).get(_SETTING) == "no"]

    async def turn_off(name: str) -> None:
        with suppress(NodeFailed):
            await fleet.ask(name, ("CONFIG", "SET", _SETTING, "no"))

    try:
        # With "yes", a node would also check its own files, and would not start if they had such a value.
        await ask_each(fleet, unchecked, ("CONFIG", "SET", _SETTING, "clients"))
        yield
    finally:
        tasks = [asyncio.ensure_future(turn_off(name)) for name in unchecked]
        cancellation = await finish_tasks(tasks, with_distance(fleet, GRACE_SECONDS))
        if cancellation:
            raise cancellation
