"""An overview of `roll`, which restarts the nodes of a live cluster one at a time.

    look       the cluster must be Ready, and no other run may be active
    save       rescue any keys that a node has outside the slots that it serves; a restart would delete them
    step       either fail over to a replica, once that replica has its keys on disk, or restart a node with
               the user's command; a former primary redirects its clients for a while before it restarts
    wait       until the server is a new process and has loaded its data, the cluster is Ready again, and the
               node's AOF is complete
    compare    the node's users and settings with those from before its restart

After each step, `roll` polls the nodes again, and stops if anything seems wrong. `roll/restart_order` chooses
the next step. `roll` calls `up` to wait for Ready, and to move the slots off a primary that has no replica.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from clusterboot import errors
from clusterboot.base.command_lines import REBALANCE, UP
from clusterboot.base.deadline import Deadline
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.base.wording import count_of, inflect, join_few
from clusterboot.core.control.act import Actor
from clusterboot.core.control.boost import Helper
from clusterboot.core.control.grace import on_early_exit
from clusterboot.core.control.lock import Lock, cluster_lock, find_other_run
from clusterboot.core.control.on_disk import Saver
from clusterboot.core.control.write_disks import persist, read_persistence, wait_for_aof
from clusterboot.core.diagnosis.verdict import Verdict
from clusterboot.core.keys.unserved_keys import count_unserved_keys, unserved_warnings
from clusterboot.core.nodes.data_files import REWRITE_AOF
from clusterboot.core.nodes.replication_history import started_without_aof
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.observe.look import look_at, restarted_since
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.core.results import RecordAddedKeys, RollResult, SaveValue, UpResult
from clusterboot.core.up import up
from clusterboot.core.up.run import NoRebalance
from clusterboot.errors import Exit, Kind, NodeFailed, Problem, Refused, raise_problems
from clusterboot.events import Event, MoveProgress, Note, Phase, Reporter, Warned, Warnings
from clusterboot.resize.handover import check_users
from clusterboot.resize.rebalance.rebalance import Rebalance
from clusterboot.resize.rebalance.role_changes import fail_over, wait_for_resync
from clusterboot.resize.redirects import Usage, read_usage, wait_until_unused
from clusterboot.resize.roll import restart_order
from clusterboot.resize.roll.restart_log import RestartLog
from clusterboot.resize.roll.restart_order import upgrade_note
from clusterboot.resize.roll.restarted_node import failed_command_problem, restart_problems, wait_until_back
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import Asker, now
from clusterboot.wire.permissions import missing_permissions

# Max seconds for the look that only checks whether another run is active.
_QUICK_LOOK_SECONDS = 2.0
# A former primary restarts once it has redirected no client for this many seconds.
_QUIET_SECONDS = 5.0
# If clients keep coming, the former primary restarts anyway after this many seconds.
_MAX_REDIRECT_SECONDS = 10.0


@dataclass(frozen=True)
class RollRequest:
    """The input for a run of `roll`.

    `restart` runs the user's command for a node and returns the exit status. `restart` also takes file
    descriptors, which stay open as long as the command runs, even if this run is killed.

    `seconds` is how long any wait may last without progress. Nodes that started after `since` count as done.
    `time` returns the current time. Both `since` and `time` use Unix timestamps. If `nodes` is not empty,
    only those nodes restart.

    `helper` is a separate process that reverts settings if this process is killed while slots are moving.
    `save_value` and `record_added` are as for `up`. `lock` is set once this run has the cluster lock.
    """

    topology: Topology
    fleet: Asker
    report: Reporter
    restart: Callable[[Node, Sequence[int]], Awaitable[int]]
    seconds: float
    time: Callable[[], float]
    since: float | None = None
    nodes: tuple[str, ...] = ()
    dry_run: bool = False
    helper: Helper | None = None
    save_value: SaveValue | None = None
    record_added: RecordAddedKeys | None = None
    lock: Lock | None = None


async def roll(request: RollRequest) -> RollResult:
    """Restart all nodes that are not done yet, and return what was done.

    Raises Refused before the first step if the cluster is not Ready, or if it cannot spare one of the nodes
    during that node's restart. If anything seems wrong later, raises NodeFailed or OutOfTime before touching
    another node. The error's `partial_result` holds the completed steps.
    """
    result = RollResult(request.topology, steps=(), left=(), nodes=(), dry_run=request.dry_run)
    start = now()
    log = RestartLog(request.fleet, request.report)

    def finish(so_far: RollResult) -> RollResult:
        warnings = _distinct([*log.warnings, *so_far.warnings])
        return so_far._replace(seconds=now() - start, changes=tuple(log.changes), warnings=warnings)

    def record(step: Restart | Failover) -> None:
        nonlocal result
        result = result._replace(steps=(*result.steps, step))

    def add_outcome(error: errors.ClusterbootError) -> None:
        so_far = result
        if isinstance(error.partial_result, UpResult):
            so_far = _with_up_result(result, error.partial_result)
        error.partial_result = finish(so_far)

    with on_early_exit(add_outcome):
        up_result = await _first_look(request, log)
        # Remember which nodes are barred from elections, because a restart drops a bar set at runtime.
        topology = request.topology._replace(barred=up_result.topology.barred)
        request = replace(request, topology=topology)
        result = _with_up_result(result, up_result)
        views = await _current_views(request)
        finished = restart_order.restarted_nodes(
            views, since=request.since, now=request.time(), named=request.nodes
        )
        names = request.topology.names
        not_selected = {name for name in names if name not in request.nodes} if request.nodes else set()
        skipped = finished | not_selected  # this stays fixed, while `finished` grows with each restart
        left_alone = tuple(name for name in names if name in skipped)
        result = result._replace(left=left_alone)
        steps = restart_order.plan_restarts(request.topology, views, skipped)
        owners = [view.name for view in views.primaries if view.me.slots]
        usage = await read_usage(request.fleet, owners)
        await _check_steps(request, steps, views, log)
        # Even a real run only checks here that the keys can be saved. It saves them below, under the lock.
        result = await _save_unserved(request, result, views, dry_run=True)
        if request.dry_run:
            _report_forecast(request, steps, views, log)
            return finish(result._replace(steps=steps))
        warn = Warnings(request.report).add
        async with cluster_lock(request.fleet, views, warn) as lock:
            request = replace(request, lock=lock)
            # Wait for Ready again. Since the first look, another run may have made changes and been killed.
            up_result = await _wait_until_ready(request)
            result = _with_up_result(result, up_result)
            views = await _current_views(request)
            result = await _save_unserved(request, result, views)
            while True:
                views = await _current_views(request)
                steps = restart_order.plan_restarts(request.topology, views, skipped | finished)
                if not steps:
                    break
                step = steps[0]
                request.report(Phase("roll", restart_order.describe_step(step)))
                if isinstance(step, Failover):
                    usage = await _fail_over(request, step, views, log, usage)
                    record(step)
                else:
                    restart_request, views = await _drain(request, step, views, usage)
                    up_result = await _run_restart(restart_request, step, views, finished, log, record)
                    result = _with_up_result(result, up_result)
                    finished |= {step.node}
                await log.check_losses(names)
            if any(isinstance(step, Restart) and step.emptied for step in result.steps):
                up_result = await _move_slots_back(request, views)
                result = _with_up_result(result, up_result)
    return finish(result)


async def _first_look(request: RollRequest, log: RestartLog) -> UpResult:
    request.report(Phase("look", count_of(len(request.topology.nodes), "node")))
    await _refuse_other_run(request)
    up_result = await _wait_until_ready(request)
    log.warnings.add(problem for problem in up_result.warnings if problem.kind is Kind.NOT_PERMITTED)
    return up_result


async def _move_slots_back(request: RollRequest, views: Views) -> UpResult:
    request.report(Phase("move", "move slots back to match the topology"))
    # With `name=None`, no primary is emptied, and the slots are as in the topology file.
    topology = restart_order.with_emptied_primary(request.topology, views, name=None)
    return await _up(request, topology, rebalance=True)


def _report_forecast(
    request: RollRequest, steps: Sequence[Restart | Failover], views: Views, log: RestartLog
) -> None:
    notes = (upgrade_note(views[step.node]) for step in steps if isinstance(step, Restart))
    for note in notes:
        if note:
            request.report(Note(note))
            break  # once is enough
    log.warnings.add(restart_order.barred_warnings(steps, views))


def _with_up_result(result: RollResult, up_result: UpResult) -> RollResult:
    """Return the result with the nodes and warnings from `up`, keeping earlier warnings about keys."""
    lasting = [problem for problem in result.warnings if problem.kind is Kind.KEYS_AT_RISK]
    # Drop the warnings about failovers, because `roll` caused the failovers itself.
    warnings = [problem for problem in up_result.warnings if problem.kind is not Kind.FAILOVER]
    # Drop the warnings about redundancy that was given up. A primary that `roll` empties gets its slots back.
    warnings = [problem for problem in warnings if problem not in up_result.given_up]
    # The reasons why the cluster is not Ready become mere warnings, which do not affect the exit status.
    warnings += [reason._replace(exit=Exit.DONE) for reason in up_result.verdict.reasons]
    return result._replace(nodes=up_result.nodes, warnings=_distinct(lasting + warnings))


def _distinct(problems: Sequence[Problem]) -> tuple[Problem, ...]:
    """Return the problems in their order, without duplicates."""
    return tuple(dict.fromkeys(problems))


async def _save_unserved(
    request: RollRequest, result: RollResult, views: Views, *, dry_run: bool = False
) -> RollResult:
    """Save any keys that a node has outside the slots that it serves. Newer servers drop them at startup.

    The keys move to their slot's owner, or to a file. No slot that is being served changes its owner. Raises
    NodeFailed if a node does not report whether it has such keys, and Refused if some keys were not saved.
    """
    unserved = await count_unserved_keys(request.fleet, views.values())
    if not unserved:
        return result
    topology = restart_order.with_current_slots(request.topology, views)
    up_result = await _up(request, topology, rebalance=True, dry_run=dry_run)
    if not dry_run:
        views_after = await _current_views(request)
        still_unserved = await count_unserved_keys(request.fleet, views_after.values())
        warnings = unserved_warnings(views_after, still_unserved)
        raise_problems(problem._replace(exit=Exit.REFUSED) for problem in warnings)
    return _with_up_result(result, up_result)


def _can_roll(verdict: Verdict) -> bool:
    """Return whether the cluster is Ready, apart from nodes whose memory is full.

    Restarting such a node does no harm, and the restart may be meant to give it more memory.
    """
    if verdict.ready:
        return True
    kinds = {reason.kind for reason in verdict.reasons}
    return kinds == {Kind.MEMORY_FULL}


async def _check_steps(
    request: RollRequest, steps: Sequence[Restart | Failover], views: Views, log: RestartLog
) -> None:
    """Raise an error if anything forbids `steps`. Changes nothing."""
    # If CONFIG is denied, min-replicas-to-write is unknown. But INFO reports the number of good replicas only
    # if that setting is in use. So if INFO has that number, assume that all the good replicas are required.
    needed = {}
    for name, view in views.items():
        if "min-replicas-to-write" in view.config:
            needed[name] = to_int(view.config["min-replicas-to-write"])
        else:
            needed[name] = to_int(view.info.get("min_slaves_good_slaves", ""))
    problems = list(restart_order.restart_refusals(steps, views, needed, request.topology.nodes))
    failovers = ((step.node, ("CLUSTER", "FAILOVER")) for step in steps if isinstance(step, Failover))
    # INFO is needed to tell a restarted process from the old one.
    infos = ((name, ("INFO",)) for name in views)
    problems += await missing_permissions(request.fleet, failovers, infos)
    raise_problems(problems)
    # If a replica restarts before it takes over, do not check its users yet. The restart may change them.
    restarting = {step.node for step in steps if isinstance(step, Restart)}
    checkable_steps = [step for step in steps if step.node not in restarting]
    await check_users(request.fleet, request.topology, views, checkable_steps, log.warnings.add, acted=False)
    emptied = [step.node for step in steps if isinstance(step, Restart) and step.emptied]
    if emptied:
        # A dry run of emptying the first such primary raises any refusal now, before the first restart.
        topology = restart_order.with_emptied_primary(request.topology, views, emptied[0])
        await _up(request, topology, rebalance=True, dry_run=True)


async def _fail_over(
    request: RollRequest, step: Failover, views: Views, log: RestartLog, usage: Usage
) -> Usage:
    """Fail over, and return `usage` with an entry for the former primary."""
    saver = Saver(request.fleet, request.report, log.warnings.add)
    disks = await saver.read_disks([views[step.node]])
    if disks:
        await saver.save(disks, views)
    if step.peer not in usage:  # it has become a primary since the run began
        new_usage = await read_usage(request.fleet, [step.peer])
        usage = {**usage, **new_usage}
    await check_users(request.fleet, request.topology, views, [step], log.warnings.add, acted=True)
    log.warnings.add(restart_order.barred_warnings([step], views))

    def report_waiting(why: str) -> None:
        request.report(Note(why))

    silent_actor = Actor(request.fleet, report=lambda event: None)
    await fail_over(request.fleet, silent_actor, step, views, report_waiting=report_waiting)
    return usage


async def _drain(
    request: RollRequest, step: Restart, views: Views, usage: Usage
) -> tuple[RollRequest, Views]:
    """Move slots and clients off a node, and return the request and the views for its restart.

    `usage` has an entry for each node that clients may still treat as a primary.
    """
    # Wait until every node in the shard has a complete AOF. The other nodes hold the shard's keys during the
    # restart. The restarting node would refuse to shut down while it writes its AOF after a full sync.
    shard = views.shard_of(views[step.node])
    await _wait_for_aofs(request, views.only(shard))
    if step.emptied:
        # Read the usage again. The node may have imported slots since the last reading, and that would look
        # like use by clients.
        usage = await read_usage(request.fleet, [step.node])
        # Put this topology in the request, so that it also applies after the restart. With the topology from
        # the file, `up` would turn the empty node into a replica if the file calls for fewer primaries.
        topology = restart_order.with_emptied_primary(request.topology, views, step.node)
        request = replace(request, topology=topology)
        await _up(request, topology, rebalance=True)
    if step.node not in usage:  # no client treats the node as a primary, so there is nobody to wait for
        return request, views
    had_clients = await wait_until_unused(
        request.fleet,
        [step.node],
        quiet_seconds=_QUIET_SECONDS,
        max_seconds=_MAX_REDIRECT_SECONDS,
        earlier=usage,
        report=request.report,
    )
    if had_clients:
        # Check the cluster again. If the new primary has failed during the wait, the node that is about to
        # restart may have the last copy of the shard's keys.
        await _up(request, request.topology)
        views = await _current_views(request)
    return request, views


async def _run_restart(
    request: RollRequest,
    step: Restart,
    views: Views,
    finished: Collection[str],
    log: RestartLog,
    record: Callable[[Restart], None],
) -> UpResult:
    """Restart a node, wait until the cluster is Ready again, and return the cluster's state.

    `record` is called with `step` as soon as the node is back. The node must come back with its old ID, and
    with the same version as the nodes in `finished`. `views` are from before the restart.
    """
    before = views[step.node]
    setup_before = await log.before(before)
    await _restart(request, before)
    record(step)
    look = await look_at(request.fleet, [step.node])
    restarted = look.all_views[step.node]
    finished_views = [views[other] for other in finished]
    concern = next(restart_problems(before, restarted, finished_views), None)
    if concern:
        raise NodeFailed(concern)
    await log.after(setup_before, restarted)
    await wait_for_resync(request.fleet, before, views, request.helper)
    up_result = await _up(request, request.topology)
    views_after = await _current_views(request)
    others = restarted_since(views, views_after).keys() - {step.node}
    if others:
        message = f"{join_few(sorted(others))} {inflect('was', others)} restarted along with {step.node}."
        hint = "if the command restarts more than one server, include {port} in it. "
        hint += "Otherwise check the server logs for a crash"
        raise NodeFailed.of("restarted-too", message, node=step.node, hint=hint)
    await _wait_for_aofs(request, views_after.only([step.node]))
    if started_without_aof(restarted) and not restarted.me.is_replica:
        # Rewrite the node's new AOF now, because a primary gets no full sync that would do so. Without a
        # rewrite, the node would seem to have lost its keys as soon as it owns slots.
        disk = await read_persistence(request.fleet, restarted)
        warnings = await persist(request.fleet, disk, [REWRITE_AOF])
        log.warnings.add(warnings)
    return up_result


async def _wait_for_aofs(request: RollRequest, views: Views) -> None:
    for view in views.values():
        await wait_for_aof(request.fleet, view, request.report)


async def _refuse_other_run(request: RollRequest) -> None:
    """Raise Refused if another run is active.

    This check comes first. Otherwise the other run's open slots, or a node that it has stopped, would be
    reported as the problem.
    """
    look = await look_at(request.fleet, request.topology.names, until=now() + _QUICK_LOOK_SECONDS)
    # Ignore a node that fails here. The next look reports the node, and a real run must still take the lock.
    with suppress(NodeFailed):
        other_run = await find_other_run(request.fleet, look.views)
        if other_run:
            raise Refused(other_run)


async def _wait_until_ready(request: RollRequest) -> UpResult:
    """Wait until the cluster is Ready, which it may not be if an earlier run was killed.

    Raises Refused if the cluster does not match the topology. In that case, the user has to run `up` first.
    """
    preview = await _up(request, request.topology, dry_run=True)
    needs_rebalance = any(problem.kind is Kind.NEEDS_REBALANCE for problem in preview.warnings)
    if preview.plan.steps or needs_rebalance:
        message = "the cluster does not match the topology, so no node will be restarted until it does."
        command = REBALANCE if needs_rebalance else UP
        hint = f"run '{command}' first"
        raise Refused.of("not-as-written", message, hint=hint)
    if request.dry_run:
        if not _can_roll(preview.verdict):
            raise errors.error_from(preview.verdict.reasons)
        return preview
    # Even without any steps, `had_work` is true if a killed run has left settings lowered.
    if preview.had_work or not _can_roll(preview.verdict):
        return await _up(request, request.topology)
    return preview


async def _up(
    request: RollRequest, topology: Topology, *, rebalance: bool = False, dry_run: bool = False
) -> UpResult:
    """Run `up`, which waits for unreachable nodes until the cluster is Ready."""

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
        boost=False,
        helper=request.helper,
        save_value=request.save_value,
        record_added=request.record_added,
        lock=request.lock,
        served=ALL_SLOTS,  # the first look refuses a cluster that does not serve all slots
    )
    stages = Rebalance if rebalance else NoRebalance
    if dry_run:
        return await up.dry_run(up_request, stages)
    return await up.up(up_request, stages)


async def _current_views(request: RollRequest) -> Views:
    look = await look_at(request.fleet, request.topology.names)
    return look.all_views


async def _restart(request: RollRequest, before: View) -> None:
    """Restart a node, unless it owns slots, and wait until it is back."""
    name = before.name
    if request.lock is not None:
        await request.lock.renew()
    look = await look_at(request.fleet, [name])
    if look.all_views[name].me.slots:
        message = f"{name} was not restarted because it owns slots again after a failover."
        raise Refused.of("serves-again", message, node=name, hint="find out why its primary failed")
    [node] = (node for node in request.topology.nodes if node.name == name)
    # The command keeps running if this run is killed. So pass on the lock's connections, which then stay open
    # until the command ends. That way, no other run can give the node slots while it restarts.
    descriptors = request.lock.descriptors() if request.lock is not None else ()
    status = await request.restart(node, descriptors)
    if status:
        raise NodeFailed(await failed_command_problem(request.fleet, before, status))
    await wait_until_back(request.fleet, before, request.seconds, request.report)
