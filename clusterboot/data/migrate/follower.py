"""Keeps the target of a migration up to date with one primary of the source."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from itertools import chain
from typing import NamedTuple, cast

from clusterboot.base.slots import slot_of_bytes, slots_of
from clusterboot.base.wording import quoted_key
from clusterboot.core.keys.differences import FIELD_TTL_TYPES, MISSING, NO_TTL
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import to_int
from clusterboot.data.migrate.backlog import Backlog, Obstacle
from clusterboot.data.migrate.cutover_timing import overflow_problem
from clusterboot.data.migrate.feed import Feed
from clusterboot.data.migrate.refusals import differing_problem, obstacle_problem
from clusterboot.data.migrate.writes import Words, read_count_commands
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.router import NestedRouter, Router
from clusterboot.data.session import Session
from clusterboot.data.sources.batches import Batch, BatchSize, Origin, Scan, Values
from clusterboot.errors import NodeFailed, OutOfTime, error_from
from clusterboot.wire.ask import now
from clusterboot.wire.raw import RawConnection, RawReply, any_rejected, encode_command, encode_per_key
from clusterboot.wire.replies import Rejected, permission_problem, raise_errors

_INFO_REPLICATION = encode_command(b"INFO", b"replication")
# Each name takes about 100 bytes of this machine's memory.
_MAX_CHANGED_KEYS = 10_000_000
_REPLAYS_PER_REQUEST = 2000


class Target(NamedTuple):
    """The cluster that all followers write to. Closing `stack` closes their connections."""

    session: Session
    writer: KeyWriter
    stack: AsyncExitStack


class Follower:
    """Follows one primary. `copying` has the keys of the round that is under way."""

    def __init__(self, origin: Origin, feed: Feed, backlog: Backlog, target: Target) -> None:
        self._origin, self._feed, self._writer, self._stack = origin, feed, target.writer, target.stack
        self._target = Router(target.session, target.writer.views, 0, target.stack)
        self._replayer = NestedRouter(target.session, target.writer.views, 0, target.stack)
        self.backlog = backlog
        self.copying: set[bytes] = set()
        self._scan = Scan(origin)
        self._scan.batch_sizes[0] = BatchSize(origin, 1, 1)
        self._source: RawConnection | None = None

    async def _connection(self) -> RawConnection:
        # A server closes idle connections after its `timeout`.
        if self._source is None or self._source.closed:
            self._source = await self._scan.connect(0, self._stack)
        return self._source

    async def collect(self) -> None:
        """Add all writes that the source has acknowledged so far to the backlog."""
        name = self._origin.view.name
        [info] = await self._ask("INFO", [_INFO_REPLICATION])
        await self._feed.wait_for(_offset(info))
        try:
            for portion in self._feed.commands():
                for words, start, end in portion:
                    self.backlog.add(words, start, end)
                await asyncio.sleep(0)
        except Obstacle as obstacle:
            raise error_from([obstacle_problem(name, *obstacle.args)]) from None
        if len(self.backlog.changed) > _MAX_CHANGED_KEYS:
            raise OutOfTime(overflow_problem(name))

    async def apply(self, *, paused: bool = False) -> None:
        """Apply the backlog to the target. While writes are `paused`, leave nothing for later."""
        work = self.backlog.take(now(), paused=paused)
        self.copying = {*chain(*work.batches, *work.groups)}
        await self._replay(work.replays)
        for copy, batches in ((self._copy, work.batches), (self._copy_for_replay, work.groups)):
            for keys in batches:
                started = now()
                await copy(await self._batch(keys))
                for key in keys if len(keys) == 1 or batches is work.groups else ():
                    self.backlog.note_copy(key, now() - started)
        self.copying = set()
        if paused and self.backlog.changed:  # a replay has failed
            await self.apply(paused=True)

    async def _batch(self, keys: list[bytes]) -> Batch:
        batch = Batch(self._scan, 0, keys, slots_of(keys), await self._connection(), self._target)
        if self._scan.slots.issuperset(batch.slots):
            return batch
        return batch.only([slot in self._scan.slots for slot in batch.slots])

    async def _copy(self, batch: Batch) -> None:
        await self._write(batch, await batch.values())

    async def _write(self, batch: Batch, values: Values) -> None:
        """Write the values, and delete the batch's other keys."""
        await self._writer.overwrite(batch, values)
        if len(values.keys) < len(batch.keys):
            self.backlog.note_deleted(gone := {*batch.keys}.difference(values.keys))
            await self._target.unlink([*gone])

    async def _copy_for_replay(self, batch: Batch) -> None:
        """Copy keys of one slot in a transaction, which also tells their replication offset."""
        dumps = encode_per_key(["DUMP"], batch.keys)
        commands = [encode_command(b"MULTI"), *dumps, _INFO_REPLICATION, encode_command(b"EXEC")]
        # A server that is over its maxmemory may refuse to queue commands.
        answers = await self._ask("EXEC", commands, ignore="^OOM|^EXECABORT")
        *replies, info = answers[len(commands) - 1 :]
        # Fields would expire on the target while commands that extend their TTLs are on the way.
        has_field_ttls = any(isinstance(dump, bytes) and dump[0] in FIELD_TTL_TYPES for dump in replies)
        if has_field_ttls or any_rejected(answers):
            self.backlog.cancel_replay(batch.keys, permanently=has_field_ttls)
            return await self._copy(batch)
        # The same goes for whole keys, so they get their TTLs only at the cutover.
        values = Values(batch.keys, batch.slots, cast("list[bytes]", replies), [NO_TTL] * len(replies))
        await self._write(batch, values.only([dump is not None for dump in replies]))
        self.backlog.replayed.update(dict.fromkeys(batch.keys, _offset(info)))
        return None

    async def _replay(self, replays: Sequence[tuple[Words, Words]]) -> None:
        slots, replies = [slot_of_bytes(keys[0]) for keys, _ in replays], []
        for start in range(0, len(replays), _REPLAYS_PER_REQUEST):
            part = slice(start, start + _REPLAYS_PER_REQUEST)
            commands = [encode_command(*words) for _, words in replays[part]]
            replies += await self._replayer.ask_once("replay", slots[part], commands)
        for slot, reply, (keys, _) in (
            zip(slots, replies, replays, strict=True) if any_rejected(replies) else ()
        ):
            if isinstance(reply, Rejected) and reply.denied:
                error = Rejected(reply, reply.user, "LSET")  # this stands for all replayed commands
                raise NodeFailed(permission_problem(self._target.owners[slot], [error]))
            # LMOVE may have carried an error from one list to another.
            if isinstance(reply, Rejected) or len(keys) > 1:
                self.backlog.copy_again(keys)

    async def finish(self) -> None:
        """Check the lengths of the replayed keys, and give them their TTLs. The source must be fenced."""
        if not (keys := [*self.backlog.replayed]):
            return
        # A key that no command was replayed on is as its dump was.
        slots, lengths = slots_of(keys), [self.backlog.lengths.get(key, b"EXISTS") for key in keys]
        queries = [*map(encode_command, lengths, keys)]
        in_step = not (await self._writer.clocks_for(self._scan)).skews
        read = self._origin.expiry_command if in_step else "PTTL"
        source, target = await asyncio.gather(
            self._ask("read", [*queries, *encode_per_key([read], keys)]),
            self._target.ask("read", slots, queries),
        )
        times = cast("list[int]", source[len(keys) :])
        for key, length, copied, at in zip(keys, source, target, times, strict=False):
            if at != MISSING and length != copied:
                message = f"the key {quoted_key(key)} has a different length on the target."
                raise NodeFailed(differing_problem(message))
        await self._copy_read_counts(
            [key for key, length in zip(keys, lengths, strict=True) if length == b"XLEN"]
        )
        write = b"PEXPIRE" if read == "PTTL" else b"PEXPIREAT"  # a negative time deletes the key
        expiring = [(slot, key, at) for slot, key, at in zip(slots, keys, times, strict=True) if at != NO_TTL]
        commands = [encode_command(write, key, b"%d" % at) for _, key, at in expiring]
        slots = [slot for slot, _, _ in expiring]
        for slot, reply in zip(slots, await self._target.ask(write.decode(), slots, commands), strict=True):
            raise_errors(self._target.owners[slot], reply)

    async def _copy_read_counts(self, streams: Sequence[bytes]) -> None:
        """Correct the lag that consumer groups report, because not all servers replicate its inputs."""
        if not streams or any(view.version.major < 7 for view in self._writer.views.primaries):
            return
        queries = b"".join(encode_per_key(["XINFO GROUPS"], streams))
        with self._origin.rewording_errors():
            replies = await (await self._connection()).ask_nested("XINFO", queries, len(streams))
        replays = [
            ((key,), words)
            for key, groups in zip(streams, replies, strict=True)
            for words in read_count_commands(key, groups)
        ]
        await self._replay(replays)

    async def _ask(self, label: str, commands: Sequence[bytes], ignore: str = "^WRONGTYPE") -> list[RawReply]:
        source = await self._connection()
        with self._origin.rewording_errors():
            replies = await source.ask(label, b"".join(commands), len(commands))
            raise_errors(source.node, *replies, ignore=ignore)
        return replies


def _offset(info: RawReply) -> int:
    text = info.decode(errors="replace") if isinstance(info, bytes) else ""
    return to_int(parse_fields(text).get("master_repl_offset", ""))
