"""An event loop with a virtual clock. Instead of waiting, it jumps to the next timer.

    result = virtual.run(main())

A test that would take minutes takes milliseconds, and its result does not depend on the machine. Work for
threads runs immediately, and no connection can be made.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar
from unittest import mock

T = TypeVar("T")

# If the clock has not advanced after this many rounds, assume that the code under test never waits.
_MOST_ROUNDS = 50_000


class Stuck(AssertionError):
    """The code under test waits for something that never comes, or does not wait at all."""


class _Selector(selectors.DefaultSelector):
    def __init__(self, advance: Callable[[float | None], None]) -> None:
        super().__init__()
        self._advance = advance

    def select(self, timeout: float | None = None) -> Any:
        self._advance(timeout)
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    """The loop; `time()` starts at 1,000 seconds."""

    def __init__(self) -> None:
        self._now = 1000.0
        self._rounds = 0
        super().__init__(_Selector(self._advance))

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now

    def _advance(self, timeout: float | None) -> None:
        if timeout is None:
            raise Stuck("the loop waits for something that never comes")
        if timeout > 0:
            self._now += timeout
            self._rounds = 0
        else:
            self._rounds += 1
            if self._rounds > _MOST_ROUNDS:
                raise Stuck("the loop goes round and round without waiting")

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Do the work immediately, in this thread."""
        done: asyncio.Future[Any] = self.create_future()
        try:
            done.set_result(func(*args))
        except Exception as error:
            done.set_exception(error)
        return done

    async def create_connection(self, *args: Any, **kwargs: Any) -> Any:
        """Refuse every connection."""
        await asyncio.sleep(0.001)
        raise ConnectionRefusedError(111, "Connection refused")


def run(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion on its own loop."""
    runner = asyncio.Runner(loop_factory=VirtualLoop)
    # A `Deadline` reads `time.monotonic`, the clock that ordinary event loops use.
    with runner, mock.patch("time.monotonic", runner.get_loop().time):
        return runner.run(main)
