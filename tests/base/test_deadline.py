"""Timeouts: the time that is left, and the progress that restarts it."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.base.deadline import Deadline, note_progress, progress_counter
from tests.models import virtual_clock


def test_only_a_number_higher_than_ever_before_is_progress() -> None:
    deadline = Deadline(10)
    steps = [(1, 5), (0, 5), (1, 4), (0, 6), (1, 5)]
    assert [deadline.note_progress(*numbers) for numbers in steps] == [True, False, False, True, False]
    assert [deadline.note_progress(1, key=node) for node in "abab"] == [True, True, False, False]
    assert [deadline.note_progress(*numbers) for numbers in ((), (1, 5), (1, 6), (), (2, 6))] == [
        True,
        False,
        False,
        True,
        True,
    ]


@pytest.mark.parametrize(("bounded", "left"), [(True, 4), (False, 10)])
def test_progress_restarts_a_limit_that_is_not_bounded(bounded: bool, left: float) -> None:
    async def main() -> None:
        deadline = Deadline(10, bounded=bounded)
        await asyncio.sleep(6)
        assert (deadline.elapsed, deadline.remaining(), deadline.expired) == (6, 4, False)
        deadline.note_progress()
        assert (deadline.elapsed, deadline.idle_seconds, deadline.remaining()) == (6, 0, left)
        await asyncio.sleep(left)
        assert deadline.expired

    virtual_clock.run(main())


@pytest.mark.parametrize(("bounded", "pause", "left"), [(True, 4, 4), (False, 4, 8), (False, 100, 10)])
def test_a_pause_is_not_time_without_progress(bounded: bool, pause: float, left: float) -> None:
    async def main() -> None:
        deadline = Deadline(10, bounded=bounded)
        await asyncio.sleep(6)
        deadline.exclude_pause(pause)
        assert deadline.remaining() == left

    virtual_clock.run(main())


def test_the_first_report_after_a_long_gap_counts_as_progress() -> None:
    async def main() -> None:
        deadline = Deadline(long_pause=5)
        deadline.note_progress(1)
        for seconds, idle in ((3, 3), (4, 7), (6, 0)):
            await asyncio.sleep(seconds)
            deadline.note_progress(1)
            assert deadline.idle_seconds == idle

    virtual_clock.run(main())


@pytest.mark.parametrize(
    ("spent", "bounded", "extension", "ends"),
    [(0, True, 0, 2), (5, True, 0, 5.1), (0, False, 0, 3), (0, True, 1, 3), (0, False, 1, 4)],
    ids=["in time", "already over", "after progress", "extended", "extended after progress"],
)
def test_an_enforced_block_is_cancelled_at_the_deadline(
    spent: float, bounded: bool, extension: float, ends: float
) -> None:
    async def block(deadline: Deadline) -> None:
        async with deadline.enforced():
            with deadline.extended(extension):
                await asyncio.sleep(1)
                deadline.note_progress()
                await asyncio.sleep(9)

    async def main() -> None:
        deadline = Deadline(2, bounded=bounded)
        await asyncio.sleep(spent)
        with pytest.raises(TimeoutError):
            await block(deadline)
        assert deadline.elapsed == pytest.approx(ends)

    virtual_clock.run(main())


@pytest.mark.parametrize(
    ("steps", "bounded", "ends"),
    [("a", False, 7), ("a", True, 2), ("aaa", False, 7), ("ab", False, 12), ("a+a", False, 12)],
    ids=["one pass", "bounded", "a mere repeat", "other work", "a repeat after progress"],
)
def test_work_counts_unless_it_is_a_mere_repeat(steps: str, bounded: bool, ends: int) -> None:
    """Each letter is a pass that takes 5 s, and + is other progress."""

    async def block(deadline: Deadline) -> None:
        async with deadline.enforced():
            for step in steps:
                if step == "+":
                    note_progress()
                    continue
                worked = progress_counter(step)
                for _ in range(5):
                    await asyncio.sleep(1)
                    worked()
            await asyncio.sleep(60)

    async def main() -> None:
        deadline = Deadline(2.5, bounded=bounded)
        with pytest.raises(TimeoutError):
            await block(deadline)
        assert deadline.elapsed == pytest.approx(ends + 0.5)

    virtual_clock.run(main())


def test_progress_after_an_enforced_block_is_harmless() -> None:
    async def main() -> None:
        async with Deadline(2, bounded=False).enforced():
            worked = progress_counter("a")
        worked()
        note_progress()

    virtual_clock.run(main())


def test_a_late_block_is_cancelled_when_its_extension_ends() -> None:
    async def block(deadline: Deadline) -> None:
        async with deadline.enforced():
            with deadline.extended(5):
                await asyncio.sleep(4)
            await asyncio.sleep(1)

    async def main() -> None:
        deadline = Deadline(2)
        with pytest.raises(TimeoutError):
            await block(deadline)
        assert deadline.elapsed == pytest.approx(4)

    virtual_clock.run(main())


async def test_a_limit_of_infinity_never_expires() -> None:
    deadline = Deadline(float("inf"))
    async with deadline.enforced():
        await asyncio.sleep(1000)
    assert deadline.remaining() == float("inf")
