"""Moves slots and their keys, and schedules the moves between sources and targets.

Slots move in batches, called "windows". `copying.CopyMover` or `atomic.JobMover` moves each window. A source
moves one window at a time. It starts the next window once all primaries agree on the new owner and the
owner's replicas have the new keys. When keys are copied, a target also receives only one window at a time.
MIGRATE blocks both nodes, so two sources would only make each other and their clients wait.

Progress is not stored. A run that stops early leaves completed windows and, at worst, open slots, which
`half_moved_slots.settle_slots` finishes.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from clusterboot.base.causes import Cause
from clusterboot.base.slots import Slots, union
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.control.dump_checks import checking_dumps
from clusterboot.core.nodes.known_bugs import LOSES_NEW_SLOTS, store_elements_differently
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import MoveReport, PlannedMove, RecordAddedKeys, SaveValue
from clusterboot.errors import ClusterbootError, Exit, Kind, NodeFailed, Problem, raise_problems
from clusterboot.events import MoveProgress, Note, Reporter, StepDone, Warned
from clusterboot.resize.moves.atomic import JobMover
from clusterboot.resize.moves.claims import clear_stale_flags
from clusterboot.resize.moves.conflicting_values import ConflictingValues
from clusterboot.resize.moves.copy_pace import CopyPace, first_window
from clusterboot.resize.moves.copying import CopyMover
from clusterboot.resize.moves.job import JobPace
from clusterboot.resize.moves.job_kinds import pace_for
from clusterboot.resize.moves.key_sender import BeforeMove, WindowState, ignore_move
from clusterboot.resize.moves.merge import Merge
from clusterboot.resize.moves.resurrected_keys import warn_of_resurrected
from clusterboot.resize.moves.schedule import Schedule
from clusterboot.resize.moves.slot_owners import wait_for_agreement, wait_for_state_ok
from clusterboot.resize.moves.successors import Successors
from clusterboot.wire.ask import Asker, finish_tasks, now, with_distance

# Seconds that a window in progress gets to finish when the run is stopping, before it is canceled.
_GRACE_SECONDS = 5.0
# Seconds between progress reports.
_PROGRESS_SECONDS = 1.0
# Max retries of a window that fails with CLUSTERDOWN. If another primary has died, the error clears after the
# failover. But a slot with no owner also causes CLUSTERDOWN, so without a limit we could retry forever.
_MAX_RETRIES = 5

T = TypeVar("T")


class Mover:
    """Moves slots. `keys` and `seconds` are the totals so far.

    `stuck` maps each slot that has to stay open to the reason. `before_move` is called before each window,
    and before keys are merged.
    """

    def __init__(
        self,
        fleet: Asker,
        report: Reporter,
        save_value: SaveValue | None = None,
        record_added: RecordAddedKeys | None = None,
        before_move: BeforeMove = ignore_move,
        acceptance: Acceptance | None = None,
    ) -> None:
        self._fleet = fleet
        self._before_move = before_move
        self._acceptance = acceptance or Acceptance()
        self.report = report
        self.conflicts = ConflictingValues(fleet, save_value, self.warn)
        self.merge = Merge(fleet, record_added, before_move)
        self._received: Counter[str] = Counter()  # number of slots received, by target ID
        self._schedule = Schedule()
        self._first_window_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # by target
        self._moved: set[int] = set()
        # Windows whose move was started but not confirmed, by source and target name.
        self._unconfirmed: dict[tuple[str, str], Slots] = {}
        self.keys = 0
        self.seconds = 0.0
        self.stuck: dict[int, Problem] = {}
        # Members that joined in this run. They cannot have stale flags from an earlier move, so they are safe
        # from the Redis bug that the `claims` module works around.
        self.joined: frozenset[str] = frozenset()
        # Whether a primary died during a move. The replica that replaced it may have copies of moved keys.
        self.failed_over = False

    @property
    def moved(self) -> MoveReport:
        """The slots and keys moved so far."""
        return MoveReport(slots=len(self._moved), keys=self.keys, seconds=self.seconds)

    @property
    def _stuck_slots(self) -> Slots:
        return Slots.from_numbers(self.stuck)

    async def run(self, moves: Sequence[PlannedMove], views: Views) -> None:
        """Move all slots except the `stuck` ones. `views` has every member, by name.

        If a source dies, the move continues with the replica that replaces it. On cancellation or any other
        failure, windows in progress get a few seconds to finish. Raises NodeFailed or Refused with the
        problems of all sources.
        """
        self._stopping = False
        self._unconfirmed.clear()  # the caller has looked at the nodes since any earlier window failed
        self._members = Successors(self._fleet, views, self.report)
        self._start = now() - self.seconds  # so that the time includes earlier calls
        self._total_slots = len(self._moved) + sum(len(move.step.slots) for move in moves)
        self._total_keys = self.keys + sum(move.keys for move in moves)
        by_source = group_pairs((move.step.node, move) for move in moves)
        pairs = [(views[move.step.node], views[move.step.peer]) for move in moves]
        at_risk = [target.name for source, target in pairs if store_elements_differently(source, target)]
        try:
            async with checking_dumps(self._fleet, at_risk):
                await self._run_sources(by_source.values())
        except (NodeFailed, asyncio.CancelledError):
            self.count_arrived(await self._members.read_own_slots())
            self._report_moved()
            raise
        for move in moves:
            slots = move.step.slots - self._stuck_slots
            target = self._members.current(move.step.peer)
            # Wait for the replicas too, because clients also ask replicas which node owns a slot.
            wait_until_agreed = partial(wait_for_agreement, self._fleet, self._members.views, target, slots)
            await self._retry_after_failovers(wait_until_agreed, target)

    async def _retry_after_failovers(self, work: Callable[[], Awaitable[T]], target: View) -> T:
        """Run `work`. If a primary dies, wait until its replica has taken over, and retry.

        There is no retry if `target` dies. The node that replaces `target` must not get more keys until that
        node has a replica of its own.
        """
        while True:
            # List the primaries first, because another source's move may remove a dead one during `work`.
            primaries = Views(self._members.views).primaries
            try:
                return await work()
            except NodeFailed:
                others = [view for view in primaries if view.id != target.id]
                replaced = await self._members.wait_if_dead(others)
                if not replaced:
                    raise
                self.failed_over = True

    def count_arrived(self, views: Views) -> None:
        """Count the slots that arrived even though their window failed. `views` must be fresh."""
        for (source, _), slots in self._unconfirmed.items():
            # The target may have failed over since, so check every primary outside the source's shard.
            others = (view for name, view in views.items() if not self._members.in_same_shard(name, source))
            owned_by_others = union(view.me.slots for view in others if not view.me.is_replica)
            self._moved.update(slots & owned_by_others)

    async def _run_sources(self, by_source: Iterable[Sequence[PlannedMove]]) -> None:
        tasks = [asyncio.ensure_future(self._run_source(moves)) for moves in by_source]
        try:
            if tasks:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        except asyncio.CancelledError:
            self.report(Note("stopping: finishing the slot moves in progress first"))
            raise
        finally:
            self._stopping = True
            cancelled = await finish_tasks(tasks, with_distance(self._fleet, _GRACE_SECONDS))
            if cancelled:
                raise cancelled  # the CancelledError that arrived during the wait
        problems: list[Problem] = []
        errors = [task.exception() for task in tasks if not task.cancelled()]
        for error in errors:
            if isinstance(error, ClusterbootError):
                problems += error.problems
            elif error is not None:
                raise error
        raise_problems(dict.fromkeys(problems))  # without duplicates

    async def _run_source(self, moves: Sequence[PlannedMove]) -> None:
        """Move one source's slots, one target at a time."""
        source = self._members.current(moves[0].step.node)
        job_pace = pace_for(source)
        for move in moves:
            mover = self._window_mover(move, job_pace)
            finished = await self._run_move(move, mover)
            if not finished:
                return
            self.report(StepDone(move.step))

    def _window_mover(self, move: PlannedMove, job_pace: JobPace) -> CopyMover | JobMover:
        """Return the mover for a move's windows. `job_pace` is the source's pace for migration jobs."""
        if move.method == "copy":
            return CopyMover(
                fleet=self._fleet,
                conflicts=self.conflicts,
                report_progress=self._report_progress,
                pace=CopyPace(move.key_bytes, move.keys_by_slot),
                acceptance=self._acceptance,
            )
        return JobMover(
            fleet=self._fleet,
            conflicts=self.conflicts,
            report_progress=self._report_progress,
            pace=job_pace,
            reserve_target=partial(self._schedule.reserve_target, move.step.peer),
            awaits_former_primary=self._members.awaits_former_primary,
            warn=self.warn,
            acceptance=self._acceptance,
        )

    async def _run_move(self, move: PlannedMove, mover: CopyMover | JobMover) -> bool:
        """Move slots to one target, highest number first. Returns False if the run stops before the end."""
        step = move.step
        keys = move.keys_by_slot
        members = self._members
        target = members.current(step.peer)
        remaining: Sequence[int] = sorted(step.slots - self._stuck_slots, reverse=True)

        def reserve(source: str) -> AbstractAsyncContextManager[None]:
            # The schedule keeps using the names in the plan, even after a replica has replaced a node.
            return self._schedule.reserve(source, step.peer, exclusive=mover.pace.exclusive)

        def keep_idle(name: str) -> AbstractAsyncContextManager[None]:
            # Reserve the node as if it were the source. That keeps it out of all other windows.
            return reserve(members.original(name))

        async def clear_flags() -> bool:
            source = members.current(step.node)
            return await clear_stale_flags(self._fleet, source, target, Views(members.views), keep_idle)

        async def move_one_slot_source_first(copier: CopyMover) -> None:
            """Move the slot with the fewest keys, whose clients get errors for a moment."""
            nonlocal remaining
            while remaining and not self._stopping:
                [slot] = first_window(remaining, keys)
                async with reserve(step.node):
                    await self._move_window(
                        step, Slots.from_numbers([slot]), replace(copier, source_first=True)
                    )
                remaining = [other for other in remaining if other != slot]
                if slot not in self.stuck:
                    return

        async def move_next_window() -> None:
            nonlocal remaining
            async with reserve(step.node):
                if self._stopping:
                    return
                current_target = members.current(step.peer)  # a replica may have replaced `target` by now
                served_slot_count = self._slot_count(current_target)
                if served_slot_count > 0:
                    window = mover.pace.next_window(remaining, keys, served_slot_count)
                else:
                    window = first_window(remaining, keys)
                await self._move_window(step, Slots.from_numbers(window), mover)
                window_slots = frozenset(window)
                remaining = [slot for slot in remaining if slot not in window_slots]

        # A target gets its first slot before other sources may send it keys. If the target died while it
        # owned no slots, its replicas could not take over.
        async with self._first_window_locks[step.peer]:
            may_have_flags = LOSES_NEW_SLOTS.affects(target) and step.peer not in self.joined
            if may_have_flags and not await self._retry_after_failovers(clear_flags, target):
                assert isinstance(mover, CopyMover), "these versions have no atomic moves"
                await move_one_slot_source_first(mover)
            if remaining and self._slot_count(target) == 0:
                await move_next_window()
        while remaining and not self._stopping:
            await move_next_window()
        return not remaining

    def _slot_count(self, target: View) -> int:
        """Return the number of slots in `target`'s view, plus the number that this mover has moved to it."""
        return len(target.me.slots) + self._received[target.id]

    async def _move_window(self, step: MoveSlots, slots: Slots, mover: CopyMover | JobMover) -> None:
        """Move one window, and wait until all primaries and the target's replicas have caught up.

        If the source or target dies, the window is finished with the primary that replaces the dead node,
        provided that this is safe. If the target died, NodeFailed is raised afterward, because the new
        primary must get no more keys until it has a replica.
        """
        state = WindowState()
        target_failure: NodeFailed | None = None
        remaining = slots
        retries = 0
        members = self._members
        source = members.current(step.node)
        target = members.current(step.peer)
        self._unconfirmed[step.node, step.peer] = slots
        while remaining:
            self._before_move(source, target)
            try:
                await mover.move(source, target, remaining, state)
                break
            except NodeFailed as failed:
                self._warn_of_lost_writes(failed)  # warn now, because the window may still succeed
                if not state.resumable:
                    await warn_of_resurrected(self._fleet, source, target, state, self.warn)
                    raise
                successors = await members.follow_failover(
                    source, target, remaining, state.copies, reopen=mover.opens_slots
                )
                if successors is None:  # neither node has died, or a dead one has no replica
                    retries += 1
                    if retries <= _MAX_RETRIES and await self._has_recovered(source, target, failed):
                        continue
                    await warn_of_resurrected(self._fleet, source, target, state, self.warn)
                    raise
                new_source, new_target = successors
                self.failed_over = True
                if new_target.name != target.name:
                    target_failure = failed
                too_early_to_retry = await mover.must_wait(source, old_target=target, target=new_target)
                if too_early_to_retry:
                    raise  # the window's failure ends this run, and a later run continues the move
                source = new_source
                target = new_target
                remaining -= target.me.slots
        await warn_of_resurrected(self._fleet, source, target, state, self.warn)
        self.stuck |= state.stuck
        moved = slots - self._stuck_slots
        self._moved.update(moved)
        del self._unconfirmed[step.node, step.peer]
        self._received[target.id] += len(moved)
        self.keys += state.keys
        confirm = partial(mover.confirm_move, members, source, target, moved)
        await self._retry_after_failovers(confirm, target)
        self.seconds = now() - self._start
        self._report_moved()
        if target_failure is not None:
            raise target_failure

    def _warn_of_lost_writes(self, failed: NodeFailed) -> None:
        for problem in failed.problems:
            if problem.kind is Kind.KEYS_AT_RISK:
                as_warning = problem._replace(exit=Exit.DONE)  # a warning does not fail the run
                self.warn(as_warning)

    async def _has_recovered(self, source: View, target: View, failed: NodeFailed) -> bool:
        """Return whether a window can be retried because the cluster was only down for a while.

        That happens when an uninvolved primary dies. Its slots are unserved until its failover, so nodes
        reject commands for all slots. This waits for the failover, and for `source` and `target` to serve
        clients again.
        """
        if {problem.cause for problem in failed.problems} != {Cause.CLUSTER_DOWN}:
            return False
        primaries = Views(self._members.views).primaries
        others = [view for view in primaries if view.id not in (source.id, target.id)]
        # Do not use `|=` here. It would overwrite the flag if another source's move set it during the wait.
        if await self._members.wait_if_dead(others):
            self.failed_over = True
        try:
            serving = await asyncio.gather(
                wait_for_state_ok(self._fleet, source), wait_for_state_ok(self._fleet, target)
            )
            return all(serving)
        except NodeFailed:
            return True  # the source or target has also died, and the window's next attempt handles that

    @asynccontextmanager
    async def _report_progress(self, count_arriving: Callable[[], Awaitable[int]]) -> AsyncIterator[None]:
        """Report a window's progress every second, because a single slot can take minutes."""

        async def report_periodically() -> None:
            while True:
                await asyncio.sleep(_PROGRESS_SECONDS)
                with suppress(NodeFailed):
                    arriving = await count_arriving()
                    self._report_moved(arriving=arriving)

        reporting = asyncio.ensure_future(report_periodically())
        try:
            yield
        finally:
            reporting.cancel()

    def _report_moved(self, arriving: int = 0) -> None:
        progress = MoveProgress(
            slots=len(self._moved),
            total_slots=self._total_slots,
            keys=self.keys + arriving,
            total_keys=self._total_keys,
            seconds=now() - self._start,
        )
        self.report(progress)

    def warn(self, problem: Problem) -> None:
        """Report a warning."""
        self.report(Warned(problem))
