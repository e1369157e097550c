"""Slots as sets of ranges, checked against plain sets of numbers."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, allot_slots, split_by_weight, union
from tests.models.world import examples

RANGES = st.lists(st.tuples(st.integers(0, SLOT_COUNT - 1), st.integers(0, 40)), max_size=8).map(
    lambda starts: [(low, min(low + more, SLOT_COUNT - 1)) for low, more in starts]
)


def plain(ranges: list[tuple[int, int]]) -> set[int]:
    return {slot for low, high in ranges for slot in range(low, high + 1)}


@examples(200)
@given(RANGES, RANGES)
@pytest.mark.slow
def test_slots_behave_as_sets(left: list[tuple[int, int]], right: list[tuple[int, int]]) -> None:
    slots, other = Slots.of(left), Slots.of(right)
    assert list(slots) == sorted(plain(left))
    assert len(slots) == len(plain(left))
    assert bool(slots) == bool(plain(left))
    assert {slot for slot in range(-1, SLOT_COUNT + 1) if slot in slots} == plain(left)
    assert set(slots | other) == plain(left) | plain(right)
    assert set(slots & other) == plain(left) & plain(right)
    assert set(slots - other) == plain(left) - plain(right)
    assert (slots == other) == (plain(left) == plain(right)), "equal sets have equal ranges"
    assert slots.complement() == ALL_SLOTS - slots
    assert union([slots, other]) == slots | other
    assert Slots.parse(str(slots)) == slots
    assert Slots.from_numbers(plain(left)) == slots


def test_messages_show_only_the_first_of_many_ranges() -> None:
    few, many = Slots.of([(0, 5460), (7000, 7000)]), Slots.from_numbers(range(0, 10922, 2))
    assert few.summary == str(few) == "0-5460,7000"
    assert many.summary == "0,2,… (5461 in 5461 ranges)"
    assert str(many) == ",".join(map(str, many))
    assert [slots.phrase for slots in (Slots.parse("5"), few)] == ["slot 5", "slots 0-5460,7000"]


@examples(100)
@given(RANGES, st.integers(-1, 400))
def test_take_returns_the_lowest_slots_and_the_rest(ranges: list[tuple[int, int]], count: int) -> None:
    whole = Slots.of(ranges)
    taken, rest = whole.take(count)
    assert list(taken) == list(whole)[: max(0, count)]
    assert taken | rest == whole
    assert not taken & rest


@examples(200)
@given(RANGES, st.lists(st.floats(1e-6, 1e6), min_size=1, max_size=20))
def test_split_divides_all_slots_by_weight(ranges: list[tuple[int, int]], weights: list[float]) -> None:
    whole = Slots.of(ranges)
    parts = split_by_weight(whole, weights)
    assert union(parts) == whole
    assert sum(map(len, parts)) == len(whole)
    for part, weight in zip(parts, weights, strict=True):
        assert abs(len(part) - len(whole) * weight / sum(weights)) <= 1 + 1e-6


def test_slots_that_nobody_wants_are_divided_by_weight() -> None:
    half = Slots(((0, 8191),))
    assert allot_slots({"a": 1, "b": half, "c": 3}) == {
        "a": Slots(((8192, 10239),)),
        "b": half,
        "c": Slots(((10240, 16383),)),
    }
    assert allot_slots({"b": half}) == {"b": half}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", NO_SLOTS),
        ("0-16383", ALL_SLOTS),
        ("5", Slots(((5, 5),))),
        (" 7 , 0-2,3-5 ,", Slots(((0, 5), (7, 7)))),
    ],
)
def test_text_is_parsed(text: str, expected: Slots) -> None:
    assert Slots.parse(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("x", "'x' is not a slot or a range of slots such as 0-5460"),
        ("1-", "'1-' is not a slot or a range of slots such as 0-5460"),
        ("-1", "'-1' is not a slot or a range of slots such as 0-5460"),
        ("1-2-3", "'1-2-3' is not a slot or a range of slots such as 0-5460"),
        ("٣", "'٣' is not a slot or a range of slots such as 0-5460"),
        ("123456", "'123456' is not a slot or a range of slots such as 0-5460"),
        ("16384", "slot 16384 does not exist; slots range from 0 to 16383"),
        ("0-99999", "slot 99999 does not exist; slots range from 0 to 16383"),
        ("9-3", "the range 9-3 is reversed"),
        ("0-5,5", "'0-5,5' lists a slot twice"),
    ],
)
def test_invalid_text_is_refused_with_a_sentence(text: str, expected: str) -> None:
    with pytest.raises(ValueError, match=f"^{re.escape(expected)}$"):
        Slots.parse(text)
