"""Members that leave: forgotten by all nodes, then reset, and watched until no node lists them any more.

A forgotten node that still runs comes back: on Valkey 9.1 within a second, because it meets every node that
has no link to it (valkey#2788). One that is reset first stays listed at the nodes that knew it. So all nodes
forget all ids at once, under the ban of 60 s, and the resets follow: HARD, for a new id.

One loop does it: look, forget the ids that are still listed, reset the nodes that are still in a cluster. So
it also finishes the work of a killed run, and removes a node that came back because another one was paused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from clusterboot.errors import NodeFailed, Problem, Refused, refusal
from clusterboot.loop.act import FLUSH_FUNCTIONS, Actor
from clusterboot.loop.key_copies import losing
from clusterboot.loop.look import Look, look_at
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, Views
from clusterboot.plan.steps import Forget, Reset
from clusterboot.safety.leaving import Leaver
from clusterboot.safety.rescue import merged_clusters
from clusterboot.wire.ask import PAUSE, Asker, now, text
from clusterboot.wire.replies import Command, Filtered, Rejected, Reply
from clusterboot.wording import count, duration, shortened

# Seconds in which no node may list a node that has left, where a node of Valkey may bring it back: see above.
_QUIET_SECONDS = 1.0
# Seconds in which a leaving node may not redirect any client, and the max seconds of waiting for that. A
# client of redis-py reads which node serves which slots only at every fifth MOVED.
_UNASKED_SECONDS, _MAX_ASKED_SECONDS = 1.0, 10.0
_ERRORS: Command = ("INFO", "errorstats")  # servers since 6.2 have it
_ACTIVE = " idle=0 "
_CLIENTS = Filtered(("CLIENT", "LIST", "TYPE", "normal"), _ACTIVE)
# Max seconds until all have left, within the ban of 60 s.
_MAX_SECONDS = 50.0
# Max seconds by which the replicas of a leaving primary are reset before it.
_AHEAD_SECONDS = 0.5
# Clients that still use a leaving node connect again elsewhere; a reset node would answer them CLUSTERDOWN.
_SEND_AWAY: Command = ("CLIENT", "KILL", "TYPE", "normal")
_MYID: Command = ("CLUSTER", "MYID")


async def retire(
    fleet: Asker, actor: Actor, staying: Sequence[str], leavers: Sequence[Leaver]
) -> tuple[str, ...]:
    """Let all members forget `leavers`, and reset these; returns the names of those that have left.

    `staying` are the names of all members that stay. A leaving node that has another id now was reset by an
    earlier run: its old id is forgotten, and the node is left alone. Raises Refused, and changes nothing,
    when a leaving node has slots, keys or replicas that stay, or is in another cluster; NodeFailed when a
    node does not answer, refuses, or keeps coming back.
    """
    leavers = sorted(leavers, key=lambda leaver: leaver.node is None)
    look = await _look_before(fleet, staying, leavers)
    names = {leaver.id: leaver.name for leaver in leavers}
    ids = {leaver.name: leaver.id for leaver in _running(leavers) if look.views[leaver.name].id == leaver.id}
    if await _until_unused(fleet, ids):
        # One of them may have been promoted in this time.
        look = await _look_before(fleet, staying, leavers)
    quiet_seconds = _QUIET_SECONDS if any(view.kind == "valkey" for view in look.views.values()) else 0.0
    start = quiet_since = now()
    while True:
        why = next((problem.message for problem in look.away.values()), None)
        why = why or _trace(staying, ids, names, look.views)
        if why is None and now() - quiet_since >= quiet_seconds:
            return tuple(leaver.name for leaver in leavers)
        if why is not None:
            if now() - start >= _MAX_SECONDS:
                passed = duration(_MAX_SECONDS)
                message = f"{why.removesuffix('.')}, {passed} after all nodes were told to forget who leaves."
                hint = "stop the process of the node that leaves, then run the same command again"
                raise NodeFailed.of("not-gone", message, hint=hint)
            views = look.views
            await _forget(actor, views, staying, ids, names)
            members = {name: ids[name] for name in ids if name in views and not _is_alone(views[name])}
            new_ids = await _reset(fleet, actor, members, views)
            ids |= new_ids
            names |= {new_id: name for name, new_id in new_ids.items()}
            quiet_since = now()
        await asyncio.sleep(PAUSE)
        look = await look_at(fleet, (*staying, *ids))


async def _look_before(fleet: Asker, staying: Sequence[str], leavers: Sequence[Leaver]) -> Look:
    """Look at all members; raises as `retire` if one does not answer, or if a node must not leave."""
    look = await look_at(fleet, (*staying, *(leaver.name for leaver in _running(leavers))))
    if problems := _obstacles(staying, leavers, look.all):
        raise Refused(*problems)
    # A replica that has just come from another cluster may have its last keys.
    own = look.views.only(staying)
    loaded = [view for view in look.views.values() if view.me.replica and view.keys]
    unsynced = look.views.only({view.name for view in loaded if not view.in_sync} - own.keys())
    if unsynced and (problems := [*merged_clusters(own, unsynced, await losing(fleet, own, unsynced))]):
        raise Refused(*problems)
    return look


async def _until_unused(fleet: Asker, names: Iterable[str]) -> bool:
    """Wait until clients do not ask these nodes for their former slots any more; returns whether any did.

    Until the reset, MOVED tells clients where to go. A reset node answers CLUSTERDOWN: many clients sleep
    then, and some report an error.
    """
    names, start = tuple(names), now()

    async def redirections() -> list[str]:
        replies = await asyncio.gather(*(_ask(fleet, name, _ERRORS) for name in names))
        return [parse_fields(text(reply)).get("errorstat_MOVED", "") for reply in replies]

    counts = await redirections()
    asked = any(map(_shows_clients, await asyncio.gather(*(_ask(fleet, name, _CLIENTS) for name in names))))
    since = start
    # A client that connects for each request shows only in the number of redirections.
    while now() - since < (_UNASKED_SECONDS if asked else 2 * PAUSE) and now() - start < _MAX_ASKED_SECONDS:
        await asyncio.sleep(PAUSE)
        if (latest := await redirections()) != counts:
            counts, since, asked = latest, now(), True
    return asked


def _shows_clients(reply: Reply) -> bool:
    """Return whether a client may have used a node within the last second.

    Also if there is no list: its user may not see it, or there are too many active clients for one reply.
    """
    if reply is None or isinstance(reply, Rejected):
        return True
    return any(_ACTIVE in client and " cmd=client" not in client for client in text(reply).splitlines())


def _obstacles(staying: Sequence[str], leavers: Sequence[Leaver], views: Views) -> list[Problem]:
    """Return everything that forbids these nodes to leave."""
    problems = []
    for leaver in leavers:
        name, node_id = leaver.name, leaver.id
        lines = views.lines_about(node_id).items()
        if owners := [teller for teller, line in lines if line.slots or line.moving]:
            message = f"{name} cannot leave: it has slots by the view of {shortened(owners)}."
            hint = "run the same command again: it moves what is left first"
            problems.append(refusal("still-has-slots", message, node=name, hint=hint))
        if followers := [other for other in staying if views[other].me.primary == node_id]:
            message = f"{name} cannot leave: {shortened(followers)} still replicates it."
            hint = "run the same command again: it gives the replica another primary first"
            problems.append(refusal("still-followed", message, node=name, hint=hint))
    members = {views[name].id for name in staying}
    for leaver in _running(leavers):
        name, view = leaver.name, views[leaver.name]
        if view.id != leaver.id or _is_alone(view):
            continue
        if view.keys and not view.me.replica:
            message = f"{name} cannot leave: it has no slots, but still {count(view.keys, 'key')}."
            hint = "no client finds these keys: look at them; if nobody needs them, run FLUSHALL there"
            problems.append(refusal("has-keys", message, node=name, hint=hint))
        if members.isdisjoint(peer.id for peer in view.peers):
            message = f"{name} is no member of this cluster: it knows none of the nodes that stay."
            problems.append(refusal("not-a-member", message, node=name, hint="delete it under 'retire'"))
    return problems


def _running(leavers: Sequence[Leaver]) -> list[Leaver]:
    return [leaver for leaver in leavers if leaver.node is not None]


def _is_alone(view: View) -> bool:
    return len(view.peers) == 1 and not view.me.slots


def _trace(
    staying: Sequence[str], leaving: Mapping[str, str], names: Mapping[str, str], views: Views
) -> str | None:
    """Return how a leaving node is still connected to the cluster, as a sentence, or None."""
    for teller in staying:
        for peer in views[teller].peers:
            if peer.id in names:
                return f"{teller} lists {names[peer.id]}"
            if peer.handshake:
                return f"{teller} is shaking hands with {peer.address}"
    return next((f"{name} knows other nodes" for name in leaving if not _is_alone(views[name])), None)


async def _forget(
    actor: Actor, views: Views, staying: Sequence[str], leaving: Iterable[str], names: Mapping[str, str]
) -> None:
    """Let each node forget the ids of those that leave; raises NodeFailed if one that stays refuses."""
    steps = [
        Forget(name, peer, node_id)
        for name in (*staying, *leaving)
        for node_id, peer in names.items()
        # A node cannot forget itself nor its primary, which leaves with it.
        if name in views
        and views[name].knows(node_id) is not None
        and node_id not in (views[name].id, views[name].me.primary)
    ]
    await actor.send(steps, views)
    if failures := dict.fromkeys(actor.failures[name] for name in staying if name in actor.failures):
        raise NodeFailed(*failures)


async def _reset(fleet: Asker, actor: Actor, ids: Mapping[str, str], views: Views) -> dict[str, str]:
    """Reset the nodes that have these `ids`, by name, and return the new ids of those that did it.

    Replicas go first. A node that does not answer is tried again after the next look. Raises NodeFailed when
    one refuses.
    """
    new_ids: dict[str, str] = {}

    async def reset(name: str) -> None:
        # Another process may have taken its address since the look.
        if await _ask(fleet, name, _MYID) == ids[name]:
            # A node with old functions is refused if it joins again. If the user may not run these commands,
            # the functions stay, and clients notice the reset on their own.
            await _ask(fleet, name, _SEND_AWAY, FLUSH_FUNCTIONS)
            await actor.send([Reset(name, ids[name])], views)
            new_id = await _ask(fleet, name, _MYID)
            if new_id not in (None, ids[name]):
                new_ids[name] = str(new_id)

    replicas = [name for name in ids if views[name].me.primary in ids.values()]
    if resetting := [asyncio.ensure_future(reset(name)) for name in replicas]:
        await asyncio.wait(resetting, timeout=_AHEAD_SECONDS)
    await asyncio.gather(*resetting, *(reset(name) for name in ids if name not in replicas))
    return new_ids


async def _ask(fleet: Asker, name: str, *commands: Command) -> Reply:
    """Return the first reply of a node, or None if it does not answer: the next look deals with that."""
    try:
        return (await fleet.ask(name, *commands))[0]
    except NodeFailed:
        return None
