"""Timeouts that exclude any time during which clusterboot itself is paused.

Ctrl-Z, a pager that stops reading, a stalled disk or a paused virtual machine can halt the event loop. When
the loop resumes, all its timers are overdue, even those for nodes that answered immediately.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf

# A timer fires at this interval. If it is late by more than one interval, the process was paused.
_TICK_SECONDS = 0.5


@contextmanager
def call_after_pauses(callback: Callable[[float], None]) -> Iterator[None]:
    """After each pause, call `callback` with the pause's length in seconds, before overdue timers fire."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def tick() -> None:
        nonlocal timer
        now = loop.time()
        late_seconds = now - timer.when()
        timer = loop.call_at(now + _TICK_SECONDS, tick)  # schedule the next tick
        if late_seconds > _TICK_SECONDS:
            callback(late_seconds)

    timer = loop.call_later(_TICK_SECONDS, tick)
    try:
        yield
    finally:
        timer.cancel()


@asynccontextmanager
async def timeout_without_pauses(seconds: float, latest: float = inf) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, but each pause extends the limit, though never beyond `latest` (loop time)."""

    def extend(paused_seconds: float) -> None:
        end = limit.when()  # `limit` is set below, before any timer can fire
        if end is None or limit.expired():
            return
        if end < latest:  # never shorten a limit that already ends after `latest`
            limit.reschedule(min(end + paused_seconds, latest))

    with call_after_pauses(extend):
        async with asyncio.timeout(seconds) as limit:
            yield limit
