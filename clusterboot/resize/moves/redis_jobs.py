"""Migration tasks in Redis 8.4 and later: CLUSTER MIGRATION, sent to the target. See Redis's cluster_asm.c.

The source forks a snapshot of the slots, streams later writes, and pauses all writes for a few milliseconds.
The target then takes over all the slots in one step. A failed task changes nothing, but the target retries it
every second until it is canceled on the target. Tasks do not appear in CLUSTER NODES. A node runs only one
task at a time, whether as source or as target.

If the target cannot store a key, the target only logs the error, and the source still deletes the key at the
end (afterErrorReply in networking.c). So every poll of the task also reads the target's counters, and the
task is canceled as soon as they show a problem. Canceling prevents the loss of the keys, unless the task
completes before the next poll.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from math import inf

from clusterboot.base.slots import NO_SLOTS, SLOT_COUNT, Slots, leading_slots
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.observe.running_jobs import (
    MAX_TASK_RETRIES,
    TASK_FAILED,
    TASK_NOT_STARTED,
    Job,
    parse_tasks,
    slots_moving_refusal,
    slots_of_job,
)
from clusterboot.errors import NodeFailed, Refused
from clusterboot.resize.moves.job import MAX_SILENT_SECONDS, JobPace, Window
from clusterboot.resize.moves.target_losses import STATS_AND_MEMORY, TargetLosses
from clusterboot.wire.ask import FAST_POLL_SECONDS, Asker, now, poll_while
from clusterboot.wire.replies import Command, Rejected, Reply, explain_reply

_MIGRATION: Command = ("CLUSTER", "MIGRATION")
# A task that has not started after this many seconds counts as an error.
_START_SECONDS = 10.0
_NOT_STARTED_REASON = (
    "the task cannot start while the target has writes paused or is deleting keys from an earlier move"
)
# Phrases in the error replies of a target that is already part of another move.
_BUSY_ERRORS = ("in progress", "overlapping", "STABLE")
# Phrases in the error replies of a target that has not learned yet which node owns a slot.
_UNKNOWN_OWNER_ERRORS = ("no owner", "different source")
_RETRY_SECONDS = 0.25


async def cancel(fleet: Asker, jobs: Iterable[Job]) -> None:
    """Cancel a task on its target and then on its source.

    Unless the task is canceled on the target, the target restarts it.

    The order matters. A source accepts writes again once its task is canceled, and those writes would be lost
    if the target then took over the slots. So the source's task is canceled only in two cases: canceling on
    the target has succeeded, or the source's task has failed. After a failure, the source already accepts
    writes.
    """
    on_target: list[Job] = []
    on_source: list[Job] = []
    for job in jobs:
        if job.exports:
            on_source.append(job)
        else:
            on_target.append(job)
    # The reply to the latest CANCEL. A task normally has one entry on each side, so the check for the source
    # sees the target's reply.
    canceled_count: Reply = 0
    for job in on_target:
        [canceled_count] = await fleet.ask(job.node, (*_MIGRATION, "CANCEL", "ID", job.id))
    for job in on_source:
        was_canceled_on_target = canceled_count == 1
        if was_canceled_on_target or job.state == TASK_FAILED:
            [canceled_count] = await fleet.ask(job.node, (*_MIGRATION, "CANCEL", "ID", job.id))


class TaskWindow(Window):
    """A window of slots and the task that moves it."""

    _id = ""  # the task's ID, or empty while it is unknown

    async def start(self) -> None:
        """Start the task, unless it is already running."""
        self._id = ""
        self._losses = TargetLosses(self.source, self.target, self.slots, self.acceptance)
        bounds: list[str] = []
        for low, high in self.slots.ranges:
            bounds += [str(low), str(high)]
        command = (*_MIGRATION, "IMPORT", *bounds)

        async def try_start() -> NodeFailed | None:
            """Return an error that is worth a retry, or None if the task has started or is not needed."""
            answer = await self.ask_once(self.target, STATS_AND_MEMORY, command)
            if isinstance(answer, NodeFailed):
                # The task may have started anyway. A retry is safe, because the target rejects a second task
                # for the same slots.
                return answer
            info, reply = answer
            self._losses.update(info)
            if not isinstance(reply, Rejected):
                self._id = str(reply)
                return None
            if "already the owner" in reply:
                return None
            running_task = await self._read_task(self.target)
            if running_task is not None:
                return None  # an earlier attempt or a killed run has started this very task
            if any(phrase in reply for phrase in _BUSY_ERRORS):
                raise Refused(slots_moving_refusal(self.target.name, reply))
            rejection = NodeFailed(explain_reply(reply, self.target.name))
            can_retry = any(phrase in reply for phrase in _UNKNOWN_OWNER_ERRORS)
            if not can_retry:
                raise rejection
            return rejection

        failed = await poll_while(try_start, MAX_SILENT_SECONDS, _RETRY_SECONDS)
        if failed:
            raise failed

    async def wait_for_end(self, end: float = inf) -> Job:
        """Wait until the task has finished on both nodes, or until `end` (loop time).

        Cancels a task that keeps failing. Raises NodeFailed if the task does not start, the source has died,
        or the target loses keys.
        """
        waiting_since = now()
        start_deadline = waiting_since + _START_SECONDS
        while True:
            task = await self._read_target_task()
            if self._losses.memory_problems() or self._losses.rejection_problem(moved=task.moved):
                await self._abort(task)  # always raises
            if task.moved:
                return await self._wait_for_source(task)
            if task.ended or now() > end:
                return task
            if task.state != TASK_NOT_STARTED:
                start_deadline = inf  # the task has started, so this deadline no longer applies
            elif now() > start_deadline:
                unstarted_task = task._replace(message=_NOT_STARTED_REASON)
                raise NodeFailed(self.failure_problem(unstarted_task))
            # Give up only between attempts. After a failover, a running attempt uses the promoted replica as
            # its source. `cancel` does not reach that node, so its writes could stay paused for ten seconds.
            if task.state == TASK_FAILED and task.retries >= MAX_TASK_RETRIES:
                await self.cancel()
                # This read raises NodeFailed if the source has died, so that no new task is started.
                await self._read_task(self.source)
                if any(phrase in task.message for phrase in _BUSY_ERRORS):
                    raise Refused(slots_moving_refusal(self.source.name, task.message))
                return task._replace(ended=True)
            # Poll often at first, because a short task leaves little time to cancel it.
            elapsed = now() - waiting_since
            await asyncio.sleep(min(FAST_POLL_SECONDS, elapsed / 10))

    async def _abort(self, task: Job) -> None:
        """Cancel the task if it is still running, and raise NodeFailed with what the target has lost."""
        if not task.ended:
            # Skip `self.cancel`, which polls both nodes first. The task may complete at any moment.
            # The source's entry is derived from the target's entry instead.
            at_source = task._replace(node=self.source.name, exports=True)
            await cancel(self.fleet, [task, at_source])
            task = await self._read_target_task()
        problems = [self._losses.rejection_problem(moved=task.moved), *self._losses.memory_problems()]
        raise NodeFailed(*(problem for problem in problems if problem))

    async def cancel(self) -> None:
        """Cancel the task."""
        tasks = []
        for view in (self.target, self.source):
            with suppress(NodeFailed):  # the node may have died, taking the task with it
                tasks.append(await self._read_task(view))
        running = [task for task in tasks if task is not None and not task.ended]
        await cancel(self.fleet, running)  # the module's function, not this method

    async def _read_target_task(self) -> Job:
        """Return the task as the target lists it, or its outcome if it is no longer listed."""
        task = await self._read_task(self.target)
        if task is None:
            return await self.infer_outcome()
        return task

    async def _read_task(self, view: View) -> Job | None:
        """Return the task as one node lists it. While the task's ID is unknown, only a running task matches.

        For the source, the task's `paused` is the longer of the write pause and the latest fork.
        """
        selector = ("ID", self._id) if self._id else ("ALL",)
        reply, info = await self.ask_all(view, (*_MIGRATION, "STATUS", *selector), STATS_AND_MEMORY)
        # With an ID, the node lists only that task.
        matching = (task for task in parse_tasks(view.name, reply) if self._id or self._is_ours(task))
        task = next(matching, None)
        if view is self.target:
            self._losses.update(info)
        elif task is not None:
            fork_microseconds = to_int(parse_fields(info).get("latest_fork_usec", ""))
            task = task._replace(paused=max(fork_microseconds / 1_000_000, task.paused))
        return task

    def _is_ours(self, task: Job) -> bool:
        return task.target == self.target.id and not task.ended and slots_of_job(task) == self.slots

    async def _wait_for_source(self, task: Job) -> Job:
        """Wait until the source knows that the slots have moved; return the task with `paused` filled in.

        Both the write pause and the fork block the source, so `paused` is the longer of the two.

        Raises NodeFailed if the source lists the task as not successful, because writes may be lost. This
        check is skipped after a failover, when `self.source` is no longer the task's source.
        """
        at_source: Job | None = None

        async def is_running_on_source() -> bool:
            nonlocal at_source
            at_source = await self._read_task(self.source)
            return at_source is not None and not at_source.ended

        with suppress(NodeFailed):  # the source may have died in the meantime
            await poll_while(is_running_on_source, MAX_SILENT_SECONDS, FAST_POLL_SECONDS)
            task = task._replace(paused=at_source.paused if at_source else 0.0)
        if at_source is None or at_source.moved:
            return task
        has_source_failed_over = task.source != self.source.id
        if has_source_failed_over:
            return task
        raise NodeFailed(self.lost_writes_problem(at_source))


class RedisPace(JobPace):
    """Limits the size of a task, so that it takes about as long as `ideal_seconds` allows.

    The write pause does not limit the size, because the pause lasts only a few milliseconds for any task. But
    every task needs a fork, and a fork takes longer than the pause if the source has a lot of data.
    """

    exclusive = True
    # The first task moves about this many bytes.
    _FIRST_BYTES = 100_000_000
    # The limit on a task's keys never drops below this.
    _MIN_KEYS = 1_000
    # A task with at least this many keys runs long enough to be canceled if the target rejects keys.
    _CANCELABLE_KEYS = 5_000
    # A smaller task may finish too soon to cancel. So about this many keys move first, as a trial
    # of whether the target accepts them.
    _TRIAL_KEYS = 30

    def __init__(self, source: View) -> None:
        """Start with the number of keys that `source` should be able to move in about a second."""
        self.slots = SLOT_COUNT
        self._targets_with_keys: set[str] = set()
        self.keys = max(self._MIN_KEYS, self._FIRST_BYTES // self.average_key_bytes(source))

    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Adjust the pace after a task that took `seconds` and blocked its source for `paused` seconds."""
        ideal_seconds = self.ideal_seconds(paused)
        was_near_limit = keys > self.keys // 2  # `keys` is what the task moved, and `self.keys` is the limit
        if was_near_limit or seconds > ideal_seconds:
            ideal_factor = ideal_seconds / max(seconds, 0.001)
            factor = min(8.0, max(0.25, ideal_factor))
            self.keys = max(self._MIN_KEYS, int(self.keys * factor))

    def trial_slots(self, target: str, slots: Slots, keys: Mapping[int, int]) -> Slots:
        """Return slots with a few keys as a trial, if the task is small and is the target's first."""
        total_keys = sum(keys.values())
        if total_keys == 0 or target in self._targets_with_keys:
            return NO_SLOTS
        self._targets_with_keys.add(target)
        if len(keys) == 1:
            return NO_SLOTS  # a slot cannot be split
        if total_keys <= self._TRIAL_KEYS or total_keys >= self._CANCELABLE_KEYS:
            return NO_SLOTS
        trial = leading_slots(sorted(keys), keys, limit=self._TRIAL_KEYS)
        return Slots.from_numbers(trial)
