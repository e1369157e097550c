"""Warns if the roles that a topology pins do what is rarely meant, and says how to unpin them. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import count

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.wording import count_of, join_words, with_verb
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.placement import Places, declared_primaries, declared_role
from clusterboot.core.plan.steps import Failover
from clusterboot.core.results import Forecast
from clusterboot.errors import Problem, Remedy, warning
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
    edits = _shard_edits(topology, forecast.after, [step.node for step in failovers])
    first = failovers[0]
    return warning("roles-pinned", message, first.node, peer=first.peer, hint=hint, extra_lines=edits)


def unpin_remedy(topology: Topology, places: Places, successors: Sequence[str]) -> Remedy | None:
    """Return how to let the replicas in `successors` take over, or None if their shards have no pins."""
    members = {name for successor in successors for name in _shard_of(successor, places)}
    pinned = [node.name for node in topology.nodes if node.name in members and declared_role(node)]
    if not pinned:
        return None
    start = f"unless you are taking a host out, remove the pinned roles of {join_words(pinned)}"
    # Without `replicas`, or beside pinned primaries, a node that has no role might count as one more primary.
    if topology.replicas and not declared_primaries(topology):
        return Remedy(hint=f"{start} from the topology, and run '{REBALANCE}'")
    hint = f"{start} ('role', 'replica_of'), add this if missing, and run '{REBALANCE}':"
    return Remedy(hint=hint, extra_lines=_shard_edits(topology, places, successors))


def _shard_edits(topology: Topology, places: Places, names: Sequence[str]) -> tuple[str, ...]:
    """Return the edits that keep the shard of each node in `names` together, once its roles are unpinned."""
    shard_by_node = {node.name: node.shard for node in topology.nodes}
    unused_names = (f"s{number}" for number in count(1) if f"s{number}" not in shard_by_node.values())
    edits = []
    for name in names:
        shard = shard_by_node[name] or next(unused_names)
        edits.append(f"'shard: {shard}' to {join_words(_shard_of(name, places))}")
    return tuple(edits)


def _shard_of(name: str, places: Places) -> list[str]:
    primary = places[name].primary or name
    return [other for other, place in places.items() if primary in (other, place.primary)]
