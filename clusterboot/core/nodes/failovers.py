"""Decides whether a former primary may have the last copy of its keys after a failover. Pure.

After an ordinary failover, the new primary has all the data except for the last unreplicated writes. The
former primary's disk is outdated: it still has every key that clients have deleted since.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from clusterboot.core.nodes.replication_history import VOTES, took_over
from clusterboot.core.nodes.views import View, Views, to_int

# `View.last_heard` has a node's uptime at its last contact with each unhealthy peer. An uptime below this
# many seconds means that the peer has been silent since the node started.
_AT_START_SECONDS = 1.2
# A primary that gets another's slots without their keys has twice the slots, and half the keys per slot. To
# count as such an imbalance, both numbers must differ from those of other primaries by more than this factor.
_IMBALANCE_FACTOR = 1.3


def last_copy_reason(former: Collection[str], views: Views) -> str | None:
    """Return why the disks of these former primaries (IDs) may have the last copy of their keys, or None.

    Nodes do not record whose slots they got, so the successors are inferred from epochs. Every new owner has
    a higher epoch than the former owner, and the most recent new owners have the highest epochs.
    """
    former_epoch = min(line.epoch for line in views.lines if line.id in former)
    newest_first = sorted(views.lines, key=lambda line: -line.epoch)
    newer_owners = [line.id for line in newest_first if line.slots and line.epoch > former_epoch]
    candidate_ids = list(dict.fromkeys(newer_owners))  # without repeats, in order
    if any(node_id not in views.name_by_id for node_id in candidate_ids):
        return "a node that may have replaced it is down"
    candidates = [views[views.name_by_id[node_id]] for node_id in candidate_ids]
    successors = candidates[: len(former)]  # at most one per former primary
    successor_ids = candidate_ids[: len(former)]
    for view in views.values():
        # Check whether a candidate has restarted, or a successor's replica has. Such a replica may have been
        # the new primary first. If it restarted, it passed on only the data that survived the restart.
        if view.id in candidate_ids or view.me.primary_id in successor_ids:
            heard_at = [view.last_heard[node_id] for node_id in former if node_id in view.last_heard]
            if any(seconds < _AT_START_SECONDS for seconds in heard_at):
                return f"{view.name} has restarted since it last heard from it"
    reassigned = any("given_slots" in view.info for view in candidates)  # see `took_over`
    lacks_successor = len(successors) < len(former)
    have_data = all(took_over_with_data(view, views) for view in successors)
    is_doubtful = reassigned or lacks_successor or _is_suspiciously_empty(successors, views)
    if have_data and not is_doubtful:
        return None
    return "no running node is known to have taken over its data"


def _is_suspiciously_empty(successors: Sequence[View], views: Views) -> bool:
    """Whether one of the new primaries has no keys, although the cluster has some.

    Clients may simply have emptied the shard. But suspicion costs little: only a copy of the data directory.
    """
    if all(view.key_count for view in successors):
        return False
    if not any(view.key_count for view in views.values()):
        return False
    successor_ids = {view.id for view in successors}
    other_owners = [view for view in views.primaries if view.me.slots and view.id not in successor_ids]
    # If another shard is empty as well, the cluster may just have few keys.
    is_sparse = any(not view.key_count for view in other_owners)
    all_elected = all(was_elected(view) for view in successors)
    is_explained = is_sparse and all_elected
    return not is_explained


def took_over_with_data(primary: View, views: Views) -> bool:
    """Whether a primary took over with data from its own shard.

    For a primary without keys, see also `was_elected`.
    """
    histories = {view.info.get("master_replid") for view in views.primaries}
    # If its previous replication ID is another primary's current ID, it was a replica in that other shard.
    own_shard = primary.info.get("master_replid2") not in histories
    return took_over(primary) and own_shard and not has_empty_slots(primary, views)


def was_elected(primary: View) -> bool:
    """Whether a primary won an automatic election. A replica starts one only if it was recently in sync.

    Redis 6.2 has no command statistics for CLUSTER FAILOVER, so a manual failover looks like an automatic
    one. On that version, the replication offset must also show that the node had synced.
    """
    voted = VOTES in primary.cluster
    # After CONFIG RESETSTAT ("stats_reset"), a CLUSTER FAILOVER would no longer show in the statistics.
    automatic = "told_to_fail_over" not in primary.info and "stats_reset" not in primary.info
    # Whether the election checked the age of its data. With a factor of 0, any age is accepted.
    checked = primary.config.get("cluster-replica-validity-factor", "0") != "0"
    synced = primary.version.major >= 7 or to_int(primary.info.get("second_repl_offset", "")) > 1
    return voted and automatic and checked and synced


def has_empty_slots(primary: View, views: Views) -> bool:
    """Whether a primary has clearly more slots than all others, and clearly fewer keys per slot.

    This reveals slots that the primary got without their keys. It is the only trace of such slots if they
    were assigned with SETSLOT, or if the server is Redis 6.2.
    """
    slot_count = len(primary.me.slots)
    others = [view for view in views.primaries if view.me.slots and view is not primary]
    if not others:
        return False
    for other in others:
        other_slot_count = len(other.me.slots)
        has_more_slots = slot_count > _IMBALANCE_FACTOR * other_slot_count
        # Compare the keys per slot (the density). To avoid a division, both densities are multiplied by both
        # slot counts.
        density_with_margin = _IMBALANCE_FACTOR * primary.key_count * other_slot_count
        other_density = other.key_count * slot_count
        is_sparser = density_with_margin < other_density
        if not (has_more_slots and is_sparser):
            return False
    return True
