"""Takes stock of the sources and checks that the target can hold their keys, before any key is written."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from math import ceil
from typing import NamedTuple

from clusterboot.base.slots import Slots
from clusterboot.base.wording import MEGABYTE, megabytes, quoted_key
from clusterboot.core.keys.functions import Library, read_libraries
from clusterboot.core.keys.node_keys import used_databases
from clusterboot.core.nodes import memory
from clusterboot.core.nodes.memory import backlog_headroom, data_size, free_memory, memory_and_limit
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.safety.preflight import databases_needed
from clusterboot.data.counts import expiring_keys
from clusterboot.data.restore import target_checks
from clusterboot.data.restore.clocks import clock_warning, compare_clocks
from clusterboot.data.restore.encodings import lower_limits, read_encodings, sizes_on_target
from clusterboot.data.restore.key_checks import KeyChecks
from clusterboot.data.restore.libraries import conflicting_library
from clusterboot.data.restore.module_data import search_index_warnings
from clusterboot.data.results import OnExisting
from clusterboot.data.router import Router, Routers
from clusterboot.data.session import Session
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Batch, Origin, max_batch_keys
from clusterboot.data.sources.rdb_files import memory_when_saved
from clusterboot.data.sources.source import FileSource, KeyTotals, Source
from clusterboot.errors import NodeFailed, Problem, Refused, refusal, warning
from clusterboot.wire.raw import encode_per_key
from clusterboot.wire.replies import Rejected, permission_problem, raise_errors

# Extra bytes per key on a cluster node, for its slot index.
_SLOT_INDEX_BYTES = 16
# Bytes per key in a server's tables, which MEMORY USAGE omits.
_TABLE_BYTES = 24
# A RESTORE command is at most this many bytes larger than its key is in memory.
_COMMAND_OVERHEAD_BYTES = 64
# The keys' memory is multiplied by this factor, because hash tables grow in steps and clients keep writing.
_HEADROOM_FACTOR = 1.1


class Options(NamedTuple):
    """The user's choices. `command_with` returns the user's command line with words added, for hints."""

    existing: OnExisting | None
    dry_run: bool
    command_with: target_checks.CommandWith


class _SkippedFile(NamedTuple):
    """A file whose keys were not measured. `keys` is their number.

    Together, the keys need at most `max_bytes` on the primaries that own the file's `slots`.
    """

    slots: Slots
    keys: int
    max_bytes: int
    max_key_bytes: int


def _maxmemory(view: View) -> int | None:
    _, limit = memory_and_limit(view)
    return limit


class Inventory:
    """The totals of all sources added so far.

    `existing` is how many of the sources' `keys` the target already has. `needed_bytes` is how many extra
    bytes each primary needs. Both are known only if the keys were measured.
    """

    def __init__(
        self,
        session: Session,
        views: Views,
        options: Options,
        checks: KeyChecks,
        encodings: Mapping[str, int],
    ) -> None:
        self._session = session
        self._views = views
        self._policy = options.existing
        self._dry_run = options.dry_run
        self._command_with = options.command_with
        owners = slot_owners(views)
        # The keys' memory matters only if a dry run reports it, or if a maxmemory limits it.
        self._growth_matters = self._dry_run or any(_maxmemory(view) for view in owners)
        # Ask the target which keys it already has, because such a key adds less memory, or none.
        self._must_ask_target = self._growth_matters and any(view.key_count for view in owners)
        self._routers = Routers(session, views)
        self.encodings = encodings
        self.checks = checks
        self.source_views: list[View] = []  # one for each shard
        self.keys = 0
        self.outdated = 0
        self.expired = 0
        self.existing = 0
        self.needed_bytes: Counter[str] = Counter()
        self.freed_bytes: Counter[str] = Counter()  # by keys that are deleted before the copy
        self.libraries: dict[str, Library] = {}
        self.source_databases: set[int] = set()
        self._sent_bytes: Counter[str] = Counter()  # the RESTORE commands that each primary will get
        self._key_hashes_by_source: dict[Source, set[int]] = {}
        self._skipped_by_source: dict[Source, _SkippedFile] = {}
        self._warned_of_clocks = False

    async def add(self, source: Source, later: Sequence[Source], *, may_overlap: bool) -> None:
        """Add a source. Raises if anything forbids restoring it.

        `later` has the sources that will be added after this one. `may_overlap` means that another source
        may have some of the same keys.
        """
        session = self._session
        origins = await source.origins()
        self.source_views += [origin.view for origin in origins]
        counts = await self._count_keys(source, origins)
        if session.selection.database is None:
            await self._check_databases(origins, counts, later)
        for origin in origins:
            self.source_databases.update(used_databases(origin.view))
            if session.selection.pattern is None:
                await self._add_libraries(origin)
            await self._check_clock(source, origin)
            first_owner = slot_owners(self._views)[0]
            index_warnings = await search_index_warnings(session.fleet, first_owner, origin)
            session.warn(index_warnings)
        limits, values_will_grow = await self._find_lower_limits(origins[0])
        needs_types = any(self.checks.needs_types(origin) for origin in origins)
        must_measure = self._dry_run or may_overlap or values_will_grow or needs_types
        # Avoid measuring the keys if possible, because that scan would take a third of the run.
        if must_measure:
            is_skipped = False
        elif isinstance(source, FileSource):
            is_skipped = await self._try_skipping_file(source, origins, counts.total())
        else:
            is_skipped = self._fits_easily(origins)
        if is_skipped:
            self.keys += counts.total()
        else:
            await self._add_keys(source, origins, limits, may_overlap=may_overlap)

    async def _count_keys(self, source: Source, origins: Sequence[Origin]) -> Counter[int]:
        """Return the number of selected keys in each of a source's databases."""
        selection = self._session.selection
        counts: Counter[int] = Counter()
        if selection.pattern is None:
            for origin in origins:
                counts.update(selection.databases(origin.view))
            return counts

        async def count_batch(batch: Batch) -> None:
            counts[batch.database] += len(batch.keys)

        await source.for_each_batch(count_batch, max_batch_keys(self._views))
        return counts

    async def _check_databases(
        self, origins: Sequence[Origin], counts: Mapping[int, int], later: Sequence[Source]
    ) -> None:
        lacking = await target_checks.missing_databases(self._session.fleet, self._views, counts)
        if not lacking:
            return
        node, databases = lacking
        # Include the later sources, so that the hint asks for enough databases for the whole restore.
        all_origins = list(origins)
        for source in later:
            all_origins += await source.origins()
        source_views = [origin.view for origin in all_origins]
        needed = databases_needed([*self._views.values(), *source_views])
        keys_by_database = {number: counts[number] for number in databases}
        problem = target_checks.database_refusal(
            source=origins[0].source,
            keys=keys_by_database,
            node=self._views[node],
            needed=needed,
            command_with=self._command_with,
        )
        raise Refused(problem)

    async def _check_clock(self, source: Source, origin: Origin) -> None:
        has_ttls = expiring_keys(origin.view) > 0
        if isinstance(source, FileSource):
            loaded = await source.load()
            if loaded.keys > origin.view.key_count:  # the local server has dropped keys as expired
                has_ttls = True
        if has_ttls and not self._warned_of_clocks:
            clocks = await compare_clocks(self._session.fleet, self._views, origin)
            if clocks.skews:
                self._warned_of_clocks = True
                self._session.warn([clock_warning(clocks.skews, origin)])

    async def _find_lower_limits(self, origin: Origin) -> tuple[dict[str, int], bool]:
        """Return the target's encoding limits that may be lower than those of a source server.

        The second result says whether any limit is known to be lower. It is False if the source hides its
        settings.
        """
        if not origin.live:  # a file is loaded with the target's limits
            return {}, False
        if not self._growth_matters or not self.encodings:
            return {}, False
        with origin.rewording_errors():
            source_encodings = await read_encodings(origin.fleet, [origin.view])
        limits = lower_limits(self.encodings, source_encodings)
        is_certain = bool(source_encodings) and bool(limits)
        return limits, is_certain

    def _fits_easily(self, origins: Sequence[Origin]) -> bool:
        """Return whether every primary has room for twice the data of a whole live source."""
        targets = slot_owners(self._views)
        size = sum(data_size(origin.view.info) for origin in origins)
        return all(free_memory(view) - backlog_headroom(view) >= 2 * size for view in targets)

    async def _try_skipping_file(self, source: FileSource, origins: Sequence[Origin], keys: int) -> bool:
        """Return whether a file's keys need not be measured. If so, record the file as skipped."""
        [origin] = origins
        size = data_size(origin.view.info)
        loaded = await source.load()
        largest = loaded.max_key_bytes
        if largest > self.checks.max_harmless_bytes():
            return False
        max_bytes = 2 * (size + keys * _SLOT_INDEX_BYTES)  # doubled as a margin, as in `_fits_easily`
        self._skipped_by_source[source] = _SkippedFile(
            slots=origin.slots, keys=keys, max_bytes=max_bytes, max_key_bytes=largest
        )
        if not self.has_ample_memory(self._views):  # this includes the file that was just recorded
            del self._skipped_by_source[source]
            return False
        return True

    def has_ample_memory(self, views: Views) -> bool:
        """Return whether the skipped files fit, even if a file's keys all go to the same primary."""
        for view in slot_owners(views):
            limit = _maxmemory(view)
            if not limit:
                continue
            files = [file for file in self._skipped_by_source.values() if file.slots & view.me.slots]
            if not files:
                continue
            unmeasured = sum(file.max_bytes for file in files)
            largest_key = max(file.max_key_bytes for file in files)
            if self.peak_memory(view) + backlog_headroom(view) + unmeasured + largest_key > limit:
                return False
        return True

    async def measure_skipped_files(self) -> None:
        """Measure the skipped files after all, because later files or clients have used up the margin."""
        while self._skipped_by_source:
            source, file = self._skipped_by_source.popitem()
            self._session.begin_phase("check", source.name, f"reading {source.name}")
            self.keys -= file.keys  # `_add_keys` counts them again
            origins = await source.origins()
            await self._add_keys(source, origins, limits={}, may_overlap=False)

    async def _add_keys(
        self, source: Source, origins: Sequence[Origin], limits: Mapping[str, int], *, may_overlap: bool
    ) -> None:
        needed: Counter[str] = Counter()
        keys = 0
        measured_bytes = 0

        async def add_batch(batch: Batch) -> None:
            nonlocal keys, measured_bytes
            if may_overlap:
                self._refuse_overlap(source, batch)
            await self.checks.check_types(batch)
            sizes = await batch.sizes()
            # Leave out the keys that no longer exist.
            batch = batch.only([size != 0 for size in sizes])
            sizes = [size for size in sizes if size]
            target = self._routers.for_worker(batch.reader.stack, batch.database)
            await self.checks.check_sizes(batch, sizes, target.owners)
            expanded_sizes = await sizes_on_target(batch, sizes, limits)
            growths = await self._growth(batch, target, expanded_sizes)
            for slot, size, growth in zip(batch.slots, sizes, growths, strict=True):
                owner = target.owners[slot]
                needed[owner] += growth
                if growth != 0 or self._policy == "replace":  # otherwise the target keeps its own key
                    self._sent_bytes[owner] += size + _COMMAND_OVERHEAD_BYTES
            keys += len(sizes)
            measured_bytes += sum(sizes)

        totals = await source.for_each_batch(add_batch, max_batch_keys(self._views))
        self.checks.refuse_unreadable()
        self.keys += keys
        self.outdated += totals.outdated
        self.expired += max(0, totals.keys - keys)  # a key that was counted but not measured has expired
        correction = self._correction(source, origins, totals, keys=keys, measured_bytes=measured_bytes)
        for name, size in needed.items():
            self.needed_bytes[name] += int(size * correction)

    def _correction(
        self, source: Source, origins: Sequence[Origin], totals: KeyTotals, keys: int, measured_bytes: int
    ) -> float:
        """Return the factor that turns the `measured_bytes` into the memory that the keys really need.

        `keys` is the number of keys that were measured.
        """
        # MEMORY USAGE omits the server's tables and only samples big values, so take the total from INFO.
        bytes_in_info = sum(data_size(origin.view.info) for origin in origins)
        total: float
        if self._session.selection.is_partial:  # INFO is of no use, because it includes unselected keys
            total = measured_bytes + keys * _TABLE_BYTES
        else:
            keys_in_info = max(1, keys + totals.outdated)
            total = keys * bytes_in_info / keys_in_info  # without the share of the outdated keys
        total += keys * _SLOT_INDEX_BYTES
        correction = max(1.0, total / max(1, measured_bytes))
        if isinstance(source, FileSource) and not self.encodings:
            # The target's settings are unknown, so assume those of the server that saved the file.
            saved_size = memory_when_saved(source.file)
            if saved_size:
                correction *= min(1.0, saved_size / max(1, bytes_in_info))
        return correction

    async def _add_libraries(self, origin: Origin) -> None:
        count = origin.view.info.get("number_of_libraries")
        if count is not None and to_int(count) == 0:
            return  # no libraries: skip the query, so that the user does not need FUNCTION permissions
        with origin.rewording_errors():
            incoming = await read_libraries(origin.fleet, origin.view)
        # If INFO has the count, it is above 0 here, so the server has libraries even if it listed none.
        if not incoming and "number_of_libraries" in origin.view.info:
            message = f"the functions of {origin.source} are not restored: it has FUNCTION renamed or "
            message += "disabled."
            hint = "load them manually on all primaries"
            self._session.warn([warning("functions-differ", message, hint=hint)])
        for name, library in incoming.items():
            if other := conflicting_library(name, library, self.libraries):
                message = f"the library {name} in {origin.source} is not restored, "
                message += f"because it conflicts with the library {other} from an earlier shard."
                hint = "check the functions after the restore, because they differed between shards"
                self._session.warn([warning("functions-differ", message, hint=hint)])
            else:
                self.libraries[name] = library

    def _refuse_overlap(self, source: Source, batch: Batch) -> None:
        # Store hashes of the key names, which need less memory than the names themselves.
        database = batch.database
        key_by_hash = {hash((database, key)): key for key in batch.keys}
        for other, seen in self._key_hashes_by_source.items():
            if other is source:
                continue
            if shared := seen.intersection(key_by_hash):
                key = quoted_key(key_by_hash[shared.pop()])
                message = f"{other.name} and {source.name} both have the key {key}."
                hint = "restore the newer source first, and then the older one with --existing keep"
                raise Refused(refusal("backup-overlaps", message, hint=hint))
        self._key_hashes_by_source.setdefault(source, set()).update(key_by_hash)

    async def _growth(self, batch: Batch, target: Router, sizes: list[int]) -> list[int]:
        """Return how many bytes each key adds to the target."""
        if not self._must_ask_target:
            return sizes
        replies = await target.ask("MEMORY USAGE", batch.slots, encode_per_key(["MEMORY USAGE"], batch.keys))
        for slot, reply in zip(batch.slots, replies, strict=True):
            if isinstance(reply, Rejected) and reply.denied:
                raise NodeFailed(permission_problem(target.owners[slot], [reply], ["+memory|usage"]))
            raise_errors(target.owners[slot], reply)
        absent_count = replies.count(None)  # the other replies are the sizes of existing keys
        self.existing += len(replies) - absent_count
        pairs = zip(sizes, replies, strict=True)
        if self._policy == "replace":
            # Count a key that shrinks as 0. It may be written last, so the memory that it frees is no help.
            return [
                max(0, size - old_size) if isinstance(old_size, int) else size for size, old_size in pairs
            ]
        return [size if old_size is None else 0 for size, old_size in pairs]

    def peak_memory(self, view: View) -> int:
        """Estimate a primary's peak memory use during the restore, in bytes, including a reserve."""
        name = view.name
        used, _ = memory_and_limit(view)
        staying = max(0, (used or 0) - self.freed_bytes[name])
        key_bytes = _HEADROOM_FACTOR * self.needed_bytes[name]
        backlog = 0
        if memory.has_backlog(view):
            backlog = min(self._sent_bytes[name], backlog_headroom(view))
        second_copy = self.checks.largest_key[name]  # a big key is in memory twice while it arrives
        return int(staying + key_bytes + backlog + second_copy)

    def peak_memory_percent(self, views: Views) -> int | None:
        """Return the highest percentage of maxmemory that any primary reaches, or None if none has one."""
        percentages = []
        for view in slot_owners(views):
            if limit := _maxmemory(view):
                percentages.append(memory.percent_full(self.peak_memory(view), limit))
        return max(percentages, default=None)

    def memory_refusals(self, views: Views) -> Iterator[Problem]:
        """Yield a refusal for each primary that would exceed its maxmemory."""
        for view in slot_owners(views):
            peak = self.peak_memory(view)
            limit = _maxmemory(view)
            gets_keys = self._sent_bytes[view.name] > 0
            if gets_keys and limit and peak > limit:
                rounded_up = MEGABYTE * ceil(peak / MEGABYTE)
                message = f"{view.name} would exceed its maxmemory of {megabytes(limit)}: it needs about "
                message += f"{megabytes(rounded_up)} for the restore."
                hint = "raise maxmemory on it and its replicas"
                if not view.is_standalone:
                    hint += ", or restore into a cluster with more primaries"
                yield refusal("too-little-memory", message, view.name, hint=hint)
