"""Finds the shards of a live cluster and their replicas, and checks that each slot has exactly one owner."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import REBALANCE, STATUS, UP
from clusterboot.base.slots import ALL_SLOTS, union
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.members import find_members
from clusterboot.core.observe.running_jobs import running_jobs
from clusterboot.core.safety.preflight import away_node_ids
from clusterboot.core.safety.rescue import urgent_problems
from clusterboot.data.session import Session
from clusterboot.errors import Exit, Kind, NodeFailed, Problem, node_problem, raise_problems, refusal
from clusterboot.wire.ask import POLL_SECONDS, Asker
from clusterboot.wire.permissions import missing_permissions

_MAX_LOOKS = 10
_STATUS_HINT = f"run '{STATUS}' for the next step"

_LookFunction = Callable[[Session], Awaitable[tuple[Views, dict[str, Problem]]]]


def with_status_hint(problem: Problem, hint: str = _STATUS_HINT, *, as_command: bool = False) -> Problem:
    """Return the problem with a hint to run `status`. `as_command` also offers that command to scripts."""
    commands = (STATUS,) if as_command else ()
    return problem.with_hint(hint, commands=commands)._replace(kind=Kind.FOR_STATUS)


def slot_owners(views: Views) -> list[View]:
    """Return the primaries that own slots, in slot order."""
    owners = [view for view in views.primaries if view.me.slots]
    return sorted(owners, key=lambda view: view.me.slots.ranges)


def replicas_of(primary: View, views: Views) -> list[View]:
    """Return a primary's reachable replicas."""
    return [view for view in views.values() if view.me.primary_id == primary.id]


async def look_at_shards(session: Session, look: _LookFunction | None = None) -> Views:
    """Return the views of the nodes that answer. Raises unless each slot has exactly one owner among them.

    Also raises if keys are at risk, or if the user may not run INFO. An unreachable node that owns no slots
    gets only a warning, because a dead replica must not stop the nightly backup.

    `look` defaults to `look_at_nodes`.
    """
    if look is None:
        look = look_at_nodes
    for _ in range(_MAX_LOOKS):
        views, away = await look(session)
        problems = list(_unserved_problems(views, away)) or list(_dispute_refusals(views))
        is_outage = any(problem.exit is Exit.NODE for problem in problems)
        if not problems or is_outage:
            break
        # While slots are moving, nodes that are queried a moment apart may disagree about the owners. So
        # wait and look again.
        await asyncio.sleep(POLL_SECONDS)
    raise_problems(problems)
    raise_problems(_keys_at_risk_refusals(views))
    rejected_info = [(name, ("INFO",)) for name, view in views.items() if view.hides_info]
    raise_problems(await missing_permissions(session.fleet, rejected_info))
    _refuse_emptied_primaries(views)
    warnings = [problem._replace(exit=Exit.DONE) for problem in away.values()]
    session.warn(with_status_hint(problem) for problem in warnings)
    session.views = session.views.with_views(views)
    return views


def _keys_at_risk_refusals(views: Views) -> Iterator[Problem]:
    """Yield a refusal for each problem that puts keys at risk, unless the problem is transient.

    For example, a primary may have restarted empty. A backup would then lack that shard's keys, but would
    look complete.
    """
    hint = f"keys are at risk: run '{STATUS}' now for the next step"
    for problem in urgent_problems(views, ids={}):  # no IDs are needed, because no away nodes are passed
        if not problem.transient:
            yield with_status_hint(problem._replace(exit=Exit.REFUSED), hint, as_command=True)


def _refuse_emptied_primaries(views: Views) -> None:
    """Raise Refused if a primary is empty, and its replica has keys that could not be compared with it."""
    # Without the comparison, a primary that has lost its keys looks like a primary that never had any.
    empty = {view.id for view in slot_owners(views) if not view.key_count}
    for view in views.values():  # only a replica can have a `compare_error`
        if view.compare_error and view.me.primary_id in empty:
            message = f"{view.name} has keys, but its primary has none and may have started without its data."
            emptied = refusal("primary-emptied", message, view.name)
            # With this login, `status` cannot compare the keys either, so the hint asks for another login.
            hint = f"a sync may delete these keys. Run '{STATUS}' now, but with an administrator's login, "
            hint += "because this user cannot compare keys"
            raise_problems([with_status_hint(emptied, hint)])


async def look_at_nodes(session: Session) -> tuple[Views, dict[str, Problem]]:
    """Return the views of the members that answer, and the other members' problems by node ID."""
    topology = session.topology
    fleet = session.fleet
    look = await look_at(fleet, topology.names)
    if not look.views:
        # After an outage, the order in which servers start decides whether keys survive.
        hint = f"check its host and port; if all servers are down, run '{STATUS}' before starting any of them"
        stopped_causes = Cause.NOT_LISTENING | Cause.HUNG_UP
        problems = []
        for problem in look.away.values():
            if problem.cause in stopped_causes:
                problems.append(with_status_hint(problem, hint))
            else:
                problems.append(problem)
        raise NodeFailed(*problems)
    _, views = await find_members(fleet, topology, look.views)
    ids = away_node_ids(topology, views, look.away, fleet.ip)
    return views, {ids[name]: problem for name, problem in look.away.items()}


def _unserved_problems(views: Views, away: Mapping[str, Problem]) -> Iterator[Problem]:
    """Yield problems for the slots that no node in `views` serves.

    `away` has the problem of each unreachable node, by node ID.
    """
    missing = ALL_SLOTS - views.served_slots
    # Find the nodes that own missing slots but did not answer. The other nodes' lines describe them.
    absent_owner_by_id = {}
    for line in views.lines:
        if (line.slots & missing) and line.id not in views.name_by_id:
            absent_owner_by_id[line.id] = line
    for node_id, line in absent_owner_by_id.items():
        if node_id in away:
            name = away[node_id].node
            message = f"the shard with {line.slots.phrase} is unavailable: its primary {name} cannot be used."
            yield with_status_hint(node_problem("shard-unavailable", message, name), as_command=True)
            yield away[node_id].with_hint()  # drop the hint to start the node, which could lose keys
        else:
            message = f"the shard with {line.slots.phrase} is unavailable: its primary {line.address} is "
            message += "not in the topology."
            hint = f"add it under 'nodes'; if it is dead, {_STATUS_HINT}"
            yield with_status_hint(node_problem("shard-unavailable", message, line.address), hint)
    ownerless = missing - union(line.slots for line in absent_owner_by_id.values())
    if ownerless:
        refused = refusal("slots-missing", f"no node serves {ownerless.phrase}.", hint=f"run '{UP}' first")
        if views.fresh:
            yield refused._replace(kind=Kind.NEVER_FORMED)
        else:
            yield with_status_hint(refused)
        # Also name the other unreachable nodes, because they may own these slots.
        for node_id, problem in away.items():
            if node_id not in absent_owner_by_id:
                yield problem.with_hint()  # drop the hint, as above


def _dispute_refusals(views: Views) -> Iterator[Problem]:
    """Yield a refusal for each primary whose slots another node claims with the same or a higher epoch."""
    # If a node has answered, use only its own line, because gossip lags behind slot moves. If a node has not
    # answered, use the lines that the other nodes have about it.
    claims = {}  # a dict drops the duplicates, because many nodes repeat the same claim
    for line in views.lines:
        is_reliable = line.myself or line.id not in views.name_by_id
        if is_reliable and line.slots:
            claims[line.id, line.epoch, line.slots] = line
    # Leave out open slots, because both ends of a move may claim them.
    stable_claims = [line._replace(slots=line.slots - line.open_slots) for line in claims.values()]
    for view in slot_owners(views):
        own_slots = view.me.slots - view.me.open_slots
        others = (line for line in stable_claims if line.id != view.id)
        not_older = (line for line in others if line.epoch >= view.me.epoch)
        rivals = (line for line in not_older if line.slots & own_slots)
        if rival := next(rivals, None):
            rival_name = views.name_by_id.get(rival.id, rival.address)
            disputed = rival.slots & own_slots
            message = f"{view.name} and {rival_name} both claim {disputed.phrase}."
            yield with_status_hint(refusal("slots-disagree", message, view.name, rival_name), as_command=True)


async def refuse_moving_slots(fleet: Asker, views: Views) -> None:
    """Raise Refused if slots are being moved (by copying or atomically), or were left open."""
    # Ask the nodes for their running jobs only if the views show no move.
    names = [view.name for view in views.primaries if view.me.has_open_slots or view.in_atomic_move]
    if not names:
        jobs = await running_jobs(fleet, views)
        names = [job.node for job in jobs]
    if names:
        hint = f"wait for the move to finish; if it was interrupted, '{REBALANCE}' completes it"
        message = f"slots are being moved to or from {names[0]}."
        raise_problems([refusal("slots-open", message, names[0], hint=hint)])
