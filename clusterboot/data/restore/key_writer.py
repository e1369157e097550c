"""Writes keys into a cluster with RESTORE, and counts them."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import repeat
from operator import add

from clusterboot.base.causes import Cause
from clusterboot.core.keys.dumps import BIG_KEY_BYTES, FOOTER_BYTES, common_footer
from clusterboot.core.keys.rejected_values import (
    is_rejected_value,
    rejected_key_problem,
    repair_step,
    with_database,
)
from clusterboot.core.nodes.versions import server_title
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.restore.clocks import Clocks, compare_clocks
from clusterboot.data.restore.inventory import Inventory
from clusterboot.data.restore.memory_guard import MemoryGuard
from clusterboot.data.results import OnExisting
from clusterboot.data.router import Router, Routers
from clusterboot.data.session import Session
from clusterboot.data.sources.batches import Batch, KeyReader, Origin, Values, max_batch_keys
from clusterboot.data.sources.source import Source
from clusterboot.errors import NodeFailed, Problem
from clusterboot.events import CopyProgress
from clusterboot.wire.ask import now
from clusterboot.wire.raw import Pieces, bulk_headers, encode_command
from clusterboot.wire.replies import Rejected, explain_reply

# Stands in for a reply to RESTORE that is neither OK nor an error.
_NOT_OK = Rejected("its reply is not OK", command="RESTORE")
_PROGRESS_SECONDS = 0.1
# A dump up to this size is joined with the rest of its command. A larger dump is sent as a separate piece,
# which saves copying it.
_MAX_JOINED_DUMP_BYTES = 2**20
# Allows for errors in reading a clock.
_CLOCK_MARGIN_MS = 1000
_MAX_EXPIRY_MS = 2**63 - 1
_SAMPLES_PER_BATCH = 50
_EMPTY_WORD = b"$0\r\n\r\n"


def _restore_commands(values: Values, *options: bytes, foreign: bool = False) -> Sequence[bytes | Pieces]:
    """Return a RESP-encoded RESTORE command for each value. `foreign` values go from Redis to Valkey.

    This runs for every key, so it avoids Python loops where it can. Each part of a command, such as the key
    or the TTL, is built for all commands at once as a column. `zip` then turns the columns into commands.
    """
    # All commands have the same bytes before and after their key, TTL and dump.
    template = encode_command(b"RESTORE", b"", b"", b"", b"ABSTTL", *options)
    start, end = template.split(_EMPTY_WORD * 3)
    # Each entry of `ttls` starts with the line end that closes the key before it. A key that never expires
    # has the expiry -1, which RESTORE takes as 0.
    no_ttl = b"\r\n$1\r\n0\r\n"
    ttls = [no_ttl if at == -1 else b"\r\n$%d\r\n%d\r\n" % (len(str(at)), at) for at in values.expiry]
    keys = values.keys
    dumps = values.dumps
    bodies: Iterable[bytes | memoryview] = dumps
    ends: Iterable[bytes] = repeat(b"\r\n" + end)
    if foreign:  # replace each dump's footer with one that Valkey accepts
        bodies = (memoryview(dump)[:-FOOTER_BYTES] for dump in dumps)
        footers = map(common_footer, dumps)
        ends = map(add, footers, ends)  # each footer, followed by the usual end
    # A row is one command: RESTORE, the key's length, the key, the TTL, the dump's length, the dump, the end.
    rows = zip(repeat(start), bulk_headers(keys), keys, ttls, bulk_headers(dumps), bodies, ends, strict=False)
    if max(map(len, dumps), default=0) <= _MAX_JOINED_DUMP_BYTES:
        return list(map(b"".join, rows))
    commands: list[bytes | Pieces] = []
    for pieces in rows:
        *_, body, _end = pieces
        commands.append(pieces if len(body) > _MAX_JOINED_DUMP_BYTES else b"".join(pieces))
    return commands


class KeyWriter:
    """Writes keys, and keeps count.

    `keys` and `size` are the keys and bytes written, and `replaced` is how many existing keys were
    overwritten. Skipped keys are counted as `expired`, as `outdated` (in a file whose shard did not own the
    slot), or as `kept` (the target keeps its existing value). `receivers` are the nodes written to.

    Three attributes serve the final check for lost keys. `views` shows the target before the first write.
    `short_lived` counts the keys that may have expired on arrival. `samples` has some written keys that have
    no TTL, by database and slot.
    """

    def __init__(
        self,
        session: Session,
        views: Views,
        policy: OnExisting | None,
        inventory: Inventory,
        big_keys: dict[bytes, int] | None = None,
    ) -> None:
        """Take the target's `views`. If `big_keys` is given, each big dump's size is recorded in it."""
        self._session = session
        self.views = views
        self._routers = Routers(session, views)
        keeps = policy != "replace"
        self._guard = MemoryGuard(session.fleet, views, inventory.encodings, keeps=keeps)
        self._clocks_by_origin: dict[str, Clocks] = {}
        self.samples: defaultdict[int, dict[int, bytes]] = defaultdict(dict)
        self.short_lived = 0
        self._big_keys = big_keys
        self.receivers: set[str] = set()
        self._policy = policy
        self._inventory = inventory
        self._start = now()
        self._reported_at = self._start
        self.keys = 0
        self.size = 0
        self.outdated = 0
        self.expired = 0
        self.replaced = 0
        self._kept_after_busykey = 0

    @property
    def kept(self) -> int:
        """The number of keys whose value on the target was kept."""
        return self._kept_after_busykey + self._guard.kept

    async def copy(self, source: Source) -> None:
        """Write all of a source's keys. Raises NodeFailed at the first key that a node rejects."""
        done_before = self.keys + self.kept
        totals = await source.for_each_batch(self._write, max_batch_keys(self.views))
        done = self.keys + self.kept - done_before
        self.outdated += totals.outdated
        self.expired += max(0, totals.keys - done)  # a key that was neither written nor kept has expired

    def report(self, expected: int = 0) -> None:
        """Report progress against the `expected` number of keys, or as complete if none is given."""
        self._reported_at = now()
        done = self.keys + self.kept  # this may exceed `expected`, because a live source can gain keys
        seconds = now() - self._start
        progress = CopyProgress(keys=done, total_keys=max(done, expected), size=self.size, seconds=seconds)
        self._session.report(progress)

    async def _write(self, batch: Batch) -> None:
        """Read and write one batch of a scan, part by part."""
        target = self._routers.for_worker(batch.reader.stack, batch.database)
        parts = await batch.scan.split_batch(batch)
        for part in parts:
            await self._write_part(part, target)

    async def overwrite(self, reader: KeyReader, target: Router, values: Values) -> None:
        """Write values that `reader` has already read, whether or not their keys exist."""

        async def send(part: Values) -> None:
            await self._restore(reader, target, part, b"REPLACE")

        await self._check_and_send(reader, target, values, send)

    async def _check_and_send(
        self, reader: KeyReader, target: Router, values: Values, send: Callable[[Values], Awaitable[None]]
    ) -> tuple[Values, Clocks | None]:
        """Check the values, and pass them to `send`.

        Return the values as they were sent, and the clocks. The clocks are None if no value has a TTL.
        """
        await self._inventory.checks.check_values(reader, values)
        self._record_big_keys(values)
        clocks = None
        has_ttls = max(values.expiry, default=-1) != -1  # -1 means no TTL
        if has_ttls:
            clocks = await self.clocks_for(reader.origin)
            if clocks.skews:
                values = _with_target_times(reader.origin, target, values, clocks)
        await self._guard.write(target, values, send)
        return values, clocks

    def _record_big_keys(self, values: Values) -> None:
        if self._big_keys is None:
            return
        largest = max(map(len, values.dumps), default=0)
        if largest < BIG_KEY_BYTES:  # the usual case, which needs no loop
            return
        for key, dump in zip(values.keys, values.dumps, strict=True):
            if len(dump) >= BIG_KEY_BYTES:
                self._big_keys[key] = len(dump)

    async def _write_part(self, batch: Batch, target: Router) -> None:
        async def send(part: Values) -> None:
            await self._restore_by_policy(batch.reader, target, part)

        source_values = await batch.values()
        sent, clocks = await self._check_and_send(batch.reader, target, source_values, send)
        # `zip` stops at its shortest list, so this takes only the first keys.
        first_values = zip(sent.slots[:_SAMPLES_PER_BATCH], sent.keys, sent.expiry, strict=False)
        keys_without_ttl = {slot: key for slot, key, at in first_values if at == -1}
        self.samples[target.database] |= keys_without_ttl
        if clocks:  # some keys have a TTL
            # Count the keys that may have expired on their way. A node replies OK to such a key, but does not
            # store it, and may not include it in its count of expired keys.
            soon = clocks.latest.now() + _CLOCK_MARGIN_MS  # by the target's clock that is furthest ahead
            self.short_lived += len([at for at in sent.expiry if -1 < at < soon])
        if now() - self._reported_at >= _PROGRESS_SECONDS:
            self.report(self._inventory.keys)

    async def clocks_for(self, origin: Origin) -> Clocks:
        """Return how the target's clocks differ from that of a source's server."""
        name = origin.view.name
        if name not in self._clocks_by_origin:
            self._clocks_by_origin[name] = await compare_clocks(self._session.fleet, self.views, origin)
        return self._clocks_by_origin[name]

    async def _restore_by_policy(self, reader: KeyReader, target: Router, values: Values) -> None:
        # Try without REPLACE first, in order to count the keys that already exist.
        existing = await self._restore(reader, target, values)
        if self._policy == "replace":
            await self._restore(reader, target, existing, b"REPLACE")
            self.replaced += len(existing.keys)
        else:
            self._kept_after_busykey += len(existing.keys)

    async def _restore(self, reader: KeyReader, target: Router, values: Values, *options: bytes) -> Values:
        """Send RESTORE for each value, count the written keys, and return the values that got BUSYKEY.

        BUSYKEY means that the key already exists. Any other error raises NodeFailed.
        """
        foreign = self._inventory.checks.is_foreign(reader.origin)
        commands = _restore_commands(values, *options, foreign=foreign)
        replies = await target.ask("RESTORE", values.slots, commands)
        self.receivers |= target.asked_nodes
        written_count = replies.count(b"OK")
        self.keys += written_count
        if written_count == len(replies):
            self.size += sum(map(len, values.dumps))
            return Values(keys=[], slots=[], dumps=[], expiry=[])
        written = values.only([reply == b"OK" for reply in replies])
        self.size += sum(map(len, written.dumps))
        exists = [isinstance(reply, Rejected) and reply.startswith("BUSYKEY") for reply in replies]
        problems = {}  # by node; only a node's first problem is kept
        rows = zip(values.keys, values.slots, values.dumps, replies, exists, strict=True)
        for key, slot, dump, reply, key_exists in rows:
            if key_exists or reply == b"OK":
                continue
            node = target.owners[slot]
            if node not in problems:
                error = reply if isinstance(reply, Rejected) else _NOT_OK
                problems[node] = _restore_problem(key, dump, error, target.view_of(node), reader)
        if problems:
            raise NodeFailed(*problems.values())
        return values.only(exists)


def _with_target_times(origin: Origin, target: Router, values: Values, clocks: Clocks) -> Values:
    """Return the values for a target whose clocks differ from the source's."""
    skews = (clocks.skews.get(target.owners[slot], 0) for slot in values.slots)
    pairs = zip(values.expiry, skews, strict=True)  # an expiry of -1 means no TTL
    if origin.live:
        shifted = [at if at == -1 else min(at + skew, _MAX_EXPIRY_MS) for at, skew in pairs]
        return values._replace(expiry=shifted)
    # Do not shift a file's expiry times. This machine's clock may be the wrong one, so a shift could bring
    # back expired keys. Only leave out the keys that have already expired by the target's clock.
    local_time = 1000 * time.time()
    return values.only([at == -1 or at > local_time + skew for at, skew in pairs])


def _restore_problem(key: bytes, dump: bytes, reply: Rejected, node: View, reader: KeyReader) -> Problem:
    """Return the problem for a failed RESTORE of a value that came from `reader`."""
    problem = explain_reply(reply, node.name)
    if problem.cause is not Cause.REFUSED:
        return problem  # the error has nothing to do with the key
    problem = rejected_key_problem(key, reply, node.name)
    if not is_rejected_value(reply):
        return problem
    origin = reader.origin
    if origin.live:
        server = origin.view.name
        next_step = ""
    else:
        # The next run then skips the file's value, because RESTORE first checks whether the key exists.
        server = f"a {server_title(origin.writer)} started with a copy of {origin.source}"
        next_step = ". Restore this key from there with --match and --existing keep"
    step = repair_step(key, dump, with_database(server, reader.database), origin.writer, node) + next_step
    return problem.with_hint(server_steps=step)
