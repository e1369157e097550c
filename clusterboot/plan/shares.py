"""Computes the fewest moves that make the slot distribution match the topology. Pure.

A primary should own either exactly the slots that the topology assigns to it, or a share of the remaining
slots according to its weight. A retiring primary should own none. A primary within 2% of its share is left
alone, unless other primaries cannot reach their shares without it.

Sources and targets are matched in order, as in the northwest corner rule for transportation
problems. A source gives up its highest slots first, in the order of its targets. This makes plans resumable.
Whichever moves have already run, a new plan sends the remaining slots to the same targets, and no slot moves
twice. The targets can differ only where the 2% tolerance leaves a choice.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeVar

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, allot_slots, union
from clusterboot.plan.steps import MoveSlots
from clusterboot.topology import Node

TOLERANCE_PERCENT = 2
"""How far a primary's slot count may deviate from its share, in percent."""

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
    if unassigned := union(slots.values()).complement():
        raise ValueError(f"no primary can be given {len(unassigned)} of the slots")
    return {name: len(slots[name]) for name in wanted}


def plan_moves(
    owned: Mapping[str, Slots], wanted: SlotsOrWeights, tolerance: int = TOLERANCE_PERCENT
) -> tuple[MoveSlots, ...]:
    """Return the moves that produce the wanted distribution, with at most one step per pair of primaries.

    `owned` holds every primary's slots in topology order, including primaries that are retiring or empty. The
    steps follow that order, by source and then by target. `tolerance` is in percent. Unless it is 0, a
    primary may always be off by one slot, because rounding causes that much even on fresh nodes.

    Raises ValueError if a slot does not have exactly one owner, if a primary in `wanted` is missing from
    `owned`, or if `slot_shares` raises it.
    """
    if union(owned.values()) != ALL_SLOTS or sum(map(len, owned.values())) != SLOT_COUNT:
        raise ValueError("every slot must have one owner")
    if unknown := wanted.keys() - owned.keys():
        raise ValueError(f"the slots of {sorted(unknown)} are unknown")
    # Explicitly assigned slots go to their primary. All other slots are pooled and distributed by weight.
    fixed = {name: want for name, want in wanted.items() if isinstance(want, Slots)}
    explicit = union(fixed.values())
    steps: dict[tuple[str, str], Slots] = {}
    pool: dict[str, Slots] = {}
    for name, slots in owned.items():
        pool[name] = slots - explicit
        if misplaced := (slots & explicit) - fixed.get(name, NO_SLOTS):
            steps |= {(name, owner): part for owner, want in fixed.items() if (part := misplaced & want)}
    goal = dict.fromkeys(owned, 0) | slot_shares(wanted) | dict.fromkeys(fixed, 0)
    slack = {name: max(1, share * tolerance // 100) if tolerance else 0 for name, share in goal.items()}
    to_send, to_receive = amounts_to_move({name: len(slots) for name, slots in pool.items()}, goal, slack)
    targets = iter(to_receive.items())
    target, room = "", 0
    for source, excess in to_send.items():
        while excess:
            if not room:
                target, room = next(targets)
            count = min(excess, room)
            pool[source], given = pool[source].take(len(pool[source]) - count)
            steps[source, target] = steps.get((source, target), NO_SLOTS) | given
            excess, room = excess - count, room - count
    return tuple(MoveSlots(*pair, steps[pair]) for pair in sort_pairs(steps, owned))


def sort_pairs(pairs: Iterable[tuple[str, str]], owned: Iterable[str]) -> list[tuple[str, str]]:
    """Sort (source, target) pairs into the order in which `owned` lists the nodes."""
    rank = {name: index for index, name in enumerate(owned)}
    return sorted(pairs, key=lambda pair: (rank[pair[0]], rank[pair[1]]))


Amount = TypeVar("Amount", int, float)


def amounts_to_move(
    owned: Mapping[str, Amount], goal: Mapping[str, Amount], slack: Mapping[str, float]
) -> tuple[dict[str, Amount], dict[str, Amount]]:
    """Return how much each source gives and each target takes, in the order of `owned`. The totals are equal.

    `slack` is each primary's tolerance. A primary outside its tolerance is brought exactly to its goal. The
    other primaries make up the difference, starting with those furthest from their goals, and never
    overshoot. Retiring primaries end up with nothing, and empty primaries always receive something.
    """
    deficit = {name: goal[name] - amount for name, amount in owned.items()}
    flexible = [name for name in owned if owned[name] and goal[name] and abs(deficit[name]) <= slack[name]]
    changes = {**deficit, **dict.fromkeys(flexible, 0)}
    missing = sum(changes.values())  # positive: more sources are needed; negative: more targets
    for name in sorted(flexible, key=lambda name: -abs(deficit[name])):  # stable
        if deficit[name] * missing < 0:
            changes[name] = max(deficit[name], -missing) if missing > 0 else min(deficit[name], -missing)
            missing += changes[name]
    to_send = {name: -amount for name, amount in changes.items() if amount < 0}
    return to_send, {name: amount for name, amount in changes.items() if amount > 0}
