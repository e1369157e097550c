"""Chooses slots to move so that each primary gets its share of keys, memory or load. Pure.

A slot cannot be split, and a single slot may hold more than a whole share. A primary's excess moves in runs
of adjacent slots. This keeps the number of slot ranges low, because clients have to read every range. If that
does not balance the primaries, the big slots are placed first, and other slots move to make room for them. No
slot moves twice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from clusterboot.base.slots import COUNT, Slots
from clusterboot.errors import Problem, refusal
from clusterboot.nodes.views import View, grouped
from clusterboot.plan.shares import amounts, in_order
from clusterboot.plan.steps import Failover, MoveSlots, Step
from clusterboot.topology.model import Balance

# How far a primary may deviate from its share before any slots move, in percent. Measurements vary by a
# percent or two, and load measurements by more.
_BEGIN: Mapping[str, int] = {"keys": 10, "memory": 10, "load": 20}
# Once slots move, the aim is to bring every primary within this many percent of its share.
_END = 5
# Every slot counts for a little, even if it is empty. Over all slots, this adds this fraction to the total.
_EMPTY = 0.01
# The minimum size at which a slot is reported as too big. Any primary has room for a smaller slot.
_WORTH_TELLING: Mapping[str, int] = {"keys": 1000, "memory": 1_000_000, "load": 0}
# A primary's excess load is split into about this many runs of slots. Runs with little data move first.
_RUNS = 16
# A further round may improve the result if slots are as big as shares, or if a primary is retiring.
_MAX_ROUNDS = 5

# How much each remaining primary should hold, relative to the other primaries.
_Weights = Mapping[str, float]


class Contents(NamedTuple):
    """The contents of each nonempty slot: keys, estimated bytes, and µs of CPU time.

    `by` selects the measure to balance.
    """

    by: Balance
    keys: Mapping[int, int]
    memory: Mapping[int, int] = {}
    load: Mapping[int, int] = {}

    @property
    def sizes(self) -> Mapping[int, int]:
        """The measure being balanced, by slot."""
        return self.memory if self.by == "memory" else self.load if self.by == "load" else self.keys

    def of(self, slots: Iterable[int]) -> int:
        """Return the total of the balanced measure in `slots`."""
        return sum(self.sizes.get(slot, 0) for slot in slots)


class Balanced(NamedTuple):
    """How much of the measure `by` each primary holds before and after the moves, by node name."""

    by: Balance
    before: Mapping[str, int]
    after: Mapping[str, int]


def balanced(owned: Mapping[str, Slots], steps: Iterable[Step], contents: Contents) -> Balanced:
    """Return the totals before and after `steps`. A replica that takes over inherits its primary's total."""
    before = {name: contents.of(slots) for name, slots in owned.items()}
    after = Counter(before)
    for step in steps:
        if isinstance(step, Failover):
            after[step.node] = after.pop(step.peer, 0)
        elif isinstance(step, MoveSlots):
            size = contents.of(step.slots)
            after.update({step.peer: size, step.node: -size})
    return Balanced(contents.by, before, after)


def moves_by_contents(
    owned: Mapping[str, Slots], weights: _Weights, contents: Contents
) -> tuple[MoveSlots, ...]:
    """Return the moves that bring each primary as close to its share as whole slots allow.

    `owned` holds every primary's slots, including primaries that are retiring or empty. `weights` holds the
    shares of the primaries that remain.
    """
    owner_of = {slot: name for name, slots in owned.items() for slot in slots}
    before = [owner_of.get(slot, "") for slot in range(COUNT)]
    owners, tolerance = before, _BEGIN[contents.by] / 100
    for _ in range(_MAX_ROUNDS):
        best = _Round(owners, [*owned], weights, contents, big_first=False)
        if best.fullest > 1 + tolerance:
            big_first = _Round(owners, [*owned], weights, contents, big_first=True)
            # Placing big slots first moves more data, so it has to be clearly better.
            if big_first.fullest + tolerance < best.fullest:
                best = big_first
        if best.owner == owners:
            break
        owners = best.owner
    steps = grouped(((before[slot], name), slot) for slot, name in enumerate(owners) if name != before[slot])
    return tuple(MoveSlots(*pair, Slots.from_numbers(steps[pair])) for pair in in_order(steps, owned))


def load_word(view: View) -> str:
    """Return the `cluster-slot-stats-enabled` value that makes a server track load, or "" if it cannot."""
    if view.kind == "valkey":
        return "yes" if view.version >= (8, 0) else ""
    return "cpu" if view.version >= (8, 6) else "yes" if view.version >= (8, 2) else ""


def load_not_counted(view: View) -> Problem:
    """Return the refusal to balance by load when a node does not track it."""
    why = "at least Redis 8.2 or Valkey 8.0"
    if load_word(view):
        why = "permission to run CLUSTER SLOT-STATS and CONFIG SET cluster-slot-stats-enabled"
    message = f"{view.name} does not track load per slot, which requires {why}."
    hint = "set 'balance: memory' in the topology file, which works on all servers"
    return refusal("load-not-counted", message, view.name, hint=hint)


def oversized(weights: Iterable[float], contents: Contents) -> list[int]:
    """Return the slots that are too big for any primary's share, even with the tolerance. Biggest first."""
    sizes, parts = contents.sizes, [*weights]
    most = (1 + _END / 100) * sum(sizes.values()) * max(parts) / sum(parts)
    most = max(most, _WORTH_TELLING[contents.by])
    return sorted((slot for slot, size in sizes.items() if size > most), key=sizes.__getitem__, reverse=True)


class _Round:
    """One round of balancing, in which each primary either gives or receives slots.

    `owner` holds each slot's resulting owner. `fullest` is the fullest primary's total divided by its share.
    """

    def __init__(
        self, owner: list[str], names: list[str], weights: _Weights, contents: Contents, *, big_first: bool
    ) -> None:
        self._weights = weights
        sizes, whole = contents.sizes, sum(contents.sizes.values())
        # Empty slots are also distributed, because clients may fill them later.
        self._sizes = [sizes.get(slot, 0) + whole * _EMPTY / COUNT for slot in range(COUNT)]
        self._share = sum(self._sizes) / sum(weights.values())  # for a weight of 1
        self._data = contents.memory if contents.by == "load" else contents.sizes
        self._runs = _RUNS if contents.by == "load" else 1
        self.owner = [*owner]
        if big_first:
            self._place_big()
        self._have = self._count(names)
        self._goal = self._goals()
        # Retiring primaries must end up with no slots, and every other primary with some.
        forced = {*self.owner} != weights.keys()
        if forced or any(self._off(name) > _BEGIN[contents.by] for name in names):
            unchanged, misplaced = [*self.owner], self._misplaced()
            self._slack = min(self._goal[name] for name in weights) * _END / 400
            self._balance()
            if not forced and misplaced - self._misplaced() < 4 * self._slack:
                self.owner = unchanged  # the gain is within the measurement noise
        have = self._count(names)
        self.fullest = max(have[name] / weight for name, weight in weights.items()) / self._share

    def _count(self, names: Iterable[str]) -> dict[str, float]:
        """Return each primary's current total."""
        have = dict.fromkeys(names, 0.0)
        for name, size in zip(self.owner, self._sizes, strict=True):
            have[name] += size
        return have

    def _goals(self) -> dict[str, float]:
        """Return the total that each primary should end up with.

        A primary that owns a slot bigger than any share keeps only that slot, and is added to `_alone`. The
        other primaries share the rest.
        """
        self._alone: set[str] = set()
        sharing, whole = dict(self._weights), sum(self._sizes)
        goals = dict.fromkeys(self._have, 0.0)
        for size, name in sorted(zip(self._sizes, self.owner, strict=True), reverse=True):
            if len(sharing) == 1 or size <= whole * max(sharing.values()) / sum(sharing.values()):
                break
            if name in sharing:
                goals[name] = size
                self._alone.add(name)
                whole -= size
                del sharing[name]
        total = sum(sharing.values())
        return goals | {name: whole * weight / total for name, weight in sharing.items()}

    def _off(self, name: str) -> float:
        """Return how far a primary is from its share, in percent."""
        low, high = sorted((self._have[name], self._goal[name]))
        return 100 * (high / low - 1) if low else 100 * bool(high)

    def _misplaced(self) -> float:
        return sum(abs(self._have[name] - goal) for name, goal in self._goal.items())

    def _place_big(self) -> None:
        """Assign the big slots, biggest first. A slot is big if it exceeds the smallest share's tolerance."""
        least = self._share * min(self._weights.values()) * _END / 100
        most = {name: self._share * weight * (1 + _END / 100) for name, weight in self._weights.items()}
        placed = dict.fromkeys(self._weights, 0.0)
        for size, slot in sorted(zip(self._sizes, range(COUNT), strict=True), reverse=True):
            if size < least:
                break
            name = self.owner[slot]
            if name not in most or placed[name] + size > most[name]:
                name = min(self._weights, key=lambda name: (placed[name] + size) / self._weights[name])
            placed[name] += size
            self.owner[slot] = name

    def _balance(self) -> None:
        near = {name: 0 if name in self._alone else goal * _END / 100 for name, goal in self._goal.items()}
        gives, takes = amounts(self._have, self._goal, near)
        for name in sorted(gives, key=gives.__getitem__, reverse=True):
            left = self._give(name, gives[name], takes)
            if name not in self._weights:
                self._clear(left)

    def _move(self, slots: Iterable[int], taker: str) -> None:
        for slot in slots:
            self._have[self.owner[slot]] -= self._sizes[slot]
            self._have[taker] += self._sizes[slot]
            self.owner[slot] = taker

    def _give(self, giver: str, amount: float, takes: dict[str, float]) -> list[int]:
        """Move `amount` off a primary, as far as its slots fit elsewhere. Return the slots that it keeps."""
        left = [slot for slot, name in enumerate(self.owner) if name == giver]
        end, piece = self._have[giver] - amount, amount / self._runs
        enough = 0 if giver in self._alone else self._slack
        while takes:
            taker = max(takes, key=takes.__getitem__)
            room = min(self._have[giver] - end, takes[taker])
            if room <= enough:
                break
            near = min(self._slack, room / 4)
            run = self._best_run(left, min(piece, room) - near, room + near, taker)
            if not run:
                break
            self._move(run, taker)
            takes[taker] -= sum(self._sizes[slot] for slot in run)
            left = [slot for slot in left if self.owner[slot] == giver]
        return left

    def _best_run(self, left: Sequence[int], least: float, most: float, taker: str) -> Sequence[int]:
        """Return a run of adjacent slots from `left` whose total is between `least` and `most`.

        Prefer the run with the least data for its size, then the run that creates the fewest new ranges. If
        no run qualifies, return the biggest run below `most`.
        """
        sums = [0.0, *accumulate(self._sizes[slot] for slot in left)]
        data = [0, *accumulate(self._data.get(slot, 0) for slot in left)]
        best: tuple[float, ...] | None = None
        best_slots, end = slice(0), 0
        for start in range(len(left)):
            while end < len(left) and sums[end] - sums[start] < least:
                end += 1
            last = end if sums[end] - sums[start] <= most else end - 1
            if last <= start:
                continue
            size = sums[last] - sums[start]
            cost = (0, (data[last] - data[start]) / size) if size >= least else (1, -size)
            if best is not None and cost > best[:2]:
                continue
            rank = (*cost, self._new_ranges(left[start], left[last - 1], taker))
            if best is None or rank < best:
                best, best_slots = rank, slice(start, last)
        return left[best_slots]

    def _new_ranges(self, low: int, high: int, taker: str) -> int:
        beside = [self.owner[slot] for slot in (low - 1, high + 1) if 0 <= slot < COUNT]
        return beside.count(self.owner[low]) - beside.count(taker)

    def _clear(self, left: Iterable[int]) -> None:
        """Move a retiring primary's last slots. Small slots go to the owner of the preceding slot."""
        for slot in left:
            size, taker = self._sizes[slot], self.owner[slot - 1]
            if taker not in self._weights or size > self._slack:
                taker = min(self._weights, key=lambda name: (self._have[name] + size) / self._weights[name])
            self._move([slot], taker)
