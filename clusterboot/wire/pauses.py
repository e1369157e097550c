"""Time limits that leave out the time in which clusterboot itself is paused.

Ctrl-Z, a pager that does not read, a stalled disk or a paused virtual machine stop the event loop. When it
runs again, all its timers are overdue, even those of nodes that answered at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf

# A timer runs this often, and a pause is when it is late by more than this.
_TICK_SECONDS = 0.5


@contextmanager
def after_pauses(callback: Callable[[float], None]) -> Iterator[None]:
    """Call `callback` with the seconds of each pause, before the timers that were due during the pause."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def tick() -> None:
        nonlocal timer
        due, now = timer.when(), loop.time()
        timer = loop.call_at(now + _TICK_SECONDS, tick)
        if now - due > _TICK_SECONDS:
            callback(now - due)

    timer = loop.call_later(_TICK_SECONDS, tick)
    try:
        yield
    finally:
        timer.cancel()


@asynccontextmanager
async def timeout_without_pauses(seconds: float, latest: float = inf) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, but each pause extends the limit, at most until `latest` (loop time)."""

    def extend(paused: float) -> None:
        if (end := limit.when()) is not None and end < latest and not limit.expired():
            limit.reschedule(min(end + paused, latest))

    with after_pauses(extend):
        async with asyncio.timeout(seconds) as limit:
            yield limit
