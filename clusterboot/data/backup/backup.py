"""An overview of `backup`.

    look     at all nodes: every slot must have one owner that answers, and no slot may be moving
    choose   one node per shard: a replica that has caught up and has all keys, or else the shard's primary
    receive  all shards' RDB files in parallel; once every chosen node has forked, check the slots again
    finish   add the topology and the manifest, and give the files their final names

A backup does not change any node's settings.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from clusterboot.base import manifest
from clusterboot.base.wording import count_of
from clusterboot.core.goal.describe import describe_with_access
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.lossy_restarts import lossy_restart_warnings
from clusterboot.data.backup.new_backup import NewBackup
from clusterboot.data.backup.snapshot import Snapshot, report_progress
from clusterboot.data.results import BackupResult
from clusterboot.data.session import Session, run_all
from clusterboot.data.shards import look_at_shards, refuse_moving_slots, replicas_of, slot_owners
from clusterboot.errors import Refused
from clusterboot.topology import Auth, Topology
from clusterboot.topology.writer import live_cluster_yaml


async def backup(session: Session, directory: NewBackup) -> BackupResult:
    """Write a backup of the cluster into `directory`."""
    async with session.running():
        session.begin_phase("look", count_of(len(session.topology.nodes), "node"), "checking the nodes")
        created = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        views = await look_at_shards(session)
        await refuse_moving_slots(session.fleet, views)
        # Only warn, because the other shards need their backup all the same.
        session.warn(lossy_restart_warnings(views))
        snapshots = []
        for number, primary in enumerate(slot_owners(views), start=1):
            file = directory.create(f"{number}.rdb")
            replicas = replicas_of(primary, views)
            snapshots.append(Snapshot(session, primary, replicas, file))
        session.begin_phase("backup", count_of(len(snapshots), "shard"), "waiting for the files")
        transfers = [snapshot.receive() for snapshot in snapshots]
        confirmation = _confirm_slots(session, snapshots, views)
        reporting = report_progress(session, snapshots)
        await run_all([*transfers, confirmation, reporting])
    shards = tuple(snapshot.manifest_entry() for snapshot in snapshots)
    topology = describe_with_access(session.topology, views, _working_directory())
    text = live_cluster_yaml(topology, topology.nodes[0].address, _common_auth(topology), topology.tls)
    listing = manifest.dumps(created, shards)
    # The files get their final names in this order, and the manifest must be the last.
    directory.finish({manifest.TOPOLOGY_FILE: text, manifest.MANIFEST_FILE: listing})
    return BackupResult(
        directory=str(directory.directory),
        shards=shards,
        seconds=session.deadline.elapsed,
        warnings=tuple(session.warnings),
    )


def _working_directory() -> Path:
    """Return the working directory. If it has been deleted, return ".", which leaves paths as they are."""
    try:
        return Path.cwd()
    except OSError:
        return Path()


def _common_auth(topology: Topology) -> Auth | None:
    """Return the login that most nodes have, or None if any node has none."""
    logins = Counter(node.auth for node in topology.nodes)
    if None in logins:
        return None
    [(auth, _count)] = logins.most_common(1)
    return auth


async def _confirm_slots(session: Session, snapshots: Sequence[Snapshot], before: Views) -> None:
    """Wait until every chosen node has forked to write its RDB file, then raise Refused if slots have moved.

    If a slot moved after one node forked but before another did, its keys might not be in any file.
    """
    for snapshot in snapshots:
        await snapshot.forked.wait()
    after = await look_at_shards(session)
    await refuse_moving_slots(session.fleet, after)
    # Compare the slots by shard, not by node. A failover moves no keys, but handing all slots to another
    # primary does. A shard is identified by the ID of its primary in `before`. If a node is not in `before`,
    # its shard is None, so the comparison fails.
    shard_by_node_id = {view.id: view.me.primary_id or view.id for view in before.values()}
    slots_before = {view.id: view.me.slots for view in slot_owners(before)}
    slots_after = {shard_by_node_id.get(view.id): view.me.slots for view in slot_owners(after)}
    if slots_before != slots_after:
        hint = "rerun the same command once the move has finished"
        raise Refused.of("slots-open", "slots have moved since the backup began.", hint=hint)
