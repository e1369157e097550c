"""Measures the contents of all slots, once per run, to decide which slots to move."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from itertools import chain

from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.deadline import note_progress
from clusterboot.base.slots import Slots
from clusterboot.core.goal.examine import Goal
from clusterboot.core.goal.forecast import apply_steps
from clusterboot.core.nodes.borrowed import SLOT_STATS, has_cpu_stats, with_cpu_stats
from clusterboot.core.nodes.views import View, group_pairs
from clusterboot.core.plan.contents import SlotUsage, oversized_slots, stats_on_value
from clusterboot.core.up.run import Run, poll_goal
from clusterboot.errors import Kind, NodeFailed, Problem, Refused, refusal, warning
from clusterboot.events import Note
from clusterboot.resize.rebalance.slot_survey import (
    describe_top_key,
    measure_load,
    read_contents,
    script_time,
)

# Seconds for which load is measured.
_LOAD_SECONDS = 60
# Seconds between countdown messages.
_COUNTDOWN_SECONDS = 5
# Max oversized slots to warn about. Each warning describes one key of its slot.
_MAX_WARNINGS = 3
_LABELS = {"keys": "all keys", "memory": "the memory", "load": "the load"}


async def measure_slots(run: Run, goal: Goal) -> Goal:
    """Measure all slots, and return the goal with the resulting moves. Raises Refused or NodeFailed.

    A dry run does not turn on load counting (CPU time per slot). If counting is needed but off, a dry run
    only warns that the moves are unknown.
    """
    balance = run.topology.balance
    if balance == "load" and run.dry_run:
        not_counting = _nodes_not_counting(_owners(goal))
        if not_counting:
            run.warn([_load_unknown_warning(not_counting)])
            return goal
    run.report(Note("measuring the contents of the slots"))
    contents = await read_contents(run.fleet, _owners(goal), balance)
    if balance == "load":
        contents = contents._replace(load=await _count_load_with_retries(run, goal))
    run.rebalance.contents = contents
    goal = await poll_goal(run)
    # Note progress, because the next checks may list the same keys again, and a repeat is not progress. This
    # call cannot hold off the timeout forever, because slots are measured only once per run.
    note_progress()
    run.warn(await _oversized_warnings(run, goal, contents))
    return goal


async def _count_load_with_retries(run: Run, goal: Goal) -> dict[int, int]:
    """Return the load of each slot.

    The measurement is repeated if a node restarts or takes over in the meantime. Such a node has counted only
    part of the load.
    """
    retry_note = ""  # added to the countdown messages of a repeated measurement
    while True:
        ownership_before = _ownership(goal)
        # If the owners change during the measurement, its result or error is discarded.
        try:
            load = await _count_load(run, _owners(goal), retry_note)
        except (NodeFailed, Refused):
            goal = await poll_goal(run)
            if _ownership(goal) == ownership_before:
                raise
        else:
            goal = await poll_goal(run)
            if _ownership(goal) == ownership_before:
                return load
        retry_note = " again after a restart or failover"


def _owners(goal: Goal) -> list[View]:
    return [view for view in goal.views.primaries if view.me.slots]


def _ownership(goal: Goal) -> set[tuple[str, Slots]]:
    """Return each owner's run ID and slots. A restart or failover changes the result."""
    return {(view.run_id, view.me.slots) for view in _owners(goal)}


def _nodes_not_counting(owners: Iterable[View]) -> list[View]:
    """Return the nodes that do not count load per slot."""
    return [view for view in owners if not has_cpu_stats(view.config)]


async def _count_load(run: Run, owners: Sequence[View], retry_note: str) -> dict[int, int]:
    """Return each slot's load over one minute. Where load counting is off, turn it on for that time."""
    not_counting = _nodes_not_counting(owners)
    # The setting's value that turns counting on depends on the server's kind and version.
    names_by_value = group_pairs((stats_on_value(view), view.name) for view in not_counting)
    for value, names in names_by_value.items():
        await run.boost.borrow(names, slot_stats=value)

    async def count_down() -> None:
        for seconds_left in range(_LOAD_SECONDS, 0, -_COUNTDOWN_SECONDS):
            run.report(Note(f"measuring slot load{retry_note}: {seconds_left} s left"))
            # All repeated measurements have the same `retry_note`, so only the first repeat counts as
            # progress. Otherwise, a node that keeps crashing would keep the run from ever timing out. The
            # countdown is negated, because only rising numbers are progress.
            note_progress(-seconds_left, key=("load", retry_note))
            await asyncio.sleep(min(seconds_left, _COUNTDOWN_SECONDS))

    script_time_before = await script_time(run.fleet, owners)
    load = await measure_load(run.fleet, owners, count_down)
    script_load = await script_time(run.fleet, owners) - script_time_before
    borrowed_names = chain.from_iterable(names_by_value.values())
    await run.boost.revert_borrowed(borrowed_names)
    run.warn(_check_load(counted=sum(load.values()), in_scripts=script_load))
    return load


def _check_load(counted: int, in_scripts: int) -> list[Problem]:
    """Return a warning if the slots' counters miss most of the load. Raises Refused if they have none.

    Servers assign a script's CPU time to a slot only if the script declares that it stays in that slot.
    """
    hint = "start each script with the line '#!lua', or set 'balance: memory' in the topology"
    if not counted and in_scripts > 0:
        message = (
            "the load cannot be balanced: it comes from Lua scripts that the nodes do not count by slot."
        )
        raise Refused(refusal("no-load", message, hint=hint))
    if not counted:
        message = f"there is no load to balance: the nodes counted none for any slot in {_LOAD_SECONDS} s."
        retry_hint = "retry while clients are active, or set 'balance: memory' in the topology"
        raise Refused(refusal("no-load", message, hint=retry_hint))
    at_least_uncounted = in_scripts - counted  # `counted` may include some of the scripts
    if at_least_uncounted > counted:
        message = (
            "most of the load is ignored: it comes from Lua scripts that the nodes do not count by slot."
        )
        return [warning("load-incomplete", message, hint=hint)]
    return []


def _load_unknown_warning(nodes: Sequence[View]) -> Problem:
    message = "cannot tell which slots would move: the nodes do not count load, and a dry run changes no "
    message += "settings."
    hint = "without --dry-run, load is measured for a minute before any slot moves. To preview the moves, "
    hint += "turn on counting, then repeat the dry run:"
    counting_settings = {}
    current_settings = {}
    for view in nodes:
        value = with_cpu_stats(view.config.get(SLOT_STATS, ""), stats_on_value(view))
        counting_settings[view.name] = {SLOT_STATS: value}
        current_settings[view.name] = {SLOT_STATS: view.config.get(SLOT_STATS, "no")}
    counting_lines = config_set_lines(counting_settings)
    restore_lines = config_set_lines(current_settings)
    extra_lines = (*counting_lines, "afterward, restore the setting:", *restore_lines)
    problem = warning("load-unknown", message, nodes[0].name, kind=Kind.LOAD_UNKNOWN)
    return problem.with_hint(hint, commands=counting_lines, extra_lines=extra_lines)


async def _oversized_warnings(run: Run, goal: Goal, contents: SlotUsage) -> list[Problem]:
    """Return warnings about slots that are larger than any primary's share. No move can balance them."""
    nodes = run.topology.without_leaving.nodes
    places = apply_steps(goal.target.places, chain(*goal.stages))
    weights = [node.weight for node in nodes if places[node.name].role == "primary"]
    if not weights:
        return []  # the plan ends before the new primaries take over
    largest_share_percent = 100 * max(weights) / sum(weights)
    warnings = []
    for slot in oversized_slots(weights, contents)[:_MAX_WARNINGS]:
        owner = next((view for view in _owners(goal) if slot in view.me.slots), None)
        if owner is None:
            continue  # the owner has just failed
        key_description = await describe_top_key(run.fleet, owner, slot, contents, read_only=run.dry_run)
        slot_percent = 100 * contents.sizes[slot] / sum(contents.sizes.values())
        key_remark = f"; {key_description}" if key_description else ""
        measure = _LABELS[contents.by]
        message = f"slot {slot} on {owner.name} alone accounts for {slot_percent:.0f}% of {measure}, "
        message += f"but a primary's share is {largest_share_percent:.0f}%, "
        message += f"so moving slots cannot help{key_remark}."
        hint = "split this key, rename the keys in this slot, or spread them over several hash tags"
        warnings.append(warning("slot-too-big", message, owner.name, hint=hint))
    return warnings
