"""Keeps a move's frozen target from taking its shard back after a replica has replaced that target.

A move sends its target a command that raises the target's epoch. If the target is frozen, that command can
wait in its socket while one of its replicas is elected. When the target resumes, it gets the same epoch as
the elected replica, and the target wins if its ID is lower. The replica then syncs from the target, and drops
all writes since the election. A target that crashes just after the command also comes back with that epoch.

So an elected replica's epoch is raised by two. CLUSTER BUMPEPOCH does nothing on a node that has the highest
epoch, so another primary bumps its own epoch first.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from clusterboot.core.control.replica_wait import read_replication
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.up.run import Run
from clusterboot.errors import NodeFailed, raise_problems
from clusterboot.resize.moves.claims import send_meet
from clusterboot.resize.moves.move import Mover
from clusterboot.resize.moves.slot_owners import GOSSIP_SECONDS
from clusterboot.resize.rebalance.undone_failovers import Candidate, lost_writes_problem, low_epoch_warning
from clusterboot.wire.ask import CLUSTER_INFO, ask_or_raise, poll_while

# Seconds between two looks at a target's replica. An election takes longer.
_WATCH_SECONDS = 0.25
# Max seconds for raising an epoch. This must exceed 30 s, because all other primaries may be waiting that
# long for a reply from the target. But it must be short enough to warn the user before the run times out.
_PROTECT_SECONDS = 35.0


class FrozenTargets:
    """Watches each target's replicas, from the target's first move until all nodes have answered again."""

    def __init__(self, run: Run, mover: Mover) -> None:
        self._run = run
        self._mover = mover
        self._candidates: dict[str, Candidate] = {}
        self._watchers: dict[str, asyncio.Task[None]] = {}
        run.exit_stack.callback(self._stop_watching)

    def watch(self, target: View) -> None:
        """Start watching the replicas of a node that is about to receive slots."""
        views = self._run.views
        for name, replica in views.items():
            if replica.me.primary_id == target.id and name not in self._watchers:
                self._candidates[name] = Candidate(replica, primary=target)
                protection = self._protect_if_elected(replica, target, views)
                self._watchers[name] = asyncio.create_task(protection)

    def check(self, views: Views) -> None:
        """Stop watching after a look at all nodes. Raises NodeFailed if a target has taken its shard back."""
        self._stop_watching()
        raise_problems(lost_writes_problem(candidate, views) for candidate in self._candidates.values())
        # Keep a candidate for the next check while its target is still a primary. If the target and the
        # replica have equal epochs, the target may yet win.
        current_primaries = {view.name for view in views.primaries}
        for name, candidate in list(self._candidates.items()):
            target = candidate.primary  # the replica's primary before the move
            if target.name not in current_primaries:
                del self._candidates[name]

    def _stop_watching(self) -> None:
        for task in self._watchers.values():
            task.cancel()
        self._watchers.clear()

    async def _protect_if_elected(self, replica: View, target: View, views: Views) -> None:
        async def is_not_elected() -> bool:
            return not await self._is_primary(replica)

        await asyncio.sleep(_WATCH_SECONDS)
        await poll_while(is_not_elected, pause=_WATCH_SECONDS)
        self._candidates[replica.name] = Candidate(replica, primary=target, elected=True)
        protected = False
        with suppress(TimeoutError):
            async with asyncio.timeout(_PROTECT_SECONDS):
                protected = await self._protect(replica, target, views)
        if not protected:
            self._run.warn([low_epoch_warning(replica.name, target.name)])

    async def _protect(self, elected: View, target: View, views: Views) -> bool:
        """Raise the epoch of `elected` with the help of another primary. Returns whether that worked."""
        others = [view for view in views.primaries if view.id != target.id]
        while others:
            # `target` stands for the shard of `elected`, because moves keep the names in their plan.
            async with self._mover.idle_primary(target, others) as other:
                with suppress(NodeFailed):
                    raised = await self._raise_both_epochs(elected, other)
                    if raised:
                        return True
            others.remove(other)  # that failed, so try the next idle primary
        return False

    async def _is_primary(self, view: View) -> bool:
        try:
            fields = await read_replication(self._run.fleet, view.name)
        except NodeFailed:
            return False
        return fields.get("role") == "master"

    async def _raise_both_epochs(self, elected: View, other: View) -> bool:
        """Raise the epoch of `other`, and then that of `elected`. Returns whether that has worked."""
        raised = await self._raise_epoch(other, above=elected)
        if not raised:
            return False
        return await self._raise_epoch(elected, above=other)

    async def _raise_epoch(self, view: View, *, above: View) -> bool:
        """Give the primary `view` a higher epoch than `above` has. Returns whether that has worked."""
        epoch = await self._read_epoch(above, "cluster_my_epoch")
        tell_if_behind = partial(self._tell_epoch_if_behind, sender=above, receiver=view, epoch=epoch)
        is_still_behind = await poll_while(tell_if_behind, GOSSIP_SECONDS)
        if is_still_behind:
            return False
        if not await self._is_primary(view):
            return False
        await ask_or_raise(self._run.fleet, view.name, ("CLUSTER", "BUMPEPOCH"))
        return True

    async def _tell_epoch_if_behind(self, sender: View, receiver: View, epoch: int) -> bool:
        """Return whether `receiver` has yet to hear of `epoch`. If so, have `sender` send it a MEET."""
        known_epoch = await self._read_epoch(receiver, "cluster_current_epoch")
        if known_epoch >= epoch:
            return False
        await send_meet(self._run.fleet, sender, receiver)
        return True

    async def _read_epoch(self, view: View, field: str) -> int:
        replies = await self._run.fleet.ask(view.name, CLUSTER_INFO)
        fields = parse_fields(*replies)
        return to_int(fields.get(field, ""))
