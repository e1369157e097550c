"""Runs `up` on an opened topology: starts the helper process, connects, and calls `core/up/up`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, NamedTuple

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.nodes.timeouts import tls_forming_seconds
from clusterboot.core.up.request import StopCommand, UpRequest
from clusterboot.errors import ClusterbootError, Problem, error_from, usage_error
from clusterboot.runner.access import Access, TimeLimits, open_fleet

if TYPE_CHECKING:
    from clusterboot.core.control.helper_client import HelperClient
    from clusterboot.core.results import RecordAddedKeys, SaveValue, UpResult
    from clusterboot.disk.log import LogFile
    from clusterboot.events import Reporter
    from clusterboot.topology import Topology
    from clusterboot.wire.client import Fleet
    from clusterboot.wire.traffic import OnExchange

OpenReporter = Callable[[], AbstractContextManager["Reporter"]]


class UpJob(NamedTuple):
    """What is known about a run before it connects. For `wait` and the later fields, see `UpRequest`."""

    access: Access
    rebalance: bool
    dry_run: bool
    wait: float
    warnings: tuple[Problem, ...]
    save_value: SaveValue | None = None
    record_added: RecordAddedKeys | None = None
    mesh_only: bool = False
    boost: bool = True
    local: bool = False
    take_over: tuple[str, ...] = ()
    stop: StopCommand | None = None
    accepted_codes: frozenset[str] = frozenset()


def check_rebalance(topology: Topology) -> None:
    """Raise UsageError if the topology has no slots for a rebalance to move."""
    if topology.slots == "none":
        message = "--rebalance moves slots, but this topology has 'slots: none'."
        raise usage_error(message, "omit --rebalance, or remove 'slots: none' from the topology")


def new_job(access: Access, limits: TimeLimits, *, rebalance: bool, dry_run: bool) -> UpJob:
    """Return a job with default options.

    If `limits` has no timeout, a rebalance may run for as long as it makes progress, and many nodes with TLS
    get more time.
    """
    if limits.timeout is None and access.topology.tls:
        tls_seconds = tls_forming_seconds(len(access.topology.nodes)) + limits.wait
        access.deadline.seconds = max(access.deadline.seconds, tls_seconds)
    job = UpJob(access, rebalance=rebalance, dry_run=dry_run, wait=limits.wait, warnings=access.warnings)
    if not rebalance:
        return job
    from clusterboot.disk.added_keys import record_added_keys
    from clusterboot.disk.kept_values import KeptValues

    if limits.timeout is None:
        access.deadline.bounded = False
    kept_values = KeptValues()
    return job._replace(
        warnings=job.warnings + kept_values.old_file_warnings(),
        save_value=kept_values.save,
        record_added=record_added_keys,
    )


def _silent_reporter() -> AbstractContextManager[Reporter]:
    return nullcontext(lambda event: None)


async def run_up(
    job: UpJob,
    open_reporter: OpenReporter = _silent_reporter,
    *,
    on_exchange: OnExchange | None = None,
    log: LogFile | None = None,
) -> UpResult:
    """Connect, and run the job. The helper process writes to `log`. Raises if the cluster is not Ready."""
    access = job.access
    deadline = access.deadline
    # The helper process reverts node settings if this run dies or hangs. A run without an overall time limit
    # sends heartbeats to the helper, to show that the run is still working.
    helper = access.helper(deadline.seconds, log, heartbeats=not deadline.bounded)
    if not job.dry_run:
        helper.launch()
    try:
        seconds = deadline.remaining() if deadline.bounded else None
        async with open_fleet(access, seconds, on_exchange=on_exchange) as fleet:
            result = await _run_connected(job, fleet, helper, open_reporter)
    except ClusterbootError as error:
        error.problems = access.with_heal_advice(error.problems)
        raise
    finally:
        # Stop the helper if the run never needed it, for example because the cluster was already Ready.
        helper.kill_if_unused()
    if job.dry_run or result.verdict.ready:
        return result
    # `up` returns without a Ready cluster only if a node's memory is full.
    not_ready_error = error_from(result.verdict.reasons)
    not_ready_error.partial_result = result
    raise not_ready_error


async def _run_connected(
    job: UpJob, fleet: Fleet, helper: HelperClient, open_reporter: OpenReporter
) -> UpResult:
    from clusterboot.disk import records
    from clusterboot.wire.ask import FIRST_QUERIES

    await fleet.prefetch(*FIRST_QUERIES)
    # These imports take as long as all earlier ones together, so do them while the nodes answer.
    from clusterboot.core.up import up as operation
    from clusterboot.core.up.final_result import set_marks
    from clusterboot.core.up.run import UpHooks

    hooks = UpHooks
    if job.rebalance:
        from clusterboot.resize.rebalance.rebalance import Rebalance

        hooks = Rebalance
    topology = job.access.topology
    with open_reporter() as report:
        # Earlier versions of clusterboot recorded the original values of lowered settings on disk. Store
        # these values on the nodes instead, as marks (see `nodes/borrowed`).
        recorded = records.lowered_settings(topology)
        if recorded and not job.dry_run:
            marked = await set_marks(fleet, recorded)
            records.forget_lowered_settings(topology, marked)
            recorded = {}  # `up` relies on the marks alone; a record that was kept is for the next run
        request = UpRequest(
            topology=topology,
            fleet=fleet,
            report=report,
            deadline=job.access.deadline,
            helper=helper,
            wait=job.wait,
            waits_out_refusals=True,
            mesh_only=job.mesh_only,
            boost=job.boost,
            local=job.local,
            take_over=job.take_over,
            warnings=job.warnings,
            save_value=job.save_value,
            record_added=job.record_added,
            recorded_settings=recorded,
            stop=job.stop,
            acceptance=Acceptance(job.accepted_codes, report),
        )
        if job.dry_run:
            return await operation.dry_run(request, hooks)
        return await operation.up(request, hooks)
