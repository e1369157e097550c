"""Migration tasks in Redis 8.4 and later: CLUSTER MIGRATION, sent to the target. See Redis's cluster_asm.c.

The source forks a snapshot of the slots, streams later writes, and pauses all writes for a few milliseconds.
The target then takes over all the slots in one step. A failed task changes nothing, but the target retries it
every second until it is canceled on the target. Tasks do not appear in CLUSTER NODES. A node runs only one
task at a time, whether as source or as target.

If the target cannot store a key, it only logs the error, and the source still deletes the key at the end
(afterErrorReply in networking.c). So every poll of the task also reads the target's counters, and the task is
canceled as soon as they show a problem. That saves the keys, unless the task completes before the next poll.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from math import inf

from clusterboot.base.slots import COUNT, NONE, Slots
from clusterboot.errors import NodeFailed, Refused
from clusterboot.moves.arrival import STATS_AND_MEMORY, Arrival
from clusterboot.moves.job import (
    SILENT,
    Job,
    JobPace,
    Window,
    entries,
    job_seconds,
    key_bytes,
    slots_moving,
    unanswered,
)
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, number
from clusterboot.plan.copy_pace import first_with
from clusterboot.wire.ask import SHORT_PAUSE, Asker, now, poll_while
from clusterboot.wire.replies import Command, Rejected, Reply, explain

_MIGRATION: Command = ("CLUSTER", "MIGRATION")
TASKS: Command = (*_MIGRATION, "STATUS", "ALL")
_FINAL = frozenset({"completed", "canceled"})
# _NOT_BEGUN is the state of a task that has not started yet. It counts as an error after _BEGINS seconds.
_NOT_BEGUN, _BEGINS = "none", 10.0
_FAILED = "failed"
_WAITS = "the task cannot start while the target has writes paused or is deleting keys from an earlier move"
# Phrases in a target's error replies. _OF_OTHERS: it is already part of another move. _UNHEARD: it has not
# learned yet which node owns a slot.
_OF_OTHERS = ("in progress", "overlapping", "STABLE")
_UNHEARD = ("no owner", "different source")
# How many times a target may retry a task.
_RETRIES = 2
_BACK_OFF = 0.25


def parse(node: str, reply: Reply) -> list[Job]:
    """Return the tasks that a node lists, running tasks first; malformed entries are skipped."""
    return [
        Job(
            *(fields["id"], node, fields["operation"] == "migrate", fields["slots"]),
            *(fields["source"], fields["dest"], fields["state"], fields["last_error"]),
            ended=fields["state"] in _FINAL,
            moved=fields["state"] == "completed",
            stuck=fields["state"] in (_NOT_BEGUN, _FAILED) or number(fields["retries"]) > _RETRIES,
            paused=number(fields["write_pause_ms"]) / 1000,
            retries=number(fields["retries"]),
        )
        for fields in entries(reply)
        if fields["id"]
    ]


async def cancel(fleet: Asker, ends: Iterable[Job]) -> None:
    """Cancel a task on its target, which would otherwise restart it, and then on its source.

    The order matters. Canceling on the source makes it accept writes again, and those writes would be lost if
    the target then took over the slots. So the source is canceled only if canceling on the target succeeded,
    or if the source's task has failed, in which case it already accepts writes.
    """
    ended: Reply = 0
    for job in sorted(ends, key=lambda job: job.exports):
        if not job.exports or ended == 1 or job.state == _FAILED:
            [ended] = await fleet.ask(job.node, (*_MIGRATION, "CANCEL", "ID", job.id))


class TaskWindow(Window):
    """A window of slots and the task that moves it."""

    _id = ""

    async def start(self) -> None:
        """Start the task, unless it is already running."""
        self._arrival = Arrival(self.source, self.target, self.slots)
        ends = [str(end) for pair in self.slots.ranges for end in pair]
        command = (*_MIGRATION, "IMPORT", *ends)

        async def refused() -> NodeFailed | None:
            try:
                info, reply = await self.fleet.ask(self.target.name, STATS_AND_MEMORY, command)
            except NodeFailed as silent:
                # The task may have started anyway. If so, a second one for the same slots is rejected.
                return unanswered(silent)
            self._arrival.count(info)
            if not isinstance(reply, Rejected):
                self._id = str(reply)
                return None
            if "already the owner" in reply or await self._task(self.target) is not None:
                return None
            if any(words in reply for words in _OF_OTHERS):
                raise Refused(slots_moving(self.target.name, reply))
            failed = NodeFailed(explain(reply, self.target.name))
            if not any(words in reply for words in _UNHEARD):
                raise failed
            return failed

        self._id = ""
        if failed := await poll_while(refused, SILENT, _BACK_OFF):
            raise failed

    async def follow(self, end: float = inf) -> Job:
        """Wait until the task has finished on both nodes, or until `end` (loop time).

        Cancels a task that keeps failing. Raises NodeFailed if the task does not start or the target loses
        keys.
        """
        start = now()
        begins = start + _BEGINS
        while True:
            task = await self._task(self.target) or await self.by_owner()
            if self._arrival.too_much or self._arrival.refuses(moved=task.moved):
                await self._stop(task)
            if task.moved:
                return await self._both_ends(task)
            if task.ended or now() > end:
                return task
            if task.state != _NOT_BEGUN:
                begins = inf
            elif now() > begins:
                raise NodeFailed(self.why_failed(task._replace(message=_WAITS)))
            if task.retries > _RETRIES:
                await self.cancel()
                if any(words in task.message for words in _OF_OTHERS):
                    raise Refused(slots_moving(self.source.name, task.message))
                return task._replace(ended=True)
            # Poll often at first, because a short task leaves little time to cancel it.
            await asyncio.sleep(min(SHORT_PAUSE, (now() - start) / 10))

    async def _stop(self, task: Job) -> None:
        """Cancel the task if it is still running, and raise NodeFailed with what the target has lost."""
        if not task.ended:
            # Do not poll both nodes first, because the task may complete at any moment.
            await cancel(self.fleet, [task, task._replace(node=self.source.name, exports=True)])
            task = await self._task(self.target) or await self.by_owner()
        raise NodeFailed(*filter(None, (self._arrival.refuses(moved=task.moved), self._arrival.too_much)))

    async def cancel(self) -> None:
        """Cancel the task."""
        tasks = []
        for view in (self.target, self.source):
            with suppress(NodeFailed):  # the node may have died, taking the task with it
                tasks.append(await self._task(view))
        await cancel(self.fleet, [task for task in tasks if task is not None and not task.ended])

    async def _task(self, view: View) -> Job | None:
        """Return the task as one node lists it. While its ID is unknown, only a running task matches.

        On the source, `paused` is the duration of the fork if that was longer than the write pause.
        """
        which = ("ID", self._id) if self._id else ("ALL",)
        reply, info = await self.ask_all(view, (*_MIGRATION, "STATUS", *which), STATS_AND_MEMORY)
        task = next((task for task in parse(view.name, reply) if self._id or self._runs(task)), None)
        if view is self.target:
            self._arrival.count(info)
        elif task is not None:
            fork = number(parse_fields(info).get("latest_fork_usec", "")) / 1_000_000
            task = task._replace(paused=max(fork, task.paused))
        return task

    def _runs(self, task: Job) -> bool:
        same = Slots.parse(task.slots.replace(" ", ",")) == self.slots
        return same and task.target == self.target.id and not task.ended

    async def _both_ends(self, task: Job) -> Job:
        """Wait until the source knows that the slots have moved; return the task with `paused` filled in.

        Both the write pause and the fork block the source, so `paused` is the longer of the two. After a
        failover, the task names another node as its source, so `self.source` is not checked for lost writes.
        """
        at_source: Job | None = None

        async def unheard() -> bool:
            nonlocal at_source
            at_source = await self._task(self.source)
            return at_source is not None and not at_source.ended

        with suppress(NodeFailed):  # the source may have died in the meantime
            await poll_while(unheard, SILENT, SHORT_PAUSE)
            task = task._replace(paused=at_source.paused if at_source else 0.0)
        if at_source is not None and not at_source.moved and task.source == self.source.id:
            raise NodeFailed(self.lost_writes(at_source))
        return task


class Pace(JobPace):
    """Limits the size of a task, so that it takes about as long as `job_seconds` allows.

    The write pause does not limit the size, because it lasts only a few milliseconds for any task. But every
    task needs a fork, which blocks a source with a lot of data for longer.
    """

    alone = True
    _FIRST_BYTES, _LEAST_KEYS = 100_000_000, 1_000
    # A task with at least _CANCELLED_IN_TIME keys runs long enough to be canceled if the target rejects keys.
    # A smaller task may finish too soon, so about _FEW keys move first to test that the target accepts them.
    _CANCELLED_IN_TIME, _FEW = 5_000, 30

    def __init__(self, source: View) -> None:
        """Start with the number of keys that `source` should be able to move in about a second."""
        self.slots = COUNT
        self._targets: set[str] = set()  # the targets that have received keys
        self.keys = max(self._LEAST_KEYS, self._FIRST_BYTES // key_bytes(source))

    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Adjust the pace after a task that took `seconds` and blocked its source for `paused` seconds."""
        aim = job_seconds(paused)
        if keys > self.keys // 2 or seconds > aim:
            factor = min(8.0, max(0.25, aim / max(seconds, 0.001)))
            self.keys = max(self._LEAST_KEYS, int(self.keys * factor))

    def tried_first(self, target: str, slots: Slots, keys: Mapping[int, int]) -> Slots:
        """Return slots with a few keys as a trial, if this is the target's first task and it is small."""
        total = sum(keys.values())
        if not total or target in self._targets:
            return NONE
        self._targets.add(target)
        if len(keys) == 1 or not self._FEW < total < self._CANCELLED_IN_TIME:
            return NONE
        return Slots.from_numbers(first_with(sorted(keys), keys, self._FEW))
