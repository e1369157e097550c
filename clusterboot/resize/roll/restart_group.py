"""Restarts one group of nodes, and waits until the cluster is as healthy as before."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import replace

from clusterboot.base.wording import inflect, join_few
from clusterboot.core.control.persistence import persist, read_persistence, wait_for_aof
from clusterboot.core.nodes.data_files import REWRITE_AOF
from clusterboot.core.nodes.replication_history import started_without_aof
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at, restarted_since
from clusterboot.core.plan.steps import Restart
from clusterboot.core.results import UpResult
from clusterboot.errors import ClusterbootError, NodeFailed, Refused, Urgency, raise_problems
from clusterboot.resize.rebalance.role_changes import wait_for_resync
from clusterboot.resize.redirects import Usage, read_usage, wait_until_unused
from clusterboot.resize.roll.emptied_primaries import became_replica_problem
from clusterboot.resize.roll.layouts import with_emptied_primary
from clusterboot.resize.roll.new_ids import Rejoin, may_persist, new_id_problems
from clusterboot.resize.roll.rejoin import take_back
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.restart_log import RestartLog
from clusterboot.resize.roll.restart_order import Group
from clusterboot.resize.roll.restarted_node import failed_command_problem, restart_problems, wait_for_group
from clusterboot.resize.roll.spare_replicas import keeping_spares
from clusterboot.resize.roll.up_runs import current_views, run_up

# A former primary restarts once it has redirected no client for this many seconds.
_QUIET_SECONDS = 5.0
# If clients keep coming, the former primary restarts anyway after this many seconds.
_MAX_REDIRECT_SECONDS = 10.0


@asynccontextmanager
async def noticing_demotion(request: RollRequest, step: Restart, before: Views) -> AsyncIterator[None]:
    """If the server has made an emptied primary a replica, report that instead of the refusal from `up`."""
    try:
        yield
    except ClusterbootError as error:
        is_refusal = all(problem.urgency is Urgency.REFUSAL for problem in error.problems)
        if not (step.emptied and is_refusal):
            raise
        look = await look_at(request.fleet, [step.node])
        if not any(view.me.is_replica for view in look.views.values()):
            raise
        failed = NodeFailed(became_replica_problem(step.node, request.topology, before))
        failed.partial_result = error.partial_result
        raise failed from None


async def drain(request: RollRequest, step: Restart, views: Views, usage: Usage) -> tuple[RollRequest, Views]:
    """Move slots and clients off a group, and return the request and the views for its restart.

    `usage` has an entry for each node that clients may still treat as a primary.
    """
    # Wait until every node in these shards has a complete AOF. The other nodes hold the keys during the
    # restart. A restarting node would refuse to shut down while it writes its AOF after a full sync.
    for name in step.nodes:
        shard = views.shard_of(views[name])
        await _wait_for_aofs(request, views.only(shard))
    if step.emptied:
        # Read the usage again. The node may have imported slots since the last reading, and that would look
        # like use by clients.
        usage = await read_usage(request.fleet, [step.node])
        # Put this topology in the request, so that it also applies after the restart. With the topology from
        # the file, `up` would turn the empty node into a replica if the file calls for fewer primaries.
        topology = with_emptied_primary(request.topology, views, step.node)
        request = replace(request, topology=topology)
        await run_up(request, topology, rebalance=True)
    former_primaries = [name for name in step.nodes if name in usage]
    if former_primaries:
        await wait_until_unused(
            request.fleet,
            former_primaries,
            quiet_seconds=_QUIET_SECONDS,
            max_seconds=_MAX_REDIRECT_SECONDS,
            earlier=usage,
            report=request.report,
        )
        # Check the cluster again. If a new primary has failed by now, a node that is about to restart may
        # have the last copy of the shard's keys. Also, the shard's other replicas may still be syncing.
        await run_up(request, request.topology)
        views = await current_views(request)
    return request, views


async def restart_group(
    request: RollRequest,
    step: Restart,
    views: Views,
    *,
    required: Collection[str],
    finished: Collection[str],
    log: RestartLog,
    record: Callable[[str], None],
) -> UpResult:
    """Run the command for a group, wait until the cluster is Ready again, and return the cluster's state.

    The `required` nodes must restart, and come back with the same version as the nodes in `finished`. The
    group's other nodes only have to answer. `record` is called for each node that has restarted, even if
    another has not. `views` are from before the restart.
    """
    group = step.nodes
    before = views.only(group)
    setups = {name: await log.before(view) for name, view in before.items()}
    persistent = await _persistent_nodes(request, before)
    async with keeping_spares(request, step, views, log.warnings.add):
        await _run_command(request, before, required, record)
    look = await look_at(request.fleet, group)
    restarted = restarted_since(before, look.all_views)
    with_new_id = [name for name, view in restarted.items() if view.id != before[name].id]
    if with_new_id:
        raise_problems(new_id_problems(with_new_id, views, await current_views(request), persistent))
    concern = next(restart_problems(restarted, required, views.only(finished)), None)
    if concern:
        raise NodeFailed(concern)
    for name, view in restarted.items():
        await log.after(setups[name], view)
    with_old_id = [before[name] for name in group if name not in with_new_id]
    await wait_for_resync(request.fleet, with_old_id, views, request.report, request.helper)
    if with_new_id:
        primary_of = {name: views.primary_of(views[name]).name for name in with_new_id}
        old_ids = frozenset(views[name].id for name in with_new_id)
        await take_back(request, Rejoin(primary_of, old_ids), await current_views(request))
    up_result = await run_up(request, request.topology)
    views_after = await current_views(request)
    _check_other_nodes(group, views, views_after)
    await _complete_aofs(request, views_after.only(group), log)
    return up_result


async def _persistent_nodes(request: RollRequest, views: Views) -> list[str]:
    """Return the nodes that must still have their files after a restart."""
    if request.ephemeral_disks:
        return []
    disks = [await read_persistence(request.fleet, view) for view in views.values()]
    return [disk.view.name for disk in disks if may_persist(disk)]


async def _run_command(
    request: RollRequest, before: Views, required: Collection[str], record: Callable[[str], None]
) -> None:
    """Restart a group, unless one of its nodes owns slots, and wait until it is back."""
    assert request.lock is not None, "only a dry run has no lock"
    await request.lock.renew()
    look = await look_at(request.fleet, before)
    for name, view in look.all_views.items():
        if view.me.slots:
            message = f"{name} was not restarted because it owns slots again after a failover."
            raise Refused.of("serves-again", message, node=name, hint="find out why its primary failed")
    # The command keeps running if this run is killed. So pass on the lock's connections, which then stay open
    # until the command ends. That way, no other run can give the nodes slots while they restart.
    async with request.lock.for_another_process() as descriptors:
        status = await request.restart(tuple(before), descriptors)
    if status:
        raise NodeFailed(await failed_command_problem(request.fleet, before, status))
    await wait_for_group(request.fleet, before, required, request.seconds, request.report, record)


def _check_other_nodes(group: Group, before: Views, after: Views) -> None:
    others = sorted(restarted_since(before, after).keys() - group)
    if others:
        message = f"{join_few(others)} {inflect('was', others)} restarted along with {join_few(group)}."
        hint = "make the command restart only the server at {port}, or use {host} as its only placeholder. "
        hint += "If the command is not the cause, check the server logs for a crash"
        raise NodeFailed.of("restarted-too", message, node=group[0], hint=hint)


async def _complete_aofs(request: RollRequest, views: Views, log: RestartLog) -> None:
    await _wait_for_aofs(request, views)
    for view in views.primaries:
        if started_without_aof(view):
            # Rewrite the node's new AOF now, because a primary gets no full sync that would do so. Without a
            # rewrite, the node would seem to have lost its keys as soon as it owns slots.
            disk = await read_persistence(request.fleet, view)
            warnings = await persist(request.fleet, disk, [REWRITE_AOF])
            log.warnings.add(warnings)


async def _wait_for_aofs(request: RollRequest, views: Views) -> None:
    for view in views.values():
        await wait_for_aof(request.fleet, view, request.report)
