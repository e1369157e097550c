"""Which problems may be temporary, and how many seconds it takes to be sure that the rest persist."""

from __future__ import annotations

from functools import partial
from math import inf

import pytest

from clusterboot.core.diagnosis.wait_times import seconds_to_confirm_all, seconds_to_confirm_any
from clusterboot.errors import Lasting, not_ready, refusal

PASSES, MAY_PASS, FOR_UP, LIKELY_PERMANENT, SETTING, _BY_DESIGN, COSTS_KEYS = Lasting
reason = partial(not_ready, "x", "a: no.")


@pytest.mark.parametrize(
    ("reasons", "up", "status"),
    [
        ([SETTING], 2, 2),
        ([LIKELY_PERMANENT], 11, 10),
        ([SETTING, LIKELY_PERMANENT], 11, 2),
        # A sync finishes eventually, and `up` waits for it even if there are other problems.
        ([SETTING, MAY_PASS], inf, 2),
        ([MAY_PASS], inf, inf),
        # `up` corrects this, and `status` may be waiting for another program to do so.
        ([FOR_UP], inf, inf),
        ([FOR_UP, SETTING], inf, 2),
        ([COSTS_KEYS], 0, 0),
        ([], inf, inf),
    ],
)
def test_up_waits_while_any_reason_may_pass_and_status_until_one_stays(
    reasons: list[Lasting], up: float, status: float
) -> None:
    problems = [reason(lasting=lasting) for lasting in reasons]
    assert seconds_to_confirm_all(problems, meet_retry=1.0) == up
    assert seconds_to_confirm_any(problems) == status


def test_a_sync_may_end() -> None:
    sync = reason(lasting=PASSES)
    assert seconds_to_confirm_all([sync]) == seconds_to_confirm_any([sync]) == inf


def test_what_up_refuses_does_not_pass() -> None:
    assert seconds_to_confirm_any([refusal("stranger", "a lists x.")]) == 2
