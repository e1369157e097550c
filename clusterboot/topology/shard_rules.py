"""Rules for the key `shard`: which keys may go with it, and what the nodes of one shard have in common."""

from __future__ import annotations

from copy import copy

from clusterboot.base.slots import union
from clusterboot.topology.excerpts import excerpt
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.keys import NodeDraft


def resolve_shards(drafts: list[NodeDraft], problems: Problems) -> None:
    """Check the named shards, and give each of their nodes the slots and the weight of the whole shard."""
    for name, members in _members_by_shard(drafts).items():
        _check_roles(name, members, problems)
        _share_weight(name, members, problems)
        _share_slots(members)


def _members_by_shard(drafts: list[NodeDraft]) -> dict[str, list[NodeDraft]]:
    shards: dict[str, list[NodeDraft]] = {}
    for draft in drafts:
        if draft.shard is not None:
            shards.setdefault(draft.shard, []).append(draft)
    return shards


def _check_roles(name: str, members: list[NodeDraft], problems: Problems) -> None:
    for draft in members:
        if draft.replica_of is not None:
            message = f"{excerpt(draft.name)} cannot have both shard and replica_of"
            hint = "remove 'replica_of', and give the primary the same 'shard'"
            problems.add("topology-shard", message, draft.span.at("replica_of"), node=draft.name, hint=hint)
            return
    primaries = [draft for draft in members if draft.role == "primary"]
    if len(primaries) > 1:
        first, second, *_ = primaries
        both = f"{excerpt(first.name)} and {excerpt(second.name)}"
        message = f"{both} both have role: primary, but shard {excerpt(name)} can have only one primary"
        hint = "remove 'role' from both, so that either may be the primary"
        problems.add("topology-shard", message, second.span.at("role"), node=second.name, hint=hint)
    if all(draft.role == "replica" for draft in members):
        first = members[0]
        message = f"every node of shard {excerpt(name)} has role: replica, so the shard has no primary"
        hint = "remove 'role', or give another node this 'shard'"
        problems.add("topology-shard", message, first.span.at("role"), node=first.name, hint=hint)


def _share_weight(name: str, members: list[NodeDraft], problems: Problems) -> None:
    weighted = [draft for draft in members if "weight" in draft.span.keys]
    if not weighted:
        return
    weight = weighted[0].weight
    for draft in weighted:
        if draft.weight != weight:
            message = f"shard {excerpt(name)} has two weights, {weight:g} and {draft.weight:g}"
            hint = "set 'weight' on only one of its nodes"
            problems.add("topology-shard", message, draft.span.at("weight"), node=draft.name, hint=hint)
            return
    for draft in members:
        draft.weight = weight


def _share_slots(members: list[NodeDraft]) -> None:
    given = [draft.slots for draft in members if draft.slots is not None]
    if not given:
        return
    slots = union(given)
    for draft in members:
        draft.slots = slots


def with_one_primary_per_shard(drafts: list[NodeDraft]) -> list[NodeDraft]:
    """Return the drafts as if each named shard had fixed roles, so that it counts once in every check.

    The stand-in for a shard's primary is the node that has its `slots` or `weight` in the file. A problem
    with these keys then points to the right line.
    """
    stand_ins = set()
    for members in _members_by_shard(drafts).values():
        with_share = [draft for draft in members if draft.span.keys.keys() & {"slots", "weight"}]
        stand_ins.add((with_share or members)[0])
    with_roles = []
    for draft in drafts:
        if draft.shard is None:
            with_roles.append(draft)
            continue
        with_role = copy(draft)
        if draft in stand_ins:
            with_role.role = "primary"
        else:
            with_role.role = "replica"
            with_role.slots = None
        with_roles.append(with_role)
    return with_roles
