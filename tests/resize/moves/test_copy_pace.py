"""How much data moves at a time when slots are copied."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.resize.moves.copy_pace import CopyPace, first_window
from tests.models.world import examples


@given(
    st.lists(st.integers(0, 16383), min_size=1, max_size=600, unique=True),
    st.dictionaries(st.integers(0, 16383), st.integers(1, 5000), max_size=100),
)
@examples(200)
def test_windows_are_cut_from_the_front_and_stay_small(slots: list[int], keys: dict[int, int]) -> None:
    pace, left, windows = CopyPace({}, {}), list(slots), []
    while left:
        taken = pace.next_window(left, keys, 16384)
        windows.append(list(taken))
        assert 1 <= len(taken) <= 64
        assert len(taken) == 1 or sum(keys.get(slot, 0) for slot in taken) <= 8400
        left = left[len(taken) :]
    assert [slot for taken in windows for slot in taken] == slots


def test_the_first_slot_of_a_target_has_the_fewest_keys() -> None:
    assert first_window([9, 8, 7], {9: 1, 7: 3}) == [8]
    assert first_window([9, 8, 7], {9: 3, 8: 2, 7: 1}) == [7]
    assert first_window([9, 8, 7], {}) == [9]


@pytest.mark.parametrize(
    ("size", "keys", "expected"),
    [(0, 122, 122), (0, 200, 100), (0, 4000, 167), (10_000, 400, 18), (200_000, 9, 1), (10**9, 1, 1)],
)
def test_calls_are_sized_by_bytes(size: int, keys: int, expected: int) -> None:
    assert CopyPace({7: size}, {}).keys_per_call(7, keys) == expected


def test_a_slot_with_large_keys_has_its_own_window_and_short_listings() -> None:
    pace, keys = CopyPace({3: 10_000_000}, {}), dict.fromkeys(range(9), 10)
    assert [pace.next_window(range(start, 9), keys, 16384) for start in (0, 3)] == [range(3), range(3, 4)]
    assert pace.keys_per_listing(3) == 1


def test_sizes_are_doubted_after_new_keys_or_very_slow_calls() -> None:
    pace = CopyPace({}, {0: 100})
    assert [pace.may_have_grown(0, keys) for keys in (105, 150)] == [False, True]
    for seconds, doubted in ((2.0, True), (0.05, False)):
        pace.record_copy(10, 0.01, seconds)
        assert pace.may_have_grown(0, 100) == doubted


def test_a_busy_machine_gets_smaller_windows_but_the_same_calls() -> None:
    pace, keys = CopyPace({}, {}), dict.fromkeys(range(64), 122)
    idle = len(pace.next_window(range(64), keys, 16384))
    for _ in range(50):
        pace.record_copy(10, 0.01, 2.0)
    assert pace.keys_per_call(0, 122) == 122
    assert 8 < len(pace.next_window(range(64), keys, 16384)) < idle / 2
    for _ in range(50):
        pace.record_copy(10, 0.01, 0.01)
    assert len(pace.next_window(range(64), keys, 16384)) == idle


@pytest.mark.parametrize(
    ("round_trip", "work", "timeout", "depth"),
    [
        (0.0002, 0.001, 7.5, 1),
        (0.0002, 0.0001, 7.5, 2),
        (0.03, 0.001, 7.5, 6),
        (0.03, 0.0001, 2.5, 2),
        (0.03, 0.5, 7.5, 2),
    ],
    ids=["nearby", "small calls", "far", "short timeout", "a big key"],
)
def test_only_distance_or_small_calls_put_more_calls_in_flight(
    round_trip: float, work: float, timeout: float, depth: int
) -> None:
    pace = CopyPace({}, {})
    pace.round_trip = round_trip
    assert pace.depth(work, timeout) == depth


def test_windows_are_smaller_while_replicas_lag() -> None:
    pace, keys = CopyPace({}, {}), dict.fromkeys(range(64), 80)
    assert len(pace.next_window(range(64), keys, 16384)) == 64
    pace.record_lag(1.0)
    assert 32 < len(pace.next_window(range(64), keys, 16384)) < 64
    for _ in range(100):
        pace.record_lag(2.0)
    assert len(pace.next_window(range(64), keys, 16384)) < 8
    for _ in range(100):
        pace.record_lag(0.0)
    assert len(pace.next_window(range(64), keys, 16384)) == 64


@given(st.integers(0, 16384), st.integers(1, 16384))
@examples(100)
def test_a_window_is_at_most_a_twentieth_of_the_slots_of_its_target(served: int, left: int) -> None:
    assert len(CopyPace({}, {}).next_window(range(left), {}, served)) <= max(1, served / 20)
