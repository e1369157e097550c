"""Takes stock of the sources and checks that the target can hold their keys, before any key is written."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from math import ceil
from typing import NamedTuple

from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.slots import Slots
from clusterboot.base.wording import megabytes, truncate_with_note
from clusterboot.errors import NodeFailed, Problem, Refused, raise_problems, refusal, warning
from clusterboot.keys.big_keys import MAX_SECONDS_PER_BYTE, current_timeout, measure_key
from clusterboot.keys.functions import Library, read_libraries
from clusterboot.keys.modules import first_module_type
from clusterboot.nodes import memory
from clusterboot.nodes.memory import backlog_headroom, data_size, free_memory, memory_and_limit
from clusterboot.nodes.views import View, Views, to_int
from clusterboot.restoring import target_checks
from clusterboot.restoring.libraries import conflicting_library
from clusterboot.restoring.target_checks import SizeLimits
from clusterboot.results import OnExisting
from clusterboot.transfer.batches import Batch, Origin, Values
from clusterboot.transfer.session import Session
from clusterboot.transfer.shards import slot_owners
from clusterboot.transfer.source import FileSource, Source
from clusterboot.wire.raw import encode_per_key
from clusterboot.wire.replies import Rejected, permission_problem, raise_errors

# Extra bytes per key on a cluster node, for its slot index.
_SLOT_INDEX_BYTES = 16
# Max bytes by which a RESTORE command exceeds its key's size in memory.
_COMMAND_OVERHEAD_BYTES = 64
# Allows for hash tables that grow in steps and for clients that keep writing.
_HEADROOM_FACTOR = 1.1
# Keys up to this size are not checked, because they are never too big to restore and never block a server.
_BIG_KEY_BYTES = 2**20


class _SkippedFile(NamedTuple):
    """A file whose `keys` were not measured. They need at most `max_bytes` on the owners of its `slots`."""

    slots: Slots
    keys: int
    max_bytes: int
    max_key_bytes: int


class Inventory:
    """The totals of all sources added so far.

    `existing` is how many of the sources' `keys` the target already has. `needed_bytes` is how many extra
    bytes each primary needs. Both are known only if the keys were measured.
    """

    def __init__(
        self, session: Session, views: Views, policy: OnExisting | None, limits: SizeLimits, *, dry_run: bool
    ) -> None:
        self._session = session
        self._views = views
        self._policy = policy
        self._dry_run = dry_run
        needs_growth = dry_run or any(memory_and_limit(view)[1] for view in slot_owners(views))
        self._asks_target = needs_growth and any(view.key_count for view in slot_owners(views))
        self._limits = limits
        self._max_value_bytes = min(min(limits[view.name].values()) for view in slot_owners(views))
        self.shards = self.keys = self.outdated = self.expired = self.existing = 0
        self.needed_bytes: Counter[str] = Counter()
        self.libraries: dict[str, Library] = {}
        self._sent_bytes: Counter[str] = Counter()
        self._largest_key: Counter[str] = Counter()
        self._key_hashes: dict[Source, set[int]] = {}
        self._skipped: dict[Source, _SkippedFile] = {}

    async def add(self, source: Source, later: Sequence[Source], *, may_overlap: bool) -> None:
        """Add a source. Raises if anything forbids restoring it.

        The `later` sources will be added after it. `may_overlap` means that other sources may share its keys.
        """
        session, views, origins = self._session, self._views, await source.origins()
        self.shards += len(origins)
        raise_problems(await target_checks.database_refusals(session.fleet, views, origins, later))
        for origin in origins:
            await self._add_libraries(origin)
        lacking = target_checks.lacking_modules(views, origins)
        if self._dry_run or may_overlap or lacking or not await self._try_skipping(source, origins):
            await self._add_keys(source, origins, lacking, may_overlap=may_overlap)
        else:  # skip the scan, which takes a third of the run
            self.keys += sum(origin.view.key_count for origin in origins)

    async def _try_skipping(self, source: Source, origins: Sequence[Origin]) -> bool:
        """Return whether a source's keys need not be measured. A skipped file is recorded."""
        targets = slot_owners(self._views)
        size = sum(data_size(origin.view.info) for origin in origins)
        if not isinstance(source, FileSource):
            # Measuring means reading a live source twice, so skip it if its keys easily fit on any primary.
            return all(free_memory(view) - backlog_headroom(view) >= 2 * size for view in targets)
        [origin], largest = origins, (await source.load()).max_key_bytes
        blocks_at = min(view.node_timeout for view in targets) / 2 / MAX_SECONDS_PER_BYTE
        if largest > min(blocks_at, self._max_value_bytes):
            return False
        keys = origin.view.key_count
        self._skipped[source] = _SkippedFile(
            origin.slots, keys, 2 * (size + keys * _SLOT_INDEX_BYTES), largest
        )
        if not self.has_ample_memory(self._views):
            del self._skipped[source]
        return source in self._skipped

    def has_ample_memory(self, views: Views) -> bool:
        """Return whether the skipped files fit, however unevenly their keys are spread over their slots."""
        for view in slot_owners(views):
            limit = memory_and_limit(view)[1]
            if limit and (files := [file for file in self._skipped.values() if file.slots & view.me.slots]):
                unmeasured = sum(file.max_bytes for file in files) + max(file.max_key_bytes for file in files)
                if self.peak_memory(view) + backlog_headroom(view) + unmeasured > limit:
                    return False
        return True

    async def measure_skipped_files(self) -> None:
        """Measure the skipped files after all, because later files or clients have used up the margin."""
        while self._skipped:
            source, file = self._skipped.popitem()
            self._session.begin_phase("check", source.name, f"reading {source.name}")
            self.keys -= file.keys
            await self._add_keys(source, await source.origins(), {}, may_overlap=False)

    async def _add_keys(
        self, source: Source, origins: Sequence[Origin], lacking: Mapping[str, str], *, may_overlap: bool
    ) -> None:
        needed: Counter[str] = Counter()
        keys = measured = 0

        async def add_batch(batch: Batch) -> None:
            nonlocal keys, measured
            if may_overlap:
                self._refuse_overlap(source, batch)
            if lacking and (kind := first_module_type(await batch.types())):
                node, missing = next(iter(lacking.items()))
                raise Refused(target_checks.missing_module_refusal(source.name, kind, node, missing))
            sizes = await batch.sizes()
            batch, sizes = batch.only([*map(bool, sizes)]), [*filter(None, sizes)]
            await self._check_big_keys(batch, sizes)
            for slot, size, growth in zip(batch.slots, sizes, await self._growth(batch, sizes), strict=True):
                owner = batch.target.owners[slot]
                needed[owner] += growth
                if growth or self._policy == "replace":
                    self._sent_bytes[owner] += size + _COMMAND_OVERHEAD_BYTES
            keys, measured = keys + len(sizes), measured + sum(sizes)

        totals = await source.for_each_batch(self._views, add_batch)
        self.keys += keys
        self.outdated += totals.outdated
        self.expired += max(0, totals.keys - keys)
        # MEMORY USAGE omits the server's tables and only samples big values, so take the total from INFO.
        size = sum(data_size(origin.view.info) for origin in origins)
        average = size / max(1, keys + totals.outdated) + _SLOT_INDEX_BYTES
        correction = max(1.0, keys * average / max(1, measured))
        self.needed_bytes.update({name: int(size * correction) for name, size in needed.items()})

    async def _add_libraries(self, origin: Origin) -> None:
        if not to_int(origin.view.info.get("number_of_libraries", "1")):
            return  # no libraries: skip the query, so that the user does not need FUNCTION permissions
        with origin.rewording_errors():
            incoming = await read_libraries(origin.fleet, origin.view)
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
        hashes = {hash((batch.database, key)): key for key in batch.keys}
        for other, seen in self._key_hashes.items():
            if other is not source and (both := seen.intersection(hashes)):
                key = _format_key(hashes[both.pop()])
                message = f"{other.name} and {source.name} both have the key {key}."
                hint = "restore the newer source first, and then the older one with --existing keep"
                raise Refused(refusal("backup-overlaps", message, hint=hint))
        self._key_hashes.setdefault(source, set()).update(hashes)

    async def _growth(self, batch: Batch, sizes: list[int]) -> list[int]:
        """Return how many bytes each key adds to the target."""
        if not self._asks_target:
            return sizes
        target = batch.target
        replies = await target.ask("MEMORY USAGE", batch.slots, encode_per_key(["MEMORY USAGE"], batch.keys))
        for slot, reply in zip(batch.slots, replies, strict=True):
            if isinstance(reply, Rejected) and reply.denied:
                raise NodeFailed(permission_problem(target.owners[slot], [reply], ["+memory|usage"]))
            raise_errors(target.owners[slot], reply)
        self.existing += len(replies) - replies.count(None)
        pairs = zip(sizes, replies, strict=True)
        if self._policy == "replace":
            # A key that shrinks may be written last, so do not count on the memory that it frees.
            return [max(0, size - old) if isinstance(old, int) else size for size, old in pairs]
        return [size if old is None else 0 for size, old in pairs]

    async def _check_big_keys(self, batch: Batch, sizes: list[int]) -> None:
        """Refuse keys too big for their owner to accept, and warn about keys that would block it too long."""
        for key, slot, size in zip(batch.keys, batch.slots, sizes, strict=True):
            if size <= _BIG_KEY_BYTES:
                continue
            owner, origin = self._views[batch.target.owners[slot]], batch.scan.origin
            self._largest_key[owner.name] = max(size, self._largest_key[owner.name])
            if size > self._max_value_bytes:
                values = await batch._replace(keys=[key], slots=[slot]).values()
                self.check_value_sizes(values)
            if size * MAX_SECONDS_PER_BYTE > owner.node_timeout / 2:
                name = key.decode(errors="surrogateescape")
                with origin.rewording_errors():
                    cost = await measure_key(origin.fleet, origin.view.name, batch.database, name)
                if cost.seconds > owner.node_timeout / 2:
                    self._session.warn([_slow_key_warning(key, cost.seconds, owner)])

    def check_value_sizes(self, values: Values) -> None:
        """Raise Refused if a value is larger than the target accepts in one command."""
        if (size := max(map(len, values.dumps), default=0)) >= self._max_value_bytes:
            key = values.keys[[*map(len, values.dumps)].index(size)]
            raise_problems([_big_key_refusal(key, size, self._limits)])

    def peak_memory(self, view: View) -> int:
        """Estimate a primary's peak memory use during the restore, in bytes, including a reserve."""
        name = view.name
        backlog = min(self._sent_bytes[name], backlog_headroom(view)) if memory.has_backlog(view) else 0
        used = memory_and_limit(view)[0] or 0
        # A big key is in memory twice while it arrives.
        return int(used + _HEADROOM_FACTOR * self.needed_bytes[name] + backlog + self._largest_key[name])

    def peak_memory_percent(self, views: Views) -> int | None:
        """Return the highest percentage of maxmemory that any primary reaches, or None if none has one."""
        limits = ((view, memory_and_limit(view)[1]) for view in slot_owners(views))
        percentages = (memory.percent_full(self.peak_memory(view), limit) for view, limit in limits if limit)
        return max(percentages, default=None)

    def memory_refusals(self, views: Views) -> Iterator[Problem]:
        """Yield a refusal for each primary that would exceed its maxmemory."""
        for view in slot_owners(views):
            peak, limit = self.peak_memory(view), memory_and_limit(view)[1]
            if limit and self._sent_bytes[view.name] and peak > limit:
                message = f"{view.name} would exceed its maxmemory of {megabytes(limit)}: it needs about "
                message += f"{megabytes(1e6 * ceil(peak / 1e6))} for the restore."
                hint = "raise maxmemory on it and its replicas, or restore into a cluster with more primaries"
                yield refusal("too-little-memory", message, view.name, hint=hint)


def _big_key_refusal(key: bytes, size: int, limits: SizeLimits) -> Problem:
    message = f"the key {_format_key(key)} is {megabytes(size)}, more than the nodes accept in one command."
    # Larger keys may follow, so a limit is raised to at least its default.
    needed = {
        setting: max(size * 5 // 4, default) for setting, default in target_checks.SIZE_DEFAULTS.items()
    }
    too_low = {
        name: {setting: value for setting, value in values.items() if value < needed[setting]}
        for name, values in limits.items()
    }
    lines = config_set_lines(
        {name: {setting: needed[setting] for setting in too_low[name]} for name in too_low}
    )
    shown = (*lines, "after the restore, set them back:", *config_set_lines(too_low))
    return refusal("key-too-big", message).with_hint("raise their limits:", commands=lines, extra_lines=shown)


def _slow_key_warning(key: bytes, seconds: float, owner: View) -> Problem:
    message = f"restoring the key {_format_key(key)} may block {owner.name} for about {seconds:.1f} s, "
    message += f"and a node that is silent for {owner.node_timeout:g} s is failed over."
    hint = f"set cluster-node-timeout to {1000 * ceil(2 * seconds + 1)} on all nodes for the restore, "
    hint += f"and back to {current_timeout(owner)} afterward"
    return warning("key-too-big", message, owner.name, hint=hint)


def _format_key(key: bytes) -> str:
    return repr(truncate_with_note(key.decode(errors="surrogateescape"), 100))
