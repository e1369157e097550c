"""Predicts the cluster after a run, by simulating how the run's steps change the nodes' places. Pure.

Simulating the first plan is not enough. A run plans again after each stage, and may then find more or
different steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from clusterboot.core.goal.examine import Goal
from clusterboot.core.goal.shard_roles import with_live_shard_roles
from clusterboot.core.goal.situation import current_places, rebalanced_target
from clusterboot.core.goal.stages import FRESH, balances_by_contents, next_target, plan_stages
from clusterboot.core.nodes.versions import mixed_formats
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.placement import Place, Places
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, Replicate, Restart, Step, TakeOver
from clusterboot.core.results import Forecast, RollResult
from clusterboot.core.safety.leaving import Leaver
from clusterboot.topology import Topology

# Max stages to simulate. One stage drains up to half of the primaries, so draining 1,000 primaries takes 10
# stages. The other kinds of step add a few more.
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
    names |= {leaver.id: leaver.name for leaver in leavers}
    before, down = _members(views, names)
    if not rebalance:
        places = dict(goal.target.places)
        # A member outside the target keeps its place, unless it is down. It then has no slots and no primary.
        for name, place in before.items():
            if name not in places:
                places[name] = FRESH if name in down else place
        return Forecast(before, after=places, down=down)
    current, _orphans = current_places(topology, views)
    usage = contents or SlotUsage(topology.balance, keys={})
    after, steps = _play_stages(topology, current, views, usage)
    after_first_plan = apply_steps(goal.target.places, chain.from_iterable(goal.stages))
    slots_known = contents is not None or not balances_by_contents(topology, views)
    if slots_known:
        more_steps = any(after_first_plan[name] != place for name, place in after.items())
    else:
        more_steps = True  # the slots in `after` are only an estimate, so a comparison would prove nothing
    return Forecast(
        before, after=after, down=down, steps=steps, slots_known=slots_known, more_steps=more_steps
    )


def forecast_takeover(
    topology: Topology, views: Views, names: Mapping[str, str], takeovers: Sequence[TakeOver]
) -> Forecast:
    """Return the members before and after a run that begins with `takeovers`.

    `topology` includes the retiring members. `views` also includes the members that the topology does not
    list. `names` maps the ID of each member that does not answer to its name.
    """
    before, down = _members(views, names)
    places = apply_steps(before, takeovers)
    places |= {name: FRESH for name in down if not places[name].slots}
    # Collect both the IDs and the names of the gone members, because `before` may list a member under either.
    gone = set(topology.gone)
    gone |= {names[id_] for id_ in topology.gone if id_ in names}
    unlisted = tuple(name for name in before if name not in topology.names and name not in gone)
    only_takeovers = Forecast(before, after=places, down=down, steps=tuple(takeovers), unlisted=unlisted)
    # The run stops after the takeovers, unless the topology lists exactly the working members and the working
    # members own all the slots.
    silent = set(topology.names) - views.keys()
    if unlisted or silent or any(places[name].slots for name in down):
        return only_takeovers
    listed = {name: places[name] for name in topology.names if name in places}
    current = fixed_places(topology, listed)
    # All listed nodes answer, so a name without a view is a lost primary that a replica still follows.
    if any(name not in views for name in current):
        return only_takeovers
    unmeasured = SlotUsage(topology.balance, keys={})
    after, later_steps = _play_stages(topology, current, views, unmeasured)
    steps = (*takeovers, *later_steps)
    slots_known = not balances_by_contents(topology, views)
    return Forecast(before, after=after, down=down, steps=steps, slots_known=slots_known, more_steps=True)


def forecast_roll(planned: RollResult) -> Forecast:
    """Return the members before and after `roll`.

    If `roll` empties a primary, that primary may get different slots back. The slots in the forecast are then
    only an estimate.
    """
    before = {}
    for row in planned.nodes:
        before[row.name] = Place(role=row.role or "primary", primary=row.primary, slots=row.slots)
    failovers = tuple(step for step in planned.steps if isinstance(step, Failover))
    emptied = any(isinstance(step, Restart) and step.emptied for step in planned.steps)
    return Forecast(before, after=apply_steps(before, failovers), steps=failovers, slots_known=not emptied)


def _members(views: Views, known_names: Mapping[str, str]) -> tuple[dict[str, Place], frozenset[str]]:
    """Return the current places of all members, and the members that are down. Fresh nodes are left out."""
    absent = {}
    # Name each member. Later sources override earlier ones: its address, `known_names`, and then its view.
    names = {}
    for peer in views.lines:
        if peer.id not in views.name_by_id and not peer.handshake:
            absent[peer.id] = peer
            names[peer.id] = peer.address if peer.ip else peer.id
    names |= known_names
    for id_, name in names.items():
        if name in views:
            # A node that came back empty has taken this member's name, so list the member under its ID.
            names[id_] = id_
    names |= views.name_by_id
    lines = []
    for view in views.values():
        knows_other_nodes = len(view.peers) > 1
        if knows_other_nodes or view.me.slots:
            lines.append(view.me)
    # An absent member keeps only the slots that no answering node serves.
    lines += [peer._replace(slots=peer.slots - views.served_slots) for peer in absent.values()]
    places = {}
    for line in lines:
        name = names[line.id]
        if line.primary_id:
            primary = names.get(line.primary_id, line.primary_id)  # use the ID if the primary has no name
            places[name] = Place("replica", primary)
        else:
            places[name] = Place("primary", slots=line.slots)
    down = frozenset(names[id_] for id_, peer in absent.items() if not peer.healthy)
    return places, down


def _play_stages(
    topology: Topology, current: Places, views: Views, contents: SlotUsage
) -> tuple[Places, tuple[Step, ...]]:
    """Simulate --rebalance. Return the final places of the nodes that stay, and the steps that it takes."""
    formats = mixed_formats(views)
    done: list[Step] = []
    removal_pending = bool(topology.leaving or topology.gone)
    for _ in range(_MAX_STAGES):
        with_roles = with_live_shard_roles(topology, current, formats)
        final = rebalanced_target(topology, with_roles, current, views)
        # As in a real run, one plan covers both the joining of new nodes and the first stage after that.
        places = next_target(with_roles, current, final).places
        # Pass no leavers. They only add steps that remove members, and such steps change no place.
        stages = plan_stages(with_roles, current, final, leavers=(), views=views, contents=contents)
        if stages:
            # Apply only the next stage, and then plan again. Failovers are applied all at once instead: each
            # is a stage of its own, and planning after each would be slow for hundreds of shards. The run's
            # first stage is always applied alone, because the nodes that have just joined may take over in
            # the plan that follows.
            failovers = [step for step in chain.from_iterable(stages) if isinstance(step, Failover)]
            is_first_stage = not done
            steps: Sequence[Step] = stages[0]
            if failovers and not is_first_stage:
                steps = failovers
            places = apply_steps(places, steps)
            done += steps
        elif removal_pending:
            removal_pending = False  # removing members changes no place, but a new plan follows
        else:
            break
        current = fixed_places(topology, places)
    staying = {name: place for name, place in places.items() if name not in topology.leaving}
    return staying, tuple(done)


def fixed_places(topology: Topology, places: Places) -> dict[str, Place]:
    """Return what `Situation.current` would contain if the nodes were in `places`, in the same order.

    A primary without slots is left out, because it is still free to take any place. The exception is a
    primary that has a replica that stays, or a retiring primary that has any replica.
    """
    fixed = {name: place for name, place in places.items() if place.slots}
    for name, place in places.items():
        primary = place.primary
        if not primary:
            continue
        primary_is_empty = primary not in fixed or not fixed[primary].slots
        primary_stays_empty = primary_is_empty and primary not in topology.leaving
        if name in topology.leaving and primary_stays_empty:
            continue  # this replica is retiring, so its empty primary is free to take another place
        fixed[name] = place
        fixed.setdefault(primary, FRESH)
    return fixed


def apply_steps(before: Places, steps: Iterable[Step]) -> dict[str, Place]:
    """Return the places after `steps`. Only steps that change roles or move slots have an effect."""
    places = dict(before)
    for step in steps:
        match step:
            case Failover(node, peer):
                inherited = places[peer]
                for name in _shard_of(peer, places):
                    places[name] = Place("replica", node)
                places[node] = inherited
            case TakeOver(node):
                # Find the lost primary through the replica's place, not through the step's `peer`. By now,
                # `peer` may be the name of an empty server at the lost primary's address.
                lost = places[node].primary or node
                inherited = places[lost]
                for name in _shard_of(lost, places):
                    places[name] = Place("replica", node)
                places[lost] = FRESH
                places[node] = inherited
            case Replicate(node, primary):
                for name in _shard_of(node, places):
                    places[name] = Place("replica", primary)
            case Detach(node):
                places[node] = FRESH
            case MoveSlots(node, peer, slots):
                places[node] = Place("primary", slots=places[node].slots - slots)
                places[peer] = Place("primary", slots=places[peer].slots | slots)
    return places


def _shard_of(node: str, places: Places) -> list[str]:
    """Return `node` and the nodes that replicate it."""
    return [name for name, place in places.items() if name == node or place.primary == node]
