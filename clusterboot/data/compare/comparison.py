"""Compares all keys of two servers or clusters, by value. Only `delete_extra_keys` writes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

from clusterboot.core.keys.differences import MISSING, PIECE_BYTES
from clusterboot.data.compare.key_check import find_differences
from clusterboot.data.compare.sides import Keys, Reader, Readers, Side
from clusterboot.data.parts import parts_by_size
from clusterboot.data.results import Difference
from clusterboot.data.router import Routers
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Batch, BatchHandler, max_batch_keys
from clusterboot.events import CopyProgress
from clusterboot.wire.ask import now

# A filter is a context manager around the comparison of one batch. It gets the batch's keys and a dict for
# their differences. It may remove keys at any time, and it may remove differences on exit.
Filter = Callable[[set[bytes], dict[bytes, str]], AbstractAsyncContextManager[None]]

# The result names at most this many differing keys.
_MAX_NAMED = 10


@asynccontextmanager
async def _keep_all(keys: set[bytes], differing: dict[bytes, str]) -> AsyncIterator[None]:
    """The filter that removes nothing."""
    yield


class Comparison:
    """Compares the keys of two sides, and holds the results.

    `compared` is how many of the source's keys were compared, and `skipped` how many the filter left out.
    `counts` has the number of differences of each kind. `named` has the first few differences.

    Of the target's keys, the source lacks `extra_keys`, and also has `shared_keys`. SCAN repeats keys
    while a server's table shrinks, so `deleted_keys` has a count of its own.
    """

    def __init__(self, source: Side, target: Side, only_stable: Filter = _keep_all) -> None:
        """Take both sides, and a filter that leaves out the keys that are changing."""
        self._source = source
        self._target = target
        self._only_stable = only_stable
        self._max_keys = max_batch_keys(target.views)
        self.compared = 0
        self.skipped = 0
        self.extra_keys = 0
        self.shared_keys = 0
        self.deleted_keys = 0
        self._compared_bytes = 0
        self.counts: Counter[str] = Counter()
        self.named: list[Difference] = []
        self._stack = AsyncExitStack()
        self._idle_readers: defaultdict[int, list[Readers]] = defaultdict(list)

    async def run(self) -> None:
        """Compare each of the source's keys, and then look for keys that only the target has."""
        async with self._stack:
            await self._scan(self._source, self._compare_source_keys)
            self._target.session.run.begin_phase(
                "compare", "looking for extra keys in the target", "comparing the keys"
            )
            await self._scan(self._target, self._compare_extra_keys)

    async def measure_extra_keys(self) -> Counter[str]:
        """Count the keys that only the target has, and return their bytes of memory by node."""
        bytes_by_node: Counter[str] = Counter()

        async def measure(batch: Batch) -> None:
            extra = await self._find_extra_keys(batch)
            sizes = await extra.numbers("MEMORY USAGE")
            bytes_by_node[batch.origin.view.name] += sum(sizes)

        async with self._stack:
            await self._scan(self._target, measure)
        return bytes_by_node

    async def delete_extra_keys(self) -> None:
        """Delete the keys that only the target has. Unlike `run`, this writes."""
        main_session = self._target.session.run
        routers = Routers(main_session, self._target.views)

        async def delete(batch: Batch) -> None:
            extra = await self._find_extra_keys(batch)
            target = routers.for_worker(batch.reader.stack, batch.database)
            deleted = await target.unlink(extra.keys)
            self.deleted_keys += deleted

        async with self._stack:
            await self._scan(self._target, delete)

    async def _scan(self, side: Side, handle: BatchHandler) -> None:
        """Call `handle` for each batch of a side's keys, and report the progress."""
        latest = await side.keys.look()  # a migration has changed the target since its first look
        expected = sum(view.key_count for view in slot_owners(latest))
        listed = 0
        start = now()
        self._compared_bytes = 0

        async def handle_and_report(batch: Batch) -> None:
            nonlocal listed
            await handle(batch)
            listed += len(batch.keys)
            total = max(listed, expected)
            side.session.report(CopyProgress(listed, total, size=self._compared_bytes, seconds=now() - start))

        await side.keys.for_each_batch(handle_and_report, self._max_keys)

    async def _compare_source_keys(self, batch: Batch) -> None:
        # Add to the total only after the `await`, because other batches add to it at the same time.
        compared = await self._compare(batch)
        self.compared += compared
        self.skipped += len(batch.keys) - compared

    async def _compare_extra_keys(self, batch: Batch) -> None:
        extra = await self._find_extra_keys(batch)
        if extra.keys:
            await self._compare(extra)  # `compared` counts only the source's keys

    async def _find_extra_keys(self, batch: Batch) -> Batch:
        """Return those of the target's keys that the source lacks, and count them."""
        async with self._readers(batch.database) as readers:
            ttls = await readers.source.ask("PTTL", Keys.of(batch))
        extra = batch.only([ttl == MISSING for ttl in ttls])
        self.extra_keys += len(extra.keys)
        self.shared_keys += len(batch.keys) - len(extra.keys)
        return extra

    @asynccontextmanager
    async def _readers(self, database: int) -> AsyncIterator[Readers]:
        """Lend a pair of readers, one for each side. Only one batch can use a pair at a time."""
        idle = self._idle_readers[database]
        if idle:
            readers = idle.pop()
        else:
            source = Reader(self._source, database, self._stack)
            target = Reader(self._target, database, self._stack)
            readers = Readers(source=source, target=target)
        yield readers
        idle.append(readers)  # skipped after an error, so such a pair is never lent again

    async def _compare(self, batch: Batch) -> int:
        """Record the differences, and return how many of the keys were stable enough to compare."""
        database = batch.database
        stable = set(batch.keys)
        differing: dict[bytes, str] = {}
        # The filter may remove keys from `stable` and `differing` in place.
        async with self._only_stable(stable, differing), self._readers(database) as readers:
            if len(stable) < len(batch.keys):
                batch = batch.only([key in stable for key in batch.keys])
            keys = Keys.of(batch)
            replies = await readers.source.ask("MEMORY USAGE", keys)
            sizes = [size or 0 for size in replies]  # a key that is gone has no size
            self._compared_bytes += sum(sizes)
            for part in parts_by_size(sizes, PIECE_BYTES):
                differing |= await find_differences(readers, keys.part(part), sizes[part])
        self.counts.update(differing.values())
        for key, kind in differing.items():
            if len(self.named) >= _MAX_NAMED:
                break
            self.named.append(Difference(key=key, database=database, kind=kind))
        return len(stable)
