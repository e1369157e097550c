"""A serving cluster as the source of `restore`, also while its slots move.

SCAN on a node misses keys that arrive behind its cursor, or leave ahead of it. So a slot counts as read only
if the node served it, unmarked, at every SCAN of one pass. Other slots are read again at their new owners.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import defaultdict
from itertools import accumulate

from clusterboot.command_lines import STATUS
from clusterboot.errors import Cause, NodeFailed, Problem, refusal
from clusterboot.events import Note
from clusterboot.loop.discovery import reach_members
from clusterboot.loop.survey import with_peers
from clusterboot.nodes.views import View, Views
from clusterboot.slots import ALL, Slots, union
from clusterboot.topology import Node
from clusterboot.transfer.batches import Batch, Origin, Scan, Work, strings
from clusterboot.transfer.live_session import LiveSession
from clusterboot.transfer.session import Session, refuse
from clusterboot.transfer.shards import look_at_nodes, look_at_shards, owners
from clusterboot.transfer.source import Totals
from clusterboot.wire.ask import CLUSTER_NODES, PAUSE, until
from clusterboot.wire.raw import RawConnection, RawReply, for_each_key, packed
from clusterboot.wire.replies import Rejected, raise_errors

# A slot that is marked for this many seconds was probably left half moved.
_MOVE_SECONDS = 10.0
# Keys with hash tags that are read at once if the user may not run MEMORY USAGE.
_UNMEASURED_KEYS = 20
_ELSEWHERE = ("MOVED ", "ASK ", "TRYAGAIN ", "CLUSTERDOWN Hash slot not served")
_CLUSTER_NODES = packed(b"CLUSTER", b"NODES")


class _Reading:
    """One pass over the cluster, with the `hashes` of the keys that were read before their slots moved."""

    def __init__(self) -> None:
        self.hashes: defaultdict[tuple[int, int], set[int]] = defaultdict(set)  # by database and slot


class ClusterSource:
    """The primaries of a cluster. Members that its topology lacks are asked at their announced addresses."""

    def __init__(self, session: LiveSession) -> None:
        self.name = session.name
        self._session = session
        self._unreached: set[str] = set()

    async def origins(self) -> list[Origin]:
        """Return the primaries; raises unless all slots can be read."""
        session, views = self._session, await self._look()
        marked = _marked(views)

        async def still_marked() -> Slots:
            nonlocal marked, views
            views = await self._look()
            marked &= _marked(views)
            return marked

        with session.explained():
            if marked and await until(still_marked, min(_MOVE_SECONDS, session.deadline.left() / 2)):
                refuse([_half_moved(marked, views)])
            origins = [session.origin(await session.with_info(view), view.me.slots) for view in owners(views)]
            await session.refuse_unreadable(origins)
        return origins

    async def for_each_batch(self, target: Views, work: Work) -> Totals:
        """Call `work` with the keys of one primary after the other, until all slots have been read."""
        run, reading = self._session.run, _Reading()
        unread, keys = ALL, 0
        while unread:
            views, before = await self._look(), unread
            stable = unread - _marked(views)
            for view in owners(views):
                if slots := view.me.slots & stable & unread:
                    scan = await self._scan(view, slots, reading, target, work)
                    unread, keys = unread - Slots.from_numbers(scan.slots), keys + scan.keys
            waiting = (
                f"waiting for the {unread.named} of {self.name} to stop moving" if unread == before else ""
            )
            if waiting != run.waiting:
                run.waiting = waiting
                run.report(Note(waiting))
            await asyncio.sleep(4 * PAUSE if waiting else 0)
        return Totals(keys)

    async def _scan(
        self, view: View, slots: Slots, reading: _Reading, target: Views, work: Work
    ) -> _NodeScan:
        """Read some slots from a primary; the `slots` of the result are those that are complete."""
        session = self._session
        scan = _NodeScan(session.origin(view, slots), reading)
        try:
            with session.explained():
                # INFO first, then the slots: its list of databases is valid only for slots that the node
                # still serves afterwards.
                view = await session.with_info(view)
                view = with_peers(session.fleet, view, "", *await session.fleet.ask(view.name, CLUSTER_NODES))
            scan = _NodeScan(session.origin(view, slots & _settled(view)), reading)
            await session.read(scan, target, work)
        except NodeFailed as failed:
            if not failed.problems[0].source:
                raise
            # A node that has handed over its slots may be stopped or restarted at once.
            later = (await self._look()).get(view.name)
            if later and later.me.slots & slots:
                raise
            scan.slots.clear()
        scan.remember()
        return scan

    async def _look(self) -> Views:
        with self._session.explained():
            return await look_at_shards(self._session, self._look_at_members)

    async def _look_at_members(self, session: Session) -> tuple[Views, dict[str, Problem]]:
        """Return the views of all members that answer, and by id the problems of the others."""
        views, away = await look_at_nodes(session)
        refuse(why for why in away.values() if why.cause is Cause.NO_CLUSTER_NODE)

        with_slots = {line.id for line in views.lines if line.slots}
        # Trying a replica that is out of reach takes seconds, and it has nothing to read.
        skipped = views.names.keys() | (self._unreached - with_slots)
        first = next(node for node in session.topology.reached if node.name in views)
        known = [views[first.name], *views.values()]
        reached, failures = await reach_members(session.fleet, first.host, known, skipped)
        self._unreached |= failures.keys()
        views = views.updated({view.name: view for _, view in reached.values()})
        # A member that was just reached may be in the topology too, with an address that does not work.
        unknown = [
            id_ for id_, why in away.items() if id_ not in views.outside and why.cause in Cause.MAY_PASS
        ]
        outdated = unknown if reached and views.served == ALL else []
        dropped = {away.pop(id_).node for id_ in outdated}
        nodes = [node for node in session.topology.nodes if node.name not in dropped]
        nodes += [Node(view.name, *place) for place, view in reached.values()]
        session.topology = session.topology._replace(nodes=tuple(nodes))
        return views, {id_: why for id_, why in failures.items() if id_ in with_slots} | away


def _settled(view: View) -> Slots:
    """Return the slots that a node serves and that are not being moved."""
    return view.me.slots - view.me.marked


def _marked(views: Views) -> Slots:
    """Return the slots whose keys may be on two nodes."""
    return union(view.me.marked for view in views.primaries)


def _half_moved(slots: Slots, views: Views) -> Problem:
    name = next(view.name for view in views.primaries if view.me.marked & slots)
    message = f"moving the {slots.named} to or from {name} has not finished."
    hint = f"wait until the move is done; if it was interrupted, '{STATUS}' says how to finish it"
    return refusal("slots-open", message, name, hint=hint, commands=(STATUS,))


class _NodeScan(Scan):
    """One scan of a primary. It drops `slots` that move, and skips keys that an earlier scan has handled."""

    def __init__(self, origin: Origin, reading: _Reading) -> None:
        super().__init__(origin)
        self._reading = reading
        self._own_line = b""
        self._redirected: set[tuple[int, int]] = set()
        # By database, the slot and the hash of each key that is done: ten bytes per key.
        self._done = defaultdict[int, "tuple[array[int], array[int]]"](lambda: (array("H"), array("q")))

    async def _list(self, source: RawConnection, command: bytes) -> list[bytes]:
        # In one packet, so that a slot cannot leave and come back between the two.
        *listed, nodes = strings(source, await source.ask("SCAN", command + _CLUSTER_NODES, 2))
        flags = nodes.find(b" myself,")
        line = nodes[nodes.rfind(b"\n", 0, max(0, flags)) + 1 :].partition(b"\n")[0]
        if (state := line.split(b" ", 6)[-1]) != self._own_line:  # without the times of pings
            origin, self._own_line = self.origin, state
            view = with_peers(origin.fleet, origin.view, "", line.decode(errors="replace"))
            self.slots.difference_update(origin.slots - _settled(view))
        return listed

    async def _handle(self, batch: Batch, work: Work) -> None:
        async def remembering(wanted: Batch) -> None:
            await work(wanted)
            slots, hashes = self._done[wanted.database]
            slots.extend(wanted.slots)
            hashes.extend(map(hash, wanted.keys))

        if self._reading.hashes:
            pairs = zip(batch.keys, batch.slots, strict=True)
            fresh = [
                hash(key) not in self._reading.hashes.get((batch.database, slot), ()) for key, slot in pairs
            ]
            self.others += fresh.count(False)
            batch = batch.only(fresh)
        await super()._handle(batch, remembering)

    async def parts(self, batch: Batch) -> list[Batch]:
        """Measure a batch that has hash tags: a node lists keys slot by slot, so all of them may be big."""
        if b"{" not in b"".join(batch.keys):
            return [batch]
        with self.origin.explained():
            commands = b"".join(for_each_key(["MEMORY USAGE"], batch.keys))
            replies = await batch.source.ask("MEMORY USAGE", commands, len(batch.keys))
        limit = self.origin.batch_bytes
        sizes = (size if isinstance(size, int) else limit // _UNMEASURED_KEYS for size in replies)
        numbers = [total // limit for total in accumulate(sizes)]
        return [batch.only([number == part for number in numbers]) for part in dict.fromkeys(numbers)]

    def _progress(self, session: Session) -> None:
        # Slots that move back and forth all the time must not keep the run going forever.
        this_pass = (self._reading, self.origin.view.name, self.origin.slots)
        session.deadline.progress(self.keys + self.others, of=this_pass)

    def _rejected(self, batch: Batch, replies: list[RawReply]) -> None:
        per_key = len(replies) // len(batch.keys)
        for place, reply in enumerate(replies):
            if isinstance(reply, Rejected) and reply.startswith(_ELSEWHERE):
                self.slots.discard(batch.slots[place // per_key])
                self._redirected.add((batch.database, hash(batch.keys[place // per_key])))
            else:
                raise_errors(batch.source.node, reply)

    def remember(self) -> None:
        """Note which keys of the dropped slots are done, so that the next scan skips these."""
        self.keys -= len(self._redirected)
        if dropped := {*self.origin.slots} - self.slots:
            for database, (slots, hashes) in self._done.items():
                for slot, key_hash in zip(slots, hashes, strict=True):
                    if slot in dropped and (database, key_hash) not in self._redirected:
                        self._reading.hashes[database, slot].add(key_hash)
