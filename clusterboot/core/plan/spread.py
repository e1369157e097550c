"""Spreads primaries and replicas across zones, then across hosts. Pure.

Ties go to the node that comes first in the topology. With mixed versions, a replica is assigned only to a
primary that it can replicate, as long as an even spread allows that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from heapq import heapify, heappop, heappush

from clusterboot.core.nodes.versions import RdbFormat, RdbFormats
from clusterboot.core.plan.distance import Shard, closeness
from clusterboot.core.plan.replica_swaps import even_out, swap_for_distance
from clusterboot.core.plan.version_fit import VersionFit
from clusterboot.topology import Node

FixedReplicas = Mapping[str, Sequence[Node]]
"""The replicas that stay where they are, by the name of their primary."""


def pick_evenly(candidates: Sequence[Node], taken: Iterable[Node], count: int) -> list[Node]:
    """Pick `count` candidates, spread evenly across zones and then across hosts.

    Each pick comes from the zones with the fewest picks so far. Within those zones, it comes from the host
    with the fewest picks. The nodes in `taken` count as earlier picks.
    """
    taken = list(taken)

    def interleave(nodes: Sequence[Node], domain: Callable[[Node], object]) -> list[Node]:
        """Sort `nodes` by how many earlier nodes share their `domain`. Ties keep their order."""
        preceding = Counter(domain(node) for node in taken)
        rank: dict[str, int] = {}
        for node in nodes:
            rank[node.name] = preceding[domain(node)]
            preceding[domain(node)] += 1
        return sorted(nodes, key=lambda node: rank[node.name])

    by_host = interleave(candidates, lambda node: (node.zone, node.machine))
    return interleave(by_host, lambda node: node.zone)[:count]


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
    existing: FixedReplicas,
    preferred: Mapping[str, str],
    formats: RdbFormats | None = None,
) -> dict[str, str]:
    """Assign a primary to every replica, aiming first for even counts and then for the greatest distance.

    The replicas are dealt out like cards, and then swapped (`replica_swaps`).

    Only the `existing` replicas can make the counts uneven. `preferred` maps a replica to the primary that it
    should get, unless another one is better. `formats` is given for mixed versions. It is ignored if some
    replica would be left without a compatible primary.
    """
    if not replicas:
        return {}
    shards = {node.name: Shard(node, fixed=existing.get(node.name, ())) for node in primaries}
    counts = {name: shard.replica_count for name, shard in shards.items()}
    height, extra_places = fill_level(counts.values(), len(replicas))
    names = [node.name for node in replicas]
    fit = VersionFit(formats or {}, counts=counts, replicas=names, height=height)
    if not fit.possible:  # ignore the versions
        fit = VersionFit(formats={}, counts=counts, replicas=[], height=height)
    # First, give replicas their preferred primaries. Only `extra_places` primaries may grow past `height`.
    unassigned = []
    for node in replicas:
        shard = shards.get(preferred.get(node.name, ""))
        limit = height + 1 if extra_places > 0 else height
        if shard is None or shard.replica_count >= limit:
            unassigned.append(node)
        elif fit.try_assign(shard.primary.name, node.name, shard.replica_count):
            if shard.replica_count == height:
                extra_places -= 1
            shard.add(node)
        else:
            unassigned.append(node)
    _assign_round_robin(unassigned, list(shards.values()), fit)
    swap_for_distance(shards.values(), fit.formats)
    return _primary_of(shards.values())


def improved_pairs(
    pairs: Sequence[tuple[Node, Node]],
    primaries: Sequence[Node],
    fixed: FixedReplicas,
    formats: RdbFormats,
    unsynced: Collection[str] = (),
) -> dict[str, str]:
    """Return the best primary for each replica in `pairs`. Even counts matter most, and distance is second.

    Replicas stay where they are unless a move helps. `fixed` has the replicas that are not in `pairs`. The
    `unsynced` replicas need a full sync with any primary.
    """
    shards = {node.name: Shard(node, fixed=fixed.get(node.name, ())) for node in primaries}
    for replica, primary in pairs:
        shard = shards[primary.name]
        shard.add(replica)
        if replica.name not in unsynced:
            shard.synced.add(replica.name)
    even_out(shards.values(), formats)
    swap_for_distance(shards.values(), formats)
    return _primary_of(shards.values())


def _primary_of(shards: Iterable[Shard]) -> dict[str, str]:
    return {replica.name: shard.primary.name for shard in shards for replica in shard.movable}


def _assign_round_robin(replicas: Sequence[Node], shards: Sequence[Shard], fit: VersionFit) -> None:
    """Deal out `replicas`. In each turn, the smallest shard gets the replica that is most distant from it."""
    # Here, a domain is a combination of zone, host and format. Each domain has a stack of replicas, with the
    # next replica at the end.
    stack_by_domain: dict[tuple[str | None, str, RdbFormat], list[Node]] = {}
    for node in reversed(replicas):
        domain = (node.zone, node.machine, fit.formats.get(node.name))
        stack_by_domain.setdefault(domain, []).append(node)
    stacks = list(stack_by_domain.values())
    order = {node.name: index for index, node in enumerate(replicas)}
    queue = [(shard.replica_count, index) for index, shard in enumerate(shards)]
    heapify(queue)

    def furthest_then_fullest(stack: list[Node]) -> tuple[int, int, int, int]:
        """Rank a stack for this turn's `shard`.

        Among equally distant stacks, the fullest ranks first, so that later shards still have a choice.
        """
        replica = stack[-1]
        return shard.closeness(replica), closeness(shard.primary, replica), -len(stack), order[replica.name]

    while stacks:
        replica_count, index = heappop(queue)
        shard = shards[index]
        stacks.sort(key=furthest_then_fullest)
        # The shard is queued again only if it gets a replica. It gets none if that would leave some replica
        # without a compatible primary.
        for stack in stacks:
            was_assigned = fit.try_assign(shard.primary.name, stack[-1].name, replica_count)
            if was_assigned:
                heappush(queue, (replica_count + 1, index))
                shard.add(stack.pop())
                break
        stacks = [stack for stack in stacks if stack]
