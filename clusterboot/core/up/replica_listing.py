"""Gets new replicas listed in CLUSTER SLOTS, where clients look for them. Ready does not depend on this.

Since Redis 7.0, a node omits a replica from CLUSTER SLOTS until the node has heard that the replica's offset
is above 0. Until then, CLUSTER SHARDS calls that replica "loading" (isReplicaAvailable). Without writes, the
offset stays 0 until the primary pings its replicas, which it does every 10 s.

A blocking WAIT advances the offset without a write, because the primary asks its replicas for an
acknowledgment. The other nodes learn the new offset with their next ping.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.timeouts import high_timeout
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.observe.watch import Watch
from clusterboot.core.plan.steps import Replicate
from clusterboot.core.up.run import Run
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import INFO_REPLICATION, ask_all, ask_each, poll_while
from clusterboot.wire.replies import Command, Rejected, Reply

# No primary has this many replicas, so the command blocks, with a timeout of 1 ms.
_WAIT: Command = ("WAIT", "9999", "1")
_CLUSTER_SLOTS: Command = ("CLUSTER", "SLOTS")
_POLL_SECONDS = 0.02
# With lowered timers, the nodes of a cluster up to this size ping each other every 0.2 s, unless busy.
_FEW_NODES = 16
# Max seconds to wait for the pings in such a cluster.
_BOOSTED_SECONDS = 1.5
# The shorter limit before Redis 7.2. On Redis 7.0, the offset often arrives a second late (see `_advance`),
# and that is not worth waiting for.
_OLD_REDIS_SECONDS = 0.15
# The limit if clusterboot runs the servers itself. With default timers, nodes ping each other about every
# 7.5 s.
_LOCAL_SECONDS = 10.0


class ReplicaListing:
    """Advances the offsets while the cluster forms, so that the same pings spread both roles and offsets."""

    def __init__(self, run: Run, goal: Goal) -> None:
        self._run = run
        self._planned_primaries = {step.primary for step in goal.plan.steps if isinstance(step, Replicate)}
        # The primaries that were sent WAIT: before their first replica connected, and after it connected.
        self._sent_without_replica: set[str] = set()
        self._sent_with_replica: set[str] = set()
        # True once a node has rejected WAIT, or `wait` has ended. In a mesh-only run, it is True from the
        # start, because such a run attaches no replicas.
        self._done = run.mesh_only

    async def after_look(self, watch: Watch) -> bool:
        """Advance the offsets that are still 0, and return whether any node was sent a command."""
        answering = [view for name, view in watch.views.items() if name not in watch.away]
        return await self._advance(answering)

    async def _advance(self, views: Iterable[View]) -> bool:
        """Send WAIT before a primary's first replica connects, and again afterward if that had no effect.

        With the first WAIT, the replica gets the new offset in its snapshot. But that WAIT does nothing on
        Redis 7.0. The offset from the later WAIT may reach the replica one second late, because after a sync
        the replication stream waits for the replica's acknowledgment.
        """
        if self._done:
            return False
        with_replica = set()
        awaiting_replica = set()
        for view in views:
            if not _needs_offset(view):
                continue
            if _has_replica(view):
                with_replica.add(view.name)
            elif view.name in self._planned_primaries:
                awaiting_replica.add(view.name)
        first_attempts = awaiting_replica - self._sent_without_replica
        second_attempts = with_replica - self._sent_with_replica
        due = sorted(first_attempts | second_attempts)
        if not due:
            return False
        self._sent_without_replica |= first_attempts
        self._sent_with_replica |= second_attempts
        # Ignore the nodes that do not answer, because the next look reports them.
        replies, _ = await ask_all(due, lambda name: self._ask(name, _WAIT))
        # If a node rejects WAIT, stop trying.
        self._done = any(isinstance(reply, Rejected) for reply in replies.values())
        return True

    async def _ask(self, name: str, command: Command) -> Reply:
        [reply] = await self._run.fleet.ask(name, command)
        return reply

    async def wait(self, *, boosted: bool) -> bool:
        """Wait briefly, and only once, until all nodes list all replicas. Return False if a node failed."""
        run = self._run
        views = run.views
        owner_ids = {view.id for view in views.primaries if view.me.slots}
        replica_ids = {view.id for view in views.values() if view.me.primary_id in owner_ids}
        behind = list(views)
        failed = False

        async def is_pending() -> bool:
            """Ask the nodes in `behind` again, and return whether to keep polling.

            A failure is stored in `failed`, so that it is still known after a timeout.
            """
            nonlocal behind, failed
            replies, away = await ask_all(behind, lambda name: self._ask(name, _CLUSTER_SLOTS))
            behind = [name for name, reply in replies.items() if _omits_any(reply, replica_ids)]
            failed = bool(away)
            return bool(behind) and not failed

        ping_wait = self._wait_seconds(boosted=boosted)
        pings_come_soon = ping_wait is not None
        # Even without a wait for pings, `_advance` needs a time limit.
        limit = _BOOSTED_SECONDS if ping_wait is None else ping_wait
        half_of_remaining = run.deadline.remaining() / 2  # leave time for the rest of the run
        with suppress(TimeoutError):
            async with asyncio.timeout(min(limit, half_of_remaining)):
                await self._advance(views.values())
                if replica_ids and pings_come_soon and not self._done:
                    await poll_while(is_pending, pause=_POLL_SECONDS)
                    advanced_early = [
                        views[name] for name in self._planned_primaries if name in self._sent_without_replica
                    ]
                    await asyncio.gather(*(self._wait_for_stream(primary) for primary in advanced_early))
        self._done = True
        return not failed

    async def _wait_for_stream(self, primary: View) -> None:
        """Wait until the replicas of `primary` receive its replication stream.

        A replica that got its offset with the snapshot may be listed before its stream starts. After a
        diskless sync, the stream can start one second late. If the primary crashed in that second, every
        write since the end of the run would be lost.
        """
        fleet = self._run.fleet
        views = self._run.views
        replicas = [name for name, view in views.items() if view.me.primary_id == primary.id]
        with suppress(NodeFailed):  # ignore a failure, because the cluster was Ready a moment ago
            # WAIT advances the offset again, so a replica reaches the new offset only through the stream.
            _, info = await fleet.ask(primary.name, _WAIT, INFO_REPLICATION)
            primary_offset = to_int(parse_fields(info).get("master_repl_offset", ""))

            async def is_behind() -> bool:
                replies = await ask_each(fleet, replicas, INFO_REPLICATION)
                offsets = (parse_fields(reply).get("slave_repl_offset", "") for reply in replies.values())
                return any(to_int(offset) < primary_offset for offset in offsets)

            await poll_while(is_behind, pause=_POLL_SECONDS)

    def _wait_seconds(self, *, boosted: bool) -> float | None:
        """Return the max seconds to wait for the nodes' pings, or None if the pings would take too long."""
        count = len(self._run.views)
        if self._run.request.local and not high_timeout(count):  # with a high timeout, pings take minutes
            return _LOCAL_SECONDS
        if not boosted or count > _FEW_NODES:
            return None
        is_old = any(view.version < (7, 2) for view in self._run.views.primaries)
        return _OLD_REDIS_SECONDS if is_old else _BOOSTED_SECONDS


def _has_replica(view: View) -> bool:
    return to_int(view.info.get("connected_slaves", "")) > 0


def _needs_offset(view: View) -> bool:
    if view.version.major < 7 or view.me.is_replica:
        return False
    # Leave the offset of a promoted replica alone. `moves/conflicting_values` uses an unchanged offset as
    # proof that the node has had no writes.
    if was_promoted(view):
        return False
    return view.info.get("master_repl_offset") == "0"


def _omits_any(reply: Reply, replica_ids: set[str]) -> bool:
    """Return whether a reply to CLUSTER SLOTS lacks any of these IDs; False for an error reply."""
    if not isinstance(reply, list):
        return False
    listed = set()
    for entry in reply:
        if not isinstance(entry, list):
            continue
        # An entry is [first slot, last slot, primary, replica, ...], and a node is [host, port, ID, ...].
        for replica in entry[3:]:
            if isinstance(replica, list) and len(replica) > 2:
                listed.add(str(replica[2]))
    return not replica_ids.issubset(listed)
