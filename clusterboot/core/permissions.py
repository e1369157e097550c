"""Turns missing ACL rules into warnings in a dry run, so that a read-only user still gets the plan. Pure.

A dry run still fails if a node denies a query that the plan depends on.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from clusterboot.base.causes import Cause
from clusterboot.errors import Exit, Problem
from clusterboot.events import Warnings

Excuse = Callable[[Sequence[Problem]], Sequence[Problem]]
"""Takes the problems that a check has found, and returns those that stop the run."""

_HINT = "the real run needs these rules. If it uses this user too, run this as an administrator on each node:"


def excuse_nothing(problems: Sequence[Problem]) -> Sequence[Problem]:
    """Return all problems, as a real run does."""
    return problems


def excuse_for(warnings: Warnings, *, dry_run: bool) -> Excuse:
    """Return the `Excuse` for a run that has these `warnings`."""
    return partial(_warn_if_denied, warnings) if dry_run else excuse_nothing


def _warn_if_denied(warnings: Warnings, problems: Sequence[Problem]) -> Sequence[Problem]:
    """Add one warning per user, unless earlier warnings have all its rules. Return the other problems."""
    warned = {grant for warning in warnings for grant in _grants(warning)}
    first_by_user: dict[str, Problem] = {}
    rules_by_user: dict[str, list[str]] = {}
    for problem in problems:
        for user, rule in _grants(problem):
            if (user, rule) not in warned:
                warned.add((user, rule))
                first_by_user.setdefault(user, problem)
                rules_by_user.setdefault(user, []).append(rule)
    for user, problem in first_by_user.items():
        line = " ".join(("ACL SETUSER", user, *rules_by_user[user]))
        warnings.add([problem.with_hint(_HINT, extra_lines=(line,))._replace(exit=Exit.DONE)])
    return [problem for problem in problems if not _grants(problem)]


def _grants(problem: Problem) -> list[tuple[str, str]]:
    """Return (user, rule) for each ACL rule that a problem asks for."""
    if problem.cause is not Cause.NO_PERMISSION or not problem.extra_lines:
        return []
    # Neither a user's name nor a rule can contain a space.
    user, *rules = problem.extra_lines[0].removeprefix("ACL SETUSER ").split(" ")
    return [(user, rule) for rule in rules]
