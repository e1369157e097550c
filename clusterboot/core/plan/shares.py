"""Computes the fewest moves that make the slot distribution match the topology. Pure.

If the topology assigns slots to a primary, the primary should own exactly those slots. The other primaries
should share the remaining slots by weight. A retiring primary should own none. A primary within 2% of its
share is left alone, unless other primaries need it to give or take slots to reach their shares.

The shares determine how many slots move. The plan chooses slots and targets that leave few ranges and involve
few pairs of primaries. As a result, undoing a resize also restores the earlier ranges.

Slots move only from primaries above their share to those below it. After an interrupted run, a new plan
therefore moves only the rest, although it may choose other slots or targets.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import NamedTuple, TypeVar

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, allot_slots, union
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.topology import Node

TOLERANCE_PERCENT = 2
"""How far a primary's slot count may deviate from its share, in percent."""

# Rounding the shares leaves remainders of up to this many slots. Such a remainder is too small to deserve its
# own range or its own move.
_MAX_REMAINDER = 4

SlotsOrWeights = Mapping[str, Slots | float]
"""For each remaining primary, by name in topology order: either its exact slots or its weight."""


def slots_or_weights(primaries: Iterable[Node]) -> dict[str, Slots | float]:
    """Return the slots or the weight that the topology assigns to each of `primaries`."""
    return {node.name: node.weight if node.slots is None else node.slots for node in primaries}


def slot_shares(wanted: SlotsOrWeights) -> dict[str, int]:
    """Return how many slots each primary should own, in the order of `wanted`.

    Slots that the topology does not assign explicitly are distributed by weight, as on fresh nodes. Raises
    ValueError if there are such slots and no primary has a weight.
    """
    slots = allot_slots(wanted)
    unassigned = union(slots.values()).complement()
    if unassigned:
        raise ValueError(f"no primary can be given {len(unassigned)} of the slots")
    return {name: len(slots[name]) for name in wanted}


def plan_moves(
    owned: Mapping[str, Slots], wanted: SlotsOrWeights, tolerance: int = TOLERANCE_PERCENT
) -> tuple[MoveSlots, ...]:
    """Return the moves that produce the wanted distribution, with at most one step per pair of primaries.

    `owned` holds every primary's slots in topology order, including primaries that are retiring or empty. The
    steps follow that order, by source and then by target. `tolerance` is in percent. Any tolerance above 0
    lets a primary be off by at least one slot, because rounding causes that much even on fresh nodes.

    Raises ValueError if a slot does not have exactly one owner, if a primary in `wanted` is missing from
    `owned`, or if `slot_shares` raises ValueError.
    """
    owned_count = sum(len(slots) for slots in owned.values())
    if union(owned.values()) != ALL_SLOTS or owned_count != SLOT_COUNT:
        raise ValueError("every slot must have one owner")
    unknown = wanted.keys() - owned.keys()
    if unknown:
        raise ValueError(f"the slots of {sorted(unknown)} are unknown")
    # Explicitly assigned slots go to their primary. All other slots are pooled and distributed by weight.
    explicit_by_name = {name: want for name, want in wanted.items() if isinstance(want, Slots)}
    all_explicit = union(explicit_by_name.values())
    moving: dict[tuple[str, str], Slots] = {}
    pool: dict[str, Slots] = {}
    for source, slots in owned.items():
        pool[source] = slots - all_explicit
        misplaced = (slots & all_explicit) - explicit_by_name.get(source, NO_SLOTS)
        if not misplaced:
            continue
        for target, target_slots in explicit_by_name.items():
            part = misplaced & target_slots
            if part:
                moving[source, target] = part
    for pair, slots in _share_pool(pool, wanted, tolerance).items():
        moving[pair] = moving.get(pair, NO_SLOTS) | slots
    pairs = sort_pairs(moving, owned)
    return tuple(MoveSlots(source, target, moving[source, target]) for source, target in pairs)


def _share_pool(
    pool: Mapping[str, Slots], wanted: SlotsOrWeights, tolerance: int
) -> dict[tuple[str, str], Slots]:
    """Return the slots in `pool` that must move to match the weights, keyed by (source, target)."""
    shares = slot_shares(wanted)
    goal = {}
    slack = {}
    for name in pool:
        has_weight = name in wanted and not isinstance(wanted[name], Slots)
        goal[name] = shares[name] if has_weight else 0
        slack[name] = goal[name] * tolerance // 100
        if tolerance:
            slack[name] = max(1, slack[name])  # rounding alone can cause a difference of one slot
    counts = {name: len(slots) for name, slots in pool.items()}
    to_send, to_receive = amounts_to_move(counts, goal, slack)
    if not to_send:
        return {}
    offered = {source: _slots_to_give(pool[source], count) for source, count in to_send.items()}
    return _match(pool, offered, to_receive, goal, slack)


def _slots_to_give(slots: Slots, count: int) -> Slots:
    """Return `count` of a source's slots.

    Whole ranges are given first, starting with the shortest. The rest comes from the upper end of the next
    range. A range is skipped if only a tiny remainder of it would be left, unless it is the last range.
    """

    def shortest_then_highest(ends: tuple[int, int]) -> tuple[int, int]:
        low, high = ends
        return high - low, -low

    given: list[tuple[int, int]] = []
    ranges = sorted(slots.ranges, key=shortest_then_highest)
    left_to_give = count
    for low, high in ranges:
        if left_to_give <= 0:
            break
        size = high - low + 1
        leaves_tiny_remainder = 0 < size - left_to_give <= _MAX_REMAINDER
        is_last = (low, high) == ranges[-1]
        if leaves_tiny_remainder and not is_last:
            continue
        taken = min(left_to_give, size)
        given.append((high - taken + 1, high))
        left_to_give -= taken
    return Slots.of(given)


def _match(
    pool: Mapping[str, Slots],
    offered: Mapping[str, Slots],
    to_receive: Mapping[str, int],
    goal: Mapping[str, int],
    slack: Mapping[str, int],
) -> dict[tuple[str, str], Slots]:
    """Assign the `offered` slots to targets, and return the slots keyed by (source, target).

    This makes two drafts, and picks the draft with the lower total of ranges and moves. The first draft fills
    the targets in order. The second starts by extending the targets' ranges, and gives out the rest in order.
    """
    in_order = _Draft(pool, to_receive)
    in_order.give_in_order(offered.values())
    by_neighbors = _Draft(pool, to_receive)
    given = by_neighbors.give_to_neighbors(union(offered.values()))
    by_neighbors.give_in_order(slots - given for slots in offered.values())
    drafts = (in_order, by_neighbors)
    for draft in drafts:
        draft.absorb_remainders(goal, slack)
    tidiest = min(drafts, key=lambda draft: draft.range_count() + len(draft.moves()))
    return tidiest.moves()


class _Piece(NamedTuple):
    """A range of slots that moves from one source to one target."""

    low: int
    high: int
    source: str
    target: str


class _Draft:
    """One way to distribute the slots that move."""

    def __init__(self, pool: Mapping[str, Slots], to_receive: Mapping[str, int]) -> None:
        # Each slot's owner before and after the moves. The lists have one extra entry at the end. It serves
        # as the neighbor of slot 16383 and, as index -1, of slot 0. That entry and the slots outside `pool`
        # have the owner "", which never has room for slots.
        self._before = [""] * (SLOT_COUNT + 1)
        for name, slots in pool.items():
            for low, high in slots.ranges:
                self._before[low : high + 1] = [name] * (high - low + 1)
        self._after = self._before.copy()
        self._room = Counter(to_receive)

    def _give(self, low: int, high: int, target: str) -> None:
        self._after[low : high + 1] = [target] * (high - low + 1)
        self._room[target] -= high - low + 1

    def give_to_neighbors(self, offered: Slots) -> Slots:
        """Extend the targets' ranges into the `offered` slots next to them, and return the slots given."""
        rest = []
        for low, high in offered.ranges:
            below = self._before[low - 1]
            above = self._before[high + 1]
            # Each neighbor takes as many slots as it has room for. The slots from `first` to `last` remain.
            first = min(low + self._room[below], high + 1)
            self._give(low, first - 1, below)
            last = max(high - self._room[above], first - 1)
            self._give(last + 1, high, above)
            if first <= last:
                rest.append((first, last))
        return offered - Slots.of(rest)

    def give_in_order(self, offered: Iterable[Slots]) -> None:
        """Fill one target after another.

        Each source gives its highest slots first, because the highest slots are also the first to move.
        """
        # A stack of the targets that have room, with the next one at the end.
        targets = [name for name in reversed(self._room) if self._room[name]]
        for slots in offered:
            rest = slots
            while rest:
                target = targets[-1]
                excess = len(rest) - self._room[target]  # if this is negative, all of `rest` is given
                rest, given = rest.take(excess)  # the lowest slots are left for the next target
                for low, high in given.ranges:
                    self._give(low, high, target)
                if not self._room[target]:
                    targets.pop()

    def absorb_remainders(self, goal: Mapping[str, int], slack: Mapping[str, int]) -> None:
        """Reassign each tiny piece to a primary that ends up with the source's slots next to the piece.

        A piece is reassigned only if both that primary and the piece's planned target stay close to `goal`
        and to their planned slot counts. The second condition is what rules out the bigger pieces.
        """
        planned = Counter(self._after)
        counts = planned.copy()

        def can_change_by(name: str, change: int) -> bool:
            """Whether a primary's count may change by `change` slots. The loop below updates `counts`."""
            count = counts[name] + change
            if count <= 0 or goal[name] <= 0:
                return False
            is_near_goal = abs(count - goal[name]) <= slack[name]
            is_near_plan = abs(count - planned[name]) <= _MAX_REMAINDER
            return is_near_goal and is_near_plan

        for low, high, source, target in self._pieces():
            size = high - low + 1
            # Take the slots on either side of this piece that the source owned, and find their final owners.
            neighbors = [self._after[slot] for slot in (low - 1, high + 1) if self._before[slot] == source]
            if target in neighbors:
                continue  # the piece already extends a range of its target
            takers = [name for name in neighbors if can_change_by(name, size)]
            if takers and can_change_by(target, -size):
                taker = min(takers, key=lambda name: counts[name] - goal[name])
                self._give(low, high, taker)
                counts[taker] += size
                counts[target] -= size

    def _pieces(self) -> list[_Piece]:
        pieces = []
        low = 0
        for source, source_run in groupby(self._before):
            source_end = low + len(list(source_run))  # the loop below advances `low` to this slot
            for target, target_run in groupby(self._after[low:source_end]):
                size = len(list(target_run))
                if source != target:
                    high = low + size - 1
                    pieces.append(_Piece(low=low, high=high, source=source, target=target))
                low += size
        return pieces

    def moves(self) -> dict[tuple[str, str], Slots]:
        """Return the slots that move, by source and target."""
        ranges: defaultdict[tuple[str, str], list[tuple[int, int]]] = defaultdict(list)
        for low, high, source, target in self._pieces():
            ranges[source, target].append((low, high))
        return {pair: Slots.of(ends) for pair, ends in ranges.items()}

    def range_count(self) -> int:
        """Return how many ranges the primaries have after the moves."""
        range_owners = [name for name, _ in groupby(self._after) if name]  # "" is not a primary
        return len(range_owners)


def sort_pairs(pairs: Iterable[tuple[str, str]], owned: Iterable[str]) -> list[tuple[str, str]]:
    """Sort (source, target) pairs into the order in which `owned` lists the nodes."""
    rank = {name: index for index, name in enumerate(owned)}

    def ranks(pair: tuple[str, str]) -> tuple[int, int]:
        source, target = pair
        return rank[source], rank[target]

    return sorted(pairs, key=ranks)


Amount = TypeVar("Amount", int, float)


def amounts_to_move(
    owned: Mapping[str, Amount], goal: Mapping[str, Amount], slack: Mapping[str, float]
) -> tuple[dict[str, Amount], dict[str, Amount]]:
    """Return how much each source gives and each target takes, in the order of `owned`. The totals are equal.

    `slack` is each primary's tolerance. A primary outside its tolerance is brought exactly to its goal. The
    other primaries make up the difference, but never move past their own goals. The primaries furthest from
    their goals are used first. Retiring primaries end up with nothing, and empty primaries always receive
    something.
    """
    deficit = {name: goal[name] - amount for name, amount in owned.items()}
    established = [name for name in owned if owned[name] and goal[name]]  # neither empty nor retiring
    flexible = [name for name in established if abs(deficit[name]) <= slack[name]]
    changes = dict(deficit)
    for name in flexible:
        changes[name] = 0
    net_change = sum(changes.values())  # must end at 0, so that as much is given as is taken
    furthest_first = sorted(flexible, key=lambda name: -abs(deficit[name]))  # ties keep their order
    for name in furthest_first:
        needs_sources = net_change > 0
        needs_targets = net_change < 0
        if needs_sources and deficit[name] < 0:
            surplus = -deficit[name]
            changes[name] = -min(surplus, net_change)
        elif needs_targets and deficit[name] > 0:
            changes[name] = min(deficit[name], -net_change)
        net_change += changes[name]
    to_send = {name: -amount for name, amount in changes.items() if amount < 0}
    to_receive = {name: amount for name, amount in changes.items() if amount > 0}
    return to_send, to_receive
