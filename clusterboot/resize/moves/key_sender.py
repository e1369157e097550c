"""Moves the keys of open slots with MIGRATE, and retries keys that time out or already exist on the target.

See migrateCommand in cluster.c.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import note_progress
from clusterboot.base.slots import slot_of
from clusterboot.core.keys.big_keys import bulk_limit_refusal, measure_key, slow_key_refusal
from clusterboot.core.keys.compare_values import has_same_value
from clusterboot.core.keys.node_keys import (
    ASKING,
    ask_in_db,
    batches,
    in_database,
    unwatch_on_exit,
)
from clusterboot.core.keys.rejected_values import (
    is_rejected_value,
    rejected_key_problem,
    repair_step,
    with_database,
)
from clusterboot.core.nodes.ports import dialed_port
from clusterboot.core.nodes.versions import bus_incompatibility
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import NodeFailed, Problem, Refused, node_problem
from clusterboot.resize.moves.conflicting_values import ConflictingValues
from clusterboot.resize.moves.copy_pace import CopyPace
from clusterboot.wire.ask import PING, Asker, Pacing, now
from clusterboot.wire.raw import RawReply, encode_command
from clusterboot.wire.replies import (
    KEEP_BYTES,
    Command,
    Login,
    Rejected,
    Reply,
    explain_reply,
    parse_config,
)

# Max attempts for a key that times out.
_MAX_ATTEMPTS = 5
# A key of this size is never too big, for any timeout or proto-max-bulk-len.
_HARMLESS_BYTES = 100_000
# The estimated time to move a key can be too low. So a stricter limit applies once the key's MIGRATE has
# timed out: the key is too big if its estimated time exceeds 1/_SAFETY_FACTOR of the timeout.
_SAFETY_FACTOR = 4
# MIGRATE puts this prefix on errors that come from the target.
_TARGET_ERROR_PREFIX = "ERR Target instance replied with error: "
# Seconds to wait for the source's reply, on top of the time that its MIGRATEs may take to time out.
_REPLY_MARGIN_SECONDS = 5.0
# The bytes of memory that reading a rejected value may take.
_DUMP_MEMORY = 2**29

BeforeMove = Callable[[View, View], None]
"""Is called with the source and the target just before keys go from one primary to another."""


def ignore_move(source: View, target: View) -> None:
    """Do nothing, as the default `BeforeMove`."""


@dataclass
class WindowState:
    """The state of one window, which is kept even if a failover replaces its source or target.

    - `copies`: (database, key) pairs whose MIGRATE got no reply, so the target may have received them.
    - `replaceable`: keys that may be overwritten on the target. The target's value of such a key either came
      from an unanswered MIGRATE or equals the source's value.
    - `prefilled`: slots in which the target already had keys from a killed run. Clients may have written to
      those keys since, so `copies` in these slots are not automatically `replaceable`.
    - `unanswered`: the copies that no later MIGRATE has confirmed. It is a dict only to keep their order.
    - `keys`: the number of keys moved.
    - `expected_keys`: the number of keys in the window before its job started.
    - `stuck`: slots that have to stay open. Such a slot has a key that is too big, a value that the target
      cannot load, or a key with two values of which neither can be removed.
    - `resumable`: whether the window can continue after its source or target has died.
    """

    copies: set[tuple[int, str]] = field(default_factory=set)
    replaceable: set[tuple[int, str]] = field(default_factory=set)
    prefilled: set[int] = field(default_factory=set)
    unanswered: dict[tuple[int, str], None] = field(default_factory=dict)
    keys: int = 0
    expected_keys: int = 0
    stuck: dict[int, Problem] = field(default_factory=dict)
    resumable: bool = True


def migrate_address(fleet: Asker, source: View, target: View) -> tuple[str, int]:
    """Return the address at which `source` can reach `target` with MIGRATE.

    Normally, this is the target's address in the source's CLUSTER NODES. But that address may be meant for
    clients, or the source may mishandle the target's bus messages. In those cases, use the target's
    cluster-announce-ip. Without that setting, use the IP address at which clusterboot reaches the target.
    """
    peer = source.line_for(target.id)
    listed_ip = peer.ip if peer else ""
    host = listed_ip or target.me.ip or fleet.ip(target.name)
    if target.shows_client_address(source.ip) or bus_incompatibility(source, target):
        host = target.config.get("cluster-announce-ip") or fleet.ip(target.name)
    return host, dialed_port(source, target, "cluster")


def _is_unanswered(reply: Rejected) -> bool:
    """Return whether a MIGRATE got no reply, or the target gave up in the middle of a value.

    When the target gives up, it replies with an error and closes the connection (processMultibulkBuffer in
    networking.c). Depending on timing, the source either reads that error or fails on its next write.
    """
    return reply.startswith("IOERR") or "invalid bulk length" in reply


@dataclass(frozen=True, slots=True)
class KeySender:
    """Moves keys from `source` to `target` at `address`, and records the outcome in `state` and `pace`."""

    fleet: Asker
    source: View
    target: View
    address: tuple[str, int]
    pace: CopyPace
    state: WindowState
    conflicts: ConflictingValues

    @property
    def _node_timeout(self) -> float:
        return min(self.source.node_timeout, self.target.node_timeout)

    @property
    def _migrate_timeout(self) -> float:
        """The MIGRATE timeout in seconds. If it were longer, other nodes would flag the source as failed."""
        return max(0.25, self._node_timeout / 2)

    @property
    def _reply_timeout(self) -> float:
        return 2 * self._migrate_timeout + _REPLY_MARGIN_SECONDS

    async def send(self, database: int, listed: Mapping[int, Sequence[str]]) -> None:
        """Move the keys that are `listed` by slot, or only some if they turn out to be large."""
        pace = self.pace
        await self._measure_grown_slots(database, listed)
        # Each entry has the keys of one MIGRATE and their estimated work. A MIGRATE takes keys of one slot.
        todo: list[tuple[Sequence[str], float]] = []
        for slot, keys in listed.items():
            keys_to_move = keys[: pace.keys_per_listing(slot)]
            for batch in batches(keys_to_move, pace.keys_per_call(slot, len(keys))):
                todo.append((batch, pace.work(slot, len(batch))))
        while todo:
            most_work = max(work for _, work in todo)
            depth = pace.depth(most_work, self._migrate_timeout)
            calls = [keys for keys, _ in todo]
            start = now()
            replies = await self._send_calls(database, calls, depth)
            # Calls that were not sent have no reply, and stay in `todo`.
            sent = todo[: len(replies)]
            todo = todo[len(replies) :]
            sent_work = sum(work for _, work in sent)
            pace.record_copy(len(sent), sent_work, now() - start)
            if "OK" in replies:
                # Note the progress directly, because the reported key total may not show it. A failed job may
                # already have reported a higher total.
                note_progress()
            answers = zip(replies, calls, strict=False)
            failed = [(reply, keys) for reply, keys in answers if isinstance(reply, Rejected)]
            sent_key_count = sum(len(keys) for keys, _ in sent)
            failed_key_count = sum(len(keys) for _, keys in failed)
            self.state.keys += sent_key_count - failed_key_count
            await self._retry_calls(database, failed)

    async def _measure_grown_slots(self, database: int, listed: Mapping[int, Sequence[str]]) -> None:
        """Update the pace's key sizes for the slots that may have grown since they were measured."""
        pace = self.pace
        grown = {slot: keys for slot, keys in listed.items() if pace.may_have_grown(slot, len(keys))}
        keys_to_measure: list[str] = []
        for keys in grown.values():
            keys_to_measure += keys
        sizes = await self._sizes(database, keys_to_measure)
        for slot, keys in grown.items():
            average = sum(sizes.get(key, 0) for key in keys) / len(keys)
            pace.key_bytes[slot] = max(average, pace.key_bytes.get(slot, 0))

    async def _retry_calls(self, database: int, failed: Sequence[tuple[Rejected, Sequence[str]]]) -> None:
        """Move the keys of failed MIGRATEs one by one. `failed` has each MIGRATE's reply and keys."""
        unanswered = [(reply, keys) for reply, keys in failed if _is_unanswered(reply)]
        rejected = [(reply, keys) for reply, keys in failed if not _is_unanswered(reply)]
        # Record the keys of unanswered MIGRATEs first, because the other errors may raise NodeFailed.
        for reply, keys in unanswered + rejected:
            self._record_or_raise(reply, database, keys)
        for reply, keys in failed:
            # An unanswered MIGRATE had a large key, or its target stalled. Rule out the keys that are small.
            harmless: set[str] = set()
            if _is_unanswered(reply):
                harmless = await self._harmless_keys(database, keys)
            for key in keys:
                await self._migrate_key(database, key, harmless=key in harmless)

    async def _send_calls(self, database: int, calls: Sequence[Sequence[str]], depth: int) -> list[Reply]:
        """Send one MIGRATE per entry of `calls`, with `depth` in flight, and return the replies.

        This may send only the first few calls. A call that was not sent has no reply.
        """
        if database != 0:
            # Send a single round without pacing. With pacing, an error would stop the sending, and the shared
            # connection would stay in this database.
            calls = calls[:depth]
            pacing = None
        else:
            # Space the calls out, because the source serves no clients between calls that arrive together.
            interval = 0.0
            if depth > 2:
                interval = self.pace.round_trip / depth / 2  # `depth` calls in half a round trip
            pacing = Pacing(commands=1, depth=depth, interval=interval)
        # Every call in flight may time out, so each call gets only a share of the timeout. The retry of a
        # single key gets the whole timeout.
        seconds = self._migrate_timeout / max(2, depth)
        commands = [self._migrate_command(database, keys, seconds) for keys in calls]
        try:
            return await self._ask(database, *commands, pacing=pacing)
        except NodeFailed as error:
            if error.problems[0].cause is Cause.SILENT:
                # Record the keys as unanswered. If the source was only paused, it will still move them.
                for keys in calls:
                    for key in keys:
                        self.state.unanswered[database, key] = None
            raise

    async def _harmless_keys(self, database: int, keys: Sequence[str]) -> set[str]:
        """After a timeout, return the keys that are too small to have caused it."""
        await self._wait_for_target()
        sizes = await self._sizes(database, keys)
        return {key for key, size in sizes.items() if size < _HARMLESS_BYTES}

    async def _sizes(self, database: int, keys: Sequence[str]) -> dict[str, int]:
        """Return the size of each key. Omit a key if the source no longer has it or refuses to measure it."""
        if not keys:
            return {}
        queries = [("MEMORY", "USAGE", key) for key in keys]
        commands = in_database(database, *queries)
        replies = await self.fleet.ask_raw(self.source.name, *commands)
        sizes = {}
        for command, reply in zip(commands, replies, strict=True):
            if isinstance(reply, int):  # not the reply to a SELECT, an error, or nil for a missing key
                key = command[-1]
                sizes[key] = reply
        return sizes

    async def _wait_for_target(self) -> None:
        # Two PINGs: by its second reply, the target has processed everything that it had received before.
        for _ in range(2):
            await self.fleet.ask(self.target.name, PING, timeout=self._reply_timeout)

    async def _migrate_key(self, database: int, key: str, *, harmless: bool) -> None:
        """Move one key, and retry if that fails. `harmless` means that the key is too small to time out.

        A value on the target is overwritten only if this run sent it, or if it equals the source's value.
        """
        waited = 0.0  # seconds spent on this key's last unanswered attempt, if any
        for attempt in range(_MAX_ATTEMPTS):
            replaces = (database, key) in self.state.replaceable
            may_be_too_big = attempt > 0 or not harmless
            if may_be_too_big and (database, key) in self.state.copies:
                gave_up = await self._give_up_if_too_big(database, key, waited)
                if gave_up:
                    return
            start = now()
            command = self._migrate_command(database, [key], self._migrate_timeout, replaces=replaces)
            [reply] = await self._ask(database, command)
            if not isinstance(reply, Rejected):
                # The reply is OK, or NOKEY if the source no longer has the key. After NOKEY, the key stays in
                # `unanswered`, because the target may have received it late.
                if reply == "OK":
                    self.state.unanswered.pop((database, key), None)
                self.state.keys += 1
                return
            is_last_attempt = attempt == _MAX_ATTEMPTS - 1
            self._record_or_raise(reply, database, [key], is_last_attempt=is_last_attempt)
            if is_rejected_value(reply):
                self.state.stuck[slot_of(key)] = await self._rejected_value_problem(reply, database, key)
                return
            # Only two failures get this far: no answer, or BUSYKEY (the target already has the key).
            if _is_unanswered(reply):
                waited = now() - start
            elif await has_same_value(self.fleet, self.source, self.target, database, key):
                self.state.copies.add((database, key))
                self.state.replaceable.add((database, key))
            else:
                try:
                    # The target's value is the one that is saved and removed.
                    await self.conflicts.save_and_remove(self.target, self.source, database, key)
                except Refused as refused:
                    self.state.stuck[slot_of(key)] = refused.problems[0]
                    return

    async def _rejected_value_problem(self, reply: Rejected, database: int, key: str) -> Problem:
        """Return the problem for a value that the target cannot load. The source still has the key."""
        name = key.encode(errors=KEEP_BYTES)
        dump: RawReply = None
        with suppress(NodeFailed, TimeoutError):  # the dump only improves the advice
            async with asyncio.timeout(self._reply_timeout), self.fleet.raw(self.source.name) as connection:
                await connection.select(database)
                command = encode_command(b"DUMP", name)
                [dump] = await connection.ask("DUMP", command, count=1, free_memory=lambda: _DUMP_MEMORY)
        place = with_database(self.source.name, database)
        step = repair_step(name, dump if isinstance(dump, bytes) else b"", place, self.source, self.target)
        answer = Rejected(reply.removeprefix(_TARGET_ERROR_PREFIX))
        problem = rejected_key_problem(name, answer, self.target.name)
        return problem.with_hint("rerun the same command to resume", server_steps=step)

    async def _give_up_if_too_big(self, database: int, key: str, waited: float) -> bool:
        """Return whether a key is too big to retry. If so, add the key's slot to `stuck`.

        The target's copy of such a key is deleted if the key is `replaceable`.

        A key can be too big at this point if it has grown since it was measured, or if the source has slowed
        down. `waited` is how many seconds a MIGRATE of only this key went unanswered. If that was the
        whole timeout, a lower size limit applies (see `_SAFETY_FACTOR`).
        """
        await self._wait_for_target()
        cost = await measure_key(self.fleet, self.source.name, database, key)
        max_seconds = self._migrate_timeout
        if waited >= self._migrate_timeout:
            max_seconds /= _SAFETY_FACTOR
        if cost.seconds > max_seconds:
            problem = slow_key_refusal(self.source, cost, self._node_timeout, waited, slot_open=True)
        else:
            [config_reply] = await self.fleet.ask(self.target.name, ("CONFIG", "GET", "proto-max-bulk-len"))
            max_bytes = to_int(parse_config(config_reply).get("proto-max-bulk-len", ""))
            is_limit_unknown = max_bytes == 0
            if is_limit_unknown or cost.size <= max_bytes:
                return False
            problem = bulk_limit_refusal(self.source, self.target, cost, max_bytes)
        self.state.stuck[slot_of(key)] = problem
        if (database, key) in self.state.replaceable:
            with suppress(NodeFailed):  # if this fails, the next run compares the two values
                await self._delete_target_copy(database, key)
        return True

    async def _delete_target_copy(self, database: int, key: str) -> None:
        """Delete the target's copy of a key, but only if the source still has the key and serves it.

        Clients can write to the copy only once the source no longer has the key. WATCH detects such a write.
        """
        fleet = self.fleet
        target = self.target.name
        timeout = self._reply_timeout
        async with unwatch_on_exit(fleet, target):
            await ask_in_db(fleet, target, database, ("WATCH", key), asking=True, timeout=timeout)
            [exists] = await self._ask(database, ("EXISTS", key))  # on the source
            deletions: list[Command] = [("DEL", key)] if exists == 1 else []
            # Without a deletion, the empty transaction only ends the WATCH.
            transaction: list[Command] = [("MULTI",), *deletions, ("EXEC",)]
            await ask_in_db(fleet, target, database, ASKING, *transaction, timeout=timeout)
        if deletions:  # the source still had the key, so DEL was sent
            self.state.copies.discard((database, key))
            self.state.replaceable.discard((database, key))
            self.state.unanswered.pop((database, key), None)

    def _record_or_raise(
        self, reply: Rejected, database: int, keys: Iterable[str], *, is_last_attempt: bool = False
    ) -> None:
        """Record the outcome of a failed MIGRATE. Raises NodeFailed unless the keys can be retried.

        After IOERR, the target may have the keys. The source still has every key that the target did not
        confirm. A rejected value is retried, because a MIGRATE of several keys does not say which one it was.
        """
        if _is_unanswered(reply):
            for key in keys:
                self.state.copies.add((database, key))
                if slot_of(key) not in self.state.prefilled:
                    self.state.replaceable.add((database, key))
                self.state.unanswered[database, key] = None
        can_retry = "BUSYKEY" in reply or _is_unanswered(reply) or is_rejected_value(reply)
        if is_last_attempt or not can_retry:
            raise NodeFailed(self._migrate_problem(reply))

    def _migrate_command(
        self, database: int, keys: Sequence[str], seconds: float, replaces: bool = False
    ) -> Command:
        host, port = self.address
        options = ["REPLACE"] if replaces else []
        login = Login(self.target.name)
        milliseconds = str(max(1, int(seconds * 1000)))
        # The single-key argument is empty, because the keys are listed after KEYS instead.
        return ("MIGRATE", host, str(port), "", str(database), milliseconds, *options, login, "KEYS", *keys)

    async def _ask(self, database: int, *commands: Command, pacing: Pacing | None = None) -> list[Reply]:
        """Query the source in `database`. Raises NodeFailed if it rejects any command other than MIGRATE."""
        timeout = self._reply_timeout
        return await ask_in_db(
            self.fleet, self.source.name, database, *commands, timeout=timeout, pacing=pacing, raw=True
        )

    def _migrate_problem(self, reply: Rejected) -> Problem:
        if reply.startswith("IOERR"):
            host, port = self.address
            source = self.source.name
            target = self.target.name
            message = f"{source} cannot move keys to {target} at {host}:{port}: {reply}"
            hint = f"check that {source} can reach this address and that {target} answers on it, then rerun "
            hint += "the same command to resume"
            return node_problem("move-failed", message, source, target, hint)
        # The text after the prefix is the target's own reply.
        _, target_prefix, answer = reply.partition(_TARGET_ERROR_PREFIX)
        if target_prefix:
            command = "SELECT" if "'select'" in answer else "RESTORE-ASKING"
            target_reply = Rejected(answer, user=reply.user, command=command)
            return explain_reply(target_reply, self.target.name)
        return explain_reply(reply, self.source.name)
