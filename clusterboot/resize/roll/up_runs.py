"""What `roll` shares with `up`: the lock, the wait for Ready, and moving slots."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from shlex import quote

from clusterboot import errors
from clusterboot.base.command_lines import REBALANCE, UP
from clusterboot.base.deadline import Deadline
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.control.lock import cluster_lock
from clusterboot.core.diagnosis.verdict import Verdict
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at
from clusterboot.core.results import UpResult
from clusterboot.core.up import up
from clusterboot.core.up.run import UpHooks
from clusterboot.errors import Kind, Refused
from clusterboot.events import Event, MoveProgress, Note, Warned, Warnings
from clusterboot.resize.rebalance.rebalance import Rebalance
from clusterboot.resize.roll.request import RollRequest
from clusterboot.topology import Topology


@asynccontextmanager
async def holding_lock(request: RollRequest, views: Views) -> AsyncIterator[RollRequest]:
    """Take the cluster lock, and yield the request with that lock.

    All nodes carry the lock, because the usual few may restart together, or come back with other IDs.
    """
    warn = Warnings(request.report).add
    async with cluster_lock(request.fleet, views, warn, on_all_nodes=True) as lock:
        yield replace(request, lock=lock)


async def wait_until_ready(request: RollRequest) -> UpResult:
    """Wait until the cluster is Ready, which it may not be if an earlier run was killed.

    Raises Refused if the cluster does not match the topology. In that case, the user has to run `up` first.
    """
    preview = await run_up(request, request.topology, dry_run=True)
    needs_rebalance = any(problem.kind is Kind.NEEDS_REBALANCE for problem in preview.warnings)
    if preview.plan.steps or needs_rebalance:
        message = "the cluster does not match the topology, so no node will be restarted until it does."
        command = REBALANCE if needs_rebalance else UP
        command += "".join(f" --accept {quote(code)}" for code in sorted(request.acceptance.codes))
        hint = f"run '{command}' first"
        raise Refused.of("not-as-written", message, hint=hint)
    result = preview
    # Even without any steps, `had_work` is true if a killed run has left settings lowered.
    if not request.dry_run and (preview.had_work or not _can_roll(preview.verdict)):
        result = await run_up(request, request.topology)
    if not _can_roll(result.verdict):
        raise errors.error_from(result.verdict.reasons)
    return result


def _can_roll(verdict: Verdict) -> bool:
    """Return whether the cluster is Ready, apart from nodes whose memory is full.

    Restarting such a node does no harm, and the restart may be meant to give it more memory.
    """
    if verdict.ready:
        return True
    kinds = {reason.kind for reason in verdict.reasons}
    return kinds == {Kind.MEMORY_FULL}


async def run_up(
    request: RollRequest,
    topology: Topology,
    *,
    rebalance: bool = False,
    dry_run: bool = False,
    joining: bool = False,
) -> UpResult:
    """Run `up`, which waits for unreachable nodes until the cluster is Ready.

    With `joining`, it may borrow settings on new replicas, so that they reject reads until they have synced.
    """

    def report(event: Event) -> None:
        warns_about_keys = isinstance(event, Warned) and event.problem.kind is Kind.KEYS_AT_RISK
        if warns_about_keys or isinstance(event, Note | MoveProgress):
            request.report(event)

    up_request = up.UpRequest(
        topology=topology,
        fleet=request.fleet,
        report=report,
        deadline=Deadline(request.seconds, bounded=False),
        wait=0.0 if request.dry_run else request.seconds,
        boost=joining,
        helper=request.helper,
        save_value=request.save_value,
        record_added=request.record_added,
        lock=request.lock,
        served=ALL_SLOTS,  # the first look refuses a cluster that does not serve all slots
        needs_permissions=rebalance and not request.dry_run,
        acceptance=request.acceptance,
    )
    hooks = Rebalance if rebalance else UpHooks
    if dry_run:
        return await up.dry_run(up_request, hooks)
    return await up.up(up_request, hooks)


async def current_views(request: RollRequest) -> Views:
    """Return the views of all nodes. Raises NodeFailed if one does not answer."""
    look = await look_at(request.fleet, request.topology.names)
    return look.all_views
