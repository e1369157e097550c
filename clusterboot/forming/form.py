"""Forms a cluster: sends the plan, follows it until the cluster is Ready, and replans if progress stalls.

The caller sets the time limit.
"""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.wording import count
from clusterboot.errors import from_problems
from clusterboot.events import Phase
from clusterboot.forming.follow import follow
from clusterboot.forming.new_primaries import Newcomers
from clusterboot.forming.run import Run, next_goal
from clusterboot.forming.standstill import Standstill
from clusterboot.goal.examine import Goal, during_run
from clusterboot.nodes.borrowed import handshake_seconds, why_no_boost
from clusterboot.observe.clone_search import find_clones
from clusterboot.observe.look import restarted_since
from clusterboot.plan.steps import Meet, MoveSlots, Plan, Replicate


async def form(run: Run, goal: Goal) -> Goal:
    """Send the missing steps and follow them until the goal is reached.

    Raises the problems that block the run, or OutOfTime once only the user can fix the remaining problems.
    """
    boost, skipped = run.boost, no_boost(run, goal)
    if skipped is None:
        run.report(Phase("lower", count(len(run.names), "node")))
        wait = handshake_seconds(await boost.lower(goal.views))
    else:
        wait = handshake_seconds(await boost.skip(skipped, goal.views))
    members = [name for name, view in goal.views.items() if len(view.peers) > 1]
    newcomers = Newcomers(run, goal)
    await newcomers.lower()
    again, stuck = False, True
    standstill = Standstill(run, wait)
    while True:
        views = goal.views
        local_steps = [step for step in goal.plan.steps if not isinstance(step, Meet | Replicate | MoveSlots)]
        await run.actor.send(local_steps, views)
        if meets := run.meets.not_recently_sent(
            goal.plan.meets, 0.0 if stuck else boost.handshake_seconds(wait)
        ):
            run.report(Phase("meet", _describe(meets)))
            await run.actor.send(meets, views, again=again)
        # Sends REPLICATE to each replica as soon as it knows its primary.
        followed = await follow(run, goal, wait, newcomers, standstill)
        # A clone may have appeared since the first look. Check only the nodes that were already members: new
        # nodes have no clones, and their new links would look suspicious.
        doubtful = members and followed != "changed"
        if doubtful and (clones := await find_clones(run.fleet, run.topology, run.views.only(members))):
            raise from_problems(during_run({}, views, clones, acted=bool(run.actor.done)))
        if followed == "ready":
            run.follow(goal._replace(views=run.views))
            return goal._replace(views=run.views, plan=Plan((), goal.plan.groups))
        # "stuck" means that steps were lost: they had no effect within a handshake's lifetime. "changed"
        # means that a role has changed, or that a node is back and may have been replaced. Replan either way.
        stuck = followed == "stuck"
        if not stuck:
            standstill = Standstill(run, wait)
        goal, again = await next_goal(run, stuck=stuck), True
        restarted = restarted_since(views, goal.views)
        run.meets.forget(restarted)
        await boost.lower_again(restarted.values())
        # If links are still missing, raise the low timeouts, because the nodes may be too slow for them. With
        # all links up, the nodes may simply have just started, and reject writes for two seconds.
        assert run.verdict is not None, "assess has judged"
        eased = await boost.ease() if stuck and not run.verdict.mesh else None
        wait = wait if eased is None else handshake_seconds(eased)


def no_boost(run: Run, goal: Goal) -> str | None:
    """Return why timers must not be lowered, or None if they may be."""
    replicas = not run.mesh_only and any(spot.primary is not None for spot in goal.target.spots.values())
    return why_no_boost(run.topology, goal.views, wanted=run.request.boost, replicas=replicas)


def _describe(meets: Sequence[Meet]) -> str:
    """Return a short description of MEETs, such as "5 MEETs around a"."""
    hubs = {step.node for step in meets}
    around = f" around {next(iter(hubs))}" if len(hubs) == 1 else ""
    return f"{count(len(meets), 'MEET')}{around}"
