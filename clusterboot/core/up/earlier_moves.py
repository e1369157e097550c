"""Finds out what has become of the keys that an earlier, unfinished run has moved."""

from __future__ import annotations

import asyncio

from clusterboot.core.control.durable_keys import failing_disks
from clusterboot.core.control.persistence import read_persistence
from clusterboot.core.control.save_flags import SaveFlag, SaveFlags, has_sent_keys
from clusterboot.core.nodes.data_files import Persistence
from clusterboot.core.nodes.replication_history import has_saved, was_promoted
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.unsaved_keys import moved_keys_lost_problem, serves_its_dump, started_since_save
from clusterboot.errors import Problem
from clusterboot.wire.ask import Asker


async def lost_key_problems(fleet: Asker, flags: SaveFlags, views: Views) -> list[Problem]:
    """Return a problem for each primary that may have lost moved keys in a restart. Raises NodeFailed.

    The restart has also cleared the save flag that would tell whether the primary was a target, or a source.
    """
    unflagged = [view for view in views.primaries if view.name not in flags and serves_its_dump(view, views)]
    has_move_begun = any(flag != SaveFlag.PRESENT for flag in flags.values())
    if not has_move_begun or not any(view.accessible_slots for view in unflagged):
        return []
    flagged_sources = [views[name] for name, flag in flags.items() if SaveFlag.SENT_KEYS in flag]
    # Read both sides at the same moment, because their times are compared.
    source_disks, unflagged_disks = await asyncio.gather(
        asyncio.gather(*(read_persistence(fleet, view) for view in flagged_sources)),
        asyncio.gather(*(read_persistence(fleet, view) for view in unflagged)),
    )
    # A replica that has replaced a source has its keys on disk too, but has not sent them itself.
    senders = [disk.view for disk in source_disks if has_sent_keys(disk.info) or was_promoted(disk.view)]
    # One crash may have hit both a source and its target.
    restarted = [disk.view.name for disk in unflagged_disks if _has_dump_from_before_start(disk)]
    problems = []
    for suspect in (disk.view for disk in unflagged_disks if disk.view.accessible_slots):
        sources = [source.name for source in senders if started_since_save(suspect, source)]
        if sources or not senders:
            sources += [name for name in restarted if name != suspect.name]
        if sources:
            problems.append(moved_keys_lost_problem(suspect.name, sources))
    return problems


def _has_dump_from_before_start(disk: Persistence) -> bool:
    """Whether an unflagged primary may have been a member before its start, and has not saved since."""
    view = disk.view
    is_former_owner = len(view.peers) > 1 and view.me.epoch > 0  # a node without slots joins with epoch 0
    return is_former_owner and not has_saved(disk.info) and not disk.has_executed("config|resetstat")


async def failing_bystanders(fleet: Asker, views: Views) -> set[str]:
    """Return the nodes whose last save has failed, and whose shard has received no keys."""
    names = set()
    for disk in await failing_disks(fleet, views.values()):
        primary = await read_persistence(fleet, views.primary_of(disk.view))
        has_whole_history = not was_promoted(primary.view) and not primary.has_executed("config|resetstat")
        if has_whole_history and not primary.may_have_received_keys:
            names.add(disk.view.name)
    return names
