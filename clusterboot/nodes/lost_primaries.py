"""Finds lost primaries whose slots no other node serves, and the replicas that have their keys. Pure.

A replica needs the votes of a majority of the primaries with slots. It must also have heard from its own
primary recently, and since it started (cluster_legacy.c, clusterHandleSlaveFailover). If it is not elected,
the operator must decide that the primary is dead, because a network partition looks the same from here.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from clusterboot.nodes.views import Peer, View, Views, number
from clusterboot.slots import Slots, union

# Servers add this to the age at which a replica is too stale for an election. It is the default of
# repl-ping-replica-period.
_PING_SECONDS = 10
# The flags for a node that others have lost contact with; a minority never reaches 'fail'.
LOST = frozenset({"fail", "fail?", "noaddr"})


def all_lost(lines: Collection[Peer]) -> bool:
    """Whether every node that lists a node has noticed that it does not answer."""
    return bool(lines) and all(line.flags & LOST for line in lines)


class LostPrimary(NamedTuple):
    """A primary that has no view and that no node sees, with its best `line` and its unserved `slots`.

    `heir` is the view of the replica that should take over, or None if no surviving node has its keys.
    """

    line: Peer
    slots: Slots
    heir: View | None

    @property
    def id(self) -> str:
        """Its node ID."""
        return self.line.id


def find_lost_primaries(views: Views) -> Iterator[LostPrimary]:
    """Yield every primary that is gone but that other nodes still list as owning slots."""
    for node_id, lines in views.outside.items():
        slots = union(line.slots for line in lines.values()) - views.served
        if slots and not any(line.seen for line in lines.values()):
            best = max(lines.values(), key=lambda line: (bool(line.ip), line.epoch))
            yield LostPrimary(best, slots, heir_of(node_id, views))


def heir_of(node_id: str, views: Views) -> View | None:
    """Return the replica that has received the most from a lost primary, or None.

    Only replicas with keys in the primary's slots count. A replica that came back empty, or from another
    shard, would overwrite the other replicas. If no replica has such keys, an empty one will do if it has
    followed the primary since it started, unless it now follows another server at that address. Offsets are
    comparable only within one history, so use the history of the replica that last heard from the primary.
    """
    replicas = [view for view in views.values() if view.me.primary == node_id]
    heirs = [view for view in replicas if view.shard_keys]
    heirs = heirs or [view for view in replicas if not (view.keys or view.in_sync) and view.received]
    if not heirs:
        return None
    last = min(heirs, key=lambda view: (silent_seconds(view) is None, silent_seconds(view) or 0))
    comparable = (view for view in heirs if view.info.get("master_replid") == last.info.get("master_replid"))
    return max(comparable, key=lambda view: (view.received, view.shard_keys))


def silent_seconds(view: View) -> int | None:
    """Return the seconds since a replica last heard from its primary; None if it has not since it started."""
    seconds = view.info.get("master_link_down_since_seconds", "0")
    return None if seconds == "-1" else number(seconds)


def forgotten_by(replica: View, views: Views) -> list[View]:
    """Return the members that know a replica's primary but not the replica, and so ignore it."""
    members = (view for view in views.values() if view.knows(replica.me.primary or ""))
    return [view for view in members if replica.knows(view.id) and not view.knows(replica.id)]


def electable(view: View, views: Views) -> bool:
    """Return whether a replica can be elected once most primaries report its primary as failing."""
    if view.config.get("cluster-replica-no-failover") == "yes" or forgotten_by(view, views):
        return False
    factor = number(view.config.get("cluster-replica-validity-factor", "10"))
    seconds = silent_seconds(view)
    # Servers subtract one timeout from its age, since other nodes need that long to detect the failure.
    oldest = (factor + 1) * view.node_timeout + _PING_SECONDS
    return not factor or (seconds is not None and seconds <= oldest)


def majority(views: Views, gone: int) -> bool:
    """Return whether the primaries that serve slots are a majority when `gone` others are lost."""
    return len(_serving(views)) > gone


def _serving(views: Views) -> set[str]:
    """Return the IDs of the primaries with slots that either answer or are seen by a member."""
    lines = {peer.id for peer in views.lines if peer.slots and peer.seen and not peer.replica}
    return (lines - views.names.keys()) | {view.id for view in views.primaries if view.me.slots}


def takeovers(views: Views, dead: Collection[str]) -> Iterator[tuple[LostPrimary, bool]]:
    """Yield, in order, the `dead` primaries (IDs) that have an heir, and whether the heir can be elected.

    Primaries can vote once they have a majority. Until then, an heir takes over without a vote. Primaries at
    whose address another server may answer come first, because their replicas would sync from that server.
    """
    lost = sorted(
        find_lost_primaries(views), key=lambda gone: ("noaddr" not in gone.line.flags, gone.slots.ranges)
    )
    voters, missing = len(_serving(views)), len(lost)
    for primary in lost:
        if primary.id in dead and primary.heir is not None:
            yield primary, voters > missing
            voters, missing = voters + 1, missing - 1
