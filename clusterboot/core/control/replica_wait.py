"""Waits until replicas have all the writes that their primary has received so far."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from clusterboot.base.deadline import Deadline, note_progress
from clusterboot.base.wording import duration
from clusterboot.core.nodes.parsing import parse_fields, parse_info, parse_nodes
from clusterboot.core.nodes.replication_history import is_in_sync_with
from clusterboot.core.nodes.saves import sync_progress
from clusterboot.core.nodes.views import Peer, View, Views, to_int
from clusterboot.errors import NodeFailed, Problem, node_problem
from clusterboot.wire import ask
from clusterboot.wire.ask import FAST_POLL_SECONDS, Asker, as_text, now, with_distance
from clusterboot.wire.pauses import timeout_without_pauses
from clusterboot.wire.replies import Rejected, Reply, raise_errors

# `wait_for_replicas` fails if a replica makes no progress for this many seconds.
_STALL_SECONDS = 10.0
# The offset of a replica that is not in sync with the expected primary. It is below every real offset.
_NOT_IN_SYNC = -1
RESUME_HINT = "rerun the same command to resume"


async def read_replication(fleet: Asker, name: str) -> dict[str, str]:
    """Return a node's INFO replication fields. The result is empty if the node rejects the command."""
    replies = await fleet.ask(name, ask.INFO_REPLICATION)
    return parse_fields(*replies)


async def wait_for_replicas(fleet: Asker, target: View, views: Views) -> float:
    """Wait until `target`'s replicas have all its writes so far, and return how many seconds that took.

    This waits only for the replicas that are in sync according to `views`. They are queried directly, because
    a primary learns their offsets only once a second. The servers may move a replica to another shard at any
    time (clusterHandleSlaveMigration). The wait for that replica then ends.

    Raises NodeFailed if a replica does not answer, is no longer a replica, or makes no progress for ten
    seconds. A full sync counts as progress while it advances. Also raises NodeFailed if all replicas have
    left the shard.
    """
    synced = (view for view in views.values() if view.me.is_replica and view.in_sync)
    replicas = [view for view in synced if view.me.primary_id == target.id]
    if not replicas:
        return 0.0  # there is nothing to wait for
    start = now()
    fields = await read_replication(fleet, target.name)
    if fields.get("role") != "master":
        raise role_changed_error(target.name, role="a primary")
    primary = replace(target, info=fields)  # `target` with its current offset
    waits = [_wait_for_replica(fleet, primary, replica, _STALL_SECONDS) for replica in replicas]
    caught_up = await asyncio.gather(*waits)
    if not any(caught_up):  # all of them have left the shard
        raise role_changed_error(replicas[0].name, role=f"a replica of {target.name}")
    return now() - start


async def catches_up_within(fleet: Asker, primary: View, replica: View, seconds: float) -> bool:
    """Return whether a replica reaches the replication offset in the view `primary` within `seconds`."""
    try:
        async with timeout_without_pauses(with_distance(fleet, seconds)):
            return await _wait_for_replica(fleet, primary, replica, stall_seconds=seconds)
    except (NodeFailed, TimeoutError):
        return False


async def _wait_for_replica(fleet: Asker, primary: View, replica: View, stall_seconds: float) -> bool:
    """Wait until a replica has reached the replication offset in the view `primary`.

    Returns False if the replica has left the shard. Raises NodeFailed if the replica does not answer, is no
    longer a replica, or makes no progress for `stall_seconds`.
    """
    written = to_int(primary.info.get("master_repl_offset", ""))
    deadline = Deadline(stall_seconds, bounded=False)
    sender: View | None = None  # `primary` with its size at the start of a full sync
    while True:
        offset = await _replica_offset(fleet, replica.name, primary.info)
        if offset >= written:
            return True
        if offset == _NOT_IN_SYNC:
            has_left = await _follows_another_primary(fleet, replica, primary)
            if has_left:
                return False
            if sender is None:
                sender = await _with_current_size(fleet, primary)
            await note_sync_progress(fleet, replica.name, sender, deadline)
        deadline.note_progress(offset)  # extends this wait
        note_progress(offset, key=("replicate", replica.name))  # extends the deadline of the whole run
        if deadline.expired:
            raise NodeFailed(_lag_problem(replica.name, primary=primary.name))
        await asyncio.sleep(FAST_POLL_SECONDS)


async def _with_current_size(fleet: Asker, primary: View) -> View:
    """Return a view with a primary's current keys and memory. A move's target may have been empty before."""
    [reply] = await fleet.ask(primary.name, ("INFO",))
    fields, databases = parse_info(reply)
    return replace(primary, info=fields, databases=databases)


async def note_sync_progress(fleet: Asker, replica: str, primary: View, deadline: Deadline) -> None:
    """If a replica's full sync has advanced, extend `deadline` and the deadline of the whole run."""
    try:
        replies = await fleet.ask(replica, ask.INFO_REPLICATION, ask.INFO_PERSISTENCE)
        fields = parse_fields(*replies)
        if fields.get("master_link_status") != "down":
            return
        [primary_persistence] = await fleet.ask(primary.name, ask.INFO_PERSISTENCE)
    except NodeFailed:  # a replica answers nothing while it drops its old keys
        return
    stage, counters = sync_progress(primary, parse_fields(primary_persistence), fields)
    has_advanced = deadline.note_progress(*counters, key=(replica, stage))
    if has_advanced:
        note_progress()


async def _replica_offset(fleet: Asker, name: str, primary: Mapping[str, str]) -> int:
    """Return a replica's offset, or _NOT_IN_SYNC if the replica is not in sync with the given primary.

    `primary` has the primary's INFO replication fields.
    """
    fields = await read_replication(fleet, name)
    if fields.get("role") != "slave":
        raise role_changed_error(name, role="a replica")
    if not is_in_sync_with(fields, primary):
        return _NOT_IN_SYNC
    return to_int(fields.get("slave_repl_offset", ""))


async def _follows_another_primary(fleet: Asker, replica: View, primary: View) -> bool:
    [reply] = await fleet.ask(replica.name, ask.CLUSTER_NODES)
    if isinstance(reply, Rejected):  # it is loading a full sync
        return False
    # The replica is both the node that replied and the node whose line is wanted.
    [own_line] = parse_peers(reply, replica, replica)
    if own_line.primary_id is None:
        return False  # it has no primary at all
    return own_line.primary_id != primary.id


def role_changed_error(name: str, role: str) -> NodeFailed:
    """Return the error for a node that no longer has this role."""
    message = f"{name} is no longer {role}: its role changed during the run."
    return NodeFailed.of("role-changed", message, node=name, hint=RESUME_HINT)


def _lag_problem(name: str, primary: str) -> Problem:
    message = f"{name} has made no progress replicating its primary {primary} for {duration(_STALL_SECONDS)}."
    hint = f"check the replication link and load of {name}, then rerun the same command"
    return node_problem("replica-lags", message, node=name, peer=primary, hint=hint)


def parse_peers(reply: Reply, view: View, *nodes: View) -> list[Peer]:
    """Parse `view`'s CLUSTER NODES reply, and return only the lines that describe `nodes`."""
    raise_errors(view.name, reply)
    ids = tuple(node.id for node in nodes)
    lines = [line for line in as_text(reply).splitlines() if line.startswith(ids)]
    try:
        return list(parse_nodes("\n".join(lines)))
    except ValueError as error:
        raise node_changed_error(view, str(error)) from error


def node_changed_error(node: View, reason: str) -> NodeFailed:
    """Return the error for a node whose state has changed since the move began."""
    message = f"{node.name} changed while slots were moving: {reason}."
    return NodeFailed.of("role-changed", message, node=node.name, hint=RESUME_HINT)
