"""Chooses the nodes to promote or demote to reach the topology's number of primaries. Pure.

Only the topology's `primaries` key changes the number of primaries with slots. The `replicas` key also
implies a number of primaries, but that number is not enforced. The implied number drops when a dead node is
removed from the topology, so enforcing it would drain a healthy primary.

After an interrupted run, the next run chooses the same nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, union
from clusterboot.core.plan.placement import (
    Place,
    Places,
    declared_primaries,
    declared_role,
    new_shard_primaries,
    primary_count,
)
from clusterboot.core.plan.spread import pick_evenly
from clusterboot.topology import Node, Topology


def additional_primaries(topology: Topology, current: Places, shards: int) -> list[str]:
    """Return the replicas that the topology lists as primaries and that can each start a new shard.

    `shards` is the current number of shards, which limits how many shards can be added. A replica is left out
    if the topology gives it most of its primary's slots, or if its named shard needs a new primary. Such a
    replica should take over by failover instead.
    """
    if not topology.primaries:
        return []
    declared = declared_primaries(topology)
    joining_count = len(declared - current.keys())
    room = primary_count(topology) - shards - joining_count
    if room <= 0:
        return []
    may_stay_primary = {node.name for node in topology.nodes if declared_role(node) != "replica"}
    names = []
    for node in topology.nodes:
        if node.name not in declared or node.name not in current:
            continue
        primary = current[node.name].primary
        if primary:
            served = current[primary].slots
            assigned_to_replica = served & (node.slots or NO_SLOTS)
            gets_most_slots = len(assigned_to_replica) > len(served) / 2
            is_needed = node.shard is not None and primary not in may_stay_primary
            if not gets_most_slots and not is_needed:
                names.append(node.name)
    return names[:room]


def surplus_primaries(
    topology: Topology, current: Places, successors: Mapping[str, str], planned: Collection[str]
) -> list[str]:
    """Return the primaries that have to become replicas because there are too many.

    `successors` maps each current primary to the node that will lead its shard. A primary that keeps its role
    maps to itself. Shards that are being dissolved anyway are omitted. `planned` has the primaries that the
    layout for fresh nodes would have.
    """
    declared = declared_primaries(topology)
    to_promote = _replicas_to_promote(topology, current, successors)
    new_shards = new_shard_primaries(topology, current)
    # This is negative if there are too few.
    too_many = len(successors) + len(to_promote) + len(new_shards) - primary_count(topology)
    # A primary may be demoted only if the topology does not list its successor as a primary.
    undeclared = [name for name, successor in successors.items() if successor not in declared]
    # If the topology lists a new node as a primary, a primary without slots is demoted to make room for it.
    # This happens even if the topology does not set `primaries`.
    joining_count = len(declared - current.keys() - new_shards)
    too_many_once_joined = max(0, too_many + joining_count)
    demote_count = min(joining_count, too_many_once_joined)
    if topology.primaries:
        demote_count = max(demote_count, too_many)
    slotless = [name for name in undeclared if not current[name].slots]
    empty = slotless[:demote_count]  # the primaries without slots that are demoted
    if not topology.primaries or too_many <= len(empty):
        return empty
    # Demoting the primaries without slots is not enough, so choose which of the serving primaries to keep.
    serving = [name for name in undeclared if name not in empty]
    # Primaries that have already given up most of their slots are the first to be demoted.
    shard_count = max(1, len(successors))
    even_share = SLOT_COUNT // shard_count
    half_share = even_share // 2
    mostly_drained = {name for name in serving if len(current[name].slots) < half_share}
    nodes = {node.name: node for node in topology.nodes}
    leader_of = {name: nodes[successors[name]] for name in serving}

    def best_first(name: str) -> tuple[int, tuple[float, int]]:
        drained_penalty = 1 if name in mostly_drained else 0
        return drained_penalty, _rank(leader_of[name], planned)

    serving.sort(key=best_first)
    declared_nodes = [node for node in topology.nodes if node.name in declared]
    leaders = [leader_of[name] for name in serving]
    keep_count = len(undeclared) - too_many
    kept = {node.name for node in pick_evenly(leaders, taken=declared_nodes, count=keep_count)}
    return empty + [name for name in serving if successors[name] not in kept]


def spare_replicas(
    topology: Topology, current: Places, successors: Mapping[str, str], planned: Collection[str]
) -> list[str]:
    """Return the replicas that become additional primaries, in order.

    Replicas that the topology lists as primaries come first. Other replicas are used only if there are not
    enough new nodes. The arguments are those of `surplus_primaries`.
    """
    if not topology.primaries:
        return []
    to_promote = _replicas_to_promote(topology, current, successors)
    primaries = {*successors.values(), *to_promote}
    eligible = [node for node in topology.nodes if declared_role(node) != "replica"]
    # New nodes count as primaries, so they are used before any replica.
    taken = [node for node in eligible if node.name in primaries or node.name not in current]
    non_primaries = current.keys() - primaries
    spare = [node for node in eligible if node.name in non_primaries and current[node.name].primary]
    spare.sort(key=lambda node: _rank(node, planned))
    missing_count = primary_count(topology) - len(taken)
    # Barred replicas have cluster-replica-no-failover yes. Use them only if there are too few other replicas.
    barred_worst_first = [node for node in reversed(spare) if node.name in topology.barred]
    unneeded_count = max(0, len(spare) - missing_count)
    unwanted = barred_worst_first[:unneeded_count]
    candidates = [node for node in spare if node not in unwanted]
    replica_counts = Counter(
        current[node.name].primary for node in topology.nodes if node.name in non_primaries
    )
    picked = _pick_spares(
        candidates, taken=taken, count=missing_count, current=current, replica_counts=replica_counts
    )
    return [*to_promote, *picked]


def primaries_key_text(topology: Topology, places: Places) -> str:
    """Return text such as "'primaries: 3' in the topology", for the number of primaries in `places`.

    If that number is not valid for this topology, the text has the nearest valid value.
    """
    primaries = sum(1 for place in places.values() if place.role == "primary")
    return f"'primaries: {primaries_value(topology, primaries)}' in the topology"


def more_primaries_hint(topology: Topology, places: Places) -> str:
    """Return a hint to set `primaries` so that --rebalance can promote the replicas listed as primaries."""
    after_promotion = dict(places)
    for name in declared_primaries(topology):
        after_promotion[name] = Place("primary")
    return f"set {primaries_key_text(topology, after_promotion)}"


def primaries_value(topology: Topology, primaries: int) -> int:
    """Return the value of the `primaries` key for this many primaries, or the nearest valid value."""
    maximum = sum(1 for node in topology.nodes if declared_role(node) != "replica")
    declared = declared_primaries(topology)
    fixed_slots = [node.slots for node in topology.nodes if node.slots is not None]
    minimum = len(declared)
    all_have_fixed_slots = len(fixed_slots) == len(declared)
    if all_have_fixed_slots and union(fixed_slots) != ALL_SLOTS:
        minimum += 1  # some primary has to take the slots that the topology does not assign
    valid = min(max(primaries, minimum), maximum)
    # The key does not count primaries with `slots: none`.
    slotless_count = sum(1 for node in topology.nodes if node.slots == NO_SLOTS)
    return max(1, valid - slotless_count)


def _rank(node: Node, planned: Collection[str]) -> tuple[float, int]:
    """Return a sort key that puts the highest weight first. On a tie, the `planned` primaries come first."""
    unplanned_penalty = 0 if node.name in planned else 1
    return -node.weight, unplanned_penalty


def _replicas_to_promote(topology: Topology, current: Places, successors: Mapping[str, str]) -> list[str]:
    """Return the replicas that the topology lists as primaries and that do not take over a shard."""
    if not topology.primaries:
        return []
    names = declared_primaries(topology) - set(successors.values())
    return [name for name, place in current.items() if place.primary and name in names]


def _pick_spares(
    spare: list[Node], taken: Sequence[Node], count: int, current: Places, replica_counts: Counter[str | None]
) -> Iterator[str]:
    """Yield the names of `count` replicas from `spare` to promote.

    Prefer the zone and host with the fewest primaries, then the shard with the most replicas. Each pick is
    removed from `spare` and subtracted from `replica_counts`.
    """
    zones = Counter(node.zone for node in taken)
    hosts = Counter((node.zone, node.machine) for node in taken)

    def rank(node: Node) -> tuple[int, int, int]:
        primary = current[node.name].primary
        return zones[node.zone], hosts[node.zone, node.machine], -replica_counts[primary]

    for _ in range(min(count, len(spare))):
        ranks = {node.name: rank(node) for node in spare}
        lowest = min(ranks.values())
        best = [node for node in spare if ranks[node.name] == lowest]
        # On a tie, pick from the host with the fewest candidates. That host may have no candidate left for a
        # later pick.
        candidates_per_host = Counter((node.zone, node.machine) for node in best)
        picked = min(best, key=lambda node: candidates_per_host[node.zone, node.machine])
        spare.remove(picked)
        zones[picked.zone] += 1
        hosts[picked.zone, picked.machine] += 1
        replica_counts[current[picked.name].primary] -= 1
        yield picked.name
