"""Warns if the roles that a topology pins make a rebalance do something that is rarely meant. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import count

from clusterboot.base.wording import count_of, join_words, with_verb
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.views import Views, group_pairs
from clusterboot.core.plan.placement import declared_primaries, declared_role
from clusterboot.core.plan.steps import Failover
from clusterboot.core.results import Forecast
from clusterboot.errors import Problem, warning
from clusterboot.topology import Topology


def pin_warnings(topology: Topology, forecast: Forecast, views: Views) -> Iterator[Problem]:
    """Yield the warnings for a rebalance with this `forecast`. `views` show the cluster before the run."""
    pushed_out = _second_primaries(topology, forecast)
    for name, primary in pushed_out.items():
        message = (
            f"{name} and {primary} are in one shard, but the topology lists both as primaries. So this run "
            f"moves {name} to another shard."
        )
        hint = (
            "to keep them together, list only one as a primary. A node also counts as one if it has 'slots' "
            "or is named in a 'replica_of'"
        )
        yield warning("primaries-in-one-shard", message, name, peer=primary, hint=hint)
    undoing = _undoing_failovers(topology, forecast, views)
    failovers = [step for step in undoing if step.node not in pushed_out]
    if failovers:
        yield _pinned_roles_warning(topology, forecast, failovers, views)


def _second_primaries(topology: Topology, forecast: Forecast) -> Mapping[str, str]:
    """Return each replica that is pinned as a primary although its primary is too, with that primary."""
    pinned = declared_primaries(topology)
    # A former primary may have come back in another shard. It then only returns to its own.
    returning = set()
    for node in topology.nodes:
        if node.name in forecast.before and forecast.before[node.name].slots:
            returning.add(node.replica_of)
    pairs = {}
    for name, place in forecast.before.items():
        if name in pinned and place.primary in pinned and name not in returning:
            pairs[name] = place.primary
    return pairs


def _undoing_failovers(topology: Topology, forecast: Forecast, views: Views) -> Iterator[Failover]:
    """Yield the failovers that only a pinned role asks for, and that demote a former replica."""
    pinned_primaries = declared_primaries(topology)
    pinned_replicas = {node.name for node in topology.nodes if declared_role(node) == "replica"}
    for step in forecast.steps:
        if not isinstance(step, Failover) or step.peer in topology.leaving:
            continue
        # A restart erases the signs of a promotion, so the topology's word for it counts too.
        if step.peer in pinned_replicas or (step.node in pinned_primaries and was_promoted(views[step.peer])):
            yield step


def _pinned_roles_warning(
    topology: Topology, forecast: Forecast, failovers: list[Failover], views: Views
) -> Problem:
    action = "changes primaries"
    if all(was_promoted(views[step.peer]) for step in failovers):
        action = f"undoes {count_of(len(failovers), 'failover')}"
    successors = with_verb([step.node for step in failovers], "takes")
    message = f"this run {action}, only because the topology pins the roles: {successors} over."
    hint = (
        "to avoid that, remove 'role' and 'replica_of' from these nodes in the topology, and add if missing:"
    )
    shard_by_node = {node.name: node.shard for node in topology.nodes}
    members = group_pairs((place.primary or name, name) for name, place in forecast.after.items())
    unused_names = (f"s{number}" for number in count(1) if f"s{number}" not in shard_by_node.values())
    edits = []
    for step in failovers:
        shard = shard_by_node[step.node] or next(unused_names)
        final_primary = forecast.after[step.node].primary or step.node
        edits.append(f"'shard: {shard}' to {join_words(members[final_primary])}")
    first = failovers[0]
    return warning("roles-pinned", message, first.node, peer=first.peer, hint=hint, extra_lines=tuple(edits))
