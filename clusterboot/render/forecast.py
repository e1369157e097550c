"""The words for a cluster before and after a run, which the terminal and the job summary share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from clusterboot.base.wording import count_of
from clusterboot.core.plan.contents import BalanceTotals
from clusterboot.core.plan.placement import Places
from clusterboot.core.plan.steps import Failover, MoveSlots, TakeOver
from clusterboot.core.results import Forecast, UpResult
from clusterboot.render.words import cluster_shape, format_size, large_count, node_label, sanitize
from clusterboot.topology.model import Balance

_NOUNS = (("node", "nodes"), ("primary", "primaries"), ("replica", "replicas"))


def headline(result: UpResult) -> str:
    """Return the shape of the cluster or, for a dry run, how it would change."""
    if result.forecast is None:
        before = "" if result.joined in (None, len(result.topology.nodes)) else f"{result.joined} → "
        return before + cluster_shape(result.topology, result.target, meet_only=result.mesh_only)
    return summary(result.forecast)


def summary(forecast: Forecast) -> str:
    """Return "6 nodes, 3 → 6 primaries, 3 → 0 replicas; 8,192 slots move"."""
    before, after = _counts(forecast.before, forecast.down), _counts(forecast.after, forecast.down)
    counts = [
        ("" if old == new else f"{old} → ") + count_of(new, *noun)
        for old, new, noun in zip(before, after, _NOUNS, strict=True)
        if old or new
    ]
    return "; ".join(filter(None, (", ".join(counts), ", ".join(_other_changes(forecast)))))


def _counts(places: Places, down: frozenset[str]) -> tuple[int, int, int]:
    """Count nodes, primaries and replicas. A node that is down has a role only while it owns slots."""
    roles = [place.role for name, place in places.items() if place.slots or name not in down]
    return len(places), roles.count("primary"), roles.count("replica")


def _other_changes(forecast: Forecast) -> Iterator[str]:
    """Yield the changes that the numbers of nodes and roles do not show."""
    before, after = forecast.before, forecast.after
    if replaced := min(len(before.keys() - after.keys()), len(after.keys() - before.keys())):
        yield f"{count_of(replaced, 'node is', 'nodes are')} replaced"
    successors = {step.peer: step.node for step in forecast.steps if isinstance(step, Failover | TakeOver)}
    if successors:
        yield f"{count_of(len(successors), 'replica takes', 'replicas take')} over"
    pairs = ((before[name].primary, after[name].primary) for name in before if name in after)
    if moved := sum(successors.get(old, old) != new for old, new in pairs if old and new):
        yield count_of(moved, "replica moves", "replicas move")
    if not forecast.slots_known:
        yield "slots may move"
    elif slots := sum(len(step.slots) for step in forecast.steps if isinstance(step, MoveSlots)):
        yield f"{large_count(slots, 'slot')} {'moves' if slots == 1 else 'move'}"


def now_and_after(forecast: Forecast, name: str, balanced: BalanceTotals | None = None) -> tuple[str, str]:
    """Describe a node before and after the run. A replica's current primary is named only if it changes."""
    old, new = forecast.before.get(name), forecast.after.get(name)
    if old is None:
        now = "new"
    elif name in forecast.down:
        now = f"down, {large_count(len(old.slots), 'slot')}" if old.slots else "down"
    elif old.primary:
        moves = new is not None and new.primary not in (None, old.primary)
        now = f"replica of {sanitize(node_label(old.primary))}" if moves else "replica"
    else:
        share = balanced and share_of(balanced.by, balanced.before, name)
        now = f"primary, {share or large_count(len(old.slots), 'slot')}"
    if new is None or name in forecast.down:
        return now, "down" if new else "removed"
    if new.primary or not forecast.slots_known:
        return now, new.role
    share = balanced and share_of(balanced.by, balanced.after, name)
    return now, f"primary, {share or large_count(len(new.slots), 'slot')}"


def share_of(by: Balance, amounts: Mapping[str, int], name: str) -> str:
    """Return a primary's amount and its share of the total: "1.2 GB (33%)". Load shows only the share."""
    if name not in amounts:
        return ""
    share = f"{100 * amounts[name] / max(1, sum(amounts.values())):.0f}%"
    if by == "load":
        return share
    return f"{format_size(amounts[name]) if by == 'memory' else format(amounts[name], ',')} ({share})"
