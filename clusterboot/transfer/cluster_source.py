"""Reads a live cluster as the source of `restore`. Slots that move are read again from their new owners."""

from __future__ import annotations

import asyncio

from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import ALL, NONE, Slots, union
from clusterboot.errors import Cause, NodeFailed, Problem, raise_problems, refusal
from clusterboot.events import Note
from clusterboot.nodes.views import View, Views
from clusterboot.observe.discovery import reach_members
from clusterboot.observe.survey import with_peers
from clusterboot.topology import Node
from clusterboot.transfer.batches import Origin, Work
from clusterboot.transfer.live_session import LiveSession
from clusterboot.transfer.node_scan import NodeScan, Reading, settled
from clusterboot.transfer.session import Session
from clusterboot.transfer.shards import for_status, look_at_nodes, look_at_shards, owners
from clusterboot.transfer.source import Totals
from clusterboot.wire.ask import CLUSTER_NODES, poll_while

# A slot that stays open for this many seconds was probably left behind by an interrupted move.
_MOVE_SECONDS = 10.0
_PAUSE = 0.2


class ClusterSource:
    """A live cluster as a source. Members that are not in its topology are reached at announced addresses."""

    def __init__(self, session: LiveSession) -> None:
        self.name = session.name
        self._session = session
        self._unreached: set[str] = set()

    async def origins(self) -> list[Origin]:
        """Return the primaries. Raises unless all slots can be read."""
        session, views = self._session, await self._look()
        marked = _marked(views)

        async def still_marked() -> Slots:
            nonlocal marked, views
            views = await self._look()
            marked &= _marked(views)
            return marked

        with session.explained():
            if marked and await poll_while(still_marked, min(_MOVE_SECONDS, session.deadline.left() / 2)):
                raise_problems([_half_moved(marked, views)])
            origins = [session.origin(await session.with_info(view), view.me.slots) for view in owners(views)]
            await session.refuse_unreadable(origins)
        return origins

    async def for_each_batch(self, target: Views, work: Work) -> Totals:
        """Call `work` for each batch of keys, one primary at a time, until all slots have been read."""
        reading, unread, keys = Reading(), ALL, 0
        while unread:
            views, before = await self._look(), unread
            stable = unread - _marked(views)
            for view in owners(views):
                if slots := view.me.slots & stable & unread:
                    scan = await self._scan(view, slots, reading, target, work)
                    unread, keys = unread - Slots.from_numbers(scan.slots), keys + scan.keys
            await self._wait_for(unread if unread == before else NONE)
        return Totals(keys)

    async def _wait_for(self, slots: Slots) -> None:
        """If any slots cannot be read yet, report them and pause briefly."""
        run = self._session.run
        waiting = f"waiting for {slots.named} of {self.name} to stop moving" if slots else ""
        if waiting != run.waiting:
            run.waiting = waiting
            run.report(Note(waiting))
        await asyncio.sleep(_PAUSE if slots else 0)

    async def _scan(self, view: View, slots: Slots, reading: Reading, target: Views, work: Work) -> NodeScan:
        """Read slots from a primary. The result's `slots` are the ones that were read completely."""
        session = self._session
        scan = NodeScan(session.origin(view, slots), reading)
        try:
            with session.explained():
                # Read INFO before the slots. INFO lists the databases that have keys, and that list holds
                # only for slots that the node still owns afterward.
                view = await session.with_info(view)
                view = with_peers(session.fleet, view, "", *await session.fleet.ask(view.name, CLUSTER_NODES))
            scan = NodeScan(session.origin(view, slots & settled(view)), reading)
            await session.read(scan, target, work)
        except NodeFailed as failed:
            if not failed.problems[0].source:
                raise
            # The failure is harmless if the node has handed over these slots. It may have been stopped or
            # restarted right afterward.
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
        """Return the views of the members that answer, and the other members' problems by ID."""
        views, away = await look_at_nodes(session)
        raise_problems(why for why in away.values() if why.cause is Cause.NO_CLUSTER_NODE)
        with_slots = {line.id for line in views.lines if line.slots}
        # Skip unreachable replicas. Each attempt takes seconds, and nothing is read from them.
        skipped = views.names.keys() | (self._unreached - with_slots)
        first = next(node for node in session.topology.reached if node.name in views)
        known = [views[first.name], *views.values()]
        reached, failures = await reach_members(session.fleet, first.host, known, skipped)
        self._unreached |= failures.keys()
        if (reached.keys() | failures.keys()) - away.keys():
            self._session.lists_all_members = False
        views = views.updated({view.name: view for _, view in reached.values()})
        # A member that was just reached at its announced address may also be in the topology, under an
        # address that does not work. Drop such entries.
        unknown = away.keys() - views.outside.keys() if reached and views.served == ALL else ()
        dropped = {away.pop(id_).node for id_ in unknown if away[id_].cause in Cause.MAY_PASS}
        nodes = [node for node in session.topology.nodes if node.name not in dropped]
        nodes += [Node(view.name, *place) for place, view in reached.values()]
        session.topology = session.topology._replace(nodes=tuple(nodes))
        return views, {id_: why for id_, why in failures.items() if id_ in with_slots} | away


def _marked(views: Views) -> Slots:
    """Return the slots whose keys may be on two nodes."""
    return union(view.me.marked for view in views.primaries)


def _half_moved(slots: Slots, views: Views) -> Problem:
    name = next(view.name for view in views.primaries if view.me.marked & slots)
    message = f"the move of {slots.named} to or from {name} has not finished."
    hint = f"wait for the move to finish; if it was interrupted, '{STATUS}' explains how to complete it"
    return for_status(refusal("slots-open", message, name), hint, as_command=True)
