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
from clusterboot.core.nodes.views import View, Views, to_int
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


def were_removed(missing: int, replica: View, source: View, stats: Mapping[str, str], views: Views) -> bool:
    """Whether clients, TTLs or eviction account for the `missing` keys that `source` lacks.

    `stats` has the fields of the source's INFO and INFO commandstats, read after the keys were counted.
    """
    if replica.me.primary_id != source.id:
        return False  # another server has the primary's address
    if any(has_succeeded(stats, command) for command in _WIPING_COMMANDS) or has_empty_slots(source, views):
        return False
    automatic = sum(to_int(stats.get(counter, "")) for counter in _REMOVAL_COUNTERS)
    if missing > automatic + _most_changes(stats):
        return False
    removals = automatic + _count_removing_calls(stats)
    # After CONFIG RESETSTAT, the statistics would not show a flush.
    is_past_known = not has_succeeded(stats, "config|resetstat")
    if kept_running(source, replica) and is_past_known and _has_always_had_its_data(source):
        return removals > 0  # one call may have removed any number of keys
    # A restart or a failover may have cost keys even if the source kept most of its data, as with an outdated
    # AOF. So count only one key for each call.
    has_replaced_it = took_over_with_data(source, views) and is_superseded(replica, source)
    has_reloaded = history.has_aof_with_data(source) and not was_linked_after_start(replica, source)
    kept_data = has_replaced_it or has_reloaded or is_contained_in(replica, source)
    return kept_data and removals >= missing


def _has_always_had_its_data(primary: View) -> bool:
    """Whether a primary was not promoted, and has not recently restarted without loading an AOF."""
    if history.was_promoted(primary):
        return False
    # A rewrite makes an AOF that was missing at the start look like one that was loaded.
    loaded_aof = history.has_aof_with_data(primary) and primary.info.get("aof_rewrites", "0") == "0"
    return loaded_aof or not history.restarted_recently(primary)


def _most_changes(stats: Mapping[str, str]) -> float:
    """Return the most keys that a server's clients can have changed since it started.

    Unlike the number of calls, this leaves out an idle worker's polls. A save resets the count.
    """
    if history.has_saved(stats):
        return inf
    return to_int(stats.get("rdb_changes_since_last_save", ""))


def _count_removing_calls(stats: Mapping[str, str]) -> int:
    """Count the calls that may have removed a key. The statistics include the commands that scripts run."""
    commands = [field.removeprefix("cmdstat_") for field in stats if field.startswith("cmdstat_")]
    return sum(successful_calls(stats, command) for command in commands if _can_remove_keys(command))


def _can_remove_keys(command: str) -> bool:
    is_subcommand = "|" in command  # such as acl|deluser, which removes no key
    return not is_subcommand and any(word in command for word in _REMOVING_WORDS)
