"""Finishes open slots left by a killed run, by redis-cli, or by a failover during a move.

An open slot has a "mark": it is set to migrating on the source, or to importing on the target. A "leftover"
is a set of keys that clients cannot reach, because the valid keys of their slots are on other nodes.

Slots that another tool is still moving are left alone. Key counts cannot reveal such a tool, because clients
change them too. Instead, we watch for marks that change, for MIGRATE commands, and for migration jobs or
tasks (which CLUSTER NODES does not list).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from clusterboot.base.deadline import progress, work_counter
from clusterboot.base.slots import ALL, Slots
from clusterboot.base.wording import duration
from clusterboot.errors import Problem, Refused, from_problems, raise_problems
from clusterboot.events import Done
from clusterboot.keys.compare_values import alike, same_value
from clusterboot.keys.node_keys import ask_each, ask_in, count_keys, databases, listings
from clusterboot.keys.unserved_keys import unserved
from clusterboot.moves.conflicting_values import ConflictingValues
from clusterboot.moves.merge import from_disk
from clusterboot.moves.move import Mover
from clusterboot.moves.running_jobs import cancel, cancelled_job_warnings, foreign_job_refusals, running_jobs
from clusterboot.moves.slot_owners import replication, set_slots, times_run, until_ok
from clusterboot.nodes.views import View, Views, grouped, number
from clusterboot.observe.look import look_at
from clusterboot.plan.open_slots import (
    Leftover,
    disputed_slots,
    has_opened,
    move_state,
    needs_settling,
    open_slots,
)
from clusterboot.plan.open_slots import settle as decide
from clusterboot.results import Transfer
from clusterboot.wire.ask import PAUSE, Asker, now
from clusterboot.wire.replies import words

# Seconds to watch for slots that are still moving, and seconds between looks during that time.
WATCH_SECONDS, _LOOK_SECONDS = 3.0, 0.5
# Max seconds to wait for marks that change only because gossip is still spreading.
_MAX_WATCH_SECONDS = 15.0


async def settle(
    fleet: Asker, names: Collection[str], views: Views, mover: Mover, holders: Mapping[str, int] | None = None
) -> bool:
    """Finish all open slots, and rescue keys that clients cannot reach. Returns whether there was any work.

    If there was, the caller has to look at the nodes again. `views` belong to the members in `names`.
    `holders` has each node's count of unreachable keys (from `unserved`), if known.

    First waits for migration jobs, then watches for three seconds to see whether slots are still moving.
    Raises Refused if they are, or if it is unclear which of a slot's keys are the valid ones. Raises
    NodeFailed if a node does not answer.
    """
    waited = await settle_jobs(fleet, views, mover.warn)
    if holders is None and not needs_settling(views):
        holders = await unserved(fleet, views.values())
    if not (needs_settling(views) or holders):
        return waited
    views = await _watch(fleet, names)
    holders = await unserved(fleet, views.values())
    if not (needs_settling(views) or holders):
        return True
    mover.merge.nodes |= await from_disk(fleet, views, holders)
    todo = decide(views, await _count(fleet, views, holders), mover.merge.nodes)
    raise_problems(todo.problems)
    for give in todo.gives:
        await _give(fleet, views, views[give.node], give.slots)
        mover.report(Done(give))
    # After its source has failed over, a target reports the cluster as down until it knows the new owner.
    for tell in todo.tells:
        await set_slots(fleet, views[tell.node], tell.slots, "NODE", tell.owner)
    if todo.gives:
        views = (await look_at(fleet, names)).all  # a node may have hidden keys until it owned their slots
    for move in todo.moves:
        await _mark(fleet, views[move.node], views[move.peer], move.slots, mover.doubles)
    await _drop_all(fleet, views, todo.leftovers, mover)
    for clear in todo.clears:
        await set_slots(fleet, views[clear.node], clear.slots, "STABLE")
    counts = [await count_keys(fleet, views[move.node], move.slots) for move in todo.moves]
    moves = zip(todo.moves, counts, strict=True)
    await mover.run([Transfer(move, keys, "copy") for move, keys in moves], views)
    return True


async def _mark(fleet: Asker, source: View, target: View, slots: Slots, doubles: ConflictingValues) -> None:
    """Reopen unfinished slots on the source and the target, and remove outdated values from `source`."""
    await until_ok(fleet, target)
    # A replica that has replaced the target has no marks.
    await set_slots(fleet, target, slots, "IMPORTING", source.id)
    unmarked = slots - Slots.from_numbers(slot for slot, _ in source.me.migrating)
    await set_slots(fleet, source, unmarked, "MIGRATING", target.id)
    # Only a promoted replica has outdated values, and its missing marks give it away. A source that still has
    # its marks was not a replica, so it may have newer values. Valkey 8 replicates SETSLOT, so its replicas
    # have the marks and all slots must be checked. Existing marks are not set again above, because SETSLOT
    # would count as a write, and `outdated_keys` finds nothing after a write.
    promoted = slots if source.kind == "valkey" and source.version.major >= 8 else unmarked
    with suppress(Refused):  # copying will find out again that neither value can be removed
        await doubles.prefer_target(source, target, promoted)


async def _drop_all(fleet: Asker, views: Views, leftovers: Sequence[Leftover], mover: Mover) -> None:
    """Delete all leftovers, working on different nodes concurrently."""

    async def drop_in_order(leftovers: Sequence[Leftover]) -> None:
        for leftover in leftovers:
            await until_ok(fleet, views[leftover.node])
            mover.stuck |= await drop(fleet, views, leftover, mover)

    by_node = grouped((leftover.node, leftover) for leftover in leftovers)
    try:
        await asyncio.gather(*map(drop_in_order, by_node.values()))
    finally:
        mover.merge.report((views[name] for name in by_node), mover.warn)


async def _give(fleet: Asker, views: Views, view: View, slots: Slots) -> None:
    """Assign unserved slots to a node, even if it lists another owner (ADDSLOTS would reject such slots).

    The slots are marked as importing first, which gives the node a new epoch, so that the other nodes accept
    its claim (clusterCommand, SETSLOT NODE in cluster_legacy.c).
    """
    importing = Slots.from_numbers(slot for slot, _ in view.me.importing)
    others = (other.id for other in views.primaries if other is not view and view.knows(other.id))
    if other := next(others, None):
        await set_slots(fleet, view, slots - importing, "IMPORTING", other)
    await set_slots(fleet, view, slots, "NODE", view.id)


async def _watch(fleet: Asker, names: Collection[str]) -> Views:
    """Watch for three seconds and return the latest views. Raises Refused if slots are moving."""
    views = (await look_at(fleet, names)).all
    before, calls = views, await _calls(fleet, views)
    end, latest = now() + WATCH_SECONDS, now() + _MAX_WATCH_SECONDS
    moving = open_slots(views) | disputed_slots(views)
    while now() < end:
        await asyncio.sleep(_LOOK_SECONDS)
        views = (await look_at(fleet, names)).all
        moved = await _calls(fleet, views)
        sent = any(moved[name] != calls[name] for name in moved.keys() & calls.keys())
        changed = move_state(views) != move_state(before)
        if sent or has_opened(before, views) or (changed and now() > latest):
            what = f"{(moving | open_slots(views)).named} changed within {duration(WATCH_SECONDS)}"
            message = f"another tool or operator is moving slots: {what}."
            hint = "wait for the other move to finish, then rerun the same command"
            raise Refused.of("slots-moving", message, hint=hint)
        if changed:
            # The last changes of a killed run may still be spreading by gossip.
            before, calls, end = views, moved, now() + WATCH_SECONDS
    return views


async def _calls(fleet: Asker, views: Views) -> dict[str, str]:
    """Return how many MIGRATEs each node with open slots has run, if it reports that."""
    moving = [view.name for view in views.primaries if view.me.moving]
    return {name: await times_run(fleet, name, "migrate") for name in moving}


async def _count(fleet: Asker, views: Views, holders: Mapping[str, int]) -> dict[str, dict[int, int]]:
    """Count the keys in open and disputed slots on all primaries, across all databases.

    `holders` says how many keys each node has in slots that it does not own. If some of those keys are not in
    open or disputed slots, all slots are counted on that node. This is a last resort: a node that hides such
    keys reveals them only while their slot is marked, and it saves its configuration for every mark.
    """
    slots = open_slots(views) | disputed_slots(views)

    async def keys(view: View) -> dict[int, int]:
        view = replace(view, databases=await databases(fleet, view))
        counts = await count_keys(fleet, view, slots)
        elsewhere = frozenset(slots - view.accessible)
        if sum(keys for slot, keys in counts.items() if slot in elsewhere) < holders.get(view.name, 0):
            counts = await count_keys(fleet, view, ALL)
        return counts

    totals = await asyncio.gather(*map(keys, views.primaries))
    return {view.name: counts for view, counts in zip(views.primaries, totals, strict=True)}


# The TYPEs of the keys that make up a RediSearch 1 index. Each node has its own, regardless of its slots.
_INDEXES = frozenset({"ft_index0", "ft_invidx", "ft_tagidx", "numericdx", "trietype0"})
# Max slots marked as importing at one time, and max keys deleted from a slot in one batch.
_MAX_MARKED, _MAX_DELETED = 32, 100


async def drop(fleet: Asker, views: Views, leftover: Leftover, mover: Mover) -> dict[int, Problem]:
    """Delete the keys of `leftover`. Returns the slots in which a key has to stay, with the reason."""
    holder, places = views[leftover.node], [views[name] for name in leftover.places]
    outdated = not holder.me.importing and await _outdated(fleet, holder, places)
    stuck: dict[int, Problem] = {}
    # The slots have to be marked as importing from some node. Avoid naming the owner, because if this run is
    # killed, the marks would look like an unfinished move.
    others = (view.id for view in views.primaries if view not in (holder, *places) and holder.knows(view.id))
    other = next(others, places[0].id)
    remaining, cleared = leftover.slots, work_counter("drop", holder.name, leftover.slots)
    while remaining:
        batch, remaining = remaining.take(_MAX_MARKED)
        try:
            # Without this mark, the holder would reply MOVED.
            await set_slots(fleet, holder, batch, "IMPORTING", other)
            for database in await databases(fleet, holder):
                stuck |= await _drop(fleet, holder, places, database, batch, None if outdated else mover)
        finally:
            await set_slots(fleet, holder, batch, "STABLE")
        cleared()
    return stuck


async def _drop(
    fleet: Asker,
    holder: View,
    places: Sequence[View],
    database: int,
    slots: Slots,
    mover: Mover | None,
) -> dict[int, Problem]:
    """Delete the keys of `slots` in one database, after `mover` has merged or saved those that differ.

    Returns the slots in which a key has to stay, with the reason. RediSearch indexes are kept.
    """
    stuck: dict[int, Problem] = {}
    remaining = [*slots]
    while remaining:
        replies = await ask_in(fleet, holder.name, database, *listings(remaining, _MAX_DELETED))
        lists = zip(remaining, replies, strict=True)
        slots_by_key = {key: slot for slot, reply in lists for key in words(reply)}
        kinds = await ask_each(fleet, holder.name, database, "TYPE", [*slots_by_key])
        keys = [key for key, kind in zip(slots_by_key, kinds, strict=True) if kind not in _INDEXES]
        if mover is not None:
            unlike = await _unlike(fleet, holder, places, database, keys)
            brought = await mover.merge.add(holder, places[0], database, unlike)
            for key in (key for key in unlike if not (key in brought or slots_by_key[key] in stuck)):
                try:
                    await mover.doubles.give_way(holder, places[0], database, key)
                except Refused as refused:
                    stuck[slots_by_key[key]] = refused.problems[0]
        keys = [key for key in keys if slots_by_key[key] not in stuck]
        if 1 in await ask_each(fleet, holder.name, database, "DEL", keys):
            progress()
        full = Counter(slots_by_key[key] for key in keys)
        remaining = [slot for slot in remaining if full[slot] >= _MAX_DELETED]
    return stuck


async def _outdated(fleet: Asker, holder: View, places: Sequence[View]) -> bool:
    """Return whether `holder` was a replica of one of `places`, and has had no writes since.

    If so, the holder's secondary replication ID is that node's current one. The holder's offset is also still
    the one at which it was promoted.
    """
    own, *others = await asyncio.gather(*(replication(fleet, view.name) for view in (holder, *places)))
    unchanged = number(own.get("master_repl_offset", "")) + 1 == number(own.get("second_repl_offset", ""))
    return unchanged and own.get("master_replid2", "") in [fields.get("master_replid") for fields in others]


async def _unlike(
    fleet: Asker, holder: View, places: Sequence[View], database: int, keys: Sequence[str]
) -> list[str]:
    """Return the `keys` that are missing or have a different value on `places`, the authoritative nodes."""
    nodes: dict[str, View] = {}
    for place in reversed(places):  # the owner's values take precedence
        replies = await ask_each(fleet, place.name, database, "EXISTS", keys)
        nodes |= {key: place for key, reply in zip(keys, replies, strict=True) if reply == 1}
    same: set[str] = set()
    for place in places:
        same |= await alike(fleet, holder, place, database, [key for key in keys if nodes.get(key) is place])
    return [
        key
        for key in keys
        if key not in same
        and not (key in nodes and await same_value(fleet, nodes[key], holder, database, key))
    ]


# A stuck job is canceled after _STUCK_SECONDS. A job that runs for longer than _LONG_SECONDS must belong to
# another tool, because a killed run's jobs take only a few seconds.
_STUCK_SECONDS, _LONG_SECONDS = 3.0, 20.0


async def settle_jobs(
    fleet: Asker, views: Views, warn: Callable[[Problem], None] = lambda problem: None
) -> bool:
    """Wait until no migration job is running. The jobs of a killed run finish on their own.

    Returns whether there were any jobs, in which case earlier views may show outdated owners. A stuck job is
    canceled with a warning. Raises Refused if a job takes too long, or if a new job starts within three
    seconds of the last one. Either means that another tool is moving slots.
    """
    first_ids = {job.id for job in await running_jobs(fleet, views)}
    if not first_ids:
        return False
    calm_since = stuck_since = start = now()
    while now() - calm_since <= WATCH_SECONDS:
        if jobs := await running_jobs(fleet, views):
            calm_since = now()
        ids = {job.id for job in jobs}
        if jobs and (now() - start > _LONG_SECONDS or not ids <= first_ids):
            raise from_problems(foreign_job_refusals(jobs, views))
        if ids != {job.id for job in jobs if job.stuck}:
            stuck_since = now()  # a stuck job may only be waiting for another job that is still working
        elif now() - stuck_since > _STUCK_SECONDS:
            await cancel(fleet, jobs, views)
            for problem in cancelled_job_warnings(jobs, views):
                warn(problem)
        await asyncio.sleep(2 * PAUSE)
    return True
