"""A reporter whose screen opens a moment later: rich is imported while the nodes shake hands."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

import rich  # noqa: F401 - if it is missing, nothing must be changed; its modules are what takes long

from clusterboot.events import Event, Looked, Reporter

if TYPE_CHECKING:
    from clusterboot.render.reporter import Clock, RunReporter

# Seconds after which a user may wonder. Mostly the first look at the nodes comes earlier: the screen opens a
# moment after it, when the next steps are sent.
_LATER, _MOMENT = 1.0, 0.01


@contextmanager
def deferred_reporter(opens: Callable[[Clock], RunReporter]) -> Iterator[Reporter]:
    """Yield a reporter that keeps its events, with their times, for the one that `opens` returns later."""
    events: deque[tuple[float, Event]] = deque()
    screen: RunReporter | None = None
    loop = asyncio.get_running_loop()

    def show() -> None:
        nonlocal screen
        if screen is None:
            screen = stack.enter_context(opens(lambda: events[0][0] if events else time.monotonic()))
        while events:
            screen(events[0][1])
            events.popleft()

    def show_early() -> None:
        with suppress(ImportError):  # of a broken installation: the end raises it
            show()

    timer = loop.call_later(_LATER, show_early)

    def report(event: Event) -> None:
        nonlocal timer
        events.append((time.monotonic(), event))
        if screen is not None:
            show()
        elif isinstance(event, Looked):
            timer.cancel()
            timer = loop.call_later(_MOMENT, show_early)

    with ExitStack() as stack:
        try:
            yield report
        finally:
            timer.cancel()
            show()
