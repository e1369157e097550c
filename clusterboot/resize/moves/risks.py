"""Finds out whether a known server bug puts an atomic move at risk, so that the slots are copied instead."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.core.nodes.known_bugs import atomic_move_risk
from clusterboot.core.nodes.parsing import has_succeeded, parse_fields, parse_info
from clusterboot.core.nodes.views import View
from clusterboot.errors import Kind, Problem, warning
from clusterboot.wire.ask import Asker, ask_each
from clusterboot.wire.replies import raise_errors


async def read_risk(fleet: Asker, source: View, target: View, members: Iterable[View]) -> str:
    """Return `atomic_move_risk` for what clients have done so far. Raises NodeFailed.

    A database that only other `members` use counts too, because clients may write to it in any slot.
    """
    replies = await ask_each(fleet, (source.name, target.name), ("INFO", "keyspace", "commandstats"))
    databases = {database for view in members for database in view.databases}
    for name, reply in replies.items():
        raise_errors(name, reply)
        _, keys_by_database = parse_info(reply)
        databases.update(keys_by_database)
    stats = parse_fields(replies[source.name])
    listed = [field.removeprefix("cmdstat_") for field in stats]
    # INFO also lists a command that was only rejected, as when `migrate` checks its permissions.
    used = [command for command in listed if has_succeeded(stats, command)]
    return atomic_move_risk(source, target, databases, used)


def risk_warning(source: View, risk: str, copy_refusal: Problem) -> Problem:
    """Return the warning for slots that move atomically in spite of `risk`."""
    message = f"{risk}, but slots of {source.name} cannot be copied instead: {copy_refusal.message}"
    return warning("atomic-move-risky", message, source.name, kind=Kind.KEYS_AT_RISK, **copy_refusal.remedy)
