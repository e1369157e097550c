"""Moving windows of slots by copy, on any server: SETSLOT and MIGRATE.

The slots are opened on both ends, and MIGRATE sends their keys to the target. Then the target is told that it
owns them, for which it gets a new epoch, and after it the source. While a slot is open, its source answers
ASK for keys that it no longer has. See clusterCommand and migrateCommand in cluster.c and cluster_legacy.c.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field, replace
from typing import ClassVar

from clusterboot.errors import Cause, NodeFailed, Problem, Refused, node_problem
from clusterboot.loop.compare_values import same_value
from clusterboot.loop.node_keys import ASKING, ask_in, batches, count_keys, counts, databases, listings
from clusterboot.nodes.ports import port_for
from clusterboot.nodes.versions import misreads
from clusterboot.nodes.views import View, number
from clusterboot.plan.copy_pace import Pace
from clusterboot.rebalance.big_keys import blocks_too_long, exceeds_protocol, measure_key, too_big
from clusterboot.rebalance.conflicting_values import ConflictingValues
from clusterboot.rebalance.slot_owners import set_slots, take
from clusterboot.rebalance.successors import Successors
from clusterboot.rebalance.target_memory import no_evictions
from clusterboot.slots import Slots, slot_of
from clusterboot.wire.ask import PING, Asker, now
from clusterboot.wire.replies import Command, Login, Rejected, Reply, explain, settings, words

# Max slots whose keys are listed at once, during which the source serves no client.
_LISTS = 16
# MIGRATEs that are sent ahead, each in a packet of its own: the source serves clients in between.
_AT_ONCE = 2
# How often the keys of a window are listed and sent, and how often one key is sent after timeouts.
_ROUNDS, _TRIES = 100, 5
# A key whose estimated time is this part of the timeout of its MIGRATE may have needed all of it.
_HEAVY = 4
# At the start of an error reply of MIGRATE that comes from its target.
_OF_TARGET = "ERR Target instance replied with error: "
# Seconds for an answer, in addition to those of the MIGRATEs before it.
_MORE_SECONDS = 5.0

ReportArriving = Callable[[Callable[[], Awaitable[int]]], AbstractAsyncContextManager[None]]
"""Reports within the block, every second, how many keys of a window have arrived, by the function given."""


@dataclass
class WindowState:
    """What a run knows of one window, even after another node has taken the place of one of its ends.

    `copies` are keys by database whose MIGRATE got no answer: the target may have received them. If it has
    one that is in `ours`, that is such a copy, or the same value, which the value of the source may replace.
    This is not known in the slots `before`, where the target had keys before: a killed run has moved some,
    and clients may have written to them since. `unanswered` are the copies that no later MIGRATE has
    confirmed, in order. `keys` is how many were sent. `stuck` are slots that stay open, because a key is too
    big, or has two values and neither can be removed. `resumes`: the window can continue after an end has
    died.
    """

    copies: set[tuple[int, str]] = field(default_factory=set)
    ours: set[tuple[int, str]] = field(default_factory=set)
    before: set[int] = field(default_factory=set)
    unanswered: dict[tuple[int, str], None] = field(default_factory=dict)
    keys: int = 0
    stuck: dict[int, Problem] = field(default_factory=dict)
    resumes: bool = True


def endpoint(fleet: Asker, source: View, target: View) -> tuple[str, int]:
    """Return where `source` can send keys to `target`.

    That is the address that the source lists, unless it is one for clients. Then nodes use the address that
    the target announces to them, or else the one at which it answers here.
    """
    listed = source.knows(target.id)
    host = (listed.ip if listed else "") or target.me.ip or fleet.ip(target.name)
    if target.shows_client_address(source.ip) or misreads(source, target):
        host = target.config.get("cluster-announce-ip") or fleet.ip(target.name)
    return host, port_for(source, target, "cluster")


def _unanswered(reply: Rejected) -> bool:
    """Return whether a MIGRATE got no answer, or the target gave up in the middle of a value.

    The target closes the connection then (processMultibulkBuffer in networking.c). Whether the source reads
    the reason before it writes again is a matter of luck.
    """
    return reply.startswith("IOERR") or "invalid bulk length" in reply


@dataclass(frozen=True, slots=True)
class Copy:
    """The copy of one window of slots, from `source`, which serves them, to `target`, at the address `where`.

    `pace` learns how long the source was blocked.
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
        """Move the slots, except those that get `stuck`; they may be open between the two already.

        Raises NodeFailed when a node refuses or does not answer. The slots are open then, or only one end has
        the new owner: `half_moved_slots.settle` continues from there.
        """
        await self._weigh_open()
        # No client is sent to the target before the source has its marks.
        await set_slots(self.fleet, self.target, self.slots, "IMPORTING", self.source.id)
        self.sent.before.update(await self._filled())
        # From now on the source sends clients to the target for keys that it does not have.
        await set_slots(self.fleet, self.source, self.slots, "MIGRATING", self.target.id)
        await self._copy()
        if done := self.slots - Slots.from_numbers(self.sent.stuck):
            await take(self.fleet, self.source, self.target, done)

    async def _filled(self) -> set[int]:
        """Return the slots in which the target has keys."""
        filled: set[int] = set()
        for database in {0: 1} | await databases(self.fleet, self.target):
            replies = await ask_in(self.fleet, self.target.name, database, *counts(self.slots))
            filled.update(slot for slot, keys in zip(self.slots, replies, strict=True) if keys)
        return filled

    async def _weigh_open(self) -> None:
        """Note as stuck the open slots with a key that is too big: their keys were not measured before."""
        if opened := self.slots & (self.source.me.marked | self.target.me.marked):
            keys = await count_keys(self.fleet, self.source, opened)
            for slot in keys:
                only_slot = Slots.from_numbers([slot])
                for problem in await too_big(self.fleet, self.source, only_slot, keys, self._node_timeout):
                    self.sent.stuck[slot] = problem

    async def _copy(self) -> None:
        """Send keys until the source has none in any database."""
        await self._copy_database(0, [slot for slot in self.slots if slot not in self.sent.stuck])
        for _ in range(_ROUNDS):
            # Clients of Valkey may begin to use a database at any time.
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
        """Timeout of a MIGRATE in seconds: after a longer one the other nodes take the source for failed."""
        return max(0.25, self._node_timeout / 2)

    @property
    def _answer_seconds(self) -> float:
        return _AT_ONCE * self._patience + _MORE_SECONDS

    async def _copy_database(self, database: int, slots: Sequence[int]) -> None:
        """Send the keys that `database` has in `slots`, as many of each at a time as the pace allows."""
        while slots:
            most, listed = self.pace.keys, []
            for batch in batches(slots, _LISTS):
                listed += [words(reply) for reply in await self._ask(database, *listings(batch, most))]
            await self._migrate_all(database, [keys for keys in listed if keys])
            full = [slot for slot, keys in zip(slots, listed, strict=True) if len(keys) == most]
            slots = [slot for slot in full if slot not in self.sent.stuck]

    async def _migrate_all(self, database: int, todo: Sequence[Sequence[str]]) -> None:
        """Send keys, those of each slot in one MIGRATE."""
        # While another database is selected, no other request may use the connection: so all go in one
        # request.
        calls, at_once = (_AT_ONCE, None) if database else (len(todo), 1)
        while todo:
            batch = todo[:calls]
            # All MIGRATEs that are sent ahead may run into their timeout.
            commands = [self._migrate(database, keys, self._patience / _AT_ONCE) for keys in batch]
            start = now()
            try:
                replies = await self._ask(database, *commands, at_once=at_once)
            except NodeFailed as silent:
                if silent.problems[0].cause is Cause.SILENT:
                    # A source that was only paused sends these keys once it continues.
                    self.sent.unanswered |= {(database, key): None for keys in batch for key in keys}
                raise
            done, todo = batch[: len(replies)], todo[len(replies) :]
            self.pace.learn(len(done), sum(map(len, done)), now() - start)
            answers = zip(replies, done, strict=True)
            failed = [(reply, keys) for reply, keys in answers if isinstance(reply, Rejected)]
            self.sent.keys += sum(map(len, done)) - sum(len(keys) for _, keys in failed)
            # The keys that the target may have are noted before another error ends the window.
            for reply, keys in sorted(failed, key=lambda answer: not _unanswered(answer[0])):
                self._accept(reply, database, keys)
            for _, keys in failed:
                # One of these keys is refused, or large.
                for key in keys:
                    await self._send_one(database, key)

    async def _send_one(self, database: int, key: str) -> None:
        """Send one key. A copy on the target is replaced if this run has sent it or the value is the same."""
        took = 0.0
        for attempt in range(_TRIES):
            replaces = (database, key) in self.sent.ours
            if (database, key) in self.sent.copies and await self._give_up_if_too_big(database, key, took):
                return
            start = now()
            [reply] = await self._ask(database, self._migrate(database, [key], self._patience, replaces))
            if not isinstance(reply, Rejected):
                # Else NOKEY: the source does not have the key any more, and the target may have a late copy.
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
        """Return whether a key is too big to be sent again; then its slot is stuck, and its copy is deleted.

        It has grown since it was measured, or the source has become slow. `took` is for how many seconds a
        MIGRATE of this key alone got no answer: a key that needs a good part of that time is the reason.
        """
        # Before its second answer, the target has dealt with all that it has received so far.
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
            with suppress(NodeFailed):  # then the next run compares the two values
                await self._withdraw(database, key)
        return True

    async def _withdraw(self, database: int, key: str) -> None:
        """Delete the copy at the target of a key that the source still has, and so serves.

        Clients write to the copy only once the source does not have the key any more: WATCH notices that.
        """
        where, seconds = (self.fleet, self.target.name, database), self._answer_seconds
        await ask_in(*where, ("WATCH", key), asking=True, timeout=seconds)
        [exists] = await self._ask(database, ("EXISTS", key))
        delete: list[Command] = [("DEL", key)] if exists == 1 else []
        await ask_in(*where, ASKING, ("MULTI",), *delete, ("EXEC",), timeout=seconds)
        if delete:
            self.sent.copies.discard((database, key))
            self.sent.ours.discard((database, key))
            self.sent.unanswered.pop((database, key), None)

    def _accept(self, reply: Rejected, database: int, keys: Iterable[str], *, last: bool = False) -> None:
        """Note what an error reply of MIGRATE means; NodeFailed unless the keys can be sent once more.

        After IOERR the target may have the keys, and the source still has those that were not confirmed.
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
        """Ask the source in `database`; NodeFailed when it refuses anything but MIGRATE."""
        where, seconds = (self.fleet, self.source.name, database), self._answer_seconds
        return await ask_in(*where, *commands, timeout=seconds, at_once=at_once)

    def _refused(self, reply: Rejected) -> Problem:
        if reply.startswith("IOERR"):
            (host, port), source, target = self.where, self.source.name, self.target.name
            message = f"{source} cannot send keys to {target} at {host}:{port}: {reply}"
            hint = f"check that {source} reaches this address and that {target} answers there, then run the "
            hint += "same command again: it goes on from here"
            return node_problem("move-failed", message, source, target, hint)
        # The rest of the reply is the answer of the target.
        _, of_target, answer = reply.partition(_OF_TARGET)
        if of_target:
            sent = "SELECT" if "'select'" in answer else "RESTORE-ASKING"
            return explain(Rejected(answer, reply.user, sent), self.target.name)
        return explain(reply, self.source.name)

    def _endless(self, slot: int) -> Problem:
        source, target = self.source.name, self.target.name
        message = f"{source} still has keys in slot {slot} after all were sent to {target} {_ROUNDS} times: "
        message += "clients make new ones there."
        hint = "look for clients that write to this slot in scripts or transactions, then run the same "
        hint += "command again"
        return node_problem("move-failed", message, source, target, hint)


@dataclass(frozen=True, slots=True)
class CopyMover:
    """Moves the windows of one source by copy. `atomic.JobMover` has the same methods."""

    fleet: Asker
    doubles: ConflictingValues
    report_arriving: ReportArriving
    pace: Pace
    # Slots are open while they move: the successor of an end that dies needs its marks.
    marks: ClassVar = True

    async def move(self, source: View, target: View, slots: Slots, sent: WindowState) -> None:
        """Move one window, as `Copy.move`; NodeFailed also if the target evicts keys."""
        where = endpoint(self.fleet, source, target)

        async def keys() -> int:
            return sent.keys

        async with self.report_arriving(keys), no_evictions(self.fleet, source, target, slots):
            await Copy(self.fleet, source, target, slots, self.pace, where, sent, self.doubles).move()

    async def lingers(self, source: View, target: View) -> bool:
        """Return whether `target` is still busy with a source that has died: a copy leaves only marks."""
        return False

    async def arrive(self, members: Successors, source: View, target: View, slots: Slots) -> None:
        """Wait until a window has arrived everywhere, and learn how long the replicas needed."""

        async def tell(name: str) -> None:
            # The source knows: if it has taken slots back since, they may have keys.
            if name != source.name:
                with suppress(NodeFailed):  # the next look decides
                    await set_slots(self.fleet, members.current(name), slots, "NODE", target.id)

        self.pace.lagged(await members.arrived(target, slots, tell))
