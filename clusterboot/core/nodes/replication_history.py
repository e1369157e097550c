"""Traces where a server's data came from, using its replication IDs, offsets and counters. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from clusterboot.core.nodes.views import View, to_int

AOF_PREAMBLE = "aof-use-rdb-preamble"
# The field of CLUSTER INFO that counts the votes a node has received in elections.
VOTES = "cluster_stats_messages_auth-ack_received"

# A restart is suspected of having lost keys for this long, so that a monitor sees it, and the alarm ends.
_RECENT_RESTART_SECONDS = 3600


def has_replicated(view: View) -> bool:
    """Whether a server may have received data from a primary since it started."""
    return view.info.get("total_net_repl_input_bytes") != "0"


def was_promoted(view: View) -> bool:
    """Whether a primary was previously a replica.

    A promoted replica has a second replication ID and has received replication data. A server that starts
    from an RDB file also has a second replication ID, but has received nothing.

    Redis also counts the slots that it imports in an atomic move as received data. So if Redis has taken
    part in such a move, more evidence is required: votes in an election, or a command that promoted it.
    `observe/survey` records the move as "ran_slot_task" and the command as "promoted_by_command".
    """
    has_second_id = to_int(view.info.get("second_repl_offset", "")) > 0
    if view.info.get("role") != "master" or not has_second_id:
        return False
    if not has_replicated(view):
        return False
    if view.kind == "redis" and "ran_slot_task" in view.info:
        return VOTES in view.cluster or "promoted_by_command" in view.info
    return True


def was_demoted(before: View, after: View) -> bool:
    """Return whether a primary was a replica at some time between the views `before` and `after`.

    This detects the promotion that made it a primary again, because each promotion sets master_replid2.
    """
    second_id = after.info.get("master_replid2", "")
    has_second_id = second_id.strip("0") != ""  # all zeros means that there is none
    was_promoted_since = has_second_id and second_id != before.info.get("master_replid2")
    return was_promoted_since and not before.me.is_replica


def took_over(view: View) -> bool:
    """Whether a primary got its slots in a failover, and has not restarted since.

    This is False if the primary has run DELSLOTS, which `observe/survey` records as "given_slots". A node
    must run DELSLOTS before it takes another node's slots with ADDSLOTS. Such slots come without their keys.
    """
    return was_promoted(view) and "given_slots" not in view.info


def has_exchanged_meet(view: View) -> bool:
    """Whether a node has sent or received a MEET since it started."""
    return any(f"cluster_stats_messages_meet_{way}" in view.cluster for way in ("sent", "received"))


def has_joined_since_start(view: View) -> bool:
    """Whether a member has joined its cluster since it started, and has not just read nodes.conf.

    Joining takes a MEET. But a restarted node can get one too: from `up` if it has a new address, and since
    Valkey 8.1 from any peer that has lost its link. So a MEET does not count if no command can have given the
    node its slots or its primary, which `observe/survey` records as "role_from_file".
    """
    return has_exchanged_meet(view) and "role_from_file" not in view.info


def can_trace_role(view: View) -> bool:
    """Whether INFO commandstats can show that a recently started node has its role from nodes.conf.

    Redis 6.2 does not count the subcommands of CLUSTER.
    """
    has_role = bool(view.me.slots) or view.me.is_replica
    return has_role and _started_recently(view) and view.version.major >= 7


def _started_recently(view: View) -> bool:
    return 0 <= view.uptime < _RECENT_RESTART_SECONDS


def restarted_recently(view: View) -> bool:
    """Whether a member seems to have restarted within the last hour.

    CONFIG RESETSTAT leaves the same trace, because it resets the MEET counters.
    """
    return _started_recently(view) and len(view.peers) > 1 and not has_joined_since_start(view)


def has_saved(info: Mapping[str, str]) -> bool:
    """Whether a server has saved an RDB file since it started, given the fields of its INFO."""
    clock = to_int(info.get("server_time_usec", "")) // 10**6
    started = clock - to_int(info.get("uptime_in_seconds", ""))
    # Until the first save, rdb_last_save_time is the time at which the server started. Allow two seconds for
    # rounding.
    return to_int(info.get("rdb_last_save_time", "")) > started + 2


def has_aof_with_data(primary: View) -> bool:
    """Whether a primary has its data from its own AOF: it has loaded one at its start, or rewritten it."""
    has_aof = primary.info.get("aof_enabled") == "1" and to_int(primary.info.get("aof_base_size", "")) > 0
    return has_aof and not was_promoted(primary)


def keys_in_loaded_file(view: View) -> int:
    """Return the number of keys in the RDB file that a server has loaded, including expired ones."""
    fields = ("rdb_last_load_keys_loaded", "rdb_last_load_keys_expired")
    return sum(to_int(view.info.get(field, "")) for field in fields)


def started_without_aof(view: View) -> bool:
    """Whether a member restarted with `appendonly yes` and found no AOF to load.

    Since Redis 7.0, aof_base_size is 0 only for an AOF created at startup. A member that has not joined since
    then has restarted. That reasoning fails if the MEET counters were reset, which `observe/survey` records
    as "stats_reset".

    Without the RDB preamble, aof_base_size is also 0 for an AOF that was empty when it was created or last
    rewritten. It stays 0 however much is appended. So without the preamble, this is True only if the AOF is
    still empty, the node has not replicated, and the node has save points.
    """
    has_new_aof = view.info.get("aof_base_size") == "0" and view.version.major >= 7
    if not has_new_aof or "stats_reset" in view.info:
        return False
    if view.config.get(AOF_PREAMBLE) == "no":
        may_have_data = view.info.get("aof_current_size") != "0" or has_replicated(view)
        has_save_points = bool(view.config.get("save"))
        if may_have_data or not has_save_points:
            return False
    knows_other_nodes = len(view.peers) > 1
    return knows_other_nodes and not has_joined_since_start(view)


def restarted_empty(view: View) -> bool:
    """Whether a primary has recently started with slots from its nodes.conf, but without keys.

    This is False if keys have been moved or restored to it since, which `observe/survey` records as
    "imported_keys". That is also how `roll` refills a primary that has no replica. Since Redis 7.0,
    `started_without_aof` detects a missing AOF.
    """
    if not view.me.slots or not restarted_recently(view):
        return False
    if "imported_keys" in view.info or "stats_reset" in view.info:
        return False
    if to_int(view.info.get("second_repl_offset", "")) > 0:
        return False  # a second replication ID comes from a promotion or from an RDB file
    if view.info.get("aof_enabled") == "1":
        return view.version.major < 7 and view.info.get("aof_base_size") == "0"
    if "rdb_last_load_keys_loaded" not in view.info:  # Redis 6.2
        return not view.key_count
    return not keys_in_loaded_file(view)


def is_in_sync_with(replica: Mapping[str, str], primary: Mapping[str, str]) -> bool:
    """Whether a replica is in sync with this particular primary, given both nodes' INFO replication fields.

    The replication IDs must match, because a link that is up may lead to another shard. This also detects a
    restarted primary: it has a new replication ID, even before its replica notices the restart.
    """
    same_history = replica.get("master_replid") == primary.get("master_replid")
    return same_history and replica.get("master_link_status") == "up"


def shares_history(replica: View, primary: View) -> bool:
    """Whether a replica's data matches that of `primary` up to some point in time."""
    ids = (primary.info.get("master_replid"), primary.info.get("master_replid2"))
    return replica.info.get("master_replid") in ids


def bytes_ahead(replica: View, primary: View) -> float:
    """Return how many replicated bytes a replica has that `primary` lacks; 0 or less if none.

    Returns 0 if the replica has no keys. Otherwise, returns inf if the two nodes share no history, for
    example after one has restarted. Their offsets then cannot be compared.
    """
    if not replica.key_count:
        return 0
    info = primary.info
    # For each replication ID of the primary, the last offset that it has under that ID.
    last_offsets = {
        # second_repl_offset is the first offset after the switch to the current ID.
        info.get("master_replid2"): to_int(info.get("second_repl_offset", "")) - 1,
        info.get("master_replid"): to_int(info.get("master_repl_offset", "")),
    }
    replid = replica.info.get("master_replid", "")
    if replid not in last_offsets:
        return inf
    return replica.repl_offset - last_offsets[replid]


def bytes_ahead_of_replica(replica: View, other: View) -> float:
    """Return how many replicated bytes `replica` has that the replica `other` lacks; inf if unknown."""
    if replica.info.get("master_replid") != other.info.get("master_replid"):
        return inf
    return replica.repl_offset - other.repl_offset
