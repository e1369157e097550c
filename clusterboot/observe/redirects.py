"""Waits while nodes that have lost their slots redirect clients to the new owners.

A client learns the new owner from MOVED. Once the node is reset or stopped, that client gets an error instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from clusterboot.errors import NodeFailed
from clusterboot.nodes.parsing import parse_fields
from clusterboot.wire.ask import POLL_SECONDS, Asker, as_text, now
from clusterboot.wire.replies import Command, FilteredCommand, Rejected, Reply

_ERRORSTATS: Command = ("INFO", "errorstats")  # since 6.2
_ACTIVE = " idle=0 "
_LIST_ACTIVE_CLIENTS = FilteredCommand(("CLIENT", "LIST", "TYPE", "normal"), _ACTIVE)


async def wait_until_unused(
    fleet: Asker, names: Iterable[str], *, quiet_seconds: float, max_seconds: float
) -> bool:
    """Wait until clients stop asking these nodes for their former slots, and return whether any did ask.

    The nodes count as unused once they have redirected no client for `quiet_seconds`.
    """
    names, start = tuple(names), now()

    async def redirections() -> list[str]:
        replies = await asyncio.gather(*(_ask_or_none(fleet, name, _ERRORSTATS) for name in names))
        return [parse_fields(reply).get("errorstat_MOVED", "") for reply in replies]

    counts = await redirections()
    clients = await asyncio.gather(*(_ask_or_none(fleet, name, _LIST_ACTIVE_CLIENTS) for name in names))
    in_use = any(map(_may_have_clients, clients))
    since, end = start, start + max_seconds
    # A client that reconnects for each request shows up only in the redirect count.
    while now() - since < (quiet_seconds if in_use else 2 * POLL_SECONDS) and now() < end:
        await asyncio.sleep(POLL_SECONDS)
        if (latest := await redirections()) != counts:
            counts, since, in_use = latest, now(), True
    return in_use


def _may_have_clients(reply: Reply) -> bool:
    """Return whether a client may have used a node within the last second.

    Also returns True if there is no client list, because the user may not see it or it is too long.
    """
    if reply is None or isinstance(reply, Rejected):
        return True
    return any(_ACTIVE in client and " cmd=client" not in client for client in as_text(reply).splitlines())


async def _ask_or_none(fleet: Asker, name: str, command: Command) -> Reply:
    try:
        return (await fleet.ask(name, command))[0]
    except NodeFailed:
        return None
