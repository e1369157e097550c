"""Primaries that are gone while no other node serves their slots, and the replicas with their keys. Pure.

A replica is elected only by a majority of the primaries with slots, and only if it has heard from its own
since its start and lately (cluster_legacy.c, clusterHandleSlaveFailover). Where it is not, a person decides
that the primary is dead: from here a network that is cut looks the same.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from clusterboot.nodes.views import Peer, View, Views, number
from clusterboot.slots import Slots, union

# What the servers add to the age from which a replica is too old for an election: the default of
# repl-ping-replica-period.
_PING_SECONDS = 10
# How others list a node that they have lost; a minority never agrees on 'fail'.
LOST = frozenset({"fail", "fail?", "noaddr"})


def all_lost(lines: Collection[Peer]) -> bool:
    """Whether all nodes that list a node have found out that it does not answer."""
    return bool(lines) and all(line.flags & LOST for line in lines)


class LostPrimary(NamedTuple):
    """A primary without a view that no other node sees: its best `line`, and its `slots` that no node serves.

    `heir` is the view of the replica that should take over; None where no living node has its keys.
    """

    line: Peer
    slots: Slots
    heir: View | None

    @property
    def id(self) -> str:
        """Its node id."""
        return self.line.id


def find_lost_primaries(views: Views) -> Iterator[LostPrimary]:
    """Yield every primary that is gone and still owns slots by what the others say."""
    for node_id, lines in views.outside.items():
        slots = union(line.slots for line in lines.values()) - views.served
        if slots and not any(line.seen for line in lines.values()):
            best = max(lines.values(), key=lambda line: (bool(line.ip), line.epoch))
            yield LostPrimary(best, slots, heir_of(node_id, views))


def heir_of(node_id: str, views: Views) -> View | None:
    """Return the replica that has got the most from a primary that is gone, or None.

    Only a replica with keys in the primary's slots counts: one that has come back empty, or from another
    shard, would make the others like itself. Where no replica has such keys, one without keys that has
    followed the primary since its own start will do, unless it follows another server at that address by now.
    Offsets can only be compared within one history: that of the replica that heard from its primary last.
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
    """Return for how many seconds a replica has heard nothing of its primary; None if not since its start."""
    seconds = view.info.get("master_link_down_since_seconds", "0")
    return None if seconds == "-1" else number(seconds)


def forgotten_by(replica: View, views: Views) -> list[View]:
    """Return the members that know the primary of a replica, but not the replica: they ignore it."""
    members = (view for view in views.values() if view.knows(replica.me.primary or ""))
    return [view for view in members if replica.knows(view.id) and not view.knows(replica.id)]


def electable(view: View, views: Views) -> bool:
    """Return whether the others may elect a replica, once most primaries find its own failing."""
    if view.config.get("cluster-replica-no-failover") == "yes" or forgotten_by(view, views):
        return False
    factor = number(view.config.get("cluster-replica-validity-factor", "10"))
    seconds = silent_seconds(view)
    # The servers subtract one timeout from its age: the others need that long to find the primary failing.
    oldest = (factor + 1) * view.node_timeout + _PING_SECONDS
    return not factor or (seconds is not None and seconds <= oldest)


def majority(views: Views, gone: int) -> bool:
    """Return whether the primaries that serve slots are more than half of all, of which `gone` are lost."""
    return len(_serving(views)) > gone


def _serving(views: Views) -> set[str]:
    """Return the ids of the primaries with slots that answer, or that a member sees."""
    lines = {peer.id for peer in views.lines if peer.slots and peer.seen and not peer.replica}
    return (lines - views.names.keys()) | {view.id for view in views.primaries if view.me.slots}


def takeovers(views: Views, dead: Collection[str]) -> Iterator[tuple[LostPrimary, bool]]:
    """Yield the primaries of `dead` (ids) that have an heir, in order, and whether the others vote for it.

    They can vote once they are a majority. Until then an heir takes over by its own decision. Primaries at
    whose address another server may answer come first: their replicas would copy that server.
    """
    lost = sorted(
        find_lost_primaries(views), key=lambda gone: ("noaddr" not in gone.line.flags, gone.slots.ranges)
    )
    voters, missing = len(_serving(views)), len(lost)
    for primary in lost:
        if primary.id in dead and primary.heir is not None:
            yield primary, voters > missing
            voters, missing = voters + 1, missing - 1
