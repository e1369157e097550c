"""Brings the files of sources and targets up to date once all slots have moved."""

from __future__ import annotations

from collections.abc import Collection

from clusterboot.base.causes import Cause
from clusterboot.control.write_disks import persist, read_persistence
from clusterboot.errors import NodeFailed
from clusterboot.events import Note
from clusterboot.forming.run import Run, poll_goal
from clusterboot.goal.examine import Goal
from clusterboot.moves.job import parse_jobs
from clusterboot.moves.valkey_jobs import LIST_JOBS
from clusterboot.nodes.data_files import REWRITE_AOF, SAVE, Persistence, has_aof_move_bug
from clusterboot.nodes.replication_history import AOF_PREAMBLE
from clusterboot.nodes.views import Views
from clusterboot.wire.ask import Asker, now
from clusterboot.wire.replies import Rejected

# If the update takes longer than this many seconds, the next stage needs a new look.
_MAX_LOOK_AGE_SECONDS = 0.5


class DiskUpdate:
    """The work of updating the nodes' files. It is `due` at the start of a run, and again after any move."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._had_keys: set[str] = set()
        self.due = True

    def note_keys(self, views: Views) -> None:
        """Remember the nodes that have keys, to tell later which ones this run has drained."""
        self._had_keys |= {name for name, view in views.items() if view.key_count}

    async def __call__(self, goal: Goal) -> Goal:
        """Update the files, and return the next goal. If a node is lost, wait for it and stay due."""
        run, start = self._run, now()
        moved = bool(run.rebalance.moved.slots) or run.rebalance.repaired
        try:
            await _update_files(run, goal.views, self._had_keys, moved=moved)
        except NodeFailed as failed:
            if failed.problems[0].cause not in Cause.MAY_CLEAR:
                raise
            return await poll_goal(run)
        self.due = False
        return await poll_goal(run) if now() - start > _MAX_LOOK_AGE_SECONDS else goal


async def _update_files(run: Run, views: Views, had_keys: Collection[str], *, moved: bool) -> None:
    """Save the drained nodes, and rewrite the AOFs that may have wrong copies of moved keys.

    `had_keys` names the nodes that had keys during the run, and `moved` means that it has moved any keys.
    If not, this only completes the work of a killed run. Nodes fork one at a time, because they may share a
    host's memory.
    """
    for name, view in views.items():
        primary = views.get(views.name_by_id.get(view.me.primary_id or "", ""), view)
        drained = not primary.me.slots
        if not (drained or has_aof_move_bug(view)):
            continue
        disk = await read_persistence(run.fleet, view)
        if drained and not (disk.view.key_count or disk.has_aof) and (name in had_keys or disk.has_stale_rdb):
            run.warn(await persist(run.fleet, disk, [SAVE]))
        # Nodes do not report when they last rewrote their AOF, only whether they were ever told to.
        due = not drained and (moved or not disk.has_executed("bgrewriteaof"))
        if due and await _has_wrong_aof(run.fleet, disk):
            run.report(Note(f"rewriting the AOF of {name}"))
            run.warn(await persist(run.fleet, disk, [REWRITE_AOF]))


async def _has_wrong_aof(fleet: Asker, disk: Persistence) -> bool:
    """Return whether a node that `has_aof_move_bug` has received slots in the way that it gets wrong."""
    if disk.view.kind == "redis":
        return disk.has_executed("restore-asking")
    if disk.config.get(AOF_PREAMBLE) == "yes" or not disk.has_executed("cluster|syncslots"):
        return False
    [jobs] = await fleet.ask(disk.view.name, LIST_JOBS)
    return isinstance(jobs, Rejected) or any(job["operation"] == "IMPORT" for job in parse_jobs(jobs))
