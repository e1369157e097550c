"""Brings the files of sources and targets up to date once all slots have moved."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from clusterboot.base.causes import Cause
from clusterboot.core.control.persistence import persist, read_persistence
from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.data_files import REWRITE_AOF, SAVE, Persistence, has_aof_move_bug
from clusterboot.core.nodes.replication_history import AOF_PREAMBLE
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.running_jobs import LIST_JOBS, job_fields
from clusterboot.core.plan.keepers import serving_nodes
from clusterboot.core.up.pending_saves import PendingSaves
from clusterboot.core.up.run import Run, poll_goal
from clusterboot.errors import NodeFailed
from clusterboot.events import Note
from clusterboot.wire.ask import Asker, now
from clusterboot.wire.replies import Rejected

# If the update takes longer than this many seconds, the next stage needs a new look.
_MAX_LOOK_AGE_SECONDS = 0.5


class DiskUpdate:
    """The work of updating the nodes' files. It is `due` at the start of a run, and again after any move.

    If this run has moved no keys, the update only completes the work of a killed run.
    """

    def __init__(self, run: Run, saves: PendingSaves) -> None:
        self._run = run
        self._saves = saves
        self._names_that_had_keys: set[str] = set()
        self.due = True

    @property
    def _has_moved(self) -> bool:
        return bool(self._run.rebalance.moved.slots) or self._run.rebalance.settled_slots

    def note_keys(self, views: Views) -> None:
        """Remember which nodes have keys. That later shows which nodes this run has drained."""
        self._names_that_had_keys |= {name for name, view in views.items() if view.key_count}

    async def __call__(self, goal: Goal) -> Goal:
        """Update the files, and return the next goal.

        If a node is lost, this waits for that node, and the update stays `due`.
        """
        run = self._run
        saves = self._saves
        views = goal.views
        start = now()
        try:
            stale_disks = await self._stale_drained_disks(views)
            # This run's targets have already saved, but another tool may have had other targets that have
            # not. A stale dump.rdb may be the only file with the moved keys, so all serving nodes save before
            # such a file is overwritten.
            if stale_disks:
                possible_targets = saves.all_but_sources(views)
            else:
                possible_targets = await self._earlier_targets(views)
            # The sources come last, because a save drops the moved keys from their files.
            if work := saves.work_for(possible_targets, views) or saves.work_for_sources(views):
                return await work(goal)  # the update stays `due`, so a later call does the rest
            await self._rewrite_wrong_aofs(views)
            for disk in stale_disks:
                run.warn(await persist(run.fleet, disk, [SAVE]))
            await saves.clear_flags(views)
        except NodeFailed as failed:
            if failed.problems[0].cause not in Cause.MAY_CLEAR:
                raise
            return await poll_goal(run)
        self.due = False
        if now() - start > _MAX_LOOK_AGE_SECONDS:
            return await poll_goal(run)
        return goal

    async def _read_disks(self, nodes: Iterable[View]) -> Sequence[Persistence]:
        return await asyncio.gather(*(read_persistence(self._run.fleet, view) for view in nodes))

    async def _stale_drained_disks(self, views: Views) -> list[Persistence]:
        """Return the disks of nodes that have no slots, but still have their former keys in dump.rdb."""
        without_slots = [view for view in views.values() if not views.primary_of(view).me.slots]
        drained = await self._read_disks(without_slots)
        senders = {disk.view.name for disk in drained if disk.may_have_sent_keys}

        def is_stale(disk: Persistence) -> bool:
            if disk.view.key_count or disk.has_aof:
                return False
            if disk.view.name in self._names_that_had_keys:
                return True
            # No INFO field shows whether a SAVE came after an atomic move. To keep every rerun from saving
            # again, a node counts as saved if it has run SAVE at any time, and has had no writes since.
            unsaved = disk.has_unsaved_writes or "cmdstat_save" not in disk.info
            shard_may_have_sent = views.primary_of(disk.view).name in senders
            return shard_may_have_sent and disk.has_stale_rdb and unsaved

        return [disk for disk in drained if is_stale(disk)]

    async def _earlier_targets(self, views: Views) -> set[str]:
        """Return the nodes of all shards that may have received keys but have no save flag.

        Another tool may have moved those keys. Returns no nodes if this run has not moved or settled slots.
        """
        if not self._has_moved:
            return set()
        sources = self._saves.sources
        disks = await self._read_disks(view for view in views.primaries if view.name not in sources)
        targets = (disk.view for disk in disks if disk.may_have_received_keys and disk.has_unsaved_writes)
        names: set[str] = set()
        for view in targets:
            names |= views.shard_of(view)
        return names & serving_nodes(views)

    async def _rewrite_wrong_aofs(self, views: Views) -> None:
        """Rewrite the AOFs that may have wrong copies of moved keys.

        Nodes fork one at a time, because they may share a host's memory.
        """
        run = self._run
        serving = views.only(serving_nodes(views))
        for view in serving.values():
            if not has_aof_move_bug(view):
                continue
            disk = await read_persistence(run.fleet, view)
            # A node does not report when it last rewrote its AOF, only whether it has run BGREWRITEAOF. So
            # trust an earlier rewrite only if no keys have moved since.
            may_have_received = self._has_moved or self._saves.earlier_flags
            may_need_rewrite = may_have_received or not disk.has_executed("bgrewriteaof")
            if may_need_rewrite and await _has_wrong_aof(run.fleet, disk):
                run.report(Note(f"rewriting the AOF of {view.name}"))
                run.warn(await persist(run.fleet, disk, [REWRITE_AOF], run.report))


async def _has_wrong_aof(fleet: Asker, disk: Persistence) -> bool:
    """Return whether a node has received slots in a way that triggers its AOF bug (`has_aof_move_bug`)."""
    if disk.view.kind == "redis":
        return disk.has_executed("restore-asking")
    if disk.config.get(AOF_PREAMBLE) == "yes" or not disk.has_executed("cluster|syncslots"):
        return False
    [jobs] = await fleet.ask(disk.view.name, LIST_JOBS)
    if isinstance(jobs, Rejected):
        return True  # an import cannot be ruled out
    return any(job["operation"] == "IMPORT" for job in job_fields(jobs))
