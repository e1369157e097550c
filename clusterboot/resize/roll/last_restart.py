"""Finds the restart at which an earlier run may have stopped, and the nodes to compare it with. Pure.

A run stops at the first group that comes back weaker, or is killed first. So only the group that has
restarted last can be such a group, and the other shards show how it used to be. Nodes may differ on purpose,
as with an AOF only on replicas, or an extra replica without one. So a node is suspected of having lost
persistence only if its shard now has fewer nodes with that than every other shard.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from clusterboot.core.acceptance import Risk
from clusterboot.core.nodes.leftover_settings import is_barred
from clusterboot.core.nodes.replication_history import has_joined_since_start
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.safety.fitness import NodeSetup
from clusterboot.resize.roll.restart_order import Group
from clusterboot.resize.roll.weakened_nodes import lost_persistence_risks, opened_risks, shrunk_risks
from clusterboot.topology import Topology

_Shard = Sequence[NodeSetup]


def last_restarted(views: Views, groups: Iterable[Group], finished: Collection[str]) -> list[Group]:
    """Return the restarted nodes of each group that may have been the last to restart.

    The `finished` nodes are known to have restarted, even if they have rejoined with a new ID.
    """
    uptimes = {
        name: view.uptime
        for name, view in views.items()
        if name in finished or not has_joined_since_start(view)
    }
    # Uptimes are whole seconds, and are not read at the same instant.
    longest = min(uptimes.values(), default=0) + 1
    restarted = (tuple(name for name in group if name in uptimes) for group in groups)
    return [group for group in restarted if any(uptimes[name] <= longest for name in group)]


def suspected_risks(
    name: str, restarted: Group, setups: Mapping[str, NodeSetup], topology: Topology, *, is_skipped: bool
) -> Iterator[Risk]:
    """Yield the ways in which its restart has probably weakened `name`, one of the `restarted` nodes.

    `is_skipped` means that this run does not restart the node again.
    """
    node = setups[name]
    views = Views({other: setup.view for other, setup in setups.items()})
    primary = views.primary_of(node.view)
    shards = group_pairs((views.primary_of(setup.view).name, setup) for setup in setups.values())
    touched = {views.primary_of(views[other]).name for other in restarted}
    untouched = {owner: shard for owner, shard in shards.items() if owner not in touched}
    if not untouched:
        # A loss cannot be told from a difference on purpose. Assume a loss if the run seems to be resumed.
        others = [setup for other, setup in setups.items() if other not in restarted]
        if others and is_skipped:
            yield from opened_risks(node, others, primary, topology)
            yield from _suspected_shrinking(node.view, primary)
            yield from lost_persistence_risks(node, min(others, key=lambda other: other.durability))
        return
    yield from opened_risks(node, [setups[owner] for owner in untouched], primary, topology)
    yield from _suspected_shrinking(node.view, primary)
    if model := _lost_persistence(node, shards[primary.name], untouched.values()):
        yield from lost_persistence_risks(node, model)


def _suspected_shrinking(node: View, primary: View) -> Iterator[Risk]:
    if is_barred(node):  # it takes over only in a planned failover, which has its own check
        return
    for risk in shrunk_risks(node, primary):
        way_out = "" if risk.cost else "if it is meant to be small, set 'cluster-replica-no-failover yes'"
        yield risk._replace(problem=risk.problem.with_remarks(way_out))


def _lost_persistence(node: NodeSetup, own_shard: _Shard, others: Collection[_Shard]) -> NodeSetup | None:
    """Return a node of the `others` with the best persistence that `node` and its shard lack."""
    models = {setup.durability: setup for shard in others for setup in shard}
    for level in sorted(models, reverse=True):
        has_fewest = all(_count(own_shard, level) < _count(other, level) for other in others)
        if level > node.durability and has_fewest:
            return models[level]
    return None


def _count(shard: _Shard, level: int) -> int:
    """Return how many nodes of a shard are at least that durable."""
    return sum(node.durability >= level for node in shard)
