"""Moves slots with the servers' atomic migration jobs, and falls back to copying keys if the jobs fail.

A "window" is a batch of slots that move together (see `move`).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import ClassVar

from clusterboot.base.deadline import progress
from clusterboot.base.slots import Slots
from clusterboot.errors import NodeFailed, raise_problems
from clusterboot.keys.functions import conflicts, libraries
from clusterboot.keys.node_keys import batches, count_keys, databases
from clusterboot.moves.conflicting_values import ConflictingValues
from clusterboot.moves.copying import CopyMover, ReportArriving, WindowState
from clusterboot.moves.job import Job, JobPace, Window
from clusterboot.moves.measure import cannot_copy, cannot_log_in
from clusterboot.moves.running_jobs import running_jobs
from clusterboot.moves.running_jobs import window as window_of
from clusterboot.moves.successors import Successors
from clusterboot.moves.valkey_jobs import max_ranges
from clusterboot.nodes.borrowed import JOB_LOG
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, Views, number
from clusterboot.plan.copy_pace import Pace
from clusterboot.results import Transfer
from clusterboot.wire.ask import PERSISTENCE, Asker, now, poll_while

# Max slots to copy at a time after their job has failed. Slots are open while they are copied.
_MAX_COPIED = 50
# A job gets three attempts. These are the seconds to pause after each failed attempt.
_PAUSES = (0.25, 0.5, 0.0)
# Max seconds to wait for a target to end a job whose source has died.
_LINGERS = 5.0
# A Valkey job can finish only during a break in the writes to its slots. If it finds no break and has more
# keys than this, it is split, because copying the keys would take longer than waiting for another job.
_MAX_COPIED_KEYS = 20_000
# If a source moves more keys than this, a full log of finished jobs slows the move down by seconds.
_MANY_KEYS = 200_000


def slowed_by_job_logs(transfers: Sequence[Transfer], views: Views) -> list[str]:
    """Return the sources whose job log should be shortened, because their jobs move many keys.

    Targets keep their whole log. If a source reports a job as failed, the target's log shows whether the
    slots arrived anyway.
    """
    keys: Counter[str] = Counter()
    for transfer in transfers:
        keys[transfer.step.node] += transfer.keys if transfer.method == "atomic" else 0
    sources = keys.keys() - {transfer.step.peer for transfer in transfers}
    return sorted(name for name in sources if keys[name] > _MANY_KEYS and JOB_LOG in views[name].config)


@dataclass(frozen=True, slots=True)
class JobMover:
    """Moves windows from one source to one target with jobs. `copying.CopyMover` has the same methods.

    `alone_with_target` returns a context manager that keeps other sources from moving slots to the target.
    """

    fleet: Asker
    doubles: ConflictingValues
    report_arriving: ReportArriving
    pace: JobPace
    alone_with_target: Callable[[], AbstractAsyncContextManager[None]]
    # There are no slot marks to restore: if a job's source or target dies, the other node cleans up.
    marks: ClassVar = False

    async def move(self, source: View, target: View, slots: Slots, sent: WindowState) -> None:
        """Move one window from its owner, `source`, and store its key count in `sent`.

        `pace` is updated with how long the move took. Waits while the source is saving its data. If the job
        fails three times, the slots are copied instead. A job that finds no break in the writes to its slots
        is also replaced by copying if it has few keys, and is split if it has many.

        Raises Refused if slots are open (an operator is moving some by hand) or belong to another job. Raises
        NodeFailed if a node rejects the job or does not answer, or if the job fails and the slots cannot be
        copied. Slots that have not moved by then stay on the source.

        On cancellation, the job gets a few seconds to finish before it is canceled.
        """
        before = await databases(self.fleet, target)

        async def arrived() -> int:
            if target.kind == "valkey":
                # INFO does not count a job's keys until the job has finished.
                arriving = replace(target, databases=source.databases)
                return sum((await count_keys(self.fleet, arriving, slots)).values())
            return max(0, sum((await databases(self.fleet, target)).values()) - sum(before.values()))

        async def keys() -> int:
            # A job cannot start until its source has finished a save, which may take minutes.
            [saving] = await self.fleet.ask(source.name, PERSISTENCE)
            if saved := number(parse_fields(saving).get("current_save_keys_processed", "")):
                progress(saved, of=("save", source.name, slots))
            # Keys that clients add on the target must not make a stuck job look alive forever.
            return min(sent.counted, await arrived())

        async with self.report_arriving(keys):
            sent.keys = await self._migrate(source, target, slots, sent)

    async def _migrate(self, source: View, target: View, slots: Slots, sent: WindowState) -> int:
        """Move slots with jobs, falling back to copying, and return how many keys they contained."""

        async def one_by_one(*parts: Slots) -> int:
            return sum([await self._migrate(source, target, part, sent) for part in parts])

        if len(slots.ranges) > (most := max_ranges(source, target)):
            return await one_by_one(*(Slots(tuple(ranges)) for ranges in batches(slots.ranges, most)))
        if source.kind == "redis":
            # A Redis job replaces the target's functions with the source's. The two were compared earlier,
            # but a client may have loaded other functions since.
            asked = libraries(self.fleet, source), libraries(self.fleet, target)
            incoming, present = await asyncio.gather(*asked)
            raise_problems(conflicts(source, incoming, target, present))
        counted = await count_keys(self.fleet, source, slots)
        keys = sum(counted.values())
        sent.counted = max(sent.counted, keys)
        if first := self.pace.tried_first(target.id, slots, counted):
            return await one_by_one(first, slots - first)
        window = window_of(self.fleet, source, target, slots)
        job = await self._run_job(window, keys)
        if job.moved:
            return keys
        full = "OOM" in job.message
        divisible = window.starved and len(slots) > 1
        copies = not (full or (divisible and keys > _MAX_COPIED_KEYS))
        forbidden = await cannot_copy(self.fleet, source, target, slots) if copies else []
        if copies and not forbidden:
            await self._copy(source, target, slots, sent)
        elif divisible:
            # Fewer slots get fewer writes, so a smaller job is more likely to find a break in the writes.
            self.pace.starved(len(slots))
            await one_by_one(*slots.take(len(slots) // 2))
        else:
            raise NodeFailed(window.why_failed(job), *forbidden)
        return keys

    async def _run_job(self, window: Window, keys: int) -> Job:
        """Try a window up to three times, and return the last job. Raises NodeFailed if an ACL blocks it."""
        await asyncio.sleep(self.pace.rest)
        for pause in _PAUSES:
            start = now()
            job = await window.run()
            if job.moved:
                self.pace.learn(len(window.slots), keys, job.paused, now() - start)
            if job.moved or window.starved:
                break
            if lacking := await cannot_log_in(self.fleet, window.source, window.target, job.message):
                raise NodeFailed(lacking)
            await asyncio.sleep(pause)
        return job

    async def _copy(self, source: View, target: View, slots: Slots, sent: WindowState) -> None:
        """Copy slots that no job can move."""
        sent.resumes = False  # copying opens slots, which have to be closed before the next job can start
        while slots:
            batch, slots = slots.take(_MAX_COPIED)
            async with self.alone_with_target():  # a job cannot start on a node with open slots
                copying = CopyMover(self.fleet, self.doubles, self.report_arriving, Pace())
                await copying.move(source, target, batch, sent)

    async def lingers(self, source: View, target: View) -> bool:
        """Wait for a Valkey target to end its job with a dead source. Returns True if the job still runs.

        Until that job ends, the target deletes the keys it has received, and would delete the next job's too.
        """

        async def runs() -> bool:
            jobs = await running_jobs(self.fleet, Views({target.name: target}))
            return any(job.source == source.id for job in jobs)

        return target.kind == "valkey" and await poll_while(runs, _LINGERS)

    async def arrive(self, members: Successors, source: View, target: View, slots: Slots) -> None:
        """Wait until all primaries know the slots' new owner, and its replicas have the keys."""
        await members.arrived(target, slots)
