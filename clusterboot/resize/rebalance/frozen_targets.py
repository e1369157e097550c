"""Keeps a move's frozen target from taking its shard back after a replica has replaced that target.

A move sends its target a command that raises the target's epoch. If the target is frozen, that command can
wait in its socket while one of its replicas is elected. When the target resumes, it gets the same epoch as
the elected replica, and the target wins if its ID is lower. The replica then syncs from the target, and drops
all writes since the election. A target that crashes just after the command also comes back with that epoch.

So the replicas of a silent target run CLUSTER BUMPEPOCH before the election. That uses up the epoch that the
target would take, and the election gets a higher one. A replica announces only its primary's epoch, so the
bump cannot cause a collision.

A bump after the election does not help. Packets with the equal epoch are already waiting in the target's
sockets, and the target resolves that collision by taking an epoch above all that it knows
(clusterHandleConfigEpochCollision).

The target can still collide with the target of a concurrent move. This cannot be prevented, so `check` fails
the run if the target has taken its shard back.
"""

from __future__ import annotations

import asyncio

from clusterboot.core.control.replica_wait import read_replication
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.up.run import Run
from clusterboot.errors import NodeFailed, raise_problems
from clusterboot.resize.moves.slot_owners import BUMP_EPOCH
from clusterboot.resize.rebalance.undone_failovers import (
    Candidate,
    lost_writes_problem,
    low_epoch_warning,
    needs_another_check,
)
from clusterboot.wire.ask import PING, Asker, as_text, poll_while

# Seconds between two looks at a target and its replica.
_WATCH_SECONDS = 0.25


class FrozenTargets:
    """Watches each target's replicas, from the target's first move until all nodes have answered again."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._candidates: dict[str, Candidate] = {}
        self._watchers: dict[str, asyncio.Task[None]] = {}
        run.exit_stack.callback(self._stop_watching)

    def watch(self, target: View) -> None:
        """Start watching the replicas of a node that is about to receive slots."""
        for name, replica in self._run.views.items():
            if replica.me.primary_id == target.id and name not in self._watchers:
                self._candidates[name] = Candidate(replica, primary=target)
                self._watchers[name] = asyncio.create_task(self._protect_until_elected(replica, target))

    def check(self, views: Views) -> None:
        """Stop watching after a look at all nodes. Raises NodeFailed if a target has taken its shard back."""
        self._stop_watching()
        raise_problems(lost_writes_problem(candidate, views) for candidate in self._candidates.values())
        self._candidates = {
            name: candidate
            for name, candidate in self._candidates.items()
            if needs_another_check(candidate, views)
        }

    def _stop_watching(self) -> None:
        for task in self._watchers.values():
            task.cancel()
        self._watchers.clear()

    async def _protect_until_elected(self, replica: View, target: View) -> None:
        """Bump the replica's epoch once per outage of the target, and warn if it is elected unprotected."""
        is_protected = False
        # The run's own connection to a frozen target is busy with the request that waits there.
        with self._run.fleet.separate_connections() as fleet:
            while True:
                await asyncio.sleep(_WATCH_SECONDS)
                is_silent = await _stays_silent(fleet, target)
                if await self._is_primary(replica):
                    break
                if not is_silent:
                    is_protected = False
                elif not is_protected:
                    is_protected = await self._raise_epoch(replica)
        self._candidates[replica.name] = Candidate(replica, primary=target, elected=True)
        if is_silent and not is_protected:
            self._run.warn([low_epoch_warning(replica.name, target.name)])

    async def _is_primary(self, view: View) -> bool:
        try:
            fields = await read_replication(self._run.fleet, view.name)
        except NodeFailed:
            return False
        return fields.get("role") == "master"

    async def _raise_epoch(self, replica: View) -> bool:
        """Have a replica take the next epoch. Returns whether that has worked."""
        try:
            [reply] = await self._run.fleet.ask(replica.name, BUMP_EPOCH)
        except NodeFailed:
            return False
        return as_text(reply).startswith("BUMPED")


async def _stays_silent(fleet: Asker, target: View) -> bool:
    """Return whether a target gives no answer for half its node timeout.

    All nodes ping each other within that time, so the replicas then know every epoch that the target knew.
    An election starts only after the full node timeout.
    """

    async def is_unanswered() -> bool:
        try:
            await fleet.ask(target.name, PING)
        except NodeFailed:
            return True
        return False

    try:
        async with asyncio.timeout(target.node_timeout / 2):
            await poll_while(is_unanswered, pause=_WATCH_SECONDS)
    except TimeoutError:
        return True
    return False
