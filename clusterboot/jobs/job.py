"""A job that moves slots atomically (Redis calls it a task), and one window of slots that it moves."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import ClassVar, NamedTuple

from clusterboot.errors import Cause, Kind, NodeFailed, Problem, node_problem, refusal
from clusterboot.nodes.parsing import parse_nodes
from clusterboot.nodes.views import View, number
from clusterboot.plan.copy_pace import first_with
from clusterboot.slots import NONE, Slots
from clusterboot.wire.ask import CLUSTER_NODES, Asker, now, text, until
from clusterboot.wire.replies import Command, Reply, items, raise_errors

# Seconds without an answer of a node after which a job is given up; and between two requests for one.
SILENT, _BACK_OFF = 10.0, 0.1
# After Ctrl-C: seconds for the job to end by itself, and for its end once it is cancelled.
_GRACE, _CANCELLED_GRACE = 2.0, 3.0


class Job(NamedTuple):
    """A job that runs or has ended, as `node` lists it, which is one of its two ends.

    `source` and `target` are ids. `stuck`: it waits for what may never come. `paused` is for how many seconds
    the source kept writes waiting, as far as that is known, `retries` how often a server restarted it.
    """

    id: str
    node: str
    exports: bool
    slots: str
    source: str
    target: str
    state: str
    message: str = ""
    ended: bool = False
    moved: bool = False
    stuck: bool = False
    paused: float = 0.0
    retries: int = 0


def entries(reply: Reply) -> Iterator[Mapping[str, str]]:
    """Yield the fields of each job in a reply; a missing field is empty."""
    for entry in items(reply):
        fields = [str(word).strip() for word in items(entry)]
        yield defaultdict(str, zip(fields[::2], fields[1::2], strict=False))


def shown(ranges: str) -> str:
    """Return the slots of a job, which a server lists as "0-5 7-7", for a sentence."""
    try:
        return Slots.parse(ranges.replace(" ", ",")).short
    except ValueError:
        return ranges


def unanswered(failed: NodeFailed) -> NodeFailed:
    """Return the error of a node that may still answer; raises the error of a node whose process has ended.

    Its jobs have ended with it: they are in memory only.
    """
    if any(problem.cause in Cause.NOT_LISTENING for problem in failed.problems):
        raise failed
    return failed


def slots_moving(node: str, what: str, hint: str = "let that end first") -> Problem:
    """Return the refusal for slots that are being moved already; `what` names them, or is its reply."""
    message = f"{node} has slots that are being moved already: {what}"
    return refusal("slots-moving", message, node, hint=f"{hint}, then run the same command again")


def key_bytes(source: View) -> int:
    """Return how many bytes a key of `source` has on average, at least 100."""
    return max(100, number(source.info.get("used_memory_dataset", "")) // max(source.keys, 1))


def job_seconds(blocked: float) -> float:
    """Return how long a job should take, if even the smallest job blocks its source for `blocked` seconds.

    That is as long as a run that is cancelled waits for it, or longer where the forks of a large source would
    take more than a twentieth of the time.
    """
    return min(10.0, max(_GRACE, 20 * blocked))


class JobPace(ABC):
    """How many `slots` and `keys` a job may have.

    `alone`: whether a target takes slots from one source at a time. `rest`: seconds before the next job.
    """

    slots: int
    keys: int
    alone: ClassVar[bool]
    rest = 0.0

    def cut(self, left: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return the first of the slots `left`, as many as one job may have, at least one.

        That does not depend on how many slots the target has `served` so far, as it does by copy.
        """
        return first_with(left[: self.slots], keys, self.keys)

    @abstractmethod
    def learn(self, slots: int, keys: int, paused: float, seconds: float) -> None:
        """Take into account that a job took `seconds`, and paused its source for `paused` seconds."""

    def tried_first(self, target: str, slots: Slots, keys: Mapping[int, int]) -> Slots:
        """Return those of `slots` that have to go to `target` in a job of their own before the others.

        `keys` is the number of keys by slot, where there are any.
        """
        return NONE

    def starved(self, slots: int) -> None:  # noqa: B027  # only Valkey waits for such a moment
        """Take into account that a job with `slots` found no moment in which nothing was written to them."""


class Window(ABC):
    """One window of slots, from `source`, which serves them, to `target`, and the job that moves it.

    `starved`: the job found no moment in which nothing was written to its slots.
    """

    def __init__(self, fleet: Asker, source: View, target: View, slots: Slots) -> None:
        """Take a window whose slots nobody else moves."""
        self.fleet = fleet
        self.source = source
        self.target = target
        self.slots = slots
        self.starved = False

    async def run(self) -> Job:
        """Run one job to its end; if this is cancelled or fails, the job is cancelled unless it ends soon.

        Raises Refused when slots are open (somebody moves some by hand) or are in another job, NodeFailed
        when a node refuses the job or does not answer.
        """
        self.starved = False
        try:
            await self.start()
            return await self.follow()
        except NodeFailed:
            with suppress(NodeFailed):  # the next run finds the job
                await self.cancel()
            raise
        except asyncio.CancelledError:
            with suppress(NodeFailed):
                if not (await self.follow(now() + _GRACE)).ended:
                    await self.cancel()
                    await self.follow(now() + _CANCELLED_GRACE)
            raise

    @abstractmethod
    async def start(self) -> None:
        """Start the job, unless it runs already: a reply was lost, or a run was killed."""

    @abstractmethod
    async def follow(self, end: float = inf) -> Job:
        """Wait until the job has ended on both ends, or till `end` (loop time)."""

    @abstractmethod
    async def cancel(self) -> None:
        """End the job, if it has not ended, and no other one."""

    async def ask(self, node: View, command: Command) -> Reply:
        """Ask a node, for some seconds while it does not answer; NodeFailed then, or if it refuses."""
        [reply] = await self.ask_all(node, command)
        return reply

    async def ask_all(self, node: View, *commands: Command) -> list[Reply]:
        """Do as `ask`, with several commands in one request."""
        replies: list[Reply] = []

        async def silent() -> NodeFailed | None:
            nonlocal replies
            try:
                replies = await self.fleet.ask(node.name, *commands)
            except NodeFailed as failed:
                return unanswered(failed)
            return None

        if failed := await until(silent, SILENT, _BACK_OFF):
            raise failed
        raise_errors(node.name, *replies)
        return replies

    async def by_owner(self) -> Job:
        """Return how a job ended that is not listed any more, by which node serves the slots now."""
        peers = parse_nodes(text(await self.ask(self.target, CLUSTER_NODES)))
        moved = any(peer.id == self.target.id and not self.slots - peer.slots for peer in peers)
        ends = self.source.id, self.target.id
        return Job("", "", True, "", *ends, "", "the job is not listed any more", ended=True, moved=moved)

    def why_failed(self, job: Job) -> Problem:
        """Return the problem of a job that has moved nothing."""
        source, target, reason = self.source.name, self.target.name, (job.message or job.state).rstrip(".")
        hint = f"look at the logs of {source} and {target}, then run the same command again"
        if self.starved:
            reason = "clients write to them without a pause"
            hint = f"on {source}, run 'CONFIG SET slot-migration-max-failover-repl-bytes 16mb' first"
        message = f"{source} could not move {self.slots.named} to {target}: {reason}."
        return node_problem("move-failed", message, source, target, hint)

    def lost_writes(self, job: Job) -> Problem:
        """Return the problem of a job that failed at the source, after the target took the slots."""
        source, target = self.source.name, self.target.name
        message = f"{target} took {self.slots.named} over so late that {source} may have accepted writes to "
        message += f"them meanwhile, which are lost: {job.message}."
        hint = "check what clients wrote in these seconds, and the load of both nodes; then run the command "
        hint += "again"
        return node_problem("writes-may-be-lost", message, source, target, hint, kind=Kind.KEYS_AT_RISK)
