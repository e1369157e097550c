"""Builds the result of a run, or its final error, with all reasons and the completed steps."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from clusterboot.base.wording import count_of, duration, join_few
from clusterboot.core.control.grace import GRACE_SECONDS
from clusterboot.core.control.revert import Configurator
from clusterboot.core.diagnosis.blocked_writes import with_blocked_writes
from clusterboot.core.diagnosis.reasons import with_reasons
from clusterboot.core.diagnosis.verdict import served_slots
from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes import borrowed
from clusterboot.core.nodes.borrowed import Settings
from clusterboot.core.nodes.leftover_settings import borrowed_setting_warnings
from clusterboot.core.nodes.memory import memory_and_limit
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.views import View
from clusterboot.core.nodes.writes import takes_no_writes
from clusterboot.core.observe.clone_search import find_clones
from clusterboot.core.observe.last_check import find_away
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.survey import SMALL_CLUSTER
from clusterboot.core.plan.contents import balance_totals
from clusterboot.core.plan.open_slots import half_moved_slots
from clusterboot.core.plan.steps import Detach
from clusterboot.core.results import BoostReport, NodeRow, UpResult
from clusterboot.core.safety.absent_nodes import with_status_first_hint
from clusterboot.core.up.form import boost_skip_reason
from clusterboot.core.up.planned_settings import planned_settings
from clusterboot.core.up.run import Run, forecast_for, result_so_far
from clusterboot.core.up.standstill import headline_problem, not_ready_reasons, out_of_time_error
from clusterboot.errors import ClusterbootError, Exit, Interrupted, NodeFailed, OutOfTime, error_from
from clusterboot.events import Looked, Note
from clusterboot.wire.ask import Asker, ask_or_raise, now, with_distance

# Max seconds for a last look at the nodes when a run stops early.
_LOOK_SECONDS = 0.5
# After the deadline, the run investigates why the cluster is not Ready. The investigation may take the rest
# of the grace period (`GRACE_SECONDS`), clamped to these bounds.
_MIN_INVESTIGATION_SECONDS = 0.2
_MAX_INVESTIGATION_SECONDS = 1.0
# Max seconds that `set_marks` waits for its first look at the nodes.
_MARKS_LOOK_SECONDS = 5.0
# Max seconds for refreshing the key counts and memory use in a result.
_USAGE_SECONDS = 5.0


def preview(run: Run, goal: Goal) -> UpResult:
    """Return what `up` would do to reach the goal."""
    run.warn(borrowed_setting_warnings(goal.views))
    boost = _planned_boost(run, goal)
    forecast = run.rebalance.takeover_forecast or forecast_for(run, goal)
    result = result_so_far(run, goal.full_plan)
    verdict = with_reasons(result.verdict, goal.judge, goal.views, run.away)
    if not run.mesh_only:
        verdict = with_blocked_writes(verdict, goal.views)
    served = served_slots(goal.views, verdict.nodes, away={})
    # Omit the lost nodes named by --take-over, which the topology may still list.
    nodes = tuple(node for node in result.topology.nodes if node.name in goal.views)
    places = {name: place for name, place in goal.target.places.items() if name in goal.views}
    open_slot_count = len(half_moved_slots(goal.views)) if run.rebalance.has_stages else 0
    balanced = None
    contents = run.rebalance.contents
    if contents is not None and contents.keys:
        owned = {view.name: view.me.slots for view in goal.views.primaries}
        balanced = balance_totals(owned, forecast.steps, contents)
    joined_count = None
    if run.mesh_only:
        already_members = [node for node in nodes if node.name in forecast.before]
        joined_count = len(already_members)
    rejoins = any(isinstance(step, Detach) and not step.stays_member for step in forecast.steps)
    has_missing_links = rejoins or not verdict.mesh
    return result._replace(
        topology=result.topology._replace(nodes=nodes),
        target=goal.target._replace(places=places),
        verdict=verdict._replace(served=served),
        boost=boost,
        open_slots=open_slot_count,
        balanced=balanced,
        forecast=None if run.mesh_only else forecast,
        joined=joined_count,
        planned_settings=planned_settings(run, goal, forecast),
        more_meets=run.topology.extra_meets and has_missing_links and not goal.views.fresh,
    )


def _planned_boost(run: Run, goal: Goal) -> BoostReport | None:
    """Return whether `up` would lower the timers, or why not.

    Returns None if nothing forbids lowering them, but the plan has no steps.
    """
    reason = boost_skip_reason(run, goal)
    if reason:
        return BoostReport(used=False, settings={}, reason=reason)
    if goal.plan.steps:
        return BoostReport(used=True, settings={})
    return None


async def final_result(run: Run, goal: Goal) -> UpResult:
    """Return the result of `up` once nothing is left to do.

    If a primary is full or left paused, the result says that the cluster is Not Ready.
    """
    # Search for clones again, because moving the slots may have taken hours since the first search.
    if run.rebalance.moved.slots:
        clones = await find_clones(run.fleet, run.topology, goal.views)
        if clones:
            # The exit status of a refusal would promise that nothing was changed.
            raise error_from(problem._replace(exit=Exit.NODE) for problem in clones)
    result = result_so_far(run, run.initial_plan)
    blocked = [view.name for view in goal.views.values() if takes_no_writes(view)]
    if blocked and not run.mesh_only:
        # The views of these nodes may be old, so check that they still take no writes.
        look = await look_at(run.fleet, blocked)
        views = goal.views.with_views(look.views)
        verdict = with_blocked_writes(result.verdict, views)
        result = result._replace(verdict=verdict)
    # Unless the cluster is empty, refresh the key counts. Replicas may have synced since INFO was read.
    if any(view.key_count for view in goal.views.values()):
        # Use only half the remaining time, so that a node that stalls now cannot make a Ready run fail.
        until = now() + min(_USAGE_SECONDS, run.deadline.remaining() / 2)
        reads = [_with_current_usage(run.fleet, row, goal.views.get(row.name), until) for row in result.nodes]
        rows = await asyncio.gather(*reads)
        result = result._replace(nodes=tuple(rows))
    return result


async def _with_current_usage(fleet: Asker, row: NodeRow, view: View | None, until: float) -> NodeRow:
    """Return the row with the node's current key count and memory use.

    If the node does not answer, these fields are None.
    """
    if view is None or view.hides_info:
        return row
    try:
        async with asyncio.timeout_at(until):
            [reply] = await ask_or_raise(fleet, row.name, ("INFO",))
    except (NodeFailed, TimeoutError):
        return row._replace(keys=None, memory=None, maxmemory=None)
    info, databases = parse_info(reply)
    current = replace(view, info=info, databases=databases)
    used, limit = memory_and_limit(current)
    return row._replace(keys=current.key_count, memory=used, maxmemory=limit)


async def final_error(run: Run, error: BaseException) -> BaseException:
    """Return the run's final error. If the run timed out, the error includes all reasons.

    This also adds the last warnings to `run`, and updates its goal's views if slots have moved. It runs while
    the settings are being reverted.
    """
    if run.dry_run:
        run.warn(borrowed_setting_warnings(run.views))
    await run.rebalance.warn_of_unsaved()
    if isinstance(error, TimeoutError):
        error = await _deadline_error(run)
    if run.rebalance.moved.slots and run.goal is not None:
        # Look again, because the last look does not show the slots' new owners. Even a move that is stopped
        # finishes the slots that are in flight.
        look = await look_at(run.fleet, run.names, until=now() + with_distance(run.fleet, _LOOK_SECONDS))
        views = run.goal.views.with_views(look.views)
        run.set_goal(run.goal._replace(views=views))
    return error


def add_outcome(run: Run, error: ClusterbootError) -> None:
    """Attach the run's warnings and outcome to its error. Call after settings are reverted."""
    if isinstance(error, Interrupted):
        if run.rebalance.unfinished is not None:
            error.problems += (run.rebalance.unfinished,)
        error.activity = _describe_wait(run)
    error.problems = tuple(with_status_first_hint(problem, run.views) for problem in error.problems)
    error.warnings = (*run.acceptance.warnings, *run.warnings)
    changed = run.actor.done or run.rebalance.moved.slots or run.rebalance.stops().stopped
    if run.goal is not None and changed:
        error.partial_result = result_so_far(run)
    else:
        error.partial_result = run.rebalance.taken_over


def _describe_wait(run: Run) -> str:
    """Return what the run was waiting for when it was stopped. Uses the last look and queries no node."""
    if isinstance(run.last_event, Note):
        return run.last_event.text
    if isinstance(run.last_event, Looked) and run.last_event.away:
        return f"waiting for {join_few(run.last_event.away)} to answer"
    verdict = run.verdict
    goal = run.goal
    if verdict is None or goal is None:
        return f"waiting for the first reply from {count_of(len(run.names), 'node')}"
    unseen_counts: Counter[str] = Counter()  # for each node, how many others do not see it
    for name, health in verdict.nodes.items():
        unseen_counts.update(peer for peer in health.unseen if peer != name)
    if unseen_counts:
        highest_count = max(unseen_counts.values())
        names = [name for name in run.names if unseen_counts[name] == highest_count]
        established = f"{verdict.links} of {verdict.total_links} established"
        return f"waiting for links to {join_few(names)} ({established})"
    reasons = with_reasons(verdict, goal.judge, run.views, run.away).reasons
    if not reasons:
        return ""  # there was nothing to wait for
    return f"waiting: {reasons[0].message.removesuffix('.')}"


async def _deadline_error(run: Run) -> OutOfTime:
    """Return the error for an expired deadline, with every reason why the cluster is not Ready."""
    if run.verdict is None:
        return OutOfTime(headline_problem(run), *run.away.values())
    unfinished = run.rebalance.unfinished
    if unfinished is not None:
        # The cluster has formed; only the work of --rebalance is unfinished.
        away = await find_away(run.fleet, run.names)
        away_problems = [problem._replace(exit=Exit.NOT_READY) for problem in away]
        if away and run.rebalance.all_moved:
            # Omit `unfinished`: only the agreement on the new owners is left, and `away` explains that.
            return OutOfTime(headline_problem(run), *away_problems)
        return OutOfTime(headline_problem(run), unfinished, *away_problems)
    await _refresh_verdict(run)
    has_no_stages = run.goal is not None and not run.goal.stages
    if run.verdict.ready and has_no_stages:
        message = f"the cluster became Ready, but only after the {duration(run.deadline.seconds)} timeout."
        return OutOfTime.of("out-of-time", message, hint="allow more time with --timeout")
    grace_left = run.deadline.end + GRACE_SECONDS - now()
    seconds = max(_MIN_INVESTIGATION_SECONDS, min(grace_left, _MAX_INVESTIGATION_SECONDS))
    reasons = await not_ready_reasons(run, seconds)
    return out_of_time_error(run, reasons)


async def _refresh_verdict(run: Run) -> None:
    """Refresh the verdict, unless the cluster is large.

    The verdict may be old, because the last look may have been stuck on one node.
    """
    if run.goal is None or len(run.names) > SMALL_CLUSTER:
        return
    look = await look_at(run.fleet, run.names, until=now() + with_distance(run.fleet, _LOOK_SECONDS))
    views = run.views.with_views(look.views)
    # A node that misses this short look is judged by its earlier view. It counts as away only if it has none.
    away = {name: problem for name, problem in look.away.items() if name not in views}
    verdict = run.goal.judge.verdict(views, away)
    run.record_look(views, away, verdict)


async def set_marks(fleet: Asker, recorded: Mapping[str, Settings]) -> list[str]:
    """Set marks on the nodes where an earlier version of clusterboot left the timers lowered.

    That version kept a node's original settings in a record, and `recorded` has these records. A mark stores
    the same values on the node itself (`nodes/borrowed`), so that any run can revert the timers. Returns the
    nodes whose records are no longer needed.
    """
    look = await look_at(fleet, recorded, until=now() + _MARKS_LOOK_SECONDS)
    configurator = Configurator(fleet)
    settled = []

    async def set_mark(name: str, view: View) -> None:
        """Set the node's mark, and add the node to `settled` unless its record must be kept."""
        change = borrowed.mark_from_record(view, recorded[name])
        # None means that it is unknown whether the node is still lowered. Empty means that it no longer is.
        if change is None:
            return
        with suppress(NodeFailed):  # the next run tries again
            await configurator.read(name)  # detects whether the server accepts several settings per command
            if change:
                _, rejection = await configurator.write(name, change)
                if rejection is not None:
                    return
            settled.append(name)

    await asyncio.gather(*(set_mark(name, view) for name, view in look.views.items()))
    return settled
