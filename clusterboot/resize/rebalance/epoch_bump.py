"""Resolves slot disputes (`nodes/disputes`) by running CLUSTER BUMPEPOCH on the owner.

In a dispute, some nodes do not accept a slot's owner because its epoch is too low. The new epoch applies to
every slot that the owner claims, and a node that loses a slot deletes its keys. So the epoch is bumped only
if no slots are moving, and if no other shard claims the owner's slots or has keys in them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import Slots, union
from clusterboot.core.control.act import Actor
from clusterboot.core.keys.node_keys import count_with_hidden_keys
from clusterboot.core.nodes.disputes import find_disputes
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.observe.look import look_at
from clusterboot.core.plan.open_slots import move_state
from clusterboot.core.plan.steps import BumpEpoch
from clusterboot.errors import NodeFailed
from clusterboot.resize.rebalance.role_changes import send_or_fail
from clusterboot.wire.ask import Asker

# Seconds between the two looks. A dispute is resolved only if both looks show it.
_RECHECK_SECONDS = 0.3


async def resolve_disputes(fleet: Asker, actor: Actor, names: Collection[str]) -> None:
    """Give each disputed owner the highest epoch. Raises NodeFailed if another node could lose keys."""
    first_look = await look_at(fleet, names)
    earlier_views = first_look.all_views
    if not find_disputes(earlier_views):
        return
    await asyncio.sleep(_RECHECK_SECONDS)
    second_look = await look_at(fleet, names)
    views = second_look.all_views
    if move_state(views) != move_state(earlier_views):
        return  # slots are moving
    lasting = (dispute for dispute in find_disputes(views) if dispute in find_disputes(earlier_views))
    slots_by_owner = group_pairs((dispute.owner, dispute.slots) for dispute in lasting)
    for owner, slot_sets in slots_by_owner.items():
        disputed = union(slot_sets)
        await _check_claims(fleet, views[owner], disputed, views)
        await send_or_fail(actor, [BumpEpoch(node=owner, slots=disputed)], views)


async def _check_claims(fleet: Asker, owner: View, disputed: Slots, views: Views) -> None:
    """Raise NodeFailed if a node in another shard claims, or has keys in, any of `owner`'s slots."""
    for other in views.values():
        is_in_owners_shard = other.id == owner.id or other.me.primary_id == owner.id
        if is_in_owners_shard:
            continue
        at_risk = other.me.slots & owner.me.slots
        # Skip the count on a replica that hides keys, because there is no way to count those keys.
        hides_keys = other.me.is_replica and other.hides_unowned_keys
        if other.key_count and not hides_keys:
            keys_by_slot = await count_with_hidden_keys(fleet, other, owner.me.slots)
            at_risk |= Slots.from_numbers(keys_by_slot)
        if at_risk:
            message = f"{owner.name} needs a higher config epoch for {disputed.phrase}, but that would also "
            message += f"apply to {at_risk.phrase}, which {other.name} claims or has keys in."
            hint = f"check {other.name} with '{STATUS}', then rerun the same command"
            raise NodeFailed.of("slots-disputed", message, node=owner.name, hint=hint)
