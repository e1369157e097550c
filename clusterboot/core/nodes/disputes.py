"""Finds slots whose new owner some nodes never accept, because the former owner has a higher epoch. Pure.

This happens if SETSLOT NODE reached only the source and target of a move, and the target was not importing
the slot. Since Redis 7.0.13, nodes accept any owner for a slot that the former owner has stopped claiming.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.views import Peer, View, Views

_FIXED_SINCE = (7, 0, 13)


class Dispute(NamedTuple):
    """Slots that moved from the node `former` to the node `owner`.

    These two nodes agree on the move, but the `dissenters` still list `former` as the owner.
    """

    owner: str
    former: str
    slots: Slots
    dissenters: tuple[str, ...]


def find_disputes(views: Views) -> list[Dispute]:
    """Return the disputes that gossip will not resolve."""
    views_without_fix = [view for view in views.values() if view.version < _FIXED_SINCE]
    if not views_without_fix:
        return []
    primaries = {view.id: view for view in views.primaries}
    dissenters_by_move: dict[tuple[str, str, Slots], set[str]] = {}
    for line in views.lines:
        if line.id not in primaries:
            continue
        former = primaries[line.id]  # `former.me` is how it sees itself, and `line` is how others may see it
        if line.slots == former.me.slots:
            continue  # the line is up to date
        for owner, slots in _rejected_owners(line, former, primaries.values()):
            move = (owner.name, former.name, slots)
            # A line does not say which nodes have reported it, so search for them.
            for view in views_without_fix:
                if line in view.peers:
                    dissenters_by_move.setdefault(move, set()).add(view.name)
    disputes = []
    for (owner_name, former_name, slots), names in dissenters_by_move.items():
        # Use the topology's order, so that the same views always give equal disputes.
        dissenters = tuple(name for name in views if name in names)
        disputes.append(Dispute(owner=owner_name, former=former_name, slots=slots, dissenters=dissenters))
    return disputes


def _rejected_owners(line: Peer, former: View, primaries: Iterable[View]) -> Iterator[tuple[View, Slots]]:
    """Yield each new owner of slots that `line` still lists for `former`, together with those slots.

    An owner is included only if its epoch is lower than the epoch in `line`, so that gossip cannot correct
    the line.
    """
    given_up = line.slots - former.me.slots
    for owner in primaries:
        if owner.me.epoch >= line.epoch:
            continue
        owner_seen_by_former = former.line_for(owner.id)
        if owner_seen_by_former is None:
            continue
        # Both the owner and the former owner must agree on the move.
        slots = given_up & owner.me.slots & owner_seen_by_former.slots
        if slots:
            yield owner, slots
