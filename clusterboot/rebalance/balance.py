"""Measures the contents of all slots, once per run, to decide which slots to move."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from itertools import chain

from clusterboot.base.command_lines import configure
from clusterboot.base.deadline import progress
from clusterboot.base.slots import Slots
from clusterboot.base.wording import join_words
from clusterboot.errors import Kind, NodeFailed, Problem, Refused, refusal, warning
from clusterboot.events import Note
from clusterboot.forming.run import Run, next_goal
from clusterboot.goal.examine import Goal
from clusterboot.nodes.borrowed import COUNTING, counts_load, with_load
from clusterboot.nodes.views import View, grouped
from clusterboot.plan.contents import Contents, load_word, oversized
from clusterboot.rebalance.slot_survey import count_load, read_contents, telling_key

# Seconds for which load is measured, and seconds between countdown messages.
_LOAD_SECONDS, _TELL_SECONDS = 60, 5
# Max oversized slots to warn about, each with one of its keys.
_MAX_NAMED = 3
_CALLED = {"keys": "all keys", "memory": "the memory", "load": "the load"}


async def read(run: Run, goal: Goal) -> Goal:
    """Measure all slots, and return the goal with the resulting moves. Raises Refused or NodeFailed.

    A dry run does not turn on load counting (CPU time per slot). If counting is needed but off, a dry run
    only warns that the moves are unknown.
    """
    by = run.topology.balance
    if by == "load" and run.dry_run and (silent := _silent(_owners(goal))):
        run.warn([_not_counted(silent)])
        return goal
    run.report(Note("measuring the contents of the slots"))
    contents = await read_contents(run.fleet, _owners(goal), by)
    if by == "load":
        contents = contents._replace(load=await _load(run, goal))
    run.rebalance.contents = contents
    goal = await next_goal(run)
    progress()  # this happens once per run, and the next checks may list the same keys again
    run.warn(await _oversized(run, goal, contents))
    return goal


async def _load(run: Run, goal: Goal) -> dict[int, int]:
    """Return the load of each slot.

    The measurement is repeated if a node restarts or takes over during it, because that node has counted only
    part of the load.
    """
    why = ""
    while True:
        served = _served(goal)
        try:
            load = await _count_load(run, _owners(goal), why)
        except (NodeFailed, Refused):
            goal = await next_goal(run)
            if served == _served(goal):
                raise
        else:
            goal = await next_goal(run)
            if served == _served(goal):
                return load
        why = " again after a restart or failover"


def _owners(goal: Goal) -> list[View]:
    return [view for view in goal.views.primaries if view.me.slots]


def _served(goal: Goal) -> set[tuple[str, Slots]]:
    """Return each owner's run ID and slots. A restart or failover changes the result."""
    return {(view.run_id, view.me.slots) for view in _owners(goal)}


def _silent(owners: Iterable[View]) -> list[View]:
    """Return the nodes that do not count load per slot."""
    return [view for view in owners if not counts_load(view.config)]


async def _count_load(run: Run, owners: Sequence[View], why: str) -> dict[int, int]:
    """Return each slot's load over one minute. Where load counting is off, turn it on for that time."""
    words = grouped((load_word(view), view.name) for view in _silent(owners))
    for word, names in words.items():
        await run.boost.hold(names, counting=word)

    async def wait() -> None:
        for seconds_left in range(_LOAD_SECONDS, 0, -_TELL_SECONDS):
            run.report(Note(f"measuring slot load{why}: {seconds_left} s left"))
            # Only the first measurement and one repeat count, or a node that keeps crashing would keep the
            # run from ever timing out.
            progress(-seconds_left, of=("load", why))
            await asyncio.sleep(min(seconds_left, _TELL_SECONDS))

    load = await count_load(run.fleet, owners, wait)
    await run.boost.release(chain(*words.values()))
    if not load:
        message = f"there is no load to balance: clients sent no commands with keys for {_LOAD_SECONDS} s."
        hint = "retry while clients are active, or set 'balance: memory' in the topology file"
        raise Refused(refusal("no-load", message, hint=hint))
    return load


def _not_counted(silent: Sequence[View]) -> Problem:
    message = (
        "cannot tell which slots would move: the nodes do not count load, and a dry run changes no settings."
    )
    own = join_words(sorted({f"'{view.config.get(COUNTING, 'no')}'" for view in silent}))
    hint = (
        "without --dry-run, load is measured for a minute before any slot moves. To preview the moves, turn "
        f"on counting (it stays on until you set it back to {own}), then repeat the dry run:"
    )
    commands = configure(
        {view.name: {COUNTING: with_load(view.config.get(COUNTING, ""), load_word(view))} for view in silent}
    )
    return warning(
        "load-unknown", message, silent[0].name, hint=hint, commands=commands, kind=Kind.LOAD_UNKNOWN
    )


async def _oversized(run: Run, goal: Goal, contents: Contents) -> list[Problem]:
    """Warn about slots that are each larger than any primary's share, because no move can balance them."""
    spots = goal.target.spots
    weights = [node.weight for node in run.topology.staying.nodes if spots[node.name].role == "primary"]
    share, warnings = 100 * max(weights) / sum(weights), []
    for slot in oversized(weights, contents)[:_MAX_NAMED]:
        owner = next((view for view in _owners(goal) if slot in view.me.slots), None)
        if owner is None:
            continue  # the owner has just failed
        key = await telling_key(run.fleet, owner, slot, contents, only_look=run.dry_run)
        part = 100 * contents.sizes[slot] / sum(contents.sizes.values())
        message = (
            f"slot {slot} on {owner.name} alone accounts for {part:.0f}% of {_CALLED[contents.by]}, but a "
            f"primary's share is {share:.0f}%, so moving slots cannot help{key and f'; {key}'}."
        )
        hint = "split this key, rename the keys in this slot, or spread them over several hash tags"
        warnings.append(warning("slot-too-big", message, owner.name, hint=hint))
    return warnings
