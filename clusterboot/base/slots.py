"""Sets of hash slots (0 to 16383), stored as ranges. They can be parsed, printed, combined and split.

Every operation is linear in the number of ranges, never in the number of slots.
"""

from __future__ import annotations

import re
from binascii import crc_hqx
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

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
            if merged:
                last_low, last_high = merged[-1]
                if low <= last_high + 1:  # they overlap or touch
                    merged[-1] = (last_low, max(high, last_high))
                    continue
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
        for piece in text.split(","):
            part = piece.strip()
            if not part:
                continue
            match = _RANGE.fullmatch(part)
            if match is None:
                raise ValueError(f"{part!r} is not a slot or a range of slots such as 0-5460")
            low = int(match[1])
            high = int(match[2]) if match[2] else low
            if high >= SLOT_COUNT:
                raise ValueError(f"slot {high} does not exist; slots range from 0 to {SLOT_COUNT - 1}")
            if low > high:
                raise ValueError(f"the range {part} is reversed")
            ranges.append((low, high))
        slots = cls.of(ranges)
        listed_count = sum(high - low + 1 for low, high in ranges)
        if len(slots) != listed_count:
            raise ValueError(f"{text!r} lists a slot twice")
        return slots

    def __len__(self) -> int:
        return sum(high - low + 1 for low, high in self.ranges)

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __contains__(self, slot: int) -> bool:
        # Only the last range that starts at or before the slot can contain it.
        # The pair (slot, SLOT_COUNT) sorts after any range that starts at the slot.
        candidate_index = bisect_right(self.ranges, (slot, SLOT_COUNT)) - 1
        if candidate_index < 0:  # every range starts after the slot
            return False
        _, high = self.ranges[candidate_index]
        return slot <= high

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
        first_few = Slots(self.ranges[: _MAX_RANGES_SHOWN - 1])  # the ellipsis takes the last place
        return f"{first_few},… ({len(self)} in {len(self.ranges)} ranges)"

    @property
    def phrase(self) -> str:
        """`summary` with its noun, for use in a sentence: "slot 5", "slots 0-4,7"."""
        noun = "slot" if len(self) == 1 else "slots"
        return f"{noun} {self.summary}"

    def __or__(self, other: Slots) -> Slots:
        return Slots.of((*self.ranges, *other.ranges))

    def __and__(self, other: Slots) -> Slots:
        shared: list[tuple[int, int]] = []
        reached = -1  # the highest slot in the ranges so far
        for low, high in sorted((*self.ranges, *other.ranges)):
            if low <= reached:  # ranges within one set never overlap, so these slots are in both sets
                shared.append((low, min(high, reached)))
            reached = max(reached, high)
        return Slots(tuple(shared))

    def __sub__(self, other: Slots) -> Slots:
        return self & other.complement()

    def complement(self) -> Slots:
        """Return every slot that is not in this set."""
        gaps = []
        gap_start = 0
        for low, high in self.ranges:
            if gap_start < low:
                gaps.append((gap_start, low - 1))
            gap_start = high + 1
        if gap_start < SLOT_COUNT:
            gaps.append((gap_start, SLOT_COUNT - 1))
        return Slots(tuple(gaps))

    def take(self, count: int) -> tuple[Slots, Slots]:
        """Return the lowest `count` slots of this set, and the rest."""
        left_to_take = max(0, count)
        for index, (low, high) in enumerate(self.ranges):
            range_size = high - low + 1
            if left_to_take < range_size:  # the cut is in this range, or just before it
                cut = low + left_to_take  # the first slot of the rest
                taken = self.ranges[:index]
                if left_to_take > 0:
                    taken = (*taken, (low, cut - 1))
                rest = ((cut, high), *self.ranges[index + 1 :])
                return Slots(taken), Slots(rest)
            left_to_take -= range_size
        return self, Slots()


ALL_SLOTS = Slots(((0, SLOT_COUNT - 1),))
NO_SLOTS = Slots()


def union(sets: Iterable[Slots]) -> Slots:
    """Return every slot that is in at least one of `sets`."""
    ranges: list[tuple[int, int]] = []
    for slots in sets:
        ranges += slots.ranges
    return Slots.of(ranges)


def split_by_weight(slots: Slots, weights: Sequence[float]) -> list[Slots]:
    """Split `slots` in order into one part per weight, matching the weights as closely as whole slots allow.

    Each cut is made at the running total of the weights, rounded to a whole slot, so parts of equal weight
    differ by at most one slot. Weights must not be negative, and at least one must be positive.
    """
    size = len(slots)
    running_totals = list(accumulate(weights))
    # Divide by the last running total rather than by sum(weights). Since Python 3.12, sum() may round
    # differently from accumulate().
    cuts = [round(size * total / running_totals[-1]) for total in running_totals]
    parts: list[Slots] = []
    rest = slots
    previous_cut = 0
    for cut in cuts:
        part, rest = rest.take(cut - previous_cut)
        parts.append(part)
        previous_cut = cut
    return parts


def allot_slots(wants: Mapping[str, Slots | float]) -> dict[str, Slots]:
    """Return the slots for each name. `wants` gives each name either explicit slots or a weight.

    The slots that no name lists explicitly are split by weight.
    """
    explicit = {name: want for name, want in wants.items() if isinstance(want, Slots)}
    weights = {name: want for name, want in wants.items() if not isinstance(want, Slots)}
    free = union(explicit.values()).complement()
    shares = split_by_weight(free, list(weights.values()))
    share_by_name = dict(zip(weights.keys(), shares, strict=True))
    return explicit | share_by_name


def slot_of(key: str) -> int:
    """Return the slot of a key whose bytes were decoded with "surrogateescape"."""
    return slot_of_bytes(key.encode(errors="surrogateescape"))


def slots_of(keys: Sequence[bytes]) -> list[int]:
    """Return the slot of each key."""
    # A key without an opening brace has no hash tag, so hash the whole key here. That is twice as quick as
    # calling `slot_of_bytes`.
    brace_byte = ord("{")
    return [slot_of_bytes(key) if brace_byte in key else crc_hqx(key, 0) % SLOT_COUNT for key in keys]


def slot_of_bytes(data: bytes) -> int:
    """Return a key's slot. If there is text between the first { and the next }, only that text is hashed."""
    brace_index = data.find(b"{")
    if brace_index >= 0:
        tag_start = brace_index + 1
        tag_end = data.find(b"}", tag_start)
        if tag_end > tag_start:  # the tag is closed, and not empty
            data = data[tag_start:tag_end]
    return crc_hqx(data, 0) % SLOT_COUNT


def leading_slots(slots: Sequence[int], keys: Mapping[int, float], limit: float) -> Sequence[int]:
    """Return the leading `slots` that hold at most `limit` keys in total. `keys` has each slot's key count.

    The first slot is always included, even if it alone exceeds the limit.
    """
    total = 0.0
    for index, slot in enumerate(slots):
        total += keys.get(slot, 0)
        if index > 0 and total > limit:
            return slots[:index]
    return slots
