"""Reads a live cluster as the source of `restore`. Slots that move are read again from their new owners."""

from __future__ import annotations

import asyncio

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots, union
from clusterboot.core.nodes.tunnels import with_tunnel_advice
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.discovery import reach_members
from clusterboot.core.observe.survey import with_peers
from clusterboot.data.session import Session
from clusterboot.data.shards import look_at_nodes, look_at_shards, slot_owners, with_status_hint
from clusterboot.data.sources.batches import BatchHandler, Origin
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.node_scan import NodeScan, ScanPass, stable_slots
from clusterboot.data.sources.source import KeyTotals
from clusterboot.errors import NodeFailed, Problem, raise_problems, refusal
from clusterboot.events import Note
from clusterboot.topology import Node
from clusterboot.wire.ask import CLUSTER_NODES, poll_while
from clusterboot.wire.replies import unreached_member_problem

# A slot that stays open for this many seconds was probably left behind by an interrupted move.
_MOVE_SECONDS = 10.0
_POLL_SECONDS = 0.2


class ClusterSource:
    """A live cluster as a source.

    If the topology does not list a member, the member is reached at the address that it announces.
    """

    def __init__(self, session: LiveSession) -> None:
        self.name = session.name
        self._session = session
        self._unreached_ids: set[str] = set()
        # How many keys the last pass skipped. A scan skips a key if the key is outside the slots that the
        # scan reads, or if an earlier scan has already read it.
        self.skipped = 0

    async def origins(self) -> list[Origin]:
        """Return the primaries. Raises unless all slots can be read."""
        session = self._session
        views = await self.look()
        still_open = _open_slots(views)

        async def recheck_open_slots() -> Slots:
            nonlocal still_open, views
            views = await self.look()
            still_open &= _open_slots(views)
            return still_open

        with session.rewording_errors():
            if still_open:
                seconds = min(_MOVE_SECONDS, session.deadline.remaining() / 2)
                # Each poll updates `still_open` and `views`.
                is_stuck = bool(await poll_while(recheck_open_slots, seconds))
                if is_stuck:
                    raise_problems([_open_slots_refusal(still_open, views)])
            origins = []
            for owner in slot_owners(views):
                latest = await session.with_info(owner)
                origins.append(session.origin(latest, owner.me.slots))
            await session.refuse_unreadable(origins)
        return origins

    async def for_each_batch(self, handle: BatchHandler, max_keys: int) -> KeyTotals:
        """Call `handle` for each batch of keys, one primary at a time, until all slots have been read."""
        scan_pass = ScanPass()
        unread = ALL_SLOTS
        key_count = 0
        self.skipped = 0
        while unread:
            views = await self.look()
            unread_before = unread
            open_slots = _open_slots(views)
            for view in slot_owners(views):
                slots = (view.me.slots & unread) - open_slots
                if slots:
                    scan = await self._scan(view, slots, scan_pass, handle, max_keys)
                    unread = unread - Slots.from_numbers(scan.slots)
                    key_count += scan.keys
                    self.skipped += scan.skipped
            made_progress = unread != unread_before
            stuck = NO_SLOTS if made_progress else unread
            await self._pause_if_stuck(stuck)
        return KeyTotals(keys=key_count)

    async def _pause_if_stuck(self, slots: Slots) -> None:
        """Report that `slots` cannot be read yet, and pause briefly. With no slots, clear that report."""
        run = self._session.run
        waiting = f"waiting for {slots.phrase} of {self.name} to stop moving" if slots else ""
        if waiting != run.waiting:
            run.waiting = waiting
            run.report(Note(waiting))
        await asyncio.sleep(_POLL_SECONDS if slots else 0)

    async def _scan(
        self, view: View, slots: Slots, scan_pass: ScanPass, handle: BatchHandler, max_keys: int
    ) -> NodeScan:
        """Read slots from a primary. The returned scan's `slots` are the slots that were read completely."""
        session = self._session
        scan = NodeScan(session.origin(view, slots), scan_pass)  # the result if the node fails at once
        try:
            with session.rewording_errors():
                # Read INFO before the slots. INFO lists the databases that have keys. That list is valid only
                # for the slots that the node still owns after INFO was read.
                view = await session.with_info(view)
                [nodes] = await session.fleet.ask(view.name, CLUSTER_NODES)
                view = with_peers(session.fleet, view, cluster="", nodes=nodes)
            origin = session.origin(view, slots & stable_slots(view))
            scan = NodeScan(origin, scan_pass)
            await session.read(scan, handle, max_keys)
        except NodeFailed as failed:
            # A source's problem has been reworded, which sets its `source`. A target's problem has none.
            target_has_failed = not failed.problems[0].source
            if target_has_failed:
                raise
            # Ignore the failure if the node no longer owns any of these slots. The node may have handed them
            # over, and then been stopped or restarted.
            later = await self.look()
            if view.name in later and later[view.name].me.slots & slots:
                raise
            scan.slots.clear()  # no slot was read completely
        scan.record_read_keys()
        return scan

    async def members(self) -> tuple[Views, list[Problem]]:
        """Return the members that answer, and a problem for each of the others."""
        self._unreached_ids.clear()  # so that replicas that were unreachable before are tried again
        with self._session.rewording_errors():
            views, away = await self._look_at_members(self._session)
        problems = {}
        for lines_by_member in views.outside_lines.values():
            line = next(iter(lines_by_member.values()))  # any member's line about the node has its address
            problems[line.id] = unreached_member_problem(line.address)
        problems.update(away)
        return views, list(problems.values())

    async def look(self) -> Views:
        """Return the members that answer. Raises unless each slot has exactly one owner among them."""
        with self._session.rewording_errors():
            return await look_at_shards(self._session, self._look_at_members)

    async def _look_at_members(self, session: Session) -> tuple[Views, dict[str, Problem]]:
        """Return the views of the members that answer, and problems by node ID.

        There is a problem for each unreachable member that is in the topology or owns slots. Unlisted members
        that answer are added to the topology.

        `session` is always `self._session`. The parameter exists because `look_at_shards` passes it.
        """
        views, away = await look_at_nodes(session)
        raise_problems(problem for problem in away.values() if problem.cause is Cause.CLUSTER_DISABLED)
        owner_ids = {line.id for line in views.lines if line.slots}
        # Do not retry replicas that were unreachable before. Each attempt takes seconds, and no keys are read
        # from replicas.
        unreached_replicas = self._unreached_ids - owner_ids
        skipped_ids = views.name_by_id.keys() | unreached_replicas
        seed = next(node for node in session.topology.all_nodes if node.name in views)
        # Repeat the seed's view at the front, because `reach_members` takes the first view as its seed.
        known = [views[seed.name], *views.values()]
        reached, failures = await reach_members(session.fleet, seed.host, known, skipped_ids)
        self._unreached_ids |= failures.keys()
        tried_ids = reached.keys() | failures.keys()
        unlisted_ids = tried_ids - away.keys()  # the members in `away` are in the topology
        if unlisted_ids:
            self._session.lists_all_members = False
        views = views.with_views({view.name: view for _, view in reached.values()})
        # A member that was just reached at its announced address may also be in the topology, under an
        # address that does not work. Drop such entries from the topology.
        dropped_names = set()
        if reached and views.served_slots == ALL_SLOTS:
            still_unreached_ids = views.outside_lines.keys()
            for node_id in away.keys() - still_unreached_ids:
                if away[node_id].cause in Cause.MAY_CLEAR:
                    dropped_names.add(away[node_id].node)
                    del away[node_id]
        nodes = [node for node in session.topology.nodes if node.name not in dropped_names]
        for address, view in reached.values():
            nodes.append(Node(name=view.name, host=address.host, port=address.port))
        session.topology = session.topology._replace(nodes=tuple(nodes))
        failed_ids = (node_id for node_id in failures if node_id in owner_ids)
        failed_owners = {node_id: with_tunnel_advice(failures[node_id], views) for node_id in failed_ids}
        return views, failed_owners | away


def _open_slots(views: Views) -> Slots:
    """Return the slots whose keys may be on two nodes."""
    return union(view.me.open_slots for view in views.primaries)


def _open_slots_refusal(slots: Slots, views: Views) -> Problem:
    name = next(view.name for view in views.primaries if view.me.open_slots & slots)
    message = f"the move of {slots.phrase} to or from {name} has not finished."
    hint = f"wait for the move to finish; if it was interrupted, '{STATUS}' explains how to complete it"
    return with_status_hint(refusal("slots-open", message, name), hint, as_command=True)
