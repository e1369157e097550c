"""A reporter that opens its screen after a short delay, so that rich is imported during the handshakes."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

import rich  # noqa: F401 - fail before any change if rich is missing; only its submodules are slow to import

from clusterboot.events import Event, Looked, Reporter

if TYPE_CHECKING:
    from clusterboot.render.reporter import Clock, RunReporter

# The screen opens after `_LATER` seconds, when a user may start to wonder. Usually the first look at the
# nodes comes sooner, and the screen opens a `_MOMENT` after that, while the next steps are being sent.
_LATER, _MOMENT = 1.0, 0.01


@contextmanager
def deferred_reporter(opens: Callable[[Clock], RunReporter]) -> Iterator[Reporter]:
    """Yield a reporter that buffers events, with their times, for the reporter that `opens` returns later."""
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
        with suppress(ImportError):  # a broken installation; the final `show` raises it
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
