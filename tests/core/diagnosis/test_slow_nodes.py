"""Which nodes are slow, and which get more samples: tables of times in milliseconds."""

from __future__ import annotations

import pytest

from clusterboot.core.diagnosis.slow_nodes import Timing, nodes_to_resample, slow_node_warnings
from clusterboot.errors import Exit


def took(*replies: float, look: float = 5, logged: bool = False, zone: str | None = None) -> Timing:
    return Timing(tuple(reply / 1000 for reply in replies), look / 1000, logged, zone)


def named(timings: list[Timing]) -> dict[str, Timing]:
    return dict(zip("abcdef", timings, strict=False))


FAST, SLOW, NEAR = took(0.3), took(200, 210, 190), took(0.3, zone="eu")
FAR = SLOW._replace(zone="us")
VERDICTS = {
    "no node answers": ([], ""),
    "always slow": ([SLOW, FAST, FAST], "a"),
    "blocked part of the time": ([took(*[0.3] * 50, 90, 120, 100), FAST, FAST], "a"),
    "two hiccups": ([took(900, 800, *[0.3] * 50), FAST, FAST], ""),
    "no time to confirm": ([took(900, 800), FAST, FAST], ""),
    "below the floor": ([took(49, 49, 49), FAST, FAST], ""),
    "at the floor": ([took(50, 50, 50), FAST, FAST], "a"),
    "below the ratio": ([SLOW, took(20), took(20)], ""),
    "all are slow": ([SLOW, SLOW, SLOW], ""),
    "one node": ([SLOW], ""),
    "two nodes": ([FAST, SLOW], "b"),
    "all primaries": ([SLOW, SLOW, SLOW, FAST, FAST, FAST], "abc"),
    "a far zone": ([FAR, FAR, NEAR, NEAR, NEAR], ""),
    "slow within a far zone": ([took(3000, 3000, 3000, zone="us"), FAR, NEAR, NEAR, NEAR], "a"),
    "alone in a far zone": ([FAR, NEAR, NEAR], ""),
    "alone in its zone, blocked at times": ([took(1, 90, 1, 90, 90, zone="us"), NEAR, NEAR], "a"),
    "alone in its zone, always blocked": ([FAR._replace(slow_command=True), NEAR, NEAR], "a"),
}
SUSPECTS = {
    "healthy": ([FAST, took(30), FAST], ""),
    "a late reply": ([took(60), FAST, FAST], "a"),
    "a slow command": ([FAST, took(0.3, logged=True), FAST], "b"),
    "it held up the look": ([FAST, FAST, took(0.3, look=100)], "c"),
    "all looks took long": ([took(0.3, look=look) for look in (200, 400, 900)], ""),
    "distance explains the look": ([took(30, look=210), FAST, FAST], ""),
    "a far zone": ([took(200, look=1400, zone="us"), NEAR, NEAR], ""),
    "nothing to compare with": ([took(200, logged=True)], ""),
}


@pytest.mark.parametrize("case", VERDICTS)
def test_a_node_is_slow_if_several_replies_are_far_later_than_usual(case: str) -> None:
    timings, slow = VERDICTS[case]
    assert [warning.node for warning in slow_node_warnings(named(timings))] == [*slow]


@pytest.mark.parametrize("case", SUSPECTS)
def test_only_suspects_get_more_samples(case: str) -> None:
    timings, expected = SUSPECTS[case]
    assert [*nodes_to_resample(named(timings))] == [*expected]


def test_of_many_suspects_the_slowest_are_sampled() -> None:
    timings = {f"n{index}": took(index, logged=True) for index in range(40)}
    assert [*nodes_to_resample(timings)] == [f"n{index}" for index in range(39, 23, -1)]


def test_the_warning_has_both_times_and_the_next_command() -> None:
    [warning] = slow_node_warnings(named([SLOW, FAST]))
    assert (warning.code, warning.exit) == ("node-slow", Exit.DONE)
    assert warning.message == "a answers much more slowly than the other nodes: 190 ms instead of 0.3 ms."
    assert warning.hint == "check for slow commands with 'clusterboot call TOPOLOGY --node a -- SLOWLOG GET'"
