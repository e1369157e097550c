"""Measures how far apart the nodes of a shard are. Pure.

"Distance" is the opposite of `closeness`: two nodes are most distant if they share neither a zone nor a host.
A replica is measured against every other node of its shard, because any of them may become the primary. So a
failover never makes a layout better or worse.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Literal, NamedTuple

from clusterboot.topology import Node

Domain = tuple[Literal["zone", "host"], str | None]
"""A zone or a host, whose nodes may fail together."""

_SAME_ZONE = 2
_SAME_HOST = 1


def domains_of(node: Node | None) -> tuple[Domain, ...]:
    """Return a node's zone, if it has one, and its host."""
    if node is None:
        return ()
    if node.zone is None:
        return (("host", node.machine),)
    return ("zone", node.zone), ("host", node.machine)


def common_domains(nodes: Iterable[Node]) -> set[Domain]:
    """Return the zone and the host that have all of these nodes. There must be at least one node."""
    return set.intersection(*(set(domains_of(node)) for node in nodes))


def closeness(node: Node, other: Node | None) -> int:
    """Return how close two nodes are: 2 for the same zone, plus 1 for the same host."""
    if other is None:
        return 0
    same_zone = node.zone is not None and node.zone == other.zone
    points = _SAME_ZONE if same_zone else 0
    if node.machine == other.machine:
        points += _SAME_HOST
    return points


class Cost(NamedTuple):
    """The drawbacks of placing a replica in a shard, the most important first. Lower is better.

    `closeness`: how close the replica is to the shard's other nodes.
    `single_points`: how many zones and hosts have all nodes of the shard. This decides only between shards of
    different sizes: of two shards, the larger one should have the second node from a zone.
    `syncs`: 1 if the replica does not have the shard's data.
    `primary_closeness`: how close the replica is to the primary. A failover changes that, so it is not worth
    a sync.
    """

    closeness: int = 0
    single_points: int = 0
    syncs: int = 0
    primary_closeness: int = 0

    def plus(self, other: Cost) -> Cost:
        """Return the sum of both costs."""
        return Cost(*(own + added for own, added in zip(self, other, strict=True)))

    def minus(self, other: Cost) -> Cost:
        """Return by how much this cost is higher than `other`."""
        return Cost(*(own - taken for own, taken in zip(self, other, strict=True)))


class Shard:
    """A shard that is being planned.

    `movable` has the replicas that may still go to another shard, unlike the `fixed` ones. `synced` names the
    movable replicas that already have this shard's data. `counts` has the number of nodes in each domain.
    """

    def __init__(self, primary: Node, fixed: Iterable[Node] = ()) -> None:
        nodes = [primary, *fixed]
        self.primary = primary
        self.movable: list[Node] = []
        self.synced: set[str] = set()
        self.replica_count = len(nodes) - 1
        self.counts = Counter(domain for node in nodes for domain in domains_of(node))

    def add(self, replica: Node) -> None:
        """Add a movable replica."""
        self.movable.append(replica)
        self.replica_count += 1
        self.counts.update(domains_of(replica))

    def remove(self, replica: Node) -> None:
        """Remove a movable replica."""
        self.movable.remove(replica)
        self.replica_count -= 1
        self.counts.subtract(domains_of(replica))

    def closeness(self, node: Node) -> int:
        """Return the sum of a node's `closeness` to all nodes of the shard."""
        in_zone = self.counts.get(("zone", node.zone), 0)
        on_host = self.counts.get(("host", node.machine), 0)
        return in_zone * _SAME_ZONE + on_host * _SAME_HOST

    def cost(self, replica: Node | None, in_place_of: Node | None) -> Cost:
        """Return the cost of `replica`, if it takes the place of one of the shard's replicas.

        None means no replica. For a replica's present cost, pass it as both arguments.
        """
        single_points = self._single_points(joining=replica, leaving=in_place_of)
        if replica is None:
            return Cost(single_points=single_points)
        return Cost(
            closeness=self.closeness(replica) - closeness(replica, in_place_of),
            single_points=single_points,
            syncs=0 if replica.name in self.synced else 1,
            primary_closeness=closeness(replica, self.primary),
        )

    def _single_points(self, joining: Node | None, leaving: Node | None) -> int:
        """Count the domains that have all nodes of the shard after this change, if it then has replicas."""
        size = 1 + self.replica_count + (joining is not None) - (leaving is not None)
        points = 0
        for domain in domains_of(self.primary):
            count = self.counts[domain] + (domain in domains_of(joining)) - (domain in domains_of(leaving))
            if count == size and size > 1:
                points += 1
        return points
