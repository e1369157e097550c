"""The start of a run: wait for all nodes, look at them, and refuse anything unsafe."""

from __future__ import annotations

import asyncio
from functools import partial
from math import inf

from clusterboot.base.addresses import is_ip_address
from clusterboot.base.causes import Cause
from clusterboot.base.wording import count_of, join_few
from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.core.goal.examine import Goal
from clusterboot.core.keys.compare_replicas import with_replica_diffs
from clusterboot.core.nodes.addressing import meet_address
from clusterboot.core.nodes.borrowed import with_marks
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.clone_search import find_clones
from clusterboot.core.observe.closer_look import RECHECK_SECONDS, examine_closely, find_urgent_problems
from clusterboot.core.observe.look import Look, end_of_waiting, look_at, waiting_note
from clusterboot.core.observe.machines import seen_machines
from clusterboot.core.observe.members import find_members
from clusterboot.core.observe.one_family import reach_by_one_family
from clusterboot.core.safety import preflight, rescue
from clusterboot.core.safety.absent_nodes import with_start_advice
from clusterboot.core.safety.preflight import away_node_ids, know_only_members
from clusterboot.core.up.extra_meets import new_address_meets
from clusterboot.core.up.for_clients import warn_about_setups
from clusterboot.core.up.refuse import check_before_changes, check_other_run, warn_of_other_run
from clusterboot.core.up.run import RETRY_SECONDS, Run, accept_goal, adopt_lowered, goal_for
from clusterboot.errors import Lasting, NodeFailed, Problem, error_from, raise_problems, warning
from clusterboot.events import Note, Phase
from clusterboot.topology import Topology
from clusterboot.wire.ask import now
from clusterboot.wire.resolve import resolve_announced

# Extra seconds after the deadline, so that the first look can name the nodes that did not answer.
_OVERTIME_SECONDS = 0.4


async def first_goal(run: Run) -> Goal:
    """Look at all nodes once they answer, and return what is missing. Raises problems that block the run."""
    run.report(Phase("look", count_of(len(run.names), "node")))
    # Extend the deadline by twice the overtime, so that the look in `_examine_all` runs out of time first.
    with run.deadline.extended(2 * _OVERTIME_SECONDS):
        takeover_goal = await run.rebalance.take_over_goal()
        if takeover_goal is not None:
            return takeover_goal
        try:
            goal = await _examine_with_wait(run)
        except NodeFailed as failed:
            await run.rebalance.finish_half_moved()
            await warn_of_other_run(run, failed.problems)
            raise
        await check_other_run(run, goal)
        goal = accept_goal(run, goal)
    await check_before_changes(run, goal)
    await warn_about_setups(run, goal)
    if not run.rebalance.has_work(goal):  # a rebalance calls `adopt_lowered` itself once it has the lock
        await adopt_lowered(run, seconds=inf)
    return goal


async def _examine_with_wait(run: Run) -> Goal:
    """Return the goal. With --wait, repeat all checks for as long as every refusal may clear."""
    members = run.members
    wait_until = end_of_waiting(run.request.wait, run.deadline.end)
    wait_left = run.request.wait
    while True:
        goal = await _examine_all(run, wait_left)
        awaited = _refusal_to_wait_for(goal) if run.request.waits_out_refusals else None
        wait_left = wait_until - now() - RECHECK_SECONDS
        if awaited is None or wait_left <= 0:
            return goal
        run.report(Note(f"waiting: {awaited.message.removesuffix('.')}"))
        await asyncio.sleep(RECHECK_SECONDS)
        run.members = members  # resolve the hostnames again, because a node may come back at another address


def _refusal_to_wait_for(goal: Goal) -> Problem | None:
    """Return a refusal that may clear, unless another one is certain to stay."""
    if any(problem.lasting is not Lasting.MAY_CLEAR for problem in goal.refusals):
        return None
    # A fail flag that is spreading or clearing differs in each look, so it stays unconfirmed for a while.
    candidates = (*goal.refusals, *goal.unconfirmed)
    return next((problem for problem in candidates if problem.lasting is Lasting.MAY_CLEAR), None)


async def _examine_all(run: Run, wait: float) -> Goal:
    """Look at all nodes and return the goal.

    Always waits for nodes that are loading their data, and `wait` seconds for other unusable nodes. Raises
    NodeFailed with a problem for each node that stays unusable, and TimeoutError if a node is still loading
    at the deadline. Also raises any urgent problems (`find_urgent_problems`).
    """
    # Allow some time past the deadline, so that the connection and reply timeouts expire first. Their errors
    # say more about a node than the deadline's error does.
    look = await _wait_for_all(run, wait, until=run.deadline.end + _OVERTIME_SECONDS)
    until = run.deadline.end + _OVERTIME_SECONDS  # a node's progress in loading may have moved the deadline
    fleet = run.fleet
    recorded = run.request.recorded_settings
    as_written = run.members.listed
    views = await reach_by_one_family(fleet, as_written, look.views)
    # Resolve after the look, because in a container network a hostname resolves only once its node runs.
    listed = await _resolve_hosts(run, as_written, views)
    members, views = await find_members(fleet, listed, views, gone=run.rebalance.gone, until=until)
    # Later looks keep these machines, so that the target does not change halfway.
    machines = seen_machines(fleet, members.leaving.extend(as_written), views, away_ids={})
    run.members = members.on_machines(machines)
    run.record_look(with_marks(views, recorded), away={})
    if run.views.fresh:
        return goal_for(run, run.views)
    # Only the search for urgent problems uses `compared`. All nodes answer, so `ids` and `away` are empty.
    compared = await with_replica_diffs(fleet, run.views, until)
    urgent = await find_urgent_problems(fleet, run.topology, compared, ids={}, away={}, until=until)
    raise_problems(problem for problem in urgent if not problem.transient)
    find_goal = partial(goal_for, run)
    goal = await examine_closely(fleet, run.topology, run.views, find_goal, recorded, until=run.deadline.end)
    if goal.clones:
        raise error_from((*goal.clones, *goal.refusals))
    return goal


async def _wait_for_all(run: Run, wait: float, until: float) -> Look:
    """Return a look in which all nodes answer.

    The first look must end by `until`. Any later looks must end by the run's deadline.
    """
    listed = run.members.listed
    # While waiting, reconnect the nodes that answer, unless this is a dry run or extra MEETs are turned off.
    rejoin = None
    if listed.extra_meets and not run.dry_run:
        rejoin = partial(_rejoin, run)
    look = await look_at(
        run.fleet, listed.names, until=until, wait=wait, report=run.report, while_waiting=rejoin
    )
    _check_away(run, look)
    if look.away:  # these nodes are loading their data
        run.report(waiting_note(look.away))
    while look.away:
        # Read the deadline again for each look, because progress in loading may move it.
        async with asyncio.timeout_at(run.deadline.end):
            await asyncio.sleep(RETRY_SECONDS)
            look = await look_at(run.fleet, listed.names)
        _check_away(run, look)
    return look


def _check_away(run: Run, look: Look) -> None:
    """Store a look in `run`. Raises NodeFailed if a node is away for any reason other than loading."""
    run.record_look(look.views, look.away)
    if any(problem.cause is not Cause.LOADING for problem in look.away.values()):
        listed = run.members.listed
        ids = away_node_ids(listed, look.views, look.away, run.fleet.ip)
        away = with_start_advice(look.away, ids, look.views, has_retire=bool(listed.retire))
        urgent = rescue.urgent_problems(look.views, ids, look.away)
        problems = prioritize((*urgent, *away.values()))
        raise NodeFailed(*problems)


async def _rejoin(run: Run, views: Views) -> None:
    """Reconnect the members that answer, so that the cluster can serve clients without the missing ones.

    This is skipped if any member knows a node outside the topology, because gossip would spread that node to
    all the members.
    """
    listed = run.members.listed
    nodes = {node.name: node for node in listed.nodes if node.name in views}
    present = listed._replace(nodes=tuple(nodes.values()))
    missing = set(listed.names) - views.keys()
    ids = away_node_ids(listed, views, missing, run.fleet.ip)
    if not know_only_members(views, ids):
        return
    away_ids = views.outside_lines  # after the check above, every ID without a view counts as a missing node
    if preflight.node_refusals(present, views, away_ids):
        return
    # This early check only avoids the queries below. The MEETs to send need the resolved addresses.
    if not new_address_meets(nodes, views):
        return
    clones = await find_clones(run.fleet, present, views)
    if clones:
        return  # Leave clones alone. `_examine_all` reports them once the missing nodes answer.
    views = await reach_by_one_family(run.fleet, present, views)
    try:
        resolved = await _resolve_hosts(run, present, views)
    except NodeFailed:
        return  # The hostname may resolve later.
    resolved_nodes = {node.name: node for node in resolved.nodes}
    needed_meets = new_address_meets(resolved_nodes, views)
    meets = run.meets.due_extra(needed_meets)
    run.meets.record_extra(meets)
    await run.actor.send(meets, views, extra=True)
    if meets:
        senders = list(dict.fromkeys(meet.node for meet in meets))  # without repeats, in order
        names = join_few(senders)
        text = f"{names} had lost contact with nodes that changed address. The new addresses were sent."
        run.warn([warning("rejoined", text)])


async def _resolve_hosts(run: Run, topology: Topology, views: Views) -> Topology:
    """Return the topology with an IP address for each node that is announced by hostname."""
    hosts = {}  # for each node, its announced host and the IP address from its view
    for node in topology.nodes:
        view = views[node.name]
        announced_host, _, _ = meet_address(node, view)
        hosts[node.name] = (announced_host, view.ip)
    if all(is_ip_address(announced_host) for announced_host, _ in hosts.values()):
        return topology
    return await resolve_announced(topology, hosts, run.deadline.end)
