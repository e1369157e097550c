"""Chooses each shard's primary so that the primaries are spread over zones and hosts. Pure.

A replica is elected by a majority of the primaries. So if a zone or a host with half of them fails, no
replica takes over.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.core.nodes.views import group_pairs
from clusterboot.topology import Node

# With fewer primaries than this, the survivors are not a majority when one primary fails.
MIN_PRIMARIES = 3

# The node that will serve each shard. A shard is named after its current primary.
Choice = Mapping[str, Node]
# The nodes that may serve each shard, the preferred one first. A shard that is missing keeps its primary.
Candidates = Mapping[str, Sequence[Node]]
# Each node's zone or host, by name. A node that is missing fails alone.
Domains = Mapping[str, str]


class _Site(NamedTuple):
    zone: str
    host: str


def _site_of(node: Node) -> _Site:
    return _Site(zone=node.zone or node.machine, host=node.machine)  # a host without a zone fails alone


def _whole_zone_of(node: Node) -> _Site:
    zone = _site_of(node).zone
    return _Site(zone=zone, host=zone)


_SiteOf = Callable[[Node], _Site]


class Spread(NamedTuple):
    """The number of primaries in each zone and on each host, highest first."""

    zones: list[int]
    hosts: list[int]

    def is_as_good_as(self, other: Spread) -> bool:
        """Whether its fullest zones and hosts have no more primaries than those of `other`."""
        return self.zones <= other.zones and self.hosts <= other.hosts

    @property
    def risks_majority(self) -> bool:
        """Whether the loss of one zone or host would leave too few primaries for an election."""
        fullest = max(self.zones + self.hosts, default=0)
        return not may_fail(fullest, sum(self.hosts))


def spread_of(primaries: Collection[Node]) -> Spread:
    """Return how these primaries are spread."""
    per_zone, per_host = _count(primaries, _site_of)
    return Spread(
        zones=sorted(per_zone.values(), reverse=True), hosts=sorted(per_host.values(), reverse=True)
    )


def _count(primaries: Collection[Node], site_of: _SiteOf) -> tuple[Counter[str], Counter[str]]:
    sites = [site_of(node) for node in primaries]
    return Counter(site.zone for site in sites), Counter(site.host for site in sites)


def spread_out(choice: Choice, candidates: Candidates, enough: Spread | None = None) -> Choice:
    """Return `choice`, improved until its spread is as good as `enough`, or as good as possible.

    The spread over zones is then the best one. Within the zones, a better spread over hosts is rarely missed.
    """
    while enough is None or not spread_of(choice.values()).is_as_good_as(enough):
        changes = _best_changes(choice, candidates, _site_of)
        if not changes:
            # A zone can also take a primary on one of its hosts, and give up another on a different host.
            changes = _best_changes(choice, candidates, _whole_zone_of)
        if not changes:
            break
        choice = {**choice, **changes}
    return choice


def _best_changes(choice: Choice, candidates: Candidates, site_of: _SiteOf) -> Choice:
    """Return the changes that take one primary from a full site to an emptier one, if there are any."""
    per_zone, per_host = _count(choice.values(), site_of)
    shards_by_site = group_pairs((site_of(choice[shard]), shard) for shard in candidates)
    best: Choice = {}
    best_rank = (0, 0, 0)
    for source in shards_by_site:
        for target, changes in _routes_from(source, shards_by_site, candidates, site_of):
            zone_gain = _gain(per_zone, source.zone, target.zone)
            host_gain = _gain(per_host, source.host, target.host)
            rank = (zone_gain, host_gain, -len(changes))
            if rank > best_rank:
                best = changes
                best_rank = rank
    return best


def _gain(counts: Counter[str], source: str, target: str) -> int:
    """Return a positive number if moving a primary evens out the counts, and 0 if it makes no difference."""
    if source == target:
        return 0
    return counts[source] - (counts[target] + 1)


def _routes_from(
    source: _Site, shards_by_site: Mapping[_Site, Sequence[str]], candidates: Candidates, site_of: _SiteOf
) -> Iterator[tuple[_Site, Choice]]:
    """Yield each site to which `source` can pass a primary, with the fewest changes that do so.

    The two may have no shard in common. Then each site between them takes one primary and gives up another.
    """
    changes_by_site: dict[_Site, Choice] = {source: {}}
    pending = deque([source])
    while pending:
        site = pending.popleft()
        for shard in shards_by_site.get(site, ()):
            for node in candidates[shard]:
                target = site_of(node)
                if target not in changes_by_site:
                    changes_by_site[target] = {**changes_by_site[site], shard: node}
                    pending.append(target)
                    yield target, changes_by_site[target]


def crowded_domain(primaries: Collection[str], domains: Domains) -> str | None:
    """Return a domain that has at least half of the `primaries`, or None."""
    counts = Counter(domains[name] for name in primaries if name in domains)
    return next((domain for domain, count in counts.items() if not may_fail(count, len(primaries))), None)


def may_fail(count: int, primary_count: int) -> bool:
    """Whether a majority of the primaries is left if `count` of them fail."""
    return primary_count - count > count


def fewest_failovers(
    choice: Choice, candidates: Candidates, domains: Domains, preferred: Collection[str]
) -> Choice | None:
    """Return the choice without a `crowded_domain` that needs the fewest failovers, if there is one.

    Among equally few failovers, the `preferred` nodes become or stay primaries.
    """

    def cost(option: Choice) -> tuple[int, int, Spread]:
        failovers = sum(1 for shard, node in option.items() if node.name != shard)
        not_preferred = sum(1 for node in option.values() if node.name not in preferred)
        return failovers, not_preferred, spread_of(option.values())

    while crowded := crowded_domain([node.name for node in choice.values()], domains):
        options = list(_with_one_fewer([crowded], choice, candidates, domains, preferred))
        if not options:
            return None
        choice = min(options, key=cost)
    return choice


def _with_one_fewer(
    route: Sequence[str], choice: Choice, candidates: Candidates, domains: Domains, preferred: Collection[str]
) -> Iterator[Choice]:
    """Yield the choices that pass one primary from the last domain of `route` to a domain that has room.

    A domain without room can take the primary too, if it passes another one on.
    """
    domain_by_shard = {shard: domains.get(node.name) for shard, node in choice.items()}
    counts = Counter(domain_by_shard.values())
    moves = []
    for shard, nodes in candidates.items():
        if domain_by_shard[shard] == route[-1]:
            moves += [(shard, node) for node in nodes]

    def added_cost(move: tuple[str, Node]) -> tuple[int, int]:
        shard, node = move
        added_failovers = (node.name != shard) - (choice[shard].name != shard)
        preferred_lost = (choice[shard].name in preferred) - (node.name in preferred)
        return added_failovers, preferred_lost

    tried = set(route)
    for shard, node in sorted(moves, key=added_cost):
        target = domains.get(node.name, node.name)
        if target in tried:
            continue
        tried.add(target)
        moved = {**choice, shard: node}
        if may_fail(counts[target] + 1, len(choice)):
            yield moved
        else:
            yield from _with_one_fewer([*route, target], moved, candidates, domains, preferred)
