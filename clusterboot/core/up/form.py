"""Forms a cluster: sends the plan, follows it until the cluster is Ready, and replans if progress stalls.

The caller sets the time limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from clusterboot.base.wording import count_of
from clusterboot.core.goal.examine import Goal, mid_run_problems
from clusterboot.core.nodes.borrowed import handshake_seconds, no_boost_reason
from clusterboot.core.observe.clone_search import find_clones
from clusterboot.core.observe.look import restarted_since
from clusterboot.core.plan.steps import Meet, MoveSlots, Plan, Replicate
from clusterboot.core.safety.ownerless_slots import ownerless_slots_problem
from clusterboot.core.up.follow import follow_plan
from clusterboot.core.up.new_primaries import NewPrimaries
from clusterboot.core.up.new_replicas import pin_new_replicas
from clusterboot.core.up.replica_listing import ReplicaListing
from clusterboot.core.up.run import RETRY_SECONDS, Run, poll_goal
from clusterboot.core.up.standstill import Standstill
from clusterboot.errors import error_from, raise_problems
from clusterboot.events import Phase


async def form(run: Run, goal: Goal) -> Goal:
    """Send the missing steps and follow them until the goal is reached.

    Raises the problems that block the run, or OutOfTime once only the user can fix the remaining problems.
    """
    boost, skip_reason = run.boost, boost_skip_reason(run, goal)
    if skip_reason is None:
        run.report(Phase("lower", count_of(len(run.names), "node")))
        wait = handshake_seconds(await boost.lower(goal.views))
    else:
        wait = handshake_seconds(await boost.skip(skip_reason, goal.views))
    members = [name for name, view in goal.views.items() if len(view.peers) > 1]
    new_primaries, listing = NewPrimaries(run, goal), ReplicaListing(run, goal)
    await new_primaries.lower_timers()
    again, stuck = False, True
    standstill = Standstill(run, wait)
    while True:
        goal = await _check_owners(run, goal)
        views = goal.views
        if skip_reason is not None:
            await pin_new_replicas(run, goal)
        local_steps = [step for step in goal.plan.steps if not isinstance(step, Meet | Replicate | MoveSlots)]
        await run.actor.send(local_steps, views)
        min_age = 0.0 if stuck else boost.handshake_seconds(wait)
        if meets := run.meets.take_due_planned(goal.plan.meets, min_age):
            run.report(Phase("meet", _describe(meets)))
            await run.actor.send(meets, views, again=again)
        # Sends REPLICATE to each replica as soon as it knows its primary.
        stop_reason = await follow_plan(run, goal, wait, (new_primaries, listing), standstill)
        # A clone may have appeared since the first look. Check only the nodes that were already members: new
        # nodes have no clones, and their new links would look suspicious.
        check_clones = members and stop_reason != "changed"
        if check_clones and (clones := await find_clones(run.fleet, run.topology, run.views.only(members))):
            raise error_from(mid_run_problems({}, views, clones, acted=bool(run.actor.done)))
        if stop_reason == "ready" and await listing.wait(boosted=boost.report().used and skip_reason is None):
            run.set_goal(goal._replace(views=run.views))
            return goal._replace(views=run.views, plan=Plan((), goal.plan.groups))
        # "stuck" means that steps were lost: they had no effect within a handshake's lifetime. "changed"
        # means that a role has changed, or that a node is back and may have been replaced. Replan either way.
        stuck = stop_reason == "stuck"
        if not stuck:
            standstill = Standstill(run, wait)
        goal, again = await poll_goal(run, stuck=stuck), True
        restarted = restarted_since(views, goal.views)
        run.meets.forget(restarted)
        await boost.lower_again(restarted.values())
        # If links are still missing, raise the low timeouts, because the nodes may be too slow for them. With
        # all links up, the nodes may simply have just started, and reject writes for two seconds.
        assert run.verdict is not None, "accept_goal has judged"
        relaxed = await boost.relax_timeouts() if stuck and not run.verdict.mesh else None
        wait = wait if relaxed is None else handshake_seconds(relaxed)


async def _check_owners(run: Run, goal: Goal) -> Goal:
    """Return the goal to follow. Raises NodeFailed if it would assign slots that have lost their owner."""
    if ownerless_slots_problem(goal.plan.steps, run.served):
        # Nodes are not read at the same moment, so a slot may only have been on its way to another owner.
        await asyncio.sleep(RETRY_SECONDS)
        goal = await poll_goal(run)
        raise_problems([ownerless_slots_problem(goal.plan.steps, run.served)])
    return goal


def boost_skip_reason(run: Run, goal: Goal) -> str | None:
    """Return why timers must not be lowered, or None if they may be."""
    replicas = not run.mesh_only and any(place.primary is not None for place in goal.target.places.values())
    return no_boost_reason(run.topology, goal.views, wanted=run.request.boost, replicas=replicas)


def _describe(meets: Sequence[Meet]) -> str:
    """Return a short description of MEETs, such as "5 MEETs around a"."""
    hubs = {step.node for step in meets}
    around = f" around {next(iter(hubs))}" if len(hubs) == 1 else ""
    return f"{count_of(len(meets), 'MEET')}{around}"
