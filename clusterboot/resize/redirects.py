"""Gives clients time to follow slots to their new owners.

A client learns the new owner from a MOVED reply. Once the old owner is reset or stopped, the client gets an
error instead. The client also gets an error if the new owner has just restarted and the client has not
reconnected yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from clusterboot.base.wording import duration, join_few
from clusterboot.core.application.key_access import is_data_command
from clusterboot.core.application.users import is_from_application
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import to_int
from clusterboot.errors import NodeFailed
from clusterboot.events import Note, Reporter
from clusterboot.wire.ask import COMMAND_STATS, POLL_SECONDS, Asker, as_text, now
from clusterboot.wire.node_commands import is_own_command
from clusterboot.wire.replies import Command, Rejected, Reply

_ERRORSTATS: Command = ("INFO", "errorstats")  # since 6.2
# If a node has more connections than this, assume that it has clients and skip CLIENT LIST. Only an
# application opens so many connections, and listing them would block the node.
_MAX_LISTED_CLIENTS = 1000
# Seconds that clients may need to reconnect to a node, because they back off while the node is down or
# loading. GLIDE pauses for up to 3.8 s between attempts. During a pause, it fails the calls that are
# redirected to that node.
_RECONNECT_SECONDS = 5.0

Usage = Mapping[str, Mapping[str, str]]
"""By node, the statistics of the commands that only applications send."""


async def read_usage(fleet: Asker, names: Iterable[str]) -> Usage:
    """Return the nodes' usage so far.

    A change between two readings reveals clients that open a new connection for each request.
    """

    def is_application_stat(field: str) -> bool:
        command = field.removeprefix("cmdstat_")
        return is_data_command(command) and not is_own_command(command.upper())

    async def read(name: str) -> tuple[str, dict[str, str]]:
        fields = parse_fields(await _ask_or_none(fleet, name, COMMAND_STATS))
        return name, {field: value for field, value in fields.items() if is_application_stat(field)}

    names_and_stats = await asyncio.gather(*map(read, names))
    return dict(names_and_stats)


async def wait_until_unused(
    fleet: Asker,
    names: Iterable[str],
    *,
    quiet_seconds: float,
    max_seconds: float,
    earlier: Usage | None = None,
    report: Reporter = lambda event: None,
) -> bool:
    """Wait until these nodes have redirected no client for `quiet_seconds`; return whether they had clients.

    The wait lasts at most `max_seconds`. It takes place only if a client is connected, is being redirected,
    or has used a node since the usage in `earlier` was read.
    """
    names = tuple(names)
    start = now()

    async def read_moved_counts() -> list[str]:
        """Return each node's count of MOVED replies as text, which is enough to detect a change."""
        replies = await asyncio.gather(*(_ask_or_none(fleet, name, _ERRORSTATS) for name in names))
        return [parse_fields(reply).get("errorstat_MOVED", "") for reply in replies]

    async def was_used_since_earlier() -> bool:
        if not earlier:
            return False
        usage = await read_usage(fleet, names)
        return usage != {name: earlier[name] for name in names}

    moved_counts = await read_moved_counts()
    have_clients = await asyncio.gather(*(_may_have_clients(fleet, name) for name in names))
    if not any(have_clients):
        # No client is connected now, but a client may connect for each request. Watch briefly for that.
        await asyncio.sleep(2 * POLL_SECONDS)
        was_used = await was_used_since_earlier()
        if not was_used and await read_moved_counts() == moved_counts:
            return False
    report(Note(f"waiting up to {duration(max_seconds)} for clients to leave {join_few(names)}"))
    quiet_since = start
    end = start + max_seconds
    while now() < min(quiet_since + quiet_seconds, end):
        await asyncio.sleep(POLL_SECONDS)
        latest_counts = await read_moved_counts()
        if latest_counts != moved_counts:
            moved_counts = latest_counts
            quiet_since = now()
    return True


async def reconnect_delay(fleet: Asker, primary: str, back_seconds: float) -> float:
    """Return how long a primary's clients may need to reach a replica that came back `back_seconds` ago."""
    seconds = _RECONNECT_SECONDS - back_seconds
    if seconds <= 0:
        return 0.0
    has_clients = await _may_have_clients(fleet, primary)
    return seconds if has_clients else 0.0


async def _may_have_clients(fleet: Asker, name: str) -> bool:
    """Return whether an application is connected to a node, or True if the node does not say."""
    fields = parse_fields(await _ask_or_none(fleet, name, ("INFO", "clients")))
    if to_int(fields.get("connected_clients", "")) > _MAX_LISTED_CLIENTS:
        return True
    reply = await _ask_or_none(fleet, name, ("CLIENT", "LIST"))
    if reply is None or isinstance(reply, Rejected):
        return True
    clients = as_text(reply).splitlines()
    return any(map(is_from_application, clients))


async def _ask_or_none(fleet: Asker, name: str, command: Command) -> Reply:
    try:
        replies = await fleet.ask(name, command)
        return replies[0]
    except NodeFailed:
        return None
