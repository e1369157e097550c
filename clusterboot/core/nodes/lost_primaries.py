"""Finds lost primaries whose slots no other node serves, and the replicas that have their keys. Pure.

To be elected, a replica needs the votes of a majority of the primaries with slots. It must also have heard
from its own primary recently, and a replica that has restarted must have heard from it since the restart
(cluster_legacy.c, clusterHandleSlaveFailover). If no replica is elected, the operator must decide whether the
primary is dead, because clusterboot cannot tell a dead primary from a network partition.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from math import inf
from typing import NamedTuple

from clusterboot.base.slots import Slots, union
from clusterboot.core.nodes.leftover_settings import is_barred, stands_for_election
from clusterboot.core.nodes.views import Peer, View, Views, to_int

# The default of repl-ping-replica-period. A replica can be elected only if its data is not too old, and
# servers add this period to that age limit.
_PING_SECONDS = 10
# A node gets one of these flags when others lose contact with it. 'fail?' is included because it never
# becomes 'fail' without a majority.
LOST_FLAGS = frozenset({"fail", "fail?", "noaddr"})


def is_lost_to_all(lines: Collection[Peer]) -> bool:
    """Whether all of the `lines` about a node flag it as lost; False if there are no lines."""
    return bool(lines) and all(line.flags & LOST_FLAGS for line in lines)


class LostPrimary(NamedTuple):
    """A primary that neither clusterboot nor any node can reach.

    `line` is the most informative CLUSTER NODES line about it, and `slots` are its slots that no node serves.
    `successor` is the view of the replica that should take over, or None if no surviving node has its keys.
    """

    line: Peer
    slots: Slots
    successor: View | None

    @property
    def id(self) -> str:
        """Its node ID."""
        return self.line.id


def find_lost_primaries(views: Views) -> Iterator[LostPrimary]:
    """Yield every primary that is gone but that other nodes still list as owning slots."""
    for node_id, lines in views.outside_lines.items():
        slots = union(line.slots for line in lines.values()) - views.served_slots
        if slots and not any(line.healthy for line in lines.values()):
            # Prefer a line that has an address, and then the newest.
            best = max(lines.values(), key=lambda line: (bool(line.ip), line.epoch))
            yield LostPrimary(line=best, slots=slots, successor=successor_of(node_id, views))


def successor_of(node_id: str, views: Views) -> View | None:
    """Return the replica that has received the most data from a lost primary, or None.

    The candidates are the replicas that have keys in the primary's slots. A replica that came back empty, or
    that came from another shard, would overwrite the other replicas if it were promoted.

    If no replica has such keys, an empty replica is a candidate if it has received data from the primary
    since the replica started. But it is excluded if it is now in sync with another server at the primary's
    address.

    Offsets are comparable only under the same replication ID. So this takes the replication ID of the
    candidate that heard from the primary last, and compares only the candidates with that ID.
    """
    replicas = [view for view in views.values() if view.me.primary_id == node_id]
    candidates = [view for view in replicas if view.shard_keys]
    if not candidates:
        empty = [view for view in replicas if not view.key_count]
        candidates = [view for view in empty if view.repl_offset and not view.in_sync]
    if not candidates:
        return None
    heard_last = min(candidates, key=_silence_seconds)
    replid = heard_last.info.get("master_replid")
    comparable = (view for view in candidates if view.info.get("master_replid") == replid)
    # Prefer the highest offset, then the most keys, then a replica that the user has not barred.
    return max(comparable, key=lambda view: (view.repl_offset, view.shard_keys, not is_barred(view)))


def _silence_seconds(replica: View) -> float:
    """Return `link_down_seconds` for sorting: a replica that has never heard from its primary comes last."""
    seconds = link_down_seconds(replica)
    return inf if seconds is None else seconds


def link_down_seconds(view: View) -> int | None:
    """Return the seconds since a replica last heard from its primary.

    Returns None if the replica has not heard from its primary since the replica started.
    """
    seconds = view.info.get("master_link_down_since_seconds", "0")
    return None if seconds == "-1" else to_int(seconds)


def members_unaware_of(replica: View, views: Views) -> list[View]:
    """Return the members that know a replica's primary but not the replica. They ignore the replica."""
    primary_id = replica.me.primary_id or ""
    unaware = []
    for view in views.values():
        knows_primary = view.line_for(primary_id) is not None
        if not knows_primary:
            continue
        is_member = replica.line_for(view.id) is not None  # the replica lists it
        if is_member and view.line_for(replica.id) is None:
            unaware.append(view)
    return unaware


def is_electable(view: View, views: Views) -> bool:
    """Return whether a replica can be elected once most primaries report its primary as failing."""
    if not stands_for_election(view) or members_unaware_of(view, views):
        return False
    factor = to_int(view.config.get("cluster-replica-validity-factor", "10"))
    if factor == 0:
        return True  # the age of its data does not matter
    data_age = link_down_seconds(view)
    # Add 1 to the factor, because servers subtract one timeout from the replica's data age. Detecting the
    # failure takes that long.
    max_data_age = (factor + 1) * view.node_timeout + _PING_SECONDS
    return data_age is not None and data_age <= max_data_age


def has_majority(views: Views, gone: int) -> bool:
    """Return whether the primaries that serve slots are a majority; `gone` is how many primaries are lost."""
    return len(_voter_ids(views)) > gone  # to be more than half of all, they must outnumber the rest


def has_majority_without(views: Views, silent_ids: Collection[str]) -> bool:
    """Return whether the primaries have a majority even if the nodes with `silent_ids` are all dead.

    If a host dies, its connections stay open, so its peers list it as healthy for up to cluster-node-timeout.
    """
    voters = _voter_ids(views)
    silent_voters = voters.intersection(silent_ids)
    lost = {primary.id for primary in find_lost_primaries(views)}
    return len(voters - silent_voters) > len(lost | silent_voters)


def failover_seconds(replica: View) -> float:
    """Return about how long the cluster needs at most to detect a primary's death and elect `replica`."""
    return 2 * replica.node_timeout + 2


def _voter_ids(views: Views) -> set[str]:
    """Return the IDs of the primaries with slots that either answer or are seen by a member."""
    seen = set()
    for line in views.lines:
        is_owner = line.slots and not line.is_replica
        if is_owner and line.healthy:
            seen.add(line.id)
    # For a node that answers, its own view decides, not the lines of other nodes.
    seen_only = seen - views.name_by_id.keys()
    answering = {view.id for view in views.primaries if view.me.slots}
    return seen_only | answering


def takeover_order(views: Views, dead: Collection[str]) -> Iterator[tuple[LostPrimary, bool]]:
    """Yield the lost primaries in takeover order, each with a flag: whether its `successor` can be elected.

    A primary is included only if it has a successor and its ID is in `dead`. An election needs a majority of
    the primaries, so replicas take over without a vote until a majority exists.

    A primary comes first if another server may be answering at its address, because the primary's replicas
    would sync from that server.
    """
    lost = list(find_lost_primaries(views))
    lost.sort(key=_takeover_rank)
    voter_count = len(_voter_ids(views))
    lost_count = len(lost)
    for primary in lost:
        if primary.id in dead and primary.successor is not None:
            can_be_elected = voter_count > lost_count  # a majority, as in `has_majority`
            yield primary, can_be_elected
            # Its successor votes from now on.
            voter_count += 1
            lost_count -= 1


def _takeover_rank(primary: LostPrimary) -> tuple[int, tuple[tuple[int, int], ...]]:
    """Return the sort key for `takeover_order`: primaries flagged noaddr first, then by slots."""
    # A node gets the flag noaddr when another server answers at its address.
    address_rank = 0 if "noaddr" in primary.line.flags else 1
    return address_rank, primary.slots.ranges
