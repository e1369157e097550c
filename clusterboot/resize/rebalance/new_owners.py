"""Checks that the nodes which are about to get slots have what the application needs."""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.core.nodes.leftover_settings import barred_promotion_warning
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.fit_nodes import unfit_node_problems
from clusterboot.core.plan.placement import declared_primaries
from clusterboot.core.plan.steps import Detach, Failover, Step
from clusterboot.core.up.run import Run
from clusterboot.errors import raise_problems
from clusterboot.resize.handover import check_users, index_warnings


async def check_new_owners(run: Run, steps: Sequence[Step], views: Views) -> None:
    """Raise an error if `steps` would risk keys or lock clients out, and warn about lesser harm."""
    acted = bool(run.actor.done)
    unfit = await unfit_node_problems(run.fleet, run.topology, views, steps, run.acceptance, acted=acted)
    raise_problems(unfit)
    checked = steps
    if run.request.take_over:
        # A missing user must not delay the recovery from a lost node. Spreading the primaries can wait.
        checked = [step for step in steps if isinstance(step, Failover) and step.spreads]
    await check_users(run.fleet, run.topology, views, checked, run.warn, run.acceptance, acted=acted)
    run.warn(await index_warnings(run.fleet, views, steps))
    # Do not warn about a barred node that the topology declares as a primary.
    barred = run.topology.barred - declared_primaries(run.topology)
    promoted = (step.node for step in steps if isinstance(step, Failover | Detach) and step.node in barred)
    hint = "to promote another node instead, give it 'role: primary' in the topology"
    run.warn(barred_promotion_warning(name).with_hint(hint) for name in promoted)
