"""Reports the state of any cluster, however it was formed: a verdict and all reasons. Changes nothing."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import LONG_PAUSE_SECONDS, Deadline
from clusterboot.base.slots import NO_SLOTS, Slots, union
from clusterboot.base.wording import count_of
from clusterboot.core.application.settings import Layout
from clusterboot.core.control.other_run import other_run_warning, with_many_clients
from clusterboot.core.diagnosis.blocked_writes import blocked_write_problems
from clusterboot.core.diagnosis.health import faults_for_monitors, service_of
from clusterboot.core.diagnosis.overdue_pongs import overdue_pong_warnings
from clusterboot.core.diagnosis.priority import beside_other_run, may_come_from_other_run, prioritize
from clusterboot.core.diagnosis.reasons import Findings, missing_slots_problem
from clusterboot.core.diagnosis.slow_nodes import slow_node_warnings
from clusterboot.core.diagnosis.verdict import UNRESPONSIVE, Judge, failed_slots, served_slots
from clusterboot.core.diagnosis.wait_times import seconds_to_confirm_any
from clusterboot.core.goal.examine import Goal, examine
from clusterboot.core.goal.node_rows import node_rows
from clusterboot.core.keys import unserved_keys
from clusterboot.core.keys.compare_replicas import with_replica_diffs
from clusterboot.core.nodes.borrowed import Settings, with_marks
from clusterboot.core.nodes.connection_limit import connection_limit_warnings
from clusterboot.core.nodes.leftover_settings import borrowed_setting_warnings, unmarked_setting_warnings
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.nodes.memory import memory_warnings
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.core.observe.client_access import access_warnings
from clusterboot.core.observe.closer_look import RECHECK_SECONDS, examine_closely, find_urgent_problems
from clusterboot.core.observe.investigate import find_reasons
from clusterboot.core.observe.look import Look, awaits_nodes, end_of_waiting, look_at
from clusterboot.core.observe.machines import seen_machines
from clusterboot.core.observe.members import find_members
from clusterboot.core.observe.response_times import time_nodes
from clusterboot.core.observe.setups import setup_warnings
from clusterboot.core.plan.open_slots import confirmed_stale_slots, stale_open_slots
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import AddSlots
from clusterboot.core.results import NodeRow, StatusResult
from clusterboot.core.safety import preflight
from clusterboot.core.safety.absent_nodes import with_start_advice
from clusterboot.core.safety.held_syncs import blocking_hold_problems
from clusterboot.core.safety.lossy_restarts import lossy_restart_warnings
from clusterboot.core.safety.preflight import away_node_ids
from clusterboot.errors import ClusterbootError, Exit, Kind, NodeFailed, Problem, Urgency
from clusterboot.events import Note, Phase, Reporter
from clusterboot.topology import Topology
from clusterboot.topology.machines import with_machines
from clusterboot.wire.ask import Asker, now

# The time between two looks with `wait`.
_POLL_SECONDS = 0.2

Rediscover = Callable[[Asker], Awaitable[Topology]]
"""Returns the topology of a cluster that is known only by one address, with its current members."""


async def status(
    topology: Topology,
    fleet: Asker,
    seconds: float = math.inf,
    *,
    wait: float = 0.0,
    report: Reporter = lambda event: None,
    recorded: Mapping[str, Settings] | None = None,
    timed: bool = False,
    for_clients: bool = False,
    watching: bool = False,
    rediscover: Rediscover | None = None,
) -> StatusResult:
    """Look at every node and judge the replies. Changes nothing and never raises.

    With `wait`, polls for up to that many seconds until the cluster is Ready or a problem is certain to
    persist. A node counts as away if it has not sent all its replies after `seconds` seconds. Finding the
    reasons takes up to another 1.5 s, and checking a suspected clone another second.

    If the user has given an address instead of a file, the members may change during the wait: a cluster
    forms, or a node comes back at another address. `rediscover` then finds them before each further look.

    An earlier version of clusterboot may have left nodes lowered. `recorded` has the original settings of
    those nodes (see `borrowed.with_marks`).

    With `timed`, this also measures response times, which takes a few more seconds if a node seems slow. With
    `for_clients`, it also warns about keys that clients cannot reach, and about problems that only the
    application would notice. With `watching`, it asks for another run only if that could explain a fault,
    because the query is too slow to repeat.
    """
    until = now() + seconds  # when the nodes must have replied
    wait_until = end_of_waiting(wait, until)  # when the polling ends
    report(Phase("look", count_of(len(topology.nodes), "node")))
    # This sets no time limit. It only measures how long the cluster has made no progress.
    progress = Deadline(bounded=False, long_pause=LONG_PAUSE_SECONDS)
    give_up_after = math.inf
    while True:
        # A node that is away may never answer at the same address again, so do not wait for it there.
        wait_left = 0.0 if rediscover else max(0.0, wait_until - now())
        look = await look_at(fleet, topology.names, until=until, wait=wait_left, report=report)
        result, views = await _result_of_look(topology, fleet, until, look, recorded or {}, for_clients)
        verdict = result.verdict
        progress.note_progress(verdict.links, verdict.ready_count)
        if give_up_after == math.inf:
            progress.note_progress()  # until this look, every reason could clear, so that time was not idle
        give_up_after = math.inf if awaits_nodes(look) else seconds_to_confirm_any(verdict.reasons)
        node_failures = (reason for reason in verdict.reasons if reason.exit is Exit.NODE)
        permanent = any(reason.cause not in Cause.MAY_CLEAR for reason in node_failures)
        stalled = progress.idle_seconds >= give_up_after
        out_of_time = now() + _POLL_SECONDS >= wait_until
        if verdict.ready or permanent or stalled or out_of_time:
            break
        reason_text = verdict.reasons[0].message.removesuffix(".")
        report(Note(f"waiting: {reason_text}"))
        await asyncio.sleep(_POLL_SECONDS)
        if rediscover:
            try:
                topology = await _current_topology(fleet, rediscover, topology, wait_until)
            except TimeoutError:
                break
    if for_clients:
        result = await _with_application_warnings(result, fleet, views, until)
    faults = (*result.verdict.reasons, *faults_for_monitors(result.warnings))
    if not watching or any(may_come_from_other_run(problem) for problem in faults):
        result = await _with_other_run(result, fleet, views, is_healthy=not faults)
    if timed:
        members_look = look._replace(views=views)
        result = await _with_activity(result, fleet, members_look, until)
    return result


async def _current_topology(fleet: Asker, rediscover: Rediscover, last: Topology, until: float) -> Topology:
    """Return the topology with the current members, and connect them. Raises TimeoutError at `until`."""
    try:
        async with asyncio.timeout_at(until):
            topology = await rediscover(fleet)
        for node in topology.nodes:
            fleet.add(node)
    except ClusterbootError:
        return last  # the given node is down or was reset, which the look at the last members will show
    return topology


async def _result_of_look(
    topology: Topology,
    fleet: Asker,
    until: float,
    look: Look,
    recorded: Mapping[str, Settings],
    for_clients: bool,
) -> tuple[StatusResult, Views]:
    """Return the result of a look after all follow-up queries, and the views of all members."""
    members, views = await find_members(fleet, topology, look.views, until=until)
    away_ids = away_node_ids(topology, look.views, look.away, fleet.ip)
    machines = seen_machines(fleet, members.topology, views, away_ids)
    topology = with_machines(members.topology, machines)  # from here on, it includes the retiring members
    views = with_marks(views, recorded)
    # Every node that is away has an entry: True if it is silent or not listening, False for any other cause.
    unresponsive_by_id: dict[str, bool] = {}
    for name, problem in look.away.items():
        node_id = away_ids[name]
        unresponsive_by_id[node_id] = problem.cause in UNRESPONSIVE
    views = await with_replica_diffs(fleet, views, until)
    urgent = await find_urgent_problems(fleet, topology, views, away_ids, look.away, until=until)
    if any(not problem.transient for problem in urgent):
        # Return now, because keys may be lost within seconds and other problems would only distract.
        # No goal is made, so this judges only the links. The verdict never claims a mesh or Ready.
        ids = views.id_by_name | away_ids
        judge = Judge(place_nodes(topology), ids, mesh_only=True, gone=topology.gone)
        verdict = judge.verdict(views)
        served = served_slots(views, verdict.nodes, unresponsive_by_id)
        verdict = verdict._replace(mesh=False, served=served)
        problems = [*urgent, *look.away.values(), *topology.warnings]
        return _result(topology, Findings(verdict, judge, views), problems, look.away), views
    find_goal = partial(examine, topology, leaving=members.leaving, away=away_ids)
    goal = await examine_closely(fleet, topology, views, find_goal, recorded, until=until)
    views = goal.views
    judge = goal.judge
    away = with_start_advice(look.away, judge.ids, views, has_retire=bool(topology.retire))
    verdict = judge.verdict(views, away)
    if not verdict.ready and not goal.clones:
        served = served_slots(views, verdict.nodes, unresponsive_by_id)
        verdict = verdict._replace(served=served)
    findings = Findings(verdict, judge, views, causes=(*goal.clones, *away.values()))

    problems = list(urgent)
    has_worse_problem = look.away or urgent
    if not verdict.ready and not has_worse_problem:
        problems += blocking_hold_problems(views)
    problems += await _stranded_key_refusals(fleet, goal)
    problems += _soften_attach_refusals(goal.refusals, views)
    if goal.clones or not verdict.ready:
        problems += await find_reasons(fleet, topology, findings)
    if topology.slots != "none":
        problems += blocked_write_problems(views)
    if away_ids:
        problems += _lost_slot_problems(views)
    problems += lossy_restart_warnings(views)
    problems += await _overdue_pong_warnings(fleet, views, until)
    problems += goal.warnings
    problems += await _open_slot_warnings(fleet, views, until)
    problems += members.leaving.pending_warnings()
    problems += members.leaving.warnings
    problems += memory_warnings(topology, views)
    problems += connection_limit_warnings(views)
    problems += await _running_move_warnings(fleet, views)
    if for_clients:
        problems += await _unserved_key_warnings(fleet, views)
    problems += borrowed_setting_warnings(views)
    problems += unmarked_setting_warnings(views)
    handed_over = await _slots_handed_over(fleet, views, until)
    return _result(topology, findings, problems, look.away, handed_over), views


def _result(
    topology: Topology,
    findings: Findings,
    problems: Iterable[Problem],
    away: Mapping[str, Problem],
    handed_over: Slots = NO_SLOTS,
) -> StatusResult:
    """Return the result with all `problems`: warnings, and reasons why the cluster is not Ready."""
    shown = prioritize(problems)
    reasons = tuple(problem for problem in shown if problem.exit is not Exit.DONE)
    warnings = tuple(problem for problem in shown if problem.exit is Exit.DONE)
    ready = findings.verdict.ready and not reasons
    verdict = findings.verdict._replace(ready=ready, reasons=reasons)
    nodes = node_rows(topology, findings.views, verdict, findings.judge.ids)
    mesh_only = topology.slots == "none"
    service = service_of(findings.views, away, findings.judge.ids, handed_over, mesh_only=mesh_only)
    return StatusResult(topology, verdict, nodes, warnings, service)


async def _slots_handed_over(fleet: Asker, views: Views, until: float) -> Slots:
    """Return the slots that no node claimed in a look, but that a node serves now.

    The nodes are not read at the same moment. In a failover or a move, the new owner may be read just
    before it gets the slots, and the old owner just after it has lost them.
    """
    unclaimed = views.served_slots.complement()
    owner_ids = {line.id for line in views.lines if line.slots & unclaimed}
    owners = [name for name, view in views.items() if view.id in owner_ids]
    if not owners:
        return NO_SLOTS
    again = await look_at(fleet, owners, until=until)
    return unclaimed & union(view.me.slots for view in again.views.primaries if view.state_ok)


async def _with_application_warnings(
    result: StatusResult, fleet: Asker, views: Views, until: float
) -> StatusResult:
    """Return the result with the warnings about users, settings, data files, addresses and certificates."""
    topology = result.topology
    reasons = result.verdict.reasons
    # Skip these warnings if a node is unusable or a problem is urgent. The remaining nodes would make a
    # misleading majority, and the outage has to be fixed first anyway.
    for reason in reasons:
        node_is_unusable = reason.exit is Exit.NODE
        outranks_refusals = reason.urgency < Urgency.REFUSAL  # a lower value is more urgent
        if node_is_unusable or outranks_refusals:
            return result
    owners = {view.name for view in views.primaries if view.me.slots}
    layout = Layout(owners, primary_of=primary_by_replica(views), leaving=topology.leaving)
    warnings = await access_warnings(fleet, topology, views, until)
    warnings += await setup_warnings(fleet, topology, views, layout, until)
    return result._replace(warnings=(*result.warnings, *warnings))


async def _with_other_run(
    result: StatusResult, fleet: Asker, views: Views, *, is_healthy: bool
) -> StatusResult:
    """Return the result. If another run is active, a warning about that run comes before all others."""
    problems = result.verdict.reasons + result.warnings
    spared = with_many_clients(views) if is_healthy else ()
    other_run = await other_run_warning(fleet, views, problems, spared)
    if other_run is None:
        return result
    return result._replace(warnings=(other_run, *beside_other_run(result.warnings)), other_run=other_run)


async def _with_activity(result: StatusResult, fleet: Asker, look: Look, until: float) -> StatusResult:
    """Return the result with each node's load and response time, and a warning about slow nodes."""
    # Skip the measurements if keys are in danger, because the advice that saves the keys must not wait.
    urgent = any(reason.urgency is Urgency.KEYS_IN_DANGER for reason in result.verdict.reasons)
    timings = {}
    if not urgent:
        timings = await time_nodes(fleet, result.topology, look, until)

    def with_timing(row: NodeRow) -> NodeRow:
        view = look.views.get(row.name)
        ops = view.info.get("instantaneous_ops_per_sec") if view else None
        ops_per_second = to_int(ops) if ops else None
        timing = timings.get(row.name)
        response_seconds = timing.response if timing else None
        return row._replace(ops_per_second=ops_per_second, response_seconds=response_seconds)

    warnings = (*result.warnings, *slow_node_warnings(timings))
    nodes = tuple(with_timing(row) for row in result.nodes)
    return result._replace(nodes=nodes, warnings=warnings)


def _soften_attach_refusals(refusals: Iterable[Problem], views: Views) -> Iterator[Problem]:
    """Yield the refusals, with special handling of "cannot attach" for a replica that is already attached.

    If that replica is in sync, the refusal becomes a warning: the replica works now, but will be unable to
    reattach the next time its link breaks. If it is not in sync, the refusal is dropped, because
    `investigate.find_reasons` has found a more specific reason.
    """
    for refusal in refusals:
        # A refusal may name no node or no peer. The empty name then matches no view.
        replica = views.get(refusal.node or "")
        primary = views.get(refusal.peer or "")
        if replica is None or primary is None:
            yield refusal
            continue
        is_attached = replica.me.primary_id == primary.id
        if refusal.kind is Kind.CANNOT_SYNC and is_attached:
            if replica.in_sync:
                yield refusal._replace(exit=Exit.DONE)  # a warning
        else:
            yield refusal


async def _stranded_key_refusals(fleet: Asker, goal: Goal) -> Iterable[Problem]:
    """Return the refusals that `up` would give for unassigned slots whose keys are on another node."""
    if not any(isinstance(step, AddSlots) for step in goal.plan.steps):
        return ()
    holders = [view for view in goal.views.primaries if view.key_count]
    names = [view.name for view in holders]
    with suppress(NodeFailed):
        unserved = await unserved_keys.count_unserved_keys(fleet, holders)
        return await unserved_keys.keys_elsewhere_problems(fleet, goal.plan.steps, names, unserved)
    return ()  # a node has failed; `up` checks again


def _lost_slot_problems(views: Views) -> Iterator[Problem]:
    slots = failed_slots(views)
    if slots:
        effect = "clients get errors until the nodes above are back or replaced"
        yield missing_slots_problem(slots, effect)._replace(urgency=Urgency.CAUSE)


async def _open_slot_warnings(fleet: Asker, views: Views, until: float) -> Iterable[Problem]:
    """Return a warning about stale open slots on replicas. Looks twice, because a move may be in progress."""
    if not stale_open_slots(views):
        return ()
    await asyncio.sleep(RECHECK_SECONDS)
    second_look = await look_at(fleet, views, until=until)
    confirmed = confirmed_stale_slots(views, second_look.views)
    return preflight.stale_slot_warnings(confirmed)


async def _overdue_pong_warnings(fleet: Asker, views: Views, until: float) -> Iterable[Problem]:
    """Return a warning about overdue pongs. Looks twice, because a paused node may have just resumed."""
    warnings = list(overdue_pong_warnings(views))
    if not warnings:
        return ()
    await asyncio.sleep(RECHECK_SECONDS)
    second_look = await look_at(fleet, views, until=until)
    has_got_worse = second_look.away or any(view.misdirected for view in second_look.views.values())
    return warnings if has_got_worse else overdue_pong_warnings(second_look.views)


async def _running_move_warnings(fleet: Asker, views: Views) -> Iterable[Problem]:
    """Return warnings about atomic moves in progress. If a node cannot be asked, warn about that instead."""
    if not any(view.in_atomic_move for view in views.values()):
        return ()
    from clusterboot.core.observe.running_jobs import running_job_warnings, running_jobs

    try:
        jobs = await running_jobs(fleet, views)
        return running_job_warnings(jobs, views)
    except ClusterbootError as error:
        return (problem._replace(exit=Exit.DONE) for problem in error.problems)  # as warnings


async def _unserved_key_warnings(fleet: Asker, views: Views) -> Iterable[Problem]:
    """Return warnings about keys that clients cannot reach and that a restart would delete.

    If the nodes cannot be checked for such keys, the warnings say so instead.
    """
    try:
        at_risk = (view for view in views.values() if view.deletes_unowned_keys)
        in_doubt = await unserved_keys.primaries_in_doubt(fleet, at_risk)
        keys = await unserved_keys.count_unserved_keys(fleet, in_doubt)
        return unserved_keys.unserved_warnings(views, keys)
    except NodeFailed as error:
        return unserved_keys.unchecked_warnings(error)
