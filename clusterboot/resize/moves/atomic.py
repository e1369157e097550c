"""Moves slots with the servers' atomic migration jobs, and falls back to copying keys if the jobs fail.

A "window" is a batch of slots that move together (see `move`).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import ClassVar

from clusterboot.base.deadline import note_progress
from clusterboot.base.slots import Slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.keys.big_keys import KeySizes
from clusterboot.core.keys.functions import library_refusals, read_libraries
from clusterboot.core.keys.node_keys import batches, count_with_hidden_keys, read_keyspace
from clusterboot.core.nodes.borrowed import JOB_LOG, MAX_KEYS_WITH_FULL_LOG
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.observe.running_jobs import Job, running_jobs
from clusterboot.core.results import PlannedMove
from clusterboot.errors import NodeFailed, Problem, raise_problems
from clusterboot.resize.moves.conflicting_values import ConflictingValues
from clusterboot.resize.moves.copy_pace import CopyPace
from clusterboot.resize.moves.copying import CopyMover, ReportProgress
from clusterboot.resize.moves.job import JobPace, Window
from clusterboot.resize.moves.job_kinds import job_window
from clusterboot.resize.moves.key_sender import WindowState
from clusterboot.resize.moves.measure import job_login_problem, measure_copy
from clusterboot.resize.moves.risks import read_risk, risk_warning
from clusterboot.resize.moves.successors import Successors
from clusterboot.resize.moves.valkey_jobs import max_ranges
from clusterboot.wire.ask import INFO_PERSISTENCE, Asker, now, poll_while

# If a job fails, its slots are copied at most this many at a time, because slots are open while being copied.
_MAX_COPIED_SLOTS = 50
# A job gets three attempts. These are the seconds to pause after each failed attempt.
_RETRY_SECONDS = (0.25, 0.5, 0.0)
# Max seconds to wait for a target to end a job whose source has died.
_STALE_JOB_SECONDS = 5.0
# A Valkey job can finish only during a break in the writes to its slots. A job that finds no break is
# "starved". If a starved job has more keys than this, its slots are split between two jobs. Copying that many
# keys would take longer than waiting for another job.
_MAX_COPIED_KEYS = 20_000


def sources_slowed_by_job_log(moves: Sequence[PlannedMove], views: Views) -> list[str]:
    """Return the sources whose job log should be shortened, because their jobs move many keys.

    A node that is also a target is never returned, because a target needs its whole log. If a source reports
    a job as failed, the target's log shows whether the slots arrived anyway.
    """
    keys_by_source: Counter[str] = Counter()
    for move in moves:
        if move.method == "atomic":
            keys_by_source[move.step.node] += move.keys
    targets = {move.step.peer for move in moves}
    pure_sources = keys_by_source.keys() - targets
    big_sources = [name for name in pure_sources if keys_by_source[name] > MAX_KEYS_WITH_FULL_LOG]
    return sorted(name for name in big_sources if JOB_LOG in views[name].config)


@dataclass(frozen=True, slots=True)
class JobMover:
    """Moves windows from one source to one target with jobs. `copying.CopyMover` has the same methods.

    `reserve_target` returns a context manager that keeps other sources from moving slots to the target.
    """

    fleet: Asker
    conflicts: ConflictingValues
    report_progress: ReportProgress
    pace: JobPace
    reserve_target: Callable[[], AbstractAsyncContextManager[None]]
    awaits_former_primary: Callable[[View], Awaitable[bool]]
    warn: Callable[[Problem], None]
    acceptance: Acceptance
    # Jobs leave no slots to reopen. If a job's source or target dies, the other node cleans up.
    opens_slots: ClassVar = False

    async def move(self, source: View, target: View, slots: Slots, state: WindowState) -> None:
        """Move one window of `slots` from their owner, `source`, and add the number of keys to `state`.

        This waits while the source is saving its data, and updates `pace` with how long the move took. If the
        job fails three times, the slots are copied instead. If the job is starved, the slots are copied if
        they have few keys, and are split between two jobs if they have many (see `_MAX_COPIED_KEYS`). They
        are also copied, if possible, when a known bug puts a job at risk.

        Raises Refused if slots are open (an operator is moving some by hand) or belong to another job. Raises
        NodeFailed if a node rejects the job or does not answer. Also raises NodeFailed if the job fails and
        the slots cannot be copied. After an error, the slots that have not moved stay on the source.

        If this call is canceled, the running job gets a few seconds to finish before it is canceled too.
        """
        if source.kind == "valkey" and await self.awaits_former_primary(source):
            await self._copy_after_failover(source, target, slots, state)
            return
        # The plan has looked for risks too, but a move can take hours, and clients keep writing.
        risk, keyspace_before = await asyncio.gather(
            read_risk(self.fleet, source, target), read_keyspace(self.fleet, target)
        )
        if risk:
            sizes = await measure_copy(self.fleet, source, target, slots)
            if not sizes.refusals:
                await self._copy(source, target, slots, state, sizes)
                return
            self.warn(risk_warning(source, risk, sizes.refusals[0]))

        async def count_arrived() -> int:
            if target.kind == "valkey":
                # Count the keys slot by slot, because INFO omits a job's keys until the job has finished.
                # The count covers only a view's `databases`, and the keys arrive in those of the source.
                target_with_source_databases = replace(target, databases=source.databases)
                keys_by_slot = await count_with_hidden_keys(self.fleet, target_with_source_databases, slots)
                return sum(keys_by_slot.values())
            keyspace = await read_keyspace(self.fleet, target)
            return max(0, sum(keyspace.values()) - sum(keyspace_before.values()))

        async def poll_progress() -> int:
            # Treat an advancing save on the source as progress. A job cannot start until that save has
            # finished, which may take minutes.
            [persistence] = await self.fleet.ask(source.name, INFO_PERSISTENCE)
            fields = parse_fields(persistence)
            saved_keys = to_int(fields.get("current_save_keys_processed", ""))
            if saved_keys:
                note_progress(saved_keys, key=("save", source.name, slots))
            # Cap the count, or keys that clients add on the target could make a stuck job look alive forever.
            return min(state.expected_keys, await count_arrived())

        async with self.report_progress(poll_progress):
            await self._migrate(source, target, slots, state)

    async def _migrate(self, source: View, target: View, slots: Slots, state: WindowState) -> None:
        """Move slots with jobs, or copy them if the jobs fail. Recurses if the slots have to be split."""
        range_limit = max_ranges(source, target)
        if len(slots.ranges) > range_limit:
            parts = [Slots(tuple(ranges)) for ranges in batches(slots.ranges, range_limit)]
            for part in parts:
                await self._migrate(source, target, part, state)
            return
        if source.kind == "redis":
            # Compare the function libraries again, because a Redis job replaces the target's functions with
            # the source's. A client may have loaded other functions since the earlier comparison.
            source_libraries, target_libraries = await asyncio.gather(
                read_libraries(self.fleet, source), read_libraries(self.fleet, target)
            )
            raise_problems(library_refusals(source, source_libraries, target, target_libraries))
        key_counts = await count_with_hidden_keys(self.fleet, source, slots)
        keys = sum(key_counts.values())
        state.expected_keys = max(state.expected_keys, keys)
        trial_slots = self.pace.trial_slots(target.id, slots, key_counts)
        if trial_slots:
            other_slots = slots - trial_slots
            await self._migrate(source, target, trial_slots, state)
            await self._migrate(source, target, other_slots, state)
            return
        window = job_window(self.fleet, source, target, slots, self.acceptance)
        job = await self._run_job(window, keys)
        if job.moved:
            state.keys += keys
            return
        is_target_full = "OOM" in job.message
        could_split_help = window.starved and len(slots) > 1
        prefers_split = could_split_help and keys > _MAX_COPIED_KEYS
        should_copy = not is_target_full and not prefers_split
        sizes = KeySizes()  # no refusals, unless the keys are measured below
        if should_copy:
            sizes = await measure_copy(self.fleet, source, target, slots)
            if not sizes.refusals:
                await self._copy(source, target, slots, state, sizes)
                return
        # The slots are not copied, so splitting them is the only option left.
        if not could_split_help:
            raise NodeFailed(window.failure_problem(job), *sizes.refusals)
        # Fewer slots get fewer writes, so a smaller job is more likely to find a break in the writes.
        self.pace.record_starvation(len(slots))
        first_half, second_half = slots.take(len(slots) // 2)
        await self._migrate(source, target, first_half, state)
        await self._migrate(source, target, second_half, state)

    async def _run_job(self, window: Window, keys: int) -> Job:
        """Run up to three jobs for a window, and return the last one.

        Raises NodeFailed if an ACL blocks the job.
        """
        await asyncio.sleep(self.pace.rest_seconds)
        for pause in _RETRY_SECONDS:
            start = now()
            job = await window.run()
            if job.moved:
                self.pace.learn(slots=len(window.slots), keys=keys, paused=job.paused, seconds=now() - start)
                break
            if window.starved:
                break
            problem = await job_login_problem(self.fleet, window.source, window.target, job.message)
            if problem:
                raise NodeFailed(problem)
            await asyncio.sleep(pause)
        return job

    async def _copy_after_failover(
        self, source: View, target: View, slots: Slots, state: WindowState
    ) -> None:
        """Copy slots instead of using a job, because the source's former primary has not come back yet.

        When the former primary restarts, it will claim these slots. A Valkey source that is handing over a
        job's slots accepts a claim from any node (clusterSlotFailoverGranted). The job would then fail, and
        both the source and the target would delete the keys.
        """
        sizes = await measure_copy(self.fleet, source, target, slots)
        if sizes.refusals:
            raise NodeFailed(*sizes.refusals)  # the run waits for the former primary, and plans again
        await self._copy(source, target, slots, state, sizes)

    async def _copy(
        self, source: View, target: View, slots: Slots, state: WindowState, sizes: KeySizes
    ) -> None:
        """Copy slots that no job can move safely."""
        key_counts = await count_with_hidden_keys(self.fleet, source, slots)
        pace = CopyPace(sizes.key_bytes, key_counts)
        state.resumable = False  # copying opens slots, which have to be closed before the next job can start
        remaining = slots
        while remaining:
            batch, remaining = remaining.take(_MAX_COPIED_SLOTS)
            # Keep other sources away, because their jobs cannot start while the target has open slots.
            async with self.reserve_target():
                mover = CopyMover(
                    fleet=self.fleet,
                    conflicts=self.conflicts,
                    report_progress=self.report_progress,
                    pace=pace,
                    acceptance=self.acceptance,
                )
                await mover.move(source, target, batch, state)

    async def must_wait(self, source: View, old_target: View, target: View) -> bool:
        """Wait for a Valkey target to end a job whose source has died. Returns True if the job still runs.

        The next job must not start before the old job ends. Until then, the target deletes the keys that it
        has received, and it would delete the next job's keys too. Only `CopyMover` needs `old_target`.
        """

        async def is_running() -> bool:
            jobs = await running_jobs(self.fleet, Views({target.name: target}))
            return any(job.source == source.id for job in jobs)

        if target.kind != "valkey":
            return False
        return await poll_while(is_running, _STALE_JOB_SECONDS)

    async def confirm_move(self, members: Successors, source: View, target: View, slots: Slots) -> None:
        """Wait until all primaries know that `target` owns the slots, and its replicas have the keys."""
        await members.confirm_move(target, slots)
