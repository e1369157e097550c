"""--accept turns the refusals with that code into warnings, and no others."""

from __future__ import annotations

import pytest

from clusterboot.core.acceptance import Acceptance, Risk
from clusterboot.errors import Exit, UsageError, refusal
from clusterboot.runner.accepted_codes import ACCEPTABLE_CODES, checked_codes


def risk(code, cost="keys are lost", user="", node="b", message="b is unfit."):
    return Risk(refusal(code, message, node, "a", hint="repair it"), cost, user)


def test_a_refusal_gives_the_repair_then_the_cost_and_the_option():
    [problem] = Acceptance().refusals([risk("user-open")])
    offer = "or, if you accept that keys are lost, add '--accept user-open' before any '--'"
    assert (problem.advice, problem.commands, problem.exit) == (f"repair it; {offer}", (), Exit.REFUSED)


@pytest.mark.parametrize("code", ACCEPTABLE_CODES)
def test_each_code_covers_only_its_own_fault(code):
    acceptance = Acceptance(frozenset([code]))
    refused = acceptance.refusals(map(risk, ACCEPTABLE_CODES))
    assert {problem.code for problem in refused} == set(ACCEPTABLE_CODES) - {code}
    [warning] = acceptance.warnings
    assert (warning.code, warning.message, warning.node, warning.peer) == (code, "b is unfit.", "b", "a")
    assert (warning.exit, warning.advice) == (Exit.DONE, "you have accepted that keys are lost")


def test_a_risk_without_a_cost_is_neither_accepted_nor_offered():
    acceptance = Acceptance(frozenset(ACCEPTABLE_CODES))
    fatal = risk("too-little-memory", cost="")
    assert (acceptance.refusals([fatal]), list(acceptance.warnings)) == ([fatal.problem], [])


def test_a_fault_cannot_be_accepted_if_any_step_makes_it_fatal():
    acceptance = Acceptance(frozenset(["user-open"]))
    fatal = risk("user-open", cost="", message="a failover")
    assert acceptance.refusals([risk("user-open"), fatal, risk("user-open")]) == [fatal.problem]
    assert list(acceptance.warnings) == []


def test_each_fault_is_reported_once_in_whatever_words():
    events = []
    acceptance = Acceptance(frozenset(["user-open"]), events.append)
    for user, node, message in ("xb1", "xb2", "yb3", "xc4"):
        acceptance.refusals([risk("user-open", user=user, node=node, message=message)])
    assert [event.problem.message for event in events] == ["1", "3", "4"]


@pytest.mark.parametrize(
    ("user", "node", "is_covered"), [("lost", "b", True), ("other", "b", False), ("other", "unseen", True)]
)
def test_a_lost_user_is_missing_from_then_on(user, node, is_covered):
    for code, expected in (("user-lost", is_covered), ("user-open", False)):
        acceptance = Acceptance(frozenset([code]))
        acceptance.lost_users.add("lost")
        acceptance.unseen_restarts = frozenset(["unseen"])
        assert (acceptance.refusals([risk("user-missing", user=user, node=node)]) == []) == expected
        assert acceptance.refusals([risk("weaker-after-restart", user=user, node=node)])


@pytest.mark.parametrize("code", ["separate-clusters", "all", "", "user-open,user-lost"])
def test_any_other_code_is_a_usage_error_that_lists_the_codes(code):
    with pytest.raises(UsageError, match=f"'{code}' is not a code for --accept") as error:
        checked_codes(["user-open", code])
    assert all(known in error.value.problems[0].hint for known in ACCEPTABLE_CODES)
