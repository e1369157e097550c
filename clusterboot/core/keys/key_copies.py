"""Finds out which nodes have which keys, for replicas that lost their primary and for duplicated shards."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace

from clusterboot.base.slots import Slots
from clusterboot.core.keys.node_keys import count_commands, getkeys_commands, visible_counts
from clusterboot.core.nodes.failovers import took_over_with_data, was_elected
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.ports import is_dialing
from clusterboot.core.nodes.removed_keys import were_removed
from clusterboot.core.nodes.replication_history import shares_history
from clusterboot.core.nodes.views import Peer, View, Views, to_int
from clusterboot.core.nodes.waiting_replicas import is_superseded, kept_running
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import COMMAND_STATS, Asker, ask_or_raise
from clusterboot.wire.replies import as_strings

# Max replicas compared concurrently. After a large cluster restarts, many are out of sync.
_COMPARED_AT_ONCE = 64
# If a primary has more than this fraction of its replica's keys, the primary has kept the shard's data.
# With a smaller overlap, the primary may have been given the slots without their data.
_MIN_KEPT_SHARE = 0.1
# To compare two nodes, count the keys in about _MAX_SLOTS slots at a time. Then pick the _SAMPLE_SLOTS
# non-empty slots with the fewest keys, and list up to _MAX_KEYS keys from each.
_MAX_SLOTS = 2000
_SAMPLE_SLOTS = 8
_MAX_KEYS = 5000
# Two nodes are copies if either has more than this fraction of the other's keys. The fraction is below 1
# because clients may have added keys.
_MIN_COPY_SHARE = 0.6


async def with_shard_keys(fleet: Asker, views: Views) -> Views:
    """Return the views with each replica's `shard_keys` set to the number of its keys that its primary lacks.

    Only keys in the shard's slots are counted, because the replica may have just come from another shard.
    A replica may get `reassigned_keys` instead (see `View`), or `compare_error` if the comparison fails.
    """
    semaphore = asyncio.Semaphore(_COMPARED_AT_ONCE)

    async def compare(view: View, primary_line: Peer, source: View | None) -> View:
        slots = list(primary_line.slots)
        async with semaphore:
            if source is None:  # there is nothing to compare with, so count the replica's keys in the slots
                try:
                    return replace(view, shard_keys=sum(await visible_counts(fleet, view, slots)))
                except NodeFailed:
                    return replace(view, shard_keys=view.key_count)  # to be safe, count all keys as at risk
            try:
                return await _with_lost_keys(fleet, view, source, slots, views)
            except NodeFailed as failed:
                return replace(view, compare_error=failed.problems[0].message)

    comparisons = []
    for view in views.values():
        primary_line = view.line_for(view.me.primary_id or "")
        if primary_line is None or not view.key_count:
            continue
        source = _sync_source(view, primary_line, views)  # usually that primary's own view
        if source is None:
            primary_may_lack_keys = not primary_line.healthy
        elif view.in_sync:
            primary_may_lack_keys = False
        else:
            primary_may_lack_keys = source.key_count < view.key_count or not shares_history(view, source)
        if primary_may_lack_keys:
            comparisons.append(compare(view, primary_line, source))
    compared = await asyncio.gather(*comparisons)
    return views.with_views({view.name: view for view in compared})


def _sync_source(replica: View, primary: Peer, views: Views) -> View | None:
    """Return the view of the node that a replica will sync from, or None if that node has no view."""
    if primary.id in views.name_by_id:
        return views[views.name_by_id[primary.id]]
    # Replicas connect by address. If another node now has the primary's address, it is the sync source.
    return next((other for other in views.values() if is_dialing(replica, other)), None)


async def _with_lost_keys(fleet: Asker, view: View, source: View, slots: list[int], views: Views) -> View:
    """Return a replica's view with the number of its keys that are missing on `source`, its sync source.

    Raises NodeFailed if either node does not answer or rejects a command.
    """
    counts = await visible_counts(fleet, view, slots)
    if not any(counts):
        return view
    source_counts = await visible_counts(fleet, source, slots)
    # An empty source has the shard's data only if it won an election. In that case, it may be empty because
    # clients have deleted every key since the election.
    has_shard_data = took_over_with_data(source, views) and (any(source_counts) or was_elected(source))
    if has_shard_data and is_superseded(view, source):
        return view
    pairs = list(zip(counts, source_counts, strict=True))
    missing = sum(max(0, count - source_count) for count, source_count in pairs)
    extra = sum(max(0, source_count - count) for count, source_count in pairs)
    stats = await read_statistics(fleet, source)
    if were_removed(missing, view, source, stats, views):
        return view
    # Clients may still be the cause. `harmless` is only a first guess, which a sample of the keys has to
    # confirm.
    harmless = extra >= missing or kept_running(source, view)
    if harmless:
        overlap = await _key_overlap(fleet, view, source, slots)
        if overlap is not None and overlap > _MIN_KEPT_SHARE:
            return view
    source_has_many_other_keys = extra > missing / 10
    if source_has_many_other_keys:  # then it was given the slots without their keys
        return replace(view, reassigned_keys=missing)
    if source.key_count and missing <= _keys_with_ttl(view):
        # All missing keys may have expired, so do not report them as lost. A server skips expired keys when
        # it loads its data, but a replica keeps them.
        missing = 0
    return replace(view, shard_keys=missing)


async def read_statistics(fleet: Asker, view: View) -> dict[str, str]:
    """Return the fields of a node's INFO and INFO commandstats. Raises NodeFailed if it does not answer."""
    return parse_fields(*await fleet.ask(view.name, ("INFO",), COMMAND_STATS))


def _keys_with_ttl(view: View) -> int:
    # INFO has a line such as "db0:keys=5,expires=2,avg_ttl=900".
    _, _, rest = view.info.get("db0", "").partition("expires=")
    count, _, _ = rest.partition(",")
    return to_int(count)


async def with_copy_of(fleet: Asker, views: Views) -> Views:
    """Return the views with `copy_of` set for isolated nodes that have the same keys as another node.

    Such copies appear when nodes lose their nodes.conf. Every node, even a replica, then claims the slots of
    its keys. Of two copies, the original is the node that is still part of a cluster. If both nodes are
    isolated, the original is the node with more keys.
    """
    compared = dict(views)

    async def compare(view: View, other: View) -> None:
        # If the comparison fails, `copy_of` stays unset. Both nodes then keep their slots and are not joined.
        with suppress(NodeFailed):
            shared_slots = view.me.slots & other.me.slots
            are_copies = await _are_copies(fleet, view, other, shared_slots)
            if are_copies:
                compared[view.name] = replace(view, copy_of=other.name)

    # Among nodes with overlapping slots, the first in this order is the original: nodes that know other nodes
    # come first, and then those with more keys. `peers` includes the node itself.
    primaries = [view for view in views.primaries if view.key_count]
    primaries.sort(key=lambda view: (len(view.peers) > 1, view.key_count), reverse=True)
    pairs = []
    for index, view in enumerate(primaries):
        is_isolated = len(view.peers) == 1
        if not is_isolated:
            continue
        overlapping = (other for other in primaries[:index] if other.me.slots & view.me.slots)
        if original := next(overlapping, None):
            pairs.append((view, original))
    await asyncio.gather(*(compare(view, original) for view, original in pairs))
    return Views(compared)


async def _are_copies(fleet: Asker, view: View, other: View, slots: Iterable[int]) -> bool | None:
    """Return whether either node has most of the other's keys, based on a sample.

    The result is None if `view` has no keys in `slots`. Raises NodeFailed if either node does not answer or
    rejects a command.
    """
    slots = list(slots)
    share = await _key_overlap(fleet, view, other, slots)
    share_of_other = await _key_overlap(fleet, other, view, slots)
    if share is None:
        return None
    return share_of_other is not None and max(share, share_of_other) > _MIN_COPY_SHARE


async def _key_overlap(fleet: Asker, view: View, other: View, slots: list[int]) -> float | None:
    """Estimate the fraction of `view`'s keys that `other` also has; None if `view` has none in `slots`.

    Raises NodeFailed if either node does not answer or rejects a command.
    """
    occupied = await _some_occupied_slots(fleet, view, slots)
    emptiest_first = sorted(occupied, key=lambda slot: (occupied[slot], slot))
    sample = emptiest_first[:_SAMPLE_SLOTS]
    # Each list has one (key count, listed keys) pair for each slot in the sample.
    on_view = await _sample_keys(fleet, view, sample)
    on_other = await _sample_keys(fleet, other, sample)
    sampled_count = 0
    shared_count = 0.0
    for (_, keys), (other_count, other_keys) in zip(on_view, on_other, strict=True):
        sampled_count += len(keys)
        # If the slot has more than _MAX_KEYS keys, `other` lists only some of them, in arbitrary order. So
        # scale up the overlap to estimate it for all of the slot's keys.
        listed_count = max(len(other_keys), 1)
        scale = max(1, other_count / listed_count)
        estimated_overlap = len(keys & other_keys) * scale
        shared_count += min(len(keys), estimated_overlap)
    return shared_count / sampled_count if sampled_count else None


async def _some_occupied_slots(fleet: Asker, view: View, slots: list[int]) -> dict[int, int]:
    """Find some of the `slots` in which a node has keys, and return their key counts.

    The result is empty only if the node has no keys in any of the `slots`.
    """
    stride = max(1, len(slots) // _MAX_SLOTS)
    # Try one subset of the slots after another until one has keys. If there are few keys, or if the keys use
    # hash tags, most slots are empty.
    for start in range(stride):
        counted = slots[start::stride]
        replies = await ask_or_raise(fleet, view.name, *count_commands(counted))
        counts = zip(counted, replies, strict=True)
        occupied = {slot: count for slot, count in counts if isinstance(count, int) and count}
        if occupied:
            return occupied
    return {}


async def _sample_keys(fleet: Asker, view: View, slots: Iterable[int]) -> list[tuple[int, set[str]]]:
    """Return a node's key count and up to _MAX_KEYS keys for each of `slots`."""
    listed = []
    for slot in slots:  # one at a time, because the replies count toward the node's maxmemory
        commands = count_commands([slot]) + getkeys_commands([slot], _MAX_KEYS)
        count_reply, keys_reply = await ask_or_raise(fleet, view.name, *commands)
        key_count = to_int(str(count_reply))
        keys = set(as_strings(keys_reply))
        listed.append((key_count, keys))
    return listed


async def home_shards(fleet: Asker, views: Views) -> dict[str, str]:
    """Find the replicas whose keys belong to a different shard. Map each to the ID of that shard's primary.

    A replica has such keys after it migrates to a primary that has lost its own replicas. As long as the full
    sync is on hold, the replica keeps its old shard's keys. Raises NodeFailed if a node does not answer or
    rejects a command.
    """
    homes = {}
    for view in views.values():
        is_unsynced_replica = view.me.is_replica and not view.in_sync
        if not is_unsynced_replica or not view.key_count:
            continue
        key_counts: dict[str, int] = {}
        for peer in view.peers:
            if peer.slots:
                key_counts[peer.id] = sum(await visible_counts(fleet, view, peer.slots))
        keys_in_own_shard = key_counts.get(view.me.primary_id or "")
        if any(key_counts.values()) and not keys_in_own_shard:
            homes[view.name] = max(key_counts, key=lambda owner: key_counts[owner])
    return homes


async def nodes_losing_keys(fleet: Asker, members: Views, unlisted: Views) -> tuple[str, ...]:
    """Return the nodes that will lose their keys after a CLUSTER MEET has merged two clusters.

    A node loses its keys if it has a rival with different keys. A rival is a primary in the other cluster
    that the node will sync from, or that owns some of the same slots as the node.

    Raises NodeFailed if a node does not answer or rejects a command. But if another comparison has found a
    node that will lose keys, that result is returned instead.
    """
    rivals = [*_rivals(members, unlisted), *_rivals(unlisted, members)]
    comparisons = [_are_copies(fleet, view, other, slots) for view, other, slots in rivals]
    results = await asyncio.gather(*comparisons, return_exceptions=True)
    names = []
    for (view, _, _), are_copies in zip(rivals, results, strict=True):
        has_other_keys = are_copies is False  # neither None (the node has no keys) nor an exception
        if has_other_keys and view.name not in names:
            names.append(view.name)
    failures = [result for result in results if isinstance(result, BaseException)]
    if failures and not names:
        raise failures[0]
    return tuple(names)


def _rivals(side: Views, opposite: Views) -> Iterator[tuple[View, View, Slots]]:
    """Yield (node, rival, slots) for each node on `side` whose keys in those slots are at risk.

    The rival is a primary on the `opposite` side. Its keys may replace the node's keys.
    """
    for view in side.values():
        if not view.key_count:
            continue
        primary = view.line_for(view.me.primary_id or "")
        for other in opposite.primaries:
            if primary is not None and not view.in_sync and is_dialing(view, other):
                slots = primary.slots
            else:
                slots = view.me.slots & other.me.slots
            if slots:
                yield view, other, slots
