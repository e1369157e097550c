"""Describe a cluster before and after a run. The terminal and the job summary share these descriptions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from clusterboot.base.wording import count_of
from clusterboot.core.plan.contents import BalanceTotals
from clusterboot.core.plan.placement import Places
from clusterboot.core.plan.steps import Failover, MoveSlots, TakeOver
from clusterboot.core.results import Forecast, UpResult
from clusterboot.render.words import cluster_shape, format_size, large_count, node_label, sanitize
from clusterboot.topology.model import Balance

# The singular and plural for each of the numbers that `_counts` returns.
_NOUNS = (("node", "nodes"), ("primary", "primaries"), ("replica", "replicas"))


def headline(result: UpResult) -> str:
    """Return the shape of the cluster or, for a dry run, how it would change."""
    if result.forecast is not None:
        return summary(result.forecast)
    shape = cluster_shape(result.topology, result.target, meet_only=result.mesh_only)
    # `joined` counts the current members. It is None unless this is a dry run with `mesh_only`.
    has_same_node_count = result.joined is None or result.joined == len(result.topology.nodes)
    if has_same_node_count:
        return shape
    return f"{result.joined} → {shape}"


def summary(forecast: Forecast) -> str:
    """Return a summary such as "6 nodes, 3 → 6 primaries, 3 → 0 replicas; 8,192 slots move"."""
    old_counts = _counts(forecast.before, forecast.down)
    new_counts = _counts(forecast.after, forecast.down)
    phrases = []
    for old, new, (singular, plural) in zip(old_counts, new_counts, _NOUNS, strict=True):
        if old != new:
            phrases.append(f"{old} → {count_of(new, singular, plural)}")
        elif new > 0:
            phrases.append(count_of(new, singular, plural))
    clauses = [", ".join(phrases), ", ".join(_other_changes(forecast))]
    return "; ".join(clause for clause in clauses if clause)


def _counts(places: Places, down: frozenset[str]) -> tuple[int, int, int]:
    """Count nodes, primaries and replicas. The role of a node that is down counts only if it owns slots."""
    roles = [place.role for name, place in places.items() if place.slots or name not in down]
    return len(places), roles.count("primary"), roles.count("replica")


def _other_changes(forecast: Forecast) -> Iterator[str]:
    """Yield the changes that the numbers of nodes and roles do not show."""
    before = forecast.before
    after = forecast.after
    removed = before.keys() - after.keys()
    added = after.keys() - before.keys()
    replaced_count = min(len(removed), len(added))
    if replaced_count:
        yield f"{count_of(replaced_count, 'node is', 'nodes are')} replaced"
    failovers = [step for step in forecast.steps if isinstance(step, Failover | TakeOver)]
    successors = {step.node for step in failovers}
    if successors:
        yield f"{count_of(len(successors), 'replica takes', 'replicas take')} over"
    moved_replicas = 0
    for name in before.keys() & after.keys():
        old_primary = before[name].primary
        new_primary = after[name].primary
        if not old_primary or not new_primary:
            continue  # it is a primary before or after the run
        # A replica that follows its primary's successors stays in its shard.
        shard_primary = old_primary
        for step in failovers:
            if step.peer == shard_primary:
                shard_primary = step.node
        if new_primary != shard_primary:
            moved_replicas += 1
    if moved_replicas:
        yield count_of(moved_replicas, "replica moves", "replicas move")
    if not forecast.slots_known:
        yield "slots may move"
        return
    moved_slots = sum(len(step.slots) for step in forecast.steps if isinstance(step, MoveSlots))
    if moved_slots:
        verb = "moves" if moved_slots == 1 else "move"
        yield f"{large_count(moved_slots, 'slot')} {verb}"


def now_and_after(forecast: Forecast, name: str, balanced: BalanceTotals | None = None) -> tuple[str, str]:
    """Describe a node before and after the run. A replica's current primary is named only if it changes."""
    return _describe_now(forecast, name, balanced), _describe_after(forecast, name, balanced)


def _describe_now(forecast: Forecast, name: str, balanced: BalanceTotals | None) -> str:
    old = forecast.before.get(name)
    if old is None:
        return "new"
    if name in forecast.down:
        return f"down, {large_count(len(old.slots), 'slot')}" if old.slots else "down"
    if old.primary:  # it is a replica
        new = forecast.after.get(name)
        new_primary = new.primary if new else None
        changes_primary = new_primary is not None and new_primary != old.primary
        return f"replica of {sanitize(node_label(old.primary))}" if changes_primary else "replica"
    if balanced and name in balanced.before:
        return f"primary, {share_of(balanced.by, balanced.before, name)}"
    return f"primary, {large_count(len(old.slots), 'slot')}"


def _describe_after(forecast: Forecast, name: str, balanced: BalanceTotals | None) -> str:
    new = forecast.after.get(name)
    if new is None:
        return "removed"
    if name in forecast.down:
        return "down"
    is_replica = bool(new.primary)
    if is_replica or not forecast.slots_known:
        return new.role
    if balanced and name in balanced.after:
        return f"primary, {share_of(balanced.by, balanced.after, name)}"
    return f"primary, {large_count(len(new.slots), 'slot')}"


def share_of(by: Balance, amounts: Mapping[str, int], name: str) -> str:
    """Return a primary's amount and its share of the total, such as "1.2 GB (33%)".

    If `by` is "load", only the share is returned.
    """
    if name not in amounts:
        return ""
    amount = amounts[name]
    total = max(1, sum(amounts.values()))  # never divide by zero
    share = f"{100 * amount / total:.0f}%"
    if by == "load":
        return share
    if by == "memory":
        return f"{format_size(amount)} ({share})"
    return f"{amount:,} ({share})"
