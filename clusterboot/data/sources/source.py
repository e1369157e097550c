"""The interface for the sources that `restore` reads keys from, and the simplest source: an RDB file."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from clusterboot.base.slots import ALL_SLOTS, SLOT_COUNT, Slots, union
from clusterboot.base.wording import with_verb
from clusterboot.data.counts import is_wide_gap
from clusterboot.data.session import Session
from clusterboot.data.sources.batches import Batch, BatchHandler, Origin, Scan
from clusterboot.data.sources.file_formats import aof_warnings
from clusterboot.data.sources.rdb_files import RdbFile, writer_of
from clusterboot.data.sources.rdb_server import LoadedFile, RdbServers
from clusterboot.errors import Problem, warning

# A range of slots without keys is reported only if it is wider than this.
_MIN_GAP_SLOTS = 100
# In addition, the chance that random keys leave the range empty must be at most this high.
_GAP_CHANCE = 1e-15


class KeyTotals(NamedTuple):
    """A source's key counts.

    `keys` counts the keys in the source's slots, including expired ones. `outdated` counts the keys that a
    file holds outside the slots of its shard.
    """

    keys: int
    outdated: int = 0


class Source(Protocol):
    """An RDB file, a standalone server or a cluster. `name` is the name that the user gave for it."""

    name: str

    async def origins(self) -> list[Origin]:
        """Return the servers that currently hold its keys, one per shard."""

    async def for_each_batch(self, handle: BatchHandler, max_keys: int) -> KeyTotals:
        """Call `handle` for each batch of its keys. For `max_keys`, see `max_batch_keys`."""


class FileSource:
    """An RDB file, which a local server loads on demand.

    If the file has no manifest entry, `used_slots` collects the slots of the keys that have been read.
    """

    def __init__(self, session: Session, file: RdbFile, servers: RdbServers) -> None:
        self.name = str(file.path)
        self._session = session
        self.file = file
        self._servers = servers
        self.used_slots: set[int] = set()

    async def origins(self) -> list[Origin]:
        """Return the local server, with the file loaded."""
        loaded = await self.load()
        self._session.warn(_incomplete_file_warnings(self.file, loaded.keys))
        writer = writer_of(self.file)
        return [Origin(self.name, loaded.fleet, loaded.view, slots=self.file.slots, file_writer=writer)]

    async def for_each_batch(self, handle: BatchHandler, max_keys: int) -> KeyTotals:
        """Call `handle` for each batch of keys in the file's slots."""
        [origin] = await self.origins()
        scan = Scan(origin)

        async def record_and_handle(batch: Batch) -> None:
            self.used_slots.update(batch.slots)
            await handle(batch)

        handler = handle if self.file.shard else record_and_handle  # a manifest already names the slots
        await scan.run(self._session, handler, max_keys)
        if self._session.selection.is_partial:
            # Leave the expired keys out of the total, because the server does not say which keys they were.
            return KeyTotals(keys=scan.keys, outdated=scan.skipped)
        loaded = await self.load()  # the file is still loaded, so this only looks up its key count
        return KeyTotals(keys=loaded.keys - scan.skipped, outdated=scan.skipped)

    async def load(self) -> LoadedFile:
        """Load the file, unless it is still loaded."""
        return await self._servers.load(self.file)


def _incomplete_file_warnings(file: RdbFile, keys: int) -> Iterator[Problem]:
    if file.shard is None:
        yield from aof_warnings(file.path, file.head)
    elif is_wide_gap(missing=file.shard.keys - keys, total=file.shard.keys):
        message = f"{file.path} has only {keys:,} of the {file.shard.keys:,} keys that its manifest lists."
        hint = (
            f"use another backup, unless clients were deleting keys; {file.shard.node} may have lacked them"
        )
        yield warning("keys-missing", message, hint=hint)


def empty_slot_warnings(sources: Sequence[Source]) -> Iterator[Problem]:
    """Yield a warning if the files that have no manifest seem to leave out a shard.

    Call this only after all files have been read.
    """
    file_sources = [source for source in sources if isinstance(source, FileSource)]
    has_live_source = len(file_sources) != len(sources)
    if has_live_source:  # the live source may have the keys that the files lack
        return
    without_manifest = [source for source in file_sources if not source.file.shard]
    used = union(Slots.from_numbers(source.used_slots) for source in without_manifest)
    in_manifests = union(source.file.slots for source in file_sources if source.file.shard)
    empty = ALL_SLOTS - used - in_manifests
    if gaps := unlikely_gaps(empty, used_count=len(used)):
        names = [source.name for source in without_manifest]
        message = f"{with_verb(names, 'has')} no keys in {gaps.phrase}."
        hint = "to restore a whole cluster, pass one file per shard"
        yield warning("slots-without-keys", message, hint=hint)


def unlikely_gaps(empty: Slots, used_count: int) -> Slots:
    """Return the ranges in `empty` that are too wide to be empty by chance.

    `used_count` is the number of slots that have keys. Those slots are assumed to be spread at random.
    """
    # The chance that all used slots miss a given share of the slots is (1 - share) ** used_count. Solve
    # that for the share at which the chance equals `_GAP_CHANCE`.
    tries = max(1, used_count)
    miss_chance_per_try = _GAP_CHANCE ** (1 / tries)
    gap_share = 1 - miss_chance_per_try
    min_width = max(_MIN_GAP_SLOTS, SLOT_COUNT * gap_share)
    # Keep the ranges that exceed `min_width` by at least one slot. The width of a range is `high - low + 1`.
    return Slots.of((low, high) for low, high in empty.ranges if high - low >= min_width)
