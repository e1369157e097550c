"""Spreads primaries and replicas across zones, then across hosts. Pure.

Ties go to the node that comes first in the topology. With mixed versions, a replica is assigned only to a
primary that it can replicate, as long as an even spread allows that.

A node's "format" is the version of the data format that it writes (`nodes/versions`). "Distance" is the
opposite of `closeness`: two nodes are most distant if they share neither a zone nor a host.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
    count = Counter({node.name: existing.get(node.name, 0) for node in primaries})
    height, extra_places = fill_level(count.values(), len(replicas))
    names = [node.name for node in replicas]
    fit = VersionFit(formats or {}, counts=count, replicas=names, height=height)
    if not fit.possible:  # ignore the versions
        fit = VersionFit(formats={}, counts=count, replicas=[], height=height)
    kept: dict[str, str] = {}
    for node in replicas:
        primary = preferred.get(node.name)
        if primary is None or primary not in count:
            continue
        limit = height + 1 if extra_places > 0 else height
        if count[primary] >= limit:
            continue
        was_assigned = fit.try_assign(primary, node.name, count[primary])
        if was_assigned:
            if count[primary] == height:
                extra_places -= 1
            count[primary] += 1
            kept[node.name] = primary
    unassigned = [node for node in replicas if node.name not in kept]
    pairs = _assign_round_robin(unassigned, primaries, count, fit)
    return kept | _swap_for_distance(pairs, primaries, count, fit)


def improved_pairs(
    pairs: Sequence[tuple[Node, Node]], primaries: Sequence[Node], fixed: Counter[str], formats: RdbFormats
) -> dict[str, str]:
    """Return the best primary for each replica in `pairs`. Even counts matter most, and distance is second.

    Replicas stay where they are unless a move helps. `fixed` has, for each primary, the number of its
    replicas that are not in `pairs`.
    """
    count = Counter({node.name: fixed.get(node.name, 0) for node in primaries})
    count.update(primary.name for _, primary in pairs)
    fit = VersionFit(formats, counts=count, replicas=[], height=0)  # only its `can_replicate` is used
    improved = _even_out(pairs, primaries, count, fit)
    # Try swaps first among the replicas that must move anyway. Otherwise, after an interrupted run, the next
    # plan could undo that run's changes.
    before = {replica.name: primary.name for replica, primary in pairs}

    def is_unchanged(pair: _Pair) -> bool:
        replica, primary = pair
        return replica is not None and before[replica.name] == primary.name

    improved.sort(key=is_unchanged)  # the changed pairs come first
    return _swap_for_distance(improved, primaries, count, fit)


def _even_out(
    pairs: Iterable[_Pair], primaries: Sequence[Node], count: Counter[str], fit: VersionFit
) -> list[_Pair]:
    """Move replicas from the fullest primaries to primaries with at least two fewer. Updates `count`."""
    improved = list(pairs)
    while improved:
        highest_count = max(count[primary.name] for _, primary in improved)
        best_rank: tuple[int, int] | None = None
        best_move: tuple[int, Node] | None = None
        for index, (replica, primary) in enumerate(improved):
            if count[primary.name] != highest_count:
                continue
            for node in primaries:
                if count[node.name] + 2 <= highest_count and _fits(fit, node, replica):
                    rank = (count[node.name], closeness(node, replica))
                    if best_rank is None or rank < best_rank:
                        best_rank = rank
                        best_move = (index, node)
        if best_move is None:
            break
        index, new_primary = best_move
        replica, old_primary = improved[index]
        count[old_primary.name] -= 1
        count[new_primary.name] += 1
        improved[index] = (replica, new_primary)
    return improved


def _assign_round_robin(
    replicas: Sequence[Node], primaries: Sequence[Node], count: Counter[str], fit: VersionFit
) -> list[_Pair]:
    """Deal out `replicas`, and update `count`.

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
    queue = [(count[node.name], index) for index, node in enumerate(primaries)]
    heapify(queue)
    pairs: list[_Pair] = []

    def furthest_then_fullest(stack: list[Node]) -> tuple[int, int, int]:
        """Rank a stack for this turn's `primary`.

        Among equally distant stacks, the fullest ranks first, so that later primaries still have a choice.
        """
        next_replica = stack[-1]
        return closeness(primary, next_replica), -len(stack), order[next_replica.name]

    while stacks:
        existing, index = heappop(queue)
        primary = primaries[index]
        stacks.sort(key=furthest_then_fullest)
        for stack in stacks:
            was_assigned = fit.try_assign(primary.name, stack[-1].name, existing)
            if was_assigned:
                heappush(queue, (existing + 1, index))
                count[primary.name] += 1
                replica = stack.pop()
                pairs.append((replica, primary))
                break
        stacks = [stack for stack in stacks if stack]
        # If no replica fit, this primary is not queued again. Giving it a replica would leave another replica
        # without a compatible primary.
    return pairs


def _swap_for_distance(
    pairs: list[_Pair], primaries: Sequence[Node], count: Counter[str], fit: VersionFit
) -> dict[str, str]:
    """Return each replica's primary, after swapping pairs of replicas wherever that increases the distance.

    The lowest count of replicas is `height`. A primary with one more replica has an "extra" replica. Only
    an extra replica can be swapped with a vacancy, so that the counts stay even.
    """
    height = min(count.values(), default=0)
    # A primary without an extra replica has a vacancy to swap with.
    pairs += [(None, node) for node in primaries if count[node.name] == height]
    nodes = (node for node in chain.from_iterable(pairs) if node is not None)
    locations = {(node.zone, node.host) for node in nodes}
    may_improve = len(locations) > 1
    while may_improve:
        may_improve = False
        for left, (replica, primary) in enumerate(pairs):
            own_closeness = closeness(primary, replica)
            if own_closeness == 0:
                continue  # already as distant as possible
            for right, (other_replica, other_primary) in enumerate(pairs):
                unswapped = own_closeness + closeness(other_primary, other_replica)
                swapped = closeness(primary, other_replica) + closeness(other_primary, replica)
                if unswapped <= swapped:
                    continue
                if not (_fits(fit, primary, other_replica) and _fits(fit, other_primary, replica)):
                    continue
                if other_replica is None:
                    stays_even = count[primary.name] == height + 1 and count[other_primary.name] == height
                    if not stays_even:
                        continue
                    count[primary.name] -= 1
                    count[other_primary.name] += 1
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

        def reads(reader: RdbFormat, sent: RdbFormat) -> bool:
            return rdb_readable(sent, reader)

        if not _has_enough_matches(wanted=self._unassigned, offered=self._room, fits=reads):
            return False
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
    used = [version for version, count in wanted.items() if count]
    for size in range(1, len(used) + 1):
        for subset in combinations(used, size):
            needed = sum(wanted[version] for version in subset)
            matches = 0
            for other, count in offered.items():
                if any(fits(version, other) for version in subset):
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
    known = sorted(version for version in available if version is not None)
    # A format is "ranked" if it can read all older formats, and all newer formats can read it.
    ranked = []
    for version in known:
        if all(rdb_readable(sent=min(version, other), reader=max(version, other)) for other in known):
            ranked.append(version)
    unranked = [version for version in known if version not in ranked]
    limits = [available[version] for version in unranked]
    most_unknown = min(available[None], count)  # None is the unknown format
    for unknown_quota in range(most_unknown + 1):
        remaining = count - unknown_quota
        quotas: dict[RdbFormat, int] = {None: unknown_quota}
        for version in ranked:
            quotas[version] = min(available[version], remaining)
            remaining -= quotas[version]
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
