"""Lists the settings that a run may change temporarily, for its dry run. `nodes/borrowed` says why."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.borrowed import MAX_KEYS_WITH_FULL_LOG, original_timers, originals_to_pin
from clusterboot.core.nodes.views import View
from clusterboot.core.plan.steps import Detach, MoveSlots, Replicate, TakeOver
from clusterboot.core.results import Forecast, PlannedSettings
from clusterboot.core.up.form import boost_skip_reason, replicas_lacking_keys
from clusterboot.core.up.new_primaries import find_new_primaries
from clusterboot.core.up.run import Run


def planned_settings(run: Run, goal: Goal, forecast: Forecast) -> PlannedSettings:
    """Return the settings that the run may change, and those that it may change even with --no-boost."""

    def settings(*, boosted: bool) -> tuple[str, ...]:
        names = _for_forming(run, goal, boosted=boosted)
        if run.rebalance.has_stages:
            names |= _for_stages(run, goal, forecast, boosted=boosted)
        return tuple(sorted(names))

    boost_allowed = run.request.boost and run.topology.boost
    return PlannedSettings(names=settings(boosted=boost_allowed), without_boost=settings(boosted=False))


def _for_forming(run: Run, goal: Goal, *, boosted: bool) -> set[str]:
    if not goal.plan.steps:
        return set()
    if boosted and boost_skip_reason(run, goal) is None:
        return _timers(goal.views.values())
    names = set()
    if boosted:
        names |= _timers(find_new_primaries(run, goal))
    if boosted or run.rebalance.has_stages:
        names |= _pins(replicas_lacking_keys(goal), stale_reads=True)
    return names


def _for_stages(run: Run, goal: Goal, forecast: Forecast, *, boosted: bool) -> set[str]:
    """Return the settings that these kinds of steps can need. The stages choose the nodes later."""
    kinds = {type(step) for step in forecast.steps}
    moves_replicas = Replicate in kinds
    sources = {step.node for step in forecast.steps if isinstance(step, MoveSlots)}
    owners_after = {name for name, place in forecast.after.items() if place.slots}
    drains_a_primary = not sources <= owners_after  # it or its replicas may then join another shard
    keys_in_jobs = sum(move.keys for move in run.rebalance.planned_moves if move.method == "atomic")
    names = _pins(
        goal.views.values(),
        elections=moves_replicas or TakeOver in kinds,
        stale_reads=moves_replicas or drains_a_primary,
        migration=moves_replicas or drains_a_primary,
        slot_stats=run.topology.balance == "load",
        sync_delay=boosted and moves_replicas,
        job_log=boosted and keys_in_jobs > MAX_KEYS_WITH_FULL_LOG,
    )
    if boosted:  # a detached replica joins as a new primary
        detached = {step.node for step in forecast.steps if isinstance(step, Detach)}
        names |= _timers(goal.views.only(detached).values())
    return names


def _timers(views: Iterable[View]) -> set[str]:
    return {setting for view in views for setting in original_timers(view, view.config)}


def _pins(views: Iterable[View], **wanted: bool) -> set[str]:
    return {setting for view in views for setting in originals_to_pin(view.config, **wanted)}
