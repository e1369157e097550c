"""Fails over on demand, and finds a key's primary.

`up --rebalance` and `roll` fail over by election. But most servers allow a replica only one election in four
node timeouts, which is a minute by default. So a fault uses TAKEOVER, which needs no votes. The fault makes
TAKEOVER safe the way a manual failover does: the primary pauses writes until the replica has caught up.
"""

from __future__ import annotations

from contextlib import suppress

from clusterboot.core.control.replica_wait import read_replication, wait_for_replicas
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import NodeFailed
from clusterboot.resize.moves.slot_owners import replicates_setslot
from clusterboot.testing.faults import shards
from clusterboot.testing.faults.cluster import LocalCluster, impossible
from clusterboot.wire.ask import ask_or_raise
from clusterboot.wire.replies import Command

# This pause lasts a day, because a test may keep a server paused for any length of time. `resume` and `heal`
# end the pause.
PAUSE_WRITES: Command = ("CLIENT", "PAUSE", "86400000", "WRITE")
UNPAUSE: Command = ("CLIENT", "UNPAUSE")
# This pause lasts 20 s, so it ends on its own if a failover is interrupted. That is longer than the default
# node timeout, so an isolated primary already rejects writes when the pause ends.
_PAUSE_BRIEFLY: Command = ("CLIENT", "PAUSE", "20000", "WRITE")


async def primary_of(cluster: LocalCluster, slot: int) -> str:
    """Return the name of a slot's primary. If that primary is down and will be replaced, wait until it is."""

    def find_reason(views: Views) -> str | None:
        owner = cluster.owner_name(views, slot)
        is_owner_running = owner in views
        if is_owner_running:
            return shards.unserved_reason(views)
        line = cluster.saved_line(owner)
        if line and shards.will_be_replaced(views, line.id):
            return f"no replica has replaced {owner}"
        return None

    settled = await cluster.settle(find_reason)
    return cluster.owner_name(settled, slot)


async def failover(cluster: LocalCluster, slot: int) -> str:
    """Make a replica take over a slot's shard, and return its name once all nodes agree."""
    views = await cluster.settle()
    owner = cluster.owner_name(views, slot)
    replica = _choose_replica(cluster, views, owner)
    async with cluster.quick_syncs():
        is_owner_running = owner in views
        if is_owner_running:
            await _hand_over(cluster, views, owner, replica)
        else:
            await take_over(cluster, replica)
        settled = await cluster.settle_for_clients()
        return cluster.owner_name(settled, slot)


def _choose_replica(cluster: LocalCluster, views: Views, owner: str) -> View:
    """Return the replica that can replace a primary without losing keys. Raises Refused if there is none."""
    is_owner_running = owner in views
    line = views[owner].me if is_owner_running else cluster.saved_line(owner)
    assert line is not None, "its line has shown that it owns the slot"
    replicas = shards.replicas_of(views, line.id)
    if not replicas:
        if cluster.names_in("paused", "stopped"):
            raise impossible(f"{owner} has no running replica that could take over.")
        hint = "start the cluster with at least one replica per primary"
        raise impossible(f"{owner} has no replica that could take over.", hint)
    replica_with_most_data = replicas[0]
    if line.has_open_slots and not replicates_setslot(replica_with_most_data):
        message = f"{owner} has a half-moved slot, which its replica does not know of, so keys could be lost."
        raise impossible(message)
    if is_owner_running:
        return replica_with_most_data
    server = cluster.servers[owner]
    replica = shards.successor(views, line.id, server.saved_offset, has_files=server.has_keys_on_disk)
    if replica:
        return replica
    raise impossible(f"{owner} is {server.state}, and no running replica has its latest keys.")


async def take_over(cluster: LocalCluster, replica: View) -> None:
    """Make a replica the primary of its shard, unless the nodes have just elected it."""
    cluster.changed = True
    try:
        await ask_or_raise(cluster.fleet, replica.name, ("CLUSTER", "FAILOVER", "TAKEOVER"))
    except NodeFailed:
        # The command fails on a node that has just been elected, so check the role before giving up.
        fields = await read_replication(cluster.fleet, replica.name)
        if fields.get("role") != "master":
            raise


async def _still_primary_reason(cluster: LocalCluster, name: str) -> str | None:
    fields = await read_replication(cluster.fleet, name)
    if fields.get("role") == "master":
        return f"{name} does not know that its replica has taken over"
    return None


async def _hand_over(cluster: LocalCluster, views: Views, owner: str, replica: View) -> None:
    """Hold back a primary's writes until its replica has taken over. Its clients then get MOVED."""
    try:
        await ask_or_raise(cluster.fleet, owner, _PAUSE_BRIEFLY)
        await wait_for_replicas(cluster.fleet, views[owner], views)
    except BaseException:
        with suppress(NodeFailed):
            await cluster.fleet.ask(owner, UNPAUSE)
        raise
    # If an error occurs from here on, do not unpause the primary, but let the pause expire. The primary may
    # already have been replaced, and any write that it accepted would then be lost.
    await take_over(cluster, replica)
    await cluster.wait(lambda: _still_primary_reason(cluster, owner))
    await cluster.fleet.ask(owner, UNPAUSE)
