"""What a running cluster keeps though its file says otherwise: rules that yield warnings. Pure.

Those that name --rebalance have a step in its `stages`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial

from clusterboot.addresses import is_loopback
from clusterboot.command_lines import REBALANCE, UP
from clusterboot.errors import Kind, Problem, warning
from clusterboot.goal.primaries import one_more_primary, with_slots
from clusterboot.goal.situation import Situation
from clusterboot.goal.stages import NEW, owned_and_wanted
from clusterboot.nodes.versions import Formats, failover_warnings, reads
from clusterboot.plan.placement import Pins, Placement, called_primaries, place, spelled_role
from clusterboot.plan.shares import Wanted, moves, shares
from clusterboot.plan.steps import MoveSlots
from clusterboot.slots import Slots
from clusterboot.topology import Node, Topology
from clusterboot.wording import count, join_words, shortened

_failover = partial(warning, kind=Kind.FAILOVER)


def differences(situation: Situation) -> Iterator[Problem]:
    """Yield a warning for everything that stays otherwise than the file has it."""
    for rule in _RULES:
        yield from rule(situation)


def _weak_placement(situation: Situation) -> Iterator[Problem]:
    """Yield what is weak in the places of the nodes, but for primaries that slots are about to come to."""
    coming = {step.peer for stage in situation.stages for step in stage if isinstance(step, MoveSlots)}
    if situation.rebalance and not situation.measured:
        coming = {*situation.target.spots}  # as far as is known before slots are measured
    for problem in situation.target.warnings:
        if problem.kind is not Kind.NO_SLOTS or problem.node not in coming:
            yield problem


def _other_roles(situation: Situation) -> Iterator[Problem]:
    topology, formats = situation.topology.staying, situation.formats
    # A cluster that was formed before its versions were mixed has the roles of the file alone.
    starts = (situation.from_file, place(topology)) if formats else (situation.from_file,)
    yield from min(([*roles_differ(topology, start, situation.kept, formats)] for start in starts), key=len)


def _other_number_of_primaries(situation: Situation) -> Iterator[Problem]:
    topology, pins, fresh = situation.topology.staying, situation.kept, situation.from_file
    serving = sum(spot.role == "primary" for spot in pins.values())
    wanted = sum(spot.role == "primary" for spot in fresh.spots.values())
    free = len(fresh.spots) - len(pins)
    if topology.primaries:
        serving = sum(situation.end.spots[node.name].role == "primary" for node in topology.nodes)
    # Free nodes can still become the missing primaries.
    elif serving < wanted and free:
        return
    if situation.fails_over or not pins or serving == wanted:
        return
    today, other = with_slots(topology, serving), with_slots(topology, wanted)
    hint = f"set 'primaries: {other}' in the topology and run '{REBALANCE}'"
    if topology.primaries:
        hint = f"run '{REBALANCE}', which changes the number of primaries"
        serving, wanted = serving - (wanted - topology.primaries), topology.primaries
    elif today - other == serving - wanted:  # else the roles in the file rule out today's number
        hint = f"set 'primaries: {today}' in the topology to keep them; or set 'primaries: {other}' and run "
        hint += f"'{REBALANCE}'"
    verb, primaries = "is" if serving == 1 else "are", count(serving, "primary", "primaries")
    message = f"there {verb} {primaries}, the topology asks for {wanted}: the primaries are kept."
    yield warning("primaries-differ", message, hint=hint)


def _fewer_replicas(situation: Situation) -> Iterator[Problem]:
    if not situation.fails_over:
        staying = situation.topology.staying
        yield from fewer_replicas(staying, situation.from_file, situation.end, situation.kept)


def _other_shares(situation: Situation) -> Iterator[Problem]:
    topology, future = situation.topology, situation.future
    # A newcomer that has no slots yet is shown already.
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
    """Yield warnings where `pins` (what nodes are) differ from `fresh` (what fresh nodes would become)."""
    called = called_primaries(topology)
    demoted = {pins.get(node.name, NEW).primary for node in topology.nodes if spelled_role(node) == "primary"}
    # Where two nodes have swapped their roles, the warning about the new replica names both.
    others = (node for node in topology.nodes if node.name not in demoted)
    problems = [problem for node in others for problem in _role_differs(topology, node, pins, called)]
    yield from problems
    at_risk = [*_majority_at_risk(topology, pins, formats)]
    named = {problem.node for problem in problems}
    for name, pin in pins.items():
        # A primary that is to leave has no place on fresh nodes.
        planned = fresh.spots.get(pin.primary or "")
        # An upgrade promotes the newer node, which the older one should not succeed again.
        upgraded = not reads(formats.get(pin.primary or ""), formats.get(name))
        if planned is not None and planned.primary == name and name not in named and not upgraded:
            message = (
                f"{name} would be the primary of {pin.primary} on fresh nodes and is its replica now: a "
                "failover is kept."
            )
            hint = f"run CLUSTER FAILOVER on {name} to swap the roles back"
            hint += "" if at_risk else "; nothing has to be done"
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
            hint = f"{edit}run '{REBALANCE}', which makes it a primary; or change its role in the topology"
        message = (
            f"{name} is a replica of {pin.primary} now, not a primary as in the topology: a failover is kept."
        )
        yield _failover("failed-over", message, name, pin.primary, hint)
    elif pin.role == "replica" and wanted and pin.primary not in (wanted, pins.get(wanted, NEW).primary):
        message = f"{name} replicates {pin.primary}, not {wanted} as in the topology: that is kept."
        hint = f"'{REBALANCE}' moves {name}; or change the topology"
        yield warning("replica-moved", message, name, pin.primary, hint)
    elif pin.role == "primary" and role == "replica":
        hint = f"'{REBALANCE}' swaps the roles, or drains it; or change the topology"
        message = f"{name} is a primary now, not a replica as in the topology: a failover is kept."
        yield _failover("failed-over", message, name, wanted, hint)


def _majority_at_risk(topology: Topology, pins: Pins, formats: Formats) -> Iterator[Problem]:
    """Yield a warning if most primaries are in one zone or on one host, and failovers can spread them again.

    No replica is elected without a majority of the primaries that serve slots.
    """
    nodes = {node.name: node for node in topology.nodes}
    # Of two zones, one always has half of the primaries or more.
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
            continue  # the file has these roles
        left, new = places(head) - places(heir), places(heir) - places(head)
        better = any(counts[place] > most for place in left) and all(counts[place] < most for place in new)
        if better and reads(formats.get(heir), formats.get(head)):
            heads.remove(head)
            heirs.append(heir)
            counts.update(new)
            counts.subtract(left)
    if max(counts.values()) <= most:
        message = (
            f"{there} of {total} primaries are {crowded}: if it fails, the others are no majority, and no "
            "replica can take over."
        )
        hint = f"run CLUSTER FAILOVER on {join_words(heirs)}: the primaries are spread again then"
        yield warning("majority-at-risk", message, heirs[0], pins[heirs[0]].primary, hint)


def fewer_replicas(topology: Topology, fresh: Placement, target: Placement, pins: Pins) -> Iterator[Problem]:
    """Yield one warning if primaries have fewer replicas than the file wants.

    Causes are a failover, cluster-migration-barrier or a node removed from the file. The cluster may still be
    Ready, but a lone primary's slots are lost with it. `fresh` is what the file says,
    `target` includes the replicas still to come.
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
    hint = f"add a node to the topology and run '{UP}': it becomes a replica there"
    if spare:
        move = f"'{REBALANCE}' moves {spare} there, which {heads[spare]} can spare"
        hint = f"{move}; or {hint}"
    which = shortened([f"{name} has {have[name] or 'none'} of {wanted[name]}" for name in lacking])
    primaries = count(len(lacking), "primary has", "primaries have")
    message = f"{primaries} fewer replicas than the topology wants: {which}."
    yield warning("replicas-fewer", message, lacking[0], spare, hint)


def _wanted(topology: Topology, fresh: Placement) -> dict[str, int]:
    """How many replicas the file wants for the shard of each node: each primary's, or what it spells out."""
    counts = Counter(fresh.primary_of.values())
    # A file with too few nodes for its `replicas` lacks none.
    primaries = [name for name, spot in fresh.spots.items() if spot.role == "primary"]
    least = min((counts[name] for name in primaries), default=0)
    if not any(map(spelled_role, topology.nodes)):
        least = min(least, topology.replicas)
    # Which primaries get one replica more is arbitrary, unless the file names them.
    spelled = Counter(node.replica_of for node in topology.nodes)
    return {name: max(least, spelled[spot.primary or name]) for name, spot in fresh.spots.items()}


def slots_differ(owned: Mapping[str, Slots], wants: Wanted) -> Iterator[Problem]:
    """Yield a warning if slots would have to move: they stay without --rebalance. Takes what `moves` takes.

    Members that leave are not named: they are another warning.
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
            texts.append(f"{name} has {count(foreign, 'slot')} of others")
        else:
            texts.append(f"{name} has {count(len(owned[name]), 'slot')} instead of {goal[name]}")
    message = f"the slots do not lie as the topology says: {shortened(texts)}. They are kept."
    hint = f"run '{UP}' with --rebalance to move them"
    yield warning("shares-differ", message, differing[0], hint=hint)
