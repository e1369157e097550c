"""Moves slots by copying their keys with SETSLOT and MIGRATE, which works on any server.

Slots move in batches, called "windows" (see `move`). First, SETSLOT opens the slots: it "marks" them as
importing on the target and as migrating on the source. Next, MIGRATE moves their keys. Finally, the new owner
is set on the target, which gets a new epoch, and then on the source. While a slot is open, the source replies
ASK for keys that it no longer has. See clusterCommand and migrateCommand in cluster.c and cluster_legacy.c.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field, replace
from typing import ClassVar

from clusterboot.base.deadline import progress
from clusterboot.base.slots import Slots, slot_of
from clusterboot.errors import Cause, NodeFailed, Problem, Refused, node_problem
from clusterboot.keys.big_keys import blocks_too_long, exceeds_protocol, measure_key, too_big
from clusterboot.keys.compare_values import same_value
from clusterboot.keys.node_keys import (
    ASKING,
    ask_in,
    batches,
    count_commands,
    count_keys,
    databases,
    listings,
    unwatched_afterward,
)
from clusterboot.moves.conflicting_values import ConflictingValues
from clusterboot.moves.slot_owners import set_slots, take
from clusterboot.moves.successors import Successors
from clusterboot.moves.target_memory import no_evictions
from clusterboot.nodes.ports import port_for
from clusterboot.nodes.versions import misreads
from clusterboot.nodes.views import View, number
from clusterboot.plan.copy_pace import Pace
from clusterboot.wire.ask import PING, Asker, now
from clusterboot.wire.replies import Command, Login, Rejected, Reply, explain, settings, words

# Max slots whose keys are listed in one request. The source serves no clients during that time.
_LISTS = 16
# Number of pipelined MIGRATEs. Each has its own packet, so that the source serves clients in between.
_AT_ONCE = 2
# _ROUNDS: max times to list and move a window's remaining keys.
# _TRIES: max attempts for a key that times out.
_ROUNDS, _TRIES = 100, 5
# The estimate of how long a key takes can be too low. So if the key's MIGRATE has timed out, the key counts
# as too big if its estimate exceeds 1/_HEAVY of the timeout.
_HEAVY = 4
# MIGRATE puts this prefix on errors that come from the target.
_OF_TARGET = "ERR Target instance replied with error: "
# Seconds to wait for a reply, on top of the timeouts of the MIGRATEs ahead of it.
_MORE_SECONDS = 5.0

ReportArriving = Callable[[Callable[[], Awaitable[int]]], AbstractAsyncContextManager[None]]
"""Within the block, reports every second how many keys have arrived, as counted by the given function."""


@dataclass
class WindowState:
    """The state of one window, which is kept even if a failover replaces its source or target.

    - `copies`: (database, key) pairs whose MIGRATE got no reply, so the target may have received them.
    - `ours`: keys that may be overwritten on the target. If the target has such a key, it is either one of
      these `copies` or equal to the source's value.
    - `before`: slots in which the target already had keys from a killed run. Clients may have written to
      those keys since, so `copies` in these slots are not automatically `ours`.
    - `unanswered`: the copies that no later MIGRATE has confirmed, in order.
    - `keys`: the number of keys moved.
    - `counted`: the number of keys in the window before its job started.
    - `stuck`: slots that stay open because a key is too big, or has two values and neither can be removed.
    - `resumes`: whether the window can continue after its source or target has died.
    """

    copies: set[tuple[int, str]] = field(default_factory=set)
    ours: set[tuple[int, str]] = field(default_factory=set)
    before: set[int] = field(default_factory=set)
    unanswered: dict[tuple[int, str], None] = field(default_factory=dict)
    keys: int = 0
    counted: int = 0
    stuck: dict[int, Problem] = field(default_factory=dict)
    resumes: bool = True


def endpoint(fleet: Asker, source: View, target: View) -> tuple[str, int]:
    """Return the address at which `source` can reach `target` with MIGRATE.

    Normally, this is the target's address in the source's CLUSTER NODES. If that address is meant for
    clients, use the one that the target announces to other nodes, or else the one that clusterboot uses.
    """
    listed = source.knows(target.id)
    host = (listed.ip if listed else "") or target.me.ip or fleet.ip(target.name)
    if target.shows_client_address(source.ip) or misreads(source, target):
        host = target.config.get("cluster-announce-ip") or fleet.ip(target.name)
    return host, port_for(source, target, "cluster")


def _unanswered(reply: Rejected) -> bool:
    """Return whether a MIGRATE got no reply, or the target gave up in the middle of a value.

    When it gives up, the target closes the connection (processMultibulkBuffer in networking.c). Whether the
    source reads the error before its next write is a race.
    """
    return reply.startswith("IOERR") or "invalid bulk length" in reply


@dataclass(frozen=True, slots=True)
class Copy:
    """Copies one window of slots from their owner, `source`, to `target` at the address `where`.

    `pace` is updated with how long the source was blocked.
    """

    fleet: Asker
    source: View
    target: View
    slots: Slots
    pace: Pace
    where: tuple[str, int]
    sent: WindowState
    doubles: ConflictingValues

    async def move(self) -> None:
        """Move the slots, except any that get `stuck`. They may already be open between the two nodes.

        Raises NodeFailed if a node rejects a command or does not answer. That leaves the slots open, or the
        new owner set on only one of the two nodes. `half_moved_slots.settle` finishes the move later.
        """
        await self._weigh_open()
        # No client is redirected to the target until the source has marked the slots as migrating.
        await set_slots(self.fleet, self.target, self.slots, "IMPORTING", self.source.id)
        self.sent.before.update(await self._filled())
        # From here on, the source redirects clients to the target for keys that it does not have.
        await set_slots(self.fleet, self.source, self.slots, "MIGRATING", self.target.id)
        await self._copy()
        if done := self.slots - Slots.from_numbers(self.sent.stuck):
            await take(self.fleet, self.source, self.target, done)

    async def _filled(self) -> set[int]:
        """Return the slots in which the target has keys."""
        filled: set[int] = set()
        for database in {0: 1} | await databases(self.fleet, self.target):
            replies = await ask_in(self.fleet, self.target.name, database, *count_commands(self.slots))
            filled.update(slot for slot, keys in zip(self.slots, replies, strict=True) if keys)
        return filled

    async def _weigh_open(self) -> None:
        """Measure the keys of slots that were already open, and add slots with too big a key to `stuck`."""
        if opened := self.slots & (self.source.me.marked | self.target.me.marked):
            keys = await count_keys(self.fleet, self.source, opened)
            for slot in keys:
                only_slot = Slots.from_numbers([slot])
                for problem in await too_big(self.fleet, self.source, only_slot, keys, self._node_timeout):
                    self.sent.stuck[slot] = problem

    async def _copy(self) -> None:
        """Move keys until the source has none left in any database."""
        await self._copy_database(0, [slot for slot in self.slots if slot not in self.sent.stuck])
        for _ in range(_ROUNDS):
            # On Valkey, clients can start using another database at any time.
            used = {0: 1} | await databases(self.fleet, self.source)
            counted = await count_keys(self.fleet, replace(self.source, databases=used), self.slots)
            remaining = sorted(counted.keys() - self.sent.stuck.keys())
            if not remaining:
                return
            for database in sorted(used):
                await self._copy_database(database, remaining)
        raise NodeFailed(self._endless(remaining[0]))

    @property
    def _node_timeout(self) -> float:
        return min(self.source.node_timeout, self.target.node_timeout)

    @property
    def _patience(self) -> float:
        """The MIGRATE timeout in seconds. With a longer one, other nodes would flag the source as failed."""
        return max(0.25, self._node_timeout / 2)

    @property
    def _answer_seconds(self) -> float:
        return _AT_ONCE * self._patience + _MORE_SECONDS

    async def _copy_database(self, database: int, slots: Sequence[int]) -> None:
        """Move the keys of `slots` in `database`, as many per slot at a time as the pace allows."""
        while slots:
            most, listed = self.pace.keys, []
            for batch in batches(slots, _LISTS):
                listed += [words(reply) for reply in await self._ask(database, *listings(batch, most))]
            await self._migrate_all(database, [keys for keys in listed if keys])
            full = [slot for slot, keys in zip(slots, listed, strict=True) if len(keys) == most]
            slots = [slot for slot in full if slot not in self.sent.stuck]

    async def _migrate_all(self, database: int, todo: Sequence[Sequence[str]]) -> None:
        """Move keys, with one MIGRATE per slot."""
        # No other request may use the connection while a database other than 0 is selected, so in that case
        # the whole batch goes in one request.
        calls, at_once = (_AT_ONCE, None) if database else (len(todo), 1)
        while todo:
            batch = todo[:calls]
            # Every pipelined MIGRATE may time out, so each gets only a share of the timeout.
            commands = [self._migrate(database, keys, self._patience / _AT_ONCE) for keys in batch]
            start = now()
            try:
                replies = await self._ask(database, *commands, at_once=at_once)
            except NodeFailed as silent:
                if silent.problems[0].cause is Cause.SILENT:
                    # If the source was only paused, it will still move these keys when it resumes.
                    self.sent.unanswered |= {(database, key): None for keys in batch for key in keys}
                raise
            if "OK" in replies:
                progress()  # the reported total does not show it if a failed job has come further
            done, todo = batch[: len(replies)], todo[len(replies) :]
            self.pace.learn(len(done), sum(map(len, done)), now() - start)
            answers = zip(replies, done, strict=True)
            failed = [(reply, keys) for reply, keys in answers if isinstance(reply, Rejected)]
            self.sent.keys += sum(map(len, done)) - sum(len(keys) for _, keys in failed)
            # Handle unanswered MIGRATEs first, so that their keys are recorded before another error raises.
            for reply, keys in sorted(failed, key=lambda answer: not _unanswered(answer[0])):
                self._accept(reply, database, keys)
            for _, keys in failed:
                # One of these keys was rejected or is large, so retry them one by one.
                for key in keys:
                    await self._send_one(database, key)

    async def _send_one(self, database: int, key: str) -> None:
        """Move one key. A copy on the target is replaced only if this run sent it or the value is equal."""
        took = 0.0
        for attempt in range(_TRIES):
            replaces = (database, key) in self.sent.ours
            if (database, key) in self.sent.copies and await self._give_up_if_too_big(database, key, took):
                return
            start = now()
            [reply] = await self._ask(database, self._migrate(database, [key], self._patience, replaces))
            if not isinstance(reply, Rejected):
                # The other possible reply is NOKEY: the source no longer has the key. In that case the key
                # stays in `unanswered`, because the target may have received it late.
                if reply == "OK":
                    self.sent.unanswered.pop((database, key), None)
                self.sent.keys += 1
                return
            self._accept(reply, database, [key], last=attempt == _TRIES - 1)
            if _unanswered(reply):
                took = now() - start
            elif await same_value(self.fleet, self.source, self.target, database, key):
                self.sent.copies.add((database, key))
                self.sent.ours.add((database, key))
            else:
                try:
                    await self.doubles.give_way(self.target, self.source, database, key)
                except Refused as refused:
                    self.sent.stuck[slot_of(key)] = refused.problems[0]
                    return

    async def _give_up_if_too_big(self, database: int, key: str, took: float) -> bool:
        """Return whether a key is too big to retry. If so, add its slot to `stuck` and delete its copy.

        A key can be too big at this point if it has grown since it was measured, or if the source has slowed
        down. `took` is how many seconds we waited in vain for a MIGRATE of only this key. If that was the
        whole timeout, a lower size limit applies (see `_HEAVY`).
        """
        # Two PINGs: by its second reply, the target has processed everything that it had received before.
        for _ in range(2):
            await self.fleet.ask(self.target.name, PING, timeout=self._answer_seconds)
        weight = await measure_key(self.fleet, self.source.name, database, key)
        if weight.seconds > self._patience / (_HEAVY if took >= self._patience else 1):
            problem = blocks_too_long(self.source, weight, self._node_timeout, took, opened=True)
        else:
            [limit] = await self.fleet.ask(self.target.name, ("CONFIG", "GET", "proto-max-bulk-len"))
            if not 0 < number(settings(limit).get("proto-max-bulk-len", "")) < weight.size:
                return False
            problem = exceeds_protocol(self.source, self.target, weight)
        self.sent.stuck[slot_of(key)] = problem
        if (database, key) in self.sent.ours:
            with suppress(NodeFailed):  # if this fails, the next run compares the two values
                await self._withdraw(database, key)
        return True

    async def _withdraw(self, database: int, key: str) -> None:
        """Delete the target's copy of a key, provided that the source still has the key and so serves it.

        Clients can write to the copy only once the source no longer has the key. WATCH detects such a write.
        """
        where, seconds = (self.fleet, self.target.name, database), self._answer_seconds
        async with unwatched_afterward(self.fleet, self.target.name):
            await ask_in(*where, ("WATCH", key), asking=True, timeout=seconds)
            [exists] = await self._ask(database, ("EXISTS", key))
            delete: list[Command] = [("DEL", key)] if exists == 1 else []
            await ask_in(*where, ASKING, ("MULTI",), *delete, ("EXEC",), timeout=seconds)
        if delete:
            self.sent.copies.discard((database, key))
            self.sent.ours.discard((database, key))
            self.sent.unanswered.pop((database, key), None)

    def _accept(self, reply: Rejected, database: int, keys: Iterable[str], *, last: bool = False) -> None:
        """Record the outcome of a failed MIGRATE. Raises NodeFailed unless the keys can be retried.

        After IOERR, the target may have the keys, and the source still has any that were not confirmed.
        """
        if _unanswered(reply):
            sent = [(database, key) for key in keys]
            self.sent.copies.update(sent)
            self.sent.ours.update(copy for copy in sent if slot_of(copy[1]) not in self.sent.before)
            self.sent.unanswered |= dict.fromkeys(sent)
        if last or not ("BUSYKEY" in reply or _unanswered(reply)):
            raise NodeFailed(self._refused(reply))

    def _migrate(self, database: int, keys: Sequence[str], seconds: float, replaces: bool = False) -> Command:
        host, port = self.where
        options = ["REPLACE"] if replaces else []
        login = Login(self.target.name)
        milliseconds = str(max(1, int(seconds * 1000)))
        return ("MIGRATE", host, str(port), "", str(database), milliseconds, *options, login, "KEYS", *keys)

    async def _ask(self, database: int, *commands: Command, at_once: int | None = None) -> list[Reply]:
        """Query the source in `database`. Raises NodeFailed if it rejects any command other than MIGRATE."""
        where, seconds = (self.fleet, self.source.name, database), self._answer_seconds
        return await ask_in(*where, *commands, timeout=seconds, at_once=at_once)

    def _refused(self, reply: Rejected) -> Problem:
        if reply.startswith("IOERR"):
            (host, port), source, target = self.where, self.source.name, self.target.name
            message = f"{source} cannot move keys to {target} at {host}:{port}: {reply}"
            hint = f"check that {source} can reach this address and that {target} answers on it, then rerun "
            hint += "the same command to resume"
            return node_problem("move-failed", message, source, target, hint)
        # The text after the prefix is the target's own reply.
        _, of_target, answer = reply.partition(_OF_TARGET)
        if of_target:
            sent = "SELECT" if "'select'" in answer else "RESTORE-ASKING"
            return explain(Rejected(answer, reply.user, sent), self.target.name)
        return explain(reply, self.source.name)

    def _endless(self, slot: int) -> Problem:
        source, target = self.source.name, self.target.name
        message = f"{source} still has keys in slot {slot} after {_ROUNDS} rounds of moving them all to "
        message += f"{target}, because clients keep creating new ones."
        hint = "look for clients that write to this slot in scripts or transactions, then rerun the same "
        hint += "command"
        return node_problem("move-failed", message, source, target, hint)


@dataclass(frozen=True, slots=True)
class CopyMover:
    """Moves one source's windows by copying keys. `atomic.JobMover` has the same methods."""

    fleet: Asker
    doubles: ConflictingValues
    report_arriving: ReportArriving
    pace: Pace
    # Slots are open while they move. If the source or target dies, the replica that replaces it needs the
    # same importing or migrating marks.
    marks: ClassVar = True

    async def move(self, source: View, target: View, slots: Slots, sent: WindowState) -> None:
        """Move one window with `Copy.move`. Also raises NodeFailed if the target evicts keys."""
        where = endpoint(self.fleet, source, target)

        async def keys() -> int:
            return sent.keys

        async with self.report_arriving(keys), no_evictions(self.fleet, source, target, slots):
            await Copy(self.fleet, source, target, slots, self.pace, where, sent, self.doubles).move()

    async def lingers(self, source: View, target: View) -> bool:
        """Return False: unlike a job, copying leaves nothing running on the target if the source dies."""
        return False

    async def arrive(self, members: Successors, source: View, target: View, slots: Slots) -> None:
        """Wait until all primaries know the new owner and its replicas have the keys, and update the pace."""

        async def tell(name: str) -> None:
            # Skip the source, which already knows. It may also have taken some of these slots back since,
            # and have keys in them.
            if name != source.name:
                with suppress(NodeFailed):  # the next look shows whether it worked
                    await set_slots(self.fleet, members.current(name), slots, "NODE", target.id)

        self.pace.lagged(await members.arrived(target, slots, tell))
