"""Warnings about the redundancy that a run gives up, each with a topology edit that keeps it. Pure.

A rule compares the places before and after the run, so it is silent about weaknesses that already exist. An
edit is suggested only if planning with it satisfies the rule, whether it is made before the run or after.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping

from clusterboot.base.addresses import is_loopback
from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import allot_slots, union
from clusterboot.base.wording import count_of, inflect, join_few
from clusterboot.core.goal.forecast import fixed_places
from clusterboot.core.goal.primaries import primaries_value
from clusterboot.core.goal.stages import FRESH, final_target, slots_owned_and_wanted
from clusterboot.core.plan.placement import Place, Places
from clusterboot.core.results import Forecast
from clusterboot.errors import Kind, Problem, warning
from clusterboot.topology import Node, Topology

_MIN_PRIMARIES = 3  # with fewer, the others are not a majority when one fails

_Rule = Callable[[Topology, Places, Places], Problem | None]


def redundancy_warnings(topology: Topology, forecast: Forecast) -> Iterator[Problem]:
    """Yield a warning for each kind of failure that the cluster survives now, but not after the run."""
    listed = {*topology.names}
    before = {
        name: place for name, place in forecast.before.items() if {name, place.primary or name} <= listed
    }
    before = {name: place for name, place in before.items() if name not in forecast.down}
    served = sum(len(place.slots) for place in before.values())
    # Unless each assigned slot has exactly one working owner, the cluster is failing over.
    if not served or served != len(union(place.slots for place in forecast.before.values())):
        return
    for rule, purpose in _RULES.items():
        if problem := rule(topology, before, forecast.after):
            edits = ", or ".join(_keeping_edits(rule, topology, before, forecast.after)) or "undo this change"
            yield problem.with_hint(f"{purpose}, {edits} in the topology. Then run '{REBALANCE}'")


def _replica_counts(places: Places) -> dict[str, int]:
    """Return the number of replicas of each primary that owns slots."""
    counts = Counter(place.primary for place in places.values())
    return {name: counts[name] for name, place in places.items() if place.slots}


def _too_few_primaries(_: Topology, before: Places, after: Places) -> Problem | None:
    old, new = len(_replica_counts(before)), len(_replica_counts(after))
    if not new < _MIN_PRIMARIES <= old:
        return None
    few = count_of(new, "primary", "primaries")
    message = f"this change gives up automatic failover: it leaves {few} with slots, and a failover needs 3."
    return warning("few-primaries", message, kind=Kind.FEW_PRIMARIES)


def _too_few_replicas(topology: Topology, before: Places, after: Places) -> Problem | None:
    old, new, wanted = _replica_counts(before), _replica_counts(after), max(1, topology.replicas)
    # A new shard gets its keys from the existing ones, so it is compared with them.
    most = max(old.values())
    had = {name: old.get(before.get(name, FRESH).primary or name, most) for name in new}
    if not (lacking := [name for name, count in new.items() if count < min(wanted, had[name])]):
        return None
    bare = [name for name in lacking if not new[name]]
    names = bare or lacking
    who = f"all {len(new)} primaries" if len(names) == len(new) > 2 else join_few(names)
    how = f"with fewer replicas than 'replicas: {wanted}' calls for"
    if bare:
        how = f"without a replica, so {inflect('its', bare)} keys have no second copy"
    message = f"this change leaves {who} {how}."
    return warning("replicas-given-up", message, names[0])


def _single_point_of_failure(topology: Topology, before: Places, after: Places) -> Problem | None:
    replicas = _replica_counts(after)
    if len(replicas) < _MIN_PRIMARIES or not all(replicas.values()):
        return None  # the other rules name the cause
    zones = {node.name: node.zone for node in topology.nodes if node.zone}
    hosts = {node.name: node.host for node in topology.nodes if not is_loopback(node.host)}
    for kind, domains in (("zone", zones), ("host", hosts)):
        survived = domains.keys() >= before.keys() and not any(_fatal_domains(before, domains))
        if survived and (fatal := next(_fatal_domains(after, domains), None)):
            message = f"after this change, the cluster no longer survives the loss of {kind} {fatal}."
            return warning("single-point-of-failure", message)
    return None


def _fatal_domains(places: Places, domains: Mapping[str, str]) -> Iterator[str]:
    """Yield each zone or host whose loss would stop the cluster, with the reason."""
    owners = _replica_counts(places)
    for domain, count in Counter(domains[name] for name in owners if name in domains).items():
        if 2 * count >= len(owners):
            yield f"{domain}, which has {count} of {len(owners)} primaries"
    spread = {
        p.primary for name, p in places.items() if p.primary and domains.get(name) != domains.get(p.primary)
    }
    for name in owners:
        if name in domains and name not in spread:
            yield f"{domains[name]}, which has {name} and all its replicas"


# Each rule with the first words of its hint.
_RULES: Mapping[_Rule, str] = {
    _too_few_primaries: "to have 3",
    _too_few_replicas: "to have enough replicas",
    _single_point_of_failure: "to survive it",
}


def _keeping_edits(rule: _Rule, topology: Topology, before: Places, after: Places) -> Iterator[str]:
    """Yield up to two topology edits that satisfy `rule`: one with the same nodes, and one with more."""
    old, new = _replica_counts(before), len(_replica_counts(after))
    enough = max(new, min(len(old), _MIN_PRIMARIES))
    shard_size = 1 + max(topology.replicas, any(old.values()))
    missing = range(enough * shard_size - len(after))
    nodes = (*topology.nodes, *(Node(f"new node {number}", f"new host {number}", 1) for number in missing))

    def works(edited: Topology) -> bool:
        staying = edited.without_leaving
        valid = not edited.primaries or primaries_value(staying, edited.primaries) == edited.primaries
        if edited == topology or not valid:
            return False
        outcomes = (_outcome(edited, before), _outcome(staying, after))
        # Retiring nodes is refused if it leaves too few replicas.
        if not all(outcomes) or (
            edited.leaving and min(_replica_counts(outcomes[0]).values()) < edited.replicas
        ):
            return False
        wanted = edited._replace(replicas=topology.replicas)
        return not any(
            check(wanted, before, places) for places in outcomes for check in (rule, _too_few_primaries)
        )

    same = [topology._replace(primaries=count) for count in (enough, len(old))]
    same.append(topology._replace(primaries=enough, replicas=max(0, len(after) // enough - 1)))
    more = [
        topology._replace(nodes=nodes, primaries=count) for count in (topology.primaries, enough) if missing
    ]
    working = filter(None, (next(filter(works, edits), None) for edits in (same, more)))
    # An edit that lowers `replicas` gives up something else, so it comes last.
    for edited in sorted(working, key=lambda edited: edited.replicas < topology.replicas):
        yield _describe_edit(topology, edited)


def _describe_edit(topology: Topology, edited: Topology) -> str:
    keys = [key for key in ("primaries", "replicas") if getattr(edited, key) != getattr(topology, key)]
    values = " and ".join(f"'{key}: {getattr(edited, key)}'" for key in keys)
    added = len(edited.nodes) - len(topology.nodes)
    listing = f"list {count_of(added, 'more node')} under 'nodes'" if added else ""
    return " and ".join(filter(None, (listing, values and f"set {values}")))


def _outcome(topology: Topology, places: Places) -> Places:
    """Return the roles and shares that --rebalance aims for, or nothing if it cannot assign all slots."""
    current = fixed_places(topology, places)
    final = final_target(topology, current, {}, rebalance=True)
    _, wanted = slots_owned_and_wanted(topology, current, final)
    if not wanted:
        return {}
    shares = {name: Place("primary", None, slots) for name, slots in allot_slots(wanted).items()}
    return {**final.placement.places, **shares}
