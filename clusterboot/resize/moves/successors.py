"""Continues a move after its source or target has died, using the replica that takes over.

That replica is called the "successor". On Valkey, a successor inherits the open slots' states (importing or
migrating). On Redis, it does not. Until a source's successor has these states, it reports moved keys as
missing and accepts new values for them. So a key can end up with two values (see `conflicting_values`).

After the source has failed over, the target also rejects all clients until it learns who owns the slots.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from clusterboot.base.causes import Cause
from clusterboot.base.slots import Slots
from clusterboot.core.control.replica_wait import node_changed_error, wait_for_replicas
from clusterboot.core.keys.node_keys import in_database, setslot_commands
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.observe.look import look_at
from clusterboot.errors import NodeFailed
from clusterboot.events import Note, Reporter
from clusterboot.resize.moves import slot_owners
from clusterboot.resize.moves.conflicting_values import OutdatedKeys, outdated_keys
from clusterboot.resize.moves.slot_owners import (
    AnnounceOwner,
    replicates_setslot,
    send_setslot,
    wait_for_agreement,
)
from clusterboot.wire.ask import FAST_POLL_SECONDS, INFO_REPLICATION, Asker, with_distance
from clusterboot.wire.replies import Command, Rejected

# Pauses writes to a newly promoted replica until its slots are open. The timeout (in milliseconds) ends the
# pause if clusterboot is killed. Available since Redis 6.2.
_CLIENT_PAUSE: Command = ("CLIENT", "PAUSE", "500", "WRITE")
_CLIENT_UNPAUSE: Command = ("CLIENT", "UNPAUSE")
_MYID: Command = ("CLUSTER", "MYID")
# When a move stops early, all members are asked for their slots. They get this many seconds to answer.
_LOOK_SECONDS = 2.0

FindOutdated = Callable[[View], Awaitable[OutdatedKeys]]
"""Given a new primary, finds its outdated keys: those that have already moved to the target."""


class Successors:
    """Tracks a cluster's members during a move, and which replicas have replaced dead primaries.

    `views` has the surviving members by name. It is updated whenever a dead primary is replaced.
    """

    def __init__(self, fleet: Asker, views: Views, report: Reporter) -> None:
        self._fleet = fleet
        self._report = report
        self.views = dict(views)
        self._original_primaries = [view.name for view in views.values() if not view.me.is_replica]
        self._member_ids = {view.id for view in views.values()}
        self._successor_by_name: dict[str, str] = {}
        # The nodes that each shard had at the start. A shard is listed under its original primary's ID, and
        # also under the ID of each successor.
        self._shard_by_primary_id = group_pairs(
            (view.me.primary_id or view.id, view) for view in views.values()
        )

    def current(self, name: str) -> View:
        """Return the named primary, or its successor if it has been replaced."""
        while name in self._successor_by_name:
            name = self._successor_by_name[name]
        return self.views[name]

    def original(self, name: str) -> str:
        """Return the original primary that `name` has replaced, or else `name`."""
        replaced = (primary for primary in self._original_primaries if self.current(primary).name == name)
        return next(replaced, name)  # there is none if the move has not yet noticed the node's promotion

    async def read_own_slots(self) -> Views:
        """Return fresh views of the members that answer quickly, with only their own CLUSTER NODES lines."""

        async def own_line(view: View) -> View | None:
            with suppress(NodeFailed, TimeoutError):
                async with asyncio.timeout(with_distance(self._fleet, _LOOK_SECONDS)):
                    peers = await slot_owners.read_peers(self._fleet, view)
                    return replace(view, peers=tuple(peers))
            return None

        views = await asyncio.gather(*map(own_line, self.views.values()))
        return Views({view.name: view for view in views if view is not None})

    async def follow_failover(
        self, source: View, target: View, slots: Slots, copies: Container[tuple[int, str]], *, reopen: bool
    ) -> tuple[View, View] | None:
        """Return current views of a move's source and target, or of their successors if they have died.

        Returns None if neither has died, or if a dead node has no replica. Otherwise, waits until the dead
        node is back or one of its replicas takes over. This wait has no limit, so the caller must set one.

        If `reopen` is true, `slots` were open between the two nodes, and are reopened between the returned
        nodes. `copies` are keys that the target may have received late, while the source still served them.
        Raises NodeFailed if a node rejects a command, or if a different node answers at its address.
        """
        old_source = source
        old_target = target
        dead = await self._find_dead((source, target))
        if not dead:
            return None
        source_died = source in dead
        target_died = target in dead
        if source_died:
            find_outdated = partial(outdated_keys, self._fleet, target=target, slots=slots, copies=copies)
            commands = setslot_commands(slots, "MIGRATING", target.id) if reopen else []
            source = await self._wait_for_successor(source, *commands, find_outdated=find_outdated)
            if not target_died:
                # Refresh the target's view, because the target may own some of the slots by now.
                target = await self._wait_until_loaded(target.name)
                if reopen and source.id != old_source.id:
                    # Tell the target that the successor owns the slots. The target rejects this until it has
                    # heard of the failover, so retry.
                    remaining = slots - target.me.slots
                    await send_setslot(self._fleet, target, remaining, "NODE", source.id, retry_all=True)
        if target_died:
            # Reopen the slots on the target first. The other order would redirect clients in a loop.
            commands = setslot_commands(slots, "IMPORTING", source.id) if reopen else []
            target = await self._wait_for_successor(target, *commands)
            if reopen:
                remaining = slots - target.me.slots
                await send_setslot(self._fleet, source, remaining, "MIGRATING", target.id, retry_all=True)
        self._record_successor(old_source, source)
        self._record_successor(old_target, target)
        return source, target

    async def wait_if_dead(self, primaries: Iterable[View]) -> bool:
        """Wait until all dead nodes among `primaries` have successors. Return whether any node was dead.

        The caller must set a time limit. Returns False if a dead primary has no replica, because the other
        primaries cannot continue in that case.
        """
        dead = await self._find_dead(tuple(primaries))
        for view in dead:
            successor = await self._wait_for_successor(view)
            self._record_successor(view, successor)
        return bool(dead)

    async def confirm_move(self, target: View, slots: Slots, tell: AnnounceOwner | None = None) -> float:
        """Wait until all primaries know that `target` owns `slots`, and `target`'s replicas have the keys.

        Returns how many seconds the replicas took. `tell` is passed to `wait_for_agreement`.
        """
        views = Views(self.views)
        primaries = [view.name for view in views.primaries]
        replicated = asyncio.ensure_future(wait_for_replicas(self._fleet, target, views))
        try:
            await wait_for_agreement(self._fleet, primaries, target, slots, tell)
            return await replicated
        finally:
            replicated.cancel()

    async def awaits_former_primary(self, primary: View) -> bool:
        """Return whether `primary` may have replaced a former primary that is not back as a replica yet."""
        other_primaries = (peer for peer in primary.peers if not peer.myself and not peer.is_replica)
        listed_primary_ids = {peer.id for peer in other_primaries if not peer.handshake}
        non_member_ids = listed_primary_ids - self._member_ids
        if non_member_ids:
            # This is a dead primary that the topology lists under `retire`. It could not be forgotten first.
            return True
        former = [view for view in self._shard_by_primary_id[primary.id] if view.id in listed_primary_ids]
        if not former:
            return False
        # `primary.peers` may be outdated, so ask whether these nodes are still listed as primaries.
        latest = await slot_owners.read_peers(self._fleet, primary, *former)
        return any(not peer.is_replica for peer in latest if not peer.myself)

    def in_same_shard(self, name: str, other: str) -> bool:
        """Return whether two members were in the same shard at the start."""
        for shard in self._shard_by_primary_id.values():
            names = {view.name for view in shard}
            if name in names and other in names:
                return True
        return False

    def _record_successor(self, old: View, new: View) -> None:
        self._shard_by_primary_id[new.id] = self._shard_by_primary_id.get(old.id, [])
        self.views.pop(old.name, None)  # another source's window may have removed it already
        self.views[new.name] = new
        self._successor_by_name.pop(new.name, None)  # a replaced node may have become the primary again
        if new.name != old.name:
            self._successor_by_name[old.name] = new.name

    async def _find_dead(self, primaries: Sequence[View]) -> list[View]:
        """Return the dead nodes among `primaries`, or [] if any of them has no replica to succeed it."""
        answers = await asyncio.gather(*map(self._has_died, primaries))
        dead = [view for view, has_died in zip(primaries, answers, strict=True) if has_died]
        for view in dead:
            shard = self._shard_by_primary_id.get(view.id, ())
            has_replica = len(shard) > 1
            if not has_replica:
                return []
        if dead:
            names = " and ".join(view.name for view in dead)
            self._report(Note(f"lost {names}: waiting for a recovery or failover"))
        return dead

    async def _has_died(self, view: View) -> bool:
        """Return whether a primary is down, has restarted or has become a replica."""
        try:
            replies = await self._fleet.ask(view.name, ("INFO", "server"), INFO_REPLICATION)
        except NodeFailed:
            return True
        fields = parse_fields(*replies)
        has_restarted = "run_id" in fields and fields["run_id"] != view.run_id
        return has_restarted or fields.get("role") != "master"

    async def _wait_for_successor(
        self, dead: View, *setslots: Command, find_outdated: FindOutdated | None = None
    ) -> View:
        """Wait until `dead` is back as a primary or a replica is promoted, and return that primary's view.

        The new primary gets the `setslots`. Its writes are paused until its slots are open. If the pause
        succeeded, the keys from `find_outdated` are also deleted there before clients can write again.
        """
        shard = self._shard_by_primary_id[dead.id]  # includes `dead`, which may come back as the primary
        waiting = [
            asyncio.create_task(self._wait_for_promotion(view, setslots, find_outdated)) for view in shard
        ]
        try:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)
        finished_task = done.pop()
        promoted = finished_task.result()
        if setslots:
            # A node that replicates SETSLOT cannot finish it while that node or one of its replicas is
            # paused. So it gets the `setslots` only now that no pause is renewed any more. It has inherited
            # the slots' states, so clients can already write safely.
            after_pause = setslots if replicates_setslot(promoted) else ()
            with suppress(NodeFailed):  # the look below finds out whether the node has died too
                await self._fleet.ask(promoted.name, _CLIENT_UNPAUSE, *after_pause)
        return await self._wait_until_loaded(promoted.name)

    async def _wait_until_loaded(self, name: str) -> View:
        """Return a node's view once it has loaded its data."""
        while True:
            look = await look_at(self._fleet, [name])
            if name in look.views:
                return look.views[name]
            if look.away[name].cause is not Cause.LOADING:
                raise NodeFailed(look.away[name])
            await asyncio.sleep(FAST_POLL_SECONDS)

    async def _wait_for_promotion(
        self, view: View, setslots: Sequence[Command], find_outdated: FindOutdated | None
    ) -> View:
        """Wait until a node is a primary, then do what needs its writes paused, and return `view`.

        Raises NodeFailed if another node answers at its address.
        """
        name = view.name
        # Every poll renews the pause, so that writes are already paused when the node is promoted.
        pause_commands = [_CLIENT_PAUSE] if setslots else []
        while True:
            try:
                replies = await self._fleet.ask(name, *pause_commands, _MYID, INFO_REPLICATION)
            except NodeFailed:  # keep waiting, because the node may come back
                await asyncio.sleep(FAST_POLL_SECONDS)
                continue
            *pause_replies, node_id, replication = replies
            has_told_id = isinstance(node_id, str) and not isinstance(node_id, Rejected)
            if has_told_id and node_id != view.id:
                raise node_changed_error(view, "another node answers at its address")
            if parse_fields(replication).get("role") == "master":
                if not setslots:
                    return view
                with suppress(NodeFailed):  # keep waiting, because the node may come back
                    if not replicates_setslot(view):
                        await self._fleet.ask(name, *setslots)
                    is_paused = pause_replies == ["OK"]
                    if find_outdated is not None and is_paused:
                        await self._delete_outdated(view, find_outdated)
                    return view
            await asyncio.sleep(FAST_POLL_SECONDS)

    async def _delete_outdated(self, view: View, find_outdated: FindOutdated) -> None:
        with suppress(NodeFailed):  # the target may have died too
            outdated = await find_outdated(view)
            for (database, _slot), keys in outdated.items():
                # The pause also blocks our own writes, so lift it for the DEL.
                commands = in_database(database, _CLIENT_UNPAUSE, ("DEL", *keys), _CLIENT_PAUSE)
                await self._fleet.ask(view.name, *commands)
