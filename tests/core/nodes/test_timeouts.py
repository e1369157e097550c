"""The high timeout for many or busy nodes."""

from __future__ import annotations

import pytest

from clusterboot.core.nodes import timeouts
from clusterboot.core.nodes.borrowed import is_boost_timeout


def test_the_high_timeout_grows_with_the_number_of_pairs() -> None:
    by_count = {80: 937, 81: 14_037, 200: 14_037, 300: 30_037, 400: 53_037, 2000: 60_037}
    assert {count: timeouts.first_timeout(count) for count in by_count} == by_count


def test_only_a_few_nodes_without_clients_and_without_tls_get_the_shortest_timeout():
    assert timeouts.first_timeout(16, no_clients=True) == 137
    assert timeouts.first_timeout(17, no_clients=True) == timeouts.first_timeout(17)
    assert timeouts.first_timeout(3, 0.01, no_clients=True) == timeouts.first_timeout(3, 0.01)


@pytest.mark.parametrize(
    ("nodes", "link_seconds", "timeout", "is_high"),
    [
        (3, 0.01, 337, False),
        (6, 0.016, 337, False),
        (8, 0.016, 437, False),
        (6, 0.1, 3_037, True),
        (12, 0.01, 1_337, True),
        (30, 0.016, 41_037, True),
        (60, 0.03, 60_037, True),
        (81, 0.01, 60_037, True),
    ],
)
def test_with_tls_the_timeout_covers_the_measured_cost_of_all_links(
    nodes: int, link_seconds: float, timeout: int, is_high: bool
) -> None:
    assert timeouts.first_timeout(nodes, link_seconds) == timeout
    assert timeouts.is_high(timeout) == is_high
    assert is_boost_timeout(str(timeout))


@pytest.mark.parametrize(
    ("timeout", "seconds", "raised"),
    [
        (337, 1.0, None),  # a handshake lasts a second, whatever the timeout
        (337, 1.1, 14_037),
        (14_037, 7.0, None),
        (14_037, 7.1, 56_037),
        (56_037, 30.0, 60_037),
    ],
)
def test_a_timeout_is_raised_once_answers_take_half_of_it(
    timeout: int, seconds: float, raised: int | None
) -> None:
    assert timeouts.raised_timeout(timeout, seconds) == raised
    assert raised is None or is_boost_timeout(str(raised)), (
        "or it would count as the user's, and never be restored"
    )


@pytest.mark.parametrize(("round_trip", "timeout"), [(0.0, 37), (0.2, 1_037), (0.21, 1_137), (0.5, 2_537)])
def test_the_timeout_for_a_distance_is_at_least_five_round_trips(round_trip: float, timeout: int) -> None:
    assert timeouts.timeout_for_distance(round_trip) == timeout
