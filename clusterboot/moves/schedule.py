"""Decides which nodes may export or import slots at any given moment."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Schedule:
    """Tracks which nodes are currently exporting slots and which are importing them.

    A node never does both at the same time:

    - When keys are copied, SETSLOT NODE gives the target a new epoch (clusterBumpConfigEpochWithoutConsensus
      in cluster_legacy.c). If that node were also exporting, the new epoch would win back slots that it has
      just given away but still claims. Their new owner would then delete their keys.
    - With migration jobs, Valkey 9.1.2 crashes if an import finishes while writes are paused for an export.
      The assertion in `propagateNow`, called by `propagateSyncSlotsFinish` (cluster_migrateslots.c), does not
      allow for that pause.
    - A Redis node runs only one job at a time.
    """

    def __init__(self) -> None:
        self._free = asyncio.Condition()
        self._sends: Counter[str] = Counter()
        self._takes: Counter[str] = Counter()

    @asynccontextmanager
    async def window(self, source: str, target: str, *, alone: bool) -> AsyncIterator[None]:
        """Wait until `source` is idle and `target` is not exporting, and keep it that way within the block.

        With `alone`, the target must not be importing from other sources either.
        """

        def free() -> bool:
            busy = self._sends[source] or self._takes[source] or self._sends[target]
            return not (busy or (self._takes[target] and alone))

        async with self._free:
            await self._free.wait_for(free)
            self._sends[source] += 1
            self._takes[target] += 1
        try:
            yield
        finally:
            self._sends[source] -= 1
            self._takes[target] -= 1
            async with self._free:
                self._free.notify_all()
            await asyncio.sleep(0)  # let waiting windows go first

    @asynccontextmanager
    async def alone_with(self, target: str) -> AsyncIterator[None]:
        """Within `window`, wait until `target` has no other imports, and allow none within the block."""
        self._sends[target] += 1  # keeps other windows from starting
        try:
            self._takes[target] -= 1
            try:
                async with self._free:
                    self._free.notify_all()
                    await self._free.wait_for(lambda: not self._takes[target])
            finally:
                self._takes[target] += 1
            yield
        finally:
            self._sends[target] -= 1
