"""Detects a primary that came back with old or no data before any replica could take over. Pure.

Its replicas sync from it within seconds. From then on the cluster is Ready, and no node records the loss.
So the loss is inferred from how the primary started. Key counts only decide how severe it is, because they
cannot show a lost deletion or a changed value, and hash tags can make one shard tiny.

tests/servers/simulations/judge compares these rules with what a client finds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from clusterboot.base.wording import duration
from clusterboot.core.nodes.replication_history import (
    has_exchanged_meet,
    has_joined_since_start,
    has_replicated,
    restarted_empty,
    restarted_recently,
)
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Kind, Problem, warning

# With fewer keys than this in a shard of the same size, an empty shard can be chance.
_MIN_EXPECTED_KEYS = 5
# A replica that restarted less than this long before its primary may have been part of the same reboot.
_SAME_REBOOT_SECONDS = 600
# A later backup has the same loss.
_BACKUP = "the last backup from before the restart"
# Restoring the whole backup would bring back deleted keys in healthy shards too.
_RESTORE_SHARD = (
    "'clusterboot restore DIR/N.rdb TOPOLOGY --existing keep'. Deleted keys come back, after a resize also "
    "in other shards"
)
_HOW_LONG = "This warning lasts up to an hour"


def lossy_restart_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning for each primary that may have lost writes in a recent restart."""
    owners = [view for view in views.primaries if view.me.slots]
    emptied = [view for view in owners if restarted_empty(view)]
    rolled_back = [view for view in owners if _has_overwritten_a_replica(view, views)]
    others_have_keys = any(view.key_count for view in owners if view not in emptied)
    intact = [view for view in owners if view not in emptied and view not in rolled_back]
    for view in emptied:
        if others_have_keys or _has_witness(view, views):
            # Without persistence, the keys were never meant to survive a restart.
            is_critical = _lacks_most_keys(view, intact) and _may_be_persistent(view, views)
            yield _emptied_warning(view, Kind.KEYS_AT_RISK if is_critical else Kind.OTHER)
    for view in rolled_back:
        yield _rolled_back_warning(view)


def _replicas_of(primary: View, views: Views) -> list[View]:
    return [view for view in views.values() if view.me.primary_id == primary.id]


def _has_witness(primary: View, views: Views) -> bool:
    """Whether a replica that is in sync now had the shard's data when its primary restarted.

    A replica that has restarted shortly before its primary is no witness, because it may need a full sync for
    its own reasons.
    """
    for replica in _replicas_of(primary, views):
        head_start = replica.uptime - primary.uptime
        if not replica.in_sync or head_start <= 0:
            continue
        # Nodes that come back together both get a MEET, or neither does.
        came_back_earlier = has_exchanged_meet(replica) and not has_exchanged_meet(primary)
        if has_joined_since_start(replica) or came_back_earlier or head_start >= _SAME_REBOOT_SECONDS:
            return True
    return False


def _has_overwritten_a_replica(primary: View, views: Views) -> bool:
    """Whether a primary has restarted from an RDB file, and no replica could continue from that file.

    A clean shutdown waits for the replicas and then saves, so they continue with a partial sync, and get the
    file's replication ID as their second one. After a crash, they are ahead of the file and need a full sync,
    which clears that ID. Redis 6.2 loads no replication ID from a file, so it never counts.
    """
    info = primary.info
    if not restarted_recently(primary) or info.get("aof_enabled") == "1":
        return False
    has_loaded_history = to_int(info.get("second_repl_offset", "")) > 0 and not has_replicated(primary)
    if not has_loaded_history:
        return False
    second_ids = {replica.info.get("master_replid2") for replica in _replicas_of(primary, views)}
    return info.get("master_replid2") not in second_ids and _has_witness(primary, views)


def _lacks_most_keys(primary: View, intact: Sequence[View]) -> bool:
    # Take the emptiest primary instead of the average, because hash tags can leave whole shards empty.
    keys_per_slot = min((view.key_count / len(view.me.slots) for view in intact), default=0)
    expected = round(keys_per_slot * len(primary.me.slots))
    return expected >= _MIN_EXPECTED_KEYS and primary.key_count < expected / 2


def _may_be_persistent(primary: View, views: Views) -> bool:
    """Whether a primary has save points or does not show them, or any node of its shard has an AOF."""
    shard = [primary, *_replicas_of(primary, views)]
    return primary.config.get("save") != "" or any(view.info.get("aof_enabled") == "1" for view in shard)


def _emptied_warning(primary: View, kind: Kind) -> Problem:
    message = (
        f"{primary.name} restarted without its data {duration(primary.uptime)} ago, and may have lost all "
        "its keys."
    )
    hint = "if they matter, copy the shard's dump.rdb now. Restore its files (see manifest.json) from "
    hint += f"{_BACKUP}: {_RESTORE_SHARD}. {_HOW_LONG}"
    return warning("shard-emptied", message, primary.name, hint=hint, kind=kind)


def _rolled_back_warning(primary: View) -> Problem:
    message = (
        f"{primary.name} restarted from an RDB file {duration(primary.uptime)} ago, and may have lost newer "
        "writes."
    )
    hint = f"only if {_BACKUP} is newer, restore this shard's files (see manifest.json): {_RESTORE_SHARD}. "
    hint += f"Changed values aren't repaired. {_HOW_LONG}"
    return warning("shard-rolled-back", message, primary.name, hint=hint)
