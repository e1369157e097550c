"""The owners of slots: telling nodes the marks and owners, and waiting until all of them agree.

An OK to a command proves nothing: MIGRATE deletes a key at the source as soon as the target has it, before
any replica of the target does. And a target must not take slots that the source does not have any more: a
replica of the source may have been promoted, and would delete the keys that clients have written there since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from math import inf

from clusterboot.command_lines import STATUS
from clusterboot.deadline import Deadline
from clusterboot.errors import Cause, Kind, NodeFailed, Problem, node_problem
from clusterboot.loop.node_keys import setslot
from clusterboot.nodes.parsing import parse_fields, parse_nodes
from clusterboot.nodes.views import TROUBLE, Peer, View, Views, number
from clusterboot.slots import Slots
from clusterboot.wire.ask import (
    CLUSTER_INFO,
    CLUSTER_NODES,
    REPLICATION,
    SHORT_PAUSE,
    Asker,
    ask_or_raise,
    now,
    text,
    until,
)
from clusterboot.wire.replies import Command, Rejected
from clusterboot.wording import duration

# Seconds until members that still disagree are told again, and until the move ends with an error. The new
# owner itself has to agree within the first of these times.
_AGAIN, _AGREE = 1.0, 30.0
# Seconds without progress of a replica, after which the move fails.
_STALLED = 10.0
# Seconds in which a node hears from another one, and in which Redis deletes keys that an atomic move took.
HEARS, _TRIMS = 10.0, 10.0
_BUMP_EPOCH: Command = ("CLUSTER", "BUMPEPOCH")  # changes nothing if its epoch is the highest already
# Max SETSLOTs in one request, during which a node serves no client; and the seconds for them.
_MAX_SETS, _SETSLOT_SECONDS = 64, 30.0
# Fewer SETSLOTs are as quick over one connection where each waits for the replicas.
_SPREAD = 12
# Seconds until a node answers clients, besides what depends on its timeout.
_OK_SECONDS = 5.0
_GO_ON = "run the same command again: it goes on from what it finds"

Tell = Callable[[str], Awaitable[None]]
"""Tells a member of the new owner once more."""


async def agreed(
    fleet: Asker, names: Iterable[str], target: View, slots: Slots, tell: Tell | None = None
) -> None:
    """Wait until each of the members `names` says that `target` serves all of `slots`.

    `tell` is called for each that does not, at once (where it is quicker than gossip) and every second. But
    only while `target` says so itself: it may have lost the slots to its replica, with their keys, and no
    node must hear then that they belong to `target`. Raises NodeFailed if that lasts for a second, when a
    member does not answer, or when one still disagrees after half a minute.
    """
    disagreeing, start = list(names), now()
    last_told = start if waits(target) else -inf

    async def agrees(name: str) -> bool:
        [reply] = await ask_or_raise(fleet, name, CLUSTER_NODES)
        # The other lines are not needed.
        lines = [line for line in text(reply).splitlines() if line.startswith(target.id) or "myself" in line]
        try:
            peers = parse_nodes("\n".join(lines), fleet.lines)
        except ValueError:
            return False
        return any(peer.id == target.id and not slots - peer.slots for peer in peers)

    async def ask_again() -> list[str]:
        nonlocal disagreeing, last_told
        answers = await asyncio.gather(*map(agrees, disagreeing))
        disagreeing = [name for name, agreed in zip(disagreeing, answers, strict=True) if not agreed]
        if target.name in disagreeing:
            if now() - start > _AGAIN:
                message = f"{target.name} has taken {slots.named} and does not serve them any more: another "
                message += "node has taken them over."
                raise NodeFailed.of("slots-disagree", message, node=target.name, hint=_GO_ON)
        elif disagreeing and tell is not None and now() - last_told > _AGAIN:
            last_told = now()
            # They hear of it by gossip anyway, as the epoch of the target is new, but later.
            await asyncio.gather(*map(tell, disagreeing))
            return await ask_again()
        return disagreeing

    if await until(ask_again, _AGREE, SHORT_PAUSE):
        raise NodeFailed(_no_agreement(disagreeing[0], target, slots))


def _no_agreement(name: str, target: View, slots: Slots) -> Problem:
    message = f"{name} still does not say that {target.name} serves {slots.named}, {duration(_AGREE)} after "
    message += "they moved there."
    hint = f"check the bus connections of {name} with '{STATUS}', then run the same command again"
    return node_problem("slots-disagree", message, name, target.name, hint)


async def replication(fleet: Asker, name: str) -> dict[str, str]:
    """Return the fields of INFO replication of a node, none where it refuses them."""
    [reply] = await fleet.ask(name, REPLICATION)
    return parse_fields(text(reply))


async def times_run(fleet: Asker, name: str, command: str) -> str:
    """Return how often a node has run a command, as INFO writes it: "calls=7"; "" where it does not say."""
    [reply] = await fleet.ask(name, ("INFO", "commandstats"))
    return parse_fields(text(reply)).get(f"cmdstat_{command}", "").partition(",")[0]


async def caught_up(fleet: Asker, target: View, views: Views) -> float:
    """Wait until the replicas of `target` have everything that it has written so far; returns the seconds.

    Only those that were connected to it by `views`. Asks the replicas: a primary hears of their offsets only
    once a second. Raises NodeFailed when one does not answer, is not a replica any more, or makes no progress
    for ten seconds.
    """
    replicas = [
        view.name
        for view in views.values()
        if view.me.replica and view.me.primary == target.id and view.in_sync
    ]
    if not replicas:
        return 0.0
    start = now()
    fields = await replication(fleet, target.name)
    if fields.get("role") != "master":
        raise _other_role(target.name, "a primary")
    written = number(fields.get("master_repl_offset", ""))

    async def follow(name: str) -> None:
        deadline = Deadline(_STALLED, bounded=False)
        while (offset := await _offset(fleet, name)) < written:
            deadline.progress(offset)
            if deadline.over:
                raise NodeFailed(_lagging(name, target.name))
            await asyncio.sleep(SHORT_PAUSE)

    await asyncio.gather(*map(follow, replicas))
    return now() - start


async def _offset(fleet: Asker, name: str) -> int:
    """Return the offset of a replica; -1 if it is not connected: it may be that of another primary then."""
    fields = await replication(fleet, name)
    if fields.get("role") != "slave":
        raise _other_role(name, "a replica")
    return number(fields.get("slave_repl_offset", "")) if fields.get("master_link_status") == "up" else -1


def _other_role(name: str, role: str) -> NodeFailed:
    message = f"{name} is not {role} any more: its role has changed while slots moved."
    return NodeFailed.of("role-changed", message, node=name, hint=_GO_ON)


def _lagging(name: str, primary: str) -> Problem:
    what = f"what its primary {primary} got from moved slots"
    message = f"{name} has not received {what}, for {duration(_STALLED)}."
    hint = f"check the link and the load of {name}, then run the same command again"
    return node_problem("replica-lags", message, name, primary, hint)


def waits(node: View) -> bool:
    """Return whether a node answers SETSLOT only once its replicas have it."""
    return node.kind == "valkey" and node.version.major >= 8


async def set_slots(fleet: Asker, node: View, slots: Iterable[int], *how: str, insist: bool = False) -> None:
    """Send `CLUSTER SETSLOT n how…` for each of `slots` to a node; NodeFailed when it refuses one.

    Tries for some seconds while Redis still deletes the keys of slots that an atomic move took away, and
    while the node does not know yet that another one is a primary; with `insist`, after any refusal.
    """
    commands = setslot(slots, *how)
    spread = waits(node) and len(commands) >= _SPREAD

    async def refused() -> NodeFailed | None:
        try:
            while batch := commands[:_MAX_SETS]:
                await ask_or_raise(fleet, node.name, *batch, timeout=_SETSLOT_SECONDS, spread=spread)
                del commands[:_MAX_SETS]
        except NodeFailed as failed:
            refusals = (problem for problem in failed.problems if problem.cause is Cause.REFUSED)
            if not any(insist or problem.passes for problem in refusals):
                raise
            return failed
        return None

    if failed := await until(refused, _TRIMS, SHORT_PAUSE):
        raise failed


async def until_ok(fleet: Asker, view: View) -> bool:
    """Wait until a node answers clients, for some seconds; returns whether it does."""

    async def down() -> bool:
        [reply] = await fleet.ask(view.name, CLUSTER_INFO)
        return parse_fields(text(reply)).get("cluster_state") != "ok"

    # For twice its timeout it may call the cluster down because of an owner that is back already.
    return not await until(down, 2 * view.node_timeout + _OK_SECONDS)


async def take(fleet: Asker, source: View, target: View, slots: Slots) -> None:
    """Let `target`, which has all the keys, take `slots` from `source`, and then tell `source`.

    Raises NodeFailed, and changes nothing, if `source` does not send these slots any more.
    """
    marks = {(slot, target.id) for slot in slots}

    async def unheard() -> bool:
        """Return whether the target has not heard of the source's epoch yet."""
        [sender] = await listed(fleet, source, source)
        if sender.replica or not marks <= set(sender.migrating):
            raise changed(source, "it does not send these slots any more")
        seen = {peer.id: peer for peer in await listed(fleet, target, target, source)}
        source_line = seen.get(source.id)
        if source_line is None or source_line.replica or source_line.flags & TROUBLE:
            return True
        # Of two nodes that claim a slot, the one with the higher epoch gets it. A target gets the highest
        # that it knows of; where two have the same, one of them gets another within a moment.
        return source_line.epoch < sender.epoch or sender.epoch == seen[target.id].epoch

    if await until(unheard, HEARS):
        raise changed(source, f"{target.name} does not list it as it lists itself")
    # Where the user may not run this, the epoch rises with each slot that the target takes as an importing
    # node.
    [bumped] = await fleet.ask(target.name, _BUMP_EPOCH)
    if target.kind == "redis" and not isinstance(bumped, Rejected):
        await ask_or_raise(fleet, target.name, *_taking(target, slots), timeout=_SETSLOT_SECONDS)
    else:
        await set_slots(fleet, target, slots, "NODE", target.id)
    try:
        await set_slots(fleet, source, slots, "NODE", target.id)
    except NodeFailed as failed:
        # A source without slots may be a replica of the target already; Valkey 8 hangs up at that moment.
        if failed.problems[0].kind is not Kind.SETSLOT_AT_REPLICA:
            [sender] = await listed(fleet, source, source)
            if sender.primary != target.id:
                raise


def _taking(target: View, slots: Slots) -> list[Command]:
    """Return what lets the target, whose epoch is the highest, take `slots` as quietly as possible.

    For each slot that it takes as an importing node, Redis 7.0 and later tells all members at once, and each
    of them saves its configuration. So it takes only the last slot that way, and loses its other marks
    before. All commands go in one packet, so that it does nothing else in between.
    """
    *others, last = slots
    own = ("NODE", target.id)
    taking = [command for slot in others for command in setslot([slot], "STABLE") + setslot([slot], *own)]
    return [*taking, *setslot([last], *own)]


async def listed(fleet: Asker, asked: View, *nodes: View) -> list[Peer]:
    """Return the lines about `nodes` in CLUSTER NODES of `asked`, which is one of them."""
    [reply] = await ask_or_raise(fleet, asked.name, CLUSTER_NODES)
    ids = tuple(node.id for node in nodes)
    try:
        return list(parse_nodes("\n".join(line for line in text(reply).splitlines() if line.startswith(ids))))
    except ValueError as error:
        raise changed(asked, str(error)) from error


def changed(node: View, why: str) -> NodeFailed:
    """Return the error for a node that is not what it was when slots began to move."""
    message = f"{node.name} has changed while slots moved: {why}."
    return NodeFailed.of("role-changed", message, node=node.name, hint=_GO_ON)
