"""The shared state and the timeout of a `backup` or `restore` run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import duration
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.last_check import find_away
from clusterboot.core.observe.look import waiting_note
from clusterboot.core.safety.absent_nodes import with_status_first_hint
from clusterboot.data.scan_gate import ScanGate
from clusterboot.data.selection import ALL_KEYS, Selection
from clusterboot.errors import Exit, NodeFailed, OutOfTime, Problem, not_ready
from clusterboot.events import Note, Phase, PhaseName, Reporter, Warnings
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker
from clusterboot.wire.pauses import call_after_pauses


class Session:
    """The connections to a cluster, the warnings so far, and the latest views of its nodes.

    If the run times out, the message quotes `waiting`, which says what the run is waiting for. If `waiting`
    is empty, the message quotes the more general `activity`.

    `sources` has the sessions of the live servers or clusters that the run reads.
    """

    def __init__(
        self,
        topology: Topology,
        fleet: Asker,
        report: Reporter,
        deadline: Deadline,
        selection: Selection = ALL_KEYS,
    ) -> None:
        self.selection = selection
        self.topology = topology
        self.fleet = fleet
        self.report = report
        self.deadline = deadline
        self.warnings = Warnings(report)
        self.views = Views()
        self.activity = "checking the nodes"
        self.waiting = ""  # empty while the run waits for nothing in particular
        self.sources: list[Session] = []
        self.scan_gate = ScanGate()

    def begin_phase(self, phase: PhaseName, detail: str, activity: str) -> None:
        """Begin a phase, which counts as progress."""
        self.report(Phase(phase, detail))
        self.activity = activity
        self.deadline.note_progress()

    def warn(self, problems: Iterable[Problem]) -> None:
        """Report each warning once."""
        self.warnings.add(problems)

    def reword(self, problem: Problem) -> Problem:
        """Return the problem. If starting its stopped node could lose keys, advise `status` instead."""
        if problem.source:  # a source's session has already reworded it
            return problem
        return with_status_first_hint(problem, self.views, writes_keys=True)

    def adapted(self, problem: Problem) -> Problem:
        """Return the problem with advice that fits this kind of target. The usual advice is for a cluster."""
        return problem

    async def away_problems(self) -> list[Problem]:
        """Return the problems of the nodes that do not answer."""
        problems = await find_away(self.fleet, self.topology.names)
        return [self.reword(problem) for problem in problems]

    @asynccontextmanager
    async def waiting_out(self, causes: Cause) -> AsyncIterator[None]:
        """Wait out these kinds of trouble during the block, in this session and in its `sources`."""

        def show(problems: Mapping[str, Problem]) -> None:
            self.report(waiting_note(problems) if problems else Note(""))

        with ExitStack() as stack:
            for session in (self, *self.sources):
                stack.enter_context(session.fleet.outages.waiting_out(causes, show))
            yield

    @asynccontextmanager
    async def running(self, *others: Session, has_own_nodes: bool = True) -> AsyncIterator[None]:
        """Raise OutOfTime at the deadline, and pass the problems of a NodeFailed through `reword`.

        OutOfTime also names the nodes that do not answer, in this session and in the `others`. If all nodes
        of this session also belong to the `others`, pass `has_own_nodes=False`. No node is then named twice.
        """
        try:
            with call_after_pauses(self.deadline.exclude_pause):
                async with self.deadline.enforced():
                    yield
        except NodeFailed as failed:
            raise NodeFailed(*map(self.reword, failed.problems)) from failed
        except TimeoutError:
            limit = duration(self.deadline.seconds)
            reason = f"not finished within {limit}" if self.deadline.bounded else f"no progress for {limit}"
            asked = (self, *others) if has_own_nodes else others
            away_by_session = await asyncio.gather(*(session.away_problems() for session in asked))
            unanswered = self.fleet.outages.unanswered
            if unanswered and not self.deadline.bounded and not any(away_by_session):
                # Nothing has moved for long, yet all nodes answer. So only those connections are dead.
                raise NodeFailed(*unanswered.values()) from None
            message = f"{reason}: stopped while {self.waiting or self.activity}."
            hint = "use --timeout to set a longer limit for the whole run"
            problems = [not_ready("out-of-time", message, hint=hint)]
            # Give these problems the timeout's exit status. Their own status would outrank it.
            for away in away_by_session:
                problems += [problem._replace(exit=Exit.NOT_READY) for problem in away]
            raise OutOfTime(*problems) from None


@asynccontextmanager
async def task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Yield a task group. The first error cancels the block and the other tasks, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from None


@asynccontextmanager
async def running_alongside(*jobs: Coroutine[object, object, None]) -> AsyncIterator[None]:
    """Run jobs until the block ends. An error in any of them cancels the block, and is raised."""
    async with task_group() as group:
        tasks = [group.create_task(job) for job in jobs]
        yield
        for task in tasks:
            task.cancel()


async def run_all(jobs: Iterable[Coroutine[object, object, None]]) -> None:
    """Run jobs concurrently. The first error cancels the other jobs and is raised."""
    async with task_group() as group:
        for job in jobs:
            group.create_task(job)
