"""Finds out whether a crash has lost keys that an earlier, unfinished run had moved."""

from __future__ import annotations

import asyncio

from clusterboot.core.control.save_marks import Mark, Marks, has_sent_keys
from clusterboot.core.control.write_disks import read_persistence
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.unsaved_keys import moved_keys_lost_problem, serves_its_dump, started_since_save
from clusterboot.errors import Problem
from clusterboot.wire.ask import Asker


async def lost_key_problems(fleet: Asker, marks: Marks, views: Views) -> list[Problem]:
    """Return a problem for each primary that may have lost moved keys in a restart. Raises NodeFailed.

    The restart has also cleared the mark that would tell whether the primary was a target.
    """
    marked_sources = [name for name, mark in marks.items() if Mark.SENT_KEYS in mark]
    unmarked = [view for view in views.primaries if view.name not in marks and view.accessible_slots]
    suspects = [view for view in unmarked if serves_its_dump(view, views)]
    if not marked_sources or not suspects:
        return []
    # Read both sides at the same moment, because their times are compared.
    source_disks, suspect_disks = await asyncio.gather(
        asyncio.gather(*(read_persistence(fleet, views[name]) for name in marked_sources)),
        asyncio.gather(*(read_persistence(fleet, view) for view in suspects)),
    )
    senders = [disk.view for disk in source_disks if has_sent_keys(disk)]
    problems = []
    for suspect in suspect_disks:
        if sources := [source.name for source in senders if started_since_save(suspect.view, source)]:
            problems.append(moved_keys_lost_problem(suspect.view.name, sources))
    return problems
