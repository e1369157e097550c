"""Tells an ordinary failover from one after which the former primary may have the last copy of keys. Pure.

After an ordinary failover, the new primary has all the data except for the last unreplicated writes. The
former primary's disk is outdated: it still has every key that clients have deleted since.
"""

from __future__ import annotations

from collections.abc import Collection

from clusterboot.core.nodes.replication_history import VOTES, took_over
from clusterboot.core.nodes.views import View, Views, to_int

# `View.last_heard` stays below this for a peer that has been silent since the node started.
_AT_START_SECONDS = 1.2
# A primary that gets another's slots without their keys has twice the slots, and half the keys per slot.
_IMBALANCE_FACTOR = 1.3


def last_copy_reason(former: Collection[str], views: Views) -> str | None:
    """Return why the disks of these former primaries (IDs) may have the last copy of their keys, or None.

    Nodes do not record whose slots they got. But every new owner has a higher epoch than the former one, and
    the latest ones have the highest.
    """
    epoch = min(line.epoch for line in views.lines if line.id in former)
    newest_first = sorted(views.lines, key=lambda line: -line.epoch)
    candidates = [*dict.fromkeys(line.id for line in newest_first if line.slots and line.epoch > epoch)]
    if not views.name_by_id.keys() >= {*candidates}:
        return "a node that may have replaced it is down"
    latest = candidates[: len(former)]
    for view in views.values():
        # A replica counts too: it may have been the new primary, and have passed on what a restart left it.
        heard = (view.last_heard.get(node_id, _AT_START_SECONDS) for node_id in former)
        if (view.id in candidates or view.me.primary_id in latest) and min(heard) < _AT_START_SECONDS:
            return f"{view.name} has restarted since it last heard from it"
    reassigned = any("given_slots" in views[views.name_by_id[node_id]].info for node_id in candidates)
    new = [views[views.name_by_id[node_id]] for node_id in latest]
    # Clients may have emptied the shard, but a copy of the directory is cheap.
    empty = not all(view.key_count for view in new) and any(view.key_count for view in views.values())
    # With few keys, other shards are empty as well.
    sparse = any(view.me.slots and not view.key_count for view in views.primaries if view.id not in latest)
    empty = empty and not (sparse and all(map(was_elected, new)))
    have_data = all(took_over_with_data(view, views) for view in new)
    if reassigned or empty or len(new) < len(former) or not have_data:
        return "no running node is known to have taken over its data"
    return None


def took_over_with_data(primary: View, views: Views) -> bool:
    """Whether a primary took over with data from its own shard. If it has no keys, see `was_elected`."""
    histories = {view.info.get("master_replid") for view in views.primaries}
    own_shard = primary.info.get("master_replid2") not in histories
    return took_over(primary) and own_shard and not _has_empty_slots(primary, views)


def was_elected(primary: View) -> bool:
    """Whether a primary won an automatic election, which a replica starts only if it was recently in sync.

    Redis 6.2 does not count CLUSTER FAILOVER, so there the offset has to show that it had synced.
    """
    voted = VOTES in primary.cluster
    automatic = not primary.info.keys() & {"told_to_fail_over", "stats_reset"}
    checked = primary.config.get("cluster-replica-validity-factor", "0") != "0"
    synced = primary.version.major >= 7 or to_int(primary.info.get("second_repl_offset", "")) > 1
    return voted and automatic and checked and synced


def _has_empty_slots(primary: View, views: Views) -> bool:
    """Whether a primary has clearly more slots than all others, and clearly fewer keys per slot.

    That is the only trace of slots that were given away with SETSLOT, or on Redis 6.2.
    """
    slots = len(primary.me.slots)
    others = [view for view in views.primaries if view.me.slots and view is not primary]
    return bool(others) and all(
        slots > _IMBALANCE_FACTOR * len(other.me.slots)
        and _IMBALANCE_FACTOR * primary.key_count * len(other.me.slots) < other.key_count * slots
        for other in others
    )
