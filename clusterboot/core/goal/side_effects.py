"""Warns about what a run's changes of roles cost the application. The run goes ahead. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import groupby

from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.wording import count_of, join_few, with_verb
from clusterboot.core.application.odd_nodes import less_protected
from clusterboot.core.application.settings import PERSISTENCE_CAUTION, THEN_IN_FILES
from clusterboot.core.goal.forecast import apply_steps
from clusterboot.core.nodes.views import Views, group_pairs
from clusterboot.core.plan.placement import Places
from clusterboot.core.plan.steps import Replicate, Step
from clusterboot.core.plan.sync_order import sync_batches
from clusterboot.core.results import Forecast
from clusterboot.errors import Problem, warning
from clusterboot.topology import Topology

_MIN_REPLICAS = "min-replicas-to-write"


def lost_aof_warnings(topology: Topology, forecast: Forecast, views: Views) -> Iterator[Problem]:
    """Yield a warning if a run ends with fewer primaries that have an AOF.

    An AOF on a replica does not help in a power cut: the replica syncs from its primary when both come back.
    """
    with_aof = _nodes_with_aof(views)
    before = _slot_owners(forecast.before)
    after = _slot_owners(forecast.after)
    old_count = len(with_aof.intersection(before))
    new_count = len(with_aof.intersection(after))
    if new_count >= old_count:
        return
    named_elsewhere = _lacking_aof_of_retiring_nodes(topology, forecast.after, with_aof, views)
    lacking = [name for name in after if name not in with_aof and name not in named_elsewhere]
    if not lacking:
        return
    primaries = count_of(len(after), "primary", "primaries")
    message = f"after this run, {len(after) - new_count} of {primaries} "
    message += f"will have no AOF, so a power cut loses more writes: {join_few(lacking)}."
    hint = f"set 'appendonly yes' on these nodes, {THEN_IN_FILES}"
    yield warning("aof-given-up", message, lacking[0], hint=hint).with_remarks(PERSISTENCE_CAUTION)


def _nodes_with_aof(views: Views) -> set[str]:
    return {name for name, view in views.items() if view.info.get("aof_enabled") == "1"}


def _slot_owners(places: Places) -> list[str]:
    return [name for name, place in places.items() if place.slots]


def _lacking_aof_of_retiring_nodes(
    topology: Topology, after: Places, with_aof: Collection[str], views: Views
) -> set[str]:
    """Return the nodes that `application/settings` names, because they lack the AOF of retiring nodes."""
    if topology.leaving.isdisjoint(with_aof):
        return set()
    shards = group_pairs((place.primary or name, name) for name, place in after.items() if name in views)
    return set(less_protected(with_aof, shards.values(), views, topology.leaving))


def stopped_write_warnings(places: Places, steps: Iterable[Step], views: Views) -> Iterator[Problem]:
    """Yield a warning if primaries lack replicas for a while, as when two shards swap their only replicas.

    `steps` start from `places`. A shortage that outlasts the run is refused (see `refusals`).
    """
    required = {name: view.required_replicas for name, view in views.items()}
    fewest = _fewest_replicas(places, steps)
    blocked = {name: count for name, count in fewest.items() if count < required.get(name, 0)}
    if not blocked:
        return
    names = list(blocked)
    message = f"{with_verb(names, 'rejects')} all writes while replicas change shards and sync, "
    message += f"because of {_MIN_REPLICAS}."
    lowering = config_set_lines({name: {_MIN_REPLICAS: blocked[name]} for name in names})
    restoring = config_set_lines({name: {_MIN_REPLICAS: required[name]} for name in names})
    hint = "to keep writing with fewer copies, lower it for this run:"
    lines = (*lowering, "afterward, restore the setting:", *restoring)
    yield warning(
        "writes-stop-during-sync", message, names[0], hint=hint, commands=lowering, extra_lines=lines
    )


def _fewest_replicas(places: Places, steps: Iterable[Step]) -> dict[str, int]:
    """Return the lowest number of replicas of each slot owner that gives a replica to another shard."""
    fewest: dict[str, int] = {}
    for kind, stage in groupby(steps, key=type):
        if kind is not Replicate:
            places = apply_steps(places, stage)
            continue
        for batch in sync_batches(step for step in stage if isinstance(step, Replicate)):
            losing = [places[step.node].primary for step in batch]
            places = apply_steps(places, batch)
            counts = Counter(place.primary for place in places.values())
            for name in losing:
                if name and places[name].slots:
                    fewest[name] = min(counts[name], fewest.get(name, counts[name]))
    return fewest
