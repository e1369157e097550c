"""Sets of hash slots (0 to 16383), stored as ranges. They can be parsed, printed, combined and split.

Every operation is linear in the number of ranges, never in the number of slots.
"""

from __future__ import annotations

import re
from binascii import crc_hqx
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

SLOT_COUNT = 16384
_MAX_RANGES_SHOWN = 3  # the most ranges that a message lists in full
_RANGE = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?", re.ASCII)


@dataclass(frozen=True, slots=True)
class Slots:
    """A set of hash slots, stored as sorted, inclusive ranges that neither overlap nor touch."""

    ranges: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, ranges: Iterable[tuple[int, int]]) -> Slots:
        """Return the set of all slots in `ranges` (inclusive, any order, overlaps allowed)."""
        merged: list[tuple[int, int]] = []
        for low, high in sorted(ranges):
            if merged and low <= merged[-1][1] + 1:
                merged[-1] = (merged[-1][0], max(high, merged[-1][1]))
            else:
                merged.append((low, high))
        return cls(tuple(merged))

    @classmethod
    def from_numbers(cls, numbers: Iterable[int]) -> Slots:
        """Return the set of these slot numbers."""
        return cls.of((number, number) for number in numbers)

    @classmethod
    def parse(cls, text: str) -> Slots:
        """Parse text such as "0-100,200". Empty text gives the empty set.

        Raises ValueError with a message for the user if a part is not a slot range, is reversed or goes past
        16383, or if a slot is listed twice.
        """
        ranges: list[tuple[int, int]] = []
        for part in filter(None, (piece.strip() for piece in text.split(","))):
            match = _RANGE.fullmatch(part)
            if match is None:
                raise ValueError(f"{part!r} is not a slot or a range of slots such as 0-5460")
            low = int(match[1])
            high = int(match[2] or match[1])
            if high >= SLOT_COUNT:
                raise ValueError(f"slot {high} does not exist; slots range from 0 to {SLOT_COUNT - 1}")
            if low > high:
                raise ValueError(f"the range {part} is reversed")
            ranges.append((low, high))
        slots = cls.of(ranges)
        if len(slots) != sum(high - low + 1 for low, high in ranges):
            raise ValueError(f"{text!r} lists a slot twice")
        return slots

    def __len__(self) -> int:
        return sum(high - low + 1 for low, high in self.ranges)

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __contains__(self, slot: int) -> bool:
        index = bisect_right(self.ranges, (slot, SLOT_COUNT))
        return index > 0 and slot <= self.ranges[index - 1][1]

    def __iter__(self) -> Iterator[int]:
        for low, high in self.ranges:
            yield from range(low, high + 1)

    def __str__(self) -> str:
        return ",".join(str(low) if low == high else f"{low}-{high}" for low, high in self.ranges)

    @property
    def summary(self) -> str:
        """The ranges for display. If there are many, only the first few are shown, with the slot count."""
        if len(self.ranges) <= _MAX_RANGES_SHOWN:
            return str(self)
        return f"{Slots(self.ranges[: _MAX_RANGES_SHOWN - 1])},… ({len(self)} in {len(self.ranges)} ranges)"

    @property
    def phrase(self) -> str:
        """`summary` with its noun, for use in a sentence: "slot 5", "slots 0-4,7"."""
        return f"slot{'' if len(self) == 1 else 's'} {self.summary}"

    def __or__(self, other: Slots) -> Slots:
        return Slots.of((*self.ranges, *other.ranges))

    def __and__(self, other: Slots) -> Slots:
        shared: list[tuple[int, int]] = []
        reached = -1
        for low, high in sorted((*self.ranges, *other.ranges)):
            if low <= reached:  # ranges within one set never overlap, so these slots are in both sets
                shared.append((low, min(high, reached)))
            reached = max(reached, high)
        return Slots(tuple(shared))

    def __sub__(self, other: Slots) -> Slots:
        return self & other.complement()

    def complement(self) -> Slots:
        """Return every slot that is not in this set."""
        edges = [-1, *(edge for pair in self.ranges for edge in pair), SLOT_COUNT]
        gaps = ((after + 1, before - 1) for after, before in zip(edges[::2], edges[1::2], strict=True))
        return Slots(tuple((low, high) for low, high in gaps if low <= high))

    def take(self, count: int) -> tuple[Slots, Slots]:
        """Return the lowest `count` slots of this set, and the rest."""
        count = max(0, count)
        for index, (low, high) in enumerate(self.ranges):
            if count <= high - low:  # the cut is in this range, or just before it
                part = ((low, low + count - 1),) if count else ()
                rest = ((low + count, high), *self.ranges[index + 1 :])
                return Slots(self.ranges[:index] + part), Slots(rest)
            count -= high - low + 1
        return self, Slots()


ALL_SLOTS = Slots(((0, SLOT_COUNT - 1),))
NO_SLOTS = Slots()


def union(sets: Iterable[Slots]) -> Slots:
    """Return every slot that is in at least one of `sets`."""
    return Slots.of(pair for slots in sets for pair in slots.ranges)


def split_by_weight(slots: Slots, weights: Sequence[float]) -> list[Slots]:
    """Split `slots` in order into one part per weight, matching the weights as closely as whole slots allow.

    Each cut is made at the running total of the weights, rounded to a whole slot, so parts of equal weight
    differ by at most one slot. Weights must not be negative, and at least one must be positive.
    """
    size = len(slots)
    shares = list(accumulate(weights))
    # Divide by the last running total, because since Python 3.12 sum() may round differently.
    cuts = [round(size * share / shares[-1]) for share in shares]
    parts: list[Slots] = []
    for before, cut in pairwise((0, *cuts)):
        part, slots = slots.take(cut - before)
        parts.append(part)
    return parts


def allot_slots(wants: Mapping[str, Slots | float]) -> dict[str, Slots]:
    """Return the slots for each name: either its explicit slots, or a weighted share of the rest."""
    explicit = {name: want for name, want in wants.items() if isinstance(want, Slots)}
    weights = {name: want for name, want in wants.items() if not isinstance(want, Slots)}
    shares = split_by_weight(union(explicit.values()).complement(), [*weights.values()])
    return explicit | dict(zip(weights, shares, strict=True))


def slot_of(key: str) -> int:
    """Return the slot of a key whose bytes were decoded with "surrogateescape"."""
    return slot_of_bytes(key.encode(errors="surrogateescape"))


def slots_of(keys: Sequence[bytes]) -> list[int]:
    """Return the slot of each key. Keys without a hash tag take a path that is twice as quick."""
    brace = ord("{")
    return [slot_of_bytes(key) if brace in key else crc_hqx(key, 0) % SLOT_COUNT for key in keys]


def slot_of_bytes(data: bytes) -> int:
    """Return a key's slot. If there is text between the first { and the next }, only that text is hashed."""
    start = data.find(b"{")
    if start >= 0 and (end := data.find(b"}", start + 1)) > start + 1:
        data = data[start + 1 : end]
    return crc_hqx(data, 0) % SLOT_COUNT


def leading_slots(slots: Sequence[int], keys: Mapping[int, float], limit: float) -> Sequence[int]:
    """Return the leading `slots` that hold at most `limit` keys in total, but at least one slot."""
    total = 0.0
    for index, slot in enumerate(slots):
        total += keys.get(slot, 0)
        if index and total > limit:
            return slots[:index]
    return slots
