"""Turns the refusals that the operator has overruled with --accept into warnings. Pure.

Only a `Risk` that names its cost can be accepted. All other refusals never come here.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import Problem, warning
from clusterboot.events import Reporter, Warnings


class Risk(NamedTuple):
    """A problem that stops a run, whose hint gives the repair.

    `cost` completes "if you accept that …". Without it, the run could not end with a working cluster, so the
    problem cannot be accepted. `user` is the ACL user that the problem is about, if any.
    """

    problem: Problem
    cost: str = ""
    user: str = ""


class Acceptance:
    """The codes that the operator has accepted for one command, and the `warnings` that they have become.

    A user that a restart has dropped is missing from then on. So `user-lost` also covers `user-missing` for
    the `lost_users`, and on the nodes with `unseen_restarts`, which an earlier run has restarted.
    """

    def __init__(self, codes: frozenset[str] = frozenset(), report: Reporter = lambda event: None) -> None:
        self.codes = codes
        self._warned: set[tuple[str, str | None, str]] = set()
        self.warnings = Warnings(report)
        self.lost_users: set[str] = set()
        self.unseen_restarts: frozenset[str] = frozenset()

    def refusals(self, risks: Iterable[Risk]) -> list[Problem]:
        """Warn of the accepted `risks`, and return the problems of the others. Each fault is named once."""
        by_fault = group_pairs(((risk.problem.code, risk.problem.node, risk.user), risk) for risk in risks)
        problems = []
        for alike in by_fault.values():
            risk = next((risk for risk in alike if not risk.cost), alike[0])  # one step may do more harm
            if not risk.cost:
                problems.append(risk.problem)
            elif code := self._accepted_as(risk):
                self._warn(risk, code)
            else:
                problems.append(_with_offer(risk))
        return problems

    def _accepted_as(self, risk: Risk) -> str | None:
        problem = risk.problem
        was_lost = risk.user in self.lost_users or problem.node in self.unseen_restarts
        if problem.code == "user-missing" and was_lost and "user-lost" in self.codes:
            return "user-lost"
        return problem.code if problem.code in self.codes else None

    def _warn(self, risk: Risk, code: str) -> None:
        # A run finds the same fault at several steps, in other words or with other figures.
        problem = risk.problem
        fault = (code, problem.node, risk.user)
        if fault not in self._warned:
            self._warned.add(fault)
            hint = f"you have accepted that {risk.cost}"
            self.warnings.add([warning(problem.code, problem.message, problem.node, problem.peer, hint)])


def _with_offer(risk: Risk) -> Problem:
    # The option is left out of `commands`, because scripts run those without asking anybody.
    offer = f"or, if you accept that {risk.cost}, add '--accept {risk.problem.code}' before any '--'"
    return risk.problem.with_remarks(offer)
