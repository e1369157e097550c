"""Takes spare replicas out of their shards, one at a time, and turns them into empty primaries.

A replica loses its keys in the process, in memory and on disk. So the replica is checked immediately
beforehand: its primary must answer, and must have everything that the replica has. `plan/steps` chooses the
command that detaches the replica. If that command is a reset, the node rejoins the cluster in the next plan,
like any new node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from clusterboot.base.command_lines import STATUS
from clusterboot.core.control.act import Actor
from clusterboot.core.control.persistence import (
    commands_after_reset,
    persist,
    read_persistence,
    wait_for_saves,
)
from clusterboot.core.control.replica_wait import read_replication
from clusterboot.core.nodes.replication_history import is_in_sync_with
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import Detach, Forget
from clusterboot.errors import NodeFailed, Problem
from clusterboot.events import Reporter
from clusterboot.resize.rebalance.role_changes import send_or_fail
from clusterboot.wire.ask import Asker, poll_while

# Max seconds for a replica that has just lost its link to reconnect.
_SYNC_SECONDS = 5.0


async def detach(
    fleet: Asker,
    actor: Actor,
    steps: Iterable[Detach],
    views: Views,
    warn: Callable[[Iterable[Problem]], None] = lambda problems: None,
    report: Reporter = lambda event: None,
) -> None:
    """Turn replicas into empty primaries. Raises NodeFailed if a replica is not spare or a node fails."""
    members = dict(views)
    for step in steps:
        await wait_for_saves(fleet, views[step.node], report)
        disk = await read_persistence(fleet, views[step.node])
        await _check_spare(fleet, step)
        if step.changes_id:
            # Make the members forget the old ID before the reset. In the other order, a run could be killed
            # between the two steps. The members would then keep an ID that no run can match to this node.
            replica = members.pop(step.node)  # after its reset, it is no longer a member
            forget_steps = [Forget(node=name, peer=step.node, id=replica.id) for name in members]
            await actor.send(forget_steps, views)
            failures = [actor.unreachable[name] for name in members if name in actor.unreachable]
            if failures:
                raise NodeFailed(*failures)
            await _check_spare(fleet, step)  # again, because the check must directly precede the reset
        # With `seconds=0.0` there is no retry, so the step is sent only directly after the check.
        await send_or_fail(actor, [step], views, seconds=0.0, then=commands_after_reset(disk))
        # `disk.commands_after_reset` names only the saves among the commands that `then` has already sent.
        # Repeat the saves, this time checking that the files get written.
        disk_warnings = await persist(fleet, disk, disk.commands_after_reset)
        warn(disk_warnings)


def was_interrupted(step: Detach, views: Views) -> bool:
    """Return whether an earlier run made members forget the replica, but stopped before resetting it.

    Those members would reject the replica for a minute after forgetting it.
    """
    replica = views[step.node]
    if not step.changes_id:
        return False
    members = [views.name_by_id[peer.id] for peer in replica.peers if peer.id in views.name_by_id]
    return any(views[name].line_for(replica.id) is None for name in members)


async def _check_spare(fleet: Asker, step: Detach) -> None:
    """Raise NodeFailed unless the primary answers and the replica is in sync with it."""

    async def reason_to_keep() -> str | None:
        # Query the primary last, because it may fail at any moment and its reply is the one that matters.
        replica = await read_replication(fleet, step.node)
        primary = await read_replication(fleet, step.peer)
        if replica.get("role") != "slave" or primary.get("role") != "master":
            return f"it is no longer a replica of {step.peer}"
        if not is_in_sync_with(replica, primary):
            return f"it is not in sync with {step.peer}"
        return None

    reason = await poll_while(reason_to_keep, _SYNC_SECONDS)
    if reason:
        message = f"{step.node} was not made a primary and still has its keys, because {reason}."
        hint = f"check both nodes with '{STATUS}', then rerun the same command"
        raise NodeFailed.of("replica-not-spare", message, node=step.node, hint=hint)
