"""An overview of `roll`, which restarts the nodes of a live cluster one at a time.

    look       the cluster must be Ready, and no other run may be active
    save       keys that a node holds in slots that it does not serve, because a restart would delete them
    step       fail over, or restart a node with the user's command
    wait       until the server is a new process and has loaded its data, and the cluster is Ready again

After each step, `roll` polls the nodes again, and stops if anything seems wrong. `plan/restart_order` chooses
the next step. `roll` calls `up` to wait for Ready, and to move the slots off a primary that has no replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from clusterboot import errors
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import REBALANCE, UP
from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import count_of, inflect, join_few
from clusterboot.control.act import Actor
from clusterboot.control.boost import Helper
from clusterboot.control.grace import on_early_exit
from clusterboot.control.lock import Lock, cluster_lock, find_other_run
from clusterboot.diagnosis.verdict import Verdict
from clusterboot.errors import Exit, Kind, NodeFailed, Problem, Refused, node_problem, raise_problems
from clusterboot.events import Event, MoveProgress, Note, Phase, Reporter, Warned, Warnings
from clusterboot.keys.unserved_keys import count_unserved_keys, unserved_warnings
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, Views, to_int
from clusterboot.observe.look import look_at, restarted_since
from clusterboot.operations import up
from clusterboot.plan import restart_order
from clusterboot.plan.restart_order import Restart, upgrade_note
from clusterboot.plan.steps import Failover
from clusterboot.rebalance.role_changes import fail_over, wait_for_resync
from clusterboot.results import RecordAddedKeys, RollResult, SaveValue, UpResult
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import INFO_PERSISTENCE, Asker, now
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import loading_problem

_POLL_SECONDS = 0.1
_QUICK_LOOK_SECONDS = 2.0
# Starting the server is safe, because it owns no slots and so no replica syncs from it.
_START_STEP = "start it with its data (if it exits, see its log and 'clusterboot explain restart-failed')"
_SERVER_STEPS = {
    Cause.NOT_LISTENING: f"{_START_STEP}, and make sure that your command starts the server again",
    # The other nodes still log in to this node with the old password, and `roll` needs every node to work.
    Cause.WRONG_LOGIN: "start it again with the other nodes' password, which a restart must not change",
}


@dataclass(frozen=True)
class RollRequest:
    """The input for a run of `roll`.

    `restart` runs the user's command for a node and returns its exit status. The file descriptors passed to
    it stay open as long as the command runs, even if this run is killed.

    `seconds` is how long any wait may last without progress. Nodes that started after `since` count as done.
    `time` returns the current time. Both use Unix timestamps. If `nodes` is not empty, only those restart.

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

    Raises Refused before the first step unless the cluster is Ready and can do without each node in turn. If
    anything seems wrong later, raises NodeFailed or OutOfTime before touching another node. The error's
    `partial_result` holds the completed steps.
    """
    result = RollResult(request.topology, (), (), (), dry_run=request.dry_run)
    start = now()

    def add_outcome(error: errors.ClusterbootError) -> None:
        unfinished = error.partial_result
        so_far = _with_up_result(result, unfinished) if isinstance(unfinished, UpResult) else result
        error.partial_result = so_far._replace(seconds=now() - start)

    with on_early_exit(add_outcome):
        request.report(Phase("look", count_of(len(request.topology.nodes), "node")))
        await _refuse_other_run(request)
        result = _with_up_result(result, await _wait_until_ready(request))
        views = await _current_views(request)
        finished = restart_order.restarted_nodes(views, request.since, request.time(), request.nodes)
        names = request.topology.names
        skipped = finished | {*names}.difference(request.nodes or names)
        result = result._replace(left=tuple(name for name in names if name in skipped))
        steps = restart_order.plan_restarts(request.topology, views, skipped)
        await _check_steps(request, steps, views)
        result = await _save_unserved(request, result, views, dry_run=True)
        if request.dry_run:
            restarted = (views[step.node] for step in steps if isinstance(step, Restart))
            if needed := next(filter(None, map(upgrade_note, restarted)), None):
                request.report(Note(needed))
            return result._replace(steps=steps, seconds=now() - start)
        async with cluster_lock(request.fleet, views, Warnings(request.report).add) as lock:
            request = replace(request, lock=lock)
            # Another run may have made changes since the first look, and may have been killed.
            result = _with_up_result(result, await _wait_until_ready(request))
            result = await _save_unserved(request, result, await _current_views(request))
            views = await _current_views(request)
            while steps := restart_order.plan_restarts(request.topology, views, skipped | finished):
                step = steps[0]
                request.report(Phase("roll", restart_order.describe_step(step)))
                if (up_result := await _run_step(request, step, views, finished)) is not None:
                    result, finished = _with_up_result(result, up_result), finished | {step.node}
                result = result._replace(steps=(*result.steps, step))
                views = await _current_views(request)
            if any(isinstance(step, Restart) and step.emptied for step in result.steps):
                request.report(Phase("move", "move slots back to match the topology"))
                topology = restart_order.with_emptied_primary(request.topology, views, None)
                result = _with_up_result(result, await _up(request, topology, rebalance=True))
    return result._replace(seconds=now() - start)


def _with_up_result(result: RollResult, up_result: UpResult) -> RollResult:
    """Return the result with the nodes and warnings from `up`, keeping earlier warnings about keys."""
    lasting = [problem for problem in result.warnings if problem.kind is Kind.KEYS_AT_RISK]
    # `roll` caused the failovers itself.
    warnings = [problem for problem in up_result.warnings if problem.kind is not Kind.FAILOVER]
    # A primary that `roll` empties gets its slots back.
    warnings = [problem for problem in warnings if problem not in up_result.given_up]
    warnings += [reason._replace(exit=Exit.DONE) for reason in up_result.verdict.reasons]
    return result._replace(nodes=up_result.nodes, warnings=tuple(dict.fromkeys((*lasting, *warnings))))


async def _save_unserved(
    request: RollRequest, result: RollResult, views: Views, *, dry_run: bool = False
) -> RollResult:
    """Save any keys that a node holds in slots it does not serve, because newer servers drop them at startup.

    The keys move to their slot's owner, or to a file. No served slot moves. Raises NodeFailed if a node does
    not report whether it has such keys, and Refused if some of them could not be saved.
    """
    if not await count_unserved_keys(request.fleet, views.values()):
        return result
    topology = restart_order.with_current_slots(request.topology, views)
    up_result = await _up(request, topology, rebalance=True, dry_run=dry_run)
    if not dry_run:
        views = await _current_views(request)
        unserved = await count_unserved_keys(request.fleet, views.values())
        raise_problems(problem._replace(exit=Exit.REFUSED) for problem in unserved_warnings(views, unserved))
    return _with_up_result(result, up_result)


def _can_roll(verdict: Verdict) -> bool:
    """Return whether the cluster is Ready, apart from nodes whose memory is full.

    Restarting such a node does no harm, and the restart may be meant to give it more memory.
    """
    return verdict.ready or {reason.kind for reason in verdict.reasons} == {Kind.MEMORY_FULL}


async def _check_steps(request: RollRequest, steps: Sequence[Restart | Failover], views: Views) -> None:
    """Raise an error if anything forbids `steps`. Changes nothing."""
    # If CONFIG is denied, min-replicas-to-write is unknown. INFO reports the number of good replicas only if
    # that setting is in use, so assume that all of those replicas are required.
    needed = {
        name: to_int(view.config.get("min-replicas-to-write", view.info.get("min_slaves_good_slaves", "")))
        for name, view in views.items()
    }
    problems = list(restart_order.restart_refusals(steps, views, needed, request.topology.nodes))
    failovers = ((step.node, ("CLUSTER", "FAILOVER")) for step in steps if isinstance(step, Failover))
    # INFO is needed to tell a restarted process from the old one.
    problems += await missing_permissions(request.fleet, failovers, ((name, ("INFO",)) for name in views))
    raise_problems(problems)
    if first := next((step for step in steps if isinstance(step, Restart) and step.emptied), None):
        topology = restart_order.with_emptied_primary(request.topology, views, first.node)
        await _up(request, topology, rebalance=True, dry_run=True)


async def _run_step(
    request: RollRequest, step: Restart | Failover, views: Views, finished: Collection[str]
) -> UpResult | None:
    """Perform one step. Returns the cluster's state after a restart, and None after a failover."""
    if isinstance(step, Failover):
        actor = Actor(request.fleet, lambda event: None)
        await fail_over(request.fleet, actor, step, views, lambda why: request.report(Note(why)))
        return None
    topology = request.topology
    if step.emptied:
        # This topology is also used after the restart. If the file calls for fewer primaries, `up` with the
        # file's topology would turn the empty node into a replica.
        topology = restart_order.with_emptied_primary(topology, views, step.node)
        await _up(request, topology, rebalance=True)
    await _restart(request, step.node, views, finished)
    await wait_for_resync(request.fleet, views[step.node], views)
    up_result = await _up(request, topology)
    if others := restarted_since(views, await _current_views(request)).keys() - {step.node}:
        message = f"{join_few(sorted(others))} {inflect('was', others)} restarted along with {step.node}."
        hint = "make the command restart only one server by including {port} in it"
        raise NodeFailed.of("restarted-too", message, node=step.node, hint=hint)
    return up_result


async def _refuse_other_run(request: RollRequest) -> None:
    """Name another active run before its open slots or its stopped node are reported as the problem."""
    look = await look_at(request.fleet, request.topology.names, until=now() + _QUICK_LOOK_SECONDS)
    with suppress(NodeFailed):  # the next look reports the node, and a real run still has to take the lock
        if other_run := await find_other_run(request.fleet, look.views):
            raise Refused(other_run)


async def _wait_until_ready(request: RollRequest) -> UpResult:
    """Wait until the cluster is Ready, which it may not be if an earlier run was killed.

    Raises Refused if the cluster does not match the topology, so that `up` has to run first.
    """
    preview = await _up(request, request.topology, dry_run=True)
    moving = any(problem.kind is Kind.NEEDS_REBALANCE for problem in preview.warnings)
    if preview.plan.steps or moving:
        message = "the cluster does not match the topology, so no node will be restarted until it does."
        hint = f"run '{REBALANCE if moving else UP}' first"
        raise Refused.of("not-as-written", message, hint=hint)
    if request.dry_run:
        if not _can_roll(preview.verdict):
            raise errors.error_from(preview.verdict.reasons)
        return preview
    # `had_work` includes settings that a killed run has left lowered.
    needs_up = preview.had_work or not _can_roll(preview.verdict)
    return await _up(request, request.topology) if needs_up else preview


async def _up(
    request: RollRequest, topology: Topology, *, rebalance: bool = False, dry_run: bool = False
) -> UpResult:
    """Run `up`, which waits for unreachable nodes until the cluster is Ready."""

    def report(event: Event) -> None:
        warned = isinstance(event, Warned) and event.problem.kind is Kind.KEYS_AT_RISK
        if warned or isinstance(event, Note | MoveProgress):
            request.report(event)

    up_request = up.UpRequest(
        topology,
        request.fleet,
        report,
        Deadline(request.seconds, bounded=False),
        wait=0.0 if request.dry_run else request.seconds,
        boost=False,
        helper=request.helper,
        rebalance=rebalance,
        save_value=request.save_value,
        record_added=request.record_added,
        lock=request.lock,
    )
    return await (up.dry_run if dry_run else up.up)(up_request)


async def _current_views(request: RollRequest) -> Views:
    return (await look_at(request.fleet, request.topology.names)).all_views


async def _restart(request: RollRequest, name: str, views: Views, finished: Iterable[str]) -> None:
    """Restart a node and wait for it. It must return with its old ID, and the same version as `finished`."""
    before = views[name]
    if request.lock is not None:
        await request.lock.renew()
    if (await look_at(request.fleet, [name])).all_views[name].me.slots:
        message = f"{name} was not restarted because it owns slots again after a failover."
        raise Refused.of("serves-again", message, node=name, hint="find out why its primary failed")
    [node] = (node for node in request.topology.nodes if node.name == name)
    # The command keeps running if this run is killed. It keeps the lock's connections open, so that no other
    # run can give the node slots while it restarts.
    if status := await request.restart(node, request.lock.descriptors() if request.lock is not None else ()):
        raise NodeFailed(await _failed_command_problem(request.fleet, before, status))
    await _wait_until_back(request, before)
    after = (await look_at(request.fleet, [name])).all_views[name]
    if concern := next(_restart_problems(before, after, [views[other] for other in finished]), None):
        raise NodeFailed(concern)


async def _failed_command_problem(fleet: Asker, before: View, status: int) -> Problem:
    """Return the problem for a command that failed, with the state in which it left the server."""
    away = await _why_not_back(fleet, before)
    if away and away[0].cause is Cause.HUNG_UP:  # that may have been the connection to the old process
        away = await _why_not_back(fleet, before)
    step, hint = None, "fix the command (see its output), and finish its work on this node by hand"
    if away is None or away[0].cause is Cause.LOADING:
        state = "but the node has restarted"
    elif away[0].kind is Kind.NOT_RESTARTED:
        state, hint = "and the node has not restarted", "fix the command (see its output)"
    elif away[0].cause in Cause.MAYBE_DEAD:
        state = "and the node " + ("is down" if away[0].cause is Cause.NOT_LISTENING else "does not answer")
        step = _START_STEP
    else:
        state, step = f"and {away[0].message.removesuffix('.')}", away[0].advice
    message = f"the command for {before.name} failed with exit status {status}, {state}."
    return node_problem("restart-failed", message, before.name, hint=hint, server_steps=step)


def _restart_problems(before: View, after: View, finished: Iterable[View]) -> Iterator[Problem]:
    """Yield the reasons not to restart any more nodes, now that this one is back."""
    name = before.name
    if after.id != before.id:
        message = f"{name} lost its cluster-config-file and came back as a new node with a new ID."
        hint = f"add 'retire: [\"{before.id}\"]' to the topology and run '{REBALANCE}'; "
        hint += "make sure that every node's data directory survives a restart"
        yield node_problem("restarted-empty", message, name, hint=hint)
    if after.me.slots:
        message = f"{name} owned slots while it restarted, so any keys that it had not saved are lost."
        hint = "before you continue, find out what else is moving slots or starting failovers"
        yield node_problem("restarted-serving", message, name, hint=hint)
    versions = {(view.kind, view.version) for view in finished}
    if versions and (after.kind, after.version) not in versions:
        message = f"{name} restarted with {after.kind} {after.version}, unlike the nodes restarted before it."
        hint = "install the same version on this node before you continue"
        yield node_problem("restarted-other-version", message, name, hint=hint)


async def _wait_until_back(request: RollRequest, before: View) -> None:
    """Wait until a server is a new process and has loaded its data, for as long as it makes progress."""
    deadline, reported = Deadline(request.seconds, bounded=False), set()
    while (away := await _why_not_back(request.fleet, before)) is not None:
        problem, loaded = away
        waits_for = "restarts" if problem.kind is Kind.NOT_RESTARTED else "is back"
        if problem.cause is Cause.LOADING:
            waits_for = "has loaded its data"
        if waits_for not in reported:
            reported.add(waits_for)
            request.report(Note(f"waiting until {before.name} {waits_for}"))
        # A problem that has not been seen yet counts as progress. A server that keeps crashing only repeats
        # its earlier problems, so the wait times out.
        deadline.note_progress(loaded, key=problem.code)
        if deadline.expired or not (problem.kind is Kind.NOT_RESTARTED or problem.cause in Cause.MAY_CLEAR):
            raise NodeFailed(problem)
        await asyncio.sleep(_POLL_SECONDS)


async def _why_not_back(fleet: Asker, before: View) -> tuple[Problem, int] | None:
    """Return why a server is not back yet and how many bytes it has loaded, or None once it is back."""
    name = before.name
    try:
        fields = parse_fields(*await fleet.ask(name, ("INFO", "server"), INFO_PERSISTENCE))
    except NodeFailed as failed:
        [problem] = failed.problems
        if problem.cause in _SERVER_STEPS:
            problem = problem.with_hint(server_steps=_SERVER_STEPS[problem.cause])
        return problem, 0
    if fields.get("run_id", before.run_id) == before.run_id:
        message = f"{name} has not restarted: it is still the same process."
        hint = "check the command's output, and make sure that it restarts this server"
        return node_problem("not-restarted", message, name, hint=hint, kind=Kind.NOT_RESTARTED), 0
    if fields.get("loading") == "1":
        return loading_problem(name), to_int(fields.get("loading_loaded_bytes", ""))
    return None
