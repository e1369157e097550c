"""Decides which problems are shown, and in what order. Pure.

This is the only module that hides or sorts problems by their code.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet

from clusterboot.base.command_lines import UP
from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import Exit, Kind, Problem, Urgency

# Warnings that are false while another run is active, because that run is still using the keys and settings
# that they report.
_MISLEADING = {"keys-unserved", "lowered-timers-found"}
# Warnings that describe the other run's unfinished work. They are still shown, because scripts may wait for
# them to clear.
_UNFINISHED = {
    "primary-without-slots",
    "shares-differ",
    "slots-moving",
    "slots-open",
    "failed-over",
    "failover-not-followed",
    "majority-at-risk",
    "mixed-versions",
    "primaries-differ",
    "replica-moved",
    "replicas-fewer",
    "retire-pending",
    "settings-differ",
}


def prioritize(problems: Iterable[Problem]) -> tuple[Problem, ...]:
    """Return the problems, most urgent first, omitting those that a more urgent problem hides.

    Advice that would come too early is changed:

    - While keys are in danger, only the problems about that danger give advice.
    - While a server is down, the other problems offer no commands to paste, except for `up`.
    - While there is a refusal, `up` does nothing. So a hint to run `up` says to correct the refusal first.
    """
    distinct_problems = dict.fromkeys(problems)  # unlike a set, this keeps their order
    by_rank = group_pairs((_rank(problem), problem) for problem in distinct_problems)
    shown: list[Problem] = []
    hides: set[object] = set()  # the `hides` of all more urgent problems, whether shown or hidden
    for rank in sorted(by_rank):
        shown += [problem for problem in by_rank[rank] if not _is_hidden(hides, problem)]
        for problem in by_rank[rank]:
            hides.update(problem.hides)
    top_rank = _rank(shown[0]) if shown else Urgency.WARNING
    has_unreachable_node = any(problem.exit is Exit.NODE for problem in shown)
    if has_unreachable_node:
        shown = [_without_release_advice(problem) for problem in shown]
    refused = any(_rank(problem) in (Urgency.CLONE, Urgency.REFUSAL) for problem in shown)
    return tuple(_defer_advice(top_rank, problem, refused=refused) for problem in shown)


def may_come_from_other_run(problem: Problem) -> bool:
    """Whether an active `up --rebalance` or `roll` could explain a problem."""
    is_error = problem.exit is not Exit.DONE
    return is_error or _is_hidden(_MISLEADING | _UNFINISHED, problem)


def beside_other_run(warnings: Iterable[Problem]) -> Iterator[Problem]:
    """Yield the warnings that are still true while another run is active.

    Warnings about that run's unfinished work lose their hints, because following a hint would interfere with
    the run.
    """
    # The caller adds its own "rebalance-running" warning, so drop any earlier one.
    dropped = _MISLEADING | {"rebalance-running"}
    for warning in warnings:
        if _is_hidden(dropped, warning):
            continue
        hides_advice = _is_hidden(_UNFINISHED, warning)
        yield warning.with_hint(None) if hides_advice else warning


def _is_hidden(hides: AbstractSet[object], problem: Problem) -> bool:
    """Whether `problem` is hidden by `hides`, which comes from the `hides` field of other problems."""
    # An entry in `hides` is a code, an exit status, or a (code, node) pair.
    ways_to_name = {problem.code, problem.exit, (problem.code, problem.node)}
    return not hides.isdisjoint(ways_to_name)


def _without_release_advice(problem: Problem) -> Problem:
    """Remove any advice to release held syncs, because an unreachable node may have newer data."""
    if problem.kind is not Kind.RELEASES_HOLD:
        return problem
    return problem.with_hint("keep full syncs on hold until each node answers or has been moved to 'retire'")


def _rank(problem: Problem) -> Urgency:
    is_warning = problem.exit is Exit.DONE  # a warning does not make the run fail
    return Urgency.WARNING if is_warning else problem.urgency


def _defer_advice(top_rank: Urgency, problem: Problem, *, refused: bool) -> Problem:
    """Return `problem` with its advice removed or postponed, if a more urgent problem must be fixed first.

    `top_rank` is the urgency of the most urgent problem. `refused` is true if any problem is a refusal.
    """
    harmless = _rank(problem) is Urgency.WARNING and not problem.commands
    may_endanger_keys = top_rank is Urgency.KEYS_IN_DANGER and not harmless
    has_commands_besides_up = any(command != UP for command in problem.commands)
    too_early = top_rank is Urgency.SERVER_STEP and has_commands_besides_up
    is_less_urgent = _rank(problem) is not top_rank
    if is_less_urgent and (may_endanger_keys or too_early):
        return problem.with_hint(None)
    if refused and problem.commands == (UP,):
        return problem._replace(server_steps="correct the problems above first")
    return problem
