"""Writes keys into a cluster with RESTORE, counts them, and stops before a primary has to evict any."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from itertools import repeat

from clusterboot.errors import NodeFailed, node_problem
from clusterboot.events import CopyProgress
from clusterboot.nodes.memory import memory_and_limit
from clusterboot.nodes.parsing import parse_info
from clusterboot.nodes.views import Views, to_int
from clusterboot.restoring.inventory import Inventory
from clusterboot.results import OnExisting
from clusterboot.transfer.batches import Batch, Values
from clusterboot.transfer.router import Router
from clusterboot.transfer.session import Session
from clusterboot.transfer.source import Source
from clusterboot.wire.ask import ask_all, ask_or_raise, now
from clusterboot.wire.raw import bulk_headers, encode_command
from clusterboot.wire.replies import Rejected, explain_reply

_NOT_OK = Rejected("its reply is not OK", command="RESTORE")
_PROGRESS_SECONDS = 0.1
# _COMMAND_OVERHEAD_BYTES: the size of a RESTORE command in bytes, not counting its value.
# _MAX_BACKLOG_BYTES: the most bytes that one command adds to the replication backlog.
_COMMAND_OVERHEAD_BYTES, _MAX_BACKLOG_BYTES = 150, 2**20


def _restore_commands(values: Values, *options: bytes) -> list[bytes]:
    """Return a RESP-encoded RESTORE command for each value."""
    start, end = encode_command(b"RESTORE", b"", b"", b"", b"ABSTTL", *options).split(b"$0\r\n\r\n" * 3)
    ttls = [
        b"\r\n$1\r\n0\r\n" if at == -1 else b"\r\n$%d\r\n%d\r\n" % (len(str(at)), at) for at in values.expiry
    ]
    keys, dumps = values.keys, values.dumps
    starts, ends = repeat(start), repeat(b"\r\n" + end)
    parts = zip(starts, bulk_headers(keys), keys, ttls, bulk_headers(dumps), dumps, ends, strict=False)
    return [*map(b"".join, parts)]


class KeyWriter:
    """Writes keys, and keeps count.

    `keys` and `size` are the keys and bytes written, and `replaced` is how many existing keys were
    overwritten. Skipped keys are counted as `expired`, as `outdated` (in a file whose shard did not own the
    slot), or as `kept` (the target keeps its existing value). `receivers` are the nodes written to.
    """

    def __init__(
        self, session: Session, views: Views, policy: OnExisting | None, inventory: Inventory
    ) -> None:
        self._session = session
        self._views = views
        self._with_maxmemory = {name for name, view in views.items() if memory_and_limit(view)[1]}
        self._in_flight: Counter[str] = Counter()  # bytes in flight per node, across all batches
        self.receivers: set[str] = set()
        self._policy = policy
        self._inventory = inventory
        self._start = self._reported_at = now()
        self.keys = self.size = self.outdated = self.expired = self.kept = self.replaced = 0

    async def copy(self, source: Source) -> None:
        """Write all of a source's keys. Raises NodeFailed at the first key that a node rejects."""
        done = self.keys + self.kept
        totals = await source.for_each_batch(self._views, self._write)
        self.outdated += totals.outdated
        self.expired += max(0, totals.keys - (self.keys + self.kept - done))

    def report(self, expected: int = 0) -> None:
        """Report progress against the `expected` number of keys, or as complete if none is given."""
        self._reported_at = now()
        done = self.keys + self.kept  # a live source may have more keys by now
        self._session.report(CopyProgress(done, max(done, expected), self.size, now() - self._start))

    async def _write(self, batch: Batch) -> None:
        for part in await batch.scan.split_batch(batch):
            await self._write_part(part)

    async def _write_part(self, batch: Batch) -> None:
        target, values = batch.target, await batch.values()
        self._inventory.check_value_sizes(values)
        incoming = self._memory_for(batch, values) if self._with_maxmemory else Counter()
        self._in_flight += incoming
        try:
            await self._check_memory({name: self._in_flight[name] for name in incoming})
            # Try without REPLACE first, in order to count the keys that already exist.
            existing = await self._restore(target, values)
            if self._policy == "replace":
                await self._restore(target, existing, b"REPLACE")
                self.replaced += len(existing.keys)
            else:
                self.kept += len(existing.keys)
        finally:
            self._in_flight -= incoming
        if now() - self._reported_at >= _PROGRESS_SECONDS:
            self.report(self._inventory.keys)

    def _memory_for(self, batch: Batch, values: Values) -> Counter[str]:
        """Estimate how many bytes a batch needs on each primary that has a maxmemory."""
        sizes: Counter[str] = Counter()
        average = batch.scan.origin.average_size
        for slot, dump in zip(values.slots, values.dumps, strict=True):
            if (owner := batch.target.owners[slot]) in self._with_maxmemory:
                # The node holds the command, the decoded value, and a copy in its replication backlog.
                command = len(dump) + _COMMAND_OVERHEAD_BYTES
                sizes[owner] += command + max(len(dump), average) + min(command, _MAX_BACKLOG_BYTES)
        return sizes

    async def _restore(self, target: Router, values: Values, *options: bytes) -> Values:
        """Send RESTORE for each value, and return the values whose keys already exist."""
        replies = await target.ask("RESTORE", values.slots, _restore_commands(values, *options))
        self.receivers |= target.asked_nodes
        written = replies.count(b"OK")
        self.keys += written
        if written == len(replies):
            self.size += sum(map(len, values.dumps))
            return values.only([])
        self.size += sum(map(len, values.only([reply == b"OK" for reply in replies]).dumps))
        exists = [isinstance(reply, Rejected) and reply.startswith("BUSYKEY") for reply in replies]
        problems = {}
        for slot, reply, busy in zip(values.slots, replies, exists, strict=True):
            if not busy and reply != b"OK" and (node := target.owners[slot]) not in problems:
                problems[node] = explain_reply(reply if isinstance(reply, Rejected) else _NOT_OK, node)
        if problems:
            raise NodeFailed(*problems.values())
        return values.only(exists)

    async def check_evictions(self) -> None:
        """Raise NodeFailed if one of the `receivers` has evicted keys."""
        await self._check_memory(dict.fromkeys(self.receivers, 0))

    async def _check_memory(self, incoming: Mapping[str, int]) -> None:
        """Raise NodeFailed if a node has evicted keys, or if its `incoming` bytes would not fit.

        A node that evicts keys replies OK to every write, so only INFO shows the loss.
        """

        async def check(name: str) -> None:
            replies = await ask_or_raise(self._session.fleet, name, ("INFO", "memory"), ("INFO", "stats"))
            before = self._views[name]
            view = replace(before, info=parse_info(*replies)[0])
            evicted = to_int(view.info.get("evicted_keys", "")) - to_int(before.info.get("evicted_keys", ""))
            used, limit = memory_and_limit(view)
            if evicted > 0 or (incoming[name] and used and limit and used + incoming[name] > limit):
                lost = f" and evicted {evicted:,} keys" if evicted > 0 else ""
                message = f"{name} reached its maxmemory{lost} during the restore."
                raise NodeFailed(node_problem("too-little-memory", message, name, hint="raise its maxmemory"))

        if problems := (await ask_all(incoming, check))[1]:
            raise NodeFailed(*problems.values())
