"""Works around a bug in some Redis versions that makes a target lose slots it has just received.

An affected node sets an internal flag on a slot when the slot's owner briefly stops claiming it, for example
after an earlier move. The flag stays when the slot changes owners. Suppose that the affected node later
receives that slot, and then hears from the old owner. The affected node then gives up the slot and deletes
the slot's keys, and no node serves the slot (LOSES_NEW_SLOTS in `core/nodes/known_bugs`).

No command shows these flags. But an affected node clears them when a peer claims a slot and the affected node
lists a different owner for that slot. So the workaround makes the target list one of the source's slots under
a third primary, and then has the source claim that slot.

Any other difference between the source's claims and the target's view clears the flags too. So without a
third primary, the source gives up one slot of the move before the target claims it (`give_up_first`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from math import inf

from clusterboot.base.addresses import is_ip_address
from clusterboot.base.slots import Slots
from clusterboot.core.control.replica_wait import node_changed_error
from clusterboot.core.keys.node_keys import setslot_commands
from clusterboot.core.nodes.parsing import parse_fields, unanswered_pings
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import NodeFailed
from clusterboot.resize.moves.slot_owners import GOSSIP_SECONDS, read_peers, send_setslot
from clusterboot.wire.ask import (
    ANSWER_SECONDS,
    CLUSTER_INFO,
    CLUSTER_NODES,
    Asker,
    as_text,
    ask_or_raise,
    finish_tasks,
    now,
    poll_while,
    with_distance,
)

# Seconds to wait before a node is asked to send its slot claims again.
_RESEND_SECONDS = 0.2
# Seconds between polls that check whether the claims have arrived.
_POLL_SECONDS = 0.02
# Max seconds for which `give_up_first` leaves a slot unserved. That allows for one lost packet on the bus.
_UNSERVED_SECONDS = 3.0
_MEETS_RECEIVED = "cluster_stats_messages_meet_received"

KeepIdle = Callable[[str], AbstractAsyncContextManager[None]]
"""Keeps a node from importing or exporting slots within the block."""


async def clear_stale_flags(
    fleet: Asker, source: View, target: View, views: Views, keep_idle: KeepIdle
) -> bool:
    """Make `target` clear its flags on `source`'s slots. Call this before `target` receives any slot.

    This takes up to 0.3 s. During that time, `target` redirects requests for one slot to a third primary,
    which knows the real owner. `keep_idle` keeps the third primary out of other moves. Returns False, and
    does nothing, if there is no third primary, or if all of `source`'s slots are open. Raises NodeFailed if
    `target` does not hear from `source`.
    """
    other_by_id = {view.id: view for view in views.values() if view.id not in (source.id, target.id)}
    seen_by_source = await read_peers(fleet, source, *other_by_id.values())
    healthy_primaries = [peer for peer in seen_by_source if peer.healthy and not peer.is_replica]
    candidates = [other_by_id[peer.id] for peer in healthy_primaries if peer.id in other_by_id]
    if not candidates:  # a node in a handshake cannot stand in, because that crashes the target
        return False
    third = candidates[0]
    async with keep_idle(third.name):
        common = await _common_slots(fleet, source, target)
        if common:
            await _reclaim_slot(fleet, source, target, third, next(iter(common)))
    return bool(common)


async def give_up_first(
    fleet: Asker, source: View, target: View, slots: Slots, claim: Callable[[], Awaitable[None]]
) -> None:
    """Make `target` clear its flags on `source`'s other slots: `source` gives up `slots` before `claim` runs.

    All their keys must be on `target`. Until the claim, for about 0.1 s, the two nodes redirect requests for
    them to each other. If `target` does not hear from `source`, this opens the slots again and raises
    NodeFailed. Even a run that is stopping waits for one of the two outcomes.
    """

    async def hand_over() -> None:
        try:
            await send_setslot(fleet, source, slots, "NODE", target.id)
            await _wait_for_new_claims(fleet, source, target)
        except (NodeFailed, asyncio.CancelledError):
            await _take_back(fleet, source, target, slots)
            raise
        # From here on, taking the slots back would trigger the bug, because the target may have claimed them.
        await claim()

    handing_over = asyncio.ensure_future(hand_over())
    try:
        await asyncio.shield(handing_over)
    except asyncio.CancelledError:
        await finish_tasks([handing_over], with_distance(fleet, _UNSERVED_SECONDS + ANSWER_SECONDS))
        raise


async def _wait_for_new_claims(fleet: Asker, source: View, target: View) -> None:
    """Wait until `target` has the current claims of `source`, and no older claim is on its way.

    The flags of the slots that `source` has given up are then set, so an older claim would trigger the bug.
    """

    async def read_bus() -> tuple[str | None, int | None]:
        """Return how many MEETs the target has received, and when it sent its open ping to the source."""
        info, nodes = await ask_or_raise(fleet, target.name, CLUSTER_INFO, CLUSTER_NODES)
        return parse_fields(info).get(_MEETS_RECEIVED), unanswered_pings(as_text(nodes)).get(source.id)

    async def heard() -> bool:
        # Claims travel over two links. A MEET replaces the source's link, with all that was on it. On the
        # target's own link, only the answer to an earlier ping can have the old claims.
        meets, ping = await read_bus()
        return meets != old_meets and (ping is None or ping != old_ping)

    old_meets, old_ping = await read_bus()
    seconds = with_distance(fleet, _UNSERVED_SECONDS)
    await _send_claims(fleet, senders=[source], receiver=target, heard=heard, seconds=seconds)


async def _take_back(fleet: Asker, source: View, target: View, slots: Slots) -> None:
    """Open the slots again, so that clients can use them. If that fails, a later run finishes them."""
    # Send one packet. Between the two commands, the source would serve the slots without their keys.
    commands = [*setslot_commands(slots, "NODE", source.id), *setslot_commands(slots, "MIGRATING", target.id)]
    with suppress(NodeFailed):
        await fleet.ask(source.name, *commands)


async def _reclaim_slot(fleet: Asker, source: View, target: View, third: View, slot: int) -> None:
    # First make sure that the source knows the third primary's current epoch. If the target knew a newer
    # epoch than the source, the target would tell the source that the third primary owns the slot. The source
    # would then give up the slot and delete the keys (CLUSTERMSG_TYPE_UPDATE in clusterProcessPacket).
    [third_own_line] = await read_peers(fleet, third)

    async def epoch_known() -> bool:
        seen_by_source = await read_peers(fleet, source, third)
        return any(peer.id == third.id and peer.epoch >= third_own_line.epoch for peer in seen_by_source)

    await _send_claims(fleet, senders=[third], receiver=source, heard=epoch_known)

    async def slot_returned() -> bool:
        return slot in await _common_slots(fleet, source, target)

    # Then make the target list the slot under the third primary, and have the source claim it back.
    try:
        await send_setslot(fleet, target, [slot], "NODE", third.id)
        # The third primary sends its claims too, to show that they omit the slot. The target then accepts the
        # source's claim even if the third primary has the higher epoch.
        await _send_claims(fleet, senders=[third, source], receiver=target, heard=slot_returned)
    except (NodeFailed, asyncio.CancelledError):
        # Undo the SETSLOT above, or the target would keep listing the slot under the third primary.
        with suppress(NodeFailed):
            await ask_or_raise(fleet, target.name, *setslot_commands([slot], "NODE", source.id))
        raise


async def _send_claims(
    fleet: Asker,
    senders: Sequence[View],
    receiver: View,
    heard: Callable[[], Awaitable[bool]],
    seconds: float = GOSSIP_SECONDS,
) -> None:
    """Have `senders` send their slot claims to `receiver` until `heard()` is true, or raise NodeFailed."""
    sent_at = -inf  # nothing has been sent yet, so the first poll may send at once

    async def resend_if_unheard() -> bool:
        """Return whether the claims are still unheard. If so, resend them once `_RESEND_SECONDS` are up."""
        nonlocal sent_at
        if await heard():
            return False
        if now() >= sent_at + _RESEND_SECONDS:
            sent_at = now()
            for sender in senders:
                await send_meet(fleet, sender, receiver)
        return True

    unheard = await poll_while(resend_if_unheard, seconds=seconds, pause=_POLL_SECONDS)
    if unheard:
        last_sender = senders[-1]
        raise node_changed_error(last_sender, f"{receiver.name} does not hear from it")


async def send_meet(fleet: Asker, sender: View, receiver: View) -> None:
    """Have `sender` send a MEET to `receiver`. The MEET carries the sender's slot claims.

    On Redis 7.0, the receiver then closes the sender's existing link, which takes 0.1 s to reopen.
    """
    peers = await read_peers(fleet, sender, receiver)
    for peer in peers:
        if peer.id == receiver.id:
            # A node may list an announced hostname instead of the IP address, but MEET accepts only IPs.
            ip = peer.ip if is_ip_address(peer.ip) else fleet.ip(receiver.name)
            address = [ip, str(peer.port)]
            if peer.bus_port:
                address.append(str(peer.bus_port))
            await fleet.ask(sender.name, ("CLUSTER", "MEET", *address))


async def _common_slots(fleet: Asker, source: View, target: View) -> Slots:
    """Return the slots that both nodes list under `source`, except any that `target` is importing."""
    peers = await read_peers(fleet, target, source)
    seen_by_target = {peer.id: peer for peer in peers}
    if source.id not in seen_by_target:
        return Slots()
    importing = Slots.from_numbers(slot for slot, _ in seen_by_target[target.id].importing)
    # Keep only the slots that `source` really owns. The workaround may be running for a second source, with
    # `source` as the third primary. The target then lists one of the second source's slots under `source`.
    return (seen_by_target[source.id].slots & source.me.slots) - importing
