"""Warns about shards in a single availability zone, if the topology sets no zones. Pure.

Only the topology's `zone` decides where replicas go, so that `plan` gives the same layout without connecting.
Valkey 8.1 and later report a zone in INFO, if their availability-zone is set.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.wording import count_of, inflect, join_few
from clusterboot.core.nodes.views import Views, group_pairs
from clusterboot.errors import Problem, warning
from clusterboot.topology import Topology
from clusterboot.topology.writer import format_mapping


def reported_zone_warnings(
    topology: Topology, views: Views, primary_of: Mapping[str, str]
) -> Iterator[Problem]:
    """Warn if the topology has no zones, the servers report several, and a shard is in only one."""
    nodes = {node.name: node for node in topology.without_leaving.nodes if node.name in views}
    if any(node.zone is not None for node in nodes.values()):
        return
    zones = {name: views[name].info.get("availability_zone", "") for name in nodes}
    if len(set(zones.values()) - {""}) < 2:
        return
    shards = group_pairs((primary_of.get(name, name), name) for name in nodes).values()
    at_risk = []
    for first, *others in shards:
        if others and zones[first] and all(zones[other] == zones[first] for other in others):
            at_risk.append(first)
    if not at_risk:
        return
    details = join_few([f"{name} in {zones[name]}" for name in at_risk])
    shards_have = count_of(len(at_risk), "shard has", "shards have")
    message = f"{shards_have} all {inflect('its', at_risk)} nodes in one availability_zone: {details}."
    node = nodes[at_risk[0]]
    example = format_mapping({"host": node.host, "port": node.port, "zone": zones[node.name]})
    hint = f"set each node's 'zone' in the topology, as in {example}. "
    hint += f"If the cluster is already formed, then run '{REBALANCE}'"
    yield warning("replica-same-zone", message, node.name, hint=hint)
