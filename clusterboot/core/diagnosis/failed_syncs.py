"""Detects full syncs that start over because the replica cannot store what it receives. Pure.

No INFO field reports such a failure. The attempts are also often too far apart for an investigation to see
two of them. But the failures leave traces:

- A replica with a full disk has received data and kept none of it.
- A replica that cannot create its temporary file freezes. It tries five times, a second apart, and answers
  no client during that time (syncWithMaster).
"""

from __future__ import annotations

from collections.abc import Mapping

from clusterboot.core.diagnosis.replica_buffer import BufferStats
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.errors import Lasting, Problem, not_ready

# How long a replica freezes when it cannot create its temporary file.
_FREEZE_SECONDS = 5


def extra_syncs(stats: BufferStats, views: Views, since: int | None = 0) -> int:
    """Return how many full syncs a primary has been asked for beyond one per replica.

    `since` is an earlier value of the primary's sync_full counter, and only later syncs are counted. With 0,
    all syncs are counted. None means that the earlier value is unknown, and the result is then 0.
    The result is negative if there were fewer syncs than replicas.
    """
    primary_id = views[stats.primary].id
    if since is None:
        return 0
    replicas = [view for view in views.values() if view.me.primary_id == primary_id]
    expected_syncs = max(1, len(replicas))
    return stats.attempts - since - expected_syncs


def has_frozen(info: Mapping[str, str], delay: int) -> bool:
    """Whether a replica has frozen for five seconds, and may have done so after its link went down.

    `delay` is the primary's repl-diskless-sync-delay, in seconds. A freeze fits into the link's downtime only
    if the link has been down for that delay plus the five seconds.
    """
    longest_microseconds = to_int(info.get("eventloop_duration_max", ""))  # in INFO debug, since Redis 7.2
    longest_whole_seconds = longest_microseconds // 1_000_000
    if longest_whole_seconds != _FREEZE_SECONDS:  # a shorter or a longer stall has some other cause
        return False
    down_seconds = info.get("master_link_down_since_seconds", "")
    never_up = down_seconds == "-1"
    return never_up or to_int(down_seconds) >= delay + _FREEZE_SECONDS


def has_dropped_data(info: Mapping[str, str]) -> bool:
    """Whether a replica has received data from a primary, but has never completed a sync."""
    never_up = info.get("master_link_down_since_seconds") == "-1"
    has_initial_offset = info.get("slave_repl_offset") in ("0", "1")
    never_synced = never_up and has_initial_offset
    return never_synced and to_int(info.get("total_net_repl_input_bytes", "")) > 0


def failed_syncs_problem(replica: str, primary: str, rerun: str, *, lasts: bool = True) -> Problem:
    """Return the problem for syncs that start over. If `lasts` is false, the next attempt may succeed."""
    message = (
        f"{replica} is not in sync with {primary}. Full syncs keep starting over and never finish, "
        f"most likely because {replica} cannot write to its data directory."
    )
    hint = f"{disk_advice(replica)}; {rerun}"
    lasting = Lasting.LIKELY_PERMANENT if lasts else Lasting.MAY_CLEAR
    return not_ready("replica-out-of-sync", message, node=replica, peer=primary, hint=hint, lasting=lasting)


def disk_advice(name: str) -> str:
    """Return the advice for a node that cannot write its files."""
    return f"free disk space on {name}, or make its data directory writable (its log has the exact error)"
