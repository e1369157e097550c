"""Which problems are shown, and in which order: the only module that decides this by their codes. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.command_lines import UP
from clusterboot.errors import Exit, Problem, Urgency

_FIRST = "correct what is named above first"


def in_order(problems: Iterable[Problem]) -> tuple[Problem, ...]:
    """Return the problems, the most urgent first, without those that a more urgent one replaces.

    While keys are in danger, only the problems about that say what to do. While something is refused, `up`
    does nothing: a hint to run it says to correct that first.
    """
    ranked = sorted(dict.fromkeys(problems), key=_rank)

    def replaced(problem: Problem) -> bool:
        names = problem.code, problem.exit, (problem.code, problem.node), (problem.code, problem.peer)
        return any(_rank(other) < _rank(problem) and not other.replaces.isdisjoint(names) for other in ranked)

    shown = [problem for problem in ranked if not replaced(problem)]
    ranks = {_rank(problem) for problem in shown}
    if Urgency.KEYS_IN_DANGER in ranks:
        return tuple(map(_without_advice, shown))
    if Urgency.REFUSAL in ranks or Urgency.CLONE in ranks:
        shown = [
            problem._replace(unless=_FIRST) if problem.commands == (UP,) else problem for problem in shown
        ]
    return tuple(shown)


def _rank(problem: Problem) -> Urgency:
    return Urgency.WARNING if problem.exit is Exit.DONE else problem.urgency


def _without_advice(problem: Problem) -> Problem:
    if _rank(problem) in (Urgency.KEYS_IN_DANGER, Urgency.WARNING):
        return problem
    return problem.with_hint(None)
