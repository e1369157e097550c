"""How often a migration pauses writes, and what it says while its cutover has to wait."""

from __future__ import annotations

import pytest

from clusterboot.data.migrate.cutover_timing import Pauses, slow_round_problem
from clusterboot.data.migrate.postponing import Patience


def test_writes_are_paused_at_most_five_times_a_minute():
    pauses = Pauses()
    times = [0]
    for _ in range(11):
        pauses.record_end(times[-1])
        times.append(times[-1] + pauses.seconds_until_next(times[-1]))
    assert times == [0, 1, 2, 3, 4, 60, 61, 62, 63, 64, 120, 121]


@pytest.mark.parametrize(("run_seconds", "minutes"), [(0, 1), (500, 9), (20_000, 60)])
def test_it_tries_for_about_as_long_as_the_run_has_taken(run_seconds, minutes):
    assert Patience(run_seconds, now=100).ends_at == 100 + 60 * minutes


def test_an_obstacle_is_reported_once_with_advice_that_needs_no_new_run():
    patience = Patience(600, now=0)
    [warning] = patience.new_warnings([slow_round_problem(0.01, {b"a": 0.7}, 0.5)], now=0)
    assert (
        warning.message
        == "the cutover has to wait: the key 'a' keeps being rewritten, and copying it takes 0.7 s."
    )
    assert warning.advice == (
        "stop its writer until the cutover is done; "
        "clusterboot keeps following, and tries again for 10 minutes"
    )
    assert patience.new_warnings([slow_round_problem(0.01, {b"a": 0.8}, 0.5)], now=20) == []
