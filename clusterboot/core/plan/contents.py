"""Chooses slots to move so that each primary gets its share of keys, memory or load. Pure.

A slot's "size" is its amount of the measure being balanced: keys, memory or load. A slot cannot be split, and
a single slot may hold more than a whole share.

A primary's excess moves in runs of adjacent slots. This keeps the number of slot ranges low, which matters
because clients have to read every range. If moving runs does not balance the primaries, the big slots are
placed first, and other slots move to make room for them. No slot moves twice.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from clusterboot.base.slots import SLOT_COUNT, Slots
from clusterboot.core.nodes.views import View
from clusterboot.core.plan.shares import amounts_to_move, sort_pairs
from clusterboot.core.plan.steps import Failover, MoveSlots, Step
from clusterboot.errors import Problem, refusal
from clusterboot.topology.model import Balance

# How far a primary may deviate from its share before any slots move, in percent. Measurements vary by a
# percent or two, and load measurements vary more.
_TRIGGER_PERCENT: Mapping[str, int] = {"keys": 10, "memory": 10, "load": 20}
# Once slots move, the aim is to bring every primary within this many percent of its share.
_AIM_PERCENT = 5
# Every slot gets a small base size, even if it is empty. The base sizes add up to this fraction of the total.
_BASE_FRACTION = 0.01
# A slot of up to this size is never reported as too big, because any primary has room for it.
_MIN_OVERSIZED: Mapping[str, int] = {"keys": 1000, "memory": 1_000_000, "load": 0}
# When balancing by load, a primary's excess is split into about this many runs of slots. Runs with little
# data move first.
_RUNS_PER_SOURCE = 16
# Max rounds of balancing. A further round may improve the result if slots are as big as shares, or if a
# primary is retiring.
_MAX_ROUNDS = 5

# How much each remaining primary should hold, relative to the other primaries.
_Weights = Mapping[str, float]


class SlotUsage(NamedTuple):
    """What each nonempty slot holds and uses.

    `keys` has the number of keys, `memory` has the estimated bytes, and `load` has the CPU time in µs. `by`
    names the measure to balance.
    """

    by: Balance
    keys: Mapping[int, int]
    memory: Mapping[int, int] = {}
    load: Mapping[int, int] = {}

    @property
    def sizes(self) -> Mapping[int, int]:
        """The measure being balanced, by slot."""
        if self.by == "memory":
            return self.memory
        if self.by == "load":
            return self.load
        return self.keys

    def total(self, slots: Iterable[int]) -> int:
        """Return the total of the balanced measure in `slots`."""
        sizes = self.sizes
        return sum(sizes.get(slot, 0) for slot in slots)


class BalanceTotals(NamedTuple):
    """How much of the measure `by` each primary holds before and after the moves, by node name."""

    by: Balance
    before: Mapping[str, int]
    after: Mapping[str, int]


def balance_totals(owned: Mapping[str, Slots], steps: Iterable[Step], contents: SlotUsage) -> BalanceTotals:
    """Return the totals before and after `steps`. A replica that takes over inherits its primary's total."""
    before = {name: contents.total(slots) for name, slots in owned.items()}
    after = Counter(before)
    for step in steps:
        if isinstance(step, Failover):
            after[step.node] = after.pop(step.peer, 0)
        elif isinstance(step, MoveSlots):
            size = contents.total(step.slots)
            after[step.peer] += size
            after[step.node] -= size
    return BalanceTotals(contents.by, before, after)


def moves_by_contents(
    owned: Mapping[str, Slots], weights: _Weights, contents: SlotUsage
) -> tuple[MoveSlots, ...]:
    """Return the moves that bring each primary as close to its share as whole slots allow.

    `owned` holds every primary's slots, including primaries that are retiring or empty. `weights` holds the
    weights of the primaries that remain.
    """
    owners_before = [""] * SLOT_COUNT  # by slot
    for name, slots in owned.items():
        for slot in slots:
            owners_before[slot] = name
    names = list(owned)
    tolerance = _TRIGGER_PERCENT[contents.by] / 100  # as a fraction of a share, like `max_fill`
    owners = owners_before
    for _ in range(_MAX_ROUNDS):
        best = _Round(owners, names, weights, contents, big_first=False)
        if best.max_fill > 1 + tolerance:
            alternative = _Round(owners, names, weights, contents, big_first=True)
            # Placing big slots first moves more data, so it has to be clearly better.
            if alternative.max_fill + tolerance < best.max_fill:
                best = alternative
        if best.owners == owners:
            break
        owners = best.owners
    moved: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for slot, target in enumerate(owners):
        source = owners_before[slot]
        if source != target:
            moved[source, target].append(slot)
    return tuple(
        MoveSlots(source, target, Slots.from_numbers(moved[source, target]))
        for source, target in sort_pairs(moved, owned)
    )


def stats_on_value(view: View) -> str:
    """Return the `cluster-slot-stats-enabled` value that makes a server track load, or "" if it cannot."""
    if view.kind == "valkey":
        return "yes" if view.version >= (8, 0) else ""
    if view.version >= (8, 6):
        return "cpu"
    if view.version >= (8, 2):
        return "yes"
    return ""


def no_stats_refusal(view: View) -> Problem:
    """Return the refusal to balance by load when a node does not track it."""
    can_track_load = bool(stats_on_value(view))
    if can_track_load:
        needed = "permission to run CLUSTER SLOT-STATS and CONFIG SET cluster-slot-stats-enabled"
    else:
        needed = "at least Redis 8.2 or Valkey 8.0"
    message = f"{view.name} does not track load per slot, which requires {needed}."
    hint = "set 'balance: memory' in the topology file, which works on all servers"
    return refusal("load-not-counted", message, view.name, hint=hint)


def oversized_slots(weights: Iterable[float], contents: SlotUsage) -> list[int]:
    """Return the slots that exceed even the largest share by more than `_AIM_PERCENT`, biggest first."""
    sizes = contents.sizes
    all_weights = list(weights)
    total_with_tolerance = (1 + _AIM_PERCENT / 100) * sum(sizes.values())
    limit = total_with_tolerance * max(all_weights) / sum(all_weights)
    limit = max(limit, _MIN_OVERSIZED[contents.by])
    oversized = [slot for slot, size in sizes.items() if size > limit]
    return sorted(oversized, key=lambda slot: sizes[slot], reverse=True)


class _Round:
    """One round of balancing, in which each primary either gives or receives slots.

    The constructor runs the round and leaves the result in two attributes. `owners` has each slot's new
    owner. `max_fill` is the fullest primary's total divided by its share.
    """

    def __init__(
        self, owners: list[str], names: list[str], weights: _Weights, contents: SlotUsage, *, big_first: bool
    ) -> None:
        self._weights = weights
        sizes = contents.sizes
        # Pad every slot's size, so that empty slots are distributed too. Clients may fill them later.
        base_size = sum(sizes.values()) * _BASE_FRACTION / SLOT_COUNT
        self._padded_sizes = [sizes.get(slot, 0) + base_size for slot in range(SLOT_COUNT)]
        self._unit_share = sum(self._padded_sizes) / sum(weights.values())  # the share for a weight of 1
        # How much data a slot's move would copy. This differs from the slot's size when balancing by load.
        self._data_by_slot = contents.memory if contents.by == "load" else contents.sizes
        self._runs_per_source = _RUNS_PER_SOURCE if contents.by == "load" else 1
        self.owners = list(owners)
        if big_first:
            self._place_big_slots()
        self._totals = self._current_totals(names)
        self._goals = self._goal_totals()
        # Moves are forced if a retiring primary still has slots, or if a remaining primary has none.
        primaries_with_slots = set(self.owners)
        forced = primaries_with_slots != weights.keys()
        trigger = _TRIGGER_PERCENT[contents.by]
        if forced or any(self._percent_off(name) > trigger for name in names):
            unchanged = list(self.owners)
            imbalance_before = self._imbalance()
            smallest_goal = min(self._goals[name] for name in weights)
            tolerance = smallest_goal * _AIM_PERCENT / 100  # in the same unit as the slot sizes
            self._max_run_error = tolerance / 4  # how far a run of slots may be from the wanted size
            self._balance()
            gain = imbalance_before - self._imbalance()
            if not forced and gain < tolerance:
                self.owners = unchanged  # the gain is within the measurement noise
        totals = self._current_totals(names)
        highest_per_weight = max(totals[name] / weight for name, weight in weights.items())
        self.max_fill = highest_per_weight / self._unit_share

    def _current_totals(self, names: Iterable[str]) -> dict[str, float]:
        totals = dict.fromkeys(names, 0.0)
        for name, size in zip(self.owners, self._padded_sizes, strict=True):
            totals[name] += size
        return totals

    def _goal_totals(self) -> dict[str, float]:
        """Return the total that each primary should end up with.

        If a primary owns a slot that is bigger than any share, the primary keeps only that slot. Such a
        primary is added to `_dedicated`. The other primaries share the rest.
        """
        self._dedicated: set[str] = set()
        sharing = dict(self._weights)
        total = sum(self._padded_sizes)
        goals = dict.fromkeys(self._totals, 0.0)
        biggest_first = sorted(zip(self._padded_sizes, self.owners, strict=True), reverse=True)
        for size, name in biggest_first:
            biggest_share = total * max(sharing.values()) / sum(sharing.values())
            if len(sharing) == 1 or size <= biggest_share:
                break
            if name in sharing:
                goals[name] = size
                self._dedicated.add(name)
                total -= size
                del sharing[name]
        weight_sum = sum(sharing.values())
        for name, weight in sharing.items():
            goals[name] = total * weight / weight_sum
        return goals

    def _percent_off(self, name: str) -> float:
        """Return how far a primary's total is from its goal, in percent of the smaller of the two."""
        smaller, larger = sorted((self._totals[name], self._goals[name]))
        if smaller == 0:
            return 0 if larger == 0 else 100
        return 100 * (larger / smaller - 1)

    def _imbalance(self) -> float:
        return sum(abs(self._totals[name] - goal) for name, goal in self._goals.items())

    def _place_big_slots(self) -> None:
        """Assign the big slots, biggest first.

        A slot is big if its size is at least `_AIM_PERCENT` percent of the smallest share.
        """
        weights = self._weights
        headroom = 1 + _AIM_PERCENT / 100
        min_size = self._unit_share * min(weights.values()) * _AIM_PERCENT / 100
        placed = dict.fromkeys(weights, 0.0)
        biggest_first = sorted(zip(self._padded_sizes, range(SLOT_COUNT), strict=True), reverse=True)
        for size, slot in biggest_first:
            if size < min_size:
                break
            owner = self.owners[slot]
            may_stay = False  # a retiring primary keeps no slot
            if owner in weights:
                share = self._unit_share * weights[owner]
                may_stay = placed[owner] + size <= share * headroom
            new_owner = owner if may_stay else self._emptiest(placed, size)
            placed[new_owner] += size
            self.owners[slot] = new_owner

    def _emptiest(self, totals: Mapping[str, float], size: float) -> str:
        """Return the primary that would be the least full for its weight after receiving `size`."""
        return min(self._weights, key=lambda name: (totals[name] + size) / self._weights[name])

    def _balance(self) -> None:
        slack_by_name = {name: goal * _AIM_PERCENT / 100 for name, goal in self._goals.items()}
        for name in self._dedicated:
            slack_by_name[name] = 0
        to_send, to_receive = amounts_to_move(self._totals, self._goals, slack_by_name)
        for name in sorted(to_send, key=lambda name: to_send[name], reverse=True):
            unmoved = self._move_off(name, to_send[name], to_receive)
            is_retiring = name not in self._weights
            if is_retiring:
                self._drain(unmoved)

    def _move(self, slots: Iterable[int], target: str) -> None:
        for slot in slots:
            self._totals[self.owners[slot]] -= self._padded_sizes[slot]
            self._totals[target] += self._padded_sizes[slot]
            self.owners[slot] = target

    def _move_off(self, source: str, amount: float, to_receive: dict[str, float]) -> list[int]:
        """Move `amount` off a primary, as far as its slots fit elsewhere. Return the slots that it keeps.

        What a target receives is subtracted from its entry in `to_receive`.
        """
        remaining = [slot for slot, name in enumerate(self.owners) if name == source]
        final_total = self._totals[source] - amount
        run_size = amount / self._runs_per_source
        negligible = 0 if source in self._dedicated else self._max_run_error
        while to_receive:
            # Serve the empty primaries first, because the source may run out of slots that are small enough.
            empty_targets = [name for name in to_receive if self._totals[name] == 0]
            candidates = empty_targets or list(to_receive)
            target = max(candidates, key=lambda name: to_receive[name])
            left_to_send = self._totals[source] - final_total
            room = min(left_to_send, to_receive[target])
            if room <= negligible:
                break
            margin = min(self._max_run_error, room / 4)
            least = min(run_size, room) - margin
            most = room + margin
            run = self._best_run(remaining, least, most, target)
            if not run:
                break
            self._move(run, target)
            to_receive[target] -= sum(self._padded_sizes[slot] for slot in run)
            remaining = [slot for slot in remaining if self.owners[slot] == source]
        return remaining

    def _best_run(self, remaining: Sequence[int], least: float, most: float, target: str) -> Sequence[int]:
        """Return a run of adjacent slots from `remaining` whose total is between `least` and `most`.

        Prefer the run with the least data for its size, then the run that creates the fewest new ranges. If
        no run qualifies, return the biggest run below `most`.
        """
        # Running totals: the size of remaining[start:stop] is size_sums[stop] - size_sums[start].
        size_sums = [0.0, *accumulate(self._padded_sizes[slot] for slot in remaining)]
        data_sums = [0, *accumulate(self._data_by_slot.get(slot, 0) for slot in remaining)]
        best_cost: tuple[bool, float] | None = None
        best_added_ranges = 0
        best_slice = slice(0, 0)
        shortest_stop = 0  # remaining[start:shortest_stop] is the shortest run that reaches `least`, if any
        for start in range(len(remaining)):
            while shortest_stop < len(remaining) and size_sums[shortest_stop] - size_sums[start] < least:
                shortest_stop += 1
            stop = shortest_stop
            if size_sums[shortest_stop] - size_sums[start] > most:
                stop -= 1  # the last slot makes the run too big
            if stop <= start:
                continue
            size = size_sums[stop] - size_sums[start]
            is_too_small = size < least
            if is_too_small:
                penalty = -size
            else:
                penalty = (data_sums[stop] - data_sums[start]) / size
            cost = (is_too_small, penalty)  # a run that is too small costs more than any that qualifies
            if best_cost is not None and cost > best_cost:
                continue
            added_ranges = self._ranges_added(remaining[start], remaining[stop - 1], target)
            is_cheaper = best_cost is None or cost < best_cost
            if is_cheaper or added_ranges < best_added_ranges:  # if it is not cheaper, it costs the same
                best_cost = cost
                best_added_ranges = added_ranges
                best_slice = slice(start, stop)
        return remaining[best_slice]

    def _ranges_added(self, low: int, high: int, target: str) -> int:
        """Return how many ranges are added if the slots from `low` to `high` move to `target`.

        An end of the run adds a range if the source keeps the slot next to it. An end removes a range if the
        target already owns the slot next to it.
        """
        neighbors = [self.owners[slot] for slot in (low - 1, high + 1) if 0 <= slot < SLOT_COUNT]
        source = self.owners[low]
        ends_cut = neighbors.count(source)
        ends_joined = neighbors.count(target)
        return ends_cut - ends_joined

    def _drain(self, slots: Iterable[int]) -> None:
        """Move a retiring primary's last slots.

        A small slot goes to the owner of the preceding slot, unless that owner is retiring too. Every other
        slot goes to the emptiest primary.
        """
        for slot in slots:
            size = self._padded_sizes[slot]
            target = self.owners[slot - 1]  # for slot 0, this wraps around to the owner of the last slot
            if target not in self._weights or size > self._max_run_error:
                target = self._emptiest(self._totals, size)
            self._move([slot], target)
