"""Jobs of Valkey 9.0 and later: CLUSTER MIGRATESLOTS, sent to the source. See its cluster_migrateslots.c.

The source forks a snapshot of the slots, streams what is written meanwhile, pauses all its writes, and the
target takes the slots over at once; a job that fails leaves everything as it was. An OK to MIGRATESLOTS
proves nothing: CLUSTER GETSLOTMIGRATIONS has the state of the job on both ends, and is what ends it here.
CLUSTER NODES does not show it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import ceil, inf

from clusterboot.errors import NodeFailed, Refused
from clusterboot.jobs.job import (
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
from clusterboot.slots import COUNT
from clusterboot.wire.ask import SHORT_PAUSE, Asker, now, text, until
from clusterboot.wire.replies import Command, Rejected, Reply, explain

JOBS: Command = ("CLUSTER", "GETSLOTMIGRATIONS")
CANCEL: Command = ("CLUSTER", "CANCELSLOTMIGRATIONS")
_CLIENTS: Command = ("INFO", "clients")

# Before a job pauses its source it waits for a moment without unsent writes, indefinitely; it tries every
# 100 ms. Seconds after which it is stuck.
_WAITING_TO_PAUSE = "waiting-to-pause"
MAX_WAITING_TO_PAUSE = 2.0
_FINAL = frozenset({"success", "failed", "cancelled"})

# INFO clients, while the source takes no writes because of a job.
_PAUSED = "paused_reason:slot_migration_in_progress"
# Seconds between two requests for a job, and between two looks at all jobs, at least.
_BACK_OFF, _LOOK = 0.25, 0.1
# With more ranges in a job, Valkey 9.0.0 to 9.0.4 writes into memory that it has given back: in
# generateSyncSlotsEstablishCommand, corrected by valkey-io/valkey#3283.
_MAX_RANGES = 7


def max_ranges(*ends: View) -> int:
    """Return how many ranges of slots a job between two nodes may have."""
    breaks = (view.kind == "valkey" and (9, 0, 0) <= view.version < (9, 0, 5) for view in ends)
    return _MAX_RANGES if any(breaks) else COUNT


def parse(node: str, reply: Reply) -> list[Job]:
    """Return the jobs that a node lists, the newest first; odd entries are skipped."""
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
    """End all jobs of a source: it cannot end a single one."""
    for job in ends:
        if job.exports:
            await fleet.ask(job.node, CANCEL)


class JobWindow(Window):
    """One window of slots, and the job that moves it."""

    @property
    def _ranges(self) -> str:
        """The slots as the server lists them."""
        return " ".join(f"{low}-{high}" for low, high in self.slots.ranges)

    async def start(self) -> None:
        """Start the job, unless it runs already."""
        ends = [str(end) for pair in self.slots.ranges for end in pair]
        command = ("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *ends, "NODE", self.target.id)
        again = False

        async def refused() -> NodeFailed | None:
            nonlocal again
            try:
                [reply] = await self.fleet.ask(self.source.name, command)
            except NodeFailed as silent:
                # It may have started the job: another one for the same slots would be refused.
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
            again = running  # the job may have ended since that reply: the next one tells
            failed = NodeFailed(explain(reply, self.source.name))
            if not running and not reply.transient and "Unknown node name" not in reply:
                raise failed
            return failed

        if failed := await until(refused, SILENT, _BACK_OFF):
            raise failed

    async def follow(self, end: float = inf) -> Job:
        """Wait until the job has ended on both ends, or until `end` (loop time).

        INFO shows the pause, and is cheaper than a list of all jobs in the log: 1,000 of them take 50 ms.
        The job is `paused` for the longest time between two answers that showed no pause, so that includes
        the fork and the deletion of the keys.
        """
        longest, was_paused = 0.0, False
        start = waiting_since = look_at = unpaused_at = now()
        while True:
            paused = _PAUSED in text(await self.ask(self.source, _CLIENTS))
            if paused:
                # An idle target says only at its next tick, up to 100 ms later, that the slots are its own.
                # Writes stay paused until then, and any request wakes it.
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
            # A job that takes long waits for a child process, maybe for minutes.
            between = SHORT_PAUSE if now() - start < 1 else 4 * SHORT_PAUSE
            await asyncio.sleep(SHORT_PAUSE / 5 if paused else between)

    async def cancel(self) -> None:
        """End the job, unless another one of the source runs: cancelling ends all of a node."""
        if self._alone((await self._jobs())[1]):
            await self.ask(self.source, CANCEL)

    async def _jobs(self) -> tuple[Job | None, list[Job]]:
        """Return the newest job for these slots, None where none is listed, and all jobs of the source."""
        jobs = parse(self.source.name, await self.ask(self.source, JOBS))
        own = (job for job in jobs if job.exports and job.slots == self._ranges)
        return next((job for job in own if job.target == self.target.id), None), jobs

    async def _both_ends(self, job: Job) -> Job:
        """Wait until the target has ended a job that failed, too; returns it with the messages of both.

        Until then the target deletes keys of these slots.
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
        """Whether this job runs, and no other job on the source."""
        running = [job for job in jobs if job.exports and not job.ended]
        return len(running) == 1 and running[0].slots == self._ranges


def _joined(source: str, target: str) -> str:
    """Return the messages of both ends of a job, without those that only refer to the other end."""
    messages = dict.fromkeys(text for text in (source, target) if text and "GETSLOTMIGRATIONS on" not in text)
    return "; ".join(messages) or source or target


class Pace(JobPace):
    """How much a job may have, by how long it blocks the clients of its source.

    Each job waits about 100 ms for the servers' ticks. At its end the source pauses all writes for some 15
    ms, and then deletes the keys in one go: 1 to 2 ms per 1,000 keys, and 9 ms if it lists 1,000 ended jobs.
    Where slots have few keys, jobs are so small that clients hardly notice. Where they have many, such jobs
    would take minutes and delay calls ten times a second, so there are fewer and larger ones instead.

    The fork and the pause do not depend on the job. Where they take longer than a job should, smaller jobs
    would only repeat them more often.
    """

    alone = False
    # The slots of a small job. Jobs are large if these slots hold more keys or bytes, on average.
    _SMALL_SLOTS, _MANY_KEYS, _MANY_BYTES = 600, 25_000, 50_000_000
    # The keys of the first job, and the seconds for which a job should block its source.
    _SMALL, _LARGE = (8_000, 0.05), (25_000, 0.18)
    # Deleting this many keys adds little to the fork and the pause.
    _FEW_KEYS = 2_500
    # Jobs that have to succeed before the next may have twice as many slots again, after one has starved.
    _RECOVERY = 8
    # Clients that were blocked for longer, in seconds, get up to half that time to catch up.
    _NOTICED, _MAX_REST = 0.08, 0.25

    def __init__(self, source: View) -> None:
        """Begin with a job that is short on a slow machine too, and with large values."""
        by_bytes = max(1, self._MANY_BYTES // key_bytes(source))
        large = source.keys * self._SMALL_SLOTS > min(self._MANY_KEYS, by_bytes) * len(source.me.slots)
        self.slots = self._most_slots = COUNT if large else self._SMALL_SLOTS
        keys, self._aim = self._LARGE if large else self._SMALL
        self.keys = min(keys, by_bytes)
        self._least_keys = max(1, self.keys // 16)
        self._least_pause, self._had_small_job = inf, False
        self._since_starved = 0

    def cut(self, left: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return the slots of the next job; all jobs that `left` needs get equal shares of its keys."""
        allowed = super().cut(left, keys, served)
        total = sum(keys.get(slot, 0) for slot in left)
        share = total / max(1, ceil(total / self.keys))
        return allowed[: len(first_with(left, keys, share)) + 1]

    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Take into account that a job with `keys` took `seconds`, and blocked its source for `paused`."""
        self.rest = min(paused / 2, self._MAX_REST) if paused > self._NOTICED else 0.0
        self._since_starved += 1
        if self._since_starved % self._RECOVERY == 0:
            self.slots = min(self._most_slots, 2 * self.slots)
        self._least_pause = min(self._least_pause, paused)
        self._had_small_job |= keys <= self._FEW_KEYS or slots == 1
        unavoidable = self._least_pause if self._had_small_job else 0.0
        room = job_seconds(unavoidable) / max(seconds, 0.001)
        if keys > self.keys // 4 or room < 1:  # a smaller job shows little
            room = min(room, max(self._aim, 1.5 * unavoidable) / max(paused, 0.001))
            wanted = (keys + keys / slots / 2) * room  # `cut` rounds down to whole slots
            self.keys = max(self._least_keys, self.keys // 4, min(4 * self.keys, int(wanted)))

    def starved(self, slots: int) -> None:
        """Take into account that a job with `slots` found no moment in which nothing was written to them."""
        self.slots, self._since_starved = min(self.slots, max(1, slots // 2)), 0
