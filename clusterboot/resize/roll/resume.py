"""Finishes the restart during which an earlier run was interrupted.

`up` does not know that nodes were restarted on purpose. It would take a replica's outdated keys for keys that
the primary has lost, and refuse a node that has a new ID.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from clusterboot.core.control.persistence import read_persistence
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.nodes.waiting_replicas import kept_running
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.machines import seen_machines
from clusterboot.errors import NodeFailed, Refused
from clusterboot.resize.rebalance.role_changes import wait_for_resync
from clusterboot.resize.roll.new_ids import Rejoin, may_persist, missing_disk_problem, unfinished_rejoin
from clusterboot.resize.roll.rejoin import take_back
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.restart_order import started_since
from clusterboot.resize.roll.up_runs import current_views, holding_lock, run_up
from clusterboot.topology.machines import with_machines
from clusterboot.wire.ask import poll_while

# Max seconds for the other nodes to notice that a new server has an old ID's address.
_NOTICE_SECONDS = 3.0


async def finish_last_restart(request: RollRequest, since: float) -> None:
    """Wait until the nodes that have restarted `since` then are in sync, and take back those with new IDs."""
    views = await _wait_for_nodes(request)
    restarted = started_since(views.only(request.affected), since, now=request.time())
    syncing = [view for view in views.only(restarted).values() if _is_catching_up(view, views)]
    rejoin = await _find_rejoin(request, restarted) if views.outside_lines else None
    if rejoin is not None:
        await _check_disks(request, rejoin, views)
    if request.dry_run:
        if rejoin is not None:
            message = "the cluster does not match the topology, because restarted nodes have new IDs."
            raise Refused.of(
                "not-as-written", message, hint="omit --dry-run, to take them back in and continue"
            )
        return
    if rejoin is None and not syncing:
        return
    async with holding_lock(request, views) as locked:
        await wait_for_resync(locked.fleet, syncing, views, locked.report, locked.helper)
        if rejoin is not None:
            locked.before_step()
            await take_back(locked, rejoin, await current_views(locked))


async def _wait_for_nodes(request: RollRequest) -> Views:
    wait = 0.0 if request.dry_run else request.seconds
    look = await look_at(request.fleet, request.topology.names, wait=wait, report=request.report)
    if not look.away:
        return look.views
    # `up` has the advice for nodes that stay away, and keeps waiting for those that are loading their data.
    await run_up(replace(request, dry_run=True), request.topology, dry_run=True)
    return await current_views(request)


def _is_catching_up(replica: View, views: Views) -> bool:
    """Whether a replica is out of sync only because of its own restart."""
    primary = views.primary_of(replica)
    return not replica.in_sync and primary.key_count > 0 and kept_running(primary, replica)


async def _find_rejoin(request: RollRequest, restarted: Collection[str]) -> Rejoin | None:
    rejoin = None

    async def is_unclear() -> bool:
        nonlocal rejoin
        views = await current_views(request)
        machines = seen_machines(request.fleet, request.topology, views, away_ids={})
        rejoin = unfinished_rejoin(with_machines(request.topology, machines), views, restarted)
        return rejoin is None and bool(views.outside_lines)

    await poll_while(is_unclear, _NOTICE_SECONDS)
    return rejoin


async def _check_disks(request: RollRequest, rejoin: Rejoin, views: Views) -> None:
    """Raise NodeFailed if a node may have had persistence before its restart.

    Its settings may have been on the missing disk too, so those of its primary also count.
    """
    if request.ephemeral_disks:
        return
    persistent = []
    for name, primary in rejoin.primary_of.items():
        own_disk = await read_persistence(request.fleet, views[name])
        primary_disk = await read_persistence(request.fleet, views[primary])
        if may_persist(own_disk) or may_persist(primary_disk):
            persistent.append(name)
    if persistent:
        raise NodeFailed(missing_disk_problem(persistent, rejoin.old_ids))
