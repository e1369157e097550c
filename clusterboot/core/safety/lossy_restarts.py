"""Detects a primary that came back with few or none of its keys before any replica could take over. Pure.

Its replicas sync from it within seconds. From then on the cluster is Ready, and no node records the loss.
So the loss is inferred from how the primary started, and from having far fewer keys than any other primary.
"""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.base.wording import count_of, duration
from clusterboot.core.nodes.replication_history import (
    keys_in_loaded_file,
    restarted_empty,
    restarted_recently,
)
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Kind, Problem, warning

# With fewer keys than this in a shard of the same size, an empty shard can be chance.
_MIN_EXPECTED_KEYS = 5
# The size of a replicated DEL command for a key with a long name.
_MAX_DEL_BYTES = 300


def lossy_restart_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning for each primary that has lost most of its keys in a recent restart."""
    owners = [view for view in views.primaries if view.me.slots]
    emptied = [view for view in owners if restarted_empty(view)]
    rolled_back = [view for view in owners if _has_overwritten_a_replica(view, views)]
    suspects = {view.name for view in emptied + rolled_back}
    others = [view for view in owners if view.name not in suspects]
    if not others:
        return
    # Take the emptiest primary instead of the average, because hash tags can leave whole shards empty.
    keys_per_slot = min(view.key_count / len(view.me.slots) for view in others)
    for view in emptied:
        expected = round(keys_per_slot * len(view.me.slots))
        if _lacks_most(view.key_count, expected):
            # Without persistence, the keys were never meant to survive a restart.
            kind = Kind.KEYS_AT_RISK if _may_be_persistent(view) else Kind.OTHER
            yield _loss_warning("shard-emptied", view, "without its data", expected)._replace(kind=kind)
    for view in rolled_back:
        expected = round(keys_per_slot * len(view.me.slots))
        if _lacks_most(view.key_count, expected) and _lacks_most(keys_in_loaded_file(view), expected):
            yield _loss_warning("shard-rolled-back", view, "from what looks like an old RDB file", expected)


def _has_overwritten_a_replica(primary: View, views: Views) -> bool:
    """Whether a primary has restarted from an RDB file, and no replica could continue from that file.

    A clean shutdown waits for the replicas and then saves, so they can continue with a partial sync. After
    a crash, they are ahead of the file and need a full sync. Redis 6.2 needs one after every restart, but it
    also has no second replication ID after a restart, so it never counts.
    """
    info = primary.info
    has_loaded_history = to_int(info.get("second_repl_offset", "")) > 0
    has_never_replicated = info.get("total_net_repl_input_bytes") == "0"
    if not (restarted_recently(primary) and has_loaded_history and has_never_replicated):
        return False
    had_only_full_syncs = info.get("sync_partial_ok") == "0" and to_int(info.get("sync_full", "")) > 0
    if info.get("aof_enabled") == "1" or not had_only_full_syncs:
        return False
    # The keys that expired while it was down are deleted through the backlog. If they overflow it, even a
    # clean restart ends in a full sync.
    deletion_bytes = _MAX_DEL_BYTES * to_int(info.get("rdb_last_load_keys_expired", ""))
    if deletion_bytes > to_int(info.get("repl_backlog_size", "")):
        return False
    # A replica that has restarted too may need a full sync for its own reasons.
    replicas = [view for view in views.values() if view.me.primary_id == primary.id]
    return any(replica.in_sync and replica.uptime > primary.uptime for replica in replicas)


def _lacks_most(key_count: int, expected: int) -> bool:
    return expected >= _MIN_EXPECTED_KEYS and key_count < expected / 2


def _may_be_persistent(view: View) -> bool:
    """Whether a server has an AOF or save points. True if it does not show its save points."""
    return view.info.get("aof_enabled") == "1" or view.config.get("save") != ""


def _loss_warning(code: str, view: View, how: str, expected: int) -> Problem:
    message = (
        f"{view.name} restarted {how} {duration(view.uptime)} ago. It has "
        f"{count_of(view.key_count, 'key')}, but the other primaries suggest at least {expected:,}."
    )
    hint = f"if the keys matter, see 'clusterboot explain {code}'. This warning lasts for an hour"
    return warning(code, message, view.name, hint=hint)
