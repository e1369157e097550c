"""Turns missing ACL rules into warnings in a dry run, so that a read-only user still gets the plan. Pure.

A dry run still fails if a node denies a query that the plan depends on.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from clusterboot.base.acl_lines import AclLine, rules_line
from clusterboot.base.causes import Cause
from clusterboot.errors import Exit, Problem
from clusterboot.events import Warnings

ProblemFilter = Callable[[Sequence[Problem]], Sequence[Problem]]
"""Takes the problems that a check has found, and returns those that block the run."""

# This offers no ACL SETUSER line, because the dry run's user may be meant to stay read-only.
_HINT = "a dry run works without that. The real run's user needs this user's ACL rules, and also:"


def all_blocking(problems: Sequence[Problem]) -> Sequence[Problem]:
    """Return all problems, as in a real run."""
    return problems


def permission_filter(warnings: Warnings, *, dry_run: bool) -> ProblemFilter:
    """Return the filter for a run that has these `warnings`."""
    return partial(_warn_if_denied, warnings) if dry_run else all_blocking


def _warn_if_denied(warnings: Warnings, problems: Sequence[Problem]) -> Sequence[Problem]:
    """Add one warning per user, unless earlier warnings have all its rules. Return the other problems."""
    warned = {missing for warning in warnings for missing in _missing_rules(warning)}
    first_by_user: dict[str, Problem] = {}
    rules_by_user: dict[str, list[str]] = {}
    for problem in problems:
        for user, rule in _missing_rules(problem):
            if (user, rule) not in warned:
                warned.add((user, rule))
                first_by_user.setdefault(user, problem)
                rules_by_user.setdefault(user, []).append(rule)
    for user, problem in first_by_user.items():
        line = rules_line(user, rules_by_user[user])
        warnings.add([problem.with_hint(_HINT, extra_lines=(line,))._replace(exit=Exit.DONE)])
    return [problem for problem in problems if not _missing_rules(problem)]


def _missing_rules(problem: Problem) -> list[tuple[str, str]]:
    """Return (user, rule) for each ACL rule that a problem asks for."""
    if problem.cause is not Cause.NO_PERMISSION:
        return []
    lines = [line for line in problem.extra_lines if isinstance(line, AclLine)]
    return [(line.user, rule) for line in lines for rule in line.rules]
