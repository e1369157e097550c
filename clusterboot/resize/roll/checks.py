"""The checks of `roll` before its first change, and before each step."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from clusterboot.base.causes import Cause
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.control.lock import expiry_warnings, find_other_run
from clusterboot.core.nodes.masterauth import masterauth_refusals
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.fit_nodes import unfit_node_problems
from clusterboot.core.observe.look import look_at
from clusterboot.core.permissions import permission_filter
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.errors import Exit, NodeFailed, Refused, raise_problems
from clusterboot.events import Warn, Warnings
from clusterboot.resize.handover import check_users
from clusterboot.resize.roll.emptied_primaries import unknown_migration_warnings
from clusterboot.resize.roll.layouts import with_emptied_primary
from clusterboot.resize.roll.refusals import (
    ephemeral_refusals,
    nodes_conf_refusals,
    required_replicas,
    restart_refusals,
)
from clusterboot.resize.roll.rejoin import forget_permissions
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.restart_order import Step
from clusterboot.resize.roll.up_runs import run_up
from clusterboot.wire.permissions import missing_permissions


async def refuse_other_run(request: RollRequest) -> None:
    """Raise Refused if another run is active.

    This check comes first. Otherwise the other run's open slots, or a node that it has stopped, would be
    reported as the problem.
    """
    look = await look_at(request.fleet, request.topology.names)
    # Ignore a node that fails here. The next look reports the node, and a real run must still take the lock.
    with suppress(NodeFailed):
        other_run = await find_other_run(request.fleet, look.views)
        if other_run:
            raise Refused(other_run)


async def check_plan(request: RollRequest, steps: Sequence[Step], views: Views, warnings: Warnings) -> None:
    """Raise an error if anything forbids `steps`. Changes nothing."""
    problems = list(restart_refusals(steps, views, required_replicas(views), request.topology.nodes))
    lacking = []
    if request.ephemeral_disks:
        problems += ephemeral_refusals(steps)
        lacking += await forget_permissions(request.fleet, views)
    else:
        problems += nodes_conf_refusals(steps, views)
    failovers = ((step.node, ("CLUSTER", "FAILOVER")) for step in steps if isinstance(step, Failover))
    # INFO is needed to tell a restarted process from the old one.
    infos = ((name, ("INFO",)) for name in views)
    lacking += await missing_permissions(request.fleet, failovers, infos)
    only_blocking = permission_filter(warnings, dry_run=request.dry_run)
    problems += only_blocking(lacking)
    raise_problems(problems)
    # If a replica restarts before it takes over, do not check it yet. The restart may change it.
    restarted = set()
    checkable_steps = []
    for step in steps:
        if isinstance(step, Restart):
            restarted.add(step.node)
        elif step.node not in restarted:
            checkable_steps.append(step)
    await check_successors(request, checkable_steps, views, warnings.add, acted=False)
    emptied = [step.node for step in steps if isinstance(step, Restart) and step.emptied]
    if emptied:
        # A dry run of emptying the first such primary raises any refusal now, before the first restart.
        topology = with_emptied_primary(request.topology, views, emptied[0])
        preview = await run_up(request, topology, rebalance=True, dry_run=True)
        warnings.add(problem for problem in preview.warnings if problem.cause is Cause.NO_PERMISSION)
        warnings.add(unknown_migration_warnings(emptied, views))
    if steps:
        warnings.add(await expiry_warnings(request.fleet, views))


async def check_successors(
    request: RollRequest, steps: Sequence[Step], views: Views, warn: Warn, *, acted: bool
) -> None:
    """Raise an error if a failover in `steps` would risk keys or lock clients out."""
    fleet = request.fleet
    topology = request.topology
    raise_problems(await unfit_node_problems(fleet, topology, views, steps, request.acceptance, acted=acted))
    await check_users(fleet, topology, views, steps, warn, request.acceptance, acted=acted)


async def unfit_successors(request: RollRequest, steps: Iterable[Failover], views: Views) -> set[str]:
    """Return the nodes whose failover in `steps` would be refused without --accept. Raises NodeFailed."""
    request = replace(request, acceptance=Acceptance())
    unfit = set()
    for step in steps:
        try:
            raise_problems(masterauth_refusals({step.peer: step.node}, views, request.topology.nodes))
            await check_successors(request, [step], views, warn=lambda problems: None, acted=False)
        except Refused:
            unfit.add(step.node)
    return unfit


def check_next_steps(request: RollRequest, steps: Sequence[Step], views: Views) -> None:
    """Raise NodeFailed if the steps up to the next restart have become unsafe during the run.

    While a host is down, a spare replica may migrate to another shard. A restart may also change settings.
    """
    upcoming = []
    for step in steps:
        upcoming.append(step)
        if isinstance(step, Restart):
            break
    refusals = restart_refusals(upcoming, views, required_replicas(views), request.topology.nodes)
    raise_problems(problem._replace(exit=Exit.NODE) for problem in refusals)
