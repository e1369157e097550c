"""Moves slots and their keys, and schedules the moves between sources and targets.

Slots move in batches, called "windows". `copying.CopyMover` or `atomic.JobMover` moves each window. A source
moves one window at a time, and starts the next once all primaries agree on the new owner and the owner's
replicas have the new keys. When keys are copied, a target also receives only one window at a time. MIGRATE
blocks both nodes, so two sources would only make each other and their clients wait.

Progress is not stored. A run that stops early leaves completed windows and, at worst, open slots, which
`half_moved_slots.settle` finishes.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial

from clusterboot.base.slots import Slots, union
from clusterboot.errors import Cause, ClusterbootError, Exit, Kind, NodeFailed, Problem, raise_problems
from clusterboot.events import Done, Moved, Note, Reporter, Warned
from clusterboot.moves.atomic import JobMover
from clusterboot.moves.claims import hear_claims, may_lose_slots
from clusterboot.moves.conflicting_values import ConflictingValues
from clusterboot.moves.copying import CopyMover, WindowState
from clusterboot.moves.job import JobPace
from clusterboot.moves.merge import Merge
from clusterboot.moves.resurrected_keys import warn_of_resurrected
from clusterboot.moves.running_jobs import pace as pace_of
from clusterboot.moves.schedule import Schedule
from clusterboot.moves.slot_owners import agreed, until_ok
from clusterboot.moves.successors import Successors
from clusterboot.nodes.views import View, Views, grouped
from clusterboot.plan.copy_pace import Pace, first_window
from clusterboot.plan.steps import MoveSlots
from clusterboot.results import Keep, ListAdded, MoveReport, Transfer
from clusterboot.wire.ask import Asker, finish, now

# Seconds that a window in progress gets to finish when the run is stopping, before it is canceled.
_GRACE = 5.0
# Seconds between progress reports.
_TELL_SECONDS = 1.0
# Max retries of a window that fails with CLUSTERDOWN. If another primary has died, the error clears after the
# failover. But a slot with no owner also causes CLUSTERDOWN, so without a limit we could retry forever.
_MAX_RETRIES = 5


class Mover:
    """Moves slots. `keys` and `seconds` are the totals so far.

    `stuck` maps each slot that has to stay open to the reason.
    """

    def __init__(
        self, fleet: Asker, report: Reporter, keep: Keep | None = None, list_added: ListAdded | None = None
    ) -> None:
        self._fleet = fleet
        self.report = report
        self.doubles = ConflictingValues(fleet, keep, self.warn)
        self.merge = Merge(fleet, list_added)
        self._received: Counter[str] = Counter()  # number of slots received, by target ID
        self._schedule = Schedule()
        self._first_windows: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # by target
        self._paces: defaultdict[str, Pace] = defaultdict(Pace)  # by source name
        self._moved: set[int] = set()
        # Windows whose move was started but not confirmed, by source and target name.
        self._unconfirmed: dict[tuple[str, str], Slots] = {}
        self.keys = 0
        self.seconds = 0.0
        self.stuck: dict[int, Problem] = {}
        # Members that joined in this run. They cannot have stale flags from an earlier move, so they are safe
        # from the Redis bug that `claims` works around.
        self.joined: frozenset[str] = frozenset()
        # Whether a primary died during a move. The replica that replaced it may have copies of moved keys.
        self.failed_over = False

    @property
    def moved(self) -> MoveReport:
        """The slots and keys moved so far."""
        return MoveReport(len(self._moved), self.keys, self.seconds)

    @property
    def _open(self) -> Slots:
        return Slots.from_numbers(self.stuck)

    async def run(self, transfers: Sequence[Transfer], views: Views) -> None:
        """Move all slots except the `stuck` ones. `views` has every member, by name.

        If a source dies, the move continues with the replica that replaces it. On cancellation or any other
        failure, windows in progress get a few seconds to finish. Raises NodeFailed or Refused with the
        problems of all sources.
        """
        self._ending = False
        self._members = Successors(self._fleet, views, self.report)
        self._start = now() - self.seconds
        self._all_slots = len(self._moved) + sum(len(transfer.step.slots) for transfer in transfers)
        self._all_keys = self.keys + sum(transfer.keys for transfer in transfers)
        by_source = grouped((transfer.step.node, transfer) for transfer in transfers)
        try:
            await self._drain_all(by_source.values())
        except (NodeFailed, asyncio.CancelledError):
            self.count_arrived(await self._members.own_lines())
            self._report_moved()
            raise
        for transfer in transfers:
            # Include the replicas, because clients also ask them where a slot is.
            slots, target = transfer.step.slots - self._open, self._members.current(transfer.step.peer)
            agree = partial(agreed, self._fleet, self._members.views, target, slots)
            await self._retry_after_failovers(agree, target)

    async def _retry_after_failovers(self, work: Callable[[], Awaitable[None]], target: View) -> None:
        """Run `work`. If a primary dies, wait until its replica has taken over, and retry.

        There is no retry if `target` dies, because the node that replaces it needs a replica of its own
        before it gets more keys.
        """
        while True:
            primaries = [view for view in self._members.views.values() if not view.me.replica]
            try:
                return await work()
            except NodeFailed:
                if not await self._members.replace_dead(view for view in primaries if view.id != target.id):
                    raise
                self.failed_over = True

    def count_arrived(self, views: Views) -> None:
        """Count the slots that arrived even though their window failed. `views` must be fresh."""
        for (source, _), slots in self._unconfirmed.items():
            # The target may have failed over since, so check every primary outside the source's shard.
            others = (view for name, view in views.items() if not self._members.share_shard(name, source))
            self._moved.update(slots & union(view.me.slots for view in others if not view.me.replica))

    async def _drain_all(self, by_source: Iterable[Sequence[Transfer]]) -> None:
        tasks = [asyncio.ensure_future(self._drain(transfers)) for transfers in by_source]
        try:
            if tasks:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        except asyncio.CancelledError:
            self.report(Note("stopping: finishing the slot moves in progress first"))
            raise
        finally:
            self._ending = True
            if cancelled := await finish(tasks, _GRACE):
                raise cancelled
        errors = [task.exception() for task in tasks if not task.cancelled()]
        for error in errors:
            if error is not None and not isinstance(error, ClusterbootError):
                raise error
        failures = [error for error in errors if isinstance(error, ClusterbootError)]
        raise_problems(dict.fromkeys(problem for failure in failures for problem in failure.problems))

    async def _drain(self, transfers: Sequence[Transfer]) -> None:
        """Move one source's slots, one transfer at a time."""
        jobs = pace_of(self._members.current(transfers[0].step.node))
        for transfer in transfers:
            if not await self._transfer(transfer, self._window_mover(transfer, jobs)):
                return
            self.report(Done(transfer.step))

    def _window_mover(self, transfer: Transfer, jobs: JobPace) -> CopyMover | JobMover:
        """Return the mover for a transfer's windows. `jobs` is the source's pace for migration jobs."""
        step, shared = transfer.step, (self._fleet, self.doubles, self._report_arriving)
        if transfer.method == "copy":
            return CopyMover(*shared, self._paces[step.node])
        return JobMover(*shared, jobs, partial(self._schedule.alone_with, step.peer))

    async def _transfer(self, transfer: Transfer, mover: CopyMover | JobMover) -> bool:
        """Move slots to one target, highest number first. Returns False if the run stops before the end."""
        step, keys, members = transfer.step, transfer.keys_by_slot, self._members
        target = members.current(step.peer)
        remaining: Sequence[int] = sorted(step.slots - self._open, reverse=True)

        def turn(source: str) -> AbstractAsyncContextManager[None]:
            # The schedule keeps using the names in the plan, even after a replica has replaced a node.
            return self._schedule.window(source, step.peer, alone=mover.pace.alone)

        async def hear() -> None:
            source, views = members.current(step.node), Views(members.views)
            await hear_claims(self._fleet, source, target, views, lambda name: turn(members.original(name)))

        async def move_window() -> None:
            nonlocal remaining
            async with turn(step.node):
                if self._ending:
                    return
                served = self._served(members.current(step.peer))
                window = mover.pace.cut(remaining, keys, served) if served else first_window(remaining, keys)
                await self._window(step, Slots.from_numbers(window), mover)
                moved = frozenset(window)
                remaining = [slot for slot in remaining if slot not in moved]

        # A target gets its first slot before other sources may send it keys. If it died while it owned no
        # slots, its replicas could not take over.
        async with self._first_windows[step.peer]:
            if may_lose_slots(target) and step.peer not in self.joined:
                await self._retry_after_failovers(hear, target)
            if remaining and not self._served(target):
                await move_window()
        while remaining and not self._ending:
            await move_window()
        return not remaining

    def _served(self, target: View) -> int:
        return len(target.me.slots) + self._received[target.id]

    async def _window(self, step: MoveSlots, slots: Slots, mover: CopyMover | JobMover) -> None:
        """Move one window, and wait until all primaries and the target's replicas have caught up.

        If the source or target dies, the window is finished with the primary that replaces it. If the target
        died, NodeFailed is raised afterward, because the new primary must get no more keys until it has a
        replica.
        """
        sent, target_lost, remaining, retries = WindowState(), None, slots, 0
        members = self._members
        source, target = members.current(step.node), members.current(step.peer)
        self._unconfirmed[step.node, step.peer] = slots
        while remaining:
            try:
                await mover.move(source, target, remaining, sent)
                break
            except NodeFailed as failed:
                lost_writes = (problem for problem in failed.problems if problem.kind is Kind.KEYS_AT_RISK)
                for problem in lost_writes:  # warn even if the rest of the window still succeeds
                    self.warn(problem._replace(exit=Exit.DONE))
                ends = None
                if sent.resumes:
                    ends = await members.follow(source, target, remaining, sent.copies, marks=mover.marks)
                if ends is None:
                    retries += 1
                    resumes = sent.resumes and retries <= _MAX_RETRIES
                    if resumes and await self._serves_again(source, target, failed):
                        continue
                    await warn_of_resurrected(self._fleet, source, target, sent, self.warn)
                    raise
                self.failed_over = True
                if ends[1].name != target.name:
                    target_lost = failed
                if await mover.lingers(source, ends[1]):
                    raise
                source, target = ends
                remaining -= target.me.slots
        await warn_of_resurrected(self._fleet, source, target, sent, self.warn)
        self.stuck |= sent.stuck
        slots -= self._open
        self._moved.update(slots)
        del self._unconfirmed[step.node, step.peer]
        self._received[target.id] += len(slots)
        self.keys += sent.keys
        await self._retry_after_failovers(partial(mover.arrive, members, source, target, slots), target)
        self.seconds = now() - self._start
        self._report_moved()
        if target_lost is not None:
            raise target_lost

    async def _serves_again(self, source: View, target: View, failed: NodeFailed) -> bool:
        """Return whether a window failed only because an uninvolved primary died, and is now replaced.

        Until that failover, the dead primary's slots are unserved, so nodes reject commands for all slots.
        """
        if {problem.cause for problem in failed.problems} != {Cause.CLUSTER_DOWN}:
            return False
        others = [view for view in self._members.views.values() if view.id not in (source.id, target.id)]
        self.failed_over |= await self._members.replace_dead(view for view in others if not view.me.replica)
        try:
            return all(await asyncio.gather(until_ok(self._fleet, source), until_ok(self._fleet, target)))
        except NodeFailed:
            return True  # one of the two has also died, which the window's next attempt handles

    @asynccontextmanager
    async def _report_arriving(self, keys: Callable[[], Awaitable[int]]) -> AsyncIterator[None]:
        """Report a window's progress every second, because a single slot can take minutes."""

        async def report() -> None:
            while True:
                await asyncio.sleep(_TELL_SECONDS)
                with suppress(NodeFailed):
                    self._report_moved(await keys())

        reporting = asyncio.ensure_future(report())
        try:
            yield
        finally:
            reporting.cancel()

    def _report_moved(self, arriving: int = 0) -> None:
        seconds = now() - self._start
        self.report(Moved(len(self._moved), self._all_slots, self.keys + arriving, self._all_keys, seconds))

    def warn(self, problem: Problem) -> None:
        """Report a warning."""
        self.report(Warned(problem))
