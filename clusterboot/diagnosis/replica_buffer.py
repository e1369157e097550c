"""Replicas that their primary disconnects because it buffers too many writes for them. Pure.

During a full sync a primary buffers all writes for the replica. At client-output-buffer-limit it closes the
connection, and the replica asks for another full sync.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple, Self

from clusterboot.command_lines import call
from clusterboot.errors import Lasting, Problem, Remedy, not_ready
from clusterboot.nodes.views import number

LIMIT = "client-output-buffer-limit"
_COUNTER = "client_output_buffer_limit_disconnections"
_OF_REPLICAS = re.compile(r"(?:slave|replica) (\d{1,19}) (\d{1,19}) ", re.ASCII)
# The advice is never 'no limit': a primary that runs out of memory may have the only copy of its keys.
_FACTOR, _LEAST_MEGABYTES = 4, 1024


class Buffer(NamedTuple):
    """What a primary says at one time about the buffers for its replicas.

    `limit` is the larger one of the hard and the soft limit in bytes: 0 for none, None where CONFIG is
    refused. Since its start it has begun `syncs` full syncs, and closed `disconnections` connections of any
    kind of client at their limit; None for servers that do not count these.
    """

    primary: str
    limit: int | None
    syncs: int
    disconnections: int | None

    @classmethod
    def of(cls, primary: str, stats: Mapping[str, str], setting: str) -> Self:
        """Return it from the fields of INFO stats and the value of client-output-buffer-limit."""
        limits = _OF_REPLICAS.search(setting)
        return cls(
            primary,
            max(map(int, limits.groups())) if limits else None,
            number(stats.get("sync_full", "")),
            number(stats[_COUNTER]) if _COUNTER in stats else None,
        )


def overflowed(before: Buffer, after: Buffer) -> bool:
    """Whether a sync has started over at the limit between two readings.

    The counter alone does not tell: subscribers have such a limit too.
    """
    disconnected = (after.disconnections or 0) > (before.disconnections or 0)
    return disconnected and after.syncs > max(1, before.syncs) and after.limit != 0


def overflow(replica: str, before: Buffer, after: Buffer) -> Problem | None:
    """Return the problem of a replica whose syncs have started over at the limit between two readings."""
    if not overflowed(before, after):
        return None
    primary = after.primary
    message = (
        f"{replica} is not in sync with {primary}: the writes during each full sync exceed the {LIMIT} of "
        f"{primary}, so the sync starts over (INFO stats: sync_full and {_COUNTER} grow)."
    )
    # Not SETTING: a sync succeeds as soon as clients write less.
    lasting = Lasting.NETWORK
    return not_ready("replica-out-of-sync", message, replica, primary, **raise_limit(after), lasting=lasting)


def raise_limit(buffer: Buffer) -> Remedy:
    """Return how a primary gets a larger buffer for its replicas."""
    primary = buffer.primary
    if buffer.limit is None:
        return {"hint": f"raise the {LIMIT} for replicas on {primary}, or let clients write less for a while"}
    hint = (
        f"if {primary} has {_larger(buffer)} MB of memory to spare, raise its limit, also in its "
        "configuration file; otherwise let clients write less for a while"
    )
    return {"hint": hint, "commands": (_command(buffer),)}


def earlier_overflows(buffer: Buffer, replicas: int) -> str:
    """Return a remark if the totals of a primary suggest syncs that start over too slowly to be observed."""
    # Each replica needs one full sync, and one more is nothing unusual.
    if buffer.syncs <= max(1, replicas) + 1 or buffer.disconnections == 0 or buffer.limit == 0:
        return ""
    counted = "" if buffer.disconnections is None else f", {_COUNTER}:{buffer.disconnections}"
    remark = (
        f"if the sync keeps starting over, the {LIMIT} of {buffer.primary} may be too small (INFO stats: "
        f"sync_full:{buffer.syncs}{counted})"
    )
    return remark if buffer.limit is None else f"{remark}: with enough memory, run {_command(buffer)}"


def _larger(buffer: Buffer) -> int:
    """Return the megabytes of the next limit to try."""
    return max(_LEAST_MEGABYTES, _FACTOR * (buffer.limit or 0) // 2**20)


def _command(buffer: Buffer) -> str:
    return call([buffer.primary], f"CONFIG SET {LIMIT} 'replica {_larger(buffer)}mb 0 0'")
