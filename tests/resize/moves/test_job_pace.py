"""How much data one atomic Valkey job, or one Redis task, moves at a time."""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain, repeat

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.core.nodes.views import View
from clusterboot.resize.moves import redis_jobs, valkey_jobs
from clusterboot.resize.moves.job import JobPace
from tests.models.world import examples
from tests.resize.moves.sources import source_with

SOURCE = View("source", "127.0.0.1", ())


def jobs_for(
    keys: int, blocked: Callable[[int], float], size: int = 80, per_second: float = 400_000
) -> list[int]:
    """Return the keys in each job when a quarter of all slots move from a Valkey source."""
    pace, jobs = valkey_jobs.ValkeyPace(source_with(keys, size)), []
    left, by_slot = list(range(4096)), dict.fromkeys(range(4096), keys // 16384)
    while left:
        slots = len(pace.next_window(left, by_slot, 1))
        jobs.append(slots * by_slot[0])
        pace.learn(slots, jobs[-1], blocked(jobs[-1]), 0.1 + jobs[-1] / per_second)
        del left[:slots]
    return jobs


@given(
    slots=st.lists(st.integers(0, 16383), unique=True, max_size=300),
    keys=st.dictionaries(st.integers(0, 16383), st.integers(1, 10**6), max_size=50),
    learned=st.lists(
        st.tuples(st.integers(1, 500), st.integers(0, 10**6), st.floats(0, 5), st.floats(0, 50)), max_size=20
    ),
    new_pace=st.sampled_from(
        [lambda: valkey_jobs.ValkeyPace(source_with(2_000_000)), lambda: redis_jobs.RedisPace(SOURCE)]
    ),
)
@examples(100)
def test_a_job_takes_the_first_slots_within_its_bounds(
    slots: list[int],
    keys: dict[int, int],
    learned: list[tuple[int, int, float, float]],
    new_pace: Callable[[], JobPace],
) -> None:
    pace = new_pace()
    for job in learned:
        pace.learn(*job)
    taken = pace.next_window(slots, keys, 0)
    assert list(taken) == slots[: len(taken)]
    assert bool(taken) == bool(slots)
    assert len(taken) <= pace.slots
    assert len(taken) <= 1 or sum(keys.get(slot, 0) for slot in taken) <= pace.keys


def test_few_keys_move_in_jobs_that_clients_hardly_notice() -> None:
    jobs = jobs_for(200_000, lambda keys: 0.015 + keys / 1e6)
    assert (len(jobs), max(jobs)) == (7, 600 * 12)


def test_many_keys_move_in_a_few_jobs_of_equal_size() -> None:
    first, second, *others = jobs_for(4_000_000, lambda keys: 0.015 + keys / 1e6)
    assert first <= 25_000 < second < min(others)
    assert len(others) == 6
    assert max(others) - min(others) < 2_000


@pytest.mark.slow
@pytest.mark.parametrize("per_key", [1e-6, 2e-6, 9e-6, 5e-5])
def test_jobs_block_their_source_for_a_fifth_of_a_second_however_slowly_it_deletes(per_key: float) -> None:
    jobs = jobs_for(20_000_000, lambda keys: 0.015 + keys * per_key)
    assert 0.12 < 0.015 + max(jobs[3:]) * per_key < 0.2


@pytest.mark.parametrize(("keys", "most"), [(20_000_000, 30), (200_000_000, 100)])
def test_a_long_fork_does_not_make_jobs_small(keys: int, most: int) -> None:
    jobs = jobs_for(keys, lambda keys: max(0.5, keys / 1e6))
    assert len(jobs) < most
    assert max(jobs) < 800_000


@pytest.mark.parametrize(("keys", "busy_pause"), [(655_000, 0.15), (20_000_000, 0.4), (200_000_000, 0.6)])
def test_a_source_that_has_become_busy_is_not_paused_for_thousands_of_tiny_jobs(
    keys: int, busy_pause: float
) -> None:
    pauses = chain([0.03], repeat(busy_pause))
    became_busy = jobs_for(keys, lambda keys: next(pauses) + keys / 1e6)
    always_busy = jobs_for(keys, lambda keys: busy_pause + keys / 1e6)
    assert len(became_busy) < len(always_busy) + 20


def test_pauses_are_short_again_after_a_busy_spell() -> None:
    forks = chain([0.03], repeat(1.0, 20), repeat(0.03))
    jobs = jobs_for(200_000_000, lambda keys: next(forks) + keys * 1.5e-6)
    assert 0.03 + max(jobs[30:]) * 1.5e-6 < 0.2


def test_jobs_of_two_full_slots_do_not_excuse_jobs_of_three() -> None:
    pace = valkey_jobs.ValkeyPace(source_with(16384 * 150_000))
    for slots in (1, 2, 2, 2):
        pace.learn(slots, slots * 150_000, 0.02 + slots * 0.3, 1.0)
    assert pace.keys < 3 * 150_000


def test_slots_with_very_many_keys_do_not_excuse_long_pauses_in_later_jobs() -> None:
    pace = valkey_jobs.ValkeyPace(source_with(20_000_000))
    pace.learn(20, 25_000, 0.04, 0.2)
    for _ in range(8):
        pace.learn(1, 1_000_000, 1.0, 1.5)
    assert pace.keys < 300_000


@pytest.mark.parametrize(("blocked", "rest"), [(0.03, 0.0), (0.18, 0.09), (30.0, 0.25)])
def test_clients_get_time_to_catch_up_after_a_job_that_they_noticed(blocked: float, rest: float) -> None:
    pace = valkey_jobs.ValkeyPace(source_with(2_000_000))
    pace.learn(200, 25_000, blocked, blocked + 0.2)
    assert pace.rest_seconds == rest


def test_a_single_slow_job_makes_the_next_one_smaller_but_not_tiny() -> None:
    pace = valkey_jobs.ValkeyPace(source_with(2_000_000))
    pace.learn(200, 25_000, 30.0, 31.0)
    assert pace.keys == 25_000 // 4


def test_jobs_with_large_values_begin_at_50_megabytes_and_take_two_seconds_at_most() -> None:
    jobs = jobs_for(16384 * 10, lambda keys: 0.04, size=100_000, per_second=4_000)
    assert 450 < jobs[0] <= 500
    assert 6_000 < max(jobs) <= 7_600


def test_slots_that_are_written_to_without_a_pause_make_jobs_smaller_for_a_while() -> None:
    pace = valkey_jobs.ValkeyPace(source_with(200_000))
    pace.record_starvation(100)
    allowed = []
    for _ in range(48):
        allowed.append(pace.slots)
        pace.learn(pace.slots, 600, 0.01, 0.1)
    assert allowed == [slots for slots in (50, 100, 200, 400, 600, 600) for _ in range(8)]
    pace.record_starvation(1)
    assert pace.slots == 1


@pytest.mark.parametrize(
    ("rate", "fork", "keys"),
    [(100_000, 0.001, 200_000), (1_000, 0.001, 2_000), (1, 0.001, 1_000), (100_000, 0.4, 800_000)],
    ids=["small keys", "large keys", "huge keys", "a large source"],
)
def test_a_task_takes_two_seconds_or_twenty_times_as_long_as_its_fork(
    rate: int, fork: float, keys: int
) -> None:
    pace = redis_jobs.RedisPace(SOURCE)
    for _ in range(20):
        pace.learn(100, pace.keys, fork, pace.keys / rate)
    assert pace.keys == pytest.approx(keys, rel=0.1)


def test_the_first_task_is_small_where_keys_are_large() -> None:
    keys = [
        redis_jobs.RedisPace(
            View("source", "", (), {"used_memory_dataset": f"{size}"}, databases={0: 1000})
        ).keys
        for size in (100_000, 10_000_000_000)
    ]
    assert keys == [1_000_000, 1_000]


def test_where_a_task_may_end_before_it_can_be_cancelled_a_few_keys_go_first() -> None:
    pace, slots = redis_jobs.RedisPace(SOURCE), Slots.parse("0-99")
    for target, keys, first in (
        *(("a", {}, ""), ("a", dict.fromkeys(range(50, 90), 10), "50-52"), ("a", {1: 20, 2: 20}, "")),
        *(("b", {1: 10, 2: 10}, ""), ("c", {1: 3000, 2: 3000}, ""), ("d", {1: 200}, "")),
        *(("e", {1: 200, 2: 5}, "1"),),
    ):
        assert pace.trial_slots(target, slots, keys) == (Slots.parse(first) if first else NO_SLOTS)
