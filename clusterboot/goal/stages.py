"""Plans the stages that `--rebalance` goes through to make a cluster match its topology. Pure.

    failovers → spare replicas become primaries → replicas change primaries → slots move
    → drained primaries and their replicas follow other primaries → retiring members are removed

Each stage is planned from a new look, once all nodes agree on the previous stage, so no state has to be kept.

There are two target layouts. The final target has the topology's roles and members. The next target comes
before the stages: live nodes stay as they are, and new nodes go straight to their final places.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.slots import ALL, COUNT, NONE, Slots, union
from clusterboot.goal.primaries import additional_primaries, spare_replicas, surplus_primaries
from clusterboot.nodes.versions import Formats, reads
from clusterboot.nodes.views import Views
from clusterboot.plan.contents import Contents, moves_by_contents
from clusterboot.plan.placement import (
    Pins,
    Placement,
    Spot,
    called_primaries,
    fresh_primaries,
    place,
    primary_count,
    spelled_role,
)
from clusterboot.plan.shares import Wanted, moves, wants_of
from clusterboot.plan.spread import improved_pairs
from clusterboot.plan.steps import Failover, Forget, MoveSlots, Replicate, Reset, Step, detaching
from clusterboot.safety.leaving import Leaver
from clusterboot.topology import Topology


class Future(NamedTuple):
    """The final roles of the nodes that stay, and how they get there.

    `heirs` maps primaries to the replicas that replace them. `emptied` has the primaries that give up all
    their slots, and `promoted` the replicas that become additional primaries, in order. `placement` has the
    slots as they are currently served.
    """

    placement: Placement
    heirs: Mapping[str, str]
    emptied: frozenset[str]
    promoted: tuple[str, ...] = ()


def final_target(topology: Topology, pins: Pins, formats: Formats, *, rebalance: bool) -> Future:
    """Return the final places of the nodes that stay, given `pins` (the current places of all nodes).

    A replica replaces its primary if the primary is retiring and there would otherwise be too few primaries.
    Without `rebalance`, all other roles are kept. With `rebalance`, a replica also replaces a primary if the
    topology swaps their roles, even between shards, and the number of primaries changes to match the
    topology.
    """
    staying = topology.staying
    replicas = {node.name for node in staying.nodes if spelled_role(node) == "replica"}
    ended = topology.leaving | replicas if rebalance else topology.leaving
    ending = [name for name, pin in pins.items() if pin.role == "primary" and name in ended]
    heirs = _heirs(topology, pins, formats, ending, rebalance=rebalance)
    surplus, spares = _resized(staying, pins, heirs, ending, formats) if rebalance else ([], [])
    heirs = {head: heir for head, heir in heirs.items() if head not in surplus}
    demoted = {*ending, *surplus} - topology.leaving
    succeeds = {heir: head for head, heir in heirs.items()}
    emptied = {name for name in topology.leaving | demoted if name not in heirs and pins.get(name, NEW).slots}
    unplaced = topology.leaving | (demoted - heirs.keys())
    spots: dict[str, Spot] = {}
    for name, pin in pins.items():
        head = pin.primary or name
        heir = heirs.get(head, head)
        if name in unplaced:
            continue
        if name in succeeds or name == heir:
            spots[name] = Spot("primary", None, pins[succeeds.get(name, name)].slots)
        elif heir not in unplaced:
            spots[name] = Spot("replica", heir)
    if rebalance:
        spots |= dict.fromkeys(spares, NEW)
        spots |= _spelled_replicas(staying, spots)
    elsewhere = union(pins[name].slots for name in emptied)
    placed = place(staying, spots, formats, elsewhere)
    if rebalance:
        placed = _spread(staying, placed, formats)
    # The replicas of a dissolved shard had no fixed place, so `place` may have made some of them primaries.
    former_replicas = (name for name in placed.spots if pins.get(name, NEW).primary and name not in succeeds)
    promoted = (name for name in former_replicas if placed.spots[name].role == "primary")
    return Future(placed, heirs, frozenset(emptied), tuple(dict.fromkeys((*spares, *promoted))))


NEW = Spot("primary")


def _resized(
    topology: Topology, pins: Pins, heirs: Mapping[str, str], ending: Sequence[str], formats: Formats
) -> tuple[list[str], list[str]]:
    """Return the primaries to demote and the replicas to promote to reach the wanted number of primaries."""
    heads = (name for name, pin in pins.items() if pin.role == "primary")
    successors = {head: heirs.get(head, head) for head in heads if head in heirs or head not in ending}
    planned = fresh_primaries(topology, formats) if topology.primaries else set()
    surplus = surplus_primaries(topology, pins, successors, planned)
    return surplus, spare_replicas(topology, pins, successors, planned)


def _heirs(
    topology: Topology, pins: Pins, formats: Formats, ending: Sequence[str], *, rebalance: bool
) -> dict[str, str]:
    """Return the replicas that replace primaries, keyed by the primary's name.

    A replica that the topology lists as a primary replaces a primary that is not listed as one. It prefers
    the primary that owns the slots assigned to it, then a primary listed as its replica. That primary may be
    in another shard, because a former primary that comes back replicates the owner of its last slot
    (clusterUpdateSlotsConfigWith), and so may have changed shards.

    Other replicas replace only primaries that are retiring or being demoted (`ending`), and only if there
    would otherwise be too few primaries.
    """
    nodes = {node.name: node for node in topology.nodes}
    staying, leaving = topology.staying, topology.leaving
    called = called_primaries(staying)
    heads = [name for name, pin in pins.items() if pin.role == "primary"]
    additional = additional_primaries(staying, pins, len(heads)) if rebalance else ()
    able = {
        node.name: pins[node.name].primary
        for node in staying.nodes
        if pins.get(node.name, NEW).primary
        and spelled_role(node) != "replica"
        and node.name not in additional
    }
    followers = Counter(pin.primary for pin in pins.values())
    new = sum(node.name not in pins and spelled_role(node) == "primary" for node in staying.nodes)
    missing = primary_count(staying) - new - len(additional) - (len(heads) - len(ending))
    by_need = sorted(ending, key=lambda head: (head in leaving, head not in able.values()))
    # These primaries need no replacement, because their slots can go to the other primaries.
    spare = set(by_need[max(0, missing) :])
    open_heads = [head for head in heads if head not in called] if rebalance else ending
    ranks: dict[tuple[str, str], tuple[int, ...]] = {}
    for heir, primary in able.items():
        for head in open_heads if heir in called else ending:
            own, slots = head == primary, pins[head].slots
            if not slots and not (own and heir in called and head not in leaving):
                continue  # the replicas of a shard without slots are free to take any place
            if not own and not (rebalance and reads(formats.get(head), formats.get(heir))):
                continue
            if not own and head in leaving and heir not in called:
                continue  # a new node may take these slots
            ranks[heir, head] = (
                heir not in called,
                -len((nodes[heir].slots or NONE) & slots),
                nodes[head].replica_of != heir,
                head in spare,
                not own,
                followers[head] - own,
            )
    heirs: dict[str, str] = {}
    for heir, head in sorted(ranks, key=ranks.__getitem__):
        # With `primaries`, this shard may be surplus, in which case `missing` decides.
        swapped = able.get(heir) == head and head not in leaving and not topology.primaries
        if heir in able and head not in heirs and (heir in called or swapped or missing > 0):
            heirs[head] = heir
            del able[heir]
            missing -= head in ending
    return heirs


def _spelled_replicas(topology: Topology, pins: Pins) -> dict[str, Spot]:
    """Return the replicas whose primary in the topology differs from their current one."""
    replicas: dict[str, Spot] = {}
    for node in topology.nodes:
        primary, wanted = pins.get(node.name, NEW).primary, node.replica_of
        if primary is not None and wanted is not None:
            head = pins.get(wanted, NEW).primary or wanted
            if head not in (primary, node.name):
                replicas[node.name] = Spot("replica", head)
    return replicas


def _spread(topology: Topology, placed: Placement, formats: Formats) -> Placement:
    """Return the placement with replicas spread evenly, away from their primary's zone and host.

    A replica moves only if the topology does not name its primary, and only if that improves the placement.
    """
    nodes = {node.name: node for node in topology.nodes}
    primaries = [nodes[name] for name, spot in placed.spots.items() if spot.role == "primary"]
    free = {name: primary for name, primary in placed.primary_of.items() if nodes[name].replica_of is None}
    fixed = Counter(primary for name, primary in placed.primary_of.items() if name not in free)
    pairs = [(nodes[name], nodes[primary]) for name, primary in free.items()]
    best = improved_pairs(pairs, primaries, fixed, formats)
    spots = {name: spot._replace(primary=best.get(name, spot.primary)) for name, spot in placed.spots.items()}
    return placed._replace(spots=spots)


def next_target(topology: Topology, pins: Pins, to_be: Future) -> Placement:
    """Return the next target: existing nodes keep their places, and new nodes go to their final places."""
    served = union(pin.slots for pin in pins.values())
    final = to_be.placement.spots
    head_now = {heir: head for head, heir in to_be.heirs.items()}
    unserved = {head_now.get(name, name): spot.slots - served for name, spot in final.items() if spot.slots}
    spots: dict[str, Spot] = {}
    for node in topology.nodes:
        name = node.name
        spot = pins.get(name) or (NEW if name in topology.leaving else final[name])
        if name not in pins and spot.primary is not None:
            # If a new replica's final primary has yet to take over, attach it to the shard's current primary.
            head = head_now.get(spot.primary, spot.primary)
            spot = Spot("replica", pins.get(head, NEW).primary or head)
        if spot.role == "primary":
            spot = spot._replace(slots=pins.get(name, NEW).slots | unserved.get(name, NONE))
        spots[name] = spot
    return Placement(spots, to_be.placement.warnings)


def stages(
    topology: Topology,
    pins: Pins,
    to_be: Future,
    leavers: Sequence[Leaver],
    views: Views,
    contents: Contents | None = None,
) -> tuple[tuple[Step, ...], ...]:
    """Return the steps that lead to `to_be`, stage by stage, omitting empty stages.

    If slots are balanced by their `contents` and those are not yet known, the plan ends before slots move.
    """
    ready = {head: heir for head, heir in to_be.heirs.items() if pins[heir].primary == head}
    failovers = tuple((Failover(heir, head),) for head, heir in ready.items() if pins[head].slots)
    coming = tuple(Replicate(heir, head) for head, heir in to_be.heirs.items() if head not in ready)
    if coming:
        # Nothing else can be planned until these replicas have synced from the primaries that they replace.
        return (*failovers, coming)
    # Servers hold no election for a primary without slots, so its replica is detached instead. TAKEOVER is
    # not safe: by then the replica may follow another shard, and would take its slots without the keys.
    promoted = (*(heir for head, heir in ready.items() if not pins[head].slots), *to_be.promoted)
    detaches = tuple(detaching(name, pins[name].primary or "", views) for name in promoted)
    first, later = _attaches(pins, to_be)
    owned, wants = owned_and_wanted(topology, pins, to_be)
    steps: tuple[tuple[Step, ...], ...] = (*failovers, detaches, tuple(first))
    if contents is not None or not by_contents(topology, views):
        moving = _moves(owned, wants, contents) if owned else ()
        later += _demotions(pins, to_be) if owned else ()
        steps += (*_in_halves(moving, owned, to_be.emptied), tuple(later), _leave(topology, leavers, views))
    return tuple(stage for stage in steps if stage)


def by_contents(topology: Topology, views: Views) -> bool:
    """Whether slots are balanced by their contents; an empty cluster is balanced by slot count."""
    return topology.balance != "slots" and any(view.keys for view in views.primaries)


def _moves(owned: Mapping[str, Slots], wants: Wanted, contents: Contents | None) -> tuple[MoveSlots, ...]:
    if contents is None or not contents.of(ALL):
        return moves(owned, wants)
    weights = {name: want for name, want in wants.items() if not isinstance(want, Slots)}
    return moves_by_contents(owned, weights, contents)


def _in_halves(
    steps: Sequence[MoveSlots], owned: Mapping[str, Slots], emptied: Collection[str]
) -> Iterator[tuple[Step, ...]]:
    """Yield the moves in stages, each draining at most half of the primaries that own slots at that point.

    Only primaries with slots vote, and the remaining ones must be able to keep the cluster up on their own.
    """
    owners = sum(map(bool, owned.values()))
    waiting = [name for name in owned if name in emptied]
    while steps:
        half = max(1, owners // 2)
        waiting, owners = waiting[half:], owners - half
        yield tuple(step for step in steps if step.node not in waiting)
        steps = [step for step in steps if step.node in waiting]


def _demotions(pins: Pins, to_be: Future) -> list[Replicate]:
    """Return the steps that turn drained primaries into replicas, without a failover."""
    return [
        Replicate(name, primary)
        for name, primary in to_be.placement.primary_of.items()
        if name in pins and pins[name].role == "primary" and not (name in to_be.heirs and pins[name].slots)
    ]


def _attaches(pins: Pins, to_be: Future) -> tuple[list[Replicate], list[Replicate]]:
    """Return the steps for replicas that change primary, as two lists: before and after slots move.

    A replica waits for the second list if its current primary is being drained. The first list starts with
    the shard that has the most replicas, so that no shard lacks a replica for longer than necessary. On a
    tie, the replica that joins the smallest shard goes first, so that even an interrupted run makes progress.
    """
    counts = Counter(pin.primary for pin in pins.values())
    first: list[Replicate] = []
    later: list[Replicate] = []
    for name, primary in to_be.placement.primary_of.items():
        before = pins.get(name, NEW).primary
        if before is not None and primary != to_be.heirs.get(before, before):
            (later if before in to_be.emptied else first).append(Replicate(name, primary))
    return sorted(first, key=lambda step: (-counts[pins[step.node].primary], counts[step.primary])), later


def owned_and_wanted(topology: Topology, pins: Pins, to_be: Future) -> tuple[dict[str, Slots], Wanted]:
    """Return the slots that each primary owns and wants; both are empty if that cannot be known.

    That happens in the middle of a failover, when two nodes own the same slot. It also happens if the
    topology leaves some slots unassigned and no primary is there to take them.
    """
    spots = to_be.placement.spots
    stay = [node for node in topology.staying.nodes if spots[node.name].role == "primary"]
    owned = {node.name: spots[node.name].slots for node in stay}
    owned |= {node.name: pins[node.name].slots for node in topology.nodes if node.name in to_be.emptied}
    wants = wants_of(stay)
    for node in topology.staying.nodes:
        if node.slots is not None and (head := spots[node.name].primary) is not None:
            # A failover is kept, so the primary gets the slots that the topology assigns to its replica.
            own = wants[head]
            wants[head] = own | node.slots if isinstance(own, Slots) else node.slots
    claimed = union(want for want in wants.values() if isinstance(want, Slots))
    shared = any(not isinstance(want, Slots) for want in wants.values())
    whole = sum(map(len, owned.values())) == COUNT == len(union(owned.values()))
    return (owned, wants) if whole and (shared or len(claimed) == COUNT) else ({}, {})


def _leave(topology: Topology, leavers: Sequence[Leaver], views: Views) -> tuple[Step, ...]:
    """Return steps that FORGET retiring members everywhere, then immediately RESET them, replicas first."""
    staying = [views[node.name] for node in topology.staying.nodes]
    forgets = [
        Forget(view.name, leaver.name, leaver.id)
        for leaver in leavers
        for view in staying
        if view.knows(leaver.id) is not None
    ]
    replicas_first = sorted(leavers, key=lambda leaver: not leaver.replica)
    resets = [Reset(leaver.name, leaver.id) for leaver in replicas_first if leaver.node is not None]
    return (*forgets, *resets)
