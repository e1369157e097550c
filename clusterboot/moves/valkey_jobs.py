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

from clusterboot.base.slots import COUNT
from clusterboot.errors import NodeFailed, Refused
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
from clusterboot.nodes.views import View
from clusterboot.plan.copy_pace import first_with
from clusterboot.wire.ask import SHORT_PAUSE, Asker, now, poll_while, text
from clusterboot.wire.replies import Command, Rejected, Reply, explain

JOBS: Command = ("CLUSTER", "GETSLOTMIGRATIONS")
CANCEL: Command = ("CLUSTER", "CANCELSLOTMIGRATIONS")
_CLIENTS: Command = ("INFO", "clients")

# Before a job pauses its source, it waits indefinitely for a moment with no unsent writes, checking every
# 100 ms. After MAX_WAITING_TO_PAUSE seconds in this state, the job counts as stuck.
_WAITING_TO_PAUSE = "waiting-to-pause"
MAX_WAITING_TO_PAUSE = 2.0
_FINAL = frozenset({"success", "failed", "cancelled"})

# Appears in INFO clients while a job has paused writes on the source.
_PAUSED = "paused_reason:slot_migration_in_progress"
# Attempts to start a job are _BACK_OFF seconds apart. Polls of the job list are at least _LOOK seconds apart.
_BACK_OFF, _LOOK = 0.25, 0.1
# If a job has more slot ranges than this, Valkey 9.0.0 to 9.0.4 write to freed memory in
# generateSyncSlotsEstablishCommand (fixed by valkey-io/valkey#3283).
_MAX_RANGES = 7


def max_ranges(*ends: View) -> int:
    """Return the maximum number of slot ranges in a job between two nodes."""
    breaks = (view.kind == "valkey" and (9, 0, 0) <= view.version < (9, 0, 5) for view in ends)
    return _MAX_RANGES if any(breaks) else COUNT


def parse(node: str, reply: Reply) -> list[Job]:
    """Return the jobs that a node lists, newest first; malformed entries are skipped."""
    return [
        Job(
            *(fields["name"], node, fields["operation"] == "EXPORT", fields["slot_ranges"]),
            *(fields["source_node"], fields["target_node"], fields["state"], fields["message"]),
            ended=fields["state"] in _FINAL,
            moved=fields["state"] == "success",
            stuck=fields["state"] == _WAITING_TO_PAUSE and fields["operation"] == "EXPORT",
        )
        for fields in entries(reply)
        if fields["name"]
    ]


async def cancel(fleet: Asker, ends: Iterable[Job]) -> None:
    """Cancel all jobs on a source; Valkey cannot cancel a single job."""
    for job in ends:
        if job.exports:
            await fleet.ask(job.node, CANCEL)


class JobWindow(Window):
    """A window of slots and the job that moves it."""

    @property
    def _ranges(self) -> str:
        """The slots as the server lists them."""
        return " ".join(f"{low}-{high}" for low, high in self.slots.ranges)

    async def start(self) -> None:
        """Start the job, unless it is already running."""
        ends = [str(end) for pair in self.slots.ranges for end in pair]
        command = ("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *ends, "NODE", self.target.id)
        again = False

        async def refused() -> NodeFailed | None:
            nonlocal again
            try:
                [reply] = await self.fleet.ask(self.source.name, command)
            except NodeFailed as silent:
                # The job may have started anyway. If so, a second one for the same slots is rejected.
                return unanswered(silent)
            if not isinstance(reply, Rejected):
                return None
            running, done = "already migrating" in reply, "not served by this node" in reply
            if running or done:
                job, _ = await self._jobs()
                if job is not None and (job.moved if done else not job.ended):
                    return None
            if "manually" in reply or (running and again):
                raise Refused(slots_moving(self.source.name, reply))
            again = running  # the job may have finished since this reply; the next reply will show
            failed = NodeFailed(explain(reply, self.source.name))
            if not running and not reply.transient and "Unknown node name" not in reply:
                raise failed
            return failed

        if failed := await poll_while(refused, SILENT, _BACK_OFF):
            raise failed

    async def follow(self, end: float = inf) -> Job:
        """Wait until the job has finished on both nodes, or until `end` (loop time).

        This mainly polls INFO, which shows whether writes are paused. Listing the jobs is more expensive: it
        takes 50 ms for 1,000 jobs. The returned job's `paused` is the longest interval between two replies
        that showed no pause, so it also covers the time spent forking and deleting the keys.
        """
        longest, was_paused = 0.0, False
        start = waiting_since = look_at = unpaused_at = now()
        while True:
            paused = _PAUSED in text(await self.ask(self.source, _CLIENTS))
            if paused:
                # An idle target does not claim the slots until its next tick, up to 100 ms later, and writes
                # stay paused until then. Any request wakes it up.
                with suppress(NodeFailed):
                    await self.fleet.ask(self.target.name, _CLIENTS, timeout=1.0)
            else:
                longest, unpaused_at = max(longest, now() - unpaused_at), now()
            was_paused |= paused
            if (was_paused and not paused) or now() >= look_at:
                looked = now()
                job, jobs = await self._jobs()
                if job is None:
                    job = await self.by_owner()
                if job.ended or now() > end:
                    return await self._both_ends(job._replace(paused=max(longest, now() - unpaused_at)))
                look_at = now() + max(_LOOK, 4 * (now() - looked))
                if not job.stuck:
                    waiting_since = now()
                elif now() - waiting_since > MAX_WAITING_TO_PAUSE and self._alone(jobs):
                    self.starved = True
                    await self.ask(self.source, CANCEL)
            # Poll less often after a second: such a job is waiting for a child process, possibly for minutes.
            between = SHORT_PAUSE if now() - start < 1 else 4 * SHORT_PAUSE
            await asyncio.sleep(SHORT_PAUSE / 5 if paused else between)

    async def cancel(self) -> None:
        """Cancel the job, unless the source is running another job, which would be canceled with it."""
        if self._alone((await self._jobs())[1]):
            await self.ask(self.source, CANCEL)

    async def _jobs(self) -> tuple[Job | None, list[Job]]:
        """Return the newest job for these slots (None if none is listed) and all of the source's jobs."""
        jobs = parse(self.source.name, await self.ask(self.source, JOBS))
        own = (job for job in jobs if job.exports and job.slots == self._ranges)
        return next((job for job in own if job.target == self.target.id), None), jobs

    async def _both_ends(self, job: Job) -> Job:
        """Wait until a failed job has also stopped on the target; return it with both nodes' messages.

        Until then, the target is still deleting keys in these slots.
        """
        end = now() + SILENT
        while job.ended and not job.moved:
            jobs = parse(self.target.name, await self.ask(self.target, JOBS))
            at_target = next((listed for listed in jobs if listed.id == job.id), None)
            if at_target is None:
                break
            if at_target.moved:
                raise NodeFailed(self.lost_writes(job))
            if at_target.ended:
                return job._replace(message=_joined(job.message, at_target.message))
            if now() > end:
                raise NodeFailed(self.why_failed(at_target))
            await asyncio.sleep(_LOOK)
        return job

    def _alone(self, jobs: list[Job]) -> bool:
        """Whether this job is the only one running on the source."""
        running = [job for job in jobs if job.exports and not job.ended]
        return len(running) == 1 and running[0].slots == self._ranges


def _joined(source: str, target: str) -> str:
    """Join the source's and the target's messages, omitting any that only point to the other node."""
    messages = dict.fromkeys(text for text in (source, target) if text and "GETSLOTMIGRATIONS on" not in text)
    return "; ".join(messages) or source or target


class Pace(JobPace):
    """Limits the size of a job according to how long it blocks the source's clients.

    Every job waits about 100 ms for the servers' ticks. At the end, the source pauses all writes for about
    15 ms and then deletes the keys in one go. That takes 1 to 2 ms per 1,000 keys, or 9 ms if the source
    lists 1,000 finished jobs.

    If slots have few keys, jobs are kept so small that clients hardly notice them. If slots have many keys, a
    move made of such small jobs would take minutes and delay requests ten times a second, so it uses fewer,
    larger jobs instead.

    The fork and the pause do not depend on the size of the job. If they alone block the source for longer
    than intended, smaller jobs would not help, and would only repeat them more often.
    """

    alone = False
    # A small job moves up to _SMALL_SLOTS slots. Large jobs are used instead if that many slots hold, on
    # average, more than _MANY_KEYS keys or _MANY_BYTES bytes.
    _SMALL_SLOTS, _MANY_KEYS, _MANY_BYTES = 600, 25_000, 50_000_000
    # For small and for large jobs: (keys in the first job, seconds for which a job should block its source).
    _SMALL, _LARGE = (8_000, 0.05), (25_000, 0.18)
    # Deleting this many keys adds little to the fork and the pause.
    _FEW_KEYS = 2_500
    # A starved job (see `Window`) halves the slot limit. The limit doubles every _RECOVERY successful jobs.
    _RECOVERY = 8
    # If a job blocked clients for more than _NOTICED seconds, rest for half as long, at most _MAX_REST
    # seconds, so that they can catch up.
    _NOTICED, _MAX_REST = 0.08, 0.25

    def __init__(self, source: View) -> None:
        """Start with a job that is short even on a slow host or with large values."""
        by_bytes = max(1, self._MANY_BYTES // key_bytes(source))
        large = source.keys * self._SMALL_SLOTS > min(self._MANY_KEYS, by_bytes) * len(source.me.slots)
        self.slots = self._most_slots = COUNT if large else self._SMALL_SLOTS
        keys, self._aim = self._LARGE if large else self._SMALL
        self.keys = min(keys, by_bytes)
        self._least_keys = max(1, self.keys // 16)
        self._least_pause, self._had_small_job = inf, False
        self._since_starved = 0

    def cut(self, left: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return the slots for the next job, spreading the keys in `left` evenly over the remaining jobs."""
        allowed = super().cut(left, keys, served)
        total = sum(keys.get(slot, 0) for slot in left)
        share = total / max(1, ceil(total / self.keys))
        return allowed[: len(first_with(left, keys, share)) + 1]

    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Adjust the pace after a job that took `seconds` and blocked its source for `paused` seconds."""
        self.rest = min(paused / 2, self._MAX_REST) if paused > self._NOTICED else 0.0
        self._since_starved += 1
        if self._since_starved % self._RECOVERY == 0:
            self.slots = min(self._most_slots, 2 * self.slots)
        self._least_pause = min(self._least_pause, paused)
        self._had_small_job |= keys <= self._FEW_KEYS or slots == 1
        unavoidable = self._least_pause if self._had_small_job else 0.0
        room = job_seconds(unavoidable) / max(seconds, 0.001)
        if keys > self.keys // 4 or room < 1:  # a job far below the key limit says little about that limit
            room = min(room, max(self._aim, 1.5 * unavoidable) / max(paused, 0.001))
            wanted = (keys + keys / slots / 2) * room  # `cut` rounds down to whole slots
            self.keys = max(self._least_keys, self.keys // 4, min(4 * self.keys, int(wanted)))

    def starved(self, slots: int) -> None:
        """Halve the slot limit after a job with this many `slots` starved (see `Window`)."""
        self.slots, self._since_starved = min(self.slots, max(1, slots // 2)), 0
