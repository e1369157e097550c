"""Replicas that are waiting for a full sync, which will replace their data with another server's. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import inf

from clusterboot.core.nodes import replication_history as history
from clusterboot.core.nodes.borrowed import SERVE_STALE, SYNC_DELAY
from clusterboot.core.nodes.lost_primaries import link_down_seconds
from clusterboot.core.nodes.ports import is_dialing
from clusterboot.core.nodes.replication_history import bytes_ahead
from clusterboot.core.nodes.views import View, Views, to_int

DISKLESS_SYNC = "repl-diskless-sync"
SYNC_MAX_REPLICAS = f"{DISKLESS_SYNC}-max-replicas"
# A sync delay of more than this many seconds is a "hold": it was set on purpose to keep full syncs waiting.
HOLD_MIN_SECONDS = 600
_IDLE_SECONDS = "master_last_io_seconds_ago"


def has_hold_delay(view: View) -> bool:
    """Whether a node has the long sync delay of a hold, even if another setting makes it ineffective."""
    return to_int(view.config.get(SYNC_DELAY, "")) > HOLD_MIN_SECONDS


def has_syncs_on_hold(view: View) -> bool:
    """Whether a node's full syncs are effectively on hold."""
    # SYNC_MAX_REPLICAS must be 0. Any other value ends the delay as soon as that many replicas are waiting.
    waits_full_delay = view.config.get(SYNC_MAX_REPLICAS, "0") == "0"
    return has_hold_delay(view) and view.config.get(DISKLESS_SYNC) == "yes" and waits_full_delay


def rejects_reads(view: View) -> bool:
    """Whether a node is known to answer MASTERDOWN to everything that reads its keys or functions."""
    return view.me.is_replica and not view.in_sync and view.config.get(SERVE_STALE) == "no"


def has_dead_link(info: Mapping[str, str], primary: View) -> bool:
    """Whether the replica with this INFO reports a link that ended when its primary restarted.

    A host that crashes closes no connection. So its replicas report their link as up, until one of their
    packets is answered with a reset, or until repl-timeout has passed.
    """
    if info.get("master_link_status") != "up" or history.is_in_sync_with(info, primary.info):
        return False
    # The replication IDs also differ for a moment in a failover, but that leaves the link busy.
    return 0 <= primary.uptime < to_int(info.get(_IDLE_SECONDS, ""))


def with_dead_links_down(views: Views) -> Views:
    """Return the views, in which each replica with a dead link looks as it will once it has noticed."""
    corrected = {}
    for name, view in views.items():
        if has_dead_link(view.info, views.primary_of(view)):
            link = {"master_link_status": "down", "master_link_down_since_seconds": view.info[_IDLE_SECONDS]}
            corrected[name] = replace(view, info={**view.info, **link})
    return views.with_views(corrected) if corrected else views


def waiting_replicas(views: Views) -> Mapping[str, list[View]]:
    """Return the replicas that are out of sync, keyed by the name of the server that they will sync from.

    Replicas connect to an address, so that server's ID may differ from their primary's.
    """
    waiting: dict[str, list[View]] = {}
    for view in views.values():
        if view.me.is_replica and not view.in_sync:
            source = _sync_source_name(view, views)
            if source:
                waiting.setdefault(source, []).append(view)
    return waiting


def _sync_source_name(replica: View, views: Views) -> str | None:
    """Return the name of a replica's primary.

    If the primary has no view, return the name of the server at the address that the replica dials.
    """
    primary = views.name_by_id.get(replica.me.primary_id or "")
    if primary:
        return primary
    return next((name for name, other in views.items() if is_dialing(replica, other)), None)


def kept_running(primary: View, replica: View) -> bool:
    """Return whether a primary has kept its data since its replica lost contact with it."""
    link_down = link_down_seconds(replica)
    if link_down is None:  # the replica has restarted, so its replication ID may be new
        return primary.uptime > replica.uptime + 1  # allow one second, because the times are whole seconds
    is_same_primary = history.shares_history(replica, primary) or link_down >= _history_seconds(primary)
    return is_same_primary and was_linked_after_start(replica, primary)


def was_linked_after_start(replica: View, primary: View) -> bool:
    """Whether a replica's link was still up, to any primary, after `primary` had started."""
    link_down = link_down_seconds(replica)
    return link_down is not None and primary.uptime > link_down + 1  # allow one second for rounding


def _history_seconds(primary: View) -> float:
    """Return how long a primary without replicas keeps its replication ID (repl-backlog-ttl)."""
    seconds = to_int(primary.config.get("repl-backlog-ttl", "3600"))
    return seconds or inf  # 0 means forever


def may_be_outdated(replica: View, primary: View) -> bool:
    """Whether a replica lost its link so long before its primary restarted that their history has expired.

    Either the primary has taken writes for all that time, or it was down. No node knows which.
    """
    link_down = link_down_seconds(replica)
    if link_down is None or history.shares_history(replica, primary):
        return False
    return link_down - primary.uptime >= _history_seconds(primary)


def is_superseded(replica: View, primary: View) -> bool:
    """Whether a node has restarted as a replica, and its primary took over in a failover and kept running.

    Keys that only the replica has were deleted after the failover, or were never replicated. Dropping them is
    part of every failover.

    There is one exception. A restarted primary may have kept serving until the operator put full syncs on
    hold and promoted its replica. The restarted node is then not superseded, because the hold protects the
    writes that it accepted.
    """
    elected = history.VOTES in primary.cluster
    by_operator = "told_to_fail_over" in primary.info or not elected
    has_served_syncs = replica.info.get("sync_full") != "0"  # as a primary, since its restart
    if has_hold_delay(primary) and by_operator and has_served_syncs:
        return False  # the exception: the hold protects its writes
    never_connected = link_down_seconds(replica) is None
    # Allow one second, because uptimes are whole seconds and a rolling restart can restart both nodes within
    # one second.
    restarted_later = never_connected and primary.uptime >= replica.uptime - 1
    has_extra_keys = bool(replica.shard_keys or replica.reassigned_keys)
    follows_primary = replica.me.primary_id == primary.id
    return follows_primary and not has_extra_keys and restarted_later and history.took_over(primary)


def is_unchanged_since_load(view: View) -> bool:
    """Whether a server has had no writes since it loaded its RDB file.

    A save resets the server's count of writes, so this is False once it has saved.
    """
    no_writes = view.info.get("rdb_changes_since_last_save") == "0"
    return no_writes and not history.has_saved(view.info) and not history.was_promoted(view)


def is_contained_in(replica: View, source: View) -> bool:
    """Whether the replication IDs and offsets prove that `source` has all of a replica's writes.

    A primary that restarted from an RDB file keeps that file's replication ID as its second ID.
    """
    if bytes_ahead(replica, source) <= 0:
        return True
    # The offset at which each node switched from its second replication ID to its current ID. The offset is 0
    # if the node has no second ID.
    replica_switched_at = to_int(replica.info.get("second_repl_offset", ""))
    source_switched_at = to_int(source.info.get("second_repl_offset", ""))
    # The only other proof: both nodes restarted from RDB files with the same history, the replica's file was
    # not the newer one, and the replica has not changed since.
    same_origin = replica.info.get("master_replid2") == source.info.get("master_replid2")
    loaded_same_or_older_file = same_origin and 0 < replica_switched_at <= source_switched_at
    if not loaded_same_or_older_file or history.has_replicated(replica):
        return False
    return is_unchanged_since_load(replica)


def may_be_newer(replica: View, source: View) -> bool:
    """Whether a replica may have writes that its source lacks, so that their keys have to be compared.

    Two cases are routine: the source restarted from an AOF, or only the replica restarted. In those cases,
    the key count in `shard_keys` is enough to detect a loss, so no comparison is needed. If full syncs are on
    hold, these cases are compared too.
    """
    if is_contained_in(replica, source) or is_superseded(replica, source):
        return False
    if has_hold_delay(source) or replica.shard_keys or replica.reassigned_keys:
        return True
    if source.info.get("aof_enabled") == "0" and not kept_running(source, replica):
        return True  # the source has restarted without an AOF
    # `is_contained_in` was false above, so a replica that shares a history with the source is ahead of it.
    common_history = bytes_ahead(replica, source) != inf  # inf means that they share no history
    started_recently = replica.uptime < 2 * replica.node_timeout
    return common_history and started_recently


def is_newer_than(replica: View, primary: View) -> bool:
    """Whether a replica is newer than its primary, and the primary is unchanged since it loaded its RDB."""
    ahead = bytes_ahead(replica, primary)
    common_history = ahead != inf
    if common_history:
        is_newer = ahead > 0
    else:
        is_newer = _has_outlived(replica, primary)
    return is_newer and is_unchanged_since_load(primary)


def _has_outlived(replica: View, primary: View) -> bool:
    """Whether a replica without a shared history was most likely in sync until its primary restarted.

    The primary's RDB file is then from before their first sync. Redis 6.2 cannot prove that, because it loses
    its history in every restart.
    """
    has_restarted = link_down_seconds(replica) is None
    if has_restarted or primary.info.get("aof_enabled") != "0":
        return False
    if was_linked_after_start(replica, primary) or may_be_outdated(replica, primary):
        return False
    # Offsets carry on from one history to the next. So a file with a higher offset is newer, and the primary
    # has restarted more than once since the link went down.
    file_offset = to_int(primary.info.get("second_repl_offset", "")) - 1
    return file_offset <= replica.repl_offset


def is_sync_lossless(replica: View, source: View) -> bool:
    """Whether a comparison has shown that a full sync undoes none of a replica's writes.

    If the replica is known to be newer, a key that only `source` has was deleted on the replica. The sync
    would undo that deletion.
    """
    difference = replica.difference
    if difference is None or not difference.harmless:
        return False
    undoes_deletions = bool(difference.source_only) and is_newer_than(replica, source)
    return not undoes_deletions


def newest_replica(replicas: list[View]) -> View:
    """Return the replica that most likely has every other replica's writes; only a comparison proves it."""
    common_history = len({replica.info.get("master_replid") for replica in replicas}) == 1
    if common_history:
        return max(replicas, key=lambda view: (view.repl_offset, view.key_count))
    return max(replicas, key=lambda view: view.key_count)
