"""Flags the nodes before keys move, so that the rerun of a killed run knows that their files are outdated.

No INFO field shows whether a node's last save came after a move, and a finished cluster must not fork in
every run. So a run flags the nodes before keys move, and clears the flags once all files are up to date.

A node's save flags are the number of rejected PFSELFTEST calls in INFO commandstats, modulo 16. A call with
an argument raises that number by one. That needs no permission, and leaves no setting to revert. A denied
call counts too, which is why this uses a command that no client sends.

A restart or CONFIG RESETSTAT clears the flags. So a missing flag never proves that a node has saved.

A run can be killed when it has reached only some nodes, and the others must not seem to have restarted. So
all nodes get PRESENT before any gets another flag, and keep it until the other flags are gone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from enum import IntFlag

from clusterboot.core.nodes.parsing import has_succeeded, parse_fields, rejected_calls
from clusterboot.core.nodes.replication_history import has_joined_since_start
from clusterboot.core.nodes.views import Views
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import COMMAND_STATS, Asker, ask_all, ask_each


class SaveFlag(IntFlag):
    """What has happened since a node's files were up to date."""

    NONE = 0
    PRESENT = 1  # nothing yet, or nothing any more
    MOVE_BEGUN = 2  # every primary gets this, so that a later restart shows
    SENT_KEYS = 4  # from its shard
    RECEIVED_KEYS = 8  # in its shard


SaveFlags = Mapping[str, SaveFlag]

_COUNTER = "pfselftest"
_MODULUS = 16
_FORMER_COUNTER = "lastsave"
_FORMER_MODULUS = 3
_SENDING_COMMANDS = ("migrate", "cluster|migrateslots", "cluster|syncslots")

_Stats = Mapping[str, str]


async def read_flags(fleet: Asker, views: Views) -> SaveFlags:
    """Return the save flags of each node that has any. Raises NodeFailed."""
    stats = await _read_stats(fleet, views)
    flags = {name: flag for name in stats if (flag := _flag_in(stats[name]))}
    return flags or _former_flags(stats, views)


def _former_flags(stats: Mapping[str, _Stats], views: Views) -> SaveFlags:
    """Return the flags of an earlier version, as this version would have set them.

    That version counted LASTSAVE modulo 3, and only in the shards of sources (1) and targets (2). A client's
    denied LASTSAVE looks the same. So a node counts as unflagged only if the signs of a crash are strong.
    """
    counts = {name: rejected_calls(stats[name], _FORMER_COUNTER) for name in stats}
    remainders = {name: count % _FORMER_MODULUS for name, count in counts.items()}
    if not any(remainders.values()):
        return {}
    sources = [name for name in stats if remainders[name] == 1 and has_sent_keys(stats[name])]
    targets = [name for name in stats if remainders[name] == 2]
    has_first_move = any(counts[name] == 1 and not rejected_calls(stats[name], _COUNTER) for name in sources)
    has_lost_target = has_first_move and all(views[name].me.is_replica for name in targets)
    others = [name for name, view in views.items() if not has_lost_target or has_joined_since_start(view)]
    flags = dict.fromkeys(others, SaveFlag.MOVE_BEGUN)
    return flags | dict.fromkeys(sources, SaveFlag.SENT_KEYS) | dict.fromkeys(targets, SaveFlag.RECEIVED_KEYS)


def has_sent_keys(stats: _Stats) -> bool:
    """Whether a source has got as far as sending keys, according to its INFO commandstats."""
    return any(has_succeeded(stats, command) for command in _SENDING_COMMANDS)


def flags_for(moves: Iterable[tuple[str, str]], views: Views) -> SaveFlags:
    """Return the flags to set before keys move from these sources to these targets."""
    flags = defaultdict(lambda: SaveFlag.NONE, {view.name: SaveFlag.MOVE_BEGUN for view in views.primaries})
    for source, target in moves:
        for name in views.shard_of(views[source]):
            flags[name] |= SaveFlag.SENT_KEYS
        for name in views.shard_of(views[target]):
            flags[name] |= SaveFlag.RECEIVED_KEYS
    return dict(flags)


async def add_flags(fleet: Asker, flags: SaveFlags) -> None:
    """Add these flags to those that the nodes have. Raises NodeFailed."""
    stats = await _read_stats(fleet, flags)
    before = {name: _flag_in(stats[name]) for name in flags}
    present = {name: before[name] | SaveFlag.PRESENT for name in flags}
    await _change(fleet, before, present)
    await _change(fleet, present, {name: present[name] | flags[name] for name in flags})


async def clear_flags(fleet: Asker, names: Iterable[str]) -> None:
    """Clear the flags of these nodes. Raises NodeFailed."""
    stats = await _read_stats(fleet, names)
    former_calls = {name: -rejected_calls(stats[name], _FORMER_COUNTER) % _FORMER_MODULUS for name in stats}
    await _count_up(fleet, _FORMER_COUNTER, former_calls)
    before = {name: flag for name in stats if (flag := _flag_in(stats[name]))}
    present = dict.fromkeys(before, SaveFlag.PRESENT)
    await _change(fleet, before, present)
    await _change(fleet, present, dict.fromkeys(before, SaveFlag.NONE))


def _flag_in(stats: _Stats) -> SaveFlag:
    return SaveFlag(rejected_calls(stats, _COUNTER) % _MODULUS)


async def _read_stats(fleet: Asker, names: Iterable[str]) -> dict[str, _Stats]:
    replies = await ask_each(fleet, names, COMMAND_STATS)
    return {name: parse_fields(reply) for name, reply in replies.items()}


async def _change(fleet: Asker, old: SaveFlags, new: SaveFlags) -> None:
    await _count_up(fleet, _COUNTER, {name: (new[name] - old[name]) % _MODULUS for name in new})


async def _count_up(fleet: Asker, counter: str, calls: Mapping[str, int]) -> None:
    names = [name for name, count in calls.items() if count]
    _, problems = await ask_all(names, lambda name: fleet.ask(name, *[(counter.upper(), "x")] * calls[name]))
    if problems:
        raise NodeFailed(*problems.values())
