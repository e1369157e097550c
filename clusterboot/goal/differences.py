"""Warnings about differences between a running cluster and its topology that a run leaves in place. Pure.

Each warning that mentions --rebalance has a matching step in `stages`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial

from clusterboot.base.addresses import is_loopback
from clusterboot.base.command_lines import REBALANCE, UP
from clusterboot.base.slots import Slots
from clusterboot.base.wording import count, join_words, shortened
from clusterboot.errors import Kind, Problem, warning
from clusterboot.goal.primaries import one_more_primary, with_slots
from clusterboot.goal.situation import Situation
from clusterboot.goal.stages import NEW, owned_and_wanted
from clusterboot.nodes.versions import Formats, failover_warnings, reads
from clusterboot.plan.placement import Pins, Placement, called_primaries, place, spelled_role
from clusterboot.plan.shares import Wanted, moves, shares
from clusterboot.plan.steps import MoveSlots
from clusterboot.topology import Node, Topology

_failover = partial(warning, kind=Kind.FAILOVER)


def differences(situation: Situation) -> Iterator[Problem]:
    """Yield a warning for every difference from the topology that remains."""
    for rule in _RULES:
        yield from rule(situation)


def _weak_placement(situation: Situation) -> Iterator[Problem]:
    """Yield the placement's warnings, except "no slots" for primaries that are about to receive slots."""
    coming = {step.peer for stage in situation.stages for step in stage if isinstance(step, MoveSlots)}
    if situation.rebalance and not situation.measured:
        coming = {*situation.target.spots}  # the best guess until the slots are measured
    for problem in situation.target.warnings:
        if problem.kind is not Kind.NO_SLOTS or problem.node not in coming:
            yield problem


def _other_roles(situation: Situation) -> Iterator[Problem]:
    topology, formats = situation.topology.staying, situation.formats
    # With mixed versions, also try the layout that ignores versions: the cluster may predate the mix.
    starts = (situation.from_file, place(topology)) if formats else (situation.from_file,)
    yield from min(([*roles_differ(topology, start, situation.kept, formats)] for start in starts), key=len)


def _other_number_of_primaries(situation: Situation) -> Iterator[Problem]:
    topology, pins, fresh = situation.topology.staying, situation.kept, situation.from_file
    serving = sum(spot.role == "primary" for spot in pins.values())
    wanted = sum(spot.role == "primary" for spot in fresh.spots.values())
    free = len(fresh.spots) - len(pins)
    if topology.primaries:
        serving = sum(situation.end.spots[node.name].role == "primary" for node in topology.nodes)
    # Nodes that have no place yet can still become the missing primaries.
    elif serving < wanted and free:
        return
    if situation.fails_over or not pins or serving == wanted:
        return
    today, other = with_slots(topology, serving), with_slots(topology, wanted)
    hint = f"set 'primaries: {other}' in the topology and run '{REBALANCE}'"
    if topology.primaries:
        hint = f"run '{REBALANCE}' to change the number of primaries"
        serving, wanted = serving - (wanted - topology.primaries), topology.primaries
    elif today - other == serving - wanted:  # otherwise the topology's roles rule out the current number
        hint = f"to stay at {today}, set 'primaries: {today}' in the topology. To change to {other}, set "
        hint += f"'primaries: {other}' and run '{REBALANCE}'"
    verb, primaries = "is" if serving == 1 else "are", count(serving, "primary", "primaries")
    message = f"there {verb} {primaries}, but the topology calls for {wanted}. The current number is kept."
    yield warning("primaries-differ", message, hint=hint)


def _fewer_replicas(situation: Situation) -> Iterator[Problem]:
    if not situation.fails_over:
        staying = situation.topology.staying
        yield from fewer_replicas(staying, situation.from_file, situation.end, situation.kept)


def _other_shares(situation: Situation) -> Iterator[Problem]:
    topology, future = situation.topology, situation.future
    # A new node that has no slots yet already has its own warning.
    idle = any(problem.kind is Kind.NO_SLOTS for problem in situation.target.warnings)
    owned, wants = owned_and_wanted(topology, situation.pins, future)
    if owned and topology.balance == "slots" and not (situation.rebalance or idle or future.emptied):
        yield from slots_differ(owned, wants)


def _followed_by_older_nodes(situation: Situation) -> Iterator[Problem]:
    yield from failover_warnings(situation.end.primary_of, situation.views)


_RULES: tuple[Callable[[Situation], Iterator[Problem]], ...] = (
    _weak_placement,
    _other_roles,
    _other_number_of_primaries,
    _fewer_replicas,
    _other_shares,
    _followed_by_older_nodes,
)


def roles_differ(topology: Topology, fresh: Placement, pins: Pins, formats: Formats) -> Iterator[Problem]:
    """Yield warnings where `pins` (the current roles) differ from `fresh` (the roles on fresh nodes)."""
    called = called_primaries(topology)
    demoted = {pins.get(node.name, NEW).primary for node in topology.nodes if spelled_role(node) == "primary"}
    # If two nodes have swapped roles, the warning about the new replica names both.
    others = (node for node in topology.nodes if node.name not in demoted)
    problems = [problem for node in others for problem in _role_differs(topology, node, pins, called)]
    yield from problems
    at_risk = [*_majority_at_risk(topology, pins, formats)]
    named = {problem.node for problem in problems}
    for name, pin in pins.items():
        # A retiring primary has no place in the fresh layout.
        planned = fresh.spots.get(pin.primary or "")
        # An upgrade promotes the newer node, and the older one should not take over again.
        upgraded = not reads(formats.get(pin.primary or ""), formats.get(name))
        if planned is not None and planned.primary == name and name not in named and not upgraded:
            message = (
                f"{name} is a replica of {pin.primary}, but would be its primary in a new cluster. The "
                "roles from the failover are kept."
            )
            hint = f"run CLUSTER FAILOVER on {name} to swap the roles back"
            hint += "" if at_risk else " (optional)"
            yield _failover("failed-over", message, name, pin.primary, hint)
    yield from at_risk


def _role_differs(topology: Topology, node: Node, pins: Pins, called: Collection[str]) -> Iterator[Problem]:
    name, wanted, role = node.name, node.replica_of, spelled_role(node)
    pin = pins.get(name)
    if pin is None:
        return
    if pin.role == "replica" and role == "primary":
        hint = f"'{REBALANCE}' swaps the roles back; or swap them in the topology"
        if all(head in called for head, other in pins.items() if other.role == "primary"):
            edit = "" if topology.primaries else f"{one_more_primary(topology, pins)}, then "
            hint = f"{edit}run '{REBALANCE}' to make it a primary; or change its role in the topology"
        message = (
            f"{name} is a replica of {pin.primary}, but the topology lists it as a primary. The roles from "
            "the failover are kept."
        )
        yield _failover("failed-over", message, name, pin.primary, hint)
    elif pin.role == "replica" and wanted and pin.primary not in (wanted, pins.get(wanted, NEW).primary):
        message = f"{name} replicates {pin.primary}, but the topology says {wanted}. It is left as it is."
        hint = f"'{REBALANCE}' moves {name}; or change the topology"
        yield warning("replica-moved", message, name, pin.primary, hint)
    elif pin.role == "primary" and role == "replica":
        hint = f"'{REBALANCE}' swaps the roles or drains the node; or change the topology"
        message = (
            f"{name} is a primary, but the topology lists it as a replica. The roles from the failover are "
            "kept."
        )
        yield _failover("failed-over", message, name, wanted, hint)


def _majority_at_risk(topology: Topology, pins: Pins, formats: Formats) -> Iterator[Problem]:
    """Yield a warning if most primaries share a zone or a host, and failovers could spread them out again.

    No replica is elected without a majority of the primaries that serve slots.
    """
    nodes = {node.name: node for node in topology.nodes}
    # With only two zones, one of them always has at least half of the primaries.
    zoned = len({node.zone for node in topology.nodes}) > 2

    def places(name: str) -> set[str]:
        node = nodes[name]
        zone = {f"in zone {node.zone}"} if zoned and node.zone is not None else set()
        return zone if is_loopback(node.host) else {*zone, f"on host {node.host}"}

    heads = {name for name, pin in pins.items() if pin.role == "primary" and pin.slots}
    most = (len(heads) - 1) // 2
    counts = Counter(place for name in heads for place in places(name))
    crowded = max(counts, key=lambda place: (counts[place], place), default="")
    if not crowded or counts[crowded] <= most:
        return
    called, total, there = called_primaries(topology), len(heads), counts[crowded]
    heirs: list[str] = []
    for heir, pin in pins.items():
        head = pin.primary or ""
        if head not in heads - called or spelled_role(nodes[heir]) == "replica":
            continue  # the topology specifies these roles
        left, new = places(head) - places(heir), places(heir) - places(head)
        better = any(counts[place] > most for place in left) and all(counts[place] < most for place in new)
        if better and reads(formats.get(heir), formats.get(head)):
            heads.remove(head)
            heirs.append(heir)
            counts.update(new)
            counts.subtract(left)
    if max(counts.values()) <= most:
        message = (
            f"{there} of {total} primaries are {crowded}. If they fail together, the remaining primaries "
            "have no majority, so no replica can take over."
        )
        hint = f"run CLUSTER FAILOVER on {join_words(heirs)} to spread the primaries out again"
        yield warning("majority-at-risk", message, heirs[0], pins[heirs[0]].primary, hint)


def fewer_replicas(topology: Topology, fresh: Placement, target: Placement, pins: Pins) -> Iterator[Problem]:
    """Yield one warning if primaries have fewer replicas than the topology calls for.

    The cause may be a failover, cluster-migration-barrier, or a node removed from the topology. The cluster
    may still be Ready, but if a primary without replicas fails, its slots are lost. `fresh` is the topology's
    layout, and `target` includes the replicas that have yet to join.
    """
    have, wanted = Counter(target.primary_of.values()), _wanted(topology, fresh)
    lacking = [
        name
        for name, spot in target.spots.items()
        if name in pins and spot.role == "primary" and spot.slots and have[name] < wanted[name]
    ]
    if not lacking:
        return
    heads = {name: pin.primary for name, pin in pins.items() if pin.primary}
    spare = next((name for name, head in heads.items() if have[head] > wanted.get(head, 0)), None)
    hint = f"add a node to the topology and run '{UP}', which adds it as a replica"
    if spare:
        move = f"'{REBALANCE}' reassigns {spare}, a spare replica of {heads[spare]}"
        hint = f"{move}; or {hint}"
    which = shortened([f"{name} has {have[name] or 'none'} of {wanted[name]}" for name in lacking])
    primaries = count(len(lacking), "primary has", "primaries have")
    message = f"{primaries} fewer replicas than the topology calls for: {which}."
    yield warning("replicas-fewer", message, lacking[0], spare, hint)


def _wanted(topology: Topology, fresh: Placement) -> dict[str, int]:
    """Return how many replicas each node's shard should have.

    That is the number that every shard gets, or more if the topology names more replicas for the shard.
    """
    counts = Counter(fresh.primary_of.values())
    # If the topology has too few nodes for its `replicas`, no replica counts as missing.
    primaries = [name for name, spot in fresh.spots.items() if spot.role == "primary"]
    least = min((counts[name] for name in primaries), default=0)
    if not any(map(spelled_role, topology.nodes)):
        least = min(least, topology.replicas)
    # It is arbitrary which primaries get an extra replica, unless the topology names them.
    spelled = Counter(node.replica_of for node in topology.nodes)
    return {name: max(least, spelled[spot.primary or name]) for name, spot in fresh.spots.items()}


def slots_differ(owned: Mapping[str, Slots], wants: Wanted) -> Iterator[Problem]:
    """Yield a warning if slots would have to move, which requires --rebalance.

    The arguments are those of `moves`. Retiring members are not named, because they have their own warning.
    """
    steps, goal = moves(owned, wants), shares(wants)
    concerned = {name for step in steps for name in (step.node, step.peer)}
    differing = [name for name in wants if name in concerned]
    if not differing:
        return
    texts = []
    for name in differing:
        if len(owned[name]) == goal[name]:
            foreign = sum(len(step.slots) for step in steps if step.node == name)
            texts.append(f"{name} has {count(foreign, 'slot')} meant for other nodes")
        else:
            texts.append(f"{name} has {count(len(owned[name]), 'slot')} instead of {goal[name]}")
    message = f"slot distribution differs from the topology: {shortened(texts)}. No slots were moved."
    hint = f"run '{UP}' with --rebalance to move them"
    yield warning("shares-differ", message, differing[0], hint=hint)
