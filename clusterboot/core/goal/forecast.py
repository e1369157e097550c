"""Predicts the cluster that a run leaves behind, by playing the run through on the nodes' places. Pure.

The first plan is not enough. A run plans again after each stage, and may then find more or different steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from clusterboot.core.goal.examine import Goal
from clusterboot.core.goal.situation import current_places
from clusterboot.core.goal.stages import FRESH, balances_by_contents, final_target, next_target, plan_stages
from clusterboot.core.nodes.versions import mixed_formats
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.placement import Place, Places
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, Replicate, Restart, Step, TakeOver
from clusterboot.core.results import Forecast, RollResult
from clusterboot.core.safety.leaving import Leaver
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
    names = {id_: name for name, id_ in goal.judge.ids.items()}
    before, down = _members(views, names | {leaver.id: leaver.name for leaver in leavers})
    formed = {**goal.target.places}
    if not rebalance:
        absent = {name: FRESH if name in down else before[name] for name in before if name not in formed}
        return Forecast(before, formed | absent, down)
    current = current_places(topology, views)[0]
    after, steps = _play_stages(topology, current, views, contents or SlotUsage(topology.balance, {}))
    listed = apply_steps(formed, chain(*goal.stages))
    known = contents is not None or not balances_by_contents(topology, views)
    more = not known or any(listed[name] != place for name, place in after.items())
    return Forecast(before, after, down, steps, slots_known=known, more_steps=more)


def forecast_takeover(
    topology: Topology, views: Views, names: Mapping[str, str], takeovers: Sequence[TakeOver]
) -> Forecast:
    """Return the members before and after a run that begins with `takeovers`.

    `topology` includes the retiring members, and `views` also the unlisted ones. `names` has the names of the
    members that do not answer, by ID.
    """
    before, down = _members(views, names)
    places = apply_steps(before, takeovers)
    places |= {name: FRESH for name in down if not places[name].slots}
    gone = {*topology.gone, *map(names.get, topology.gone)}
    unlisted = tuple(name for name in before if name not in topology.names and name not in gone)
    # The run continues only if the topology lists exactly the working members, and these own all the slots.
    if unlisted or {*topology.names} - views.keys() or any(places[name].slots for name in down):
        return Forecast(before, places, down, tuple(takeovers), unlisted=unlisted)
    current = fixed_places(topology, {name: places[name] for name in topology.names if name in places})
    if current.keys() - views.keys():  # a replica still follows a lost node
        return Forecast(before, places, down, tuple(takeovers))
    after, steps = _play_stages(topology, current, views, SlotUsage(topology.balance, {}))
    known = not balances_by_contents(topology, views)
    return Forecast(before, after, down, (*takeovers, *steps), slots_known=known, more_steps=True)


def forecast_roll(planned: RollResult) -> Forecast:
    """Return the members before and after `roll`. An emptied primary may get other slots back."""
    before = {row.name: Place(row.role or "primary", row.primary, row.slots) for row in planned.nodes}
    failovers = tuple(step for step in planned.steps if isinstance(step, Failover))
    emptied = any(isinstance(step, Restart) and step.emptied for step in planned.steps)
    return Forecast(before, apply_steps(before, failovers), steps=failovers, slots_known=not emptied)


def _members(views: Views, known_names: Mapping[str, str]) -> tuple[dict[str, Place], frozenset[str]]:
    """Return the current places of all members, and the members that are down. Fresh nodes are left out."""
    absent = {peer.id: peer for peer in views.lines if not (peer.id in views.name_by_id or peer.handshake)}
    names = {id_: peer.address if peer.ip else id_ for id_, peer in absent.items()}
    names |= known_names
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
    """Return the places of the nodes that stay after --rebalance, and the steps that lead there."""
    formats = mixed_formats(views)
    done: list[Step] = []
    retiring = bool(topology.leaving or topology.gone)
    for _ in range(_MAX_STAGES):
        final = final_target(topology, current, formats, rebalance=True)
        # As in a real run, new nodes join and the first stage follows without a new plan.
        places = next_target(topology, current, final).places
        if not (stages := plan_stages(topology, current, final, (), views, contents)):
            if not retiring:
                break
            stages, retiring = ((),), False  # removing members changes no place, but a new plan follows
        # Each failover is a stage, but planning again after each would be slow for hundreds of shards.
        # The first one does need a new plan, in which the nodes that have just joined may take over.
        failovers = [step for step in chain(*stages) if isinstance(step, Failover)]
        stage = failovers if failovers and done else stages[0]
        places = apply_steps(places, stage)
        current = fixed_places(topology, places)
        done += stage
    return {name: place for name, place in places.items() if name not in topology.leaving}, tuple(done)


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
            case TakeOver(node):
                # The step's `peer` may by now be the name of an empty server at the lost primary's address.
                lost = places[node].primary or node
                shard = [name for name, place in places.items() if place.primary == lost]
                places |= {**dict.fromkeys(shard, Place("replica", node)), lost: FRESH, node: places[lost]}
            case Replicate(node, primary):
                shard = [name for name, place in places.items() if node in (name, place.primary)]
                places |= dict.fromkeys(shard, Place("replica", primary))
            case Detach(node):
                places[node] = FRESH
            case MoveSlots(node, peer, slots):
                places[node] = Place("primary", None, places[node].slots - slots)
                places[peer] = Place("primary", None, places[peer].slots | slots)
    return places
