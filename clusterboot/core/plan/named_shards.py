"""Turns the key `shard` into roles, so that the rest of the planning needs to know only roles. Pure.

Any node of a named shard may be its primary. This module chooses among fresh nodes, and `goal/shard_roles`
chooses in a live cluster.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from clusterboot.core.nodes.versions import RdbFormats, rdb_readable
from clusterboot.core.plan.primary_spread import spread_out
from clusterboot.topology import Node, Topology


def with_fresh_shard_roles(topology: Topology, formats: RdbFormats) -> Topology:
    """Return the topology with the roles that its named shards get on fresh nodes."""
    return with_shard_roles(topology, fresh_shard_primaries(topology, formats))


def with_shard_roles(topology: Topology, primary_by_shard: Mapping[str, Node]) -> Topology:
    """Return the topology in which each named shard has this primary, and its other nodes are replicas.

    A primary without a `shard` of its own joins the shard.
    """
    if not primary_by_shard:
        return topology
    with_role = {}
    for shard, members in topology.named_shards.items():
        primary = primary_by_shard[shard]
        for node in members:
            with_role[node.name] = node._replace(role="replica", replica_of=primary.name, slots=None)
        # The slots may be on just one node, if the topology already has roles.
        slots = next((node.slots for node in members if node.slots is not None), None)
        weight = members[0].weight
        with_role[primary.name] = primary._replace(role="primary", shard=shard, slots=slots, weight=weight)
    nodes = tuple(with_role.get(node.name, node) for node in topology.nodes)
    return topology._replace(nodes=nodes)


def fresh_shard_primaries(topology: Topology, formats: RdbFormats) -> Mapping[str, Node]:
    """Return the first candidate of each named shard, or a later one where that spreads the primaries out."""
    candidates = {}
    for shard, members in topology.named_shards.items():
        eligible = possible_primaries(members)
        replicable = [node for node in eligible if _all_can_replicate(node, members, formats)]
        candidates[shard] = replicable or eligible
    first_candidates = {shard: nodes[0] for shard, nodes in candidates.items()}
    return spread_out(first_candidates, candidates)


def possible_primaries(members: Sequence[Node]) -> list[Node]:
    """Return the nodes of a named shard whose `role` lets them be its primary."""
    pinned = [node for node in members if node.role == "primary"]
    return pinned or [node for node in members if node.role != "replica"]


def _all_can_replicate(primary: Node, members: Sequence[Node], formats: RdbFormats) -> bool:
    sent = formats.get(primary.name)
    return all(rdb_readable(sent, reader=formats.get(node.name)) for node in members)
