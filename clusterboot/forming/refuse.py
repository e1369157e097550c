"""The last checks before the first change: refusals that depend on the plan or need extra queries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from clusterboot.control.act import command_for
from clusterboot.errors import Exit, NodeFailed, Problem, raise_problems
from clusterboot.forming.run import Run
from clusterboot.goal.examine import Goal
from clusterboot.keys.unserved_keys import keys_elsewhere_problems, unchecked_warnings, unserved_warnings
from clusterboot.plan.steps import MoveSlots
from clusterboot.wire.permissions import missing_permissions


async def check_before_changes(run: Run, goal: Goal) -> None:
    """Raise all problems that block the plan and can be found only by querying nodes. Changes nothing."""
    views, steps = goal.views, goal.full_plan.steps
    lost: Mapping[str, int] = {}
    unchecked: Iterable[Problem] = ()
    try:
        lost = await run.rebalance.count_unserved(goal)
    except NodeFailed as error:
        unchecked = unchecked_warnings(error)
    with_keys = (view for view in views.primaries if view.key_count)
    holders = [view.name for view in with_keys if not run.rebalance.gets_slots_back(view, lost)]
    problems = await keys_elsewhere_problems(run.fleet, steps, holders, lost)
    problems += await run.rebalance.other_run_refusals(goal)
    commands = [(step.node, command_for(step, views)) for step in steps if not isinstance(step, MoveSlots)]
    lacking = await missing_permissions(run.fleet, commands, run.rebalance.permission_probes(goal))
    if run.dry_run and len(commands) == len(steps):
        # In a dry run, missing permissions are only warnings, so that a read-only user still gets the plan.
        # Plans with moves are the exception, because moves have to be measured. One warning per user is
        # enough, because its hint covers all nodes.
        by_advice = {problem.advice: problem._replace(exit=Exit.DONE) for problem in reversed(lacking)}
        run.warn(reversed(by_advice.values()))
    else:
        problems += lacking
    raise_problems(problems)
    run.warn(unchecked)
    run.warn(run.rebalance.unfixed(unserved_warnings(views, lost)))
