"""The known bugs of the servers that clusterboot's own operations would trigger. Pure.

The comment on each bug says what happens, and what clusterboot does about it. docs/servers.md lists the same
bugs for users, and also those that clusterboot can do nothing about.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from math import inf
from typing import NamedTuple

from clusterboot.core.nodes.memory import may_evict
from clusterboot.core.nodes.views import View

# The first and the last affected version. `inf` means that no fixed version is known.
VersionRange = tuple[tuple[float, ...], tuple[float, ...]]


class KnownBug(NamedTuple):
    """A bug's issue or pull request, if it has one, and the versions that have the bug."""

    source: str
    redis: Sequence[VersionRange] = ()
    valkey: Sequence[VersionRange] = ()

    def affects(self, *views: View) -> bool:
        """Return whether any of the servers has the bug."""
        for view in views:
            ranges = self.valkey if view.kind == "valkey" else self.redis
            if any(first <= view.version <= last for first, last in ranges):
                return True
        return False


# MEET: the server adds extensions to every bus message, and Redis before 7.0 drops such messages.
# `up` refuses to join the two (`versions`).
BUS_EXTENSIONS = KnownBug("redis/redis#13465", redis=[((7, 2, 0), (7, 2, 6)), ((7, 4, 0), (7, 4, 1))])

# Restart: the server saves shard IDs that it has made up for older nodes, and then rejects its nodes.conf.
# `roll` refuses to restart it (`resize/roll/refusals`).
REJECTS_OWN_NODES_CONF = KnownBug(
    "redis/redis#12761",
    redis=[((7, 2, 0), (7, 2, 6)), ((7, 4, 0), (7, 4, 1))],
    valkey=[((7, 2, 0), (7, 2, 11)), ((8, 0, 0), (8, 0, 2))],
)

# Copied slots: the target can give up slots that it has just received, and delete their keys.
# `resize/moves/claims` removes the cause first.
LOSES_NEW_SLOTS = KnownBug("redis/redis#12564", redis=[((7, 0, 13), (7, 0, 15)), ((7, 2, 0), (7, 2, 3))])

# Atomic move: a job with many slot ranges makes the server write to freed memory.
# Jobs get fewer ranges (`resize/moves/valkey_jobs`).
TOO_MANY_RANGES = KnownBug("valkey-io/valkey#3283", valkey=[((9, 0, 0), (9, 0, 4))])

# Atomic move: the target and its replicas lose track of the selected database, so writes land in another one.
# Slots are copied if the source or the target has several databases (`atomic_move_risk`). An empty database
# counts too, because it may be in use for short-lived keys, such as locks.
WRONG_DATABASE = KnownBug(
    "valkey-io/valkey#4952 and #4920", valkey=[((9, 0, 0), (9, 0, 6)), ((9, 1, 0), (9, 1, 2))]
)

# Atomic move: if the target evicts keys during the import, its replicas keep those keys, at equal offsets.
# The import can also fail with OOM. Slots are copied if the target may evict keys (`atomic_move_risk`).
REPLICAS_KEEP_EVICTED_KEYS = KnownBug("seen on 9.1.2, but not on 9.2.2", valkey=[((9, 0, 0), (9, 1, inf))])

# RESTORE, loading a file: XDEL and an exact MINID trim can leave a stream's first block without entries, also
# on older servers. Redis refuses such a stream since 8.8, so an atomic move loses it. 8.12 fixes the trim.
# Slots are copied if the source has deleted entries (`atomic_move_risk`). `core/keys/rejected_values` says
# how to repair a refused stream.
EMPTY_STREAM_BLOCK = KnownBug("redis/redis#15808", redis=[((8, 8, 0), (8, 10, inf))])

# RESTORE, loading a file: these versions store an element of exactly 16,378 bytes in one byte less than all
# others (lpEncodeBacklen). Unless it checks dumps, a server accepts the other form, and crashes later.
# Targets check dumps during the run (`core/control/dump_checks`). Redis skips that check in an atomic move,
# so slots are copied between such versions (`atomic_move_risk`).
SHORTER_ELEMENTS = KnownBug(
    "redis/redis#15151, reverted by #16099, and valkey-io/valkey#3601",
    redis=[((8, 8, 0), (8, 8, 4)), ((8, 10, 0), (8, 10, 3))],
    valkey=[((9, 1, 0), (9, 1, 2))],
)

# These commands leave deleted entries in a stream.
_STREAM_DELETIONS = ("xdel", "xdelex", "xackdel")


def store_elements_differently(first: View, second: View) -> bool:
    """Return whether two servers may be unable to read each other's lists and streams."""
    return SHORTER_ELEMENTS.affects(first) != SHORTER_ELEMENTS.affects(second)


def atomic_move_risk(source: View, target: View, used: Collection[str], *, several_databases: bool) -> str:
    """Return the harm that a known bug could do in an atomic move, or "" if there is none.

    `used` has the commands that the source has run. `several_databases` means that either node has them.
    """
    if WRONG_DATABASE.affects(source, target) and several_databases:
        return f"an atomic move could put writes into the wrong database ({WRONG_DATABASE.source})"
    if REPLICAS_KEEP_EVICTED_KEYS.affects(target) and may_evict(target):
        return "an atomic move could leave evicted keys on replicas (Valkey before 9.2)"
    if EMPTY_STREAM_BLOCK.affects(source, target) and any(command in used for command in _STREAM_DELETIONS):
        return f"an atomic move could lose a stream with deleted entries ({EMPTY_STREAM_BLOCK.source})"
    if source.kind == "redis" and store_elements_differently(source, target):  # Valkey sends only commands
        return "an atomic move between these versions could corrupt a stream (redis/redis#15151)"
    return ""
