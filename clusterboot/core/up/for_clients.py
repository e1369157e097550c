"""Warns during `up` about problems that only the application would notice."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from contextlib import suppress

from clusterboot.core.application.settings import Layout
from clusterboot.core.goal.examine import Goal
from clusterboot.core.goal.reported_zones import reported_zone_warnings
from clusterboot.core.goal.situation import root_primary
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.observe.client_access import access_warnings, planned_port_warnings
from clusterboot.core.observe.setups import setup_warnings
from clusterboot.core.plan.steps import Detach, Failover, Meet, MoveSlots, Replicate
from clusterboot.core.up.run import Run
from clusterboot.wire.ask import now


async def warn_about_setups(run: Run, goal: Goal) -> None:
    """Compare the nodes' users, settings and zones before any change. Each is judged in its planned role."""
    layout = _planned_layout(run, goal)
    warnings = await setup_warnings(run.fleet, run.topology, goal.views, layout, _time_limit(run))
    warnings += reported_zone_warnings(run.topology, goal.views, layout.primary_of)
    run.warn(warnings)


def _planned_layout(run: Run, goal: Goal) -> Layout:
    """Return the nodes that own slots now or may come to own some, and each planned replica's primary."""
    owners = {view.name for view in goal.views.primaries if view.me.slots}
    if run.mesh_only:  # such a run changes no roles
        return Layout(owners, primary_by_replica(goal.views), leaving=run.topology.leaving)
    for name, place in goal.target.places.items():
        is_planned_primary = not place.primary  # only a replica has a primary
        may_get_slots = run.rebalance.has_stages and is_planned_primary
        if place.slots or may_get_slots:
            owners.add(name)
    promoted = {step.node for step in goal.full_plan.steps if isinstance(step, Failover)}
    detached = {step.node for step in goal.full_plan.steps if isinstance(step, Detach)}
    owners |= promoted | detached
    follows = {name: primary for name, primary in goal.target.primary_of.items() if name not in detached}
    follows |= {step.node: step.primary for step in goal.full_plan.steps if isinstance(step, Replicate)}
    follows |= _heirs(goal, run.topology.leaving)
    # A replica may join a node that has yet to take over, and so is still a replica itself.
    primary_of = {name: root_primary(name, follows) for name in follows}
    return Layout(owners, primary_of, leaving=run.topology.leaving)


def _heirs(goal: Goal, leaving: Collection[str]) -> dict[str, str]:
    """Return the primary that replaces each retiring one by moves. The two are compared like one shard."""
    moved: Counter[tuple[str, str]] = Counter()
    for step in goal.full_plan.steps:
        if isinstance(step, MoveSlots) and step.node in leaving:
            moved[step.node, step.peer] += len(step.slots)
    heirs = {}
    for (source, target), count in moved.items():
        takes_most = count > len(goal.views[source].me.slots) / 2
        has_fewer = count > len(goal.views[target].me.slots)
        if takes_most and has_fewer:
            heirs[source] = target
    return heirs


async def warn_about_access(run: Run, goal: Goal) -> None:
    """Check addresses and certificates at the end, because nodes learn their addresses when they meet.

    In a dry run, the MEETs are still to be sent, so it checks the addresses that they will lead to.
    """
    meets = [(step.node, step.peer) for step in goal.full_plan.steps if isinstance(step, Meet)]
    warnings = await access_warnings(run.fleet, run.topology, goal.views, _time_limit(run), meets)
    if run.dry_run:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(_time_limit(run)):
                warnings += await planned_port_warnings(run.topology, goal.views, goal.target.primary_of)
    run.warn(warnings)


def _time_limit(run: Run) -> float:
    """Return the time at which a check must end.

    A check gets only half the remaining time, so that looking for warnings cannot make a run fail.
    """
    return now() + run.deadline.remaining() / 2
