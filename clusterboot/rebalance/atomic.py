"""Moves windows of slots with the servers' atomic migration jobs, and falls back to copying if they fail."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import ClassVar

from clusterboot.errors import NodeFailed, from_problems
from clusterboot.jobs.job import Job, JobPace, Window
from clusterboot.jobs.running import running_jobs
from clusterboot.jobs.running import window as window_of
from clusterboot.jobs.valkey import max_ranges
from clusterboot.loop.node_keys import count_keys, databases
from clusterboot.nodes.borrowed import JOB_LOG
from clusterboot.nodes.views import View, Views
from clusterboot.plan.copy_pace import Pace
from clusterboot.rebalance.conflicting_values import ConflictingValues
from clusterboot.rebalance.copying import CopyMover, ReportArriving, WindowState
from clusterboot.rebalance.functions import conflicts, libraries
from clusterboot.rebalance.measure import cannot_copy, cannot_log_in
from clusterboot.rebalance.successors import Successors
from clusterboot.results import Transfer
from clusterboot.slots import Slots
from clusterboot.wire.ask import Asker, now, until

# Max slots that are being copied, and are therefore open, at one time.
_MAX_COPIED = 50
# Seconds to pause after each of the three attempts at a job, if it fails.
_PAUSES = (0.25, 0.5, 0.0)
# Max seconds for a target to end its job with a dead source.
_LINGERS = 5.0
# A job that never finds a break in the writes is split if it has more keys than this, because copying them
# would take longer than waiting for another job.
_MAX_COPIED_KEYS = 20_000
# With more keys than this to move, a full log of finished jobs adds seconds to the move.
_MANY_KEYS = 200_000


def slowed_by_job_logs(transfers: Sequence[Transfer], views: Views) -> list[str]:
    """Return the sources whose job log should be shortened, because their jobs move many keys.

    Targets keep their log, because it shows whether they got the slots of a job that failed on the source.
    """
    keys: Counter[str] = Counter()
    for transfer in transfers:
        keys[transfer.step.node] += transfer.keys if transfer.method == "atomic" else 0
    sources = keys.keys() - {transfer.step.peer for transfer in transfers}
    return sorted(name for name in sources if keys[name] > _MANY_KEYS and JOB_LOG in views[name].config)


@dataclass(frozen=True, slots=True)
class JobMover:
    """Moves windows from one source to one target with jobs. `copying.CopyMover` has the same methods.

    Within `alone_with_target`, the target imports nothing from other sources.
    """

    fleet: Asker
    doubles: ConflictingValues
    report_arriving: ReportArriving
    pace: JobPace
    alone_with_target: Callable[[], AbstractAsyncContextManager[None]]
    # If one end of a job dies, the other end cleans up on its own.
    marks: ClassVar = False

    async def move(self, source: View, target: View, slots: Slots, sent: WindowState) -> None:
        """Move one window from its owner, `source`, and store its key count in `sent`.

        `pace` is updated with how long the move took. Waits while the source is saving its data. The slots
        are copied instead if their job fails three times, or if it has few keys and never finds a break in
        the writes. A larger job with that problem is split.

        Raises Refused if slots are open (an operator is moving some by hand) or belong to another job. Raises
        NodeFailed if a node rejects the job or does not answer, or if the job fails and the slots cannot be
        copied. Slots that have not moved by then stay on the source.

        On cancellation, the job gets a few seconds to finish before it is canceled.
        """
        before = await databases(self.fleet, target)

        async def keys() -> int:
            if target.kind == "valkey":
                # INFO does not count a job's keys until the job has finished.
                arriving = replace(target, databases=source.databases)
                return sum((await count_keys(self.fleet, arriving, slots)).values())
            return max(0, sum((await databases(self.fleet, target)).values()) - sum(before.values()))

        async with self.report_arriving(keys):
            sent.keys = await self._migrate(source, target, slots, sent)

    async def _migrate(self, source: View, target: View, slots: Slots, sent: WindowState) -> int:
        """Move slots with jobs, falling back to copying, and return how many keys they contained."""

        async def one_by_one(*parts: Slots) -> int:
            return sum([await self._migrate(source, target, part, sent) for part in parts])

        if len(slots.ranges) > (most := max_ranges(source, target)):
            starts = range(0, len(slots.ranges), most)
            return await one_by_one(*(Slots(slots.ranges[at : at + most]) for at in starts))
        if source.kind == "redis":
            # The source's functions replace the target's. They were compared earlier, but a client may have
            # loaded others since.
            asked = libraries(self.fleet, source), libraries(self.fleet, target)
            incoming, present = await asyncio.gather(*asked)
            if problems := list(conflicts(source, incoming, target, present)):
                raise from_problems(problems)
        counted = await count_keys(self.fleet, source, slots)
        keys = sum(counted.values())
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
            # Fewer slots get fewer writes, so the job has a better chance of a moment with none pending.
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
        sent.resumes = False  # this opens slots, which have to be settled before the next job
        while slots:
            batch, slots = slots.take(_MAX_COPIED)
            async with self.alone_with_target():  # a job cannot start on a node with open slots
                copying = CopyMover(self.fleet, self.doubles, self.report_arriving, Pace())
                await copying.move(source, target, batch, sent)

    async def lingers(self, source: View, target: View) -> bool:
        """Return whether a Valkey target fails to end its job with a dead source in time.

        Until that job ends, the target deletes the keys it has received, and would delete the next job's too.
        """

        async def runs() -> bool:
            jobs = await running_jobs(self.fleet, Views({target.name: target}))
            return any(job.source == source.id for job in jobs)

        return target.kind == "valkey" and await until(runs, _LINGERS)

    async def arrive(self, members: Successors, source: View, target: View, slots: Slots) -> None:
        """Wait until a window's move has propagated."""
        await members.arrived(target, slots)
