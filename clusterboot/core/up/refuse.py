"""The last checks before the first change: refusals that depend on the plan or need extra queries."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from clusterboot.core.control.act import command_for
from clusterboot.core.control.lock import find_other_run
from clusterboot.core.control.other_run import other_run_warning
from clusterboot.core.diagnosis.blocked_writes import pause_problems
from clusterboot.core.diagnosis.priority import beside_other_run, may_come_from_other_run
from clusterboot.core.goal.examine import Goal
from clusterboot.core.keys.unserved_keys import keys_elsewhere_problems, unchecked_warnings, unserved_warnings
from clusterboot.core.nodes.leftover_settings import borrowed_setting_warnings
from clusterboot.core.observe.fit_nodes import unfit_node_problems
from clusterboot.core.plan.steps import Failover, MoveSlots
from clusterboot.core.up.run import Run
from clusterboot.errors import NodeFailed, Problem, Refused, raise_problems
from clusterboot.wire.permissions import missing_permissions


async def check_before_changes(run: Run, goal: Goal) -> None:
    """Raise all problems that block the plan and can be found only by querying nodes. Changes nothing."""
    views = goal.views
    steps = goal.full_plan.steps
    # A paused node would hold back the permission probes below, and a paused successor lacks writes.
    handovers = [step for step in steps if isinstance(step, MoveSlots | Failover)]
    involved = {name for step in handovers for name in (step.node, step.peer)}
    raise_problems(pause_problems(views.only(involved)))
    lost: Mapping[str, int] = {}  # by primary, the number of keys that clients cannot reach
    count_failure_warnings: Iterable[Problem] = ()  # reported below, and only if nothing blocks the plan
    try:
        lost = await run.rebalance.count_unserved(goal)
    except NodeFailed as error:
        count_failure_warnings = unchecked_warnings(error)
    with_keys = (view for view in views.primaries if view.key_count)
    holders = [view.name for view in with_keys if not run.rebalance.gets_slots_back(view, lost)]
    problems = await keys_elsewhere_problems(run.fleet, steps, holders, lost)
    problems += await run.rebalance.other_run_refusals(goal)
    acted = bool(run.actor.done)
    problems += await unfit_node_problems(run.fleet, run.topology, views, steps, run.acceptance, acted=acted)
    commands = [(step.node, command_for(step, views)) for step in steps if not isinstance(step, MoveSlots)]
    lacking = await missing_permissions(run.fleet, commands, run.rebalance.permission_probes(goal))
    lacking += await run.rebalance.missing_stop_permissions(goal)
    problems += run.only_blocking(lacking)
    raise_problems(problems)
    run.warn(count_failure_warnings)
    lost_key_warnings = unserved_warnings(views, lost)
    unfixed_warnings = list(run.rebalance.unfixed(lost_key_warnings))
    await warn_of_other_run(run, unfixed_warnings)
    run.warn(unfixed_warnings)


async def check_other_run(run: Run, goal: Goal) -> None:
    """Report another active run, if there is one.

    Call this before reporting the goal's problems, because they may only be that run's unfinished work.

    A run with no rebalancing to do gets a warning. A real rebalance needs no check here, because it is
    refused when it tries to lock the cluster. A dry run takes no lock, so it gets that refusal here.
    """
    if not run.rebalance.has_work(goal):
        pending = (*run.members.leaving.pending_warnings(), *borrowed_setting_warnings(goal.views))
        await warn_of_other_run(run, (*goal.refusals, *goal.warnings, *pending))
    elif run.dry_run:
        other_run = await find_other_run(run.fleet, goal.views, run.lock)
        if other_run:
            raise Refused(other_run)


async def warn_of_other_run(run: Run, problems: Collection[Problem]) -> None:
    """Warn if another active run may have caused `problems`. Later warnings omit advice about its work."""
    holds_lock = run.lock is not None
    if holds_lock or not any(may_come_from_other_run(problem) for problem in problems):
        return
    other_run = await other_run_warning(run.fleet, run.views, problems)
    if other_run:
        run.warn((other_run,))
        run.warnings.revise = beside_other_run  # filters all later warnings
