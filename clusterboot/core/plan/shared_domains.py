"""Warns if the nodes share zones or hosts so that the loss of one stops a shard or all failovers. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from clusterboot.base.addresses import is_loopback
from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.wording import count_of, inflect, join_few, join_words
from clusterboot.core.nodes.versions import RdbFormats
from clusterboot.core.nodes.views import group_pairs
from clusterboot.core.plan.spread import improved_pairs
from clusterboot.errors import Lasting, Problem, warning
from clusterboot.topology import Node, Topology


def shared_domain_warnings(
    topology: Topology, primary_of: Mapping[str, str], formats: RdbFormats
) -> dict[str, Problem]:
    """Return the warnings by domain, "zone" or "host". The hints apply to both fresh and live nodes."""
    warnings = {}
    for domain, code in (("zone", "replica-same-zone"), ("host", "replica-same-host")):
        replicas = _replicas_sharing(domain, topology, primary_of)
        if replicas:
            pairs = [f"{name} with {primary_of[name]}" for name in replicas]
            # Such as "2 replicas share a zone with their primary: d with a and e with b."
            replicas_share = count_of(len(pairs), "replica shares", "replicas share")
            message = f"{replicas_share} a {domain} with {inflect('its', pairs)} primary: {join_few(pairs)}."
            hint = _unpin_hint(domain, topology, primary_of, formats)
            if hint is None:
                hint = _replace_hint(domain, replicas)
            is_best = _cannot_be_better(domain, topology, primary_of)
            lasting = Lasting.BY_DESIGN if is_best else Lasting.UNTIL_FIXED
            warnings[domain] = warning(code, f"{message} They can fail together.", hint=hint, lasting=lasting)
    return warnings


def two_domain_warnings(topology: Topology, primary_count: int) -> Iterator[Problem]:
    """Yield a warning if the nodes are in exactly two zones or, within one zone, on exactly two hosts."""
    domain, site_by_node = widest_domains(topology)
    sites = {site_by_node.get(name) for name in topology.names}
    known_sites = sorted(filter(None, sites))  # a node on loopback has no known host
    if len(sites) != 2 or len(known_sites) != 2:
        return
    message = (
        f"every node is {' or '.join(known_sites)}. If a {domain} with at least half of the primaries "
        "fails, the rest have no majority, so no replica can take over."
    )
    # Only four primaries cannot be spread over three domains so that each has fewer than half.
    more = f"a third and a fourth {domain}" if primary_count == 4 else f"a third {domain}"
    new_nodes = "a node" if primary_count % 2 else "two nodes"
    # Without `primaries`, the new nodes could add a shard, which may crowd a domain again.
    hint = f"to survive that, it takes {more}. Add at least {new_nodes} there, "
    hint += f"set 'primaries: {primary_count}', and run '{REBALANCE}' if the cluster is already formed"
    yield warning(
        "two-zones" if domain == "zone" else "two-hosts", message, hint=hint, lasting=Lasting.BY_DESIGN
    )


def _cannot_be_better(domain: str, topology: Topology, primary_of: Mapping[str, str]) -> bool:
    """Whether the shards are spread over the zones, or the hosts, as well as these nodes allow.

    A shard that is all in one of several zones is always a fault. Otherwise, a zone may have several nodes of
    one shard if it has a node of every shard, as with two zones and two replicas.
    """
    if domain == "zone":
        sites = {node.name: node.zone for node in topology.nodes if node.zone is not None}
    else:
        sites = host_by_node(topology)
    if len({sites.get(name, name) for name in topology.names}) == 1:
        return True
    members = group_pairs((primary_of.get(name, name), sites.get(name, name)) for name in topology.names)
    shards = [Counter(shard) for shard in members.values() if len(shard) > 1]
    if any(len(shard) == 1 for shard in shards):
        return False
    repeated = {site for shard in shards for site, count in shard.items() if count > 1}
    return all(site in shard for site in repeated for shard in shards)


def rebalance_hint(
    domain: str, topology: Topology, before: Mapping[str, str], after: Mapping[str, str]
) -> str:
    """Return the hint to rebalance, or "" if rebalancing does not help.

    `before` and `after` map each replica to its primary, before and after the rebalance.
    """
    sharing_after = _replicas_sharing(domain, topology, after)
    sharing_before = _replicas_sharing(domain, topology, before)
    if len(sharing_after) < len(sharing_before):
        which = "some of them" if sharing_after else "them"
        return f"run '{REBALANCE}' to separate {which}"
    staying = topology.without_leaving
    if _cannot_be_better(domain, staying, after) and not _cannot_be_better(domain, staying, before):
        return f"run '{REBALANCE}' to spread each shard over as many {domain}s as these nodes allow"
    return ""


def host_by_node(topology: Topology) -> dict[str, str]:
    """Return each node's `machine`, by name, except where it is too uncertain for a warning.

    A loopback address may be a test cluster or a tunnel. An address that all nodes have may be a NAT in front
    of several machines, so a node's zone says more.
    """
    has_one_address = len({node.host for node in topology.nodes}) == 1
    hosts = {}
    for node in topology.nodes:
        is_in_zone_behind_nat = has_one_address and node.zone is not None and node.real_host is None
        if not is_loopback(node.machine) and not is_in_zone_behind_nat:
            hosts[node.name] = node.machine
    return hosts


def failure_domains(topology: Topology) -> tuple[dict[str, str], dict[str, str]]:
    """Return where each node is, worded for a message: first by zone, and then by host.

    A host without a zone is a zone of its own.
    """
    by_host = {name: f"on host {host}" for name, host in host_by_node(topology).items()}
    zones = {node.name: f"in zone {node.zone}" for node in topology.nodes if node.zone is not None}
    return by_host | zones, by_host


def widest_domains(topology: Topology) -> tuple[str, dict[str, str]]:
    """Return "zone" and the first of the `failure_domains` or, within one zone, "host" and the second.

    Hosts count only within one zone, because an address that occurs in several zones is that of a NAT.
    """
    by_zone, by_host = failure_domains(topology)
    is_one_zone = len({by_zone.get(name) for name in topology.names}) == 1
    if is_one_zone or by_zone == by_host:
        return "host", by_host
    return "zone", by_zone


def _shared_domain(replica: Node, primary: Node, hosts: Mapping[str, str]) -> str | None:
    """Return "zone", "host" or None. Nodes that share both a zone and a host count only under "zone"."""
    if replica.zone is not None and replica.zone == primary.zone:
        return "zone"
    if replica.name in hosts and hosts[replica.name] == hosts.get(primary.name):
        return "host"
    return None


def _replicas_sharing(domain: str, topology: Topology, primary_of: Mapping[str, str]) -> list[str]:
    hosts = host_by_node(topology)
    pairs = _pairs(topology, primary_of)
    return [replica.name for replica, primary in pairs if _shared_domain(replica, primary, hosts) == domain]


def _pairs(topology: Topology, primary_of: Mapping[str, str]) -> list[tuple[Node, Node]]:
    """Return each replica with its primary, if the topology lists both."""
    nodes = {node.name: node for node in topology.nodes}
    pairs = []
    for name, node in nodes.items():
        primary = primary_of.get(name)
        if primary is not None and primary in nodes:
            pairs.append((node, nodes[primary]))
    return pairs


def _unpin_hint(
    domain: str, topology: Topology, primary_of: Mapping[str, str], formats: RdbFormats
) -> str | None:
    """Return the hint to unpin replicas, or None if that would not separate all of them.

    A replica with `replica_of` or `shard` is pinned: a rebalance does not move it to another shard.
    """
    pairs = _pairs(topology, primary_of)
    pinned = [replica for replica, _ in pairs if replica.replica_of]
    if not pinned:
        return None
    primaries = [node for node in topology.nodes if node.name not in primary_of]
    # Each replica's primary after a rebalance in which no replica is pinned.
    best_primary_of = improved_pairs(pairs, primaries, fixed={}, formats=formats)
    moved = [node for node in pinned if best_primary_of[node.name] != primary_of[node.name]]
    if not moved or _replicas_sharing(domain, topology, best_primary_of):
        return None
    edits = []
    if names := [node.name for node in moved if node.shard is None]:
        edits.append(f"replace 'replica_of' with 'role: replica' for {join_words(names)}")
    if in_shards := [node for node in moved if node.shard is not None]:
        edits.append(_leave_shard_edit(in_shards, topology))
    return f"{', '.join(edits)}, then run '{REBALANCE}'"


def _leave_shard_edit(replicas: list[Node], topology: Topology) -> str:
    names = join_words([node.name for node in replicas])
    if topology.replicas:
        edit = f"remove 'shard' from {names}"
    else:  # a node without a role would count as one more primary
        edit = f"replace 'shard' with 'role: replica' for {names}"
    shards = {node.shard for node in replicas}
    if any(node.slots is not None for node in topology.nodes if node.shard in shards):
        edit += ", keep 'slots' only on the nodes that stay in the shard"
    return edit


def _replace_hint(domain: str, replicas: list[str]) -> str:
    replicas_with_nodes = "this replica with a node" if len(replicas) == 1 else "these replicas with nodes"
    old_nodes = "the old node" if len(replicas) == 1 else "the old nodes"
    preposition = "in" if domain == "zone" else "on"
    return (
        f"replace {replicas_with_nodes} {preposition} another {domain}. If the cluster is already "
        f"formed, list {old_nodes} under 'retire' and run '{REBALANCE}'"
    )
