"""Warns if one of three or more zones or hosts has half of the primaries, and no failover can end that. Pure.

Four primaries in three zones are the usual case. For two zones or hosts, see `shared_domains`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.wording import join_words
from clusterboot.core.nodes.views import group_pairs
from clusterboot.core.plan.placement import Placement, place_nodes
from clusterboot.core.plan.primary_spread import MIN_PRIMARIES, Domains, crowded_domain, fewest_failovers
from clusterboot.core.plan.shared_domains import widest_domains
from clusterboot.errors import Lasting, Problem, warning
from clusterboot.topology import Topology

_PINNING_KEYS = ("role", "replica_of", "slots", "shard")
# How many other numbers of primaries are tried for the hint. Each costs a full placement.
_MAX_TRIES = 4


def crowding_warnings(
    topology: Topology, owners: Collection[str], primary_of: Mapping[str, str]
) -> Iterator[Problem]:
    """Yield the warning for these slot `owners`, given each replica's primary."""
    if len(owners) < MIN_PRIMARIES or not primary_of:
        return
    kind, domains = widest_domains(topology)
    crowded = crowded_domain(owners, domains)
    if crowded is None or len({domains.get(name, name) for name in topology.names}) < 3:
        return
    members = group_pairs((primary_of.get(node.name, node.name), node) for node in topology.nodes)
    candidates = {name: members[name] for name in owners}
    primaries = {node.name: node for node in topology.nodes if node.name in candidates}
    if fewest_failovers(primaries, candidates, domains, preferred=()):
        return
    hint = _hint(topology.without_leaving, len(owners), kind, domains)
    message = crowding_message(owners, domains, crowded)
    yield warning("majority-at-risk", message, hint=hint, lasting=Lasting.BY_DESIGN)


def with_crowding_warnings(topology: Topology, fresh: Placement) -> Placement:
    """Return the placement for fresh nodes, with that warning if it applies."""
    warnings = crowding_warnings(topology, _owners(fresh), fresh.primary_of)
    return fresh._replace(warnings=(*fresh.warnings, *warnings))


def crowding_message(owners: Collection[str], domains: Domains, crowded: str) -> str:
    """Return what happens if the `crowded` domain fails."""
    count = sum(1 for name in owners if domains.get(name) == crowded)
    return (
        f"{count} of {len(owners)} primaries are {crowded}. If they fail together, the "
        "remaining primaries have no majority, so no replica can take over."
    )


def _hint(topology: Topology, count: int, kind: str, domains: Domains) -> str:
    """Return the hint to change the `count` of primaries or, if no number works, to add nodes."""
    edits = []
    pins = [key for key in _PINNING_KEYS if any(getattr(node, key) is not None for node in topology.nodes)]
    if pins:
        edits.append(f"remove {join_words([repr(key) for key in pins])} from all nodes")
    node_counts = Counter(domains.get(name, name) for name in topology.names).values()
    working_count = _working_count(topology, count, domains, node_counts)
    if working_count is None:
        # Each shard needs a replica, and a node outside the fullest domain.
        total = sum(node_counts)
        missing = max(1, count * _shard_size(topology) - total, count - (total - max(node_counts)))
        where = f"{'in' if kind == 'zone' else 'on'} a new {kind}"
        edits.append(f"add a node {where}" if missing == 1 else f"add {missing} nodes, each {where}")
    edits.append(f"set 'primaries: {working_count or count}'")
    return f"to survive that, {', '.join(edits)}, and run '{REBALANCE}' if the cluster is already formed"


def _working_count(
    topology: Topology, count: int, domains: Domains, node_counts: Collection[int]
) -> int | None:
    """Return the number of primaries nearest to `count` with which any domain may fail, if there is one."""
    most = len(topology.nodes) // _shard_size(topology)
    # On a tie, prefer more primaries, because fewer might not hold the keys.
    numbers = sorted(range(most, MIN_PRIMARIES - 1, -1), key=lambda number: abs(number - count))
    # An odd number works once each shard spans two domains, which a rebalance ensures. An even number also
    # depends on which domains share a shard, and a rebalance may keep those.
    numbers = [number for number in numbers if number != count or count % 2]
    possible = [number for number in numbers if _has_room(node_counts, number)]
    unpinned = [node._replace(role=None, replica_of=None, slots=None, shard=None) for node in topology.nodes]
    for number in possible[:_MAX_TRIES]:
        placement = place_nodes(topology._replace(nodes=tuple(unpinned), primaries=number))
        if _survives_any_loss(placement, domains):
            return number
    return None


def _shard_size(topology: Topology) -> int:
    return 1 + max(1, topology.replicas)


def _has_room(node_counts: Collection[int], primary_count: int) -> bool:
    """Whether these domains can each have fewer than half of the primaries, and never a whole shard."""
    limit = (primary_count - 1) // 2
    has_seats = sum(min(count, limit) for count in node_counts) >= primary_count
    outside_fullest = sum(node_counts) - max(node_counts)
    return has_seats and outside_fullest >= primary_count


def _survives_any_loss(placement: Placement, domains: Domains) -> bool:
    shards = group_pairs((place.primary or name, name) for name, place in placement.places.items())
    is_confined = any(len({domains.get(name, name) for name in shard}) == 1 for shard in shards.values())
    return not is_confined and crowded_domain(_owners(placement), domains) is None


def _owners(placement: Placement) -> list[str]:
    return [name for name, place in placement.places.items() if place.slots]
