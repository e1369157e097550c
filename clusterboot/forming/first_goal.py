"""The start of a run: wait for all nodes, look at them, and refuse anything unsafe."""

from __future__ import annotations

import asyncio
from functools import partial

from clusterboot.base.addresses import is_numeric
from clusterboot.base.wording import count, shortened
from clusterboot.diagnosis.priority import in_order
from clusterboot.errors import Cause, NodeFailed, from_problems, raise_problems, warning
from clusterboot.events import Phase
from clusterboot.forming.extra_meets import moved_meets
from clusterboot.forming.refuse import refuse
from clusterboot.forming.run import RETRY_SECONDS, Run, assess, examined, find_lowered
from clusterboot.goal.examine import Goal
from clusterboot.keys.compare_replicas import with_differences
from clusterboot.nodes.addressing import meeting_point
from clusterboot.nodes.borrowed import with_marks
from clusterboot.nodes.views import Views
from clusterboot.observe.clone_search import find_clones
from clusterboot.observe.closer_look import examine_closely, find_urgent
from clusterboot.observe.look import Look, look_at, waiting_for
from clusterboot.observe.members import find_members
from clusterboot.safety import preflight, rescue
from clusterboot.safety.absent_nodes import with_way_out
from clusterboot.safety.preflight import ids_of_away, know_only_members
from clusterboot.topology import Topology
from clusterboot.wire.resolve import resolve_announced

# Extra seconds after the deadline, so that the first look can name the nodes that did not answer.
_LATE_SECONDS = 0.4


async def first_goal(run: Run) -> Goal:
    """Look at all nodes once they answer, and return what is missing. Raises problems that block the run."""
    run.report(Phase("look", count(len(run.names), "node")))
    with run.deadline.extended(2 * _LATE_SECONDS):  # extra time to name the nodes that did not answer
        if (goal := await run.rebalance.take_over_goal()) is not None:
            return goal
        try:
            goal = await _examine_all(run)
        except NodeFailed:
            await run.rebalance.finish_half_moved()
            raise
        goal = assess(run, goal)
    await refuse(run, goal)
    if not run.rebalance.has_work(goal):  # a rebalance calls `find_lowered` itself once it holds the lock
        await find_lowered(run, None)
    return goal


async def _examine_all(run: Run) -> Goal:
    """Look at all nodes and return the goal.

    Always waits for nodes that are loading their data, and with --wait also for other unusable nodes. Raises
    NodeFailed with a problem for each node that stays unusable, and TimeoutError if a node is still loading
    at the deadline. Also raises any urgent problems (`find_urgent`).
    """
    # Let the connection and reply timeouts expire first, because their errors say more about a node.
    until = run.deadline.end + _LATE_SECONDS
    own, asked, fleet = run.members.own, run.request, run.fleet
    # While waiting, reconnect the nodes that answer, unless this is a dry run or extra MEETs are turned off.
    meanwhile = partial(_rejoin, run) if own.extra_meets and not run.dry_run else None
    names = own.names
    look = await look_at(fleet, names, until=until, wait=asked.wait, report=run.report, meanwhile=meanwhile)
    _check_away(run, look)
    if look.away:
        run.report(waiting_for(look.away))
        async with asyncio.timeout_at(run.deadline.end):
            while look.away:
                await asyncio.sleep(RETRY_SECONDS)
                look = await look_at(fleet, names)
                _check_away(run, look)
    # Resolve after the look, because in a container network a hostname resolves only once its node runs.
    own = await _resolved(run, own, look.views)
    members, views = await find_members(fleet, own, look.views, gone=run.rebalance.gone, until=until)
    run.members = members
    run.looked(with_marks(views, asked.recorded), {})
    if run.views.fresh:
        return examined(run, run.views)
    compared = await with_differences(fleet, run.views, until)
    urgent = await find_urgent(fleet, run.topology, compared, {}, {}, until=until)
    raise_problems(problem for problem in urgent if not problem.passes)
    find, until = partial(examined, run), run.deadline.end
    goal = await examine_closely(fleet, run.topology, run.views, find, asked.recorded, until=until)
    if goal.clones:
        raise from_problems((*goal.clones, *goal.refusals))
    return goal


def _check_away(run: Run, look: Look) -> None:
    """Store a look in `run`. Raises NodeFailed if a node is away for any reason other than loading."""
    run.looked(look.views, look.away)
    if any(problem.cause is not Cause.LOADING for problem in look.away.values()):
        ids = ids_of_away(run.members.own, look.views, look.away, run.fleet.ip)
        away = with_way_out(look.away, ids, look.views, retiring=bool(run.members.own.retire)).values()
        raise NodeFailed(*in_order((*rescue.urgent_problems(look.views, ids, look.away), *away)))


async def _rejoin(run: Run, views: Views) -> None:
    """Reconnect the members that answer, so that the cluster can serve clients without the missing ones.

    This is skipped if any member knows a node outside the topology, because gossip would spread that node to
    all the members.
    """
    own = run.members.own
    there = own._replace(nodes=tuple(node for node in own.nodes if node.name in views))
    ids = ids_of_away(own, views, {*own.names} - views.keys(), run.fleet.ip)
    nodes = {node.name: node for node in there.nodes}
    if not know_only_members(views, ids) or preflight.node_refusals(there, views, views.outside):
        return
    # Leave clones alone. The first look reports them once the missing nodes answer.
    if not moved_meets(nodes, views) or await find_clones(run.fleet, there, views):
        return
    try:
        there = await _resolved(run, there, views)
    except NodeFailed:
        # The hostname may resolve later.
        return
    lost = run.meets.rested(moved_meets({node.name: node for node in there.nodes}, views))
    run.meets.note_extra(lost)
    await run.actor.send(lost, views, extra=True)
    if lost:
        names = shortened(list(dict.fromkeys(meet.node for meet in lost)))
        text = f"{names} had lost contact with nodes that changed address. The new addresses were sent."
        run.warn([warning("rejoined", text)])


async def _resolved(run: Run, topology: Topology, views: Views) -> Topology:
    """Return the topology with an IP address for each node that is announced by hostname."""
    hosts = {
        node.name: (meeting_point(node, views[node.name])[0], views[node.name].ip) for node in topology.nodes
    }
    if all(is_numeric(host) for host, _ in hosts.values()):
        return topology
    return await resolve_announced(topology, hosts, run.deadline.end)
