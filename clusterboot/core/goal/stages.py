"""Plans the stages that `--rebalance` goes through to make a cluster match its topology. Pure.

1. Replicas replace primaries by failover.
2. Spare replicas become primaries.
3. Replicas change primaries.
4. On Valkey, dead primaries are forgotten.
5. Slots move.
6. Drained primaries and their replicas join other shards. Only then do replicas leave those shards.
7. Retiring members are removed.

Once all nodes agree on the result of a stage, the next stage is planned from a new look. So no state has to
be kept between stages.

There are two target layouts. The final target has the topology's roles and members. The next target is
reached before the stages begin: live nodes stay as they are, and new nodes go straight to their final shards.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, union
from clusterboot.core.goal.primaries import additional_primaries, spare_replicas, surplus_primaries
from clusterboot.core.nodes.versions import RdbFormats, rdb_readable
from clusterboot.core.nodes.views import Views, group_pairs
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
from clusterboot.core.plan.shares import SlotsOrWeights, plan_moves, slot_shares, slots_or_weights
from clusterboot.core.plan.spread import improved_pairs
from clusterboot.core.plan.steps import Failover, Forget, MoveSlots, Replicate, Reset, Step, detach_step
from clusterboot.core.plan.sync_order import in_sync_order
from clusterboot.core.safety.leaving import Leaver
from clusterboot.topology import Node, Topology

FRESH = Place("primary")  # the place of a node that has no role or slots yet


class FinalTarget(NamedTuple):
    """The final roles of the nodes that stay, and how they get there.

    `successors` maps primaries to the replicas that replace them. `drained` has the primaries that give up
    all their slots. `promoted` has the replicas that become additional primaries, in order. `placement` has
    the final roles, but its slots are still in the shards that serve them now. `passed_over` has the nodes
    that would be primaries, if another node of their shard did not spread the primaries better (`majority`).
    """

    placement: Placement
    successors: Mapping[str, str]
    drained: frozenset[str]
    promoted: tuple[str, ...] = ()
    passed_over: frozenset[str] = frozenset()

    @property
    def predecessors(self) -> dict[str, str]:
        """The primary that each successor replaces."""
        return {new: old for old, new in self.successors.items()}


def final_target(topology: Topology, current: Places, formats: RdbFormats, *, rebalance: bool) -> FinalTarget:
    """Return the final places of the nodes that stay, given the `current` places of all nodes.

    A replica replaces its primary if the primary is retiring and there would otherwise be too few primaries.
    Without `rebalance`, all other roles are kept.

    With `rebalance`, a replica also replaces a primary if the topology swaps their roles, even if the two are
    in different shards. In addition, the number of primaries changes to match the topology.

    The topology's named shards must already have roles (`shard_roles`).
    """
    staying = topology.without_leaving
    ineligible = set(topology.leaving)
    if rebalance:
        ineligible |= {node.name for node in staying.nodes if declared_role(node) == "replica"}
    primaries = [name for name, place in current.items() if place.role == "primary"]
    outgoing = [name for name in primaries if name in ineligible]
    successors = _choose_successors(topology, current, formats, outgoing, rebalance=rebalance)

    surplus: list[str] = []
    spares: list[str] = []
    if rebalance:
        remaining = [name for name in primaries if name in successors or name not in outgoing]
        leaders = {name: successors.get(name, name) for name in remaining}
        planned = fresh_primaries(staying, formats) if staying.primaries else set()
        surplus = surplus_primaries(staying, current, leaders, planned)
        spares = spare_replicas(staying, current, leaders, planned)
    successors = {old: new for old, new in successors.items() if old not in surplus}

    demoted = {*outgoing, *surplus} - topology.leaving
    # Unplaced nodes lose their current places. These are the retiring nodes, and the demoted primaries
    # without a successor. A demoted primary with a successor becomes that successor's replica.
    unplaced = topology.leaving | (demoted - successors.keys())
    # An unplaced primary must be drained, unless a successor takes over its slots.
    without_successor = (name for name in unplaced if name not in successors)
    drained = {name for name in without_successor if name in current and current[name].slots}
    places = _places_after_failovers(current, successors, unplaced)
    if rebalance:
        for name in spares:
            places[name] = FRESH
        places |= _reassigned_replicas(staying, places)
    drained_slots = union(current[name].slots for name in drained)
    placement = place_nodes(staying, places, formats, elsewhere=drained_slots)
    if rebalance:
        unsynced = placement.places.keys() - places.keys()  # new nodes, and those of dissolved shards
        placement = spread_replicas(staying, placement, formats, unsynced)

    # The replicas of a dissolved shard had no fixed place, so `place_nodes` may have made some of them
    # primaries. Those replicas have to be promoted too.
    promoted = list(spares)
    already_chosen = {*spares, *successors.values()}
    for name, place in placement.places.items():
        was_replica = bool(_primary_of(name, current))
        becomes_primary = was_replica and place.role == "primary"
        if becomes_primary and name not in already_chosen:
            promoted.append(name)
    return FinalTarget(placement, successors, drained=frozenset(drained), promoted=tuple(promoted))


def _primary_of(name: str, places: Places) -> str | None:
    """Return the primary that a node replicates, or None if the node is a primary or has no place."""
    return places[name].primary if name in places else None


def _places_after_failovers(
    current: Places, successors: Mapping[str, str], unplaced: Collection[str]
) -> dict[str, Place]:
    """Return the places once `successors` have taken over.

    The result omits the `unplaced` nodes, and any replica that would still replicate one of them.
    """
    predecessors = {new: old for old, new in successors.items()}
    places: dict[str, Place] = {}
    for name, place in current.items():
        if name in unplaced:
            continue
        old_primary = place.primary or name  # the primary of the node's shard, which may be the node itself
        new_primary = successors.get(old_primary, old_primary)
        if name in predecessors:
            predecessor = predecessors[name]
            places[name] = Place("primary", slots=current[predecessor].slots)
        elif name == new_primary:
            places[name] = Place("primary", slots=place.slots)
        elif new_primary not in unplaced:
            places[name] = Place("replica", new_primary)
    return places


def _choose_successors(
    topology: Topology, current: Places, formats: RdbFormats, outgoing: Sequence[str], *, rebalance: bool
) -> dict[str, str]:
    """Return the replicas that replace primaries, keyed by the primary's name.

    If the topology lists a replica as a primary, that replica replaces a primary that is not listed as one.
    The first choice is the primary that owns the slots that the topology assigns to the replica. The second
    choice is a primary whose `replica_of` names the replica.

    The chosen primary may be in another shard, because the replica may have changed shards. When a former
    primary comes back, it replicates the node that now owns its last slot (clusterUpdateSlotsConfigWith).

    Other replicas replace only primaries that are retiring or being demoted (`outgoing`), and only if there
    would otherwise be too few primaries.
    """
    staying = topology.without_leaving
    leaving = topology.leaving
    declared = declared_primaries(staying)
    current_primaries = [name for name, place in current.items() if place.role == "primary"]
    shard_count = len(current_primaries)
    additional = additional_primaries(staying, current, shard_count) if rebalance else ()
    candidates: dict[str, str] = {}  # maps each replica that may take over to its current primary
    for node in staying.nodes:
        current_primary = _primary_of(node.name, current)
        may_take_over = declared_role(node) != "replica" and node.name not in additional
        if current_primary and may_take_over:
            candidates[node.name] = current_primary
    new_nodes = [node for node in staying.nodes if node.name not in current]
    joining = [node for node in new_nodes if declared_role(node) == "primary"]
    remaining_count = shard_count - len(outgoing)
    shortfall = primary_count(staying) - remaining_count - len(joining) - len(additional)

    def replacement_order(primary: str) -> tuple[bool, bool]:
        """Sort the primaries that stay first, and then the primaries whose own replica can take over."""
        is_leaving = primary in leaving
        lacks_candidate = primary not in candidates.values()
        return is_leaving, lacks_candidate  # False sorts first

    by_need = sorted(outgoing, key=replacement_order)
    replacement_count = max(0, shortfall)
    # These primaries need no replacement, because their slots can go to the other primaries.
    dispensable = set(by_need[replacement_count:])
    pairs = _ranked_successions(
        topology, current, formats, candidates, outgoing, dispensable, rebalance=rebalance
    )
    successors: dict[str, str] = {}
    for replica, primary in pairs:
        if replica not in candidates or primary in successors:
            continue  # a better pair already has this replica or this primary
        swaps_roles = candidates[replica] == primary and primary not in leaving
        # A swap within a shard is always accepted, unless the topology sets `primaries`. With that key, the
        # shard may be surplus, so the swap needs a `shortfall` or a replica that is listed as a primary.
        keeps_shard = swaps_roles and not topology.primaries
        if replica in declared or keeps_shard or shortfall > 0:
            successors[primary] = replica
            del candidates[replica]
            if primary in outgoing:
                shortfall -= 1
    return successors


def _ranked_successions(
    topology: Topology,
    current: Places,
    formats: RdbFormats,
    candidates: Mapping[str, str],
    outgoing: Sequence[str],
    dispensable: Collection[str],
    *,
    rebalance: bool,
) -> list[tuple[str, str]]:
    """Return each (replica, primary) pair in which the replica could replace the primary, best pair first."""
    nodes = {node.name: node for node in topology.nodes}
    leaving = topology.leaving
    declared = declared_primaries(topology.without_leaving)
    replica_counts = Counter(place.primary for place in current.values())
    undeclared = [name for name, place in current.items() if place.role == "primary" and name not in declared]
    planned = fresh_primaries(topology.without_leaving, formats) if outgoing else set()
    ranks: dict[tuple[str, str], tuple[int, ...]] = {}
    for replica, current_primary in candidates.items():
        is_declared = replica in declared
        has_named_shard = nodes[replica].shard is not None
        replaceable = outgoing
        if rebalance and is_declared and not has_named_shard:
            replaceable = undeclared
        for primary in replaceable:
            same_shard = primary == current_primary
            slots = current[primary].slots
            swaps_roles = same_shard and is_declared and primary not in leaving
            if not slots and not swaps_roles:
                continue  # the replicas of a shard without slots are free to take any place
            if not same_shard:
                may_change_shard = rebalance and rdb_readable(formats.get(primary), formats.get(replica))
                if not may_change_shard:
                    continue
                if primary in leaving and not is_declared:
                    continue  # leave this replica in its shard, because a new node may take these slots
            assigned_slots = (nodes[replica].slots or NO_SLOTS) & slots
            other_replicas = replica_counts[primary]
            if same_shard:
                other_replicas -= 1
            # The lowest rank is the best, and False is lower than True. So this prefers, in order:
            ranks[replica, primary] = (
                not is_declared,  # a replica that the topology lists as a primary
                has_named_shard and not same_shard,  # for a named shard, its own primary
                -len(assigned_slots),  # the primary with the most slots that are assigned to the replica
                nodes[primary].replica_of != replica,  # a primary whose `replica_of` names the replica
                primary in dispensable,  # a primary that needs a replacement
                not same_shard,  # the replica's own primary
                replica in topology.barred,  # a replica without cluster-replica-no-failover
                other_replicas,  # the primary with the fewest other replicas
                replica not in planned,  # a primary of the fresh layout, which spreads them over the hosts
            )
    return sorted(ranks, key=lambda pair: ranks[pair])


def _reassigned_replicas(topology: Topology, places: Places) -> dict[str, Place]:
    """Return the new places of the replicas for which the topology names a different primary."""
    replicas: dict[str, Place] = {}
    for node in topology.nodes:
        primary = _primary_of(node.name, places)
        wanted = node.replica_of
        if primary is not None and wanted is not None:
            # If the wanted primary is a replica itself, join its shard.
            new_primary = _primary_of(wanted, places) or wanted
            if new_primary not in (primary, node.name):
                replicas[node.name] = Place("replica", new_primary)
    return replicas


def spread_replicas(
    topology: Topology, placed: Placement, formats: RdbFormats, unsynced: Collection[str] = ()
) -> Placement:
    """Return the placement with replicas spread evenly, and each shard across zones and hosts.

    A replica moves only if the topology names neither its primary nor its shard, and only if that improves
    the placement. The `unsynced` replicas are tried first, because moving them costs no extra sync.
    """
    nodes = {node.name: node for node in topology.nodes}
    primaries = [nodes[name] for name, place in placed.places.items() if place.role == "primary"]
    movable = {name: primary for name, primary in placed.primary_of.items() if is_movable(nodes[name])}
    pinned = {name: primary for name, primary in placed.primary_of.items() if name not in movable}
    fixed = group_pairs((primary, nodes[name]) for name, primary in pinned.items())
    pairs = [(nodes[name], nodes[primary]) for name, primary in movable.items()]
    best = improved_pairs(pairs, primaries, fixed, formats, unsynced)
    moved = {name: Place("replica", primary) for name, primary in best.items() if primary != movable[name]}
    if not moved:
        return placed
    return placement_of(topology, {**placed.places, **moved}, formats)


def is_movable(replica: Node) -> bool:
    """Whether the topology lets a replica be in any shard."""
    return replica.replica_of is None and replica.shard is None


def next_target(topology: Topology, current: Places, final: FinalTarget) -> Placement:
    """Return the next target: existing nodes keep their places, and new nodes go to their final shards."""
    served = union(place.slots for place in current.values())
    at_end = final.placement.places
    predecessors = final.predecessors
    unserved: dict[str, Slots] = {}  # the slots that no node serves yet, by the primary that gets them
    for name, place in at_end.items():
        if place.slots:
            # If this node is still a replica, give its unserved slots to a current primary instead. Replicas
            # are promoted only once all slots are served.
            current_primary = _primary_of(name, current) or name
            owner = predecessors.get(name, current_primary)
            unserved[owner] = unserved.get(owner, NO_SLOTS) | (place.slots - served)
    places: dict[str, Place] = {}
    for node in topology.nodes:
        name = node.name
        if name in current:
            place = current[name]
        elif name in topology.leaving:
            place = FRESH
        elif name in predecessors:
            place = Place("replica", predecessors[name])  # a new node syncs before it takes over
        else:
            place = at_end[name]
            if place.primary is not None:
                # If the final primary has yet to take over, attach the new replica to the current primary.
                predecessor = predecessors.get(place.primary, place.primary)
                current_primary = _primary_of(predecessor, current) or predecessor
                place = Place("replica", current_primary)
        if place.role == "primary":
            owned = current[name].slots if name in current else NO_SLOTS
            place = place._replace(slots=owned | unserved.get(name, NO_SLOTS))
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

    If slots are balanced by their contents but `contents` is not yet known, the plan ends before slots move.
    """
    # A successor can take over only if it already replicates the primary that it replaces. A new node does so
    # before the stages begin.
    ready = {}
    for old, new in final.successors.items():
        if new not in current or current[new].primary == old:
            ready[old] = new
    stages: list[Sequence[Step]] = []
    for old, new in ready.items():
        if current[old].slots:
            stages.append([Failover(node=new, peer=old, spreads=old in final.passed_over)])
    syncs = [Replicate(node=new, primary=old) for old, new in final.successors.items() if old not in ready]
    if syncs:
        # Nothing else can be planned until these replicas have synced from the primaries that they replace.
        stages.append(syncs)
        return _without_empty(stages)
    # If a primary has no slots, detach its successor instead of failing over. Servers hold no election for
    # such a primary. TAKEOVER is not safe either: by the time it arrives, the replica may have moved to
    # another shard. The replica would then take that shard's slots without having their keys.
    slotless_successors = [new for old, new in ready.items() if not current[old].slots]
    to_detach = [*slotless_successors, *final.promoted]
    detaches = [detach_step(name, current[name].primary or "", views) for name in to_detach]
    stages.append(detaches)
    owned, wanted = slots_owned_and_wanted(topology, current, final)  # empty if the owners cannot be known
    demotions = _demotions(current, final) if owned else []
    before_moves, after_moves = _split_at_moves(_replicate_steps(current, final), demotions, current, final)
    primary_of = _final_primaries(current, final)
    owners = {final.successors.get(name, name) for name, place in current.items() if place.slots}
    stages.append(in_sync_order(before_moves, primary_of, owners))
    primary_of |= {step.node: step.primary for step in before_moves}
    if contents is None and balances_by_contents(topology, views):
        return _without_empty(stages)
    moves: tuple[MoveSlots, ...] = ()
    if owned:
        moves = _move_steps(owned, wanted, contents)
    dead: list[Leaver] = []
    if moves:
        dead = [leaver for leaver in leavers if _must_go_before_moves(leaver, views)]
    other_leavers = [leaver for leaver in leavers if leaver not in dead]
    stages.append(_forget_steps(dead, final, views))
    stages.extend(_move_stages(moves, owned, final.drained))
    stages.append(in_sync_order(after_moves, primary_of, owners.difference(final.drained)))
    stages.append(_retire_steps(other_leavers, final, views))
    return _without_empty(stages)


def _final_primaries(current: Places, final: FinalTarget) -> dict[str, str]:
    """Return the final primary of each replica's current shard, for the replicas that stay replicas."""
    primary_of = {}
    for name, place in current.items():
        if name in final.successors:
            primary_of[name] = final.successors[name]
        elif place.primary and name not in final.promoted:
            primary_of[name] = final.successors.get(place.primary, place.primary)
    return {name: primary for name, primary in primary_of.items() if name != primary}


def _without_empty(stages: Iterable[Sequence[Step]]) -> tuple[tuple[Step, ...], ...]:
    return tuple(tuple(stage) for stage in stages if stage)


def balances_by_contents(topology: Topology, views: Views) -> bool:
    """Whether slots are balanced by their contents; an empty cluster is balanced by slot count."""
    return topology.balance != "slots" and any(view.key_count for view in views.primaries)


def _move_steps(
    owned: Mapping[str, Slots], wanted: SlotsOrWeights, contents: SlotUsage | None
) -> tuple[MoveSlots, ...]:
    if contents is None or not any(contents.sizes.values()):
        return plan_moves(owned, wanted)
    weights = {name: want for name, want in wanted.items() if not isinstance(want, Slots)}
    return moves_by_contents(owned, weights, contents)


def _move_stages(
    steps: Sequence[MoveSlots], owned: Mapping[str, Slots], drained: Collection[str]
) -> Iterator[tuple[Step, ...]]:
    """Yield the moves in stages. Each stage drains at most half of the primaries that still own slots.

    Only primaries with slots vote. The primaries that a stage does not drain must be able to keep the cluster
    up on their own.
    """
    owner_count = sum(1 for slots in owned.values() if slots)
    waiting = [name for name in owned if name in drained]
    while steps:  # `steps` shrinks to the moves that are left for later stages
        half = max(1, owner_count // 2)
        waiting = waiting[half:]  # this stage drains the first `half`, and the others wait for later stages
        owner_count -= half
        yield tuple(step for step in steps if step.node not in waiting)
        steps = [step for step in steps if step.node in waiting]


def _demotions(current: Places, final: FinalTarget) -> list[Replicate]:
    """Return the steps that turn drained or slotless primaries into replicas, without a failover."""
    primaries = {name for name, place in current.items() if place.role == "primary"}
    failing_over = {name for name in final.successors if current[name].slots}
    not_failing_over = primaries - failing_over
    primary_of = final.placement.primary_of
    return [Replicate(name, primary) for name, primary in primary_of.items() if name in not_failing_over]


def _replicate_steps(current: Places, final: FinalTarget) -> list[Replicate]:
    """Return the steps for replicas that change primary.

    Replicas from shards without slots go first, and then those from the shard with the most replicas, so that
    no shard lacks a replica for longer than necessary. On a tie, the replica that joins the smallest shard
    goes first, so that even an interrupted run makes progress.
    """
    counts = Counter(place.primary for place in current.values())
    ranks: dict[Replicate, tuple[bool, int, int]] = {}
    for name, primary in final.placement.primary_of.items():
        current_primary = _primary_of(name, current)
        if current_primary is None:
            continue
        if primary == final.successors.get(current_primary, current_primary):
            continue  # it stays in its shard
        is_needed = bool(current[current_primary].slots)
        ranks[Replicate(name, primary)] = is_needed, -counts[current_primary], counts[primary]
    return sorted(ranks, key=lambda step: ranks[step])


def _split_at_moves(
    steps: Sequence[Replicate], demotions: Sequence[Replicate], current: Places, final: FinalTarget
) -> tuple[list[Replicate], list[Replicate]]:
    """Return the steps that run before slots move, and those that run afterward.

    The nodes of a drained shard are free only afterward. A shard that gets one of them keeps its own replicas
    until then. Otherwise, it could be without a replica during all the moves.
    """
    shard_of = {}  # by step, the final primary of the shard that the replica leaves
    for step in steps:
        current_primary = current[step.node].primary or ""
        shard_of[step] = final.successors.get(current_primary, current_primary)
    after_moves = [step for step in steps if shard_of[step] in final.drained]
    after_moves += demotions
    while True:
        before_moves = [step for step in steps if step not in after_moves]
        waiting_shards = {step.primary for step in after_moves}
        postponed = [step for step in before_moves if shard_of[step] in waiting_shards]
        if not postponed:
            return before_moves, after_moves
        after_moves += postponed  # now their new shards have to wait too


def slots_owned_and_wanted(
    topology: Topology, current: Places, final: FinalTarget
) -> tuple[dict[str, Slots], SlotsOrWeights]:
    """Return the slots that each primary owns, and the slots or the weight that each primary should have.

    Both results are empty if they cannot be known. That happens in the middle of a failover, when two nodes
    own the same slot. It also happens if the topology leaves some slots unassigned and no primary is there to
    take them.
    """
    places = final.placement.places
    primaries = [node for node in topology.without_leaving.nodes if places[node.name].role == "primary"]
    owned = {node.name: places[node.name].slots for node in primaries}
    owned |= {node.name: current[node.name].slots for node in topology.nodes if node.name in final.drained}
    wanted = slots_or_weights(primaries)
    for node in topology.without_leaving.nodes:
        primary = places[node.name].primary
        if node.slots is not None and primary is not None:
            # The topology assigns slots to this node, but a failover has made it a replica. The failover is
            # kept, so the node's primary gets those slots.
            want = wanted[primary]
            if isinstance(want, Slots):
                wanted[primary] = want | node.slots
            else:
                wanted[primary] = node.slots
    owned_count = sum(len(slots) for slots in owned.values())
    if owned_count != SLOT_COUNT or union(owned.values()) != ALL_SLOTS:
        return {}, {}  # some slot has two owners, or no owner
    claimed = union(want for want in wanted.values() if isinstance(want, Slots))
    has_weights = any(not isinstance(want, Slots) for want in wanted.values())
    if claimed != ALL_SLOTS and not has_weights:
        return {}, {}  # no primary takes the slots that the topology leaves unassigned
    return owned, wanted


def final_owners(topology: Topology, current: Places, final: FinalTarget) -> list[str]:
    """Return the primaries that own slots in the end, and so have a vote. Empty if that cannot be known."""
    _, wanted = slots_owned_and_wanted(topology, current, final)
    if not wanted:
        return []
    return [name for name, count in slot_shares(wanted).items() if count]


def _retire_steps(leavers: Sequence[Leaver], final: FinalTarget, views: Views) -> tuple[Step, ...]:
    """Return the steps that remove the retiring members.

    First, all nodes FORGET them. Immediately afterward, the retiring members that can be queried are RESET,
    replicas first.
    """
    replicas = [leaver for leaver in leavers if leaver.replica]
    primaries = [leaver for leaver in leavers if not leaver.replica]
    resets = [Reset(leaver.name, id=leaver.id) for leaver in replicas + primaries if leaver.node is not None]
    return (*_forget_steps(leavers, final, views), *resets)


def _forget_steps(leavers: Iterable[Leaver], final: FinalTarget, views: Views) -> list[Forget]:
    """Return a FORGET for each node that will know a retiring member by then. Retiring nodes forget too."""
    steps = []
    for leaver in leavers:
        is_listed = bool(views.lines_about(leaver.id))
        for view in views.values():
            is_new = len(view.peers) == 1
            will_know_it = view.line_for(leaver.id) is not None or (is_new and is_listed)
            stays = view.name in final.placement.places
            keeps_following = not stays and leaver.name not in final.successors
            # A node cannot forget itself or its own primary.
            is_its_primary = view.me.primary_id == leaver.id and keeps_following
            if will_know_it and view.id != leaver.id and not is_its_primary:
                steps.append(Forget(node=view.name, peer=leaver.name, id=leaver.id))
    return steps


def _must_go_before_moves(leaver: Leaver, views: Views) -> bool:
    """Return whether a retiring member must be forgotten before slots move.

    This applies to a dead primary that has been replaced, if the cluster has Valkey nodes. If that primary
    restarted during the moves, it could claim slots, and keys could be lost (see `moves/atomic` and
    `claims_abandoned_imports`). Forgetting it prevents that, because members ignore a forgotten node.

    The dead primary is not forgotten early while any member still lists it with slots or replicas. Forgetting
    it then would prevent the election of a replica, or leave its slots without an owner.
    """
    lines = views.lines_about(leaver.id).values()
    is_dead_primary = leaver.node is None and any(not line.is_replica for line in lines)
    has_slots = any(line.slots for line in lines)
    has_replicas = any(line.primary_id == leaver.id for line in views.lines)
    has_valkey = any(view.kind == "valkey" for view in views.values())
    is_needed = has_slots or has_replicas
    return is_dead_primary and has_valkey and not is_needed
