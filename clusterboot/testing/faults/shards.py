"""Decides whether a test cluster has settled after a fault, and which server has a shard's keys. Pure.

`views` contains only the servers that are running. The others may be stopped or paused on purpose, and are
called "down" here. A "line" is a node's entry in CLUSTER NODES or nodes.conf.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import NamedTuple

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.nodes.leftover_settings import stands_for_election
from clusterboot.core.nodes.views import Peer, View, Views, group_pairs, to_int


class Stale(NamedTuple):
    """`lister` has an outdated line for `subject`."""

    lister: View
    subject: View


def stale_lines(views: Views) -> Iterator[Stale]:
    """Yield each pair of nodes in which one lists the other as unhealthy, or with outdated details.

    The details are the node's role, its primary, its slots and its epoch.
    """
    for lister in views.values():
        for line in lister.peers:
            if line.id not in views.name_by_id:
                continue
            subject = views[views.name_by_id[line.id]]
            # Do not compare a replica's epoch, because a replica shows its primary's epoch in its own line.
            is_epoch_current = line.is_replica or line.epoch == subject.me.epoch
            is_current = line.healthy and line.assignment == subject.me.assignment and is_epoch_current
            if not is_current:
                yield Stale(lister=lister, subject=subject)


def corrections(views: Views) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield (node name, command) pairs. Each command corrects a node where gossip never would."""
    owner_by_id = {view.id: view for view in views.primaries if view.me.slots}
    for view in views.values():
        # Tell an importing node who owns the slot now. Redis ignores all claims on a slot that it is
        # importing, even the claim of a replica that has replaced the source.
        for slot, _ in view.me.importing:
            for owner in owner_by_id.values():
                line = view.line_for(owner.id)
                if line is None or line.is_replica:
                    continue  # the node has yet to learn that the owner is a primary
                has_missed_claim = slot in owner.me.slots and slot not in line.slots
                if has_missed_claim:
                    yield view.name, ("CLUSTER", "SETSLOT", str(slot), "NODE", owner.id)
        # A replica may keep following a former primary that is now a replica too. Point it at the real one.
        followed = views.primary_of(view)  # `view` itself, unless it follows a running node
        if followed is not view and followed.me.primary_id in owner_by_id:
            yield view.name, ("CLUSTER", "REPLICATE", followed.me.primary_id)


def disagreement(views: Views) -> str | None:
    """Return why the nodes do not agree yet on who serves what, or None."""
    stale = next(stale_lines(views), None)
    if stale is not None:
        lister, subject = stale
        line = lister.line_for(subject.id)
        if line and "fail" in line.flags:
            return f"{lister.name} still flags {subject.name} as failed"
        return f"{lister.name} has not heard from {subject.name}"
    for view in views.values():
        followed = view.line_for(view.me.primary_id or "")  # None if the node is a primary itself
        if followed and followed.is_replica:
            return f"{view.name} still follows a former primary"
    return None


def unserved_reason(views: Views) -> str | None:
    """Return why clients could still fail to reach a primary that is running, or None."""
    if reason := disagreement(views):
        return reason
    if views.served_slots == ALL_SLOTS:
        for view in views.values():
            if not view.state_ok:
                return f"{view.name} reports that the cluster is down"
    return None


def unsettled_reason(views: Views) -> str | None:
    """Return why the cluster has not settled after the last fault, or None. Down servers are not a reason."""
    if reason := unserved_reason(views):
        return reason
    for view in views.values():
        if any(peer.handshake for peer in view.peers):
            return f"{view.name} is in a handshake"
        if view.me.primary_id in views.name_by_id and not view.in_sync:
            return f"{view.name} is not in sync with its primary"
    return None


def replaces(line: Peer, primary: Peer) -> bool:
    """Return whether the node of `line` claims any of the slots of `primary`, with a higher epoch."""
    return bool(line.slots & primary.slots) and line.epoch > primary.epoch


def was_replaced(views: Views, primary: Peer) -> bool:
    """Return whether a running node has taken over from a primary that is down."""
    return any(replaces(view.me, primary) for view in views.primaries)


def knows_claim(views: Views, primary: Peer) -> bool:
    """Return whether a running node knows the latest epoch of a primary that is down."""
    claims = (line for line in views.lines if line.id == primary.id and line.slots)
    return any(line.epoch >= primary.epoch for line in claims)


def start_order(lines: Mapping[str, Peer | None], unsaved: Container[str]) -> list[list[str]]:
    """Return the groups of servers to bring back, in order. Each group settles before the next one starts.

    `lines` has each server's own last line, by server name.

    An `unsaved` primary comes last, because one of the other servers may be the replica that has its keys.

    A former primary comes after its successor. Otherwise the former primary would tell Redis 8 to make the
    successor a primary again, even if the successor has been replaced too.
    """

    def rank(name: str) -> tuple[bool, int]:
        """Return (is an unsaved primary, number of successors) for a server. Lower ranks start first."""
        own = lines[name]
        if own is None or not own.slots:
            return False, 0  # the lowest rank, because both rules apply only to primaries with slots
        successors = [line for line in lines.values() if line and replaces(line, own)]
        return name in unsaved, len(successors)

    names_by_rank = group_pairs((rank(name), name) for name in lines)
    return [names_by_rank[key] for key in sorted(names_by_rank)]  # False sorts before True


def replicas_of(views: Views, primary_id: str) -> list[View]:
    """Return a primary's running replicas, the one with the most data first."""
    replicas = (view for view in views.values() if view.me.primary_id == primary_id)
    return sorted(replicas, key=lambda view: (-view.repl_offset, -view.key_count))


def listable_replicas(views: Views) -> list[View]:
    """Return the replicas that CLUSTER SLOTS should list, as the server's isReplicaAvailable decides."""
    owner_ids = {view.id for view in views.primaries if view.me.slots}
    return [view for view in views.values() if view.me.primary_id in owner_ids and view.repl_offset > 0]


def has_followed(replica: View) -> bool:
    """Return whether a replica has been in sync since it started. If not, its keys may be of any age."""
    down_seconds = replica.info.get("master_link_down_since_seconds", "0")
    was_never_up = down_seconds == "-1"
    if was_never_up or not down_seconds.isdigit():
        return False
    # Also reject a downtime that exceeds the uptime. If the link was never up, Redis 6.2 reports the seconds
    # since 1970 instead of -1.
    max_seconds_since_start = replica.uptime + 1  # the uptime is in whole seconds
    return to_int(down_seconds) <= max_seconds_since_start


def will_be_replaced(views: Views, primary_id: str) -> bool:
    """Return whether the nodes will elect a replica in place of a primary that is down."""
    voters = [view for view in views.primaries if view.me.slots]
    owner_ids = {line.id for line in views.lines if line.slots}
    has_majority = 2 * len(voters) > len(owner_ids)
    if not has_majority:
        return False
    replicas = replicas_of(views, primary_id)
    return any(has_followed(view) and stands_for_election(view) for view in replicas)


def successor(views: Views, primary_id: str, saved_offset: int | None, *, has_files: bool) -> View | None:
    """Return a replica that has the latest keys of a down primary, or None if there is no such replica.

    `saved_offset` is set if a fault has saved all of the primary's keys. `has_files` says whether the primary
    would start with any keys at all.
    """
    for replica in replicas_of(views, primary_id):
        if saved_offset is not None:
            is_latest = has_followed(replica) and replica.repl_offset >= saved_offset
        else:
            # Keys of any age are the latest that exist if the primary would start empty.
            is_latest = has_followed(replica) or (replica.key_count > 0 and not has_files)
        if is_latest:
            return replica
    return None
