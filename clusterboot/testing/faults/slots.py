"""Moves one slot, or leaves it half moved. Clients get MOVED after a move, and ASK after half a move."""

from __future__ import annotations

from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.control.replica_wait import wait_for_replicas
from clusterboot.core.keys.node_keys import count_keys
from clusterboot.core.keys.unserved_keys import count_unserved_keys
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove
from clusterboot.disk.kept_values import KeptValues
from clusterboot.errors import raise_problems
from clusterboot.events import Event, Warned
from clusterboot.resize.moves.copy_pace import CopyPace
from clusterboot.resize.moves.half_moved_slots import finish_slots
from clusterboot.resize.moves.key_sender import KeySender, WindowState, migrate_address
from clusterboot.resize.moves.move import Mover
from clusterboot.resize.moves.slot_owners import send_setslot
from clusterboot.testing.faults.cluster import LocalCluster, impossible


async def move(cluster: LocalCluster, slot: int, to: str | None) -> str:
    """Move a slot with its keys, or finish its move, and return the new primary once all nodes agree."""
    views, source, target = await _plan_move(cluster, slot, to)
    slots = Slots.from_numbers([slot])
    mover = _new_mover(cluster)
    keys_by_slot = await count_keys(cluster.fleet, source, slots)
    cluster.changed = True
    step = MoveSlots(node=source.name, peer=target.name, slots=slots)
    planned = PlannedMove(step, keys_by_slot=keys_by_slot, method="copy")
    await mover.run([planned], views)
    raise_problems(mover.stuck.values())
    await cluster.settle()
    return target.name


async def half_move(cluster: LocalCluster, key: str, to: str | None) -> str:
    """Open a key's slot on two primaries, move only that key, and return the target."""
    fleet = cluster.fleet
    slot = slot_of(key)
    state = WindowState()
    views, source, target = await _plan_move(cluster, slot, to)
    cluster.changed = True
    await send_setslot(fleet, target, [slot], "IMPORTING", source.id)
    await send_setslot(fleet, source, [slot], "MIGRATING", target.id)
    sender = KeySender(
        fleet=fleet,
        source=source,
        target=target,
        address=migrate_address(fleet, source, target),
        pace=CopyPace(key_bytes={}, key_counts={}),  # a single key needs no measurements
        state=state,
        conflicts=_new_mover(cluster).conflicts,  # the mover only supplies this handler, and moves nothing
    )
    await sender.send(database=0, listed={slot: [key]})
    raise_problems(state.stuck.values())
    for view in (target, source):
        await wait_for_replicas(fleet, view, views)
    return target.name


async def close_open_slots(cluster: LocalCluster, views: Views) -> None:
    """Finish every move that is half done, even if its source or target has failed over."""
    mover = _new_mover(cluster)
    cluster.changed = True
    unserved_keys = await count_unserved_keys(cluster.fleet, views.values())
    await finish_slots(cluster.fleet, views, mover, unserved_keys)
    raise_problems(mover.stuck.values())


async def _plan_move(cluster: LocalCluster, slot: int, to: str | None) -> tuple[Views, View, View]:
    """Return the views, and the source and target of a slot's move. Raises Refused if it cannot move."""
    wanted_name = None if to is None else cluster.find_server(to).name
    # Refuse while any server is down. A server that misses the move could later claim the slot again, or
    # follow the wrong primary.
    down = cluster.names_in("paused", "stopped")
    if down:
        state = cluster.servers[down[0]].state
        raise impossible(f"slots move only while all servers run, and {down[0]} is {state}.")
    views = await cluster.settle()
    source = views[cluster.owner_name(views, slot)]
    others = [view for view in views.primaries if view is not source]
    importers = [view for view in others if slot in dict(view.me.importing)]
    importer_ids = [view.id for view in importers]
    migrating_to_ids = [to_id for number, to_id in source.me.migrating if number == slot]
    # Both lists are empty unless the slot is half moved. If it is, both must name the same target.
    if importer_ids != migrating_to_ids:
        raise impossible(f"slot {slot} is half moved, and its source or target has failed over since.")
    if not others:
        hint = "start the cluster with at least two primaries"
        raise impossible(f"slot {slot} cannot move, because {source.name} is the only primary.", hint)
    if len(source.me.slots) == 1:
        raise impossible(f"slot {slot} is the last slot of {source.name}.", "move another slot to it first")
    # By default, prefer a target that has slots. If a primary has no slots, its replicas cannot take over.
    with_slots = [view for view in others if view.me.slots]
    without_slots = [view for view in others if not view.me.slots]
    targets = importers or (with_slots + without_slots)  # a half-moved slot can go only to its importer
    default_target = targets[0]
    if wanted_name is None:
        return views, source, default_target
    for target in targets:
        if target.name == wanted_name:
            return views, source, target
    if wanted_name == source.name:
        why = "that node already owns it"
    elif importers:
        why = f"it is half moved to {default_target.name}"
    else:
        why = "that node is a replica"
    raise impossible(
        f"slot {slot} cannot move to {wanted_name}, because {why}.", f"move it to {default_target.name}"
    )


def _new_mover(cluster: LocalCluster) -> Mover:
    def report(event: Event) -> None:
        if isinstance(event, Warned):
            cluster.warnings.append(event.problem)

    return Mover(cluster.fleet, report, save_value=KeptValues().save)
