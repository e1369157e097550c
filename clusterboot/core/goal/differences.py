"""Warns where a running cluster will still differ from its topology after a run. Pure.

Each warning that mentions --rebalance has a matching step in `stages`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain

from clusterboot.base.command_lines import REBALANCE, UP
from clusterboot.base.slots import Slots
from clusterboot.base.wording import count_of, inflect, join_few, join_words
from clusterboot.core.goal.majority import successors_without_pins, unfit_replicas
from clusterboot.core.goal.pins import unpin_remedy
from clusterboot.core.goal.primaries import more_primaries_hint, primaries_value
from clusterboot.core.goal.situation import Situation, rebalanced_target
from clusterboot.core.goal.stages import final_owners, slots_owned_and_wanted
from clusterboot.core.nodes.versions import RdbFormats, failover_warnings, rdb_readable
from clusterboot.core.plan.crowding import crowding_message, crowding_warnings
from clusterboot.core.plan.placement import (
    Placement,
    Places,
    declared_primaries,
    declared_role,
    few_primaries_warnings,
    place_nodes,
)
from clusterboot.core.plan.primary_spread import MIN_PRIMARIES, Domains, crowded_domain
from clusterboot.core.plan.shared_domains import failure_domains
from clusterboot.core.plan.shares import SlotsOrWeights, plan_moves, slot_shares
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.errors import Kind, Problem, Remedy, warning
from clusterboot.topology import Node, Topology
from clusterboot.topology.machines import with_machines_from_file

_DEMOTE_HINT = f"run '{REBALANCE}' to turn the extra primaries into replicas"


def _failover_warning(fact: str, node: str, peer: str | None, hint: str) -> Problem:
    message = f"{fact}. The roles from the failover are kept."
    return warning("failed-over", message, node, peer=peer, hint=hint, kind=Kind.FAILOVER)


def difference_warnings(situation: Situation) -> Iterator[Problem]:
    """Yield a warning for every way in which the cluster still differs from the topology after the run."""
    for rule in _RULES:
        yield from rule(situation)


def _weak_placement(situation: Situation) -> Iterator[Problem]:
    """Yield the placement's warnings, but skip "no slots" for primaries that are about to receive slots."""
    if situation.rebalance and not situation.measured:
        # No moves are planned until the slots are measured, so assume that every node may receive slots.
        receivers = set(situation.target.places)
    else:
        steps = chain.from_iterable(situation.stages)
        receivers = {step.peer for step in steps if isinstance(step, MoveSlots)}
    for problem in situation.target.warnings:
        if problem.kind is Kind.NO_SLOTS and problem.node in receivers:
            continue
        if problem.kind is Kind.FEW_PRIMARIES:
            # Count the primaries again, and include retiring primaries that still have slots after the run.
            # Without --rebalance, they keep their slots and therefore their votes.
            places = situation.after_run.places
            leaving = situation.topology.leaving
            roles = [place.role for name, place in places.items() if place.slots or name not in leaving]
            yield from few_primaries_warnings(roles.count("primary"))
        else:
            yield problem


def _roles_differ(situation: Situation) -> Iterator[Problem]:
    topology = situation.as_written.without_leaving
    formats = situation.formats
    layouts = [situation.fresh]
    if formats:
        # The nodes run mixed versions, but the cluster may have been formed before they did. So also try the
        # layout that ignores versions, and use the layout that causes fewer warnings.
        layouts.append(place_nodes(topology))
    from_file = with_machines_from_file(topology)
    if from_file != topology:  # the script of `plan` knows only the machines that the file shows
        layouts.append(place_nodes(from_file))
    # The roles in a new cluster say nothing about a cluster that was formed in another way. Nor do they
    # matter if the topology says that any node of a shard may be its primary.
    is_formed_from_file = any(_has_fresh_shards(situation.staying, fresh) for fresh in layouts)
    if topology.named_shards or not is_formed_from_file:
        layouts = [Placement(places={})]
    warnings_by_layout = [
        list(role_warnings(topology, fresh, situation.staying, formats)) for fresh in layouts
    ]
    yield from min(warnings_by_layout, key=len)


def _majority_at_risk(situation: Situation) -> Iterator[Problem]:
    """Yield a warning if too many primaries share a zone or a host, and failovers can end that.

    To win an election, a replica needs votes from a majority of the primaries that serve slots.
    """
    places = situation.after_run.places
    owners = [name for name, place in places.items() if place.slots]
    if situation.mid_failover or len(owners) < MIN_PRIMARIES:
        return
    for domains in failure_domains(situation.topology):
        crowded = crowded_domain(owners, domains)
        # With two zones or hosts, one of them always has half of the primaries (`two_domain_warnings`).
        domain_count = len({domains.get(name, name) for name in places})
        if crowded is None or domain_count < 3:
            continue
        successors, remedy = _way_to_spread(situation, owners, domains)
        if successors:
            message = crowding_message(owners, domains, crowded)
            first = successors[0]
            yield warning("majority-at-risk", message, first, peer=places[first].primary, **remedy)
            return


def _crowded_by_design(situation: Situation) -> Iterator[Problem]:
    if situation.mid_failover:
        return
    topology = situation.as_written
    placement = situation.after_run
    owners = [name for name, place in placement.places.items() if place.slots]
    if situation.rebalance:
        topology = topology.without_leaving
        owners = final_owners(situation.topology, situation.current, situation.final)
    yield from crowding_warnings(topology, owners, placement.primary_of)


def _way_to_spread(
    situation: Situation, owners: Collection[str], domains: Domains
) -> tuple[list[str], Remedy]:
    """Return the replicas that have to take over so that no domain is crowded, and how to get there."""
    topology = situation.as_written
    places = situation.after_run.places
    if successors := _successors_ending_risk(situation, owners, domains):
        return successors, Remedy(hint=f"run '{REBALANCE}' to spread the primaries out again")
    if unfit := unfit_replicas(topology, places, situation.views, domains):
        hint = f"to let {join_words(unfit)} take over, check cluster-replica-no-failover, maxmemory and "
        hint += f"masterauth in {inflect('its shard', unfit)}. Then run '{REBALANCE}'"
        return unfit, Remedy(hint=hint)
    successors = successors_without_pins(topology, places, situation.views, domains)
    if remedy := unpin_remedy(topology, places, successors):
        return successors, remedy
    return [], Remedy()


def _successors_ending_risk(situation: Situation, owners: Collection[str], domains: Domains) -> list[str]:
    """Return the primaries that a later --rebalance would add to `owners`, if no domain is crowded then."""
    if situation.rebalance:
        return []  # this run already makes every failover that it can
    topology = situation.topology
    rebalanced = rebalanced_target(situation.as_written, topology, situation.current, situation.views)
    owners_after = final_owners(topology, situation.current, rebalanced)
    if crowded_domain(owners_after, domains):
        return []
    return [name for name in owners_after if name not in owners]


def _shards_split(situation: Situation) -> Iterator[Problem]:
    """Yield a warning for each node of a named shard that is in another live shard than its primary."""
    current = situation.staying
    if situation.mid_failover:
        return
    for node in situation.topology.nodes:
        name = node.name
        primary = node.replica_of
        if node.shard is None or primary is None or name not in current or primary not in current:
            continue
        live_shard = current[name].primary or name
        right_shard = current[primary].primary or primary
        if live_shard != right_shard:
            message = f"{name} and {primary} have 'shard: {node.shard}', but are in different shards."
            hint = f"'{REBALANCE}' moves {name}; or change the topology"
            yield warning(
                "replica-moved", message, name, peer=current[name].primary, hint=hint, kind=Kind.NOTE
            )


def _primary_count_differs(situation: Situation) -> Iterator[Problem]:
    topology = situation.topology.without_leaving
    current = situation.staying
    fresh = situation.fresh
    wanted = sum(1 for place in fresh.places.values() if place.role == "primary")
    if topology.primaries:
        # The `primaries` key lets the run change the number of primaries, so count them after the run.
        roles = [situation.after_run.places[node.name].role for node in topology.nodes]
        serving = roles.count("primary")
    else:
        serving = sum(1 for place in current.values() if place.role == "primary")
        unplaced_count = len(fresh.places) - len(current)
        if serving < wanted and unplaced_count:
            return  # nodes that have no place yet can still become the missing primaries
    if situation.mid_failover or not current or serving == wanted:
        return
    hint = _demotion_hint(situation) or _primary_count_hint(topology, serving=serving, wanted=wanted)
    # The `primaries` key does not count primaries with `slots: none`, so leave them out of the message.
    uncounted = wanted - topology.primaries if topology.primaries else 0
    shown_serving = serving - uncounted
    shown_wanted = wanted - uncounted
    verb = "is" if shown_serving == 1 else "are"
    primaries = count_of(shown_serving, "primary", "primaries")
    message = (
        f"there {verb} {primaries}, but the topology calls for {shown_wanted}. The current number is kept."
    )
    yield warning("primaries-differ", message, hint=hint)


def _primary_count_hint(topology: Topology, *, serving: int, wanted: int) -> str:
    """Return the hint for a cluster that has `serving` primaries instead of `wanted`."""
    if topology.primaries:
        return f"run '{REBALANCE}' to change the number of primaries"
    old_value = primaries_value(topology, serving)
    new_value = primaries_value(topology, wanted)
    # If the `primaries` key cannot express a number, `primaries_value` returns the nearest valid value. The
    # gap between the two values then differs from the gap between `serving` and `wanted`.
    key_can_express_both = old_value - new_value == serving - wanted
    if key_can_express_both:
        return (
            f"to stay at {old_value}, set 'primaries: {old_value}' in the topology. "
            f"To change to {new_value}, set 'primaries: {new_value}' and run '{REBALANCE}'"
        )
    # The topology's roles rule out the current number.
    return f"set 'primaries: {new_value}' in the topology and run '{REBALANCE}'"


def _demotion_hint(situation: Situation) -> str | None:
    """Return the hint for a cluster whose `replicas` was raised, if its nodes are enough for that.

    Every shard then lacks replicas, because the missing ones are still primaries. If only some shards lack
    replicas, it is more likely that nodes were lost and should be replaced.
    """
    topology = situation.topology.without_leaving
    wanted = sum(1 for place in situation.fresh.places.values() if place.role == "primary")
    owners = [name for name, place in situation.after_run.places.items() if place.slots]
    replica_counts = Counter(situation.after_run.primary_of.values())
    all_lack_replicas = all(replica_counts[name] < topology.replicas for name in owners)
    if topology.primaries or not all_lack_replicas or not MIN_PRIMARIES <= wanted < len(owners):
        return None
    setting = f"primaries: {primaries_value(topology, wanted)}"
    return f"set '{setting}' in the topology, and {_DEMOTE_HINT}"


def _fewer_replicas(situation: Situation) -> Iterator[Problem]:
    if situation.mid_failover:
        return
    topology = situation.topology.without_leaving
    problems = replica_count_warnings(
        topology, fresh=situation.fresh, target=situation.after_run, current=situation.staying
    )
    for problem in problems:
        hint = _demotion_hint(situation)
        yield problem.with_hint(hint) if hint else problem


def _shares_differ(situation: Situation) -> Iterator[Problem]:
    topology = situation.topology
    final = situation.final
    if topology.primaries and any(_primary_count_differs(situation)):
        return  # the shares depend on the number of primaries, which has its own warning
    if situation.rebalance or topology.balance != "slots":
        return
    # Skip this warning if a new node has no slots yet, or if a primary has to be drained. Both cases already
    # have their own warnings.
    slotless = any(problem.kind is Kind.NO_SLOTS for problem in situation.target.warnings)
    if slotless or final.drained:
        return
    owned, wanted = slots_owned_and_wanted(topology, situation.current, final)
    if owned:
        yield from share_warnings(owned, wanted)


def _older_replicas(situation: Situation) -> Iterator[Problem]:
    yield from failover_warnings(situation.after_run.primary_of, situation.views)


_RULES: tuple[Callable[[Situation], Iterator[Problem]], ...] = (
    _weak_placement,
    _roles_differ,
    _majority_at_risk,
    _crowded_by_design,
    _shards_split,
    _primary_count_differs,
    _fewer_replicas,
    _shares_differ,
    _older_replicas,
)


def role_warnings(
    topology: Topology, fresh: Placement, current: Places, formats: RdbFormats
) -> Iterator[Problem]:
    """Yield warnings where the `current` roles differ from those that `fresh` nodes would get."""
    listed_as_primary = (node.name for node in topology.nodes if declared_role(node) == "primary")
    # If a node that is listed as a primary is now a replica, its current primary was promoted in its place.
    promoted = {current[name].primary for name in listed_as_primary if name in current}
    problems: list[Problem] = []
    for node in topology.nodes:
        # Skip a promoted node. It has swapped roles with another node, and that node's warning names both.
        if node.name not in promoted:
            problems += _node_role_warnings(topology, node, current)
    yield from problems
    already_reported = {problem.node for problem in problems}
    for name, place in current.items():
        primary = place.primary
        if primary is None or name in already_reported:
            continue
        if primary not in fresh.places:
            continue  # for example, a retiring primary
        swapped = fresh.places[primary].primary == name  # in a new cluster, `primary` would replicate `name`
        # Do not suggest swapping back after an upgrade. An upgrade promotes the node with the newer version,
        # and the node with the older version should not take over again.
        upgraded = not rdb_readable(sent=formats.get(primary), reader=formats.get(name))
        if swapped and not upgraded:
            fact = f"{name} is a replica of {primary}, but would be its primary in a new cluster"
            hint = f"run CLUSTER FAILOVER on {name} to swap the roles back (optional)"
            yield _failover_warning(fact, name, peer=primary, hint=hint)


def _has_fresh_shards(current: Places, fresh: Placement) -> bool:
    """Whether the live shards are those of a new cluster, whichever of their nodes are the primaries."""
    fresh_primary = {name: place.primary or name for name, place in fresh.places.items()}
    for name, place in current.items():
        if place.primary in fresh_primary and fresh_primary[place.primary] != fresh_primary[name]:
            return False
    return True


def _node_role_warnings(topology: Topology, node: Node, current: Places) -> Iterator[Problem]:
    name = node.name
    listed_primary = node.replica_of
    listed_role = declared_role(node)
    place = current.get(name)
    if place is None:
        return
    if place.role == "replica" and listed_role == "primary":
        primaries = {other for other in current if current[other].role == "primary"}
        if primaries <= declared_primaries(topology):  # there is no primary to swap with
            hint = f"run '{REBALANCE}' to make it a primary; or change its role in the topology"
            if not topology.primaries:
                hint = f"{more_primaries_hint(topology, current)}, then {hint}"
        elif place.primary in declared_primaries(topology):
            hint = f"'{REBALANCE}' moves {name} to another shard; or list only one of the two as a primary"
        else:
            hint = f"'{REBALANCE}' swaps the roles back; or swap them in the topology"
        fact = f"{name} is a replica of {place.primary}, but the topology lists it as a primary"
        yield _failover_warning(fact, name, peer=place.primary, hint=hint)
    elif place.primary and listed_primary:
        if place.primary == listed_primary:
            return
        if listed_primary in current and current[listed_primary].primary == place.primary:
            return  # the listed primary is now a replica in the same shard
        message = (
            f"{name} replicates {place.primary}, but the topology says {listed_primary}. It is left as it is."
        )
        hint = f"'{REBALANCE}' moves {name}; or change the topology"
        yield warning("replica-moved", message, name, peer=place.primary, hint=hint, kind=Kind.NOTE)
    elif place.role == "primary" and listed_role == "replica":
        hint = f"'{REBALANCE}' swaps the roles or drains the node; or change the topology"
        fact = f"{name} is a primary, but the topology lists it as a replica"
        yield _failover_warning(fact, name, peer=listed_primary, hint=hint)


def replica_count_warnings(
    topology: Topology, fresh: Placement, target: Placement, current: Places
) -> Iterator[Problem]:
    """Yield one warning if primaries have fewer replicas than the topology calls for.

    The cause may be a failover, cluster-migration-barrier, or a node removed from the topology. The cluster
    may still be Ready, but if a primary without replicas fails, its slots are lost. `fresh` is the topology's
    layout for fresh nodes. `target` is the planned layout, which includes the replicas that have yet to join.
    """
    planned = Counter(target.primary_of.values())
    wanted = _wanted_replicas(topology, fresh)
    owners = (name for name, place in target.places.items() if place.role == "primary" and place.slots)
    lacking = [name for name in owners if name in current and planned[name] < wanted[name]]
    if not lacking:
        return
    primary_now = {name: place.primary for name, place in current.items() if place.primary}
    spares = (name for name, primary in primary_now.items() if planned[primary] > wanted.get(primary, 0))
    spare = next(spares, None)
    hint = f"add a node to the topology and run '{UP}', which adds it as a replica"
    if spare:
        hint = f"'{REBALANCE}' reassigns {spare}, a spare replica of {primary_now[spare]}; or {hint}"
    elif topology.primaries and len(target.primary_of) < len(fresh.primary_of):
        hint = _DEMOTE_HINT
    details = []
    for name in lacking:
        count_or_none = planned[name] or "none"
        details.append(f"{name} has {count_or_none} of {wanted[name]}")
    primaries_have = count_of(len(lacking), "primary has", "primaries have")
    message = f"{primaries_have} fewer replicas than the topology calls for: {join_few(details)}."
    yield warning("replicas-fewer", message, lacking[0], peer=spare, hint=hint)


def _wanted_replicas(topology: Topology, fresh: Placement) -> dict[str, int]:
    """Return how many replicas each node's shard should have.

    All shards should have the same minimum. A shard should have more if the topology assigns it more replicas
    with `replica_of`.
    """
    counts = Counter(fresh.primary_of.values())
    # Take the minimum from the fresh layout. The topology may have too few nodes for its `replicas`, and a
    # replica for which there is no node should not be reported as missing.
    primaries = [name for name, place in fresh.places.items() if place.role == "primary"]
    minimum = min((counts[name] for name in primaries), default=0)
    if not any(declared_role(node) for node in topology.nodes):
        minimum = min(minimum, topology.replicas)
    # Expect more than the minimum only where `replica_of` asks for it. Otherwise, it is arbitrary which
    # primaries get an extra replica.
    declared = Counter(node.replica_of for node in topology.nodes)
    wanted = {}
    for name, place in fresh.places.items():
        primary = place.primary or name
        wanted[name] = max(minimum, declared[primary])
    return wanted


def share_warnings(owned: Mapping[str, Slots], wanted: SlotsOrWeights) -> Iterator[Problem]:
    """Yield a warning if slots would have to move, which requires --rebalance.

    The arguments are those of `plan_moves`. The message omits retiring members, which have their own warning.
    """
    steps = plan_moves(owned, wanted)
    wanted_counts = slot_shares(wanted)
    involved = {name for step in steps for name in (step.node, step.peer)}
    differing = [name for name in wanted if name in involved]
    if not differing:
        return
    texts = []
    for name in differing:
        if len(owned[name]) == wanted_counts[name]:
            foreign_count = sum(len(step.slots) for step in steps if step.node == name)
            texts.append(f"{name} has {count_of(foreign_count, 'slot')} meant for other nodes")
        else:
            texts.append(f"{name} has {count_of(len(owned[name]), 'slot')} instead of {wanted_counts[name]}")
    message = f"slot distribution differs from the topology: {join_few(texts)}."
    hint = f"run '{REBALANCE}' to move the slots"
    yield warning("shares-differ", message, differing[0], hint=hint)
