"""Forms a cluster: sends the plan, follows it until the cluster is Ready, and replans if progress stalls.

The caller sets the time limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from clusterboot.base.wording import count_of
from clusterboot.core.goal.examine import Goal, mid_run_problems
from clusterboot.core.nodes.borrowed import handshake_seconds, no_boost_reason
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.clone_search import find_clones
from clusterboot.core.observe.look import restarted_since
from clusterboot.core.observe.tls_cost import tls_link_seconds
from clusterboot.core.plan.steps import Meet, MoveSlots, Plan, Replicate
from clusterboot.core.safety.ownerless_slots import ownerless_slots_problem
from clusterboot.core.up.busy_nodes import BusyNodes
from clusterboot.core.up.follow import follow_plan
from clusterboot.core.up.new_primaries import NewPrimaries
from clusterboot.core.up.replica_listing import wait_for_listing
from clusterboot.core.up.replica_streams import ReplicaStreams
from clusterboot.core.up.run import RETRY_SECONDS, Run, poll_goal
from clusterboot.core.up.standstill import Standstill
from clusterboot.errors import NodeFailed, error_from, raise_problems
from clusterboot.events import Phase


async def form(run: Run, goal: Goal) -> Goal:
    """Send the missing steps and follow them until the goal is reached.

    Raises the problems that block the run. Raises OutOfTime when all remaining problems need the user's help.
    """
    boost = run.boost
    skip_reason = boost_skip_reason(run, goal)
    if skip_reason is None:
        run.report(Phase("lower", count_of(len(run.names), "node")))
        link_seconds = await tls_link_seconds(run.fleet, goal.views)
        node_timeout = await boost.lower(goal.views, tls_link_seconds=link_seconds)
    else:
        node_timeout = await boost.skip(skip_reason, goal.views)
    handshake_lifetime = handshake_seconds(node_timeout)
    # A node that lists only itself is not a member yet.
    members = [name for name, view in goal.views.items() if len(view.peers) > 1]
    new_primaries = NewPrimaries(run, goal)
    # A run that only joins the nodes attaches no replicas.
    streams = ReplicaStreams(run.fleet, Views() if run.mesh_only else goal.views)
    run_hooks = (new_primaries, streams)
    await new_primaries.lower_timers()
    has_replanned = False
    stuck = False  # whether the previous plan stalled
    standstill = Standstill(run, handshake_lifetime)
    busy_nodes = BusyNodes(boost)
    while True:
        goal = await _check_owners(run, goal)
        planned_views = goal.views
        if skip_reason is not None:
            await _turn_off_stale_reads(run, goal)
        local_steps = [step for step in goal.plan.steps if not isinstance(step, Meet | Replicate | MoveSlots)]
        await run.actor.send(local_steps, planned_views)
        # After replanning, skip the MEETs that were sent recently, because their handshakes may still be
        # under way. But if the run was stuck, send all MEETs.
        min_age = 0.0
        if has_replanned and not stuck:
            min_age = boost.handshake_seconds(minimum=handshake_lifetime)
        meets = run.meets.take_due_planned(goal.plan.meets, min_age)
        if meets:
            run.report(Phase("meet", _describe(meets)))
            await run.actor.send(meets, planned_views, again=has_replanned)
        # `follow_plan` sends the REPLICATE steps, each as soon as the replica knows its primary.
        stop_reason = await follow_plan(run, goal, handshake_lifetime, run_hooks, standstill)
        if members and stop_reason != "changed":
            await _check_clones(run, members, planned_views)
        if stop_reason == "ready":
            boosted = boost.report().used and skip_reason is None
            all_answered = await _wait_for_replicas(run, streams, boosted=boosted)
            if all_answered:
                # The run's goal keeps the plan that was followed. The returned goal has nothing left to do.
                run.set_goal(goal._replace(views=run.views))
                empty_plan = Plan(steps=(), groups=goal.plan.groups)
                return goal._replace(views=run.views, plan=empty_plan)
        # Replan in all other cases. "stuck" means that steps were lost: they had no effect within a
        # handshake's lifetime. "changed" means that a role has changed, or that a node is back and may have
        # been replaced. With "ready", a node stopped answering during `_wait_for_replicas`.
        stuck = stop_reason == "stuck"
        if not stuck:
            standstill = Standstill(run, handshake_lifetime)  # restarts the idle clock
        goal = await poll_goal(run, stuck=stuck)
        has_replanned = True
        restarted = restarted_since(planned_views, goal.views)
        run.meets.forget(restarted)
        await boost.lower_again(restarted.values())
        # If the run is stuck and links are still missing, raise the low timeouts, because the nodes may be
        # too slow for such timeouts. If all links are up, leave the timeouts alone: the nodes may simply have
        # just started, and a node rejects writes for its first two seconds.
        assert run.verdict is not None, "accept_goal has judged"
        if stuck and not run.verdict.mesh:
            relaxed_timeout = await busy_nodes.relax_timeouts(goal.views)
            if relaxed_timeout is not None:
                handshake_lifetime = handshake_seconds(relaxed_timeout)


async def _wait_for_replicas(run: Run, streams: ReplicaStreams, *, boosted: bool) -> bool:
    """Wait until the replicas get their stream, and clients can find them. Return False if a node fails."""
    if run.mesh_only:
        return True
    with suppress(TimeoutError):
        async with asyncio.timeout(run.deadline.remaining() / 2):  # leave time for the rest of the run
            if not await streams.wait(run.views):
                return False
            if not streams.rejected:  # otherwise the offsets stay 0, and no node lists the replicas
                return await wait_for_listing(run, boosted=boosted)
    return True


async def _turn_off_stale_reads(run: Run, goal: Goal) -> None:
    """Turn off stale reads on each node that is about to become a replica of a primary with keys.

    Otherwise the node would report those keys as missing until it has synced. This also applies to a drained
    primary that has no replicas. The setting is reverted once the cluster is Ready.
    """
    boost_allowed = run.request.boost and run.topology.boost
    if not boost_allowed and not run.rebalance.has_stages:
        return  # the user wants new nodes' settings left alone
    for replica in replicas_lacking_keys(goal):
        with suppress(NodeFailed):  # when the node is back, the run makes a new plan
            await run.boost.borrow([replica.name], stale_reads=True)  # True turns them off
    run.warn(run.boost.warnings)


def replicas_lacking_keys(goal: Goal) -> Iterator[View]:
    """Yield the nodes that the plan turns into replicas of a primary with keys."""
    for step in goal.plan.steps:
        if not isinstance(step, Replicate):
            continue
        replica = goal.views[step.node]
        primary = goal.views[step.primary]
        # Skip a node that already replicates this primary. It has the right data, and its step only gives it
        # the primary's new address.
        if primary.key_count and replica.me.primary_id != primary.id:
            yield replica


async def _check_clones(run: Run, members: Collection[str], planned_views: Views) -> None:
    """Raise an error if a clone has appeared since the first look.

    Checks only the nodes that were already `members`: new nodes have no clones, and their new links would
    look suspicious.
    """
    clones = await find_clones(run.fleet, run.topology, run.views.only(members))
    if clones:
        problems = mid_run_problems(ids={}, views=planned_views, problems=clones, acted=bool(run.actor.done))
        raise error_from(problems)


async def _check_owners(run: Run, goal: Goal) -> Goal:
    """Return the goal to follow. Raises NodeFailed if its plan assigns slots that have lost their owner."""
    if ownerless_slots_problem(goal.plan.steps, run.served):
        # Look again before failing. Nodes are not read at the same moment, so a slot that is changing owners
        # can seem to have none.
        await asyncio.sleep(RETRY_SECONDS)
        goal = await poll_goal(run)
        problem = ownerless_slots_problem(goal.plan.steps, run.served)
        raise_problems([problem])  # does nothing for None
    return goal


def boost_skip_reason(run: Run, goal: Goal) -> str | None:
    """Return why timers must not be lowered, or None if they may be."""
    has_replicas = any(place.primary is not None for place in goal.target.places.values())
    attaches_replicas = has_replicas and not run.mesh_only
    return no_boost_reason(run.topology, goal.views, wanted=run.request.boost, replicas=attaches_replicas)


def _describe(meets: Sequence[Meet]) -> str:
    """Return a short description of MEETs, such as "5 MEETs around a"."""
    description = count_of(len(meets), "MEET")
    senders = {meet.node for meet in meets}
    if len(senders) == 1:
        description += f" around {meets[0].node}"
    return description
