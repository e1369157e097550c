"""Gets new replicas listed in CLUSTER SLOTS, where clients look for them. Ready does not depend on this.

Since Redis 7.0, a node omits a replica from CLUSTER SLOTS until the node has heard that the replica's offset
is above 0. Until then, CLUSTER SHARDS calls that replica "loading" (isReplicaAvailable). Without writes, the
offset stays 0 until the primary pings its replicas, which it does every 10 s. So `replica_streams` advances
the offset, and the other nodes learn it with their next ping.
"""

from __future__ import annotations

from clusterboot.core.nodes.timeouts import FEW_NODES
from clusterboot.core.up.run import Run
from clusterboot.wire.ask import ask_all, now, poll_while, with_distance
from clusterboot.wire.replies import Command, Reply

_CLUSTER_SLOTS: Command = ("CLUSTER", "SLOTS")
_POLL_SECONDS = 0.02
# With lowered timers, the nodes of a cluster up to this size ping each other every 0.2 s, unless busy.
_VERY_FEW_NODES = 16
# Max seconds to wait for the pings in such a cluster.
_BOOSTED_SECONDS = 1.5
# The limit if clusterboot runs the servers itself. With default timers, nodes ping each other about every
# 7.5 s.
_LOCAL_SECONDS = 10.0
# Nudges make busy nodes drop their links (see `nudges`), so they are sent sparingly.
_NUDGED_AT_ONCE = 16
_NUDGE_PAUSE_SECONDS = 0.6
_BUSY_SECONDS = 0.25


async def wait_for_listing(run: Run, *, boosted: bool) -> bool:
    """Wait briefly until all nodes list all replicas. Return False if a node does not answer."""
    views = run.views
    owner_ids = {view.id for view in views.primaries if view.me.slots}
    replica_ids = {view.id for view in views.values() if view.me.primary_id in owner_ids}
    seconds = _wait_seconds(run, boosted=boosted)
    if not replica_ids or not seconds:
        return True
    behind = list(views)
    failed = False
    next_nudge_at = now()

    async def is_pending() -> bool:
        nonlocal behind, failed, next_nudge_at
        start = now()
        replies, away = await ask_all(behind, lambda name: run.fleet.ask(name, _CLUSTER_SLOTS))
        behind = [name for name, [reply] in replies.items() if _omits_any(reply, replica_ids)]
        failed = bool(away)
        if failed or not behind:
            return False
        is_busy = now() - start > with_distance(run.fleet, _BUSY_SECONDS)
        if not is_busy and now() >= next_nudge_at:
            await run.boost.nudge(behind[:_NUDGED_AT_ONCE])  # only nodes with a high timeout need that
            behind = behind[_NUDGED_AT_ONCE:] + behind[:_NUDGED_AT_ONCE]
            next_nudge_at = now() + _NUDGE_PAUSE_SECONDS
        return True

    await poll_while(is_pending, seconds, _POLL_SECONDS)
    return not failed


def _wait_seconds(run: Run, *, boosted: bool) -> float:
    """Return the max seconds to wait for the nodes' pings, or 0 if the pings would take too long."""
    count = len(run.views)
    if run.request.local and count <= FEW_NODES:  # among more nodes, pings take minutes
        return _LOCAL_SECONDS
    if boosted and count <= _VERY_FEW_NODES:
        return _BOOSTED_SECONDS
    return 0.0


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
