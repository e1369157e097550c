"""A reporter that delays opening its screen, so that rich is imported during the nodes' handshakes."""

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

# The screen opens after at most this many seconds. A longer wait could make the run look stuck.
_MAX_DELAY_SECONDS = 1.0
# The first poll of the nodes (a `Looked` event) usually finishes before that limit. The screen then opens
# this many seconds after the poll, while the next steps are being sent.
_AFTER_LOOK_SECONDS = 0.01


@contextmanager
def deferred_reporter(open_screen: Callable[[Clock], RunReporter]) -> Iterator[Reporter]:
    """Yield a reporter that buffers events and their times, and shows them once it calls `open_screen`."""
    # The functions below share these variables and `timer`.
    unshown: deque[tuple[float, Event]] = deque()  # each event with the time when it happened
    screen: RunReporter | None = None  # until it is opened
    stack = ExitStack()  # closes the screen
    loop = asyncio.get_running_loop()

    def event_time() -> float:
        """Return the time of the event that is being shown. Between events, return the current time."""
        if not unshown:
            return time.monotonic()
        happened_at, _ = unshown[0]
        return happened_at

    def open_and_flush() -> None:
        nonlocal screen
        if screen is None:
            screen = stack.enter_context(open_screen(event_time))  # the event times are the screen's clock
        while unshown:
            _, event = unshown[0]
            screen(event)
            # Remove the event only after it is shown, because `event_time` reads its time from the queue.
            unshown.popleft()

    def on_timer() -> None:
        # An ImportError means a broken installation. Ignore it here, because the final call to
        # `open_and_flush` raises it again.
        with suppress(ImportError):
            open_and_flush()

    timer = loop.call_later(_MAX_DELAY_SECONDS, on_timer)

    def report(event: Event) -> None:
        nonlocal timer
        unshown.append((time.monotonic(), event))
        if screen is not None:
            open_and_flush()  # only flushes, because the screen is already open
        elif isinstance(event, Looked):
            timer.cancel()
            timer = loop.call_later(_AFTER_LOOK_SECONDS, on_timer)

    with stack:
        try:
            yield report
        finally:
            timer.cancel()
            open_and_flush()
