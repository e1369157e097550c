"""A screen that opens a moment late shows the earlier events with their original times."""

import asyncio
import sys
from contextlib import suppress
from importlib import import_module

import pytest

from clusterboot.events import Event, Note, Phase
from clusterboot.render.deferred import deferred_reporter
from clusterboot.render.reporter import Clock, RunReporter


class Screen(RunReporter):
    """Records the events that it receives, with the time on its clock, and how it is exited."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        self.told: list[tuple[float, Event]] = []
        self.left: object = None

    def __call__(self, event: Event, /) -> None:
        self.told.append((self.clock(), event))

    def __exit__(self, *exc: object) -> None:
        self.left = exc[0]


@pytest.mark.parametrize("early", [True, False], ids=["while the run works", "at its end"])
def test_a_deferred_screen_gets_all_events_with_their_times(early: bool) -> None:
    screens: list[Screen] = []
    opened = asyncio.Event()
    events = [Phase("look"), Note("waiting"), Phase("meet")]

    def opens(clock: Clock) -> Screen:
        opened.set()
        screens.append(Screen(clock))
        return screens[0]

    async def run() -> float:
        with suppress(ValueError), deferred_reporter(opens) as report:
            report(events[0])
            report(events[1])
            assert not screens
            over = asyncio.get_running_loop().time()
            if early:
                await opened.wait()
            report(events[2])
            raise ValueError
        return over

    over = asyncio.run(run())
    (screen,) = screens
    assert [event for _, event in screen.told] == events
    first, second, third = (time for time, _ in screen.told)
    assert screen.started == first <= second <= over <= third
    assert screen.left is ValueError


def test_a_screen_that_cannot_open_does_not_end_a_run_half_way() -> None:
    tried = asyncio.Event()
    ended = []

    def opens(_: Clock) -> RunReporter:
        tried.set()
        raise ImportError("rich")

    async def run() -> None:
        with deferred_reporter(opens) as report:
            await tried.wait()
            report(Phase("meet"))
            ended.append(report)

    with pytest.raises(ImportError):
        asyncio.run(run())
    assert ended


def test_without_rich_a_run_ends_before_it_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, deferred_reporter.__module__)
    monkeypatch.setitem(sys.modules, "rich", None)
    with pytest.raises(ImportError):
        import_module(deferred_reporter.__module__)
