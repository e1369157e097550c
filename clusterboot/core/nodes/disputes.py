"""Finds slots whose new owner some nodes never accept, because the former owner has a higher epoch. Pure.

This happens if SETSLOT NODE reached only the source and target of a move, and the target was not importing
the slot. Since Redis 7.0.13, nodes accept any owner for a slot that the former owner has stopped claiming.
"""

from __future__ import annotations

from typing import NamedTuple

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.views import Views, group_pairs

_FIXED_SINCE = (7, 0, 13)


class Dispute(NamedTuple):
    """Slots that moved from the node `former` to `owner`. Both agree, but the `dissenters` list `former`."""

    owner: str
    former: str
    slots: Slots
    dissenters: tuple[str, ...]


def find_disputes(views: Views) -> list[Dispute]:
    """Return the disputes that gossip will not resolve."""
    old = [view for view in views.values() if view.version < _FIXED_SINCE]
    if not old:
        return []
    primaries = {view.id: view for view in views.primaries}
    listed = (line for line in views.lines if line.id in primaries)
    outdated = [(line, primaries[line.id]) for line in listed if line.slots != primaries[line.id].me.slots]
    dissenters = group_pairs(
        ((owner.name, former.name, slots), view.name)
        for line, former in outdated
        for owner in primaries.values()
        if owner.me.epoch < line.epoch and (owner_line := former.line_for(owner.id))
        if (slots := (line.slots - former.me.slots) & owner.me.slots & owner_line.slots)
        for view in old
        if line in view.peers
    )
    # Use the topology's order, so that equal looks give equal disputes.
    return [Dispute(*key, tuple(views.only({*names}))) for key, names in dissenters.items()]
