"""Explains why an `up` run has not reached Ready yet, and decides whether waiting will help."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import duration
from clusterboot.diagnosis.lasting import all_stay_after
from clusterboot.diagnosis.reasons import Findings
from clusterboot.diagnosis.verdict import DEAF, answers, served_slots
from clusterboot.errors import Cause, Exit, OutOfTime, Problem, not_ready
from clusterboot.forming.run import Run
from clusterboot.observe.investigate import SECONDS, find_away, why
from clusterboot.observe.watch import GAP
from clusterboot.plan.steps import Meet
from clusterboot.wire.ask import now

_MAX_REFUSALS_SHOWN = 5
# Investigate the reasons after _QUIET_SECONDS without any change. Each later wait is _LONGER times as long,
# because an investigation takes a second, during which the run does nothing else.
_QUIET_SECONDS, _LONGER = 2.0, 1.5
_MAX_BETWEEN = 10.0


async def reasons(run: Run, seconds: float = SECONDS) -> tuple[Problem, ...]:
    """Return every reason why the cluster is not Ready. The run must already have a verdict."""
    assert run.verdict is not None, "the first look ends with a verdict"
    if run.goal is None:  # replicas are taking over, and not all members agree yet
        answering = (name for name in run.views if name not in run.away)
        return (*await find_away(run.fleet, answering, seconds / 2), *run.away.values())
    findings = Findings(run.verdict, run.goal.judge, run.views, tuple(run.away.values()))
    met = [(done.step.node, done.step.peer) for done in run.actor.done if isinstance(done.step, Meet)]
    return await why(run.fleet, run.topology, findings, met, run.handshakes, seconds=seconds, in_run=True)


def out_of_time(run: Run, problems: Sequence[Problem]) -> OutOfTime:
    """Return the error for a run that stops for these reasons, at or before its deadline."""
    assert run.verdict is not None, "the first look ends with a verdict"
    ids = run.goal.judge.ids if run.goal is not None else {}
    away = [problem for problem in problems if problem.exit is Exit.NODE and problem.node in ids]
    here = run.views.only(run.views.keys() - {problem.node for problem in away})
    deaf = {ids[problem.node]: problem.cause in DEAF for problem in away if problem.node}
    clients = answers(served_slots(here, run.verdict.nodes, deaf))
    everything = dict.fromkeys((*failed_steps(run), *problems))
    return OutOfTime(late(run, clients, lasts=all_stay_after(everything) < inf), *everything)


def late(run: Run, clients: str = "", *, lasts: bool = False) -> Problem:
    """Return the headline problem of an unfinished run.

    `clients` is the phrase from `answers` that says which slots are served. `lasts` means that nothing will
    change until the user fixes the other problems.
    """
    goal = "a full mesh" if run.mesh_only else "done" if run.rebalance.unfinished else "Ready"
    limit = duration(run.deadline.seconds)
    also = "" if run.mesh_only else clients
    message = f"no progress for {limit}: not {goal}{also}."
    if lasts and not run.deadline.over:
        message = f"not {goal} after {duration(run.deadline.spent)}{also}. This will not clear on its own."
    elif run.deadline.bounded:
        message = f"not {goal} within {limit}{also}."
    hint = "rerun the same command to resume; use --timeout to allow more time"
    if lasts and run.request.wait:  # as in `roll`, which always waits and has no --wait
        hint = "fix the cause, then rerun the same command"
    elif lasts:
        hint = "fix the cause first, or add --wait 300 to keep clusterboot running while you fix it"
    return not_ready("out-of-time", message, hint=hint)


def failed_steps(run: Run) -> list[Problem]:
    """Return the failures of steps that are still planned.

    Nodes that are loading or down are omitted, because `investigate.why` reports them.
    """
    planned = run.goal.plan.steps if run.goal is not None else ()
    refusals = [run.actor.refusals[step] for step in planned if step in run.actor.refusals]
    shown = [problem for problem in refusals if problem.cause is not Cause.LOADING][:_MAX_REFUSALS_SHOWN]
    down = Cause.NOT_LISTENING
    failures = [problem for problem in run.actor.failures.values() if problem.cause is not down]
    return [*failures, *(problem._replace(exit=Exit.NOT_READY) for problem in shown)]


class Standstill:
    """Stops a run that no longer makes progress, however often it has replanned."""

    def __init__(self, run: Run, handshake: float) -> None:
        """Start the clock. A lost MEET is resent after `handshake` seconds at the earliest."""
        self._run = run
        self._handshake = handshake
        self._deadline = Deadline(bounded=False, gap=GAP)
        self._ask_after = _QUIET_SECONDS
        self._pause, self._ask_from = _QUIET_SECONDS, 0.0

    async def check(self, reached: tuple[float, ...]) -> None:
        """Raise OutOfTime once all remaining problems need the user to fix them.

        `reached` has numbers that grow as the run progresses. With --wait the run continues, because the user
        may be fixing the cause.
        """
        self._deadline.progress(*reached)
        quiet = self._deadline.idle
        if quiet < _QUIET_SECONDS:
            self._ask_after = _QUIET_SECONDS
        if self._run.request.wait or quiet < self._ask_after or now() < self._ask_from:
            return
        problems = await reasons(self._run)
        handshake = self._run.boost.handshake_seconds(self._handshake)
        certain = all_stay_after((*failed_steps(self._run), *problems), handshake)
        if quiet >= certain:
            raise out_of_time(self._run, problems)
        self._ask_after = min(certain, quiet * _LONGER)
        if certain == inf:
            self._deadline.progress()
            # Back off, so that the queries do not hold up a long sync.
            self._pause = min(self._pause * _LONGER, _MAX_BETWEEN)
            self._ask_from = now() + self._pause
