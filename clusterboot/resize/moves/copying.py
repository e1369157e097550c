"""Moves slots by copying their keys with SETSLOT and MIGRATE, which works on any server.

Slots move in batches, called "windows" (see `move`). First, SETSLOT opens the slots: it sets them to
importing on the target and to migrating on the source. Next, MIGRATE moves their keys. Finally, the new owner
is set on the target, which gets a new epoch, and then on the source. While a slot is open, the source replies
ASK for keys that it no longer has. See clusterCommand in cluster.c and cluster_legacy.c.

Each step must be confirmed before the next is sent. To save round trips, queries are sent in the same
requests as these steps.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from clusterboot.base.slots import Slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.keys.big_keys import measure_keys
from clusterboot.core.keys.node_keys import (
    KEYSPACE,
    ask_in_db,
    count_commands,
    count_with_hidden_keys,
    getkeys_commands,
    in_database,
    parse_keyspace,
)
from clusterboot.core.nodes.views import View
from clusterboot.errors import NodeFailed, Problem, node_problem, raise_problems
from clusterboot.resize.moves.claims import give_up_first
from clusterboot.resize.moves.conflicting_values import ConflictingValues
from clusterboot.resize.moves.copy_pace import CopyPace
from clusterboot.resize.moves.key_sender import KeySender, WindowState, migrate_address
from clusterboot.resize.moves.slot_owners import Handover, claims_abandoned_imports, send_setslot
from clusterboot.resize.moves.successors import Successors
from clusterboot.resize.moves.target_losses import STATS, TargetLosses
from clusterboot.wire.ask import Asker, round_trip_seconds
from clusterboot.wire.replies import (
    Command,
    Reply,
    as_strings,
    raise_errors,
)

# A window fails after this many rounds of moving all its keys, if clients keep creating new ones.
_MAX_ROUNDS = 100

ReportProgress = Callable[[Callable[[], Awaitable[int]]], AbstractAsyncContextManager[None]]
"""Within the block, reports every second how many keys have arrived, as counted by the given function."""


class WindowCopy:
    """Copies one window of slots from their owner to the target."""

    def __init__(self, sender: KeySender, slots: Slots, acceptance: Acceptance) -> None:
        self._sender = sender
        self._slots = slots
        self._fleet = sender.fleet
        self._source = sender.source
        self._target = sender.target
        self._state = sender.state
        self._pace = sender.pace
        self._handover = Handover(self._fleet, self._source, self._target)
        self._losses = TargetLosses(self._source, self._target, slots, acceptance)

    async def move(self, *, source_first: bool = False) -> None:
        """Move the slots, except any that get `stuck`. The slots may already be open between the two nodes.

        With `source_first`, the source gives them up before the target claims them (see `claims`).

        Raises NodeFailed if a node rejects a command or does not answer. That leaves the slots open, or the
        new owner set on only one of the two nodes. `half_moved_slots.settle_slots` finishes the move later.
        Also raises NodeFailed after the move if the target has evicted keys.
        """
        await self._check_open_slots()
        await self._start_import()
        await self._move_keys()
        done = self._slots - Slots.from_numbers(self._state.stuck)
        if done:
            # `_move_keys` has ended with the `look` that `confirm` needs.
            await self._handover.confirm(done)
            claim = partial(self._handover.finish, done)
            if source_first:
                await give_up_first(self._fleet, self._source, self._target, done, claim)
            else:
                await claim()
        raise_problems(self._losses.memory_problems())

    async def _check_open_slots(self) -> None:
        """Measure the keys of slots that were already open. If a key is too big, add its slot to `stuck`."""
        source = self._source
        target = self._target
        opened = self._slots & (source.me.open_slots | target.me.open_slots)
        if opened:
            key_counts = await count_with_hidden_keys(self._fleet, source, opened)
            timeout = min(source.node_timeout, target.node_timeout)
            # Measure one slot at a time, because `measure_keys` refuses only the slowest key that it sees.
            for slot in key_counts:
                single_slot = Slots.from_numbers([slot])
                sizes = await measure_keys(self._fleet, source, single_slot, key_counts, timeout)
                self._pace.key_bytes |= sizes.key_bytes
                for problem in sizes.refusals:
                    self._state.stuck[slot] = problem

    async def _start_import(self) -> None:
        """Open the slots on the target, and note the slots in which the target already has keys.

        The source does not redirect any client to the target yet.
        """
        fleet = self._fleet
        target = self._target
        slots = self._slots
        count_queries = count_commands(slots)
        queries = [STATS, KEYSPACE, *count_queries]
        replies = await send_setslot(fleet, target, slots, "IMPORTING", self._source.id, then=queries)
        stats, keyspace, *counts = replies
        raise_errors(target.name, *counts)
        self._losses.update(stats)
        self._note_prefilled(counts)
        other_databases = parse_keyspace(keyspace, target).keys() - {0}
        for database in other_databases:
            counts = await ask_in_db(fleet, target.name, database, *count_queries, raw=True)
            self._note_prefilled(counts)

    def _note_prefilled(self, counts: Sequence[Reply]) -> None:
        """Note the slots in which the target has keys. `counts` has a key count for each slot."""
        for slot, count in zip(self._slots, counts, strict=False):
            if count:
                self._state.prefilled.add(slot)

    async def _move_keys(self) -> None:
        """Open the slots on the source, and move keys until it has none left in any database."""
        source = self._source
        slots = self._slots
        queries = self._listing_commands(databases=[0])
        # From here on, the source redirects clients to the target for keys that it does not have.
        replies = await send_setslot(self._fleet, source, slots, "MIGRATING", self._target.id, then=queries)
        listed = self._parse_listings(queries, replies)
        databases = {0, *source.databases}
        complete_rounds = 0  # rounds whose listing had all the remaining keys
        while True:
            for database, keys_by_slot in listed.items():
                await self._sender.send(database, keys_by_slot)
            was_truncated = any(self._is_truncated(keys_by_slot) for keys_by_slot in listed.values())
            if not was_truncated:
                complete_rounds += 1
            queries = self._listing_commands(databases)
            from_source, from_target = await self._handover.look(
                on_source=[KEYSPACE, *queries], on_target=[STATS]
            )
            keyspace, *replies = from_source
            [stats] = from_target
            self._losses.update(stats)
            listed = self._parse_listings(queries, replies)
            # On Valkey, clients can start using another database at any time. List it in the next round.
            unlisted = parse_keyspace(keyspace, source).keys() - databases
            # `listed` has the keys that are left to move, and `unlisted` has the databases left to check.
            if not listed and not unlisted:
                return
            if listed and complete_rounds >= _MAX_ROUNDS:
                slots_with_keys: set[int] = set()
                for keys_by_slot in listed.values():
                    slots_with_keys.update(keys_by_slot.keys())
                raise NodeFailed(self._never_empty_problem(min(slots_with_keys)))
            databases |= unlisted

    def _listing_commands(self, databases: Iterable[int]) -> list[Command]:
        """Return the commands that list the next keys of each slot."""
        listings: list[Command] = []
        for slot in self._slots:
            if slot not in self._state.stuck:
                listings += getkeys_commands([slot], self._pace.keys_per_listing(slot))
        commands: list[Command] = []
        for database in databases:
            commands += in_database(database, *listings)
        return commands

    def _parse_listings(
        self, commands: Sequence[Command], replies: Sequence[Reply]
    ) -> dict[int, dict[int, list[str]]]:
        """Return the keys in the replies to `_listing_commands`, by database and slot."""
        raise_errors(self._source.name, *replies)
        listed: dict[int, dict[int, list[str]]] = {}
        database = 0
        for command, reply in zip(commands, replies, strict=True):
            if command[0] == "SELECT":
                database = int(command[1])
            elif keys := as_strings(reply):
                slot = int(command[2])  # CLUSTER GETKEYSINSLOT slot count
                listed.setdefault(database, {})[slot] = keys
        return listed

    def _is_truncated(self, keys_by_slot: Mapping[int, Sequence[str]]) -> bool:
        """Return whether the listing of any slot reached its limit, so that the slot may have more keys."""
        return any(len(keys) >= self._pace.keys_per_listing(slot) for slot, keys in keys_by_slot.items())

    def _never_empty_problem(self, slot: int) -> Problem:
        source = self._source.name
        target = self._target.name
        message = f"{source} still has keys in slot {slot} after {_MAX_ROUNDS} rounds of moving them all to "
        message += f"{target}, because clients keep creating new ones."
        hint = "look for clients that write to this slot in scripts or transactions, then rerun the same "
        hint += "command"
        return node_problem("move-failed", message, node=source, peer=target, hint=hint)


@dataclass(frozen=True, slots=True)
class CopyMover:
    """Moves one source's windows by copying keys. `atomic.JobMover` has the same methods."""

    fleet: Asker
    conflicts: ConflictingValues
    report_progress: ReportProgress
    pace: CopyPace
    acceptance: Acceptance
    source_first: bool = False  # see `WindowCopy.move`
    # Slots are open while they move. If the source or target dies, the replica that replaces it needs the
    # same importing or migrating states.
    opens_slots: ClassVar = True

    async def move(self, source: View, target: View, slots: Slots, state: WindowState) -> None:
        """Move one window with `WindowCopy.move`."""
        address = migrate_address(self.fleet, source, target)
        sender = KeySender(
            fleet=self.fleet,
            source=source,
            target=target,
            address=address,
            pace=self.pace,
            state=state,
            conflicts=self.conflicts,
        )
        if not self.pace.round_trip:  # not measured yet
            self.pace.round_trip = await round_trip_seconds(self.fleet, source.name)

        async def moved_keys() -> int:
            return state.keys

        async with self.report_progress(moved_keys):
            await WindowCopy(sender, slots, self.acceptance).move(source_first=self.source_first)

    async def must_wait(self, source: View, old_target: View, target: View) -> bool:
        """Return whether the window must stay open until `old_target` is back from its failover.

        `target` is the node that has replaced `old_target`, or the same node if it was not replaced.
        """
        return target.id != old_target.id and claims_abandoned_imports(old_target)

    async def confirm_move(self, members: Successors, source: View, target: View, slots: Slots) -> None:
        """Wait until all primaries know the new owner and the owner's replicas have the keys.

        Then adjust the pace to the time that the replicas took.
        """

        async def announce_owner_to(name: str) -> None:
            # Skip the source, which already knows the new owner. The source may also have taken some of these
            # slots back since the move, and may have keys in them.
            if name != source.name:
                with suppress(NodeFailed):  # the next poll shows whether the node has accepted the owner
                    await send_setslot(self.fleet, members.current(name), slots, "NODE", target.id)

        lag_seconds = await members.confirm_move(target, slots, announce_owner_to)
        self.pace.record_lag(lag_seconds)
