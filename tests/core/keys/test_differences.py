"""When two TTLs count as equal. Values are compared on real servers, in tests/servers/migrate."""

from __future__ import annotations

import pytest

from clusterboot.core.keys.differences import ttl_difference


@pytest.mark.parametrize(
    ("source", "target", "difference"),
    [
        *((*ttls, "") for ttls in [(-1, -1), (5000, 5999), (900, -2), (-2, 0), (-2, -2)]),
        *((*ttls, "the TTL differs") for ttls in [(5000, 6001), (-1, 500), (5000, -1)]),
        (-1, -2, "only in the source"),
        (-2, 1001, "only in the target"),
    ],
)
def test_ttls_may_differ_by_the_tolerance_and_a_key_may_be_about_to_expire(source, target, difference):
    assert ttl_difference(source, target, 1000) == difference
