"""Keeps a new replica in a cluster with keys from reporting those keys as missing until it has synced."""

from __future__ import annotations

from contextlib import suppress

from clusterboot.core.goal.examine import Goal
from clusterboot.core.plan.steps import Replicate
from clusterboot.core.up.run import Run
from clusterboot.errors import NodeFailed


async def pin_new_replicas(run: Run, goal: Goal) -> None:
    """Turn off stale reads on the nodes that the plan attaches to a shard with keys.

    These include drained primaries without replicas. All are reverted once the cluster is Ready.
    """
    if not (run.rebalance.has_stages or (run.request.boost and run.topology.boost)):
        return  # the user wants new nodes' settings left alone
    for step in (step for step in goal.plan.steps if isinstance(step, Replicate)):
        replica, primary = goal.views[step.node], goal.views[step.primary]
        # A replica that only gets its primary's new address has the right data.
        if primary.key_count and replica.me.primary_id != primary.id:
            with suppress(NodeFailed):  # its return leads to a new plan
                await run.boost.borrow([step.node], stale_reads=True)
    run.warn(run.boost.warnings)
