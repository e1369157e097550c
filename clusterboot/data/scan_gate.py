"""Lets more urgent work hold back the scans of a run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager


class ScanGate:
    """Every batch of a scan passes this gate. `in_flight` counts those that have passed, and are not done."""

    def __init__(self) -> None:
        self.in_flight = 0
        self._open = asyncio.Event()
        self._open.set()

    @asynccontextmanager
    async def batch(self) -> AsyncIterator[None]:
        """Wait until the gate is open, and count the block as a batch in flight."""
        while not self._open.is_set():  # it may have closed again before this task woke up
            await self._open.wait()
        self.in_flight += 1
        try:
            yield
        finally:
            self.in_flight -= 1

    @contextmanager
    def closing_after(self, seconds: float) -> Iterator[None]:
        """Close the gate if the block takes longer than `seconds`. It opens when the block ends."""
        timer = asyncio.get_running_loop().call_later(seconds, self.close)
        try:
            yield
        finally:
            timer.cancel()
            self._open.set()

    def close(self) -> None:
        """Close the gate now. Call this only within `closing_after`, which opens it again."""
        self._open.clear()
