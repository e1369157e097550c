"""Continuing a move after one of its ends has died, with the replica that takes over.

On Redis this replica does not have the marks of half moved slots; on Valkey it does. Until the successor of a
source has the marks, it says that keys which have moved do not exist, and takes new values for them. And the
target refuses all its clients until it knows which node serves the slots now.

Then keys may have two values (`conflicting_values`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import compress

from clusterboot.errors import Cause, NodeFailed
from clusterboot.events import Note, Reporter
from clusterboot.loop.look import look_at
from clusterboot.loop.node_keys import setslot
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, Views, grouped
from clusterboot.rebalance.conflicting_values import outdated_keys
from clusterboot.rebalance.slot_owners import Tell, agreed, caught_up, changed, listed, set_slots
from clusterboot.slots import Slots
from clusterboot.wire.ask import REPLICATION, SHORT_PAUSE, Asker, text
from clusterboot.wire.replies import Command, Rejected

# Writes to a replica that was just promoted wait until it has the marks, but no longer than these
# milliseconds should clusterboot be killed. Since Redis 6.2.
_PAUSE: Command = ("CLIENT", "PAUSE", "500", "WRITE")
_UNPAUSE: Command = ("CLIENT", "UNPAUSE")
_MYID: Command = ("CLUSTER", "MYID")
# Max seconds for asking all members for their slots when a move ends early.
_LOOK_SECONDS = 2.0

FindOutdated = Callable[[str], Awaitable[Mapping[int, Sequence[str]]]]
"""Finds the keys of a new primary, by name, that are outdated: they have moved to the target."""


class Successors:
    """The members of a cluster while slots move, and which replicas have taken the place of dead primaries.

    `views` are of the living members, by name, as the last windows have found them.
    """

    def __init__(self, fleet: Asker, views: Views, report: Reporter) -> None:
        self._fleet = fleet
        self._report = report
        self.views = dict(views)
        self._primaries = [view.name for view in views.values() if not view.me.replica]
        self._successors: dict[str, str] = {}
        # The nodes of each shard as they were at the start, by the id of each primary that it has had since.
        self._shards = grouped((view.me.primary or view.id, view) for view in views.values())

    def current(self, name: str) -> View:
        """Return the primary that a node is, or that has taken its place."""
        while name in self._successors:
            name = self._successors[name]
        return self.views[name]

    def original(self, name: str) -> str:
        """Return the primary at the start whose place a primary has now."""
        return next(primary for primary in self._primaries if self.current(primary).name == name)

    async def own_lines(self) -> Views:
        """Return new views of the members that answer soon, with their own lines of CLUSTER NODES alone."""

        async def own_line(view: View) -> View | None:
            with suppress(NodeFailed, TimeoutError):
                async with asyncio.timeout(_LOOK_SECONDS):
                    return replace(view, peers=tuple(await listed(self._fleet, view, view)))
            return None

        views = await asyncio.gather(*map(own_line, self.views.values()))
        return Views({view.name: view for view in views if view is not None})

    async def follow(
        self, source: View, target: View, slots: Slots, copies: Container[tuple[int, str]], *, marks: bool
    ) -> tuple[View, View] | None:
        """Return the primaries that have the places of two ends of a move now, with their present slots.

        None if neither end has died, or if one has died that has no replica. Waits for the dead end, or for
        one of its replicas; the caller bounds the time. With `marks`, `slots` are open between the two, and
        then between those that are returned. `copies` are keys that the target may have received late, while
        the source still served them. Raises NodeFailed when a node refuses, or was replaced.
        """
        ends = (source, target)
        dead = await self._dead(ends)
        if not dead:
            return None
        if ends[0] in dead:
            outdated = partial(outdated_keys, self._fleet, target=target.name, slots=slots, copies=copies)
            commands = setslot(slots, "MIGRATING", target.id) if marks else []
            source = await self._successor(source, *commands, outdated=outdated)
            if ends[1] not in dead:
                target = await self._loaded(target.name)  # some slots may be its own by now
                if marks and source.id != ends[0].id:
                    # It refuses the other slots until it has heard of the new primary.
                    remaining = slots - target.me.slots
                    await set_slots(self._fleet, target, remaining, "NODE", source.id, insist=True)
        if ends[1] in dead:
            # The source after the target: in the other order clients are sent in a circle.
            target = await self._successor(target, *(setslot(slots, "IMPORTING", source.id) if marks else ()))
            if marks:
                remaining = slots - target.me.slots
                await set_slots(self._fleet, source, remaining, "MIGRATING", target.id, insist=True)
        for old, new in zip(ends, (source, target), strict=True):
            self._take_place(old, new)
        return source, target

    async def replace_dead(self, primaries: Iterable[View]) -> bool:
        """Wait for the successors of those of `primaries` that have died; returns whether any has.

        The caller bounds the time. False if one of them has no replica: the others cannot continue then.
        """
        dead = await self._dead(tuple(primaries))
        for view in dead:
            self._take_place(view, await self._successor(view))
        return bool(dead)

    async def arrived(self, target: View, slots: Slots, tell: Tell | None = None) -> float:
        """Wait until all primaries know that `target` serves `slots`, and its replicas have its new keys.

        Returns the seconds that the replicas needed. `tell` is that of `agreed`.
        """
        views = Views(self.views)
        await agreed(self._fleet, [view.name for view in views.primaries], target, slots, tell)
        return await caught_up(self._fleet, target, views)

    def share_shard(self, name: str, other: str) -> bool:
        """Return whether two members were in one shard at the start."""
        return any({name, other} <= {view.name for view in shard} for shard in self._shards.values())

    def _take_place(self, old: View, new: View) -> None:
        self._shards[new.id] = self._shards.get(old.id, [])
        self.views.pop(old.name, None)  # a window from another source may have noticed this before
        self.views[new.name] = new
        self._successors.pop(new.name, None)  # it may have its old place again
        if new.name != old.name:
            self._successors[old.name] = new.name

    async def _dead(self, primaries: Sequence[View]) -> list[View]:
        """Return those of `primaries` that have died, whose successors follow; [] if one has no replica."""
        dead = [*compress(primaries, await asyncio.gather(*map(self._has_died, primaries)))]
        if not all(len(self._shards.get(view.id, ())) > 1 for view in dead):
            return []
        if dead:
            names = " and ".join(view.name for view in dead)
            self._report(Note(f"lost {names}: waiting until it or its replica serves"))
        return dead

    async def _has_died(self, view: View) -> bool:
        """Return whether a node has died, even if it runs again, or is a replica now."""
        try:
            server, roles = await self._fleet.ask(view.name, ("INFO", "server"), REPLICATION)
        except NodeFailed:
            return True
        run_id = parse_fields(text(server)).get("run_id", view.run_id)
        return run_id != view.run_id or parse_fields(text(roles)).get("role") != "master"

    async def _successor(self, dead: View, *marks: Command, outdated: FindOutdated | None = None) -> View:
        """Wait until `dead` is back as a primary, or one of its replicas is one; returns its view.

        The new primary gets `marks`. If its clients could be paused for that, it also loses the keys that are
        `outdated` before they write again.
        """
        shard = self._shards[dead.id]
        waiting = [asyncio.ensure_future(self._promoted(view, marks, outdated)) for view in shard]
        try:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)
        return await self._loaded(next(iter(done)).result())

    async def _loaded(self, name: str) -> View:
        """Return a view of a node, once it has loaded its data."""
        while name not in (look := await look_at(self._fleet, [name])).views:
            if look.away[name].cause is not Cause.LOADING:
                raise NodeFailed(look.away[name])
            await asyncio.sleep(SHORT_PAUSE)
        return look.views[name]

    async def _promoted(self, view: View, marks: Sequence[Command], outdated: FindOutdated | None) -> str:
        """Wait until a node is a primary, and prepare it; NodeFailed if another node has its address."""
        name, pause = view.name, [_PAUSE] if marks else []
        while True:
            with suppress(NodeFailed):  # it may come back
                *paused, id_, reply = await self._fleet.ask(name, *pause, _MYID, REPLICATION)
                if isinstance(id_, str) and not isinstance(id_, Rejected) and id_ != view.id:
                    break
                if parse_fields(text(reply)).get("role") == "master":
                    if marks:
                        await self._fleet.ask(name, *marks)
                        if outdated is not None and paused == ["OK"]:
                            await self._delete(name, outdated)
                        await self._fleet.ask(name, _UNPAUSE)
                    return name
            await asyncio.sleep(SHORT_PAUSE)
        raise changed(view, "another node answers at its address")

    async def _delete(self, name: str, outdated: FindOutdated) -> None:
        with suppress(NodeFailed):  # the target may have died too
            for keys in (await outdated(name)).values():
                # The pause holds up our writes too.
                await self._fleet.ask(name, _UNPAUSE, ("DEL", *keys), _PAUSE)
