"""Migration jobs in Valkey 9.0 and later: CLUSTER MIGRATESLOTS, sent to the source.

The source forks a snapshot of the slots, streams later writes, and pauses all writes. The target then takes
over all the slots in one step. A failed job changes nothing. An OK from MIGRATESLOTS does not mean that the
slots will move, so clusterboot polls CLUSTER GETSLOTMIGRATIONS, which shows the job's state on both nodes.
Jobs do not appear in CLUSTER NODES. See Valkey's cluster_migrateslots.c.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import ceil, inf

from clusterboot.base.slots import SLOT_COUNT, leading_slots
from clusterboot.core.nodes.views import View
from clusterboot.core.observe.running_jobs import (
    LIST_JOBS,
    Job,
    parse_jobs,
    slots_moving_refusal,
)
from clusterboot.errors import NodeFailed, Refused
from clusterboot.resize.moves.job import MAX_SILENT_SECONDS, JobPace, Window
from clusterboot.wire.ask import FAST_POLL_SECONDS, Asker, as_text, now, poll_while
from clusterboot.wire.replies import Command, Rejected, explain_reply

CANCEL_JOBS: Command = ("CLUSTER", "CANCELSLOTMIGRATIONS")
_INFO_CLIENTS: Command = ("INFO", "clients")

# After this many seconds in WAITING_TO_PAUSE, a job counts as stuck.
STARVED_SECONDS = 2.0

# Appears in INFO clients while a job has paused writes on the source.
_PAUSED = "paused_reason:slot_migration_in_progress"
# Attempts to start a job are _RETRY_SECONDS apart. Polls of the job list are at least _POLL_SECONDS apart.
_RETRY_SECONDS, _POLL_SECONDS = 0.25, 0.1
# If a job has more slot ranges than this, Valkey 9.0.0 to 9.0.4 write to freed memory in
# generateSyncSlotsEstablishCommand (fixed by valkey-io/valkey#3283).
_MAX_RANGES = 7


def max_ranges(*nodes: View) -> int:
    """Return the maximum number of slot ranges in a job between two nodes."""
    has_bug = (view.kind == "valkey" and (9, 0, 0) <= view.version < (9, 0, 5) for view in nodes)
    return _MAX_RANGES if any(has_bug) else SLOT_COUNT


async def cancel(fleet: Asker, jobs: Iterable[Job]) -> None:
    """Cancel all jobs on a source; Valkey cannot cancel a single job."""
    for job in jobs:
        if job.exports:
            await fleet.ask(job.node, CANCEL_JOBS)


class JobWindow(Window):
    """A window of slots and the job that moves it."""

    @property
    def _ranges(self) -> str:
        """The slots as the server lists them."""
        return " ".join(f"{low}-{high}" for low, high in self.slots.ranges)

    async def start(self) -> None:
        """Start the job, unless it is already running."""
        bounds = [str(end) for pair in self.slots.ranges for end in pair]
        command = ("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *bounds, "NODE", self.target.id)
        was_running = False

        async def try_start() -> NodeFailed | None:
            nonlocal was_running
            if isinstance(answer := await self.ask_once(self.source, command), NodeFailed):
                # The job may have started anyway. If so, a second one for the same slots is rejected.
                return answer
            [reply] = answer
            if not isinstance(reply, Rejected):
                return None
            running, done = "already migrating" in reply, "not served by this node" in reply
            if running or done:
                job, _ = await self._read_jobs()
                if job is not None and (job.moved if done else not job.ended):
                    return None
            if "manually" in reply or (running and was_running):
                raise Refused(slots_moving_refusal(self.source.name, reply))
            was_running = running  # the job may have finished since this reply; the next reply will show
            failed = NodeFailed(explain_reply(reply, self.source.name))
            if not running and not reply.transient and "Unknown node name" not in reply:
                raise failed
            return failed

        if failed := await poll_while(try_start, MAX_SILENT_SECONDS, _RETRY_SECONDS):
            raise failed

    async def wait_for_end(self, end: float = inf) -> Job:
        """Wait until the job has finished on both nodes, or until `end` (loop time).

        This mainly polls INFO, which shows whether writes are paused. Listing the jobs is more expensive: it
        takes 50 ms for 1,000 jobs. The returned job's `paused` is the longest interval between two replies
        that showed no pause, so it also covers the time spent forking and deleting the keys.
        """
        longest, was_paused = 0.0, False
        start = waiting_since = next_poll = unpaused_at = now()
        while True:
            paused = _PAUSED in as_text(await self.ask(self.source, _INFO_CLIENTS))
            if paused:
                # An idle target does not claim the slots until its next tick, up to 100 ms later, and writes
                # stay paused until then. Any request wakes it up.
                with suppress(NodeFailed):
                    await self.fleet.ask(self.target.name, _INFO_CLIENTS, timeout=1.0)
            else:
                longest, unpaused_at = max(longest, now() - unpaused_at), now()
            was_paused |= paused
            if (was_paused and not paused) or now() >= next_poll:
                polled_at = now()
                job, jobs = await self._read_jobs()
                job = job or await self.infer_outcome()
                if job.ended or now() > end:
                    return await self._wait_for_target(job._replace(paused=max(longest, now() - unpaused_at)))
                next_poll = now() + max(_POLL_SECONDS, 4 * (now() - polled_at))
                if not job.stuck:
                    waiting_since = now()
                elif now() - waiting_since > STARVED_SECONDS and self._is_only_job(jobs):
                    self.starved = True
                    await self.ask(self.source, CANCEL_JOBS)
            # Poll less often after a second: such a job is waiting for a child process, possibly for minutes.
            interval = FAST_POLL_SECONDS if now() - start < 1 else 4 * FAST_POLL_SECONDS
            await asyncio.sleep(FAST_POLL_SECONDS / 5 if paused else interval)

    async def cancel(self) -> None:
        """Cancel the job, unless the source is running another job, which would be canceled with it."""
        if self._is_only_job((await self._read_jobs())[1]):
            await self.ask(self.source, CANCEL_JOBS)

    async def _read_jobs(self) -> tuple[Job | None, list[Job]]:
        """Return the newest job for these slots (None if none is listed) and all of the source's jobs."""
        jobs = parse_jobs(self.source.name, await self.ask(self.source, LIST_JOBS))
        own = (job for job in jobs if job.exports and job.slots == self._ranges)
        return next((job for job in own if job.target == self.target.id), None), jobs

    async def _wait_for_target(self, job: Job) -> Job:
        """Wait until a failed job has also stopped on the target; return it with both nodes' messages.

        Until then, the target is still deleting keys in these slots.
        """
        end = now() + MAX_SILENT_SECONDS
        while job.ended and not job.moved:
            jobs = parse_jobs(self.target.name, await self.ask(self.target, LIST_JOBS))
            at_target = next((listed for listed in jobs if listed.id == job.id), None)
            if at_target is None:
                break
            if at_target.moved:
                raise NodeFailed(self.lost_writes_problem(job))
            if at_target.ended:
                return job._replace(message=_join_messages(job.message, at_target.message))
            if now() > end:
                raise NodeFailed(self.failure_problem(at_target))
            await asyncio.sleep(_POLL_SECONDS)
        return job

    def _is_only_job(self, jobs: list[Job]) -> bool:
        """Whether this job is the only one running on the source."""
        running = [job for job in jobs if job.exports and not job.ended]
        return len(running) == 1 and running[0].slots == self._ranges


def _join_messages(source: str, target: str) -> str:
    """Join the source's and the target's messages, omitting any that only point to the other node."""
    messages = dict.fromkeys(text for text in (source, target) if text and "GETSLOTMIGRATIONS on" not in text)
    return "; ".join(messages) or source or target


class ValkeyPace(JobPace):
    """Limits the size of a job according to how long it blocks the source's clients.

    The source forks, which blocks it for 3 ms with 2 million small keys and for 20 ms with 20 million. It
    serves clients during the snapshot: 1.3 ms per 1,000 keys, plus 100 ms for the servers' ticks. At the end,
    it pauses all writes for about 15 ms and then deletes the keys in one go. That takes 1 to 2 ms per 1,000
    keys, or 9 ms if the source lists 1,000 finished jobs.

    If slots have few keys, jobs are kept so small that clients hardly notice them. If slots have many keys, a
    move made of such small jobs would take minutes and delay requests ten times a second, so it uses fewer,
    larger jobs instead.

    The fork and the pause do not depend on the size of the job. If they alone block the source for longer
    than intended, smaller jobs would not help, and would only repeat them more often.
    """

    exclusive = False
    # A small job moves up to _SMALL_SLOTS slots. Large jobs are used instead if that many slots hold, on
    # average, more than _MANY_KEYS keys or _MANY_BYTES bytes.
    _SMALL_SLOTS, _MANY_KEYS, _MANY_BYTES = 600, 25_000, 50_000_000
    # For small and for large jobs: (keys in the first job, seconds for which a job should block its source).
    _SMALL_JOB, _LARGE_JOB = (8_000, 0.05), (25_000, 0.18)
    # Deleting this many keys adds little to the fork and the pause.
    _FEW_KEYS = 2_500
    # A starved job (see `Window`) halves the slot limit, which doubles every _RECOVERY_JOBS successful jobs.
    _RECOVERY_JOBS = 8
    # If a job blocked clients for more than _NOTICEABLE_SECONDS, rest for half as long, at most
    # _MAX_REST_SECONDS, so that they can catch up.
    _NOTICEABLE_SECONDS, _MAX_REST_SECONDS = 0.08, 0.25

    def __init__(self, source: View) -> None:
        """Start with a job that is short even on a slow host or with large values."""
        by_bytes = max(1, self._MANY_BYTES // self.average_key_bytes(source))
        large = source.key_count * self._SMALL_SLOTS > min(self._MANY_KEYS, by_bytes) * len(source.me.slots)
        self.slots = self._max_slots = SLOT_COUNT if large else self._SMALL_SLOTS
        keys, self._ideal_pause = self._LARGE_JOB if large else self._SMALL_JOB
        self.keys = min(keys, by_bytes)
        self._min_keys = max(1, self.keys // 16)
        self._min_pause, self._had_small_job = inf, False
        self._jobs_since_starved = 0

    def next_window(self, remaining: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return the slots for the next job, spreading the keys in `remaining` evenly over the jobs left."""
        allowed = super().next_window(remaining, keys, served)
        total = sum(keys.get(slot, 0) for slot in remaining)
        share = total / max(1, ceil(total / self.keys))
        return allowed[: len(leading_slots(remaining, keys, share)) + 1]

    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Adjust the pace after a job that took `seconds` and blocked its source for `paused` seconds."""
        noticeable = paused > self._NOTICEABLE_SECONDS
        self.rest_seconds = min(paused / 2, self._MAX_REST_SECONDS) if noticeable else 0.0
        self._jobs_since_starved += 1
        if self._jobs_since_starved % self._RECOVERY_JOBS == 0:
            self.slots = min(self._max_slots, 2 * self.slots)
        self._min_pause = min(self._min_pause, paused)
        self._had_small_job |= keys <= self._FEW_KEYS or slots == 1
        unavoidable = self._min_pause if self._had_small_job else 0.0
        factor = self.ideal_seconds(unavoidable) / max(seconds, 0.001)
        if keys > self.keys // 4 or factor < 1:  # a job far below the key limit says little about that limit
            factor = min(factor, max(self._ideal_pause, 1.5 * unavoidable) / max(paused, 0.001))
            wanted = (keys + keys / slots / 2) * factor  # `next_window` rounds down to whole slots
            self.keys = max(self._min_keys, self.keys // 4, min(4 * self.keys, int(wanted)))

    def record_starvation(self, slots: int) -> None:
        """Halve the slot limit after a job with this many `slots` starved (see `Window`)."""
        self.slots, self._jobs_since_starved = min(self.slots, max(1, slots // 2)), 0
