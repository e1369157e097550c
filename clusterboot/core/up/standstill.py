"""Explains why an `up` run has not reached Ready yet, and decides whether waiting will help."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import LONG_PAUSE_SECONDS, Deadline
from clusterboot.base.wording import duration
from clusterboot.core.diagnosis.reasons import Findings
from clusterboot.core.diagnosis.verdict import UNRESPONSIVE, served_slots, served_suffix
from clusterboot.core.diagnosis.wait_times import seconds_to_confirm_all
from clusterboot.core.observe.investigate import INVESTIGATION_SECONDS, find_reasons
from clusterboot.core.observe.last_check import find_away
from clusterboot.core.plan.steps import Meet
from clusterboot.core.up.run import Run
from clusterboot.errors import Exit, OutOfTime, Problem, not_ready
from clusterboot.wire.ask import now

_MAX_REJECTIONS_SHOWN = 5
# Investigate the reasons after this many seconds without any change.
_IDLE_SECONDS = 2.0
# The wait before each further investigation grows by this factor. An investigation takes a second, and the
# run does nothing else in that time.
_BACKOFF_FACTOR = 1.5
_MAX_COOLDOWN_SECONDS = 10.0


async def not_ready_reasons(run: Run, seconds: float = INVESTIGATION_SECONDS) -> tuple[Problem, ...]:
    """Return every reason why the cluster is not Ready. The run must already have a verdict."""
    assert run.verdict is not None, "the first look ends with a verdict"
    if run.goal is None:  # replicas are taking over, and not all members agree yet
        answering = (name for name in run.views if name not in run.away)
        newly_away = await find_away(run.fleet, answering, seconds / 2)
        return (*newly_away, *run.away.values())
    findings = Findings(
        verdict=run.verdict, judge=run.goal.judge, views=run.views, causes=tuple(run.away.values())
    )
    sent_meets = [(done.step.node, done.step.peer) for done in run.actor.done if isinstance(done.step, Meet)]
    return await find_reasons(
        run.fleet,
        run.topology,
        findings,
        sent_meets,
        run.dialed,
        seconds=seconds,
        in_run=True,
        first_syncs=run.first_syncs,
    )


def out_of_time_error(run: Run, problems: Sequence[Problem]) -> OutOfTime:
    """Return the error for a run that stops for these reasons, at or before its deadline."""
    assert run.verdict is not None, "the first look ends with a verdict"
    ids = run.goal.judge.ids if run.goal is not None else {}
    away = [problem for problem in problems if problem.exit is Exit.NODE and problem.node in ids]
    away_names = {problem.node for problem in away}
    answering = run.views.only(run.views.keys() - away_names)
    unresponsive_by_id = {}
    for problem in away:
        if problem.node:  # always true, because the node is in `ids`
            unresponsive_by_id[ids[problem.node]] = problem.cause in UNRESPONSIVE
    served = served_slots(answering, run.verdict.nodes, away=unresponsive_by_id)
    served_text = served_suffix(served)
    all_problems = [*step_failures(run), *problems]
    reasons = list(dict.fromkeys(all_problems))  # without repeats, in order
    # `seconds_to_confirm_all` returns infinity if any reason may still clear on its own.
    permanent = seconds_to_confirm_all(reasons) < inf
    headline = headline_problem(run, served_text, permanent=permanent)
    return OutOfTime(headline, *reasons)


def headline_problem(run: Run, served_text: str = "", *, permanent: bool = False) -> Problem:
    """Return the headline problem of an unfinished run.

    `served_text` is the phrase from `served_suffix` that says which slots are served. `permanent` means that
    nothing will change until the user fixes the other problems.
    """
    if run.mesh_only:
        goal = "a full mesh"
    elif run.rebalance.unfinished:
        goal = "done"
    else:
        goal = "Ready"
    limit = duration(run.deadline.seconds)
    elapsed = duration(run.deadline.elapsed)
    served = "" if run.mesh_only else served_text
    if permanent and not run.deadline.expired:
        message = f"not {goal} after {elapsed}{served}. This will not clear on its own."
    elif run.deadline.bounded:
        message = f"not {goal} within {limit}{served}."
    else:
        message = f"no progress for {limit}: not {goal}{served}."
    if not permanent:
        hint = "rerun the same command to resume; use --timeout to allow more time"
    elif run.request.wait:  # also true for `roll`, which always waits and has no --wait
        hint = "fix the cause, then rerun the same command"
    else:
        hint = None  # the user should first follow the hints of the other problems
    return not_ready("out-of-time", message, hint=hint)


def step_failures(run: Run) -> list[Problem]:
    """Return the problems of unreachable nodes, and the first few rejections of steps that are still planned.

    Nodes that are loading or down are omitted, because `investigate.find_reasons` reports them.
    """
    planned = run.goal.plan.steps if run.goal is not None else ()
    rejections = [run.actor.rejections[step] for step in planned if step in run.actor.rejections]
    not_loading = [problem for problem in rejections if problem.cause is not Cause.LOADING]
    shown = [problem._replace(exit=Exit.NOT_READY) for problem in not_loading[:_MAX_REJECTIONS_SHOWN]]
    unreachable = run.actor.unreachable.values()
    not_down = [problem for problem in unreachable if problem.cause is not Cause.NOT_LISTENING]
    return not_down + shown


class Standstill:
    """Stops a run that no longer makes progress. Making a new plan does not count as progress."""

    def __init__(self, run: Run, handshake: float) -> None:
        """Start the clock. A lost MEET is resent after `handshake` seconds at the earliest."""
        self._run = run
        self._min_handshake_seconds = handshake
        self._idle_clock = Deadline(bounded=False, long_pause=LONG_PAUSE_SECONDS)
        # An investigation is due once the run has been idle for `_min_idle` seconds and any cooldown is over.
        # There is a cooldown only after an investigation has shown that a problem may still clear.
        self._min_idle = _IDLE_SECONDS
        self._cooldown_seconds = _IDLE_SECONDS
        self._cooldown_end = 0.0

    async def check(self, progress: tuple[float, ...]) -> None:
        """Raise OutOfTime once all remaining problems need the user to fix them.

        With --wait, this never raises OutOfTime, because the user may be fixing the cause. `progress` has
        numbers that grow as the run progresses.
        """
        self._idle_clock.note_progress(*progress)
        idle = self._idle_clock.idle_seconds
        progressed_recently = idle < _IDLE_SECONDS
        if progressed_recently:
            self._min_idle = _IDLE_SECONDS
        if self._run.request.wait:
            return
        if idle < self._min_idle or now() < self._cooldown_end:
            return
        problems = await not_ready_reasons(self._run)
        meet_retry = self._run.boost.handshake_seconds(self._min_handshake_seconds)
        all_problems = [*step_failures(self._run), *problems]
        give_up_after = seconds_to_confirm_all(all_problems, meet_retry)
        if idle >= give_up_after:
            raise out_of_time_error(self._run, problems)
        # It is too early to give up, so schedule the next investigation.
        self._min_idle = min(give_up_after, idle * _BACKOFF_FACTOR)
        may_still_clear = give_up_after == inf
        if may_still_clear:
            self._idle_clock.note_progress()  # restarts the idle time
            # Back off, so that the queries do not hold up a long sync.
            self._cooldown_seconds = min(self._cooldown_seconds * _BACKOFF_FACTOR, _MAX_COOLDOWN_SECONDS)
            self._cooldown_end = now() + self._cooldown_seconds
