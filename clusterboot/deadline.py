"""Time limits of commands, runs and waits, and whether there is still progress."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import Timeout

# The least that `left` returns: the limits of connections and answers have better messages, and have to end
# first.
_LEAST_SECONDS = 0.1


class Deadline:
    """A time limit in seconds, which all parts of the work share.

    If it is not `bounded`, it limits only the time without progress. Reporting numbers for the first time in
    more than `gap` seconds counts as progress too: a node has just come back, or this machine was suspended.
    """

    def __init__(self, seconds: float = inf, *, bounded: bool = True, gap: float = inf) -> None:
        self.seconds = seconds
        self.bounded = bounded
        self._gap = gap
        self._records: dict[object, tuple[float, ...]] = {}
        self._timeout: Timeout | None = None
        self._extension = 0.0
        self.restart()

    def restart(self) -> None:
        """Start again, after a step that may take any time, such as typing a password."""
        self._start = self._limited_from = self._last_progress = self._last_report = time.monotonic()

    @property
    def end(self) -> float:
        """The end of the time, by the clock of the event loop."""
        return self._limited_from + self.seconds

    @property
    def spent(self) -> float:
        """The seconds that have passed."""
        return time.monotonic() - self._start

    @property
    def idle(self) -> float:
        """The seconds since the last progress."""
        return time.monotonic() - self._last_progress

    @property
    def over(self) -> bool:
        """Whether no time is left."""
        return time.monotonic() >= self.end

    def left(self) -> float:
        """Return the seconds that are left, at least a moment."""
        return max(_LEAST_SECONDS, self.end - time.monotonic())

    def progress(self, *numbers: float, of: object = None) -> bool:
        """Return whether there is progress: one of the `numbers` `of` something is higher than ever before.

        So a repeated step, or a sync that starts over, is not progress. A call without numbers always is.
        """
        now, record = time.monotonic(), self._records.get(of)
        if numbers:
            self._records[of] = tuple(map(max, numbers, record or numbers))
        advanced = not numbers or self._records[of] != record or now - self._last_report > self._gap
        self._last_report = now
        if advanced:
            self._last_progress = now
            if not self.bounded:
                self._limited_from = now
                self._set_limit()
        return advanced

    def skip(self, seconds: float) -> None:
        """Do not count a pause of this process as time without progress. A `bounded` limit does count it."""
        if not self.bounded:
            self._limited_from = min(self._limited_from + seconds, time.monotonic())
            self._set_limit()

    @asynccontextmanager
    async def enforced(self) -> AsyncIterator[None]:
        """Raise TimeoutError in a block that takes longer than the time that is left."""
        import asyncio

        self._limited_from = time.monotonic() + self.left() - self.seconds
        async with asyncio.timeout_at(self.end) as self._timeout:
            yield

    @contextmanager
    def extended(self, seconds: float) -> Iterator[None]:
        """Give a part of an `enforced` block some more seconds than the rest."""
        self._extension = seconds
        self._set_limit()
        try:
            yield
        finally:
            self._extension = 0.0
            self._set_limit()

    def _set_limit(self) -> None:
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(self.end + self._extension)
