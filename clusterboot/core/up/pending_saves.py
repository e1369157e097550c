"""Tracks which nodes of a rebalance have yet to save their keys to disk, and makes those nodes save.

If a shard has received keys, its nodes save after the last move. The sources' shards save after them. If an
earlier run has left any save flag (`control/save_flags`), every serving shard may have received keys.

Some steps give up a copy of the keys. Before such a step, the nodes that keep the keys must save. These nodes
are the keepers (`plan/keepers`). Each node saves once, unless it receives or sends more keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from clusterboot.base.causes import Cause
from clusterboot.base.wording import join_few
from clusterboot.core.control.durable_keys import Saver, failing_disks
from clusterboot.core.control.persistence import read_persistence
from clusterboot.core.control.save_flags import (
    SaveFlag,
    SaveFlags,
    add_flags,
    clear_flags,
    flags_for,
    read_flags,
)
from clusterboot.core.diagnosis.reasons import not_rebalanced_problem
from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.keepers import keepers, serving_nodes
from clusterboot.core.plan.steps import Step
from clusterboot.core.safety.unsaved_keys import (
    moved_keys_lost_problem,
    restarted_from_dump,
    stopped_early_warning,
    unsaved_source_warning,
)
from clusterboot.core.up.earlier_moves import failing_bystanders, lost_key_problems
from clusterboot.core.up.run import Run, Work, poll_goal
from clusterboot.errors import Lasting, NodeFailed, Problem
from clusterboot.wire.ask import with_distance

# Max times that saves are repeated because a node was lost or changed its role.
_MAX_RETRIES = 5
# When a run stops early, it spends at most this many seconds on finding out which nodes have save points.
_LAST_LOOK_SECONDS = 0.5


async def save_keepers(run: Run, goal: Goal) -> Goal:
    """Make the plan's keepers save, in a run without --rebalance. Returns the next goal."""
    saves = PendingSaves(run)
    while work := saves.work_at_start() or saves.work_before(goal.plan.steps, goal.views):
        goal = await work(goal)
    return goal


class PendingSaves:
    """The saves of one run. `earlier_flags` has the save flags that it found at its start, once read."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._saver = Saver(run.fleet, run.report, run.warn)
        self.earlier_flags: SaveFlags | None = None
        self._has_set_flags = False
        # All nodes that have received keys, whether from a move or by syncing with a new primary.
        self._receivers: set[str] = set()
        # The receivers whose keys came from a move, so that no other shard has those keys. Each view is from
        # the time of the move.
        self._targets: dict[str, View] = {}
        self._moves: set[tuple[str, str]] = set()  # source and target
        self._unable_sources: set[str] = set()  # they cannot save, and a warning has named them
        self._failing_bystanders: set[str] = set()  # they cannot save, but an earlier move gave them nothing
        self._retries = 0

    def work_at_start(self) -> Work | None:
        """Return the work that takes over the saves of an earlier run, or None once that is done."""
        return self._resume if self.earlier_flags is None else None

    async def _resume(self, goal: Goal) -> Goal:
        """Read the save flags. Raises NodeFailed if moved keys may have been lost since they were set."""
        run = self._run
        views = goal.views
        try:
            flags = await read_flags(run.fleet, views)
            if flags and run.lock is None:
                await run.acquire_lock(views)  # the run that has set them may still be active
                return await poll_goal(run)  # or may have just finished, so read them again
            problems = await lost_key_problems(run.fleet, flags, views)
            if flags:
                self._failing_bystanders = await failing_bystanders(run.fleet, views)
        except NodeFailed as failed:
            if failed.problems[0].cause not in Cause.MAY_CLEAR:
                raise
            return await poll_goal(run)
        self.earlier_flags = flags
        if problems:
            await self._stop_once(problems)
        for name in self._flagged(SaveFlag.RECEIVED_KEYS) - self._failing_bystanders:
            self._targets[name] = views[name]
            self.note_received(name)
        return goal

    def _flagged(self, flag: SaveFlag) -> set[str]:
        """Return the nodes on which an earlier run has left this flag."""
        return {name for name, found in (self.earlier_flags or {}).items() if flag in found}

    async def set_flags(self, moves: Iterable[tuple[str, str]], views: Views) -> None:
        """Flag the nodes for moves from these sources to these targets. Raises NodeFailed."""
        self._has_set_flags = True
        await add_flags(self._run.fleet, flags_for(moves, views))

    async def clear_flags(self, views: Views) -> None:
        """Clear all save flags, once the nodes' files are up to date. Raises NodeFailed."""
        if self._has_set_flags or self.earlier_flags:
            await clear_flags(self._run.fleet, views)

    def note_move(self, source: View, target: View) -> None:
        """Record that keys are about to go from one primary to another, and thus to the target's replicas."""
        views = self._run.views
        self._moves.add((source.name, target.name))
        for name in views.shard_of(views[target.name]):
            # An unsaved target keeps its earlier view, so that a restart since then is noticed.
            needs_new_view = name not in self._targets or name in self._saver.done
            if source.key_count and needs_new_view:
                self._targets[name] = views[name]
            self.note_received(name)
        for name in views.shard_of(views[source.name]) & self._saver.done:
            self._saver.done.remove(name)  # its last save has the keys that are about to leave
            self._targets.pop(name, None)  # whatever it has received is on disk

    def note_received(self, name: str) -> None:
        """Record that a node receives keys, and therefore has to save."""
        self._receivers.add(name)
        self._saver.done.discard(name)

    @property
    def moves(self) -> Collection[tuple[str, str]]:
        """The source and the target of each move."""
        return self._moves

    @property
    def sources(self) -> set[str]:
        """The primaries that have sent keys in this run, and the nodes that are flagged as sources."""
        return {source for source, _ in self._moves} | self._flagged(SaveFlag.SENT_KEYS)

    def all_but_sources(self, views: Views) -> set[str]:
        """Return the serving nodes outside the sources' shards."""
        return serving_nodes(views) - _shards_of(self.sources, views)

    def _possible_receivers(self, views: Views) -> set[str]:
        if self.earlier_flags:  # a target may have lost its flag
            return self._receivers | (self.all_but_sources(views) - self._failing_bystanders)
        return self._receivers

    def work_before(self, steps: Sequence[Step], views: Views) -> Work | None:
        """Return the work that makes the keepers for `steps` save, or None if no keeper has to."""
        keeper_names = keepers(steps, views)
        if not self._unsaved(keeper_names, views):
            return None
        # Include the receivers, so that they can save first. A keeper may be the source of a move, and its
        # old file may be the only file that has the moved keys.
        return self.work_for(keeper_names | self._possible_receivers(views), views)

    def work_after_moves(self, views: Views) -> Work | None:
        """Return the work that makes all receivers of keys save, or None if they have saved."""
        return self.work_for(self._possible_receivers(views), views)

    def work_for(self, names: Collection[str], views: Views) -> Work | None:
        """Return the work that makes these nodes save, or None if they have saved."""
        if not self._unsaved(names, views):
            return None
        return partial(self._save_and_look, partial(self._save, names))

    def work_for_sources(self, views: Views) -> Work | None:
        """Return the work that makes the sources' shards save, or None if that is done. It must come last.

        After a crash, they would load the keys that they have sent. A merge would then bring those keys back,
        even if clients have deleted them since. Newer servers drop such keys, but only if they start as a
        primary (verifyClusterConfigWithData), and any node may be a replica by then.
        """
        serving = _shards_of(self.sources, views) & serving_nodes(views)
        with_dump = {name for name in serving if views[name].info.get("aof_enabled") != "1"}
        names = with_dump - self._unable_sources
        if not self._unsaved(names, views):
            return None
        return partial(self._save_and_look, partial(self._save_sources, names))

    def _unsaved(self, names: Collection[str], views: Views) -> list[View]:
        """Return the nodes in `names` that have yet to save.

        A node is left out if it is leaving the cluster, or if it does not have its shard's keys.
        """
        skipped = self._saver.done | self._run.topology.leaving
        candidates = views.only(names)
        return [view for name, view in candidates.items() if view.in_sync and name not in skipped]

    async def _save_and_look(self, save: Callable[[Views], Awaitable[bool]], goal: Goal) -> Goal:
        """Run `save`, and return the next goal.

        If a node is lost, this waits for that node and leaves the remaining saves to the next call.
        """
        if stop := self.work_after_loss(goal.views):
            return await stop(goal)
        try:
            any_has_files = await save(goal.views)
        except NodeFailed as failed:
            self._retries += 1
            must_fix = [problem for problem in failed.problems if problem.lasting is Lasting.UNTIL_FIXED]
            if must_fix:
                advised = [problem.with_remarks("then rerun the same command") for problem in must_fix]
                raise NodeFailed(*advised) from failed
            if self._retries > _MAX_RETRIES:
                raise
        else:
            if not any_has_files:
                return goal  # no node had to save, so the goal is still current
        # The goal is out of date: either nodes have saved, or a node has failed and the caller will retry.
        return await poll_goal(self._run)

    async def _save(self, names: Collection[str], views: Views) -> bool:
        """Make the unsaved nodes in `names` save. Return whether any of them keeps files on disk.

        Raises NodeFailed.
        """
        rebalance = self._run.rebalance
        disks = await self._saver.read_disks(self._unsaved(names, views))
        if not disks:
            return False
        remaining = {disk.view.name: disk for disk in disks}
        while remaining:
            rebalance.unfinished = not_rebalanced_problem(f"save the keys of {join_few(list(remaining))}")
            batch = []
            for name in self._first_to_save(remaining, views):
                batch.append(remaining.pop(name))
            await self._saver.save(batch, views)
        rebalance.unfinished = None
        return True

    async def _save_sources(self, names: set[str], views: Views) -> bool:
        """Like `_save`, but only warn about nodes that cannot save. The moved keys are safe by now."""
        fleet = self._run.fleet
        if failing := await failing_disks(fleet, self._unsaved(names, views)):
            unable = sorted(disk.view.name for disk in failing)
            self._unable_sources.update(unable)
            self._run.warn([unsaved_source_warning(unable)])
        try:
            return await self._save(names - self._unable_sources, views)
        except NodeFailed as failed:
            for problem in failed.problems:
                disk = await read_persistence(fleet, views[problem.node or ""])
                if not disk.takes_writes_after_failed_save:
                    raise
        self._run.rebalance.unfinished = None
        return True  # the next look shows which saves have failed

    def _first_to_save(self, names: Collection[str], views: Views) -> list[str]:
        """Return the nodes in `names` that may save now.

        A source's shard waits until the source's targets have saved, because a save drops the moved keys from
        that shard's files. For an earlier run, only the flags tell. An unflagged node may be either.
        """
        waiting = _shards_of({source for source, target in self._moves if target in names}, views)
        # If keys have moved in a circle, all nodes would wait for each other. Then let all of them save.
        ready = [name for name in names if name not in waiting] or list(names)
        earlier_sources = _shards_of(self._flagged(SaveFlag.SENT_KEYS), views)
        turns = {name: (name in earlier_sources, name not in self._receivers) for name in ready}
        first_turn = min(turns.values())
        return [name for name in ready if turns[name] == first_turn]

    def work_after_loss(self, views: Views) -> Work | None:
        """Return the work that stops the run if a target has lost the moved keys in a restart, or else None.

        In that case, the sources' files must not be overwritten, because they may still have those keys.
        """
        problems = []
        for name, view_at_move in self._targets.items():
            if name not in self._saver.done and restarted_from_dump(view_at_move, views):
                sources = self._sources_of(view_at_move, views)
                problems.append(moved_keys_lost_problem(view_at_move.name, sources))
        if not problems:
            return None
        return lambda goal: self._stop_once(problems)

    async def _stop_once(self, problems: Sequence[Problem]) -> NoReturn:
        """Raise the problems of restarted nodes. Flag those nodes again, so that the rerun continues."""
        restarted = {problem.node: SaveFlag.MOVE_BEGUN for problem in problems if problem.node}
        with suppress(NodeFailed):
            # Repeat the earlier flags, because those in the former counter would no longer be read.
            await add_flags(self._run.fleet, {**(self.earlier_flags or {}), **restarted})
        raise NodeFailed(*problems)

    def _sources_of(self, target: View, views: Views) -> list[str]:
        """Return the primaries that have sent keys to a target's shard, or all sources if that is unknown."""
        shard = views.shard_of(views[target.name])
        sources = {source for source, move_target in self._moves if move_target in shard}
        return sorted(sources or self.sources)

    async def warn_of_unsaved(self) -> None:
        """Warn about the targets that have not saved when the run stops early."""
        target_names = self._targets.keys()
        targets = self._unsaved(target_names, Views(self._targets))
        answers = await asyncio.gather(*(self._needs_warning(view) for view in targets))
        unsaved = []
        for view, needs_warning in zip(targets, answers, strict=True):
            if needs_warning:
                unsaved.append(view.name)
        if unsaved:
            self._run.warn([stopped_early_warning(sorted(unsaved))])

    async def _needs_warning(self, target: View) -> bool:
        """Return whether a target has keys to save. Returns False if the run's error names that target."""
        try:
            async with asyncio.timeout(with_distance(self._run.fleet, _LAST_LOOK_SECONDS)):
                disk = await read_persistence(self._run.fleet, target)
        except (NodeFailed, TimeoutError):
            return False  # the run's error names a node that does not answer
        has_keys_to_save = disk.needs_bgsave and disk.view.key_count > 0
        return has_keys_to_save and target.name not in self._saver.failed


def _shards_of(names: Collection[str], views: Views) -> set[str]:
    """Return all nodes in the shards of these nodes."""
    primaries = {views.primary_of(view).name for view in views.only(names).values()}
    return {name for name, view in views.items() if views.primary_of(view).name in primaries}
