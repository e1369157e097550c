"""Finishes open slots left by a killed run, by redis-cli, or by a failover during a move.

An open slot is set to migrating on the source, or to importing on the target. A "leftover"
is a set of keys that clients cannot reach, because the valid keys of their slots are on other nodes.

Slots that another tool is still moving are left alone. Key counts cannot reveal such a tool, because clients
change them too. Instead, we watch for slot states that change, for MIGRATE commands, and for migration jobs
or tasks (which CLUSTER NODES does not list).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from clusterboot.base.deadline import note_progress, progress_counter
from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots
from clusterboot.base.wording import duration
from clusterboot.core.control.replica_wait import read_replication
from clusterboot.core.keys.compare_values import has_same_value, small_equal_keys
from clusterboot.core.keys.node_keys import (
    ask_in_db,
    ask_per_key,
    count_with_hidden_keys,
    getkeys_commands,
    read_keyspace,
)
from clusterboot.core.keys.unserved_keys import count_unserved_keys
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.running_jobs import cancelled_job_warnings, foreign_job_refusals, running_jobs
from clusterboot.core.plan.open_slots import (
    Leftover,
    disputed_slots,
    move_state,
    needs_settling,
    open_slots,
    plan_settlement,
    was_slot_opened,
)
from clusterboot.core.results import PlannedMove
from clusterboot.core.safety.ownerless_slots import ownerless_slots_problem
from clusterboot.errors import Problem, Refused, error_from, raise_problems
from clusterboot.events import StepDone
from clusterboot.resize.moves.conflicting_values import Warn
from clusterboot.resize.moves.disabled_commands import disabled_del_refusals
from clusterboot.resize.moves.job_kinds import cancel_jobs
from clusterboot.resize.moves.merge import nodes_to_merge
from clusterboot.resize.moves.move import Mover
from clusterboot.resize.moves.slot_owners import command_calls, send_setslot, wait_for_state_ok
from clusterboot.wire.ask import POLL_SECONDS, Asker, now
from clusterboot.wire.replies import as_strings

# Seconds to watch for slots that are still moving.
WATCH_SECONDS = 3.0
# Seconds between looks during that time.
_LOOK_SECONDS = 0.5
# Slot states can change merely because gossip is still spreading. A change after this many seconds of
# watching is blamed on another tool.
_MAX_WATCH_SECONDS = 15.0


async def settle_slots(
    fleet: Asker,
    names: Collection[str],
    views: Views,
    mover: Mover,
    unserved_keys: Mapping[str, int] | None = None,
    served: Slots = NO_SLOTS,
) -> bool:
    """Finish all open slots, and rescue keys that clients cannot reach. Returns whether there was any work.

    If there was any work, the caller has to look at the nodes again. `views` belong to the members in
    `names`. `unserved_keys` has each node's count of unreachable keys (from `count_unserved_keys`), if known.
    `served` has the slots that had an owner earlier in the run. If such a slot has lost its owner and no
    primary has its keys, this raises an error instead of assigning the slot.

    First waits for migration jobs, then watches for three seconds to see whether slots are still moving.
    Raises Refused if slots are moving, or if it is unclear which of a slot's keys are the valid ones. Raises
    NodeFailed if a node does not answer.
    """
    waited = await wait_for_jobs(fleet, views, mover.warn)
    if not needs_settling(views):
        if unserved_keys is None:
            unserved_keys = await count_unserved_keys(fleet, views.values())
        if not unserved_keys:
            return waited
    views = await _watch_for_moves(fleet, names)
    # Check again, because the slots may have settled during the watch.
    unserved_keys = await count_unserved_keys(fleet, views.values())
    if needs_settling(views) or unserved_keys:
        await finish_slots(fleet, views, mover, unserved_keys, served)
    return True


async def finish_slots(
    fleet: Asker, views: Views, mover: Mover, unserved_keys: Mapping[str, int], served: Slots = NO_SLOTS
) -> None:
    """Do the work of `settle_slots`, once it is certain that no other tool is moving slots."""
    mover.merge.nodes |= await nodes_to_merge(fleet, views, unserved_keys)
    key_counts_by_node = await _count_unsettled_keys(fleet, views, unserved_keys)
    todo = plan_settlement(views, key_counts_by_node, mover.merge.nodes)
    raise_problems(todo.problems)
    senders = [move.node for move in todo.moves] + [leftover.node for leftover in todo.leftovers]
    raise_problems(await disabled_del_refusals(fleet, senders, views))
    slots_with_keys: list[int] = []
    for counts_by_slot in key_counts_by_node.values():
        slots_with_keys += counts_by_slot.keys()
    served_without_keys = served - Slots.from_numbers(slots_with_keys)
    raise_problems([ownerless_slots_problem(todo.add_slots, served_without_keys)])
    for assignment in todo.add_slots:
        await _assign_slots(fleet, views, views[assignment.node], assignment.slots)
        mover.report(StepDone(assignment))
    # Correct the owners before any keys move. After its source has failed over, a target reports the cluster
    # as down until it knows the new owner.
    for correction in todo.set_owners:
        await send_setslot(fleet, views[correction.node], correction.slots, "NODE", correction.owner_id)
    if todo.add_slots:
        # Look again, because a node may have hidden keys until it owned their slots.
        views = (await look_at(fleet, views)).all_views
    for move in todo.moves:
        await _reopen(fleet, views[move.node], views[move.peer], move.slots, mover)
    await _drop_leftovers(fleet, views, todo.leftovers, mover)
    for step in todo.set_stable:
        await send_setslot(fleet, views[step.node], step.slots, "STABLE")
    planned_moves = []
    for move in todo.moves:
        keys_by_slot = await count_with_hidden_keys(fleet, views[move.node], move.slots)
        planned_moves.append(PlannedMove(step=move, keys_by_slot=keys_by_slot, method="copy"))
    await mover.run(planned_moves, views)


async def _reopen(fleet: Asker, source: View, target: View, slots: Slots, mover: Mover) -> None:
    """Reopen unfinished slots on the source and the target, and remove outdated values from `source`."""
    await wait_for_state_ok(fleet, target)
    # Set all slots to importing. A replica that has replaced the target is not importing them yet.
    await send_setslot(fleet, target, slots, "IMPORTING", source.id)
    # On the source, skip the slots that are already migrating. SETSLOT would count as a write, and
    # `outdated_keys` finds nothing after a write.
    newly_migrating = slots - Slots.from_numbers(slot for slot, _ in source.me.migrating)
    await send_setslot(fleet, source, newly_migrating, "MIGRATING", target.id)
    # Only a promoted replica has outdated values. A source that was already migrating a slot was not a
    # replica, and may have newer values, so that slot is not checked. The exception is Valkey 8 and later,
    # where replicas inherit migrating slots. On those versions, all slots must be checked.
    replicates_setslot = source.kind == "valkey" and source.version.major >= 8
    suspect_slots = slots if replicates_setslot else newly_migrating
    with suppress(Refused):  # if neither value can be removed, the copy runs into the same refusal later
        await mover.conflicts.prefer_target(source, target, suspect_slots)


async def _drop_leftovers(fleet: Asker, views: Views, leftovers: Sequence[Leftover], mover: Mover) -> None:
    """Delete all leftovers, working on different nodes concurrently."""

    async def drop_in_order(node_leftovers: Sequence[Leftover]) -> None:
        for leftover in node_leftovers:
            await wait_for_state_ok(fleet, views[leftover.node])
            mover.stuck |= await drop_leftover(fleet, views, leftover, mover)

    by_node = group_pairs((leftover.node, leftover) for leftover in leftovers)
    try:
        await asyncio.gather(*map(drop_in_order, by_node.values()))
    finally:
        mover.merge.report((views[name] for name in by_node), mover.warn)


async def _assign_slots(fleet: Asker, views: Views, view: View, slots: Slots) -> None:
    """Assign unserved slots to a node, even if it lists another owner (ADDSLOTS would reject such slots).

    The slots are set to importing first, so that the node gets a new epoch when it claims them. The new epoch
    makes the other nodes accept the claim (clusterCommand, SETSLOT NODE in cluster_legacy.c).
    """
    importing = Slots.from_numbers(slot for slot, _ in view.me.importing)
    for other in views.primaries:
        if other is not view and view.line_for(other.id):
            # Any primary that the node knows will do as the source.
            await send_setslot(fleet, view, slots - importing, "IMPORTING", other.id)
            break
    await send_setslot(fleet, view, slots, "NODE", view.id)


async def _watch_for_moves(fleet: Asker, names: Collection[str]) -> Views:
    """Watch for three seconds and return the latest views. Raises Refused if slots are moving."""
    views = (await look_at(fleet, names)).all_views
    before = views
    calls_before = await _migrate_calls(fleet, views)
    watch_until = now() + WATCH_SECONDS
    gossip_deadline = now() + _MAX_WATCH_SECONDS
    unsettled_at_start = open_slots(views) | disputed_slots(views)
    while now() < watch_until:
        await asyncio.sleep(_LOOK_SECONDS)
        views = (await look_at(fleet, names)).all_views
        calls_now = await _migrate_calls(fleet, views)
        comparable_nodes = calls_now.keys() & calls_before.keys()
        # Whether any node has sent keys with MIGRATE since `calls_before` was read.
        sent = any(calls_now[name] != calls_before[name] for name in comparable_nodes)
        changed = move_state(views) != move_state(before)
        keeps_changing = changed and now() > gossip_deadline
        if sent or was_slot_opened(before, views) or keeps_changing:
            affected = unsettled_at_start | open_slots(views)
            change = f"{affected.phrase} changed within {duration(WATCH_SECONDS)}"
            message = f"another tool or operator is moving slots: {change}."
            hint = "wait for the other move to finish, then rerun the same command"
            raise Refused.of("slots-moving", message, hint=hint)
        if changed:
            # Restart the watch. The last changes of a killed run may still be spreading by gossip.
            before = views
            calls_before = calls_now
            watch_until = now() + WATCH_SECONDS
    return views


async def _migrate_calls(fleet: Asker, views: Views) -> dict[str, str]:
    """Return the number of MIGRATE calls on each primary with open slots, or "" if it reports none."""
    names = [view.name for view in views.primaries if view.me.has_open_slots]
    return {name: await command_calls(fleet, name, "migrate") for name in names}


async def _count_unsettled_keys(
    fleet: Asker, views: Views, unserved_keys: Mapping[str, int]
) -> dict[str, dict[int, int]]:
    """Count the keys in open and disputed slots on all primaries, across all databases.

    `unserved_keys` says how many keys each node has in slots that it does not own. If some of those keys are
    not in open or disputed slots, all slots are counted on that node. Counting all slots is a last resort,
    because some nodes hide the keys of slots that they do not own. Such a node reveals a slot's keys only
    while the slot is importing, and it saves nodes.conf for every SETSLOT.
    """
    slots = open_slots(views) | disputed_slots(views)

    async def count_on(view: View) -> dict[int, int]:
        view = replace(view, databases=await read_keyspace(fleet, view))
        counts = await count_with_hidden_keys(fleet, view, slots)
        unserved_slots = slots - view.accessible_slots
        counted_unserved_keys = sum(counts.get(slot, 0) for slot in unserved_slots)
        if counted_unserved_keys < unserved_keys.get(view.name, 0):
            return await count_with_hidden_keys(fleet, view, ALL_SLOTS)
        return counts

    counts_per_primary = await asyncio.gather(*map(count_on, views.primaries))
    return {view.name: counts for view, counts in zip(views.primaries, counts_per_primary, strict=True)}


# The TYPEs of the keys that make up a RediSearch 1 index. Each node has its own index keys, regardless of
# which slots it owns.
_INDEX_TYPES = frozenset({"ft_index0", "ft_invidx", "ft_tagidx", "numericdx", "trietype0"})
# Max slots set to importing at one time.
_BATCH_SLOTS = 32
# Max keys deleted from a slot in one batch.
_BATCH_KEYS = 100


async def drop_leftover(fleet: Asker, views: Views, leftover: Leftover, mover: Mover) -> dict[int, Problem]:
    """Delete the keys of `leftover`. Returns the slots in which a key has to stay, with the reason."""
    node = views[leftover.node]
    valid_on = [views[name] for name in leftover.valid_on]
    is_outdated = False
    # A node that is importing may have received keys that are newer than those of its former primary.
    if not node.me.importing:
        is_outdated = await _is_stale_replica(fleet, node, valid_on)
    rescuer = None if is_outdated else mover  # outdated keys are deleted without merging or saving them
    stuck: dict[int, Problem] = {}
    # SETSLOT IMPORTING has to name some node as the source. Avoid naming the owner, because if this run is
    # killed, the slots would look like an unfinished move.
    uninvolved = (view for view in views.primaries if view not in (node, *valid_on))
    known_ids = (view.id for view in uninvolved if node.line_for(view.id))
    source_id = next(known_ids, valid_on[0].id)
    remaining = leftover.slots
    note_batch_done = progress_counter("drop", node.name, leftover.slots)
    while remaining:
        batch, remaining = remaining.take(_BATCH_SLOTS)
        try:
            # Set the slots to importing, or the node would reply MOVED to commands on their keys.
            await send_setslot(fleet, node, batch, "IMPORTING", source_id)
            databases = await read_keyspace(fleet, node)
            for database in databases:
                stuck |= await _drop_keys(fleet, node, valid_on, database, batch, rescuer)
        finally:
            await send_setslot(fleet, node, batch, "STABLE")
        note_batch_done()
    return stuck


async def _drop_keys(
    fleet: Asker, node: View, valid_on: Sequence[View], database: int, slots: Slots, rescuer: Mover | None
) -> dict[int, Problem]:
    """Delete the keys of `slots` in one database. `rescuer` first merges or saves keys that differ.

    Without a `rescuer`, no key is compared or saved. Returns the slots in which a key has to stay, with the
    reason. RediSearch indexes are kept.
    """
    stuck: dict[int, Problem] = {}
    remaining = list(slots)
    while remaining:
        replies = await ask_in_db(fleet, node.name, database, *getkeys_commands(remaining, _BATCH_KEYS))
        slot_by_key: dict[str, int] = {}
        for slot, reply in zip(remaining, replies, strict=True):
            for key in as_strings(reply):
                slot_by_key[key] = slot
        kinds = await ask_per_key(fleet, node.name, database, "TYPE", list(slot_by_key))
        keys = [key for key, kind in zip(slot_by_key, kinds, strict=True) if kind not in _INDEX_TYPES]
        if rescuer is not None:
            owner = valid_on[0]
            differing = await _differing_keys(fleet, node, valid_on, database, keys)
            merged = await rescuer.merge.add(node, owner, database, differing)
            for key in differing:
                if key in merged or slot_by_key[key] in stuck:
                    continue
                try:
                    await rescuer.conflicts.save_and_remove(node, owner, database, key)
                except Refused as refused:
                    stuck[slot_by_key[key]] = refused.problems[0]
        deletable = [key for key in keys if slot_by_key[key] not in stuck]
        del_replies = await ask_per_key(fleet, node.name, database, "DEL", deletable)
        if 1 in del_replies:  # DEL replies 1 for a key that existed
            note_progress()
        # Only a slot that has filled its batch can have more keys. If none of its keys could be deleted, the
        # next batch would be the same.
        batch_sizes = Counter(slot_by_key.values())
        shrunk = {slot_by_key[key] for key in deletable}
        remaining = [slot for slot in remaining if batch_sizes[slot] >= _BATCH_KEYS and slot in shrunk]
    return stuck


async def _is_stale_replica(fleet: Asker, node: View, valid_on: Sequence[View]) -> bool:
    """Return whether `node` was a replica of one of `valid_on`, and has had no writes since.

    In that case, the node's secondary replication ID equals the current replication ID of its former primary.
    The node's replication offset has also not changed since the node was promoted.
    """
    queries = [read_replication(fleet, view.name) for view in (node, *valid_on)]
    own, *others = await asyncio.gather(*queries)
    offset = to_int(own.get("master_repl_offset", ""))
    first_offset_as_primary = to_int(own.get("second_repl_offset", ""))
    next_offset = offset + 1
    is_unwritten = next_offset == first_offset_as_primary
    current_ids = [fields.get("master_replid") for fields in others]
    return is_unwritten and own.get("master_replid2", "") in current_ids


async def _differing_keys(
    fleet: Asker, node: View, valid_on: Sequence[View], database: int, keys: Sequence[str]
) -> list[str]:
    """Return the `keys` that are missing or have a different value on `valid_on`, the authoritative nodes."""
    found_on: dict[str, View] = {}
    for view in reversed(valid_on):  # the owner is first in `valid_on`, and must override the others
        replies = await ask_per_key(fleet, view.name, database, "EXISTS", keys)
        found_on |= {key: view for key, reply in zip(keys, replies, strict=True) if reply == 1}
    # Compare small keys in bulk first. Keys that are not proven equal that way are then compared one by one.
    same: set[str] = set()
    for view in valid_on:
        shared = [key for key in keys if found_on.get(key) is view]
        same |= await small_equal_keys(fleet, node, view, database, shared)
    differing = []
    for key in keys:
        if key in same:
            continue
        is_duplicate = False
        if key in found_on:
            is_duplicate = await has_same_value(fleet, found_on[key], node, database, key)
        if not is_duplicate:
            differing.append(key)
    return differing


# A stuck job is canceled after this many seconds.
_STUCK_SECONDS = 3.0
# A killed run's jobs take only a few seconds. A job that runs for longer than this belongs to another tool.
_FOREIGN_JOB_SECONDS = 20.0


async def wait_for_jobs(fleet: Asker, views: Views, warn: Warn = lambda problem: None) -> bool:
    """Wait until no migration job is running. The jobs of a killed run finish on their own.

    Returns whether there were any jobs, in which case earlier views may show outdated owners. A stuck job is
    canceled with a warning. Raises Refused if a job takes too long, or if a new job starts before the nodes
    have been idle for three seconds. Either means that another tool is moving slots.
    """
    first_jobs = await running_jobs(fleet, views)
    first_ids = {job.id for job in first_jobs}
    if not first_ids:
        return False
    start = now()
    idle_since = start
    stuck_since = start
    while now() - idle_since <= WATCH_SECONDS:
        jobs = await running_jobs(fleet, views)
        ids = {job.id for job in jobs}
        if jobs:
            idle_since = now()
            has_new_job = bool(ids - first_ids)
            if has_new_job or now() - start > _FOREIGN_JOB_SECONDS:
                raise error_from(foreign_job_refusals(jobs, views))
        stuck_ids = {job.id for job in jobs if job.stuck}
        has_working_job = bool(ids - stuck_ids)
        if has_working_job:
            stuck_since = now()  # restart the timer: a stuck job may only be waiting for the working job
        elif now() - stuck_since > _STUCK_SECONDS:
            # Any jobs that are left are stuck. If none are left, this cancels nothing.
            await cancel_jobs(fleet, jobs, views)
            for problem in cancelled_job_warnings(jobs, views):
                warn(problem)
        await asyncio.sleep(2 * POLL_SECONDS)
    return True
