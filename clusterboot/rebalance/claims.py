"""Slots that targets of some versions of Redis would lose again, because of marks that they keep.

Such a node marks a slot when its owner does not claim it for a moment, after an earlier move for example, and
keeps the mark when the slot gets another owner. If the node takes the slot later and hears from the old owner
once more, it gives the slot back and deletes its keys, and no node serves it (redis/redis#12564 corrects
that). The marks of a target cannot be seen. But it clears them when another node claims a slot for which it
lists a different owner. So it is made to list a wrong owner for one slot.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from math import inf

from clusterboot.addresses import is_numeric
from clusterboot.errors import NodeFailed
from clusterboot.nodes.views import Version, View, Views
from clusterboot.rebalance.slot_owners import HEARS, changed, listed, set_slots
from clusterboot.slots import Slots
from clusterboot.wire.ask import Asker, now, until

_AFFECTED = ((Version(7, 0, 13), Version(7, 0, 15)), (Version(7, 2, 0), Version(7, 2, 3)))
# Seconds between two requests for claims, and between two looks.
_CLAIM_AGAIN, _CLAIM_LOOK = 0.2, 0.02

Idle = Callable[[str], AbstractAsyncContextManager[None]]
"""Keeps a node from taking or giving slots within the block."""


def may_lose_slots(target: View) -> bool:
    """Return whether a node may lose slots that it takes."""
    return target.kind == "redis" and any(first <= target.version <= last for first, last in _AFFECTED)


async def hear_claims(fleet: Asker, source: View, target: View, views: Views, idle: Idle) -> None:
    """Let `target` clear its marks of the slots of `source`, before it takes any; needs up to 0.3 s.

    In this time `target` sends clients that ask for one slot to a third primary, which knows the real owner
    and is `idle`. Does nothing if there is no third primary, or no slot that is not open. Raises NodeFailed
    if `target` does not hear from `source`.
    """
    third = {view.id: view for view in views.values() if view.id not in (source.id, target.id)}
    seen = await listed(fleet, source, source, *third.values())
    others = [third[peer.id] for peer in seen if peer.id in third and peer.seen and not peer.replica]
    if others:
        async with idle(others[0].name):
            await _hear(fleet, source, target, others[0])


async def _hear(fleet: Asker, source: View, target: View, other: View) -> None:
    common = await _common_slots(fleet, source, target)
    if not common:
        return
    slot = next(iter(common))
    # If the target knew a newer epoch of the third primary than the source does, it would tell the source
    # that this primary has the slot. The source would then give the slot up, and delete its keys
    # (CLUSTERMSG_TYPE_UPDATE in clusterProcessPacket).
    [other_line] = await listed(fleet, other, other)

    async def epoch_known() -> bool:
        seen = await listed(fleet, source, source, other)
        return any(peer.id == other.id and peer.epoch >= other_line.epoch for peer in seen)

    async def slot_returned() -> bool:
        return slot in await _common_slots(fleet, source, target)

    await _claims(fleet, [other], source, epoch_known)
    await set_slots(fleet, target, [slot], "NODE", other.id)
    try:
        # As the third primary does not claim the slot, the source gets it back, whatever their epochs are.
        await _claims(fleet, [other, source], target, slot_returned)
    except NodeFailed:
        await set_slots(fleet, target, [slot], "NODE", source.id)
        raise


async def _claims(
    fleet: Asker, senders: Sequence[View], hearer: View, heard: Callable[[], Awaitable[bool]]
) -> None:
    """Let nodes send their claims to `hearer` until it has `heard` them; NodeFailed if it does not."""
    asked = -inf

    async def unheard() -> bool:
        nonlocal asked
        if await heard():
            return False
        if now() >= asked + _CLAIM_AGAIN:
            asked = now()
            for sender in senders:
                await greet(fleet, sender, hearer)
        return True

    if await until(unheard, HEARS, _CLAIM_LOOK):
        raise changed(senders[-1], f"{hearer.name} does not hear from it")


async def greet(fleet: Asker, sender: View, hearer: View) -> None:
    """Let a node send a MEET to another one, and with it its claims."""
    for peer in await listed(fleet, sender, sender, hearer):
        if peer.id == hearer.id:
            # A node may list an announced host name in place of the address, and MEET takes only addresses.
            ip = peer.ip if is_numeric(peer.ip) else fleet.ip(hearer.name)
            bus = [str(peer.bus_port)] if peer.bus_port else []
            await fleet.ask(sender.name, ("CLUSTER", "MEET", ip, str(peer.port), *bus))


async def _common_slots(fleet: Asker, source: View, target: View) -> Slots:
    """Return the slots of `source` that `target` lists as slots of `source`, and does not import."""
    lines = {peer.id: peer for peer in await listed(fleet, target, target, source)}
    if source.id not in lines:
        return Slots()
    importing = Slots.from_numbers(slot for slot, _ in lines[target.id].importing)
    # For another source that does the same now, the target may list one of its slots as a slot of this one.
    return (lines[source.id].slots & source.me.slots) - importing
