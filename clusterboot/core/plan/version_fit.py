"""Keeps each replica with a primary that it can replicate, when the nodes run different versions. Pure.

A node's "format" is the version of the data format that it writes (`nodes/versions`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import combinations

from clusterboot.core.nodes.versions import RdbFormat, RdbFormats, rdb_readable


class VersionFit:
    """Tracks whether the remaining replicas can be dealt out evenly to primaries that they can replicate.

    `counts` has each primary's number of replicas. Every primary must reach `height` replicas, and some
    primaries get one more (`spread.fill_level`). A primary that already has more replicas keeps them. Without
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

    def try_assign(self, primary: str, replica: str, existing: int) -> bool:
        """Assign `replica` to `primary` if the other replicas can still be placed. Return whether it did.

        `existing` is the number of replicas that `primary` has so far.
        """
        if not self.formats:
            return True
        is_readable = rdb_readable(self.formats.get(primary), self.formats.get(replica))
        if existing > self._height or not is_readable:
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
