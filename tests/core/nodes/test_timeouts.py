"""The high timeout for many or busy nodes."""

from __future__ import annotations

import pytest

from clusterboot.core.nodes import timeouts
from clusterboot.core.nodes.borrowed import is_boost_timeout


def test_the_high_timeout_grows_with_the_number_of_pairs() -> None:
    by_count = {80: 0, 81: 14_037, 200: 14_037, 300: 30_037, 400: 53_037, 2000: 60_037}
    assert {count: timeouts.high_timeout(count) for count in by_count} == by_count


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
