"""Checks that the target still has the keys that it accepted.

Clients may write during a restore, so only proof of a loss is an error. An unexplained gap is a warning.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, suppress

from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import Slots, union
from clusterboot.base.wording import with_verb
from clusterboot.core.control.replica_wait import catches_up_within
from clusterboot.core.nodes.replication_history import was_demoted
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.counts import (
    DRIFT_COUNTERS,
    EXPIRY_COUNTERS,
    check_replica_keys,
    count_flushes,
    drift_warning,
    flush_problem,
    increase,
    is_wide_gap,
    with_fresh_info,
)
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.restore.memory_guard import full_problem
from clusterboot.data.restore.target import look_at_target
from clusterboot.data.router import Router
from clusterboot.data.session import Session
from clusterboot.data.shards import replicas_of, slot_owners
from clusterboot.errors import Exit, Kind, NodeFailed, Problem, node_problem, raise_problems, warning
from clusterboot.wire.ask import Asker, with_distance

# How long the replicas get to catch up at the end.
_CATCH_UP_SECONDS = 10.0
# How long the nodes get to answer after a failure.
_LAST_LOOK_SECONDS = 1.0
_GAP_HINT = (
    "check whether clients deleted them on purpose; a second run with '--existing keep' brings them back"
)


async def confirm_keys(session: Session, writer: KeyWriter, flushes: dict[str, int]) -> Views:
    """Raise NodeFailed if the cluster has lost keys, and warn if it may have lost some.

    `flushes` is how often each primary had been flushed before the restore. Returns the nodes that hold
    restored keys: the primaries, and those of their replicas that have caught up.
    """
    session.activity = "counting the keys"
    before = writer.views
    after = await look_at_target(session)
    gained_slots = {view.name: view.me.slots - _shard_slots(view, before) for view in slot_owners(after)}
    # Leave out a node that has joined during the restore, because it has no earlier view to compare with.
    new_owners = {name for name, slots in gained_slots.items() if slots and name in before}
    # Restored keys are on the nodes that were written to, and on those that have taken over slots since.
    holders = sorted(writer.receivers | new_owners)
    losses: list[Problem] = []
    for name in holders:
        losses += _node_losses(before[name], after.get(name))
    raise_problems(losses)
    missing = _missing_keys(writer, after)
    flushes_now = await count_flushes(session.fleet, after.primaries)
    flushed = [name for name in holders if name in flushes and flushes_now[name] > flushes[name]]
    if flushed:
        # A flush is an error only if keys are missing. If none are, the flush may have come before the first
        # key was written, or may have hit another database, so it is only a warning.
        if missing > 0:
            raise_problems([flush_problem(flushed)])
        flush_warning = flush_problem(flushed)._replace(exit=Exit.DONE)  # this status makes it a warning
        session.warn([flush_warning])
    moved = union(gained_slots.values())
    unexplained = missing - writer.short_lived  # the short-lived keys may have expired on arrival
    await _warn_of_gaps(session, writer, after, missing=unexplained, moved=moved)
    behind = await confirm_replicas(session, before, after)
    holders_and_replicas: set[str] = set()
    for holder in holders:
        holders_and_replicas.update(after.shard_of(after[holder]))
    return after.only(holders_and_replicas.difference(behind))


async def _warn_of_gaps(
    session: Session, writer: KeyWriter, after: Views, missing: int, moved: Slots
) -> None:
    """Warn if the count of `missing` keys is too high, or if the `moved` slots have lost their keys."""
    # If slots have moved, only a wide gap gets the warning. The nodes are not counted at the same instant, so
    # keys that move between nodes make the total inexact.
    has_gap = is_wide_gap(missing, writer.keys) if moved else missing > 0
    if has_gap:
        message = f"the target's key count is {missing:,} lower than it should be after the restore."
        session.warn([warning("keys-missing", message, hint=_GAP_HINT)])
    elif moved:
        left_behind = await _left_keys_behind(session, writer, after, moved)
        if left_behind:
            message = f"restored keys are missing in {moved.phrase}, whose owner changed during the restore."
            session.warn([warning("keys-missing", message, hint=f"run '{STATUS}' for the next step")])


def _shard_slots(view: View, before: Views) -> Slots:
    """Return the slots that a node's shard had before the restore. The node may have been a replica then."""
    owner_id = view.id
    if view.name in before:
        owner_id = before[view.name].me.primary_id or view.id
    return union(owner.me.slots for owner in before.primaries if owner.id == owner_id)


def _node_losses(before: View, after: View | None) -> Iterator[Problem]:
    if after is None or _failed_over_or_restarted(before, after):
        message = f"{before.name} failed over or restarted during the restore, so keys may be missing."
        yield node_problem("primary-changed", message, before.name)
    elif evicted := increase(before, after, "evicted_keys"):
        yield full_problem(before.name, evicted)


def _failed_over_or_restarted(before: View, after: View) -> bool:
    return was_demoted(before, after) or after.me.is_replica or after.run_id != before.run_id


def _missing_keys(writer: KeyWriter, after: Views) -> int:
    """Return by how many keys the cluster falls short of the expected count.

    It should have the keys from before the restore, plus the added keys, minus the keys that have expired.
    """
    before = writer.views
    had = sum(view.key_count for view in slot_owners(before))
    has = sum(view.key_count for view in slot_owners(after))
    expired = 0
    for view in after.only(before).primaries:
        expired += increase(before[view.name], view, *EXPIRY_COUNTERS)
    added = writer.keys - writer.replaced
    expected = had + added - expired
    return expected - has


async def _left_keys_behind(session: Session, writer: KeyWriter, views: Views, moved: Slots) -> bool:
    """Return whether the `moved` slots changed owner without their keys.

    The total key count may not show this loss, because the old owner may still count these keys.
    """
    missing = 0
    checked = 0
    for database, samples in writer.samples.items():
        slots = [slot for slot in moved if slot in samples]
        async with AsyncExitStack() as stack:
            router = Router(session, views, database, stack)
            missing += await router.count_missing(slots, [samples[slot] for slot in slots])
        checked += len(slots)
    return missing > checked / 2  # most of the sampled keys are gone


async def confirm_replicas(session: Session, before: Views, after: Views) -> list[str]:
    """Wait for the replicas, and warn about any that lack keys. Returns the replicas that are behind."""
    session.activity = "waiting for the replicas"

    async def catches_up(owner: View, replica: View) -> bool:
        """Return whether a replica catches up. If it does but lacks keys, warn and still return True."""
        caught_up = await catches_up_within(session.fleet, owner, replica, _CATCH_UP_SECONDS)
        if not caught_up:
            return False
        try:
            latest = await with_fresh_info(session.fleet, replica)
            earliest = before.get(replica.name, replica)  # it may have joined during the copy
            if increase(earliest, latest, *DRIFT_COUNTERS):
                finding = f"the replica {replica.name} rejected or evicted keys during the copy"
                session.warn([drift_warning(finding, replica)])
            else:
                await check_replica_keys(session, owner, replica)  # only for its warning
        except NodeFailed:  # a node stopped answering, so the replica's keys are unconfirmed
            return False
        return True

    pairs = [(owner, replica) for owner in slot_owners(after) for replica in replicas_of(owner, after)]
    with session.deadline.extended(_CATCH_UP_SECONDS):
        results = await asyncio.gather(*(catches_up(owner, replica) for owner, replica in pairs))
    names = [replica.name for _, replica in pairs]
    behind = [name for name, has_all in zip(names, results, strict=True) if not has_all]
    if behind:
        message = f"{with_verb(behind, 'has')} not caught up yet. A failover now would lose restored keys."
        hint = f"keep the source until '{STATUS}' reports Ready"
        session.warn([warning("replica-behind", message, behind[0], hint=hint)])
    return behind


async def with_evictions(fleet: Asker, before: Views, problems: Iterable[Problem]) -> tuple[Problem, ...]:
    """Return the `problems` of a failed run, plus a problem for each primary that evicted keys during it.

    This run has to report the evictions, because the next run could not notice them.
    """
    evictions: dict[str, Problem] = {}  # by node

    async def record_evictions(view: View) -> None:
        with suppress(NodeFailed, TimeoutError):
            async with asyncio.timeout(with_distance(fleet, _LAST_LOOK_SECONDS)):
                latest = await with_fresh_info(fleet, view)
            if evicted := increase(view, latest, "evicted_keys"):
                evictions[view.name] = full_problem(view.name, evicted)

    await asyncio.gather(*map(record_evictions, before.primaries))
    updated = []
    for problem in problems:
        if problem.kind is Kind.MEMORY_FULL and problem.node in evictions:
            updated.append(evictions.pop(problem.node))  # the same problem, with the number of evicted keys
        else:
            updated.append(problem)
    return (*updated, *evictions.values())
