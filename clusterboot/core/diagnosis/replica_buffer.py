"""Detects replicas that are disconnected because their primary buffers too many writes for them. Pure.

During a full sync, the primary buffers all writes for the replica. When the buffer reaches
client-output-buffer-limit, the primary closes the connection and the replica requests another full sync.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple, Self

from clusterboot.base.command_lines import call_line
from clusterboot.core.nodes.views import to_int
from clusterboot.errors import Lasting, Problem, Remedy, not_ready

LIMIT_SETTING = "client-output-buffer-limit"
_COUNTER = "client_output_buffer_limit_disconnections"
# Matches the start of "slave 268435456 67108864 60".
_REPLICA_LIMITS = re.compile(r"(?:slave|replica) (?P<hard>\d{1,19}) (?P<soft>\d{1,19}) ", re.ASCII)
# The advice is to multiply the limit by _GROWTH_FACTOR, and to set at least _MIN_MEGABYTES. Never advise
# removing the limit. The primary could then run out of memory while it holds the only copy of a key.
_GROWTH_FACTOR = 4
_MIN_MEGABYTES = 1024
# A primary counts as idle if it receives less than this. Polling alone stays below this rate.
_IDLE_KILOBYTES_PER_SECOND = 50


class BufferStats(NamedTuple):
    """One reading of a primary's output buffer limit for replicas, and of the related counters.

    `limit` is the larger of the hard and soft limits in bytes: 0 for no limit, None if CONFIG is refused.
    `syncs` counts the full syncs since the server started.
    `disconnections` counts the clients of any kind that were disconnected for reaching their buffer limit. It
    is None on servers without that counter.
    `idle` means that clients are sending the primary almost nothing.
    `abandoned` counts the full syncs that a replica requested, but gave up on before they began. Redis 8
    leaves these out of `syncs`.
    """

    primary: str
    limit: int | None
    syncs: int
    disconnections: int | None
    idle: bool = False
    abandoned: int = 0

    @classmethod
    def parse(cls, primary: str, stats: Mapping[str, str], setting: str) -> Self:
        """Build a reading from INFO stats and commandstats, and the value of client-output-buffer-limit."""
        limit = None
        if match := _REPLICA_LIMITS.search(setting):
            limit = max(int(match["hard"]), int(match["soft"]))
        disconnections = to_int(stats[_COUNTER]) if _COUNTER in stats else None
        whole_kbps, _, _fraction = stats.get("instantaneous_input_kbps", "").partition(".")
        rate_is_known = bool(whole_kbps)
        idle = rate_is_known and to_int(whole_kbps) < _IDLE_KILOBYTES_PER_SECOND
        syncs = to_int(stats.get("sync_full", ""))
        abandoned = _abandoned_syncs(stats, full_syncs=syncs)
        return cls(
            primary, limit=limit, syncs=syncs, disconnections=disconnections, idle=idle, abandoned=abandoned
        )

    @property
    def attempts(self) -> int:
        """How many full syncs replicas have asked for."""
        return self.syncs + self.abandoned

    @property
    def may_overflow(self) -> bool:
        """Whether the limit could be the reason why syncs start over."""
        # An overflow is ruled out if there is no limit, no client was disconnected, or the primary is idle.
        # Compare with 0, because None means unknown and rules out nothing.
        return self.limit != 0 and self.disconnections != 0 and not self.idle


def _abandoned_syncs(stats: Mapping[str, str], full_syncs: int) -> int:
    """Return the number of successful PSYNC calls that neither a full nor a partial sync accounts for."""
    partial_syncs = to_int(stats.get("sync_partial_ok", ""))
    psync_line = stats.get("cmdstat_psync", "")  # such as "calls=3,usec=90,failed_calls=0"
    psync_stats = dict(re.findall(r"(\w+)=(\d+)", psync_line))
    requests = to_int(psync_stats.get("calls", "")) - to_int(psync_stats.get("failed_calls", ""))
    # Allow two PSYNC calls per full sync, because a sync with a separate channel for the RDB file takes two.
    max_served_requests = partial_syncs + 2 * full_syncs
    return max(0, requests - max_served_requests)


def has_overflowed(before: BufferStats, after: BufferStats) -> bool:
    """Whether a sync hit the limit and started over between two readings.

    The disconnection counter alone is not enough, because it also counts subscribers that hit their limit.
    """
    disconnected = (after.disconnections or 0) > (before.disconnections or 0)
    started_over = after.syncs > max(1, before.syncs)  # the very first sync does not count as starting over
    is_unlimited = after.limit == 0
    return disconnected and started_over and not is_unlimited


def overflow_problem(replica: str, before: BufferStats, after: BufferStats) -> Problem | None:
    """Return a problem if the replica's sync hit the limit and started over between two readings."""
    if not has_overflowed(before, after):
        return None
    primary = after.primary
    message = (
        f"{replica} is not in sync with {primary}. Writes during each full sync exceed the {LIMIT_SETTING} "
        f"on {primary}, so the sync starts over (sync_full and {_COUNTER} are rising in INFO stats)."
    )
    remedy = raise_limit_remedy(after)
    # Use LIKELY_PERMANENT rather than UNTIL_FIXED, because a sync succeeds as soon as clients write less.
    return not_ready(
        "replica-out-of-sync", message, replica, primary, **remedy, lasting=Lasting.LIKELY_PERMANENT
    )


def raise_limit_remedy(buffer: BufferStats) -> Remedy:
    """Return the remedy that gives a primary a larger buffer for its replicas."""
    primary = buffer.primary
    if buffer.limit is None:
        hint = f"raise the {LIMIT_SETTING} for replicas on {primary}, or reduce client writes for a while"
        return {"hint": hint}
    hint = (
        f"if {primary} has {_next_limit_mb(buffer)} MB of memory to spare, raise its limit, both at runtime "
        "and in its config file; otherwise reduce client writes for a while"
    )
    return {"hint": hint, "commands": (_config_line(buffer),)}


def overflow_remark(buffer: BufferStats, replicas: int) -> str:
    """Return a remark if a primary's counters suggest that the buffer has overflowed in earlier syncs.

    This covers syncs that start over too rarely to be caught between two readings. `replicas` is the number
    of replicas that are connected to the primary. Returns "" if there is nothing to remark.
    """
    # Each replica needs one full sync, and one extra sync is not unusual.
    usual_syncs = max(1, replicas) + 1
    if buffer.syncs <= usual_syncs or not buffer.may_overflow:
        return ""
    remark = f"if the sync keeps starting over, the {LIMIT_SETTING} on {buffer.primary} may be too small"
    if buffer.limit is not None:
        remark += f". If it has enough memory, run {_config_line(buffer)}"
    return remark


def _next_limit_mb(buffer: BufferStats) -> int:
    """Return the next limit to try, in megabytes."""
    next_bytes = _GROWTH_FACTOR * (buffer.limit or 0)
    return max(_MIN_MEGABYTES, next_bytes // 2**20)


def _config_line(buffer: BufferStats) -> str:
    return call_line(
        [buffer.primary], f"CONFIG SET {LIMIT_SETTING} 'replica {_next_limit_mb(buffer):d}mb 0 0'"
    )
