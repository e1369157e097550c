"""Time limits for commands, runs and waits, with progress tracking.

Code that runs in an `enforced` block reports to that deadline through `note_progress` and `progress_counter`,
so that the deadline need not be passed to every function that handles keys.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import Timeout

# `remaining` never returns less than this. The margin lets connection and reply timeouts expire before the
# deadline does, because their error messages are more helpful.
_MIN_SECONDS_LEFT = 0.1
# If more seconds than this pass between two looks, a node has just come back or this machine was paused.
LONG_PAUSE_SECONDS = 5.0
_enforced: ContextVar[Deadline | None] = ContextVar("enforced", default=None)


class Deadline:
    """A time limit in seconds, shared by all parts of the work.

    If `bounded` is true, the limit is on the total time. Otherwise it is only on the time without progress.

    A call to `note_progress` always counts as progress if it comes more than `long_pause` seconds after the
    previous call. Such a pause means that a node has just come back or that this machine was suspended.
    """

    def __init__(self, seconds: float = inf, *, bounded: bool = True, long_pause: float = inf) -> None:
        self.seconds = seconds
        self.bounded = bounded
        self._long_pause = long_pause
        self._highest_counters_by_key: dict[object, tuple[float, ...]] = {}  # for `note_progress`
        self._furthest_work_by_key: dict[object, int] = {}  # for `note_work`
        self._timeout: Timeout | None = None
        self._extension = 0.0
        self.restart()

    def restart(self) -> None:
        """Restart the clock after a step of unpredictable length, such as typing a password."""
        now = time.monotonic()
        self._start = now
        self._countdown_start = now  # unlike `_start`, this can move forward, as it does with progress
        self._last_progress = now
        self._last_report = now  # the last call to `note_progress`, whether or not it showed progress

    @property
    def end(self) -> float:
        """The time at which the limit expires, on the event loop's clock."""
        return self._countdown_start + self.seconds

    @property
    def elapsed(self) -> float:
        """The elapsed time in seconds."""
        return time.monotonic() - self._start

    @property
    def idle_seconds(self) -> float:
        """The seconds since the last progress."""
        return time.monotonic() - self._last_progress

    @property
    def expired(self) -> bool:
        """Whether no time is left."""
        return time.monotonic() >= self.end

    def remaining(self) -> float:
        """Return the remaining seconds, but never less than `_MIN_SECONDS_LEFT`."""
        return max(_MIN_SECONDS_LEFT, self.end - time.monotonic())

    def note_progress(self, *counters: float, key: object = None) -> bool:
        """Record progress counters, and return whether this call counts as progress.

        It counts if any of the `counters` is higher than ever before, so a repeated step or a sync that
        starts over does not. Each value of `key` has its own set of counters. A call without `counters`, or
        after a long pause, always counts.
        """
        now = time.monotonic()
        if counters:
            has_new_high = self._record_highest(counters, key)
            after_long_pause = now - self._last_report > self._long_pause
            advanced = has_new_high or after_long_pause
        else:
            advanced = True
        self._last_report = now
        if advanced:
            self._furthest_work_by_key.clear()
            self._advance()
        return advanced

    def _record_highest(self, counters: tuple[float, ...], key: object) -> bool:
        """Keep the highest value of every counter of `key`, and return whether any has a new high."""
        old_highest = self._highest_counters_by_key.get(key)
        if old_highest is None:
            self._highest_counters_by_key[key] = counters
            return True
        new_highest = tuple(map(max, counters, old_highest))  # the higher value of every pair
        self._highest_counters_by_key[key] = new_highest
        return new_highest != old_highest

    def note_work(self, amount: int, key: object) -> None:
        """Record that a pass over some work has completed `amount` of it. `key` identifies the work.

        This counts as progress only if `amount` is higher than in all earlier passes over the same work.
        `note_progress` forgets the earlier passes whenever it sees progress, because a run that has advanced
        may have to repeat its checks.
        """
        if amount > self._furthest_work_by_key.get(key, 0):
            self._furthest_work_by_key[key] = amount
            self._advance()

    def _advance(self) -> None:
        """Record that there is progress now, which restarts the countdown unless the limit is `bounded`."""
        self._last_progress = time.monotonic()
        if not self.bounded:
            self._countdown_start = self._last_progress
            self._reschedule()

    def exclude_pause(self, seconds: float) -> None:
        """Extend the limit because this process was paused for `seconds`. A `bounded` limit is unchanged."""
        if not self.bounded:
            postponed = self._countdown_start + seconds
            self._countdown_start = min(postponed, time.monotonic())  # never in the future
            self._reschedule()

    @asynccontextmanager
    async def enforced(self) -> AsyncIterator[None]:
        """Raise TimeoutError in a block that runs past the remaining time."""
        import asyncio

        # If time is nearly up, move the countdown, so that the block still gets `_MIN_SECONDS_LEFT`.
        # With more time left than that, these lines leave the countdown where it is.
        if self.seconds < inf:
            end = time.monotonic() + self.remaining()
            self._countdown_start = end - self.seconds
        reset_token = _enforced.set(self)
        try:
            async with asyncio.timeout_at(self.end) as timeout:
                self._timeout = timeout
                yield
        finally:
            # Forget the finished timeout, because a task that the block started may still report progress.
            self._timeout = None
            _enforced.reset(reset_token)

    @contextmanager
    def extended(self, seconds: float) -> Iterator[None]:
        """Allow extra seconds for one part of an `enforced` block."""
        self._extension = seconds
        self._reschedule()
        try:
            yield
        finally:
            self._extension = 0.0
            self._reschedule()

    def _reschedule(self) -> None:
        """Move the timeout of the `enforced` block to the current end, if such a block is still running."""
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(self.end + self._extension)


def note_progress(*counters: float, key: object = None) -> None:
    """Call `Deadline.note_progress` on the enforced deadline, if there is one."""
    if deadline := _enforced.get():
        deadline.note_progress(*counters, key=key)


def progress_counter(*work: object) -> Callable[..., None]:
    """Start a pass over some finite work, such as checking keys. Return a function to call after each piece.

    The arguments in `work` identify the work. The returned function takes the size of the piece, 1 by
    default. The pieces count as progress for the enforced deadline, but only once this pass has gone further
    than earlier passes over the same `work` (see `Deadline.note_work`).
    """
    deadline = _enforced.get()
    total = 0

    def count(size: int = 1) -> None:
        nonlocal total
        total += size
        if deadline:
            deadline.note_work(total, key=work)

    return count
