"""Plans the stages that `--rebalance` goes through to make a cluster match its topology. Pure.

    failovers → spare replicas become primaries → replicas change primaries → on Valkey, dead primaries are
    forgotten → slots move → drained primaries and their replicas follow other primaries → retiring members
    are removed

Each stage is planned from a new look, once all nodes agree on the previous stage, so no state has to be kept.

There are two target layouts. The final target has the topology's roles and members. The next target comes
before the stages: live nodes stay as they are, and new nodes go straight to their final places.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, union
from clusterboot.core.goal.primaries import additional_primaries, spare_replicas, surplus_primaries
from clusterboot.core.nodes.versions import RdbFormats, rdb_readable
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.contents import SlotUsage, moves_by_contents
from clusterboot.core.plan.placement import (
    Place,
    Placement,
    Places,
    declared_primaries,
    declared_role,
    fresh_primaries,
    place_nodes,
    placement_of,
    primary_count,
)
from clusterboot.core.plan.shares import SlotsOrWeights, plan_moves, slots_or_weights
from clusterboot.core.plan.spread import improved_pairs
from clusterboot.core.plan.steps import Failover, Forget, MoveSlots, Replicate, Reset, Step, detach_step
from clusterboot.core.safety.leaving import Leaver
from clusterboot.topology import Topology

FRESH = Place("primary")  # the place of a node that has no role or slots yet


class FinalTarget(NamedTuple):
    """The final roles of the nodes that stay, and how they get there.

    `successors` maps primaries to the replicas that replace them. `drained` has the primaries that give up
    all their slots, and `promoted` the replicas that become additional primaries, in order. `placement` has
    the slots as they are currently served.
    """

    placement: Placement
    successors: Mapping[str, str]
    drained: frozenset[str]
    promoted: tuple[str, ...] = ()


def final_target(topology: Topology, current: Places, formats: RdbFormats, *, rebalance: bool) -> FinalTarget:
    """Return the final places of the nodes that stay, given the `current` places of all nodes.

    A replica replaces its primary if the primary is retiring and there would otherwise be too few primaries.
    Without `rebalance`, all other roles are kept. With `rebalance`, a replica also replaces a primary if the
    topology swaps their roles, even between shards, and the number of primaries changes to match the
    topology.
    """
    staying = topology.without_leaving
    replicas = {node.name for node in staying.nodes if declared_role(node) == "replica"}
    ineligible = topology.leaving | replicas if rebalance else topology.leaving
    outgoing = [name for name, place in current.items() if place.role == "primary" and name in ineligible]
    successors = _choose_successors(topology, current, formats, outgoing, rebalance=rebalance)
    primaries = (name for name, place in current.items() if place.role == "primary")
    shards = {old: successors.get(old, old) for old in primaries if old in successors or old not in outgoing}
    planned = fresh_primaries(staying, formats) if rebalance and staying.primaries else set()
    surplus = surplus_primaries(staying, current, shards, planned) if rebalance else []
    spares = spare_replicas(staying, current, shards, planned) if rebalance else []
    successors = {old: new for old, new in successors.items() if old not in surplus}
    demoted = {*outgoing, *surplus} - topology.leaving
    replaces = {new: old for old, new in successors.items()}
    unplaced = topology.leaving | (demoted - successors.keys())
    drained = {name for name in unplaced if name not in successors and current.get(name, FRESH).slots}
    places: dict[str, Place] = {}
    for name, place in current.items():
        old = place.primary or name
        new = successors.get(old, old)
        if name in unplaced:
            continue
        if name in replaces or name == new:
            places[name] = Place("primary", None, current[replaces.get(name, name)].slots)
        elif new not in unplaced:
            places[name] = Place("replica", new)
    if rebalance:
        places |= dict.fromkeys(spares, FRESH)
        places |= _reassigned_replicas(staying, places)
    elsewhere = union(current[name].slots for name in drained)
    placed = place_nodes(staying, places, formats, elsewhere)
    if rebalance:
        placed = _spread_replicas(staying, placed, formats)
    # The replicas of a dissolved shard had no fixed place, so some of them may have become primaries.
    primaries = (name for name, place in placed.places.items() if place.role == "primary")
    promoted = (name for name in primaries if current.get(name, FRESH).primary and name not in replaces)
    return FinalTarget(placed, successors, frozenset(drained), tuple(dict.fromkeys((*spares, *promoted))))


def _choose_successors(
    topology: Topology, current: Places, formats: RdbFormats, outgoing: Sequence[str], *, rebalance: bool
) -> dict[str, str]:
    """Return the replicas that replace primaries, keyed by the primary's name.

    A replica that the topology lists as a primary replaces a primary that is not listed as one. It prefers
    the primary that owns the slots assigned to it, then a primary listed as its replica. That primary may be
    in another shard, because a former primary that comes back replicates the owner of its last slot
    (clusterUpdateSlotsConfigWith), and so may have changed shards.

    Other replicas replace only primaries that are retiring or being demoted (`outgoing`), and only if there
    would otherwise be too few primaries.
    """
    nodes = {node.name: node for node in topology.nodes}
    staying, leaving = topology.without_leaving, topology.leaving
    declared = declared_primaries(staying)
    primaries = [name for name, place in current.items() if place.role == "primary"]
    additional = additional_primaries(staying, current, len(primaries)) if rebalance else ()
    allowed = (node.name for node in staying.nodes if declared_role(node) != "replica")
    shard_of = {name: current.get(name, FRESH).primary for name in allowed if name not in additional}
    candidates = {name: primary for name, primary in shard_of.items() if primary}
    replicas = Counter(place.primary for place in current.values())
    joining = sum(node.name not in current and declared_role(node) == "primary" for node in staying.nodes)
    missing = primary_count(staying) - joining - len(additional) - (len(primaries) - len(outgoing))
    by_need = sorted(outgoing, key=lambda primary: (primary in leaving, primary not in candidates.values()))
    # These primaries need no replacement, because their slots can go to the other primaries.
    spare = set(by_need[max(0, missing) :])
    replaceable = [primary for primary in primaries if primary not in declared] if rebalance else outgoing
    ranks: dict[tuple[str, str], tuple[int, ...]] = {}
    for replica, its_primary in candidates.items():
        for primary in replaceable if replica in declared else outgoing:
            same_shard, slots = primary == its_primary, current[primary].slots
            if not slots and not (same_shard and replica in declared and primary not in leaving):
                continue  # the replicas of a shard without slots are free to take any place
            if not same_shard and not (
                rebalance and rdb_readable(formats.get(primary), formats.get(replica))
            ):
                continue
            if not same_shard and primary in leaving and replica not in declared:
                continue  # a new node may take these slots
            ranks[replica, primary] = (
                replica not in declared,
                -len((nodes[replica].slots or NO_SLOTS) & slots),
                nodes[primary].replica_of != replica,
                primary in spare,
                not same_shard,
                replica in topology.barred,
                replicas[primary] - same_shard,
            )
    successors: dict[str, str] = {}
    for replica, primary in sorted(ranks, key=ranks.__getitem__):
        # With `primaries`, this shard may be surplus, in which case `missing` decides.
        swapped = candidates.get(replica) == primary and primary not in leaving and not topology.primaries
        wanted = replica in declared or swapped or missing > 0
        if wanted and replica in candidates and primary not in successors:
            successors[primary] = replica
            del candidates[replica]
            missing -= primary in outgoing
    return successors


def _reassigned_replicas(topology: Topology, current: Places) -> dict[str, Place]:
    """Return the replicas whose primary in the topology differs from their current one."""
    replicas: dict[str, Place] = {}
    for node in topology.nodes:
        primary, wanted = current.get(node.name, FRESH).primary, node.replica_of
        if primary is not None and wanted is not None:
            new_primary = current.get(wanted, FRESH).primary or wanted
            if new_primary not in (primary, node.name):
                replicas[node.name] = Place("replica", new_primary)
    return replicas


def _spread_replicas(topology: Topology, placed: Placement, formats: RdbFormats) -> Placement:
    """Return the placement with replicas spread evenly, away from their primary's zone and host.

    A replica moves only if the topology does not name its primary, and only if that improves the placement.
    """
    nodes = {node.name: node for node in topology.nodes}
    primaries = [nodes[name] for name, place in placed.places.items() if place.role == "primary"]
    free = {name: primary for name, primary in placed.primary_of.items() if nodes[name].replica_of is None}
    fixed = Counter(primary for name, primary in placed.primary_of.items() if name not in free)
    pairs = [(nodes[name], nodes[primary]) for name, primary in free.items()]
    best = improved_pairs(pairs, primaries, fixed, formats)
    moved = {name: Place("replica", primary) for name, primary in best.items() if primary != free[name]}
    return placement_of(topology, {**placed.places, **moved}, formats) if moved else placed


def next_target(topology: Topology, current: Places, final: FinalTarget) -> Placement:
    """Return the next target: existing nodes keep their places, and new nodes go to their final places."""
    served = union(place.slots for place in current.values())
    at_end = final.placement.places
    replaces = {new: old for old, new in final.successors.items()}
    unserved: dict[str, Slots] = {}
    for name, place in at_end.items():
        if place.slots:
            # Replicas are promoted only once all slots are served, so their primary gets their share.
            owner = replaces.get(name) or current.get(name, FRESH).primary or name
            unserved[owner] = unserved.get(owner, NO_SLOTS) | (place.slots - served)
    places: dict[str, Place] = {}
    for node in topology.nodes:
        name = node.name
        place = current.get(name) or (FRESH if name in topology.leaving else at_end[name])
        if name not in current and place.primary is not None:
            # If a new replica's final primary has yet to take over, attach it to the shard's current primary.
            old = replaces.get(place.primary, place.primary)
            place = Place("replica", current.get(old, FRESH).primary or old)
        if place.role == "primary":
            place = place._replace(slots=current.get(name, FRESH).slots | unserved.get(name, NO_SLOTS))
        places[name] = place
    return Placement(places, final.placement.warnings)


def plan_stages(
    topology: Topology,
    current: Places,
    final: FinalTarget,
    leavers: Sequence[Leaver],
    views: Views,
    contents: SlotUsage | None = None,
) -> tuple[tuple[Step, ...], ...]:
    """Return the steps that lead to `final`, stage by stage, omitting empty stages.

    If slots are balanced by their `contents` and those are not yet known, the plan ends before slots move.
    """
    ready = {old: new for old, new in final.successors.items() if current[new].primary == old}
    failovers = tuple((Failover(new, old),) for old, new in ready.items() if current[old].slots)
    syncs = tuple(Replicate(new, old) for old, new in final.successors.items() if old not in ready)
    if syncs:
        # Nothing else can be planned until these replicas have synced from the primaries that they replace.
        return (*failovers, syncs)
    # Servers hold no election for a primary without slots, so its replica is detached instead. TAKEOVER is
    # not safe: by then the replica may follow another shard, and would take its slots without the keys.
    promoted = (*(new for old, new in ready.items() if not current[old].slots), *final.promoted)
    detaches = tuple(detach_step(name, current[name].primary or "", views) for name in promoted)
    first, later = _replicate_steps(current, final)
    owned, wanted = slots_owned_and_wanted(topology, current, final)
    steps: tuple[tuple[Step, ...], ...] = (*failovers, detaches, tuple(first))
    if contents is not None or not balances_by_contents(topology, views):
        moving = _move_steps(owned, wanted, contents) if owned else ()
        later += _demotions(current, final) if owned else ()
        dead = [leaver for leaver in leavers if moving and _must_go_before_moves(leaver, views)]
        others = [leaver for leaver in leavers if leaver not in dead]
        steps += (tuple(_forget_steps(views.values(), dead)),)
        steps += tuple(_move_stages(moving, owned, final.drained))
        steps += (tuple(later), _retire_steps(topology, others, views))
    return tuple(stage for stage in steps if stage)


def balances_by_contents(topology: Topology, views: Views) -> bool:
    """Whether slots are balanced by their contents; an empty cluster is balanced by slot count."""
    return topology.balance != "slots" and any(view.key_count for view in views.primaries)


def _move_steps(
    owned: Mapping[str, Slots], wanted: SlotsOrWeights, contents: SlotUsage | None
) -> tuple[MoveSlots, ...]:
    if contents is None or not contents.total(ALL_SLOTS):
        return plan_moves(owned, wanted)
    weights = {name: want for name, want in wanted.items() if not isinstance(want, Slots)}
    return moves_by_contents(owned, weights, contents)


def _move_stages(
    steps: Sequence[MoveSlots], owned: Mapping[str, Slots], drained: Collection[str]
) -> Iterator[tuple[Step, ...]]:
    """Yield the moves in stages, each draining at most half of the primaries that own slots at that point.

    Only primaries with slots vote, and the remaining ones must be able to keep the cluster up on their own.
    """
    owners = sum(map(bool, owned.values()))
    waiting = [name for name in owned if name in drained]
    while steps:
        half = max(1, owners // 2)
        waiting, owners = waiting[half:], owners - half
        yield tuple(step for step in steps if step.node not in waiting)
        steps = [step for step in steps if step.node in waiting]


def _demotions(current: Places, final: FinalTarget) -> list[Replicate]:
    """Return the steps that turn drained primaries into replicas, without a failover."""
    primaries = {name for name, place in current.items() if place.role == "primary"}
    drained = {name for name in primaries if not (name in final.successors and current[name].slots)}
    replicas = final.placement.primary_of.items()
    return [Replicate(name, primary) for name, primary in replicas if name in drained]


def _replicate_steps(current: Places, final: FinalTarget) -> tuple[list[Replicate], list[Replicate]]:
    """Return the steps for replicas that change primary, as two lists: before and after slots move.

    A replica waits for the second list if its current primary is being drained. The first list starts with
    the shard that has the most replicas, so that no shard lacks a replica for longer than necessary. On a
    tie, the replica that joins the smallest shard goes first, so that even an interrupted run makes progress.
    """
    counts = Counter(place.primary for place in current.values())
    first: list[Replicate] = []
    later: list[Replicate] = []
    for name, primary in final.placement.primary_of.items():
        before = current.get(name, FRESH).primary
        if before is not None and primary != final.successors.get(before, before):
            (later if before in final.drained else first).append(Replicate(name, primary))
    return sorted(first, key=lambda step: (-counts[current[step.node].primary], counts[step.primary])), later


def slots_owned_and_wanted(
    topology: Topology, current: Places, final: FinalTarget
) -> tuple[dict[str, Slots], SlotsOrWeights]:
    """Return the slots that each primary owns and wants; both are empty if that cannot be known.

    That happens in the middle of a failover, when two nodes own the same slot. It also happens if the
    topology leaves some slots unassigned and no primary is there to take them.
    """
    places = final.placement.places
    primaries = [node for node in topology.without_leaving.nodes if places[node.name].role == "primary"]
    owned = {node.name: places[node.name].slots for node in primaries}
    owned |= {node.name: current[node.name].slots for node in topology.nodes if node.name in final.drained}
    wanted = slots_or_weights(primaries)
    for node in topology.without_leaving.nodes:
        if node.slots is not None and (primary := places[node.name].primary) is not None:
            # A failover is kept, so the primary gets the slots that the topology assigns to its replica.
            own = wanted[primary]
            wanted[primary] = own | node.slots if isinstance(own, Slots) else node.slots
    claimed = union(want for want in wanted.values() if isinstance(want, Slots))
    shared = any(not isinstance(want, Slots) for want in wanted.values())
    complete = sum(map(len, owned.values())) == SLOT_COUNT == len(union(owned.values()))
    return (owned, wanted) if complete and (shared or len(claimed) == SLOT_COUNT) else ({}, {})


def _retire_steps(topology: Topology, leavers: Sequence[Leaver], views: Views) -> tuple[Step, ...]:
    """Return steps that FORGET retiring members everywhere, then immediately RESET them, replicas first."""
    staying = [views[node.name] for node in topology.without_leaving.nodes]
    replicas_first = sorted(leavers, key=lambda leaver: not leaver.replica)
    resets = [Reset(leaver.name, leaver.id) for leaver in replicas_first if leaver.node is not None]
    return (*_forget_steps(staying, leavers), *resets)


def _forget_steps(members: Collection[View], leavers: Iterable[Leaver]) -> list[Forget]:
    return [
        Forget(view.name, leaver.name, leaver.id)
        for leaver in leavers
        for view in members
        if view.line_for(leaver.id) is not None
    ]


def _must_go_before_moves(leaver: Leaver, views: Views) -> bool:
    """Return whether a member is a dead primary that has been replaced, in a cluster with Valkey nodes.

    If it restarted during the moves, its claims could cost keys (`moves/atomic`, `claims_abandoned_imports`).
    Members ignore a node that they have forgotten. But as long as any of them lists it with slots or
    replicas, forgetting it would prevent the election, or leave those slots without an owner.
    """
    lines = views.lines_about(leaver.id).values()
    is_dead_primary = leaver.node is None and any(not line.is_replica for line in lines)
    is_needed = any(line.slots for line in lines) or any(line.primary_id == leaver.id for line in views.lines)
    has_valkey = any(view.kind == "valkey" for view in views.values())
    return is_dead_primary and has_valkey and not is_needed
