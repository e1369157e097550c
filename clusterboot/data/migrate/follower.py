"""Keeps the target of a migration up to date with one primary of the source."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from itertools import chain
from typing import NamedTuple, cast

from clusterboot.base.slots import slot_of_bytes, slots_of
from clusterboot.base.wording import quoted_key
from clusterboot.core.keys.differences import MISSING, NO_TTL
from clusterboot.core.keys.dumps import is_string
from clusterboot.core.keys.node_keys import batches
from clusterboot.core.keys.rdb_types import may_have_inner_ttls
from clusterboot.core.nodes.views import group_pairs, to_int
from clusterboot.data.lasting_connection import RAW_INFO_REPLICATION, info_fields
from clusterboot.data.migrate.backlog import MEDIUM_KEY_BYTES, Backlog, Group, Obstacle, Replay
from clusterboot.data.migrate.cutover_timing import overflow_problem
from clusterboot.data.migrate.feed import Feed
from clusterboot.data.migrate.refusals import differing_problem, obstacle_problem
from clusterboot.data.migrate.writes import read_count_commands
from clusterboot.data.parts import parts_by_size
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.router import Form, Router
from clusterboot.data.session import Session
from clusterboot.data.sources.batches import KeyReader, Origin, Values
from clusterboot.data.sources.local_memory import memory_for_replies
from clusterboot.errors import NodeFailed, OutOfTime, error_from, odd_reply_error
from clusterboot.wire.ask import now
from clusterboot.wire.raw import RawReply, any_rejected, encode_command, encode_per_key
from clusterboot.wire.replies import Rejected, permission_problem, raise_errors

# Give up if the backlog has more changed keys than this. Each key's name takes about 100 bytes of this
# machine's memory.
_MAX_CHANGED_KEYS = 10_000_000
_REPLAYS_PER_REQUEST = 2000
_SIZES_PER_REQUEST = 2000
# A long round parses the feed whenever this much has arrived. Key names need less memory than commands.
_UNPARSED_BYTES = 2**23
_MULTI = encode_command(b"MULTI")
_EXEC = encode_command(b"EXEC")


class _Snapshot(NamedTuple):
    """The `dumps` of some `keys` at a replication `offset`. A key that does not exist has None."""

    keys: list[bytes]
    dumps: list[bytes | None]
    offset: int


class Follower:
    """Follows one primary. `copying` has the keys that the current round is copying.

    With `replays_medium_keys`, keys that are not quite big are replayed too. That is a last resort, because a
    replayed key is not compared by value, and makes the pause longer.
    """

    def __init__(
        self,
        origin: Origin,
        feed: Feed,
        backlog: Backlog,
        session: Session,
        writer: KeyWriter,
        stack: AsyncExitStack,
    ) -> None:
        """Take the target's `session`, and the `writer` that all followers share.

        The follower's connections close with `stack`.
        """
        self._origin = origin
        self._slots = set(origin.slots)
        self._feed = feed
        self.backlog = backlog
        self._writer = writer
        self._reader = KeyReader(origin, database=0, stack=stack)
        self._target = Router(session, writer.views, database=0, stack=stack)
        self.copying: set[bytes] = set()
        self.replays_medium_keys = False

    async def collect(self) -> None:
        """Extend the backlog until it has every write that the source has acknowledged so far."""
        [info] = await self._ask_source("INFO", [RAW_INFO_REPLICATION])
        await self._feed.wait_for(_replication_offset(info))
        await self._parse_feed()

    async def check_connections(self) -> None:
        """Return once the connections to the target work. A round without writes does not use them."""
        await self._target.check_connections()

    async def _parse_feed(self) -> None:
        name = self._origin.view.name
        try:
            for portion in self._feed.commands():
                for words, start, end in portion:
                    self.backlog.add(words, start, end)
                await asyncio.sleep(0)  # let the feed be read
        except Obstacle as obstacle:
            raise error_from([obstacle_problem(name, obstacle.command, obstacle.database)]) from None
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            # Checking the form of each command beforehand would slow down every write.
            raise odd_reply_error(name, "its replication stream has a command in an unknown form") from error
        if len(self.backlog.changed) > _MAX_CHANGED_KEYS:
            raise OutOfTime(overflow_problem(name))

    async def apply(self, *, everything: bool = False) -> None:
        """Apply the backlog to the target. With `everything`, no key is left for later."""
        work = self.backlog.take(now(), everything=everything)
        self.copying = set(chain.from_iterable(work.batches))
        for groups in work.group_batches:
            self.copying.update(*groups)
        await self._replay(work.replays)
        for keys in work.batches:
            started = now()
            await self._copy(keys)
            if len(keys) == 1:  # the time of a larger batch says nothing about a single key
                self.backlog.note_copy(keys[0], now() - started)
            if not everything:
                await self._relieve_feed()
        for groups in work.group_batches:
            started = now()
            await self._copy_for_replay(groups)
            if len(groups) == 1:
                for key in groups[0]:  # a group is always copied whole, so each key takes the group's time
                    self.backlog.note_copy(key, now() - started)
            if not everything:
                await self._relieve_feed()
        self.copying = set()
        if everything and self.backlog.changed:  # a failed replay has left keys to copy again
            await self.apply(everything=True)

    async def copy_unmeasured(self, changed_keys: list[bytes]) -> None:
        """Copy keys that the initial copy may not have reached. Any of them may be big, so measure them."""
        for changed in batches(changed_keys, _SIZES_PER_REQUEST):
            keys, _ = self._served_keys(list(changed))
            replies = await self._ask_source("MEMORY USAGE", encode_per_key(["MEMORY USAGE"], keys))
            sizes = [size if isinstance(size, int) else 0 for size in replies]
            for part in parts_by_size(sizes, self._origin.batch_bytes):
                await self._copy(keys[part])
                await self._relieve_feed()

    async def _relieve_feed(self) -> None:
        """Keep writes from piling up on this machine during a long round. No copy may be in flight."""
        if self._feed.received - self._feed.parsed > _UNPARSED_BYTES:
            await self._parse_feed()
            await self._replay(self.backlog.take_replays())

    def _served_keys(self, keys: list[bytes]) -> tuple[list[bytes], list[int]]:
        """Return the keys that are in this primary's slots, and their slots."""
        slots = slots_of(keys)
        if self._slots.issuperset(slots):
            return keys, slots
        served = [key for key, slot in zip(keys, slots, strict=True) if slot in self._slots]
        return served, [slot for slot in slots if slot in self._slots]

    async def _copy(self, changed: list[bytes]) -> None:
        keys, slots = self._served_keys(changed)
        values = await self._reader.values(keys, slots)
        await self._write(keys, values)
        if self.replays_medium_keys:
            for key, dump in zip(values.keys, values.dumps, strict=True):
                if len(dump) >= MEDIUM_KEY_BYTES and not is_string(dump):  # a string is quick to copy
                    self.backlog.count_as_big(key, len(dump))

    async def _write(self, keys: list[bytes], values: Values) -> None:
        """Write the `values` to the target. Any of the `keys` without a value is deleted there."""
        await self._writer.overwrite(self._reader, self._target, values)
        some_are_gone = len(values.keys) < len(keys)
        if some_are_gone:
            gone = set(keys).difference(values.keys)
            self.backlog.note_deleted(gone)
            await self._target.unlink(list(gone))

    async def _copy_for_replay(self, groups: list[Group]) -> None:
        """Copy groups of keys, and record the replication offset at which each group was read."""
        snapshots = await self._read_groups(groups)
        keys: list[bytes] = []
        dumps: list[bytes] = []
        replayable = []
        for snapshot in snapshots:
            # Never replay a group whose fields or members may have TTLs. One of them could expire on the
            # target while the command that extends its TTL is still on the way.
            if any(may_have_inner_ttls(dump, self._origin.view.kind) for dump in snapshot.dumps):
                self.backlog.never_replay(snapshot.keys)
                continue
            replayable.append(snapshot)
            keys += snapshot.keys
            dumps += cast("list[bytes]", snapshot.dumps)
        # A whole key could expire too early in the same way, so a replayed key gets its TTL at the cutover.
        values = Values(keys, slots_of(keys), dumps, expiry=[NO_TTL] * len(keys))
        existing = values.only([dump is not None for dump in dumps])
        await self._write(keys, existing)
        for snapshot in replayable:
            self.backlog.start_replay(snapshot.keys, snapshot.offset)
        others = set(chain.from_iterable(groups)).difference(keys)
        if others:
            await self._copy(list(others))

    async def _read_groups(self, groups: list[Group]) -> list[_Snapshot]:
        """Read each group along with the offset, in one transaction, so that no write comes between them.

        Returns nothing if the source refuses to queue a command, as it may when it is over its maxmemory.
        """
        served = []
        commands = []
        for group in groups:
            keys, _ = self._served_keys(group)
            served.append(keys)
            commands += [_MULTI, *encode_per_key(["DUMP"], keys), RAW_INFO_REPLICATION, _EXEC]
        replies = await self._ask_source("EXEC", commands, ignore="^OOM|^EXECABORT")
        if any_rejected(replies):
            return []
        snapshots = []
        position = 0
        for keys in served:
            # The reply to MULTI comes first, then one QUEUED per command, and then one result per command.
            command_count = len(keys) + 1
            results_start = position + 1 + command_count
            position = results_start + command_count
            *dumps, info = replies[results_start:position]
            snapshots.append(_Snapshot(keys, cast("list[bytes | None]", dumps), _replication_offset(info)))
        return snapshots

    async def _replay(self, replays: Sequence[Replay]) -> None:
        slots = [slot_of_bytes(keys[0]) for keys, _ in replays]
        replies = []
        for start in range(0, len(replays), _REPLAYS_PER_REQUEST):
            end = start + _REPLAYS_PER_REQUEST
            commands = [encode_command(*words) for _, words in replays[start:end]]
            replies += await self._target.ask_once("replay", slots[start:end], commands, Form.NESTED)
        if not any_rejected(replies):
            return
        for slot, reply, (keys, _) in zip(slots, replies, replays, strict=True):
            if isinstance(reply, Rejected) and reply.denied:
                # Report LSET as the denied command. It stands for all replayed commands.
                error = Rejected(reply, user=reply.user, command="LSET")
                raise NodeFailed(permission_problem(self._target.owners[slot], [error]))
            # Copy the keys again if a replay was rejected, or if its reply was lost. Do the same for every
            # replay with two keys, which is a move such as LMOVE: after a command that did not run, a move
            # may have put a wrong element in its second list.
            if isinstance(reply, Rejected) or len(keys) > 1:
                self.backlog.copy_again(keys)

    async def finish(self) -> None:
        """Check the lengths of the replayed keys, and give them their TTLs. The source must be fenced."""
        # If no command was replayed on a key, the key still matches its dump, so TYPE is enough.
        lengths = self.backlog.lengths
        keys_by_command = group_pairs((lengths.get(key, b"TYPE"), key) for key in self.backlog.replayed)
        keys = []
        length_queries = []
        for command, alike in keys_by_command.items():  # such as LLEN, and all lists
            keys += alike
            length_queries += encode_per_key([command.decode()], alike)
        if not keys:
            return
        slots = slots_of(keys)
        clocks = await self._writer.clocks_for(self._origin)
        # Copy the absolute expiry times if possible. Copy the remaining TTLs instead if the clocks differ, or
        # if the source has only PTTL. `expiries` below holds whichever of the two was read.
        ttl_query = "PTTL" if clocks.skews else self._origin.expiry_command
        expire_command = b"PEXPIRE" if ttl_query == "PTTL" else b"PEXPIREAT"
        ttl_queries = encode_per_key([ttl_query], keys)
        source_replies, target_lengths = await asyncio.gather(
            self._ask_source("read", [*length_queries, *ttl_queries]),
            self._target.ask("read", slots, length_queries),
        )
        source_lengths = source_replies[: len(keys)]
        expiries = cast("list[int]", source_replies[len(keys) :])
        rows = zip(keys, source_lengths, target_lengths, expiries, strict=False)
        for key, source_length, target_length, expiry in rows:
            if expiry == MISSING:  # the source no longer has the key, so `_set_ttls` deletes it
                continue
            if source_length != target_length:
                message = f"the key {quoted_key(key)} has a different length on the target."
                raise NodeFailed(differing_problem(message))
        await self._copy_read_counts(keys_by_command.get(b"XLEN", []))
        await self._set_ttls(expire_command, keys, slots, expiries)

    async def _set_ttls(
        self, expire_command: bytes, keys: list[bytes], slots: list[int], expiries: list[int]
    ) -> None:
        """Send `expire_command` for each key that has a TTL.

        A key that the source no longer has gets the expiry MISSING. That number is negative, so the command
        deletes the key on the target.
        """
        expiring_slots = []
        commands = []
        for slot, key, expiry in zip(slots, keys, expiries, strict=True):
            if expiry != NO_TTL:
                expiring_slots.append(slot)
                commands.append(encode_command(expire_command, key, b"%d" % expiry))
        replies = await self._target.ask(expire_command.decode(), expiring_slots, commands)
        if any_rejected(replies):
            for slot, reply in zip(expiring_slots, replies, strict=True):
                raise_errors(self._target.owners[slot], reply)

    async def _copy_read_counts(self, streams: Sequence[bytes]) -> None:
        """Copy the read counts of the streams' consumer groups, from which a server computes a group's lag.

        Replaying is not enough, because some servers do not replicate these counts.
        """
        target_lacks_read_counts = any(view.version.major < 7 for view in self._writer.views.primaries)
        if not streams or target_lacks_read_counts:
            return
        queries = b"".join(encode_per_key(["XINFO GROUPS"], streams))
        source = self._reader.connection
        with self._origin.rewording_errors():
            replies = await source.ask_nested("XINFO", queries, len(streams), memory_for_replies)
        replays: list[Replay] = []
        for key, groups in zip(streams, replies, strict=True):
            for words in read_count_commands(source.node, key, groups):
                replays.append(([key], words))
        await self._replay(replays)

    async def _ask_source(
        self, label: str, commands: Sequence[bytes], ignore: str = "^WRONGTYPE"
    ) -> list[RawReply]:
        """Return the source's replies. An error reply raises, unless it matches the pattern `ignore`."""
        source = self._reader.connection
        free_memory = memory_for_replies if label == "EXEC" else None  # only transactions return dumps
        with self._origin.rewording_errors():
            replies = await source.ask(label, b"".join(commands), len(commands), free_memory)
            if any_rejected(replies):
                raise_errors(source.node, *replies, ignore=ignore)
        return replies


def _replication_offset(info: RawReply) -> int:
    return to_int(info_fields(info).get("master_repl_offset", ""))
