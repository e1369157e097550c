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
      in cluster_legacy.c). If that node were also exporting, the new epoch would win back slots that the node
      has just given away but still claims. The new owner of those slots would then delete their keys.
    - With migration jobs, Valkey 9.1.2 crashes if an import finishes while writes are paused for an export.
      The assertion in `propagateNow`, called by `propagateSyncSlotsFinish` (cluster_migrateslots.c), does not
      allow for that pause.
    - A Redis node runs only one job at a time.
    """

    def __init__(self) -> None:
        self._changed = asyncio.Condition()
        self._exports: Counter[str] = Counter()
        self._imports: Counter[str] = Counter()

    @asynccontextmanager
    async def reserve(self, source: str, target: str, *, exclusive: bool) -> AsyncIterator[None]:
        """Wait until `source` is idle and `target` is not exporting, and keep it that way within the block.

        With `exclusive`, the target must not be importing from other sources either.
        """

        def can_start() -> bool:
            if self._exports[source] or self._imports[source] or self._exports[target]:
                return False
            if exclusive:
                return self._imports[target] == 0
            return True

        async with self._changed:
            await self._changed.wait_for(can_start)
            self._exports[source] += 1
            self._imports[target] += 1
        try:
            yield
        finally:
            self._exports[source] -= 1
            self._imports[target] -= 1
            async with self._changed:
                self._changed.notify_all()
            await asyncio.sleep(0)  # let waiting windows go first

    @asynccontextmanager
    async def reserve_target(self, target: str) -> AsyncIterator[None]:
        """Wait until `target` has no other imports, and allow no new ones within the block.

        The caller must be within a `reserve` block for the same target.
        """
        self._exports[target] += 1  # a node that counts as exporting gets no new windows
        try:
            self._imports[target] -= 1  # do not wait for the caller's own import
            try:
                async with self._changed:
                    self._changed.notify_all()  # another caller may be waiting for that count to drop
                    await self._changed.wait_for(lambda: self._imports[target] == 0)
            finally:
                self._imports[target] += 1
            yield
        finally:
            self._exports[target] -= 1
