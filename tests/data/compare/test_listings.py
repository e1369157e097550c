"""The shortcuts of a comparison never call different values equal."""

from __future__ import annotations

import pytest

from clusterboot.core.keys.differences import different_dumps
from clusterboot.data.compare.listings import listing_for
from clusterboot.wire.replies import Rejected


def dump(rdb_type, body=b"value"):
    return bytes([rdb_type]) + body + bytes(10)


@pytest.mark.parametrize(
    ("types", "source", "equal", "different"),
    [
        ((14, 18), b"a b", b"a b", b"b a"),
        ((2, 20), b"a b", b"b a", b"a b c"),
        ((13, 4), b"a 1 b 2", b"b 2 a 1", b"a 2 b 1"),
        ((12, 17), b"a 0.10000000000000001", b"a 0.1", b"a 0.1000000000000001"),
    ],
)
def test_only_the_order_and_the_digits_that_servers_choose_may_vary(types, source, equal, different):
    listing = listing_for(*map(dump, types))
    assert listing.is_same(source.split(), equal.split())
    assert not listing.is_same(source.split(), different.split())
    assert not listing.is_same(Rejected("WRONGTYPE"), Rejected("WRONGTYPE"))


def test_other_types_field_ttls_and_big_values_get_the_full_check():
    for other in (None, dump(2), dump(22), dump(25), dump(4, bytes(40_000))):
        assert listing_for(dump(4), other) is None
        assert listing_for(other, dump(4)) is None


def test_only_the_dumps_of_streams_may_differ_in_their_type():
    source = [dump(19), dump(19), dump(16), dump(0)]
    target = [dump(21), dump(21, b"other"), dump(17), None]
    assert different_dumps(source, target) == [1, 2, 3]
