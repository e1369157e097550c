"""Spare replicas that leave their shards and become empty primaries, one after the other.

This deletes a copy of the keys. So each replica is checked right before: its primary has to answer, and have
everything that the replica has. `plan/steps` chooses the command. A replica that is reset joins again like
any new node, with the next plan.
"""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.command_lines import STATUS
from clusterboot.errors import NodeFailed
from clusterboot.loop.act import Actor
from clusterboot.nodes.views import Views
from clusterboot.plan.steps import Detach, Forget
from clusterboot.rebalance.role_changes import send_or_fail
from clusterboot.rebalance.slot_owners import replication
from clusterboot.wire.ask import Asker, until

# Max seconds for a replica that has just lost its link to connect again.
_SYNC_SECONDS = 5.0


async def detach(fleet: Asker, actor: Actor, steps: Iterable[Detach], views: Views) -> None:
    """Make replicas empty primaries. Raises NodeFailed if one is not spare, or if a node fails."""
    members = dict(views)
    for step in steps:
        await _check_spare(fleet, step)
        if step.changes_id:
            # In the other order, a killed run would leave an id that no later run can recognize.
            old_id = members.pop(step.node).id
            await actor.send([Forget(name, step.node, old_id) for name in members], views)
            if failures := [actor.failures[name] for name in members if name in actor.failures]:
                raise NodeFailed(*failures)
            await _check_spare(fleet, step)
        await send_or_fail(actor, [step], views, seconds=0.0)


def was_interrupted(step: Detach, views: Views) -> bool:
    """Return whether members have forgotten the replica already: they would refuse it for a minute."""
    replica = views[step.node]
    members = (views[views.names[peer.id]] for peer in replica.peers if peer.id in views.names)
    return step.changes_id and any(member.knows(replica.id) is None for member in members)


async def _check_spare(fleet: Asker, step: Detach) -> None:
    """Raise NodeFailed unless the primary answers, and the replica is in sync with it."""

    async def why_needed() -> str | None:
        # The primary is asked last: it may fail at any moment, and its answer is what counts.
        replica = await replication(fleet, step.node)
        primary = await replication(fleet, step.peer)
        if (replica.get("role"), primary.get("role")) != ("slave", "master"):
            return f"it is not a replica of {step.peer} any more"
        # A primary that has restarted has another replication id, even before its replica notices.
        same_history = replica.get("master_replid") == primary.get("master_replid")
        in_sync = same_history and replica.get("master_link_status") == "up"
        return None if in_sync else f"it is not in sync with {step.peer}"

    if why := await until(why_needed, _SYNC_SECONDS):
        message = f"{step.node} was to become a primary, but keeps its keys for now: {why}."
        hint = f"check both nodes with '{STATUS}', then run the same command again"
        raise NodeFailed.of("replica-not-spare", message, node=step.node, hint=hint)
