"""Computes the fewest moves that make the slot distribution match the topology. Pure.

A primary should own either exactly the slots that the topology assigns to it, or a share of the remaining
slots according to its weight. A retiring primary should own none. A primary within 2% of its share is left
alone, unless other primaries cannot reach their shares without it.

Sources (givers) and targets (takers) are matched in order, as in the northwest corner rule for transportation
problems. A source gives up its highest slots first, in the order of its targets. This makes plans resumable.
Whichever moves have already run, a new plan sends the remaining slots to the same targets, and no slot moves
twice. The targets can differ only where the 2% tolerance leaves a choice.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeVar

from clusterboot.base.slots import ALL, COUNT, NONE, Slots, divide, union
from clusterboot.plan.steps import MoveSlots
from clusterboot.topology import Node

TOLERANCE = 2
"""How far a primary's slot count may deviate from its share, in percent."""

Wanted = Mapping[str, Slots | float]
"""For each remaining primary, by name in topology order: either its exact slots or its weight."""


def wants_of(primaries: Iterable[Node]) -> dict[str, Slots | float]:
    """Return the slots or the weight that the topology assigns to each of `primaries`."""
    return {node.name: node.weight if node.slots is None else node.slots for node in primaries}


def shares(wants: Wanted) -> dict[str, int]:
    """Return how many slots each primary should own, in the order of `wants`.

    Slots that the topology does not assign explicitly are distributed by weight, as on fresh nodes. Raises
    ValueError if there are such slots and no primary has a weight.
    """
    slots = divide(wants)
    if left := union(slots.values()).complement():
        raise ValueError(f"no primary can be given {len(left)} of the slots")
    return {name: len(slots[name]) for name in wants}


def moves(owned: Mapping[str, Slots], wants: Wanted, tolerance: int = TOLERANCE) -> tuple[MoveSlots, ...]:
    """Return the moves that produce the wanted distribution, with at most one step per pair of primaries.

    `owned` holds every primary's slots in topology order, including primaries that are retiring or empty. The
    steps follow that order, by source and then by target. `tolerance` is in percent. Unless it is 0, a
    primary may always be off by one slot, because rounding causes that much even on fresh nodes.

    Raises ValueError if a slot does not have exactly one owner, if a primary in `wants` is missing from
    `owned`, or if `shares` raises it.
    """
    if union(owned.values()) != ALL or sum(map(len, owned.values())) != COUNT:
        raise ValueError("every slot must have one owner")
    if unknown := wants.keys() - owned.keys():
        raise ValueError(f"the slots of {sorted(unknown)} are unknown")
    # Explicitly assigned slots go to their primary. All other slots are pooled and distributed by weight.
    homes = {name: want for name, want in wants.items() if isinstance(want, Slots)}
    explicit = union(homes.values())
    steps: dict[tuple[str, str], Slots] = {}
    pool: dict[str, Slots] = {}
    for name, slots in owned.items():
        pool[name] = slots - explicit
        if astray := (slots & explicit) - homes.get(name, NONE):
            steps |= {(name, home): part for home, want in homes.items() if (part := astray & want)}
    goal = dict.fromkeys(owned, 0) | {n: 0 if n in homes else share for n, share in shares(wants).items()}
    near = {name: max(1, share * tolerance // 100) if tolerance else 0 for name, share in goal.items()}
    gives, takes = amounts({name: len(slots) for name, slots in pool.items()}, goal, near)
    takers = iter(takes.items())
    taker, room = "", 0
    for giver, number in gives.items():
        while number:
            if not room:
                taker, room = next(takers)
            some = min(number, room)
            pool[giver], given = pool[giver].take(len(pool[giver]) - some)
            steps[giver, taker] = steps.get((giver, taker), NONE) | given
            number, room = number - some, room - some
    return tuple(MoveSlots(*pair, steps[pair]) for pair in in_order(steps, owned))


def in_order(pairs: Iterable[tuple[str, str]], owned: Iterable[str]) -> list[tuple[str, str]]:
    """Sort (source, target) pairs into the order in which `owned` lists the nodes."""
    rank = {name: index for index, name in enumerate(owned)}
    return sorted(pairs, key=lambda pair: (rank[pair[0]], rank[pair[1]]))


Amount = TypeVar("Amount", int, float)


def amounts(
    have: Mapping[str, Amount], goal: Mapping[str, Amount], near: Mapping[str, float]
) -> tuple[dict[str, Amount], dict[str, Amount]]:
    """Return how much each source gives and each target takes, in the order of `have`. The totals are equal.

    `near` is each primary's tolerance. A primary outside its tolerance is brought exactly to its goal. The
    other primaries make up the difference, starting with those furthest from their goals, and never
    overshoot. Retiring primaries end up with nothing, and empty primaries always receive something.
    """
    lack = {name: goal[name] - amount for name, amount in have.items()}
    flexible = [name for name in have if have[name] and goal[name] and abs(lack[name]) <= near[name]]
    changes = {**lack, **dict.fromkeys(flexible, 0)}
    missing = sum(changes.values())  # positive: more sources are needed; negative: more targets
    for name in sorted(flexible, key=lambda name: -abs(lack[name])):  # stable
        if lack[name] * missing < 0:
            changes[name] = max(lack[name], -missing) if missing > 0 else min(lack[name], -missing)
            missing += changes[name]
    gives = {name: -amount for name, amount in changes.items() if amount < 0}
    return gives, {name: amount for name, amount in changes.items() if amount > 0}
