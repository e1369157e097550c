"""Spreads primaries and replicas across zones, then across hosts. Pure.

Ties go to the node that comes first in the topology. With mixed versions, a replica is assigned only to a
primary that it can replicate, as long as an even spread allows that.

A node's "format" is the version of the data format that it writes (`nodes/versions`). "Distance" is the
opposite of `closeness`: two nodes are most distant if they share neither a zone nor a host.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import chain, combinations

from clusterboot.core.nodes.versions import RdbFormat, RdbFormats, rdb_readable
from clusterboot.topology import Node

# A replica and its primary. None in place of the replica is a vacancy: the primary has room for one more.
_Pair = tuple[Node | None, Node]


def pick_evenly(candidates: Sequence[Node], taken: Iterable[Node], count: int) -> list[Node]:
    """Pick `count` candidates, spread evenly across zones and then across hosts.

    Each pick comes from the zone with the fewest picks so far. Within that zone, it comes from the host with
    the fewest picks. The nodes in `taken` count as earlier picks.
    """
    taken = list(taken)
    order = {node.name: index for index, node in enumerate(candidates)}

    def interleave(nodes: Sequence[Node], domain: Callable[[Node], object]) -> list[Node]:
        """Sort `nodes` by how many earlier nodes share their `domain`. Ties go by topology order."""
        preceding = Counter(domain(node) for node in taken)
        rank: dict[str, tuple[int, int]] = {}
        for node in nodes:
            rank[node.name] = preceding[domain(node)], order[node.name]
            preceding[domain(node)] += 1
        return sorted(nodes, key=lambda node: rank[node.name])

    by_host = interleave(candidates, lambda node: (node.zone, node.host))
    return interleave(by_host, lambda node: node.zone)[:count]


def closeness(primary: Node, replica: Node | None) -> int:
    """Return how close a replica is to its primary: 2 for the same zone, plus 1 for the same host."""
    if replica is None:
        return 0
    same_zone = primary.zone is not None and primary.zone == replica.zone
    points = 2 if same_zone else 0
    if primary.host == replica.host:
        points += 1
    return points


def fill_level(counts: Iterable[int], more: int) -> tuple[int, int]:
    """Distribute `more` items over `counts`, always adding to the lowest count.

    Returns two numbers: the height that the low counts reach, and how many counts end up at that height plus
    one. Counts that start above that height do not change. There must be at least one count.
    """
    sorted_counts = sorted(counts)
    total = more + sum(sorted_counts)
    while True:
        height, extra = divmod(total, len(sorted_counts))
        highest = sorted_counts[-1]
        if height >= highest:
            return height, extra
        # The other counts will not reach the highest one, so leave it out.
        sorted_counts.pop()
        total -= highest


def assign_replicas(
    replicas: Sequence[Node],
    primaries: Sequence[Node],
    existing: Mapping[str, int],
    preferred: Mapping[str, str],
    formats: RdbFormats | None = None,
) -> dict[str, str]:
    """Assign a primary to every replica, aiming first for even counts and then for the greatest distance.

    The replicas are dealt out like cards, and then swapped in pairs. The result is optimal on fresh nodes,
    and nearly optimal with existing replicas (tests/core/plan/test_placement.py tries all combinations).

    `existing` has each primary's current number of replicas. Only these replicas can make the result uneven.
    `preferred` maps a replica to the primary that it should get, provided that the counts stay just as even.
    `formats` is given for mixed versions. It is ignored if some replica would be left without a compatible
    primary.
    """
    if not replicas:
        return {}
    counts = Counter({node.name: existing.get(node.name, 0) for node in primaries})
    height, extra_places = fill_level(counts.values(), len(replicas))
    names = [node.name for node in replicas]
    fit = VersionFit(formats or {}, counts=counts, replicas=names, height=height)
    if not fit.possible:  # ignore the versions
        fit = VersionFit(formats={}, counts=counts, replicas=[], height=height)
    # First, give replicas their preferred primaries. Only `extra_places` primaries may grow past `height`.
    kept: dict[str, str] = {}
    for node in replicas:
        primary = preferred.get(node.name)
        if primary is None or primary not in counts:
            continue
        limit = height + 1 if extra_places > 0 else height
        if counts[primary] >= limit:
            continue
        was_assigned = fit.try_assign(primary, node.name, counts[primary])
        if was_assigned:
            if counts[primary] == height:
                extra_places -= 1
            counts[primary] += 1
            kept[node.name] = primary
    unassigned = [node for node in replicas if node.name not in kept]
    pairs = _assign_round_robin(unassigned, primaries, counts, fit)
    return kept | _swap_for_distance(pairs, primaries, counts, fit)


def improved_pairs(
    pairs: Sequence[tuple[Node, Node]],
    primaries: Sequence[Node],
    fixed: Counter[str],
    formats: RdbFormats,
    unsynced: Collection[str] = (),
) -> dict[str, str]:
    """Return the best primary for each replica in `pairs`. Even counts matter most, and distance is second.

    Replicas stay where they are unless a move helps. `fixed` has, for each primary, the number of its
    replicas that are not in `pairs`. The `unsynced` replicas need a full sync with any primary.
    """
    counts = Counter({node.name: fixed.get(node.name, 0) for node in primaries})
    counts.update(primary.name for _, primary in pairs)
    fit = VersionFit(formats, counts=counts, replicas=[], height=0)  # only its `can_replicate` is used
    improved = _even_out(pairs, primaries, counts, fit)
    # Try swaps first among the replicas that must move anyway. Otherwise, after an interrupted run, the next
    # plan could undo that run's changes.
    before = {replica.name: primary.name for replica, primary in pairs if replica.name not in unsynced}

    def is_unchanged(pair: _Pair) -> bool:
        replica, primary = pair
        return replica is not None and before.get(replica.name) == primary.name

    improved.sort(key=is_unchanged)  # the changed pairs come first
    return _swap_for_distance(improved, primaries, counts, fit)


def _even_out(
    pairs: Iterable[_Pair], primaries: Sequence[Node], counts: Counter[str], fit: VersionFit
) -> list[_Pair]:
    """Move replicas from the fullest primaries to primaries with at least two fewer. Updates `counts`."""
    improved = list(pairs)
    while improved:
        highest_count = max(counts[primary.name] for _, primary in improved)
        best_rank: tuple[int, int] | None = None
        best_move: tuple[int, Node] | None = None
        for index, (replica, primary) in enumerate(improved):
            if counts[primary.name] != highest_count:
                continue
            for node in primaries:
                if counts[node.name] + 2 <= highest_count and _fits(fit, node, replica):
                    rank = (counts[node.name], closeness(node, replica))
                    if best_rank is None or rank < best_rank:
                        best_rank = rank
                        best_move = (index, node)
        if best_move is None:
            break
        index, new_primary = best_move
        replica, old_primary = improved[index]
        counts[old_primary.name] -= 1
        counts[new_primary.name] += 1
        improved[index] = (replica, new_primary)
    return improved


def _assign_round_robin(
    replicas: Sequence[Node], primaries: Sequence[Node], counts: Counter[str], fit: VersionFit
) -> list[_Pair]:
    """Deal out `replicas`, and update `counts`.

    In each turn, the primary with the fewest replicas gets the replica that is most distant from it.
    """
    # Here, a domain is a combination of zone, host and format. Each domain has a stack of replicas, with the
    # next replica at the end.
    stack_by_domain: dict[tuple[str | None, str, RdbFormat], list[Node]] = {}
    for node in reversed(replicas):
        domain = (node.zone, node.host, fit.formats.get(node.name))
        stack_by_domain.setdefault(domain, []).append(node)
    stacks = list(stack_by_domain.values())
    order = {node.name: index for index, node in enumerate(replicas)}
    queue = [(counts[node.name], index) for index, node in enumerate(primaries)]
    heapify(queue)
    pairs: list[_Pair] = []

    def furthest_then_fullest(stack: list[Node]) -> tuple[int, int, int]:
        """Rank a stack for this turn's `primary`.

        Among equally distant stacks, the fullest ranks first, so that later primaries still have a choice.
        """
        next_replica = stack[-1]
        return closeness(primary, next_replica), -len(stack), order[next_replica.name]

    while stacks:
        replica_count, index = heappop(queue)
        primary = primaries[index]
        stacks.sort(key=furthest_then_fullest)
        # The primary is queued again only if it gets a replica. It gets none if that would leave some replica
        # without a compatible primary.
        for stack in stacks:
            was_assigned = fit.try_assign(primary.name, stack[-1].name, replica_count)
            if was_assigned:
                heappush(queue, (replica_count + 1, index))
                counts[primary.name] += 1
                replica = stack.pop()
                pairs.append((replica, primary))
                break
        stacks = [stack for stack in stacks if stack]
    return pairs


def _swap_for_distance(
    pairs: list[_Pair], primaries: Sequence[Node], counts: Counter[str], fit: VersionFit
) -> dict[str, str]:
    """Return each replica's primary, after swapping pairs of replicas wherever that increases the distance.

    The lowest count of replicas is `height`. A primary with one more replica has an "extra" replica. Only
    an extra replica can be swapped with a vacancy, so that the counts stay even.
    """
    height = min(counts.values(), default=0)
    # A primary without an extra replica has a vacancy to swap with.
    pairs += [(None, node) for node in primaries if counts[node.name] == height]
    nodes = (node for node in chain.from_iterable(pairs) if node is not None)
    locations = {(node.zone, node.host) for node in nodes}
    may_improve = len(locations) > 1  # no swap helps if all nodes share one zone and host
    while may_improve:
        may_improve = False  # unless this pass makes a swap
        for left, (replica, primary) in enumerate(pairs):
            own_closeness = closeness(primary, replica)
            if own_closeness == 0:
                continue  # already as distant as possible
            for right, (other_replica, other_primary) in enumerate(pairs):
                closeness_now = own_closeness + closeness(other_primary, other_replica)
                closeness_if_swapped = closeness(primary, other_replica) + closeness(other_primary, replica)
                if closeness_if_swapped >= closeness_now:
                    continue
                if not (_fits(fit, primary, other_replica) and _fits(fit, other_primary, replica)):
                    continue
                if other_replica is None:  # a vacancy, so the swap changes both primaries' counts
                    stays_even = counts[primary.name] == height + 1 and counts[other_primary.name] == height
                    if not stays_even:
                        continue
                    counts[primary.name] -= 1
                    counts[other_primary.name] += 1
                pairs[left] = (other_replica, primary)
                pairs[right] = (replica, other_primary)
                may_improve = True
                break
    return {replica.name: primary.name for replica, primary in pairs if replica is not None}


def _fits(fit: VersionFit, primary: Node, replica: Node | None) -> bool:
    return replica is None or fit.can_replicate(primary.name, replica.name)


class VersionFit:
    """Tracks whether the remaining replicas can be dealt out evenly to primaries that they can replicate.

    `counts` has each primary's number of replicas. Every primary must reach `height` replicas, and some
    primaries get one more (see `fill_level`). A primary that already has more replicas keeps them. Without
    `formats`, any node can replicate any other.
    """

    def __init__(self, formats: RdbFormats, counts: dict[str, int], replicas: list[str], height: int) -> None:
        self.formats = formats
        self._height = height
        self._unassigned = Counter(formats.get(name) for name in replicas)
        # For the primaries of each format: how many more replicas they must get, and how many they can take.
        self._need: Counter[RdbFormat] = Counter()
        self._room: Counter[RdbFormat] = Counter()
        for name, count in counts.items():
            self._need[formats.get(name)] += max(0, height - count)
            self._room[formats.get(name)] += max(0, height + 1 - count)

    @property
    def possible(self) -> bool:
        """Whether an assignment exists (Hall's marriage theorem, checked for replicas and for primaries)."""
        if not self.formats:
            return True

        # The same test as `rdb_readable`, but with the reader first: `fits` gets the wanted format first.
        def reads(reader: RdbFormat, sent: RdbFormat) -> bool:
            return rdb_readable(sent, reader)

        # Each replica needs room on a primary whose format it reads.
        if not _has_enough_matches(wanted=self._unassigned, offered=self._room, fits=reads):
            return False
        # Each primary needs enough replicas that can read its format.
        return _has_enough_matches(wanted=self._need, offered=self._unassigned, fits=rdb_readable)

    def can_replicate(self, primary: str, replica: str) -> bool:
        """Return whether `replica` can replicate `primary`."""
        return not self.formats or rdb_readable(self.formats.get(primary), self.formats.get(replica))

    def try_assign(self, primary: str, replica: str, existing: int) -> bool:
        """Assign `replica` to `primary` if the other replicas can still be placed. Return whether it did.

        `existing` is the number of replicas that `primary` has so far.
        """
        if not self.formats:
            return True
        if existing > self._height or not self.can_replicate(primary, replica):
            return False
        # Use up the replica and its place, and give them back if the rest no longer fit.
        self._adjust(primary, replica, existing, delta=-1)
        if self.possible:
            return True
        self._adjust(primary, replica, existing, delta=1)
        return False

    def _adjust(self, primary: str, replica: str, existing: int, delta: int) -> None:
        primary_format = self.formats.get(primary)
        self._unassigned[self.formats.get(replica)] += delta
        self._room[primary_format] += delta
        if existing < self._height:
            self._need[primary_format] += delta


def _has_enough_matches(
    wanted: Counter[RdbFormat], offered: Counter[RdbFormat], fits: Callable[[RdbFormat, RdbFormat], bool]
) -> bool:
    """Whether each subset of the `wanted` formats has enough compatible matches in `offered`.

    Checking every subset is cheap, because a cluster has only a few formats.
    """
    used = [rdb_format for rdb_format, count in wanted.items() if count]
    for size in range(1, len(used) + 1):
        for subset in combinations(used, size):
            needed = sum(wanted[rdb_format] for rdb_format in subset)
            matches = 0
            for other, count in offered.items():
                if any(fits(rdb_format, other) for rdb_format in subset):
                    matches += count
            if matches < needed:
                return False
    return True


def quotas_by_format(candidates: Iterable[RdbFormat], count: int) -> Iterator[dict[RdbFormat, int]]:
    """Yield how many primaries of each format to try when choosing `count` primaries from `candidates`.

    Nodes with the oldest formats become primaries first. This rules out no good choice, because a replica
    that is older than its primary could simply swap roles with it. More than one result is yielded only if
    some formats are unknown, or if some formats cannot read each other.
    """
    available = Counter(candidates)
    known = sorted(rdb_format for rdb_format in available if rdb_format is not None)
    # A format is "ranked" if it can read all older formats, and all newer formats can read it.
    ranked = []
    for rdb_format in known:
        if all(rdb_readable(sent=min(rdb_format, other), reader=max(rdb_format, other)) for other in known):
            ranked.append(rdb_format)
    unranked = [rdb_format for rdb_format in known if rdb_format not in ranked]
    limits = [available[rdb_format] for rdb_format in unranked]
    most_unknown = min(available[None], count)  # None is the unknown format
    for unknown_quota in range(most_unknown + 1):
        remaining = count - unknown_quota
        quotas: dict[RdbFormat, int] = {None: unknown_quota}
        for rdb_format in ranked:
            quotas[rdb_format] = min(available[rdb_format], remaining)
            remaining -= quotas[rdb_format]
        for split in _splits(remaining, limits):
            unranked_quotas = dict(zip(unranked, split, strict=True))
            yield quotas | unranked_quotas


def _splits(count: int, limits: Sequence[int]) -> Iterator[tuple[int, ...]]:
    """Yield every way to write `count` as a sum whose terms do not exceed `limits`."""
    if not limits:
        if count == 0:
            yield ()  # the sum of no terms
        return
    first_limit, *other_limits = limits
    least = max(0, count - sum(other_limits))
    most = min(count, first_limit)
    for first in range(least, most + 1):
        for rest in _splits(count - first, other_limits):
            yield (first, *rest)
