"""Decides whether the keys that only a replica has were removed on its primary in the ordinary way. Pure.

In a job queue or a cache, all keys can turn over while a replica is away. The replica then looks just like
the last copy of a shard that has lost its data. Only the primary's past tells the two apart.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from clusterboot.core.nodes import replication_history as history
from clusterboot.core.nodes.failovers import has_empty_slots, took_over_with_data
from clusterboot.core.nodes.parsing import has_succeeded, successful_calls
from clusterboot.core.nodes.views import KeyDifference, View, Views, to_int
from clusterboot.core.nodes.waiting_replicas import (
    is_contained_in,
    is_superseded,
    kept_running,
    was_linked_after_start,
)

# After one of these commands, keys may be missing by mistake. A node runs DELSLOTS before it takes another
# node's slots without their keys.
_WIPING_COMMANDS = ("flushall", "flushdb", "cluster|delslots")
# A command counts as one that can remove a key if its name contains one of these words. Unlike a list of
# commands, that covers modules and newer servers. A whole name works too. Add a word only if all commands
# with it do remove keys, because each of their calls can explain a missing key.
_REMOVING_WORDS = (
    "del",  # DEL, GETDEL, JSON.DEL; HDEL, if it takes the last field
    "unlink",
    "rename",
    # These remove a key when they take its last element.
    "pop",  # RPOP, BLPOP, SPOP, ZPOPMIN
    "rem",  # LREM, SREM, ZREMRANGEBYSCORE
    "move",  # LMOVE, SMOVE
    "trim",  # LTRIM
)
_REMOVAL_COUNTERS = ("expired_keys", "evicted_keys", "rdb_last_load_keys_expired")
# If no more than this fraction of a replica's keys is equal on its primary, that may have the wrong files.
_MIN_EQUAL_SHARE = 0.1


def were_removed(missing: int, replica: View, source: View, stats: Mapping[str, str], views: Views) -> bool:
    """Whether clients, TTLs or eviction account for the `missing` keys that `source` lacks.

    `stats` has the fields of the source's INFO and INFO commandstats, read after the keys were counted.
    """
    if replica.me.primary_id != source.id:
        return False  # another server has the primary's address
    if any(has_succeeded(stats, command) for command in _WIPING_COMMANDS) or has_empty_slots(source, views):
        return False
    if missing > _most_changes(stats):
        return False
    removals = _count_removals(stats)
    # After CONFIG RESETSTAT, the statistics would not show a flush.
    is_past_known = not has_succeeded(stats, "config|resetstat")
    if kept_running(source, replica) and is_past_known and _has_always_had_its_data(source):
        return removals > 0  # one call may have removed any number of keys
    # A restart or a failover may have cost keys even if the source kept most of its data, as with an outdated
    # AOF. So count only one key for each call.
    has_replaced_it = took_over_with_data(source, views) and is_superseded(replica, source)
    kept_data = has_replaced_it or _has_reloaded_aof(source, replica) or is_contained_in(replica, source)
    return kept_data and removals >= missing


def may_be_new_writes(
    difference: KeyDifference, replica: View, source: View, stats: Mapping[str, str], views: Views
) -> bool:
    """Whether nothing disproves that `source` has loaded a complete AOF, and clients caused the `difference`.

    An AOF has no replication ID or offset, and the statistics name no keys. So an outdated AOF looks the same
    once clients have changed as many other keys.
    """
    is_own_primary = replica.me.primary_id == source.id
    if (
        not is_own_primary
        or not _has_reloaded_aof(source, replica)
        or history.shares_history(replica, source)
    ):
        return False
    different = difference.missing + difference.changed
    if different > _most_changes(stats):
        return False
    if not difference.missing:
        return True
    if difference.compared - different <= _MIN_EQUAL_SHARE * difference.compared:
        return False
    # `were_removed` decides once the hold is released, and must not ask for it again. It is not enough here,
    # because it accepts a single removal if the source has merely started before the replica.
    is_each_removed = _count_removals(stats) >= difference.missing
    return is_each_removed and were_removed(difference.missing, replica, source, stats, views)


def _has_reloaded_aof(primary: View, replica: View) -> bool:
    """Whether a primary has started from its AOF since the replica was last linked to it."""
    return history.has_aof_with_data(primary) and not was_linked_after_start(replica, primary)


def _has_always_had_its_data(primary: View) -> bool:
    """Whether a primary was not promoted, and has not recently restarted without loading an AOF."""
    if history.was_promoted(primary):
        return False
    # A rewrite makes an AOF that was missing at the start look like one that was loaded.
    loaded_aof = history.has_aof_with_data(primary) and primary.info.get("aof_rewrites", "0") == "0"
    return loaded_aof or not history.restarted_recently(primary)


def _most_changes(stats: Mapping[str, str]) -> float:
    """Return the most keys that can have changed on a server since it started.

    Unlike the number of calls, this leaves out an idle worker's polls. A save resets the count.
    """
    if history.has_saved(stats):
        return inf
    return to_int(stats.get("rdb_changes_since_last_save", "")) + _count_automatic_removals(stats)


def _count_automatic_removals(stats: Mapping[str, str]) -> int:
    return sum(to_int(stats.get(counter, "")) for counter in _REMOVAL_COUNTERS)


def _count_removals(stats: Mapping[str, str]) -> int:
    """Count expired and evicted keys, and the calls that may have removed a key, also those in scripts."""
    commands = [field.removeprefix("cmdstat_") for field in stats if field.startswith("cmdstat_")]
    calls = sum(successful_calls(stats, command) for command in commands if _can_remove_keys(command))
    return calls + _count_automatic_removals(stats)


def _can_remove_keys(command: str) -> bool:
    is_subcommand = "|" in command  # such as acl|deluser, which removes no key
    return not is_subcommand and any(word in command for word in _REMOVING_WORDS)
