"""Marks the nodes whose files a move makes outdated, so that the rerun of a killed run updates them.

No INFO field shows whether a node's last save came after a move, and a finished cluster must not fork in
every run. So a run marks the nodes before keys move, and clears the marks once all files are up to date.

The mark is the number of rejected LASTSAVE calls in INFO commandstats, modulo 3. A call with an argument
raises that number by one. That needs no permission, and leaves no setting to revert. A restart clears the
mark, which is right, because the node then has what is in its files. CONFIG RESETSTAT clears it too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import IntEnum

from clusterboot.core.nodes.parsing import parse_fields, rejected_calls
from clusterboot.core.nodes.views import Views
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import COMMAND_STATS, Asker, ask_all, ask_each

_COUNT_UP = ("LASTSAVE", "x")


class Mark(IntEnum):
    """What a node's shard has done since its files were up to date. With both, the higher counts."""

    NONE = 0
    SENT_KEYS = 1
    RECEIVED_KEYS = 2


async def read_marks(fleet: Asker, names: Iterable[str]) -> dict[str, Mark]:
    """Return the mark of each node that has one. Raises NodeFailed."""
    replies = await ask_each(fleet, names, COMMAND_STATS)
    counts = {name: rejected_calls(parse_fields(reply), "lastsave") for name, reply in replies.items()}
    return {name: mark for name, count in counts.items() if (mark := Mark(count % len(Mark)))}


async def mark_moves(fleet: Asker, moves: Iterable[tuple[str, str]], views: Views) -> None:
    """Mark the shards of these sources and targets. Raises NodeFailed."""
    wanted: dict[str, Mark] = {}
    for source, target in moves:
        for name in views.shard_of(views[source]):
            wanted.setdefault(name, Mark.SENT_KEYS)
        wanted |= dict.fromkeys(views.shard_of(views[target]), Mark.RECEIVED_KEYS)
    marks = await read_marks(fleet, wanted)
    await _count_up(fleet, {name: mark - marks.get(name, Mark.NONE) for name, mark in wanted.items()})


async def clear_marks(fleet: Asker, names: Iterable[str]) -> None:
    """Clear the marks of these nodes. Raises NodeFailed."""
    marks = await read_marks(fleet, names)  # read them again, because a node may have restarted
    await _count_up(fleet, {name: len(Mark) - mark for name, mark in marks.items()})


async def _count_up(fleet: Asker, calls: Mapping[str, int]) -> None:
    names = [name for name, count in calls.items() if count > 0]
    _, problems = await ask_all(names, lambda name: fleet.ask(name, *[_COUNT_UP] * calls[name]))
    if problems:
        raise NodeFailed(*problems.values())
