"""Warns if a run gives up redundancy, and suggests a topology edit that keeps the redundancy. Pure.

Each rule compares the places before and after the run, so it is silent about weaknesses that already exist.

An edit is suggested only if a plan for the edited topology satisfies the rule. That must be true whether the
user makes the edit before the run or after the run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import allot_slots, union
from clusterboot.base.wording import count_of, inflect, join_few
from clusterboot.core.goal.forecast import fixed_places
from clusterboot.core.goal.primaries import primaries_value
from clusterboot.core.goal.shard_roles import with_live_shard_roles
from clusterboot.core.goal.stages import FRESH, final_target, slots_owned_and_wanted
from clusterboot.core.plan.placement import Place, Places
from clusterboot.core.plan.primary_spread import MIN_PRIMARIES, may_fail
from clusterboot.core.plan.shared_domains import host_by_node
from clusterboot.core.results import Forecast
from clusterboot.errors import Kind, Problem, warning
from clusterboot.topology import Node, Topology

_Rule = Callable[[Topology, Places, Places], Problem | None]


def redundancy_warnings(topology: Topology, forecast: Forecast) -> Iterator[Problem]:
    """Yield a warning for each kind of failure that the cluster survives now, but not after the run."""
    listed = set(topology.names)
    before = {}  # only the working members that the topology lists, and whose primary it lists too
    for name, place in forecast.before.items():
        primary = place.primary or name
        if name in listed and primary in listed and name not in forecast.down:
            before[name] = place
    served_count = sum(len(place.slots) for place in before.values())
    assigned_slots = union(place.slots for place in forecast.before.values())
    # Warn only if each assigned slot has exactly one working owner. Otherwise, the cluster is failing over.
    if not served_count or served_count != len(assigned_slots):
        return
    for rule, purpose in _RULES.items():
        problem = rule(topology, before, forecast.after)
        if problem:
            edits = ", or ".join(_keeping_edits(rule, topology, before, forecast.after))
            if not edits:
                edits = "undo this change"
            yield problem.with_hint(f"{purpose}, {edits} in the topology. Then run '{REBALANCE}'")


def _replica_counts(places: Places) -> dict[str, int]:
    """Return the number of replicas of each primary that owns slots."""
    counts = Counter(place.primary for place in places.values())
    return {name: counts[name] for name, place in places.items() if place.slots}


def _slot_owners(places: Places) -> list[str]:
    """Return the primaries that own slots."""
    return [name for name, place in places.items() if place.slots]


def _too_few_primaries(_: Topology, before: Places, after: Places) -> Problem | None:
    old_count = len(_slot_owners(before))
    new_count = len(_slot_owners(after))
    drops_below_minimum = old_count >= MIN_PRIMARIES and new_count < MIN_PRIMARIES
    if not drops_below_minimum:
        return None
    primaries_left = count_of(new_count, "primary", "primaries")
    message = (
        f"this change gives up automatic failover: it leaves {primaries_left} with slots, and a failover "
        "needs 3."
    )
    return warning("few-primaries", message, kind=Kind.FEW_PRIMARIES)


def _too_few_replicas(topology: Topology, before: Places, after: Places) -> Problem | None:
    old_replicas = _replica_counts(before)
    new_replicas = _replica_counts(after)
    wanted = max(1, topology.replicas)
    # A new shard gets its keys from the existing shards, so compare it with their highest replica count.
    highest_old_count = max(old_replicas.values())
    lacking = []
    for name, count in new_replicas.items():
        old_place = before.get(name, FRESH)
        # For a promoted replica, use its former primary's old replica count. Any other node uses its own.
        former_primary = old_place.primary or name
        former_count = old_replicas.get(former_primary, highest_old_count)
        if count < min(wanted, former_count):
            lacking.append(name)
    if not lacking:
        return None
    without_replica = [name for name in lacking if not new_replicas[name]]
    names = without_replica or lacking  # report only the worse case
    affects_all_primaries = len(names) == len(new_replicas)
    if affects_all_primaries and len(new_replicas) > 2:
        who = f"all {len(new_replicas)} primaries"
    else:
        who = join_few(names)
    if without_replica:
        how = f"without a replica, so {inflect('its', without_replica)} keys have no second copy"
    else:
        how = f"with fewer replicas than 'replicas: {wanted}' calls for"
    message = f"this change leaves {who} {how}."
    return warning("replicas-given-up", message, names[0])


def _single_point_of_failure(topology: Topology, before: Places, after: Places) -> Problem | None:
    replicas = _replica_counts(after)
    if len(replicas) < MIN_PRIMARIES or not all(replicas.values()):
        return None  # the other rules name the cause
    zones = {node.name: node.zone for node in topology.nodes if node.zone}
    for kind, domains in (("zone", zones), ("host", host_by_node(topology))):
        all_known = all(name in domains for name in before)
        if not all_known:
            continue
        if any(_fatal_domains(before, domains)):
            continue  # the weakness already exists
        domain_with_reason = next(_fatal_domains(after, domains), None)
        if domain_with_reason:
            message = (
                f"after this change, the cluster no longer survives the loss of {kind} {domain_with_reason}."
            )
            return warning("single-point-of-failure", message)
    return None


def _fatal_domains(places: Places, domains: Mapping[str, str]) -> Iterator[str]:
    """Yield each zone or host whose loss would stop the cluster, with the reason."""
    owners = _slot_owners(places)
    owners_by_domain = Counter(domains[name] for name in owners if name in domains)
    for domain, count in owners_by_domain.items():
        if not may_fail(count, len(owners)):
            yield f"{domain}, which has {count} of {len(owners)} primaries"
    with_replica_elsewhere = set()
    for name, place in places.items():
        if place.primary and domains.get(name) != domains.get(place.primary):
            with_replica_elsewhere.add(place.primary)
    for name in owners:
        if name in domains and name not in with_replica_elsewhere:
            yield f"{domains[name]}, which has {name} and all its replicas"


# Maps each rule to the first words of its hint.
_RULES: Mapping[_Rule, str] = {
    _too_few_primaries: "to have 3",
    _too_few_replicas: "to have enough replicas",
    _single_point_of_failure: "to survive it",
}


def _keeping_edits(rule: _Rule, topology: Topology, before: Places, after: Places) -> Iterator[str]:
    """Yield up to two topology edits that satisfy `rule`: one keeps the same nodes, and one adds nodes."""
    old_replicas = _replica_counts(before)
    old_count = len(old_replicas)
    new_count = len(_slot_owners(after))
    fewest_primaries = min(old_count, MIN_PRIMARIES)
    # With this many primaries, a cluster that can fail over now can still do so after the run.
    enough_primaries = max(new_count, fewest_primaries)
    shard_size = len(after) // enough_primaries
    replicas_that_fit = max(0, shard_size - 1)
    with_same_nodes = [
        topology._replace(primaries=enough_primaries),
        topology._replace(primaries=old_count),
        topology._replace(primaries=enough_primaries, replicas=replicas_that_fit),
    ]

    replicas = topology.replicas
    if any(old_replicas.values()):
        replicas = max(1, replicas)
    missing_count = enough_primaries * (1 + replicas) - len(after)
    with_more_nodes = []
    if missing_count > 0:
        # These nodes are placeholders for planning, each on a host of its own. They are never contacted.
        added = [
            Node(f"new node {number}", host=f"new host {number}", port=1) for number in range(missing_count)
        ]
        bigger = topology._replace(nodes=(*topology.nodes, *added))
        with_more_nodes = [bigger, bigger._replace(primaries=enough_primaries)]

    good_edits = []  # the first edit from each list that satisfies the rule
    for options in (with_same_nodes, with_more_nodes):
        for edited in options:
            if edited == topology:
                continue
            if _satisfies(rule, edited, before, after, wanted_replicas=topology.replicas):
                good_edits.append(edited)
                break
    # List an edit that lowers `replicas` last, because it gives up another kind of redundancy.
    keeping_replicas = [edited for edited in good_edits if edited.replicas >= topology.replicas]
    lowering_replicas = [edited for edited in good_edits if edited.replicas < topology.replicas]
    for edited in keeping_replicas + lowering_replicas:
        yield _describe_edit(topology, edited)


def _satisfies(rule: _Rule, edited: Topology, before: Places, after: Places, *, wanted_replicas: int) -> bool:
    """Whether `edited` is a valid topology that satisfies `rule`.

    The user may make the edit before the run or after the run, so the rule must be satisfied in both cases.
    """
    staying = edited.without_leaving
    if edited.primaries:
        nearest_valid = primaries_value(with_live_shard_roles(staying, after, formats={}), edited.primaries)
        if nearest_valid != edited.primaries:
            return False
    if_edited_before = _outcome(edited, before)
    if_edited_after = _outcome(staying, after)
    if not if_edited_before or not if_edited_after:
        return False  # some slots would have no owner
    if edited.leaving:
        fewest_replicas = min(_replica_counts(if_edited_before).values())
        if fewest_replicas < edited.replicas:
            return False  # retiring nodes is refused if it leaves too few replicas
    # Apply the rule with the original value of `replicas`. Otherwise, lowering that value would be enough to
    # satisfy the rule.
    to_check = edited._replace(replicas=wanted_replicas)
    # Whatever the rule is, an edit must not give up automatic failover either.
    for outcome in (if_edited_before, if_edited_after):
        if rule(to_check, before, outcome) or _too_few_primaries(to_check, before, outcome):
            return False
    return True


def _describe_edit(topology: Topology, edited: Topology) -> str:
    values = []
    if edited.primaries != topology.primaries:
        values.append(f"'primaries: {edited.primaries}'")
    if edited.replicas != topology.replicas:
        values.append(f"'replicas: {edited.replicas}'")
    actions = []
    added = len(edited.nodes) - len(topology.nodes)
    if added:
        actions.append(f"list {count_of(added, 'more node')} under 'nodes'")
    if values:
        actions.append(f"set {' and '.join(values)}")
    return " and ".join(actions)


def _outcome(topology: Topology, places: Places) -> Places:
    """Return the places that --rebalance aims for, or an empty dict if it cannot assign all slots."""
    current = fixed_places(topology, places)
    topology = with_live_shard_roles(topology, current, formats={})
    final = final_target(topology, current, formats={}, rebalance=True)
    _, wanted = slots_owned_and_wanted(topology, current, final)
    if not wanted:
        return {}
    shares = {name: Place("primary", slots=slots) for name, slots in allot_slots(wanted).items()}
    return {**final.placement.places, **shares}
