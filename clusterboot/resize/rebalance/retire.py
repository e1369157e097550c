"""Removes retiring members: all nodes forget them, they are reset, and polling confirms that they are gone.

The order matters. A running node that is only forgotten rejoins the cluster. On Valkey 9.1 it rejoins within
a second, because it meets every node that has no link to it (valkey#2788). A node that is reset before it is
forgotten stays listed on the nodes that knew it. So all nodes first forget all retiring IDs together.
CLUSTER FORGET bans an ID for 60 s, and the resets follow within that time. The resets are HARD, which gives
each node a new ID.

A single loop does this: look, forget the IDs that are still listed, and reset the nodes that are still in a
cluster. The same loop finishes a killed run's work. It also removes a node again if the node has rejoined
because another node was paused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence

from clusterboot.base.wording import count_of, duration, join_few
from clusterboot.core.control import persistence
from clusterboot.core.control.act import Actor
from clusterboot.core.keys.key_copies import nodes_losing_keys
from clusterboot.core.nodes.data_files import Persistence
from clusterboot.core.nodes.saves import is_saving
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.look import Look, look_at
from clusterboot.core.plan.steps import Forget, Reset, Step
from clusterboot.core.safety.leaving import Leaver
from clusterboot.core.safety.rescue import merged_cluster_problems
from clusterboot.core.up.run import Run
from clusterboot.errors import NodeFailed, Problem, Refused, refusal
from clusterboot.resize.rebalance.stop_servers import RetiredServers
from clusterboot.resize.redirects import wait_until_unused
from clusterboot.wire.ask import FAST_POLL_SECONDS, POLL_SECONDS, Asker, now
from clusterboot.wire.replies import Command, Reply

# If the cluster has Valkey nodes, a removal is done only after no node has listed the removed nodes for this
# many seconds. Until then, a removed node could still rejoin (valkey#2788).
_QUIET_SECONDS = 1.0
# A retiring node counts as unused once it has redirected no client for this many seconds.
_IDLE_SECONDS = 3.0
# Without a stop command, a longer idle time applies. The reset server then keeps running, so a client that
# stays connected to it keeps failing.
_IDLE_SECONDS_WITHOUT_STOP = 5.0
# Clients get this many seconds to leave: redis-py refreshes its slot map only on every fifth MOVED.
_MAX_DRAIN_SECONDS = 10.0
# Max seconds for removing all retiring nodes. This fits within the 60 s ban.
_RETIRE_SECONDS = 50.0
# A retiring primary's replicas are reset first. The primary's reset waits at most this many seconds for them.
_REPLICA_RESET_SECONDS = 0.5
# This command makes a retiring node's remaining clients reconnect elsewhere. If they stayed connected, they
# would get CLUSTERDOWN after the reset.
_KILL_CLIENTS: Command = ("CLIENT", "KILL", "TYPE", "normal")
_MYID: Command = ("CLUSTER", "MYID")


async def retire(run: Run, servers: RetiredServers, steps: Iterable[Step]) -> tuple[str, ...]:
    """Make all members forget the nodes that `steps` retire. Reset and stop these nodes; return their names.

    A retiring node whose ID has changed was reset by an earlier run, so only its old ID is forgotten.

    Raises Refused, without changing anything, if a retiring node still has slots or keys, has replicas that
    are not retiring, or is in another cluster. Raises NodeFailed if a node does not answer, rejects a
    command, or keeps rejoining.
    """
    fleet = run.fleet
    actor = run.actor
    leavers, staying = _split_members(run, steps)
    look = await _look_and_check(fleet, staying, leavers)
    names_by_id = {leaver.id: leaver.name for leaver in leavers}  # every ID to forget
    running = _running_leavers(leavers)
    # By name, the current ID of each server that this run resets.
    current_ids = {leaver.name: leaver.id for leaver in running if look.views[leaver.name].id == leaver.id}
    waited = await _wait_until_idle(run, current_ids, look.views)
    if waited:
        # A retiring replica may have been promoted during the wait, so check again.
        look = await _look_and_check(fleet, staying, leavers)
    has_valkey = any(view.kind == "valkey" for view in look.views.values())
    quiet_seconds = _QUIET_SECONDS if has_valkey else 0.0
    start = now()  # `_RETIRE_SECONDS` count from here, and start over once servers are emptied and stopped
    quiet_since = start
    # `_reset` adds each node that it resets to `disks`. The files of these nodes have yet to be emptied.
    disks: dict[str, Persistence] = {}
    while True:
        reason = _why_not_gone(look, staying, leaving=current_ids, names_by_id=names_by_id)
        if reason is not None:
            if now() - start >= _RETIRE_SECONDS:
                elapsed = duration(_RETIRE_SECONDS)
                message = f"{reason.removesuffix('.')}, {elapsed} after all nodes were told to forget the "
                message += "retiring nodes."
                hint = "stop the retiring node's server, then rerun the same command"
                raise NodeFailed.of("not-gone", message, hint=hint)
            views = look.views
            await _forget(actor, views, staying, leaving=current_ids, names_by_id=names_by_id)
            answering = [name for name in current_ids if name in views]
            to_reset = {name: current_ids[name] for name in answering if not _is_alone(views[name])}
            new_ids = await _reset(fleet, actor, to_reset, views, disks)
            current_ids |= new_ids
            names_by_id |= {new_id: name for name, new_id in new_ids.items()}
            quiet_since = now()
            await asyncio.sleep(FAST_POLL_SECONDS if new_ids else POLL_SECONDS)
        elif disks:
            # Stop the servers now, without waiting for `quiet_seconds`. Clients fail until the servers stop.
            await servers.empty_and_stop(disks)
            # Stop looking at the servers that `empty_and_stop` has just marked as away.
            current_ids = {name: current_ids[name] for name in current_ids if name not in run.members.away}
            disks = {}
            start = now()
        elif now() - quiet_since >= quiet_seconds:
            break
        else:
            await asyncio.sleep(POLL_SECONDS)
        look = await look_at(fleet, (*staying, *current_ids))
    return tuple(leaver.name for leaver in leavers)


async def _wait_until_idle(run: Run, names: Collection[str], views: Views) -> bool:
    """Wait until these nodes have finished saving and their clients have left.

    Returns whether any of the nodes was saving or had clients.
    """
    saving = [view for view in views.only(names).values() if is_saving(view.info)]
    await asyncio.gather(*(persistence.wait_for_saves(run.fleet, view, run.report) for view in saving))
    idle_seconds = _IDLE_SECONDS if run.request.stop else _IDLE_SECONDS_WITHOUT_STOP
    # Wait for clients for at most half of the remaining time, so that a short --timeout is not used up.
    limit = min(_MAX_DRAIN_SECONDS + idle_seconds, run.deadline.remaining() / 2)
    had_clients = await wait_until_unused(
        run.fleet, names, quiet_seconds=idle_seconds, max_seconds=limit, report=run.report
    )
    return had_clients or bool(saving)


def _split_members(run: Run, steps: Iterable[Step]) -> tuple[list[Leaver], list[str]]:
    """Return the members that `steps` remove (running nodes first), and the names of the staying members.

    A staying member may still retire in a later stage.
    """
    ids = {step.id for step in steps if isinstance(step, Forget | Reset)}
    leavers = [leaver for leaver in run.members.leaving.leavers if leaver.id in ids]
    leaver_names = {leaver.name for leaver in leavers}
    staying = [name for name in run.names if name not in leaver_names]
    not_running = [leaver for leaver in leavers if leaver.node is None]
    leavers_running_first = _running_leavers(leavers) + not_running
    return leavers_running_first, staying


async def _look_and_check(fleet: Asker, staying: Sequence[str], leavers: Sequence[Leaver]) -> Look:
    """Look at all members. Raises as `retire` does if a member does not answer or must not be removed."""
    running = [leaver.name for leaver in _running_leavers(leavers)]
    look = await look_at(fleet, (*staying, *running))
    if problems := _removal_refusals(staying, leavers, look.all_views):
        raise Refused(*problems)
    # Check that no keys are lost with a retiring replica that is not in sync. If the replica has just come
    # from another cluster, it may have the last copy of that cluster's keys.
    staying_views = look.views.only(staying)
    replicas_with_keys = [view for view in look.views.values() if view.me.is_replica and view.key_count]
    unsynced_names = {view.name for view in replicas_with_keys if not view.in_sync}
    unsynced_leavers = look.views.only(unsynced_names - staying_views.keys())
    if unsynced_leavers:
        losing = await nodes_losing_keys(fleet, staying_views, unsynced_leavers)
        problems = list(merged_cluster_problems(staying_views, unsynced_leavers, losing))
        if problems:
            raise Refused(*problems)
    return look


def _removal_refusals(staying: Sequence[str], leavers: Sequence[Leaver], views: Views) -> list[Problem]:
    """Return every reason why these nodes must not be removed."""
    problems = []
    for leaver in leavers:
        name = leaver.name
        node_id = leaver.id
        lines = views.lines_about(node_id).items()
        owners = [member for member, line in lines if line.slots or line.has_open_slots]
        if owners:
            message = f"cannot remove {name}: it still has slots, according to {join_few(owners)}."
            hint = "rerun the same command, which moves the remaining slots first"
            problems.append(refusal("still-has-slots", message, node=name, hint=hint))
        replicas = [other for other in staying if views[other].me.primary_id == node_id]
        if replicas:
            message = f"cannot remove {name}: it is still the primary of {join_few(replicas)}."
            hint = "rerun the same command, which moves its replicas to another primary first"
            problems.append(refusal("still-followed", message, node=name, hint=hint))
    staying_ids = {views[name].id for name in staying}
    for leaver in _running_leavers(leavers):
        name = leaver.name
        view = views[name]
        was_reset = view.id != leaver.id
        if was_reset or _is_alone(view):
            continue
        if view.key_count and not view.me.is_replica:
            message = (
                f"cannot remove {name}: it has no slots, but still has {count_of(view.key_count, 'key')}."
            )
            hint = "inspect these keys, which clients cannot reach; if you do not need them, run FLUSHALL on "
            hint += "that node"
            problems.append(refusal("has-keys", message, node=name, hint=hint))
        if staying_ids.isdisjoint(peer.id for peer in view.peers):
            message = f"{name} is not a member of this cluster: it knows none of the remaining nodes."
            problems.append(refusal("not-a-member", message, node=name, hint="remove it from 'retire'"))
    return problems


def _running_leavers(leavers: Sequence[Leaver]) -> list[Leaver]:
    return [leaver for leaver in leavers if leaver.node is not None]


def _is_alone(view: View) -> bool:
    knows_only_itself = len(view.peers) == 1
    return knows_only_itself and not view.me.slots


def _why_not_gone(
    look: Look, staying: Sequence[str], leaving: Iterable[str], names_by_id: Mapping[str, str]
) -> str | None:
    """Return why the retiring nodes do not count as gone yet, or None if they do."""
    if look.away:
        first_problem = next(iter(look.away.values()))
        return first_problem.message
    views = look.views
    for member in staying:
        for peer in views[member].peers:
            if peer.id in names_by_id:
                return f"{member} still lists {names_by_id[peer.id]}"
            if peer.handshake:
                return f"{member} still has a handshake in progress with {peer.address}"
    for name in leaving:
        if not _is_alone(views[name]):
            return f"{name} still knows other nodes"
    return None


async def _forget(
    actor: Actor, views: Views, staying: Sequence[str], leaving: Iterable[str], names_by_id: Mapping[str, str]
) -> None:
    """Make every node forget the retiring IDs. Raises NodeFailed if that fails on a remaining member."""
    steps = []
    for name in (*staying, *leaving):
        if name not in views:
            continue
        view = views[name]
        for node_id, retiring_name in names_by_id.items():
            # A node cannot forget itself or its own primary. Skipping these IDs does no harm, because such a
            # node is retiring too, and will be reset.
            if node_id in (view.id, view.me.primary_id):
                continue
            if view.line_for(node_id) is not None:
                steps.append(Forget(node=name, peer=retiring_name, id=node_id))
    await actor.send(steps, views)
    failures = [actor.unreachable[name] for name in staying if name in actor.unreachable]
    if failures:
        raise NodeFailed(*dict.fromkeys(failures))  # without duplicates


async def _reset(
    fleet: Asker, actor: Actor, ids: Mapping[str, str], views: Views, disks: dict[str, Persistence]
) -> dict[str, str]:
    """Reset the nodes in `ids`, which maps names to IDs. Return the new ID of each node that was reset.

    If a replica and its primary are both in `ids`, the replica goes first. A node that does not answer is
    retried after the next look. Raises NodeFailed if a node rejects the reset. Before a node's first reset,
    its persistence state is added to `disks`.
    """
    new_ids: dict[str, str] = {}

    async def reset_node(name: str) -> None:
        try:
            disk = await persistence.read_persistence(fleet, views[name])
        except NodeFailed:
            return
        # Check the ID, because another server may have taken this address since the look.
        current_id = await _ask_or_none(fleet, name, _MYID)
        if current_id != ids[name]:
            return
        disk_before_first_reset = disks.setdefault(name, disk)
        # Disconnect the clients and delete the functions. The functions must go because clusterboot would
        # refuse to add a node with old functions to a cluster. If the ACL user is not allowed to run these
        # commands, the functions stay, and clients have to notice the reset on their own.
        await _ask_or_none(fleet, name, _KILL_CLIENTS, persistence.FLUSH_FUNCTIONS)
        step = Reset(node=name, id=ids[name])
        await actor.send([step], views, then=persistence.commands_after_reset(disk_before_first_reset))
        new_id = await _ask_or_none(fleet, name, _MYID)
        if new_id is not None and new_id != ids[name]:
            new_ids[name] = str(new_id)

    replicas = [name for name in ids if views[name].me.primary_id in ids.values()]
    replica_resets = [asyncio.ensure_future(reset_node(name)) for name in replicas]
    if replica_resets:
        await asyncio.wait(replica_resets, timeout=_REPLICA_RESET_SECONDS)
    other_resets = [reset_node(name) for name in ids if name not in replicas]
    await asyncio.gather(*replica_resets, *other_resets)
    return new_ids


async def _ask_or_none(fleet: Asker, name: str, *commands: Command) -> Reply:
    """Return the reply to the first command, or None if the node does not answer.

    The next look deals with a node that does not answer.
    """
    try:
        replies = await fleet.ask(name, *commands)
        return replies[0]
    except NodeFailed:
        return None
