"""Reports the state of any cluster, however it was formed: a verdict and all reasons. Changes nothing."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import count
from clusterboot.diagnosis.lasting import one_stays_after
from clusterboot.diagnosis.priority import in_order
from clusterboot.diagnosis.reasons import Findings, memory_full, slots_missing
from clusterboot.diagnosis.slow_nodes import slow_nodes
from clusterboot.diagnosis.verdict import DEAF, Judge, lost_slots, served_slots
from clusterboot.errors import Cause, ClusterbootError, Exit, Kind, NodeFailed, Problem, Urgency
from clusterboot.events import Note, Phase, Reporter
from clusterboot.goal.examine import Goal, examine
from clusterboot.keys.compare_replicas import with_differences
from clusterboot.keys.unserved_keys import keys_elsewhere, unchecked_warnings, unserved, unserved_warnings
from clusterboot.nodes.borrowed import Settings, with_marks
from clusterboot.nodes.leftover_settings import changed_by_users, lowered_by_other_runs
from clusterboot.nodes.memory import uneven_memory
from clusterboot.nodes.views import Views, number
from clusterboot.observe.closer_look import RECHECK_SECONDS, examine_closely, find_urgent
from clusterboot.observe.investigate import why
from clusterboot.observe.look import Look, end_of_waiting, look_at
from clusterboot.observe.members import find_members
from clusterboot.observe.response_times import time_nodes
from clusterboot.observe.watch import GAP
from clusterboot.plan.open_slots import lasting_marks, stale_marks
from clusterboot.plan.placement import place
from clusterboot.plan.steps import AddSlots
from clusterboot.results import NodeRow, StatusResult, rows
from clusterboot.safety import preflight
from clusterboot.safety.absent_nodes import with_way_out
from clusterboot.safety.held_copies import release_first
from clusterboot.safety.preflight import ids_of_away
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, now

# The time between two looks with `wait`.
_POLL_SECONDS = 0.2


async def status(
    topology: Topology,
    fleet: Asker,
    within: float = math.inf,
    *,
    wait: float = 0.0,
    report: Reporter = lambda event: None,
    recorded: Mapping[str, Settings] | None = None,
    timed: bool = False,
) -> StatusResult:
    """Look at every node and judge the replies. Changes nothing and never raises.

    With `wait`, polls for up to that many seconds until the cluster is Ready or a problem is certain to
    persist. A node counts as away if it has not sent all its replies after `within` seconds. Finding the
    reasons takes up to another 1.5 s, and checking a suspected clone another second.

    `recorded` has the original settings of nodes that an earlier version of clusterboot left lowered
    (`borrowed.with_marks`). With `timed`, this also measures response times, which takes a few more seconds
    if a node seems slow.
    """
    until = now() + within
    end = end_of_waiting(wait, until)
    report(Phase("look", count(len(topology.nodes), "node")))
    deadline = Deadline(bounded=False, gap=GAP)
    while True:
        names = [node.name for node in topology.nodes]
        look = await look_at(fleet, names, until=until, wait=max(0.0, end - now()), report=report)
        result, views = await _result_of_look(topology, fleet, until, look, recorded or {})
        verdict = result.verdict
        deadline.progress(verdict.links, verdict.complete)
        if (certain := one_stays_after(verdict.reasons)) == math.inf:
            deadline.progress()
        unusable = (reason for reason in verdict.reasons if reason.exit is Exit.NODE)
        stays = any(reason.cause not in Cause.MAY_PASS for reason in unusable) or deadline.idle >= certain
        if verdict.ready or stays or now() + _POLL_SECONDS >= end:
            return await _with_activity(result, fleet, look._replace(views=views), until) if timed else result
        report(Note(f"waiting: {verdict.reasons[0].message.removesuffix('.')}"))
        await asyncio.sleep(_POLL_SECONDS)


async def _result_of_look(
    topology: Topology, fleet: Asker, until: float, look: Look, recorded: Mapping[str, Settings]
) -> tuple[StatusResult, Views]:
    """Return the result of a look after all follow-up queries, and the views of all members."""
    members, views = await find_members(fleet, topology, look.views, until=until)
    away_ids = ids_of_away(topology, look.views, look.away, fleet.ip)
    topology, views = members.topology, with_marks(views, recorded)
    deaf = {away_ids[name]: problem.cause in DEAF for name, problem in look.away.items()}
    views = await with_differences(fleet, views, until)
    urgent = await find_urgent(fleet, topology, views, away_ids, look.away, until=until)
    if any(not problem.passes for problem in urgent):
        # Return now, because keys may be lost within seconds and other problems would only distract.
        judge = Judge(place(topology), views.ids | away_ids, mesh_only=True, gone=topology.gone)
        verdict = judge.verdict(views)
        verdict = verdict._replace(mesh=False, served=served_slots(views, verdict.nodes, deaf))
        problems = (*urgent, *look.away.values(), *topology.warnings)
        return _result(topology, Findings(verdict, judge, views), problems), views
    find = partial(examine, topology, leaving=members.leaving, away=away_ids)
    goal = await examine_closely(fleet, topology, views, find, recorded, until=until)
    views, judge = goal.views, goal.judge
    away = with_way_out(look.away, judge.ids, views, retiring=bool(topology.retire))
    verdict = judge.verdict(views, away)
    if not (verdict.ready or goal.clones):
        verdict = verdict._replace(served=served_slots(views, verdict.nodes, deaf))
    findings = Findings(verdict, judge, views, (*goal.clones, *away.values()))
    problems = (
        *urgent,
        *(() if look.away or urgent or verdict.ready else release_first(views)),
        *await _stranded_keys(fleet, goal),
        *_without_attached(goal.refusals, views),
        *(await why(fleet, topology, findings) if goal.clones or not verdict.ready else ()),
        *memory_full(judge, views),
        *(_slots_down(views) if away_ids else ()),
        *goal.warnings,
        *await _stale_marks(fleet, views, until),
        *members.leaving.pending(),
        *members.leaving.warnings,
        *uneven_memory(topology, views),
        *await _moves_under_way(fleet, views),
        *await _unserved_keys(fleet, views),
        *lowered_by_other_runs(views),
        *changed_by_users(views),
    )
    return _result(topology, findings, problems), views


def _result(topology: Topology, findings: Findings, problems: Iterable[Problem]) -> StatusResult:
    """Return the result with all `problems`: warnings, and reasons why the cluster is not Ready."""
    shown = in_order(problems)
    reasons = tuple(problem for problem in shown if problem.exit is not Exit.DONE)
    warnings = tuple(problem for problem in shown if problem.exit is Exit.DONE)
    verdict = findings.verdict._replace(ready=findings.verdict.ready and not reasons, reasons=reasons)
    nodes = rows(topology, findings.views, verdict, findings.judge.ids)
    return StatusResult(topology, verdict, nodes, warnings)


async def _with_activity(result: StatusResult, fleet: Asker, look: Look, until: float) -> StatusResult:
    """Return the result with each node's load and response time, and a warning about slow nodes."""
    # Advice that saves keys must not wait for measurements.
    urgent = any(reason.urgency is Urgency.KEYS_IN_DANGER for reason in result.verdict.reasons)
    timings = {} if urgent else await time_nodes(fleet, result.topology, look, until)

    def measured(row: NodeRow) -> NodeRow:
        view, timing = look.views.get(row.name), timings.get(row.name)
        ops = view.info.get("instantaneous_ops_per_sec") if view else None
        return row._replace(
            ops_per_second=number(ops) if ops else None, response=timing.response if timing else None
        )

    warnings = (*result.warnings, *slow_nodes(timings))
    return result._replace(nodes=tuple(map(measured, result.nodes)), warnings=warnings)


def _without_attached(refusals: Iterable[Problem], views: Views) -> Iterator[Problem]:
    """Yield the refusals, with special handling of "cannot attach" for a replica that is already attached.

    If that replica is in sync, the refusal becomes a warning: the replica works now, but will be unable to
    reattach the next time its link breaks. If it is not in sync, the refusal is dropped, because
    `investigate.why` has found a more specific reason.
    """
    for refusal in refusals:
        replica, primary = views.get(refusal.node or ""), views.get(refusal.peer or "")
        if refusal.kind is Kind.CANNOT_ATTACH and replica and primary and replica.me.primary == primary.id:
            if replica.in_sync:
                yield refusal._replace(exit=Exit.DONE)
        else:
            yield refusal


async def _stranded_keys(fleet: Asker, goal: Goal) -> Iterable[Problem]:
    """Return why `up` would refuse to assign the unassigned slots: another node has their keys."""
    if any(isinstance(step, AddSlots) for step in goal.plan.steps):
        holders = [view for view in goal.views.primaries if view.keys]
        with suppress(NodeFailed):  # `up` checks again
            lost = await unserved(fleet, holders)
            return await keys_elsewhere(fleet, goal.plan.steps, [view.name for view in holders], lost)
    return ()


def _slots_down(views: Views) -> Iterator[Problem]:
    if slots := lost_slots(views):
        problem = slots_missing(slots, "clients get errors until the nodes above are back or replaced")
        yield problem._replace(urgency=Urgency.CAUSE)


async def _stale_marks(fleet: Asker, views: Views, until: float) -> Iterable[Problem]:
    """Return a warning about stale open slots on replicas. Looks twice, because a move may be in progress."""
    if not stale_marks(views):
        return ()
    await asyncio.sleep(RECHECK_SECONDS)
    again = await look_at(fleet, views, until=until)
    return preflight.stale_marks_left(lasting_marks(views, again.views))


async def _moves_under_way(fleet: Asker, views: Views) -> Iterable[Problem]:
    """Return warnings about atomic moves in progress, or about nodes that do not report them."""
    if not any(view.moves for view in views.values()):
        return ()
    from clusterboot.moves.running_jobs import running_job_warnings, running_jobs

    try:
        return running_job_warnings(await running_jobs(fleet, views), views)
    except ClusterbootError as hidden:
        return (problem._replace(exit=Exit.DONE) for problem in hidden.problems)


async def _unserved_keys(fleet: Asker, views: Views) -> Iterable[Problem]:
    """Return warnings about keys that clients cannot reach and that a restart would delete.

    If the nodes cannot be checked for such keys, the warnings say so instead.
    """
    try:
        keys = await unserved(fleet, (view for view in views.values() if view.deletes_keys))
        return unserved_warnings(views, keys)
    except NodeFailed as failed:
        return unchecked_warnings(failed)
