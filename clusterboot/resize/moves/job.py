"""Base classes for migration jobs, which Redis calls tasks. A job moves one "window" of slots atomically."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import ClassVar

from clusterboot.base.causes import Cause
from clusterboot.base.slots import NO_SLOTS, Slots, leading_slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.nodes.parsing import read_peers
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.observe.running_jobs import Job
from clusterboot.errors import Kind, NodeFailed, Problem, node_problem
from clusterboot.resize.moves.slot_owners import lists_as_owner
from clusterboot.wire.ask import CLUSTER_NODES, Asker, as_text, now, poll_while
from clusterboot.wire.replies import Command, Reply, raise_errors

# A job is abandoned once a node has not answered for this many seconds.
MAX_SILENT_SECONDS = 10.0
# Seconds between retries while a node does not answer.
_RETRY_SECONDS = 0.1
# After Ctrl-C, a job gets this many seconds to finish.
_GRACE_SECONDS = 2.0
# A job that has not finished by then is canceled, and gets this many seconds to stop.
_CANCEL_SECONDS = 3.0


class JobPace(ABC):
    """Limits how many `slots` and `keys` one job may move.

    `exclusive` means that a target imports from only one source at a time. `rest_seconds` is the pause before
    the next job.
    """

    slots: int
    keys: int
    exclusive: ClassVar[bool]
    rest_seconds = 0.0

    @staticmethod
    def average_key_bytes(source: View) -> int:
        """Return the average size of a key on `source` in bytes, at least 100."""
        dataset_bytes = to_int(source.info.get("used_memory_dataset", ""))
        return max(100, dataset_bytes // max(source.key_count, 1))

    @staticmethod
    def ideal_seconds(blocked: float) -> float:
        """Return how long a job should take if even the smallest job blocks its source for `blocked` seconds.

        Normally this is _GRACE_SECONDS, so that a job can still finish after Ctrl-C. A source with a lot of
        data takes long to fork. Its jobs run 20 times as long as a fork, but no longer than 10 s.
        """
        return min(10.0, max(_GRACE_SECONDS, 20 * blocked))

    def next_window(self, remaining: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return as many slots from the start of `remaining` as one job may move, at least one.

        `keys` has the key count of each slot, whereas `self.keys` is the limit on the job's total.
        `served` is the number of slots that the target owns so far. Only `CopyPace.next_window` uses it.
        """
        return leading_slots(remaining[: self.slots], keys, limit=self.keys)

    @abstractmethod
    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Adjust the pace after a job that took `seconds` and paused its source for `paused` seconds."""

    def trial_slots(self, target: str, slots: Slots, keys: Mapping[int, int]) -> Slots:
        """Return the `slots` that must move to `target` first, in a separate trial job. By default, none.

        `keys` is the number of keys in each non-empty slot.
        """
        return NO_SLOTS

    def record_starvation(self, slots: int) -> None:  # noqa: B027  # only Valkey jobs can starve
        """Adjust the pace after a starved job (see `Window`). `slots` is the job's number of slots."""


class Window(ABC):
    """A batch of slots to move from their owner, `source`, to `target`, and the job that moves them.

    `starved` means that the job could not finish because clients never stopped writing. The job needs a gap
    in the writes to its slots.
    """

    def __init__(
        self, fleet: Asker, source: View, target: View, slots: Slots, acceptance: Acceptance
    ) -> None:
        """Set up the window; nothing else may be moving its slots."""
        self.fleet = fleet
        self.source = source
        self.target = target
        self.slots = slots
        self.acceptance = acceptance
        self.starved = False

    async def run(self) -> Job:
        """Run one job to completion.

        After NodeFailed, the job is canceled at once. If the caller is canceled, the job gets a moment to
        finish, and is canceled only if it does not.

        Raises Refused if slots are open (a manual move is in progress) or belong to another job. Raises
        NodeFailed if a node rejects the job or does not answer.
        """
        self.starved = False
        try:
            await self.start()
            return await self.wait_for_end()
        except NodeFailed:
            with suppress(NodeFailed):  # if the job cannot be canceled, the next run finds it
                await self.cancel()
            raise
        except asyncio.CancelledError:
            with suppress(NodeFailed):
                grace_deadline = now() + _GRACE_SECONDS
                job = await self.wait_for_end(grace_deadline)
                if not job.ended:
                    await self.cancel()
                    cancel_deadline = now() + _CANCEL_SECONDS
                    await self.wait_for_end(cancel_deadline)
            raise

    @abstractmethod
    async def start(self) -> None:
        """Start the job, unless it is already running after a lost reply or a killed run."""

    @abstractmethod
    async def wait_for_end(self, end: float = inf) -> Job:
        """Wait until the job has finished on both nodes, or until `end` (loop time)."""

    @abstractmethod
    async def cancel(self) -> None:
        """Cancel this job if it is still running, without affecting other jobs."""

    async def ask_once(self, node: View, *commands: Command) -> list[Reply] | NodeFailed:
        """Return a node's replies. If the node does not answer, return the error so the caller can retry.

        Raises the error instead if the node's process has exited. Jobs exist only in memory, so they do not
        survive the process.
        """
        try:
            return await self.fleet.ask(node.name, *commands)
        except NodeFailed as failed:
            if any(problem.cause in Cause.NOT_LISTENING for problem in failed.problems):
                raise
            return failed

    async def ask(self, node: View, command: Command) -> Reply:
        """Query a node, retrying for a few seconds. Raises NodeFailed on an error reply or no reply."""
        [reply] = await self.ask_all(node, command)
        return reply

    async def ask_all(self, node: View, *commands: Command) -> list[Reply]:
        """Like `ask`, but send several commands in one request."""
        answer: list[Reply] | NodeFailed = []  # a placeholder until the first poll

        async def is_silent() -> bool:
            nonlocal answer  # this function's result only tells `poll_while` whether to keep waiting
            answer = await self.ask_once(node, *commands)
            return isinstance(answer, NodeFailed)

        await poll_while(is_silent, MAX_SILENT_SECONDS, _RETRY_SECONDS)
        if isinstance(answer, NodeFailed):
            raise answer
        raise_errors(node.name, *answer)
        return answer

    async def infer_outcome(self) -> Job:
        """Infer the outcome of a job that is no longer listed, by checking which node owns its slots now."""
        reply = await self.ask(self.target, CLUSTER_NODES)
        moved = lists_as_owner(read_peers(self.target.name, as_text(reply)), self.target, self.slots)
        # The fields that only a node's listing could provide stay empty.
        return Job(
            id="",
            node="",
            exports=True,
            slots="",
            source=self.source.id,
            target=self.target.id,
            state="",
            message="the job is no longer listed",
            ended=True,
            moved=moved,
        )

    def failure_problem(self, job: Job) -> Problem:
        """Return the problem for a job that moved nothing."""
        source = self.source.name
        target = self.target.name
        if self.starved:
            reason = "clients never stop writing to the keys being moved"
            hint = f"run 'CONFIG SET slot-migration-max-failover-repl-bytes 16mb' on {source}, "
            hint += "then rerun the same command. Afterward, set it back (the default is 0)"
        else:
            reason = (job.message or job.state).rstrip(".")
            hint = f"check the logs of {source} and {target}, then rerun the same command"
        message = f"{source} could not move {self.slots.phrase} to {target}: {reason}."
        return node_problem("move-failed", message, source, target, hint)

    def lost_writes_problem(self, job: Job) -> Problem:
        """Return the problem for a job that failed on the source after the target took over the slots."""
        source = self.source.name
        target = self.target.name
        message = f"{target} took over {self.slots.phrase} so late that {source} may still have accepted "
        message += f"writes to the moved keys. Any such writes are lost: {job.message}."
        hint = "check the load on both nodes and what clients wrote during those seconds, "
        hint += "then rerun the same command"
        return node_problem("writes-may-be-lost", message, source, target, hint, kind=Kind.KEYS_AT_RISK)
