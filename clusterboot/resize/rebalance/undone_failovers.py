"""Detects that a primary has taken its shard back from an elected replica. Pure.

`rebalance/frozen_targets` explains how that happens, and prevents it where it can.
"""

from __future__ import annotations

from typing import NamedTuple

from clusterboot.core.nodes.replication_history import VOTES, was_demoted, was_promoted
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Kind, Problem, node_problem, warning


class Candidate(NamedTuple):
    """A replica and its primary, as they were before a move.

    `elected` means that a poll has seen the replica take over.
    """

    replica: View
    primary: View
    elected: bool = False


def lost_writes_problem(candidate: Candidate, views: Views) -> Problem | None:
    """Return a problem if the replica took over, but its old primary has since taken the shard back.

    There is no problem if the old primary was a replica in between, and so has synced the newer writes.
    """
    # `candidate` has the two nodes' views from before the move. `replica` and `primary` are their views now.
    replica = views.get(candidate.replica.name)
    primary = views.get(candidate.primary.name)
    if replica is None or primary is None:
        return None
    if primary.me.is_replica or replica.me.primary_id != primary.id:
        return None  # the two nodes do not have their old roles
    was_replica_in_between = was_promoted(primary) and was_demoted(before=candidate.primary, after=primary)
    was_elected = candidate.elected or _has_won_election(candidate.replica, replica)
    if was_replica_in_between or not was_elected:
        return None
    message = f"writes to this shard are lost: {replica.name} had replaced {primary.name}, "
    message += "which then came back with its older keys and took the shard again."
    hint = f"see in the log of {replica.name} when it was the primary. Repeat the writes and deletions "
    hint += "of that time, then rerun the same command"
    return node_problem(
        "writes-lost", message, node=primary.name, peer=replica.name, hint=hint, kind=Kind.KEYS_AT_RISK
    )


def needs_another_check(candidate: Candidate, views: Views) -> bool:
    """Return whether the old primary may still take the shard back, or may have done so unnoticed.

    That is ruled out once it is a replica, or has lost its old slots to the replica. In the second case, it
    is still a primary if it imported slots just before it froze. The run then moves the old slots back to it,
    which restores both roles without losing a write.
    """
    replica = views.get(candidate.replica.name)
    primary = views.get(candidate.primary.name)
    if primary is None or primary.me.is_replica:
        return False
    if replica is None:
        return True
    # A new primary had no slots before the move, so its old slots are those that its replica has taken over.
    old_slots = candidate.primary.me.slots or replica.me.slots
    slots_taken_over = old_slots & replica.me.slots
    slots_still_claimed = old_slots & primary.me.slots
    return bool(slots_still_claimed) or not slots_taken_over


def _has_won_election(before: View, after: View) -> bool:
    """Return whether most primaries have voted for a replica between the views `before` and `after`."""
    votes_after = to_int(after.cluster.get(VOTES, ""))
    votes_before = to_int(before.cluster.get(VOTES, ""))
    new_votes = votes_after - votes_before
    voter_count = to_int(before.cluster.get("cluster_size", ""))
    return new_votes > voter_count // 2


def low_epoch_warning(elected: str, former: str) -> Problem:
    """Return the warning for an elected replica whose epoch could not be raised."""
    message = f"{former} could take its shard back from {elected}, whose epoch could not be raised."
    hint = f"if {former} is frozen, kill it instead of resuming it"
    return warning("epoch-not-raised", message, node=former, peer=elected, hint=hint, kind=Kind.KEYS_AT_RISK)
