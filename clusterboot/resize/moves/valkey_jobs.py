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
from clusterboot.core.nodes.known_bugs import TOO_MANY_RANGES
from clusterboot.core.nodes.views import View
from clusterboot.core.observe.running_jobs import (
    LIST_JOBS,
    Job,
    parse_jobs,
    slots_moving_refusal,
    slots_of_job,
)
from clusterboot.errors import NodeFailed, Refused
from clusterboot.resize.moves.job import MAX_SILENT_SECONDS, JobPace, Window
from clusterboot.wire.ask import FAST_POLL_SECONDS, Asker, as_text, now, poll_while
from clusterboot.wire.replies import Command, Rejected, explain_reply

CANCEL_JOBS: Command = ("CLUSTER", "CANCELSLOTMIGRATIONS")
_INFO_CLIENTS: Command = ("INFO", "clients")

# A job counts as starved (see `Window`) after this many seconds in the state WAITING_TO_PAUSE.
STARVED_SECONDS = 2.0

# Appears in INFO clients while a job has paused writes on the source.
_PAUSED = "paused_reason:slot_migration_in_progress"
# Seconds between attempts to start a job.
_RETRY_SECONDS = 0.25
# Min seconds between polls of the job list.
_POLL_SECONDS = 0.1
# The most slot ranges that a job can have without triggering TOO_MANY_RANGES.
_MAX_RANGES = 7


def max_ranges(*nodes: View) -> int:
    """Return the maximum number of slot ranges in a job between two nodes."""
    return _MAX_RANGES if TOO_MANY_RANGES.affects(*nodes) else SLOT_COUNT


async def cancel(fleet: Asker, jobs: Iterable[Job]) -> None:
    """Cancel all jobs on a source; Valkey cannot cancel a single job."""
    for job in jobs:
        if job.exports:
            await fleet.ask(job.node, CANCEL_JOBS)


class JobWindow(Window):
    """A window of slots and the job that moves it."""

    async def start(self) -> None:
        """Start the job, unless it is already running."""
        bounds: list[str] = []
        for low, high in self.slots.ranges:
            bounds += [str(low), str(high)]
        command = ("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *bounds, "NODE", self.target.id)
        was_migrating = False  # whether the previous rejection said that the slots were already migrating

        async def try_start() -> NodeFailed | None:
            """Return None if the job has started, or an error that is worth a retry. Raise other errors."""
            nonlocal was_migrating
            answer = await self.ask_once(self.source, command)
            if isinstance(answer, NodeFailed):
                # The job may have started anyway. A retry is safe, because the source rejects a second job
                # for the same slots.
                return answer
            [reply] = answer
            if not isinstance(reply, Rejected):
                return None
            is_migrating = "already migrating" in reply
            is_unserved = "not served by this node" in reply
            if is_migrating or is_unserved:
                # The rejection may be due to this very job, if an earlier attempt has started it.
                job, _ = await self._read_jobs()
                if job is not None:
                    # Slots are "not served" once the job has moved them, and "migrating" while it runs.
                    is_running = not job.ended
                    explains_reply = job.moved if is_unserved else is_running
                    if explains_reply:
                        return None
            # Blame another job only at the second such reply in a row. After the first reply, the job that
            # caused it may have finished.
            other_job_runs = is_migrating and was_migrating
            has_open_slots = "manually" in reply
            if has_open_slots or other_job_runs:
                raise Refused(slots_moving_refusal(self.source.name, reply))
            was_migrating = is_migrating
            rejection = NodeFailed(explain_reply(reply, self.source.name))
            can_retry = is_migrating or reply.may_be_harmless or "Unknown node name" in reply
            if not can_retry:
                raise rejection
            return rejection

        failed = await poll_while(try_start, seconds=MAX_SILENT_SECONDS, pause=_RETRY_SECONDS)
        if failed:
            raise failed

    async def wait_for_end(self, end: float = inf) -> Job:
        """Wait until the job has finished on both nodes, or until `end` (loop time).

        This mainly polls INFO, which shows whether writes are paused. Listing the jobs is more expensive: it
        takes 50 ms for 1,000 jobs.

        The returned job's `paused` is the longest gap between two INFO replies that showed no pause. The
        source does not reply while it forks or deletes the keys, so `paused` covers that time too.
        """
        longest_pause = 0.0
        was_paused = False
        start = now()
        stuck_since = start
        next_listing_at = start
        last_seen_unpaused = start
        while True:
            clients_info = await self.ask(self.source, _INFO_CLIENTS)
            is_paused = _PAUSED in as_text(clients_info)
            if is_paused:
                was_paused = True
                # Wake up the target; any request does that. An idle target would not claim the slots until
                # its next tick, up to 100 ms later, and writes would stay paused until then.
                with suppress(NodeFailed):
                    await self.fleet.ask(self.target.name, _INFO_CLIENTS, timeout=1.0)
            else:
                longest_pause = max(longest_pause, now() - last_seen_unpaused)
                last_seen_unpaused = now()
            has_resumed = was_paused and not is_paused
            if has_resumed or now() >= next_listing_at:
                listing_start = now()
                job, all_jobs = await self._read_jobs()
                if job is None:
                    job = await self.infer_outcome()
                if job.ended or now() > end:
                    longest_pause = max(longest_pause, now() - last_seen_unpaused)
                    return await self._wait_for_target(job._replace(paused=longest_pause))
                listing_seconds = now() - listing_start
                next_listing_at = now() + max(_POLL_SECONDS, 4 * listing_seconds)
                if not job.stuck:
                    stuck_since = now()
                elif now() - stuck_since > STARVED_SECONDS and self._is_only_job(all_jobs):
                    self.starved = True
                    await self.ask(self.source, CANCEL_JOBS)
            await asyncio.sleep(_poll_interval(now() - start, paused=is_paused))

    async def cancel(self) -> None:
        """Cancel the job, unless the source also runs another job. Valkey can only cancel all jobs."""
        _, all_jobs = await self._read_jobs()
        if self._is_only_job(all_jobs):
            await self.ask(self.source, CANCEL_JOBS)

    async def _read_jobs(self) -> tuple[Job | None, list[Job]]:
        """Return the newest job for these slots (None if none is listed) and all of the source's jobs."""
        reply = await self.ask(self.source, LIST_JOBS)
        jobs = parse_jobs(self.source.name, reply)
        for job in jobs:
            if job.exports and job.target == self.target.id and slots_of_job(job) == self.slots:
                return job, jobs
        return None, jobs

    async def _wait_for_target(self, job: Job) -> Job:
        """Wait until a failed job has also stopped on the target; return the job with both nodes' messages.

        Until the job stops there, the target is still deleting keys in these slots.
        """
        has_failed = job.ended and not job.moved
        if not has_failed:
            return job
        deadline = now() + MAX_SILENT_SECONDS
        while True:
            reply = await self.ask(self.target, LIST_JOBS)
            jobs = parse_jobs(self.target.name, reply)
            at_target = next((listed for listed in jobs if listed.id == job.id), None)
            if at_target is None:
                return job
            if at_target.moved:
                raise NodeFailed(self.lost_writes_problem(job))
            if at_target.ended:
                return job._replace(message=_join_messages(job.message, at_target.message))
            if now() > deadline:
                raise NodeFailed(self.failure_problem(at_target))
            await asyncio.sleep(_POLL_SECONDS)

    def _is_only_job(self, jobs: list[Job]) -> bool:
        """Whether this job is the only one running on the source."""
        running = [job for job in jobs if job.exports and not job.ended]
        return len(running) == 1 and slots_of_job(running[0]) == self.slots


def _poll_interval(elapsed: float, *, paused: bool) -> float:
    """Return the seconds until the next poll of a job that has run for `elapsed` seconds."""
    if paused:
        return FAST_POLL_SECONDS / 5
    if elapsed < 1:
        return FAST_POLL_SECONDS
    # Poll less often after a second. By then, the job is waiting for a child process, possibly for minutes.
    return 4 * FAST_POLL_SECONDS


def _join_messages(source_message: str, target_message: str) -> str:
    """Join the source's and the target's messages, omitting any that only point to the other node."""
    messages: list[str] = []
    for text in (source_message, target_message):
        if not text or "GETSLOTMIGRATIONS on" in text:
            continue
        if text not in messages:
            messages.append(text)
    if messages:
        return "; ".join(messages)
    return source_message or target_message


class ValkeyPace(JobPace):
    """Limits the size of a job according to how long it blocks the source's clients.

    A job has three phases:

    - The source forks. That blocks it for 3 ms with 2 million small keys, and for 20 ms with 20 million.
    - The source sends the snapshot and keeps serving clients. That takes 1.3 ms per 1,000 keys, plus 100 ms
      for the servers' ticks.
    - The source pauses all writes for about 15 ms, and then deletes all moved keys at once. Deleting takes
      1 to 2 ms per 1,000 keys, or 9 ms per 1,000 keys if the source lists 1,000 finished jobs.

    If slots have few keys, jobs are kept so small that clients hardly notice them. If slots have many keys,
    the move uses fewer, larger jobs. With small jobs, such a move would take minutes and delay requests ten
    times a second.

    The fork and the pause do not depend on the size of the job. If these two alone block the source for
    longer than intended, smaller jobs would not help. They would only cause more forks and pauses.
    """

    exclusive = False
    # A small job moves up to this many slots.
    _SMALL_SLOTS = 600
    # Large jobs are used instead if _SMALL_SLOTS slots hold, on average, more than this many keys or bytes.
    _KEY_THRESHOLD = 25_000
    _BYTE_THRESHOLD = 50_000_000
    # The number of keys in the first job, unless that many keys would exceed _BYTE_THRESHOLD.
    _SMALL_JOB_KEYS = 8_000
    _LARGE_JOB_KEYS = 25_000
    # The seconds for which a job should block its source.
    _SMALL_JOB_PAUSE = 0.05
    _LARGE_JOB_PAUSE = 0.18
    # Deleting this many keys adds little to the fork and the pause.
    _FEW_KEYS = 2_500
    # A job may always block its source this many times as long as the fork and the pause alone.
    _PAUSE_MARGIN = 1.5
    # A starved job (see `Window`) halves the slot limit. The limit doubles after this many successful jobs.
    _RECOVERY_JOBS = 8
    # If a job blocked clients for longer than this, wait before the next job so that clients can catch up.
    # The wait lasts half as long as the clients were blocked.
    _NOTICEABLE_SECONDS = 0.08
    # The longest such wait.
    _MAX_REST_SECONDS = 0.25

    def __init__(self, source: View) -> None:
        """Start with a job that is short even on a slow host or with large values."""
        byte_threshold_in_keys = max(1, self._BYTE_THRESHOLD // self.average_key_bytes(source))
        large_job_threshold = min(self._KEY_THRESHOLD, byte_threshold_in_keys)
        slot_count = len(source.me.slots)
        if slot_count:
            keys_per_small_job = source.key_count * self._SMALL_SLOTS / slot_count
            needs_large_jobs = keys_per_small_job > large_job_threshold
        else:
            needs_large_jobs = source.key_count > 0
        if needs_large_jobs:
            self._max_slots = SLOT_COUNT
            self._ideal_pause = self._LARGE_JOB_PAUSE
            self.keys = min(self._LARGE_JOB_KEYS, byte_threshold_in_keys)
        else:
            self._max_slots = self._SMALL_SLOTS
            self._ideal_pause = self._SMALL_JOB_PAUSE
            self.keys = min(self._SMALL_JOB_KEYS, byte_threshold_in_keys)
        self.slots = self._max_slots
        self._min_keys = max(1, self.keys // 16)
        self._average_slot_keys = source.key_count / max(slot_count, 1)
        self._shortest_pause = inf
        self._had_minimal_job = False
        self._jobs_since_starved = 0

    def next_window(self, remaining: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return the slots for the next job, spreading the keys in `remaining` evenly over the jobs left."""
        allowed = super().next_window(remaining, keys, served)
        keys_left = sum(keys.get(slot, 0) for slot in remaining)
        jobs_left = max(1, ceil(keys_left / self.keys))
        even_share = leading_slots(remaining, keys, limit=keys_left / jobs_left)
        return allowed[: len(even_share) + 1]  # `leading_slots` rounds down, so allow one more slot

    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Adjust the pace after a job that took `seconds` and blocked its source for `paused` seconds.

        `slots` and `keys` are what that job moved. `self.slots` and `self.keys` are the limits to adjust.
        """
        noticeable = paused > self._NOTICEABLE_SECONDS
        self.rest_seconds = min(paused / 2, self._MAX_REST_SECONDS) if noticeable else 0.0
        self._jobs_since_starved += 1
        if self._jobs_since_starved % self._RECOVERY_JOBS == 0:
            self.slots = min(self._max_slots, 2 * self.slots)
        unavoidable_pause = self._learn_unavoidable_pause(slots, keys, paused)
        # The duration and the pause each allow the next job to move some factor times this job's keys.
        duration_factor = self.ideal_seconds(unavoidable_pause) / max(seconds, 0.001)
        was_near_limit = keys > self.keys // 4  # a job far below the key limit says little about that limit
        took_too_long = duration_factor < 1
        if was_near_limit or took_too_long:
            allowed_pause = max(self._ideal_pause, self._PAUSE_MARGIN * unavoidable_pause)
            pause_factor = allowed_pause / max(paused, 0.001)
            factor = min(duration_factor, pause_factor)
            # Add half a slot, because `next_window` rounds down to whole slots.
            keys_in_half_a_slot = keys / slots / 2
            ideal_keys = int((keys + keys_in_half_a_slot) * factor)
            lowest = max(self._min_keys, self.keys // 4)
            highest = 4 * self.keys
            self.keys = max(lowest, min(highest, ideal_keys))

    def _learn_unavoidable_pause(self, slots: int, keys: int, paused: float) -> float:
        """Return how long the fork and the write pause alone block the source, or 0 if that is unknown.

        That changes during a move, with the load on the host and the length of the job log.
        """
        has_become_faster = paused * self._PAUSE_MARGIN < self._shortest_pause
        if has_become_faster:
            self._had_minimal_job = False  # measure again
        is_one_ordinary_slot = slots == 1 and keys <= 2 * self._average_slot_keys
        if is_one_ordinary_slot or keys <= 2 * self._min_keys:
            # Jobs can hardly get smaller, so let the shortest pause rise. If no job could match it any more,
            # all later jobs would be this small.
            self._shortest_pause *= 2
        self._shortest_pause = min(self._shortest_pause, paused)
        if keys <= self._FEW_KEYS or slots == 1:
            self._had_minimal_job = True
        # The shortest pause shows the cost of the fork and the write pause only if some job was minimal.
        return self._shortest_pause if self._had_minimal_job else 0.0

    def record_starvation(self, slots: int) -> None:
        """Halve the slot limit after a starved job (see `Window`). `slots` is the job's number of slots."""
        self.slots = min(self.slots, max(1, slots // 2))
        self._jobs_since_starved = 0
