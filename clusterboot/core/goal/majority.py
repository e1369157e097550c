"""Chooses each shard's primary for `--rebalance`, so that the cluster can lose any host or zone. Pure.

A shard that fails over anyway gets the successor that spreads the primaries best. Any other shard keeps its
primary, unless the loss of one host or zone would leave too few primaries to elect a replica.

Failing back to the original primaries is preferred, because users set those up for the role, as with an AOF.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from clusterboot.core.goal.stages import FinalTarget, final_owners, is_movable, spread_replicas
from clusterboot.core.goal.whole_shards import can_swap_roles
from clusterboot.core.nodes.versions import RdbFormats, mixed_formats, rdb_readable
from clusterboot.core.nodes.views import Views, group_pairs
from clusterboot.core.plan.named_shards import with_fresh_shard_roles
from clusterboot.core.plan.placement import (
    Place,
    Places,
    declared_primaries,
    declared_role,
    fresh_primaries,
    placement_of,
)
from clusterboot.core.plan.primary_spread import Candidates, Choice, Domains, fewest_failovers, spread_out
from clusterboot.core.plan.shared_domains import failure_domains
from clusterboot.topology import Node, Topology


def with_spread_primaries(
    as_written: Topology, with_roles: Topology, current: Places, final: FinalTarget, views: Views
) -> FinalTarget:
    """Return `final`, with other primaries where that spreads them out.

    Only the roles in `as_written` are pinned. `with_roles` also has those chosen for its named shards.
    """
    nodes = {node.name: node for node in as_written.nodes}
    formats = mixed_formats(views)
    predecessors = final.predecessors
    owners = final_owners(with_roles, current, final)
    planned = {predecessors.get(name, name): nodes[name] for name in owners}
    replicas = group_pairs(_replicas_by_shard(as_written, current, final))
    serving = [name for name, place in current.items() if place.slots]
    pinned = declared_primaries(as_written)
    candidates = {}
    for shard in serving:
        if shard in planned:
            allowed = _allowed(planned[shard], replicas.get(shard, []), pinned, formats)
            fit = [node for node in allowed if _is_fit(node.name, shard, as_written, views)]
            candidates[shard] = [planned[shard], *fit]

    failing_over = {shard: members for shard, members in candidates.items() if shard in final.successors}
    choice = spread_out(planned, failing_over)
    # Wait until all shards are added or drained. An earlier failover could crowd a host during the moves.
    if planned.keys() == set(serving):
        choice = _keeping_majority(as_written, choice, candidates, formats)

    changed = {shard: node.name for shard, node in choice.items() if node != planned[shard]}
    if not changed:
        return final
    replacements = {planned[shard].name: name for shard, name in changed.items()}
    places = _with_replacements(final.placement.places, replacements)
    staying = with_roles.without_leaving
    return final._replace(
        placement=spread_replicas(staying, placement_of(staying, places, formats), formats),
        successors={**final.successors, **changed},
        passed_over=frozenset(replacements),
    )


def _with_replacements(places: Places, replacements: Mapping[str, str]) -> Places:
    """Return the places after some primaries are replaced. Each becomes a replica of its replacement."""
    changed = dict(places)
    for name, place in places.items():
        if replacement := replacements.get(place.primary or name):
            changed[name] = Place("replica", replacement)
    for primary, replacement in replacements.items():
        changed[replacement] = places[primary]
    return changed


def _keeping_majority(
    topology: Topology, choice: Choice, candidates: Candidates, formats: RdbFormats
) -> Choice:
    """Return a choice that survives the loss of any zone or, failing that, of any host; or else `choice`."""
    original = original_primaries(topology, formats)
    for domains in failure_domains(topology.without_leaving):
        if safe_choice := fewest_failovers(choice, candidates, domains, preferred=original):
            return safe_choice
    return choice


def original_primaries(topology: Topology, formats: RdbFormats) -> set[str]:
    """Return the primaries that the nodes which stay would have as a new cluster, before any failover."""
    return fresh_primaries(with_fresh_shard_roles(topology.without_leaving, formats), formats)


def unfit_replicas(topology: Topology, places: Places, views: Views, domains: Domains) -> list[str]:
    """Return the replicas that would leave none of the `domains` crowded, but are not fit to take over."""
    successors = _spreading_successors(topology, places, views, domains)
    return [name for shard, name in successors.items() if not _is_fit(name, shard, topology, views)]


def successors_without_pins(topology: Topology, places: Places, views: Views, domains: Domains) -> list[str]:
    """Return the replicas that would leave none of the `domains` crowded, if the topology pinned no roles."""
    nodes = tuple(node._replace(role=None, replica_of=None, slots=None) for node in topology.nodes)
    return list(_spreading_successors(topology._replace(nodes=nodes), places, views, domains).values())


def _spreading_successors(
    topology: Topology, places: Places, views: Views, domains: Domains
) -> dict[str, str]:
    """Return the replica to promote for each primary that has to go, whether or not that replica is fit."""
    nodes = {node.name: node for node in topology.nodes}
    formats = mixed_formats(views)
    replicas = group_pairs((place.primary, nodes[name]) for name, place in places.items())
    primaries = {name: nodes[name] for name, place in places.items() if place.slots}
    pinned = declared_primaries(topology)
    candidates = {}
    for shard, primary in primaries.items():
        candidates[shard] = [primary, *_allowed(primary, replicas.get(shard, []), pinned, formats)]
    original = original_primaries(topology, formats)
    choice = fewest_failovers(primaries, candidates, domains, preferred=original) or primaries
    return {shard: node.name for shard, node in choice.items() if node.name != shard}


def _allowed(
    primary: Node, replicas: Sequence[Node], pinned: Collection[str], formats: RdbFormats
) -> list[Node]:
    """Return the replicas that the topology's roles and the nodes' versions allow to replace `primary`."""
    if primary.name in pinned:
        return []
    readers = [formats.get(node.name) for node in (primary, *replicas)]
    allowed = []
    for node in replicas:
        is_readable = all(rdb_readable(formats.get(node.name), reader) for reader in readers)
        if is_readable and declared_role(node) != "replica":
            allowed.append(node)
    return allowed


def _is_fit(replica: str, primary: str, topology: Topology, views: Views) -> bool:
    """Whether the two nodes' settings allow a failover that the user has not asked for."""
    return replica not in topology.barred and can_swap_roles(views[replica], views[primary], topology, views)


def _replicas_by_shard(topology: Topology, current: Places, final: FinalTarget) -> Iterator[tuple[str, Node]]:
    """Yield each final replica with the shard that it is in when the failovers begin."""
    predecessors = final.predecessors
    final_primary_of = final.placement.primary_of
    for node in topology.nodes:
        if node.name not in final_primary_of:
            continue
        primary = final_primary_of[node.name]
        final_shard = predecessors.get(primary, primary)
        shard = current[node.name].primary if node.name in current else final_shard
        if shard is not None and (shard == final_shard or is_movable(node)):
            yield shard, node
