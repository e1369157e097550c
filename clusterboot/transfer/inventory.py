"""What RDB files contain, and what that means for the target: all are read before a key is written."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from math import ceil
from pathlib import Path

from clusterboot.command_lines import call
from clusterboot.errors import Problem, Refused, refusal, warning
from clusterboot.nodes.memory import data_size, memory, percent
from clusterboot.nodes.views import View, Views, number
from clusterboot.rebalance.big_keys import MAX_SECONDS_PER_BYTE, measure_key
from clusterboot.rebalance.functions import Libraries, Library, libraries
from clusterboot.results import Existing
from clusterboot.throwaway.rdb_server import Loaded
from clusterboot.transfer.batches import Batch, for_each_batch
from clusterboot.transfer.session import Session, refuse
from clusterboot.transfer.shards import owners
from clusterboot.transfer.target_checks import SIZE_LIMITS, lacks_databases, lacks_modules
from clusterboot.wire.raw import as_bulks, before_key
from clusterboot.wire.replies import raise_errors
from clusterboot.wording import beginning, megabytes

# Bytes that a key takes more on a cluster node, which lists it under its slot.
_PER_KEY = 16
# Tables grow in steps, and clients continue to write.
_RESERVE = 1.1
# No server refuses or is blocked by a smaller key.
_BIG = 2**20


class Inventory:
    """The sums over all files that were added.

    Of their `keys`, the target has `existing` already; these are counted only where it matters. `needed` is
    the memory that each primary needs more, in bytes, if it has a maxmemory or this is a dry run.
    """

    def __init__(
        self, session: Session, views: Views, policy: Existing | None, max_value: int, *, dry_run: bool
    ) -> None:
        self._session = session
        self._views = views
        self._policy = policy
        self._exact = dry_run or any(memory(view)[1] for view in owners(views))
        self._compares = self._exact and any(view.keys for view in owners(views))
        self._max_value = max_value
        self.keys = self.expired = self.existing = 0
        self.needed: Counter[str] = Counter()
        self.libraries: dict[str, Library] = {}
        self._largest: Counter[str] = Counter()
        self._seen: dict[Path, set[int]] = {}

    async def add(self, loaded: Loaded, *, may_overlap: bool) -> None:
        """Add a file, and raise what forbids restoring it. `may_overlap`: another may have the same keys."""
        session, views = self._session, self._views
        refuse(await lacks_databases(session.fleet, views, loaded))
        refuse(await lacks_modules(views, loaded))
        self._add_libraries(loaded, await libraries(loaded.fleet, loaded.view))
        blocks_at = min(view.node_timeout for view in owners(views)) / 2 / MAX_SECONDS_PER_BYTE
        if self._exact or may_overlap or data_size(loaded.view.info) > min(blocks_at, self._max_value):
            await self._add_keys(loaded, may_overlap=may_overlap)
        else:  # no key can matter, and listing them would take a third of the run
            self.keys += loaded.view.keys

    async def _add_keys(self, loaded: Loaded, *, may_overlap: bool) -> None:
        needed: Counter[str] = Counter()
        keys = measured = 0

        async def add_batch(batch: Batch) -> None:
            nonlocal keys, measured
            if may_overlap:
                self._refuse_overlap(batch)
            sizes = await batch.sizes()
            await self._check_big_keys(batch, sizes)
            for slot, size in zip(batch.slots, await self._growth(batch, sizes), strict=True):
                needed[batch.target.owners[slot]] += size
            keys, measured = keys + len(sizes), measured + sum(sizes)

        listed = await for_each_batch(self._session, self._views, loaded, add_batch) + keys
        self.keys += keys
        self.expired += max(0, loaded.keys - listed)
        # MEMORY USAGE leaves out the tables of a server, and only samples big values.
        factor = keys * (data_size(loaded.view.info) / max(1, listed) + _PER_KEY) / max(1, measured)
        self.needed.update({name: int(size * max(1.0, factor)) for name, size in needed.items()})

    def _add_libraries(self, loaded: Loaded, incoming: Libraries) -> None:
        for name, library in incoming.items():
            if self.libraries.setdefault(name, library).script != library.script:
                message = f"{loaded.file.path} has the library {name} with other code than an earlier file, "
                message += "whose code is restored."
                hint = "check the library after the restore"
                self._session.warn([warning("functions-differ", message, hint=hint)])

    def _refuse_overlap(self, batch: Batch) -> None:
        # Hashes take a fraction of the memory of the keys.
        path, hashes = batch.loaded.file.path, {hash((batch.database, key)): key for key in batch.keys}
        for other, seen in self._seen.items():
            if other != path and (both := seen.intersection(hashes)):
                message = f"{other} and {path} both have the key {_shown(hashes[both.pop()])}."
                hint = "restore the newer file first, and then the older one with --existing keep"
                raise Refused(refusal("backup-overlaps", message, hint=hint))
        self._seen.setdefault(path, set()).update(hashes)

    async def _growth(self, batch: Batch, sizes: list[int]) -> list[int]:
        """Return by how many bytes each key lets the target grow."""
        if not self._compares:
            return sizes
        start, target = before_key("MEMORY USAGE"), batch.target
        commands = [start + key for key in as_bulks(batch.keys)]
        replies = await target.ask("MEMORY USAGE", batch.slots, commands)
        for slot, reply in zip(batch.slots, replies, strict=True):
            raise_errors(target.owners[slot], reply)
        self.existing += len(replies) - replies.count(None)
        # Old values may make room only late in the run, so they never count for other keys.
        return [
            size if not isinstance(old, int) else max(0, size - old) * (self._policy == "replace")
            for size, old in zip(sizes, replies, strict=True)
        ]

    async def _check_big_keys(self, batch: Batch, sizes: list[int]) -> None:
        """Refuse a key that its owner does not take in one piece, and warn of one that blocks it for long."""
        keys = zip(batch.keys, batch.slots, sizes, strict=True) if max(sizes) > _BIG else ()
        for key, slot, size in (entry for entry in keys if entry[2] > _BIG):
            owner, loaded = self._views[batch.target.owners[slot]], batch.loaded
            self._largest[owner.name] = max(size, self._largest[owner.name])
            if size > (limit := self._max_value):
                for _, _, dump, _ in await batch._replace(keys=[key], slots=[slot]).values():
                    refuse([_too_long(key, len(dump))] if len(dump) >= limit else [])
            if size * MAX_SECONDS_PER_BYTE > owner.node_timeout / 2:
                name = key.decode(errors="surrogateescape")
                seconds = (await measure_key(loaded.fleet, loaded.view.name, batch.database, name)).seconds
                self._session.warn([_blocks(key, seconds, owner)] if seconds > owner.node_timeout / 2 else [])

    def memory_after(self, view: View) -> int:
        """Return about how many bytes a primary uses at most during the restore, with a reserve."""
        needed = self.needed[view.name]
        # The backlog for its replicas fills up, and a big key is there twice while it arrives.
        backlog = number(view.info.get("repl_backlog_size", "")) - number(
            view.info.get("mem_replication_backlog", "")
        )
        backlog = min(needed, max(0, backlog)) if number(view.info.get("connected_slaves", "")) else 0
        return int((memory(view)[0] or 0) + _RESERVE * needed + backlog + self._largest[view.name])

    def fullest(self, views: Views) -> int | None:
        """Return the highest percentage of its maxmemory that a primary reaches; None if none has a limit."""
        limits = ((view, memory(view)[1]) for view in owners(views))
        return max((percent(self.memory_after(view), limit) for view, limit in limits if limit), default=None)

    def too_little_memory(self, views: Views) -> Iterator[Problem]:
        """Yield a refusal for each primary that would exceed its maxmemory."""
        for view in owners(views):
            after, limit = self.memory_after(view), memory(view)[1]
            if limit and self.needed[view.name] and after > limit:
                message = (
                    f"{view.name} would use about {megabytes(after)} of memory after the restore, and its "
                )
                message += f"maxmemory is {megabytes(limit)}."
                hint = "raise maxmemory on it and its replicas, or restore into a cluster with more primaries"
                yield refusal("too-little-memory", message, view.name, hint=hint)


def _too_long(key: bytes, size: int) -> Problem:
    message = f"the key {_shown(key)} has {megabytes(size)}: that is more than the nodes take in one piece."
    enough = {setting: max(size * 5 // 4, default) for setting, default in SIZE_LIMITS.items()}
    commands = tuple(call((), f"CONFIG SET {setting} {value}") for setting, value in enough.items())
    return refusal("key-too-big", message, hint="raise their limits for the restore", commands=commands)


def _blocks(key: bytes, seconds: float, owner: View) -> Problem:
    message = f"restoring the key {_shown(key)} may block {owner.name} for about {seconds:.1f} s, and after "
    message += f"{owner.node_timeout:g} s without an answer it would be failed over."
    hint = f"for the restore, set cluster-node-timeout to {1000 * ceil(2 * seconds + 1)} on all nodes"
    return warning("key-too-big", message, owner.name, hint=hint)


def _shown(key: bytes) -> str:
    return repr(beginning(key.decode(errors="surrogateescape"), 100))
