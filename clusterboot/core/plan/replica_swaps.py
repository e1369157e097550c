"""Improves a layout by moving replicas between two shards at a time. Pure.

If one shard has two more nodes in a zone or on a host than another shard, some swap between the two lowers
their `Cost`. So in the end, no two shards differ by more than one, which is the best that the nodes allow.
Only fixed replicas and mixed versions can stand in the way. A better layout may then be missed, if it takes
three shards to reach it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from clusterboot.core.nodes.versions import RdbFormats, rdb_readable
from clusterboot.core.plan.distance import Cost, Domain, Shard, domains_of
from clusterboot.topology import Node

_NO_CHANGE = Cost()


class _Swap(NamedTuple):
    """`shard` gives the replica `given` to `other`, and gets `taken` for it. One of the two may be None."""

    shard: Shard
    other: Shard
    given: Node | None
    taken: Node | None

    def fits(self, formats: RdbFormats) -> bool:
        """Whether the replicas can replicate their new primaries."""
        for replica, shard in ((self.given, self.other), (self.taken, self.shard)):
            if replica and not rdb_readable(formats.get(shard.primary.name), formats.get(replica.name)):
                return False
        return True

    def added_cost(self) -> Cost:
        """Return how the cost of the two shards changes."""
        shard, other, given, taken = self
        before = shard.cost(given, in_place_of=given).plus(other.cost(taken, in_place_of=taken))
        after = shard.cost(taken, in_place_of=given).plus(other.cost(given, in_place_of=taken))
        return after.minus(before)

    def make(self) -> None:
        """Change the two shards."""
        if self.given:
            self.shard.remove(self.given)
            self.other.add(self.given)
        if self.taken:
            self.other.remove(self.taken)
            self.shard.add(self.taken)


def even_out(shards: Collection[Shard], formats: RdbFormats) -> None:
    """Move replicas from the fullest shards to shards with at least two fewer."""
    while move := _evening_move(shards, formats):
        move.make()


def _evening_move(shards: Collection[Shard], formats: RdbFormats) -> _Swap | None:
    """Return the best move from one of the fullest shards to the emptiest shard that can take a replica."""
    highest_count = max((shard.replica_count for shard in shards if shard.movable), default=0)
    fullest = [shard for shard in shards if shard.replica_count == highest_count]
    too_small = [shard for shard in shards if shard.replica_count + 2 <= highest_count]
    for other in sorted(too_small, key=lambda shard: shard.replica_count):
        moves = [_Swap(shard, other, given, None) for shard in fullest for given in shard.movable]
        fitting = [move for move in moves if move.fits(formats)]
        if fitting:
            return min(fitting, key=_Swap.added_cost)
    return None


def swap_for_distance(shards: Collection[Shard], formats: RdbFormats) -> None:
    """Swap replicas until no swap lowers the cost. The numbers of replicas stay as even as they are."""
    may_improve = True
    while may_improve:
        may_improve = False  # unless this pass makes a swap
        for shard in shards:
            swap = _best_swap(shard, shards, formats)
            if swap:
                swap.make()
                may_improve = True


def _best_swap(shard: Shard, shards: Collection[Shard], formats: RdbFormats) -> _Swap | None:
    """Return a swap that lowers the cost.

    Full syncs are expensive, so this is the best swap, unless an earlier one needs no further sync.
    """
    best = None
    lowest_cost = _NO_CHANGE
    for swap in _promising_swaps(shard, shards):
        added_cost = swap.added_cost()
        if added_cost < lowest_cost and swap.fits(formats):
            if added_cost.syncs <= 0:
                return swap
            best = swap
            lowest_cost = added_cost
    return best


def _promising_swaps(shard: Shard, shards: Collection[Shard]) -> Iterator[_Swap]:
    """Yield the swaps that may relieve a domain in which `shard` has several nodes.

    Trying all swaps would take minutes for 2,000 nodes.
    """
    for domain, count in shard.counts.items():
        if count < 2:
            continue
        # A surplus of one is only passed on to the other shard. That can help only in the primary's domain.
        least_surplus = 1 if domain in domains_of(shard.primary) else 2
        for other in shards:
            if count - other.counts.get(domain, 0) >= least_surplus:
                yield from _swaps_out_of(domain, shard, other)


def _swaps_out_of(domain: Domain, shard: Shard, other: Shard) -> Iterator[_Swap]:
    """Yield the swaps in which `shard` gives up a replica in `domain`, or gets one from outside it."""
    inside = [replica for replica in shard.movable if domain in domains_of(replica)]
    outside = [replica for replica in other.movable if domain not in domains_of(replica)]
    for given in inside:
        for taken in outside:
            yield _Swap(shard, other, given, taken)
    # A shard with one more replica than the other can pass that replica on.
    if shard.replica_count == other.replica_count + 1:
        for given in inside:
            yield _Swap(shard, other, given, None)
    if other.replica_count == shard.replica_count + 1:
        for taken in outside:
            yield _Swap(shard, other, None, taken)
