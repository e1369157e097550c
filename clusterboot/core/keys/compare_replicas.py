"""Compares each out-of-sync replica's keys with those of its source, the server that it will sync from.

Key counts alone do not show which side is newer. New keys can make up for lost keys, and a changed value does
not change the count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from clusterboot.base.causes import Cause
from clusterboot.base.slots import Slots
from clusterboot.core.keys.compare_values import has_same_value, small_equal_keys
from clusterboot.core.keys.key_copies import read_statistics
from clusterboot.core.keys.node_keys import ask_per_key, count_keys_by_db, iter_keys, visible_counts
from clusterboot.core.nodes.removed_keys import may_be_new_writes
from clusterboot.core.nodes.replication_history import bytes_ahead_of_replica
from clusterboot.core.nodes.views import KeyDifference, View, Views
from clusterboot.core.nodes.waiting_replicas import (
    has_syncs_on_hold,
    may_be_newer,
    newest_replica,
    waiting_replicas,
)
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import Asker, ask_or_raise, now, with_distance
from clusterboot.wire.node_commands import acl_probes
from clusterboot.wire.permissions import missing_permissions

# Max seconds for a comparison if the full sync could start at any moment.
_QUICK_COMPARE_SECONDS = 1.0
# The fraction of the remaining time that the comparisons for a shard may use.
_TIME_SHARE = 0.6
# The commands that every comparison needs.
_COMMANDS = (
    *("CLUSTER COUNTKEYSINSLOT", "CLUSTER GETKEYSINSLOT"),
    *("READONLY", "ASKING", "EXISTS", "MEMORY USAGE", "DUMP"),
)


async def with_replica_diffs(fleet: Asker, views: Views, until: float) -> Views:
    """Return the views with `difference` set for each replica that may have newer data than its source.

    If the full sync is on hold, the comparison may use most of the time that is left before `until`.
    Otherwise, the comparison is limited to _QUICK_COMPARE_SECONDS.
    """

    async def compare_shard(source: View, replicas: list[View]) -> list[View]:
        budget = _TIME_SHARE * (until - now())
        if not has_syncs_on_hold(source):
            budget = min(with_distance(fleet, _QUICK_COMPARE_SECONDS), budget)
        budget_end = now() + budget
        newest = newest_replica(replicas)

        async def with_difference(replica: View) -> View:
            difference = await _compare(fleet, replica, source, budget_end)
            if replica is newest or bytes_ahead_of_replica(replica, newest) <= 0:
                covered = True
            else:
                difference_to_newest = await _compare(fleet, replica, newest, budget_end)
                covered = difference_to_newest.harmless
            difference = difference._replace(
                covered_by_newest=covered,
                may_be_new_writes=await _may_be_new_writes(fleet, difference, replica, source, views),
            )
            return replace(replica, difference=difference)

        # Compare one replica at a time, because all comparisons query the same source and newest replica.
        return [await with_difference(replica) for replica in replicas]

    comparisons = []
    for source_name, replicas in waiting_replicas(views).items():
        suspects = [replica for replica in replicas if may_be_newer(replica, views[source_name])]
        if suspects:
            comparisons.append(compare_shard(views[source_name], suspects))
    if not comparisons:
        return views
    shards = await asyncio.gather(*comparisons)
    return views.with_views({view.name: view for shard in shards for view in shard})


async def _may_be_new_writes(
    fleet: Asker, difference: KeyDifference, replica: View, source: View, views: Views
) -> bool:
    """Whether the source's statistics fit the idea that its clients have caused the `difference`."""
    if has_syncs_on_hold(source) and (difference.missing or difference.changed):
        with suppress(NodeFailed):
            return may_be_new_writes(difference, replica, source, await read_statistics(fleet, source), views)
    return False


async def _compare(fleet: Asker, replica: View, other: View, budget_end: float) -> KeyDifference:
    """Count the keys of `replica` that are missing on `other`, and those that have a different value there.

    `other` is the replica's source, or the shard's newest replica. Only keys in the slots of the replica's
    shard are compared. If the comparison is not done by `budget_end` (loop time), the result is partial.
    """
    comparison = _Comparison(fleet, replica, other)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(budget_end):
                await comparison.run()
    except NodeFailed as failed:
        problem = failed.problems[0]
        if problem.cause is Cause.NO_PERMISSION:
            grants = await _all_grants(fleet, (replica, other)) or problem.extra_lines
            return comparison.result._replace(error=problem.message, grants=grants)
        down = problem.cause is Cause.CLUSTER_DOWN
        return comparison.result._replace(error=problem.message, cluster_down=down)
    return comparison.result


async def _all_grants(fleet: Asker, views: Sequence[View]) -> tuple[str, ...]:
    """Return the ACL lines with all rules that a comparison lacks, so that no later look names more."""
    commands = list(_COMMANDS)
    if any(view.databases.keys() - {0} for view in views):
        commands.append("SELECT")
    probes = [(view.name, probe) for view in views for probe in acl_probes(*commands)]
    try:
        problems = await missing_permissions(fleet, (), probes)
    except NodeFailed:
        return ()
    return tuple(line for problem in problems for line in problem.extra_lines)


class _Comparison:
    """One comparison. `result` is always up to date, because time may run out at any moment."""

    def __init__(self, fleet: Asker, replica: View, other: View) -> None:
        self._fleet = fleet
        self._replica = replica
        self._other = other
        self.result = KeyDifference()

    async def run(self) -> None:
        fleet = self._fleet
        replica = self._replica
        other = self._other
        primary = replica.line_for(replica.me.primary_id or "")
        # Compare only the primary's slots. The replica may have just come from another shard, and may still
        # have that shard's keys.
        slots = primary.slots if primary else Slots()
        counts = await count_keys_by_db(fleet, replica, slots)
        if any(counts.values()):
            # Without READONLY, a replica redirects every read to its primary.
            await asyncio.gather(
                ask_or_raise(fleet, replica.name, ("READONLY",)),
                ask_or_raise(fleet, other.name, ("READONLY",)),
            )
        for database, keys_per_slot in counts.items():
            occupied = Slots.from_numbers(keys_per_slot)
            async for keys in iter_keys(fleet, replica.name, database, occupied, keys_per_slot):
                await self._compare_batch(database, keys)
        shared_count = self.result.compared - self.result.missing
        other_counts = await visible_counts(fleet, other, slots)
        only_on_other = max(0, sum(other_counts) - shared_count)
        self.result = self.result._replace(source_only=only_on_other, complete=True)

    async def _compare_batch(self, database: int, keys: list[str]) -> None:
        fleet = self._fleet
        replica = self._replica
        other = self._other
        # Ask the replica too, in order to skip its expired keys. A replica keeps and lists expired keys until
        # its primary deletes them, but EXISTS reports them as missing.
        on_replica = await ask_per_key(fleet, replica.name, database, "EXISTS", keys)
        on_other = await ask_per_key(fleet, other.name, database, "EXISTS", keys)
        # This dict has only the keys that exist on the replica, so its size is the number of compared keys.
        exists_on_other = {}
        for key, replica_reply, other_reply in zip(keys, on_replica, on_other, strict=True):
            if replica_reply == 1:
                exists_on_other[key] = other_reply == 1
        shared = [key for key, exists in exists_on_other.items() if exists]
        known_equal = await small_equal_keys(fleet, replica, other, database, shared)
        changed = []
        for key in shared:
            if key in known_equal:
                continue
            is_equal = await has_same_value(fleet, replica, other, database, key)
            if not is_equal:
                changed.append(key)
        compared_count = len(exists_on_other)
        missing_count = compared_count - len(shared)
        self.result = self.result._replace(
            compared=self.result.compared + compared_count,
            missing=self.result.missing + missing_count,
            changed=self.result.changed + len(changed),
        )
