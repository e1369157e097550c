"""How much data moves at a time when slots are copied."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.plan.copy_pace import CopyPace, first_window
from tests.models.world import examples


def move(pace: CopyPace, *, call: float, key: float, calls: int = 20, slot: int = 1000) -> float:
    """Move slots with `slot` keys each, and return the seconds that the last MIGRATE took.

    Any MIGRATE takes `call` seconds, and `key` more for each key.
    """
    for _ in range(calls):
        keys = min(slot, pace.batch_size)
        pace.record_calls(1, keys, call + keys * key)
    return call + min(slot, pace.batch_size) * key


@given(
    st.lists(st.integers(0, 16383), min_size=1, max_size=600, unique=True),
    st.dictionaries(st.integers(0, 16383), st.integers(1, 5000), max_size=100),
)
@examples(200)
def test_windows_are_cut_from_the_front_and_stay_small(slots: list[int], keys: dict[int, int]) -> None:
    pace, left, windows = CopyPace(), list(slots), []
    while left:
        taken = pace.next_window(left, keys, 16384)
        windows.append(list(taken))
        assert 1 <= len(taken) <= 64
        assert len(taken) == 1 or sum(keys.get(slot, 0) for slot in taken) <= 1250
        left = left[len(taken) :]
    assert [slot for taken in windows for slot in taken] == slots


def test_the_first_slot_of_a_target_has_the_fewest_keys() -> None:
    assert first_window([9, 8, 7], {9: 1, 7: 3}) == [8]
    assert first_window([9, 8, 7], {9: 3, 8: 2, 7: 1}) == [7]
    assert first_window([9, 8, 7], {}) == [9]


@pytest.mark.parametrize("key", [1e-6, 1e-5, 1e-4])
def test_a_call_blocks_the_source_for_a_millisecond_at_most(key: float) -> None:
    assert move(CopyPace(), call=0.0001, key=key) < 0.0011


def test_over_a_long_distance_calls_have_many_keys() -> None:
    """Between two zones, for example, one key at a time would take a hundred times as long."""
    pace = CopyPace()
    assert move(pace, call=0.002, key=1e-5) < 0.005
    assert pace.batch_size > 100


def test_large_keys_make_the_next_calls_and_windows_small() -> None:
    pace = CopyPace()
    pace.record_calls(20, 200, 0.004)
    pace.record_calls(1, 16, 0.4)
    assert pace.batch_size == 1
    assert len(pace.next_window(range(9), dict.fromkeys(range(9), 10), 16384)) == 1
    move(pace, call=0.0001, key=1e-5, calls=60)
    assert pace.batch_size > 10


def test_windows_are_smaller_while_replicas_lag() -> None:
    pace, keys = CopyPace(), dict.fromkeys(range(64), 12)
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
    assert len(CopyPace().next_window(range(left), {}, served)) <= max(1, served / 20)
