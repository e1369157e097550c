"""Moves slots by copying their keys with SETSLOT and MIGRATE, which works on any server.

Slots move in batches, called "windows" (see `move`). First, SETSLOT opens the slots: it sets them to
importing on the target and to migrating on the source. Next, MIGRATE moves their keys. Finally, the new owner
is set on the target, which gets a new epoch, and then on the source. While a slot is open, the source replies
ASK for keys that it no longer has. See clusterCommand and migrateCommand in cluster.c and cluster_legacy.c.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field, replace
from typing import ClassVar

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import note_progress
from clusterboot.base.slots import Slots, slot_of
from clusterboot.errors import NodeFailed, Problem, Refused, node_problem
from clusterboot.keys.big_keys import big_key_refusals, bulk_limit_refusal, measure_key, slow_key_refusal
from clusterboot.keys.compare_values import has_same_value
from clusterboot.keys.node_keys import (
    ASKING,
    ask_in_db,
    batches,
    count_commands,
    count_keys,
    getkeys_commands,
    read_keyspace,
    unwatch_on_exit,
)
from clusterboot.moves.conflicting_values import ConflictingValues
from clusterboot.moves.slot_owners import hand_over_slots, send_setslot
from clusterboot.moves.successors import Successors
from clusterboot.moves.target_memory import fail_on_eviction
from clusterboot.nodes.ports import dialed_port
from clusterboot.nodes.versions import bus_incompatibility
from clusterboot.nodes.views import View, to_int
from clusterboot.plan.copy_pace import CopyPace
from clusterboot.wire.ask import PING, Asker, now
from clusterboot.wire.replies import Command, Login, Rejected, Reply, as_strings, explain_reply, parse_config

# Max slots whose keys are listed in one request. The source serves no clients during that time.
_SLOTS_PER_LISTING = 16
# Number of pipelined MIGRATEs. Each has its own packet, so that the source serves clients in between.
_PIPELINE_DEPTH = 2
# _MAX_ROUNDS: max times to list and move a window's remaining keys.
# _MAX_ATTEMPTS: max attempts for a key that times out.
_MAX_ROUNDS, _MAX_ATTEMPTS = 100, 5
# The estimate of how long a key takes can be too low. So if the key's MIGRATE has timed out, the key counts
# as too big if its estimate exceeds 1/_SAFETY_FACTOR of the timeout.
_SAFETY_FACTOR = 4
# MIGRATE puts this prefix on errors that come from the target.
_TARGET_ERROR_PREFIX = "ERR Target instance replied with error: "
# Seconds to wait for a reply, on top of the timeouts of the MIGRATEs ahead of it.
_REPLY_MARGIN_SECONDS = 5.0

ReportProgress = Callable[[Callable[[], Awaitable[int]]], AbstractAsyncContextManager[None]]
"""Within the block, reports every second how many keys have arrived, as counted by the given function."""


@dataclass
class WindowState:
    """The state of one window, which is kept even if a failover replaces its source or target.

    - `copies`: (database, key) pairs whose MIGRATE got no reply, so the target may have received them.
    - `replaceable`: keys that may be overwritten on the target. If the target has such a key, it is either
      one of these `copies` or equal to the source's value.
    - `prefilled`: slots in which the target already had keys from a killed run. Clients may have written to
      those keys since, so `copies` in these slots are not automatically `replaceable`.
    - `unanswered`: the copies that no later MIGRATE has confirmed, in order.
    - `keys`: the number of keys moved.
    - `expected_keys`: the number of keys in the window before its job started.
    - `stuck`: slots that stay open because a key is too big, or has two values and neither can be removed.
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

    Normally, this is the target's address in the source's CLUSTER NODES. If that address is meant for
    clients, use the one that the target announces to other nodes, or else the one that clusterboot uses.
    """
    peer = source.line_for(target.id)
    host = (peer.ip if peer else "") or target.me.ip or fleet.ip(target.name)
    if target.shows_client_address(source.ip) or bus_incompatibility(source, target):
        host = target.config.get("cluster-announce-ip") or fleet.ip(target.name)
    return host, dialed_port(source, target, "cluster")


def _is_unanswered(reply: Rejected) -> bool:
    """Return whether a MIGRATE got no reply, or the target gave up in the middle of a value.

    When it gives up, the target closes the connection (processMultibulkBuffer in networking.c). Whether the
    source reads the error before its next write is a race.
    """
    return reply.startswith("IOERR") or "invalid bulk length" in reply


@dataclass(frozen=True, slots=True)
class WindowCopy:
    """Copies one window of slots from their owner, `source`, to `target` at the address `address`.

    `pace` is updated with how long the source was blocked.
    """

    fleet: Asker
    source: View
    target: View
    slots: Slots
    pace: CopyPace
    address: tuple[str, int]
    state: WindowState
    conflicts: ConflictingValues

    async def move(self) -> None:
        """Move the slots, except any that get `stuck`. They may already be open between the two nodes.

        Raises NodeFailed if a node rejects a command or does not answer. That leaves the slots open, or the
        new owner set on only one of the two nodes. `half_moved_slots.settle_slots` finishes the move later.
        """
        await self._check_open_slots()
        # No client is redirected to the target until the source has set the slots to migrating.
        await send_setslot(self.fleet, self.target, self.slots, "IMPORTING", self.source.id)
        self.state.prefilled.update(await self._target_slots_with_keys())
        # From here on, the source redirects clients to the target for keys that it does not have.
        await send_setslot(self.fleet, self.source, self.slots, "MIGRATING", self.target.id)
        await self._copy()
        if done := self.slots - Slots.from_numbers(self.state.stuck):
            await hand_over_slots(self.fleet, self.source, self.target, done)

    async def _target_slots_with_keys(self) -> set[int]:
        """Return the slots in which the target has keys."""
        filled: set[int] = set()
        for database in {0: 1} | await read_keyspace(self.fleet, self.target):
            replies = await ask_in_db(self.fleet, self.target.name, database, *count_commands(self.slots))
            filled.update(slot for slot, keys in zip(self.slots, replies, strict=True) if keys)
        return filled

    async def _check_open_slots(self) -> None:
        """Measure the keys of slots that were already open, and add slots with too big a key to `stuck`."""
        source, timeout = self.source, self._node_timeout
        if opened := self.slots & (source.me.open_slots | self.target.me.open_slots):
            keys = await count_keys(self.fleet, source, opened)
            for slot in keys:
                only_slot = Slots.from_numbers([slot])
                for problem in await big_key_refusals(self.fleet, source, only_slot, keys, timeout):
                    self.state.stuck[slot] = problem

    async def _copy(self) -> None:
        """Move keys until the source has none left in any database."""
        await self._copy_database(0, [slot for slot in self.slots if slot not in self.state.stuck])
        for _ in range(_MAX_ROUNDS):
            # On Valkey, clients can start using another database at any time.
            used = {0: 1} | await read_keyspace(self.fleet, self.source)
            counted = await count_keys(self.fleet, replace(self.source, databases=used), self.slots)
            remaining = sorted(counted.keys() - self.state.stuck.keys())
            if not remaining:
                return
            for database in sorted(used):
                await self._copy_database(database, remaining)
        raise NodeFailed(self._never_empty_problem(remaining[0]))

    @property
    def _node_timeout(self) -> float:
        return min(self.source.node_timeout, self.target.node_timeout)

    @property
    def _migrate_timeout(self) -> float:
        """The MIGRATE timeout in seconds. With a longer one, other nodes would flag the source as failed."""
        return max(0.25, self._node_timeout / 2)

    @property
    def _reply_timeout(self) -> float:
        return _PIPELINE_DEPTH * self._migrate_timeout + _REPLY_MARGIN_SECONDS

    async def _copy_database(self, database: int, slots: Sequence[int]) -> None:
        """Move the keys of `slots` in `database`, as many per slot at a time as the pace allows."""
        while slots:
            limit, listed = self.pace.batch_size, list[list[str]]()
            for batch in batches(slots, _SLOTS_PER_LISTING):
                listed += map(as_strings, await self._ask(database, *getkeys_commands(batch, limit)))
            await self._migrate_all(database, [keys for keys in listed if keys])
            full = [slot for slot, keys in zip(slots, listed, strict=True) if len(keys) == limit]
            slots = [slot for slot in full if slot not in self.state.stuck]

    async def _migrate_all(self, database: int, todo: Sequence[Sequence[str]]) -> None:
        """Move keys, with one MIGRATE per slot."""
        # No other request may use the connection while a database other than 0 is selected, so in that case
        # the whole batch goes in one request.
        calls, batch_size = (_PIPELINE_DEPTH, None) if database else (len(todo), 1)
        while todo:
            batch = todo[:calls]
            # Every pipelined MIGRATE may time out, so each gets only a share of the timeout.
            seconds = self._migrate_timeout / _PIPELINE_DEPTH
            commands = [self._migrate_command(database, keys, seconds) for keys in batch]
            start = now()
            try:
                replies = await self._ask(database, *commands, batch_size=batch_size)
            except NodeFailed as error:
                if error.problems[0].cause is Cause.SILENT:
                    # If the source was only paused, it will still move these keys when it resumes.
                    self.state.unanswered |= {(database, key): None for keys in batch for key in keys}
                raise
            if "OK" in replies:
                note_progress()  # the reported total does not show it if a failed job has come further
            done, todo = batch[: len(replies)], todo[len(replies) :]
            self.pace.record_calls(len(done), sum(map(len, done)), now() - start)
            answers = zip(replies, done, strict=True)
            failed = [(reply, keys) for reply, keys in answers if isinstance(reply, Rejected)]
            self.state.keys += sum(map(len, done)) - sum(len(keys) for _, keys in failed)
            # Handle unanswered MIGRATEs first, so that their keys are recorded before another error raises.
            for reply, keys in sorted(failed, key=lambda answer: not _is_unanswered(answer[0])):
                self._note_error(reply, database, keys)
            for _, keys in failed:
                # One of these keys was rejected or is large, so retry them one by one.
                for key in keys:
                    await self._migrate_key(database, key)

    async def _migrate_key(self, database: int, key: str) -> None:
        """Move one key. A copy on the target is replaced only if this run sent it or the value is equal."""
        waited = 0.0
        for attempt in range(_MAX_ATTEMPTS):
            replaces = (database, key) in self.state.replaceable
            if (database, key) in self.state.copies and await self._give_up_if_too_big(database, key, waited):
                return
            start = now()
            command = self._migrate_command(database, [key], self._migrate_timeout, replaces)
            [reply] = await self._ask(database, command)
            if not isinstance(reply, Rejected):
                # The other possible reply is NOKEY: the source no longer has the key. In that case the key
                # stays in `unanswered`, because the target may have received it late.
                if reply == "OK":
                    self.state.unanswered.pop((database, key), None)
                self.state.keys += 1
                return
            self._note_error(reply, database, [key], last=attempt == _MAX_ATTEMPTS - 1)
            if _is_unanswered(reply):
                waited = now() - start
            elif await has_same_value(self.fleet, self.source, self.target, database, key):
                self.state.copies.add((database, key))
                self.state.replaceable.add((database, key))
            else:
                try:
                    await self.conflicts.save_and_remove(self.target, self.source, database, key)
                except Refused as refused:
                    self.state.stuck[slot_of(key)] = refused.problems[0]
                    return

    async def _give_up_if_too_big(self, database: int, key: str, waited: float) -> bool:
        """Return whether a key is too big to retry. If so, add its slot to `stuck` and delete its copy.

        A key can be too big at this point if it has grown since it was measured, or if the source has slowed
        down. `waited` is how many seconds we waited in vain for a MIGRATE of only this key. If that was the
        whole timeout, a lower size limit applies (see `_SAFETY_FACTOR`).
        """
        # Two PINGs: by its second reply, the target has processed everything that it had received before.
        for _ in range(2):
            await self.fleet.ask(self.target.name, PING, timeout=self._reply_timeout)
        cost = await measure_key(self.fleet, self.source.name, database, key)
        if cost.seconds > self._migrate_timeout / (_SAFETY_FACTOR if waited >= self._migrate_timeout else 1):
            problem = slow_key_refusal(self.source, cost, self._node_timeout, waited, slot_open=True)
        else:
            [limit] = await self.fleet.ask(self.target.name, ("CONFIG", "GET", "proto-max-bulk-len"))
            max_bytes = to_int(parse_config(limit).get("proto-max-bulk-len", ""))
            if not 0 < max_bytes < cost.size:
                return False
            problem = bulk_limit_refusal(self.source, self.target, cost, max_bytes)
        self.state.stuck[slot_of(key)] = problem
        if (database, key) in self.state.replaceable:
            with suppress(NodeFailed):  # if this fails, the next run compares the two values
                await self._delete_target_copy(database, key)
        return True

    async def _delete_target_copy(self, database: int, key: str) -> None:
        """Delete the target's copy of a key, provided that the source still has the key and so serves it.

        Clients can write to the copy only once the source no longer has the key. WATCH detects such a write.
        """
        location, seconds = (self.fleet, self.target.name, database), self._reply_timeout
        async with unwatch_on_exit(self.fleet, self.target.name):
            await ask_in_db(*location, ("WATCH", key), asking=True, timeout=seconds)
            [exists] = await self._ask(database, ("EXISTS", key))
            delete: list[Command] = [("DEL", key)] if exists == 1 else []
            await ask_in_db(*location, ASKING, ("MULTI",), *delete, ("EXEC",), timeout=seconds)
        if delete:
            self.state.copies.discard((database, key))
            self.state.replaceable.discard((database, key))
            self.state.unanswered.pop((database, key), None)

    def _note_error(self, reply: Rejected, database: int, keys: Iterable[str], *, last: bool = False) -> None:
        """Record the outcome of a failed MIGRATE. Raises NodeFailed unless the keys can be retried.

        After IOERR, the target may have the keys, and the source still has any that were not confirmed.
        """
        if _is_unanswered(reply):
            sent = [(database, key) for key in keys]
            self.state.copies.update(sent)
            self.state.replaceable |= {copy for copy in sent if slot_of(copy[1]) not in self.state.prefilled}
            self.state.unanswered |= dict.fromkeys(sent)
        if last or not ("BUSYKEY" in reply or _is_unanswered(reply)):
            raise NodeFailed(self._migrate_problem(reply))

    def _migrate_command(
        self, database: int, keys: Sequence[str], seconds: float, replaces: bool = False
    ) -> Command:
        host, port = self.address
        options = ["REPLACE"] if replaces else []
        login = Login(self.target.name)
        milliseconds = str(max(1, int(seconds * 1000)))
        return ("MIGRATE", host, str(port), "", str(database), milliseconds, *options, login, "KEYS", *keys)

    async def _ask(self, database: int, *commands: Command, batch_size: int | None = None) -> list[Reply]:
        """Query the source in `database`. Raises NodeFailed if it rejects any command other than MIGRATE."""
        location, seconds = (self.fleet, self.source.name, database), self._reply_timeout
        return await ask_in_db(*location, *commands, timeout=seconds, batch_size=batch_size)

    def _migrate_problem(self, reply: Rejected) -> Problem:
        if reply.startswith("IOERR"):
            (host, port), source, target = self.address, self.source.name, self.target.name
            message = f"{source} cannot move keys to {target} at {host}:{port}: {reply}"
            hint = f"check that {source} can reach this address and that {target} answers on it, then rerun "
            hint += "the same command to resume"
            return node_problem("move-failed", message, source, target, hint)
        # The text after the prefix is the target's own reply.
        _, from_target, answer = reply.partition(_TARGET_ERROR_PREFIX)
        if from_target:
            command = "SELECT" if "'select'" in answer else "RESTORE-ASKING"
            return explain_reply(Rejected(answer, reply.user, command), self.target.name)
        return explain_reply(reply, self.source.name)

    def _never_empty_problem(self, slot: int) -> Problem:
        source, target = self.source.name, self.target.name
        message = f"{source} still has keys in slot {slot} after {_MAX_ROUNDS} rounds of moving them all to "
        message += f"{target}, because clients keep creating new ones."
        hint = "look for clients that write to this slot in scripts or transactions, then rerun the same "
        hint += "command"
        return node_problem("move-failed", message, source, target, hint)


@dataclass(frozen=True, slots=True)
class CopyMover:
    """Moves one source's windows by copying keys. `atomic.JobMover` has the same methods."""

    fleet: Asker
    conflicts: ConflictingValues
    report_progress: ReportProgress
    pace: CopyPace
    # Slots are open while they move. If the source or target dies, the replica that replaces it needs the
    # same importing or migrating states.
    opens_slots: ClassVar = True

    async def move(self, source: View, target: View, slots: Slots, state: WindowState) -> None:
        """Move one window with `WindowCopy.move`. Also raises NodeFailed if the target evicts keys."""
        address = migrate_address(self.fleet, source, target)

        async def moved_keys() -> int:
            return state.keys

        async with self.report_progress(moved_keys), fail_on_eviction(self.fleet, source, target, slots):
            copy = WindowCopy(self.fleet, source, target, slots, self.pace, address, state, self.conflicts)
            await copy.move()

    async def has_stale_job(self, source: View, target: View) -> bool:
        """Return False: unlike a job, copying leaves nothing running on the target if the source dies."""
        return False

    async def confirm_move(self, members: Successors, source: View, target: View, slots: Slots) -> None:
        """Wait until all primaries know the new owner and its replicas have the keys, and update the pace."""

        async def tell_owner(name: str) -> None:
            # Skip the source, which already knows. It may also have taken some of these slots back since,
            # and have keys in them.
            if name != source.name:
                with suppress(NodeFailed):  # the next look shows whether it worked
                    await send_setslot(self.fleet, members.current(name), slots, "NODE", target.id)

        self.pace.record_lag(await members.confirm_move(target, slots, tell_owner))
