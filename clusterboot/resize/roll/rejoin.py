"""Takes nodes with new IDs back in as replicas, and makes the cluster forget their old IDs."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from clusterboot.base.wording import inflect, it_or_them, join_few
from clusterboot.core.control.act import Actor
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at
from clusterboot.core.plan.steps import Forget
from clusterboot.errors import Exit, NodeFailed, Problem, Refused, raise_problems
from clusterboot.events import Note
from clusterboot.resize.roll.layouts import with_new_replicas
from clusterboot.resize.roll.new_ids import Rejoin, is_gone
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.up_runs import run_up
from clusterboot.wire.ask import Asker, poll_while
from clusterboot.wire.permissions import missing_permissions


async def forget_permissions(fleet: Asker, views: Views) -> list[Problem]:
    """Return a problem for each node that would deny CLUSTER FORGET."""
    return await missing_permissions(fleet, ((name, ("CLUSTER", "FORGET")) for name in views))


async def take_back(request: RollRequest, rejoin: Rejoin, views: Views) -> None:
    """Let `up` attach the nodes, with all its checks, and return once they are in sync."""
    raise_problems(await forget_permissions(request.fleet, views))
    if names := list(rejoin.primary_of):
        lost = f"{join_few(names)} lost {inflect('its', names)} ID"
        request.report(Note(f"{lost} in the restart; taking {it_or_them(names)} back in"))
    topology = with_new_replicas(request.topology, views, rejoin.primary_of)
    # Drop any entries that are left under 'retire', because `up` would derive `gone` from them.
    topology = topology._replace(gone=rejoin.old_ids, retire=())
    # Forget the old IDs during the sync, which can take minutes. Until then, clients find them in
    # CLUSTER SLOTS, as replicas without an address.
    forgetting = asyncio.create_task(poll_while(lambda: _forget_old_ids(request, rejoin)))
    try:
        await run_up(request, topology, joining=True)
        # If an ID is still listed after this, the caller's next look reports it.
        await asyncio.wait([forgetting], timeout=request.seconds)
    except Refused as refused:  # its exit status would promise that nothing was changed
        raise NodeFailed(*(problem._replace(exit=Exit.NODE) for problem in refused.problems)) from None
    finally:
        forgetting.cancel()


async def _forget_old_ids(request: RollRequest, rejoin: Rejoin) -> bool:
    """Send CLUSTER FORGET once that is safe, and return whether an old ID may still be listed."""
    look = await look_at(request.fleet, request.topology.names)
    views = look.views
    # Until the nodes are attached, a resumed run needs the old IDs to find their shards.
    if look.away or not all(views[name].me.is_replica for name in rejoin.primary_of):
        return True
    listed_ids = rejoin.old_ids.intersection(views.outside_lines)
    steps = []
    for old_id in listed_ids:
        if is_gone(old_id, views):
            steps += [Forget(node=name, peer=old_id, id=old_id) for name in views.outside_lines[old_id]]
    silent_actor = Actor(request.fleet, report=lambda event: None)
    with suppress(NodeFailed):  # the next round tries again
        await silent_actor.send(steps, views)
    return bool(listed_ids)
