"""Predicts the cluster that a run leaves behind, by playing the run through on the nodes' places. Pure.

The first plan is not enough. A run plans again after each stage, and may then find more or different steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.goal.examine import Goal
from clusterboot.goal.situation import current_places
from clusterboot.goal.stages import FRESH, balances_by_contents, final_target, next_target, plan_stages
from clusterboot.nodes.versions import mixed_formats
from clusterboot.nodes.views import Views
from clusterboot.plan.contents import SlotUsage
from clusterboot.plan.placement import Place, Places
from clusterboot.plan.restart_order import Restart
from clusterboot.plan.steps import Detach, Failover, MoveSlots, Replicate, Step, TakeOver
from clusterboot.results import Forecast, RollResult
from clusterboot.safety.leaving import Leaver
from clusterboot.topology import Topology

# Draining 1,000 primaries by halves takes 10 stages, and the other kinds of step a few more.
_MAX_STAGES = 40


def forecast_run(
    topology: Topology,
    goal: Goal,
    leavers: Sequence[Leaver] = (),
    contents: SlotUsage | None = None,
    *,
    rebalance: bool,
) -> Forecast:
    """Return the members before and after a run whose first goal is `goal`."""
    views = goal.views
    before, down = _members(goal, leavers)
    formed = {name: place for name, place in goal.target.places.items() if name in views}
    takeovers = tuple(step for step in goal.plan.steps if isinstance(step, TakeOver))
    # After its takeovers, a run stops if the topology lists a lost node, or omits a primary.
    whole = formed.keys() >= {*topology.names, *goal.target.primary_of.values()}
    if not (rebalance and whole and goal.target.slots == ALL_SLOTS):
        if not whole:
            formed = {name: place for name, place in formed.items() if name in before}
        absent = {name: FRESH if name in down else before[name] for name in before if name not in formed}
        return Forecast(before, formed | absent, down, takeovers)
    current = fixed_places(topology, formed) if takeovers else current_places(topology, views)[0]
    after, steps = _play_stages(topology, current, views, contents or SlotUsage(topology.balance, {}))
    listed = apply_steps(formed, chain(*goal.stages))
    after = {name: place for name, place in after.items() if name not in topology.leaving}
    known = contents is not None or not balances_by_contents(topology, views)
    more = bool(takeovers) or not known or any(listed[name] != place for name, place in after.items())
    return Forecast(before, after, down, (*takeovers, *steps), slots_known=known, more_steps=more)


def forecast_roll(planned: RollResult) -> Forecast:
    """Return the members before and after `roll`. An emptied primary may get other slots back."""
    before = {row.name: Place(row.role or "primary", row.primary, row.slots) for row in planned.nodes}
    failovers = tuple(step for step in planned.steps if isinstance(step, Failover))
    emptied = any(isinstance(step, Restart) and step.emptied for step in planned.steps)
    return Forecast(before, apply_steps(before, failovers), steps=failovers, slots_known=not emptied)


def _members(goal: Goal, leavers: Sequence[Leaver]) -> tuple[dict[str, Place], frozenset[str]]:
    """Return the current places of all members, and the members that are down. Fresh nodes are left out."""
    views = goal.views
    absent = {peer.id: peer for peer in views.lines if not (peer.id in views.name_by_id or peer.handshake)}
    names = {id_: peer.address if peer.ip else id_ for id_, peer in absent.items()}
    names |= {id_: name for name, id_ in goal.judge.ids.items()}
    names |= {leaver.id: leaver.name for leaver in leavers}
    for step in goal.plan.steps:
        if isinstance(step, TakeOver) and step.node in views:
            names[views[step.node].me.primary_id or ""] = step.peer
    # A node that came back empty has the name of the member that it was.
    names = {id_: id_ if name in views else name for id_, name in names.items()} | {**views.name_by_id}
    lines = [view.me for view in views.values() if len(view.peers) > 1 or view.me.slots]
    lines += [peer._replace(slots=peer.slots - views.served_slots) for peer in absent.values()]
    places = {
        names[line.id]: Place("replica", names.get(line.primary_id, line.primary_id))
        if line.primary_id
        else Place("primary", None, line.slots)
        for line in lines
    }
    return places, frozenset(names[id_] for id_, peer in absent.items() if not peer.healthy)


def _play_stages(
    topology: Topology, current: Places, views: Views, contents: SlotUsage
) -> tuple[Places, tuple[Step, ...]]:
    """Return the places after all stages of --rebalance, and the steps that lead there."""
    formats = mixed_formats(views)
    done: list[Step] = []
    for _ in range(_MAX_STAGES):
        final = final_target(topology, current, formats, rebalance=True)
        # As in a real run, new nodes join and the first stage follows without a new plan.
        places = next_target(topology, current, final).places
        if not (stages := plan_stages(topology, current, final, (), views, contents)):
            break
        # Each failover is a stage, but planning again after each would be slow for hundreds of shards.
        stage = [step for step in chain(*stages) if isinstance(step, Failover)] or stages[0]
        places = apply_steps(places, stage)
        current = fixed_places(topology, places)
        done += stage
    return places, tuple(done)


def fixed_places(topology: Topology, places: Places) -> dict[str, Place]:
    """Return the places that a look would find taken, in the order of `Situation.current`.

    A primary without slots is still free to take any place, unless it has a replica that stays.
    """
    fixed = {name: place for name, place in places.items() if place.slots}
    for name, place in places.items():
        if primary := place.primary:
            if name in topology.leaving and not (
                fixed.get(primary, FRESH).slots or primary in topology.leaving
            ):
                continue
            fixed[name] = place
            fixed.setdefault(primary, FRESH)
    return fixed


def apply_steps(before: Places, steps: Iterable[Step]) -> dict[str, Place]:
    """Return the places after the steps that change roles or move slots."""
    places = dict(before)
    for step in steps:
        match step:
            case Failover(node, peer):
                shard = [name for name, place in places.items() if peer in (name, place.primary)]
                places |= {**dict.fromkeys(shard, Place("replica", node)), node: places[peer]}
            case Replicate(node, primary):
                shard = [name for name, place in places.items() if node in (name, place.primary)]
                places |= dict.fromkeys(shard, Place("replica", primary))
            case Detach(node):
                places[node] = FRESH
            case MoveSlots(node, peer, slots):
                places[node] = Place("primary", None, places[node].slots - slots)
                places[peer] = Place("primary", None, places[peer].slots | slots)
    return places
