"""Chooses primaries, replicas and slots. The same topology always yields the same placement. Pure.

A node that already has a place (its role, primary and slots) keeps it. That place is called a pin.

Primaries are spread across zones, then across hosts. Replicas are distributed evenly, each in a different
zone from its primary or, failing that, on a different host. Slots assigned in the topology go to their nodes,
and served slots stay where they are. Primaries without slots share the rest by weight. With mixed versions,
no replica runs an older version than its primary, if that can be avoided.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.addresses import is_loopback
from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import NONE, Slots, divide, split, union
from clusterboot.base.wording import agree, count, join_words, shortened
from clusterboot.errors import Kind, Problem, warning
from clusterboot.nodes.versions import Formats, reads
from clusterboot.plan.spread import Fit, closeness, format_shares, level, pair, pick
from clusterboot.topology import Node, Role, Topology

# With mixed versions, how many candidate sets of primaries are compared. Each set costs a full placement.
_MAX_CHOICES = 3


class Spot(NamedTuple):
    """A node's place: its role, its primary's name if it is a replica, and the slots that it owns."""

    role: Role
    primary: str | None = None
    slots: Slots = NONE


Pins = Mapping[str, Spot]
"""The places that nodes already have, by node name."""


class Placement(NamedTuple):
    """A spot for every node, by name in topology order, and any warnings about the placement."""

    spots: Mapping[str, Spot]
    warnings: tuple[Problem, ...] = ()

    @property
    def primary_of(self) -> dict[str, str]:
        """The primary of each replica."""
        return {name: spot.primary for name, spot in self.spots.items() if spot.primary is not None}

    @property
    def slots(self) -> Slots:
        """All slots that the placement assigns."""
        return union(spot.slots for spot in self.spots.values())


def place(
    topology: Topology, pins: Pins | None = None, formats: Formats | None = None, elsewhere: Slots = NONE
) -> Placement:
    """Return the placement for a valid topology, keeping `pins` as they are.

    `formats` determines which node can replicate which (`versions.formats`). Without it, any node can. The
    slots in `elsewhere` are served by unpinned nodes, and are not assigned.
    """
    pins, formats = pins or {}, formats or {}
    if topology.slots == "none":
        # A mesh only: no slots, no replicas and no warnings.
        return Placement({node.name: pins.get(node.name, Spot("primary")) for node in topology.nodes})
    fresh = fresh_primaries(topology, formats)
    primaries = _primaries_around(topology, pins, fresh, formats) if pins else fresh
    slots = _slots_of(topology, primaries, pins, fresh, elsewhere)
    wish = _primary_of_replicas(topology, fresh, {}, {}, formats)
    followers = _primary_of_replicas(topology, primaries, pins, wish, formats) if pins else wish
    spots = {
        node.name: Spot("primary", None, slots.get(node.name, NONE))
        if node.name in primaries
        else Spot("replica", followers[node.name])
        for node in topology.nodes
    }
    return Placement(spots, tuple(_warnings(topology, slots, followers, formats)))


def primary_count(topology: Topology) -> int:
    """Return how many primaries the topology asks for, including those with `slots: none`.

    This is `primaries` if it is set, the number of declared primaries if every node has a role, and otherwise
    `nodes // (1 + replicas)`. A node that is declared as a replica never counts.
    """
    nodes = topology.nodes
    most = sum(spelled_role(node) != "replica" for node in nodes)
    if topology.primaries is not None:
        return min(topology.primaries + sum(node.slots == NONE for node in nodes), most)
    return most if all(map(spelled_role, nodes)) else min(len(nodes) // (1 + topology.replicas), most)


def spelled_role(node: Node) -> Role | None:
    """Return the role that the topology gives a node, either explicitly or via `replica_of` or `slots`."""
    if node.replica_of is not None:
        return "replica"
    return "primary" if node.role is None and node.slots is not None else node.role


def called_primaries(topology: Topology) -> set[str]:
    """Return the nodes that the topology declares as primaries, via `role`, `slots` or a `replica_of`."""
    named = {node.name for node in topology.nodes if spelled_role(node) == "primary"}
    return named | {node.replica_of for node in topology.nodes if node.replica_of}


def fresh_primaries(topology: Topology, formats: Formats) -> set[str]:
    """Return the primaries for fresh nodes: the declared ones, then more spread across zones and hosts."""
    named = called_primaries(topology)
    unnamed = [node for node in topology.nodes if spelled_role(node) is None and node.name not in named]
    taken = [node for node in topology.nodes if node.name in named]
    missing = max(0, primary_count(topology) - len(named))
    ways = [named | set(way) for way in _choices(unnamed, taken, missing, formats)]
    fitting = [way for way in ways if _replicable(topology, way, {}, formats)][:_MAX_CHOICES]
    if len(fitting) < 2:
        return (fitting or ways)[0]
    nodes = {node.name: node for node in topology.nodes}

    def total_closeness(way: set[str]) -> int:
        followers = _primary_of_replicas(topology, way, {}, {}, formats)
        return sum(closeness(nodes[primary], nodes[name]) for name, primary in followers.items())

    return min(fitting, key=total_closeness)


def _primaries_around(topology: Topology, pins: Pins, fresh: set[str], formats: Formats) -> set[str]:
    """Return the primaries when some nodes are pinned.

    `fresh` holds the primaries that would be chosen if all nodes were fresh. They are preferred.
    """
    chosen = {name for name, spot in pins.items() if spot.role == "primary"}
    followed = {node.replica_of for node in topology.nodes if node.replica_of}
    named = {n.name for n in topology.nodes if n.name in followed or spelled_role(n) is not None}
    succeeded = {node.replica_of for node in topology.nodes if node.name in chosen}
    # The primaries chosen for fresh nodes come first, so that an interrupted run continues as planned. A node
    # whose replica has taken over comes last, so that the failover is not undone if the node returns empty.
    candidates = sorted(
        (node for node in topology.nodes if node.name in followed or spelled_role(node) != "replica"),
        key=lambda node: (node.name in succeeded, node.name not in named, node.name not in fresh),
    )
    free = [node for node in candidates if node.name not in pins]
    first = free[: max(0, primary_count(topology) - len(chosen))]
    ways = [chosen | {node.name for node in first}]
    if formats:
        fixed = chosen | {node.name for node in first if node.name in named}
        taken = [node for node in topology.nodes if node.name in fixed]
        unnamed = [node for node in free if node.name not in named]
        missing = len(chosen) + len(first) - len(fixed)
        ways += [fixed | set(way) for way in _choices(unnamed, taken, missing, formats)]
    return next((way for way in ways if _replicable(topology, way, pins, formats)), ways[0])


def _choices(
    candidates: Sequence[Node], taken: Sequence[Node], count: int, formats: Formats
) -> Iterator[list[str]]:
    """Yield choices of `count` primaries: first by zone and host alone, then preferring older versions."""
    yield [node.name for node in pick(candidates, taken, count)]
    names = [node.name for node in candidates]
    for share in format_shares(map(formats.get, names), count) if formats else ():
        picked: list[Node] = []
        for number, most in share.items():
            same_format = [node for node in candidates if formats.get(node.name) == number]
            picked += pick(same_format, [*taken, *picked], most)
        yield [node.name for node in picked]


def _replicable(topology: Topology, primaries: set[str], pins: Pins, formats: Formats) -> bool:
    """Whether every replica that still needs a primary can get one with a compatible version."""
    if not formats:
        return True
    given = _given_primaries(topology, primaries, _current_heads(topology, primaries, pins))
    free = [node.name for node in topology.nodes if node.name not in primaries and node.name not in given]
    counts = Counter(given.values())
    have = {name: counts[name] for name in primaries}
    return Fit(formats, have, free, level(have.values(), len(free))[0]).possible


def _current_heads(topology: Topology, primaries: set[str], pins: Pins) -> dict[str, str]:
    """Return the current primary of each pinned replica, and of each former primary after a failover."""
    heads = {name: spot.primary or name for name, spot in pins.items() if spot.role == "replica"}
    for node in topology.nodes:
        # If a primary came back empty, the node that took over from it is now its primary.
        if node.replica_of is not None and node.name in primaries and node.replica_of not in primaries:
            heads.setdefault(node.replica_of, node.name)
    return heads


def _slots_of(
    topology: Topology, primaries: set[str], pins: Pins, planned: set[str], elsewhere: Slots
) -> dict[str, Slots]:
    """Return every primary's slots: those that it already owns, plus its share of the unassigned slots.

    `planned` holds the primaries that would be chosen for fresh nodes. If one of them is not in `primaries`,
    another primary gets its share.
    """
    heads = _current_heads(topology, primaries, pins)
    served = {name: spot.slots for name, spot in pins.items() if spot.slots}
    unserved = union((*served.values(), elsewhere)).complement()
    nodes = [node for node in topology.nodes if node.name in planned]
    fresh = divide({node.name: node.weight if node.slots is None else node.slots for node in nodes})
    unassigned = NONE
    for name, whole in fresh.items():
        head, share = heads.get(name, name), whole & unserved
        # A node that took over inherits the share, unless it has a share of its own.
        if head in primaries and (head == name or head not in fresh):
            served[head] = served.get(head, NONE) | share
        else:
            unassigned |= share
    if unassigned:
        # Other nodes became primaries in place of the planned ones, and get their shares.
        names = [node.name for node in topology.nodes if node.name in primaries]
        heirs = [name for name in names if not served.get(name)] or names
        for name, share in zip(heirs, split(unassigned, [1] * len(heirs)), strict=True):
            served[name] = served.get(name, NONE) | share
    return served


def _given_primaries(topology: Topology, primaries: set[str], heads: Mapping[str, str]) -> dict[str, str]:
    """Return the primary of each replica that is pinned or whose primary the topology names."""
    replicas = [node for node in topology.nodes if node.name not in primaries]
    primary_of = {node.name: heads[node.name] for node in replicas if node.name in heads}
    for node in replicas:
        head = heads.get(node.replica_of or "", node.replica_of)
        if node.name not in primary_of and head in primaries:
            primary_of[node.name] = head
    return primary_of


def _primary_of_replicas(
    topology: Topology, primaries: set[str], pins: Pins, fresh: Mapping[str, str], formats: Formats
) -> dict[str, str]:
    """Return every replica's primary.

    `fresh` maps each replica to the primary that it would get if all nodes were fresh. That choice is kept
    where it still fits.
    """
    nodes = {node.name: node for node in topology.nodes}
    heads = _current_heads(topology, primaries, pins)
    primary_of = _given_primaries(topology, primaries, heads)
    free = [node for node in topology.nodes if node.name not in primaries and node.name not in primary_of]
    wish: dict[str, str] = {}
    for name, planned in fresh.items():
        head = heads.get(planned, planned)
        if closeness(nodes[head], nodes[name]) <= closeness(nodes[planned], nodes[name]):
            wish[name] = head
    chosen = [node for node in topology.nodes if node.name in primaries]
    return primary_of | pair(free, chosen, Counter(primary_of.values()), wish, formats)


def _warnings(
    topology: Topology, slots: Mapping[str, Slots], primary_of: Mapping[str, str], formats: Formats
) -> Iterator[Problem]:
    """Yield warnings about a valid but weak placement. `slots` is by primary, `primary_of` by replica."""
    nodes = {node.name: node for node in topology.nodes}
    primaries = [name for name in nodes if name not in primary_of]
    if len(primaries) < 3:
        yield warning(
            "few-primaries",
            f"with only {count(len(primaries), 'primary', 'primaries')}, there is no majority to approve a "
            "failover when one fails.",
            hint="use at least three primaries if the cluster must survive the loss of one",
        )
    idle = [name for name in primaries if not slots.get(name) and nodes[name].slots is None]
    if idle:
        senders = {formats.get(name) for name in primaries if slots.get(name)}
        old = [name for name in idle if not all(reads(sent, formats.get(name)) for sent in senders)]
        first = f"upgrade {join_words(old)}, which cannot read the other nodes' data; then " if old else ""
        yield warning(
            "primary-without-slots",
            f"{shortened(idle)} {'is a primary' if len(idle) == 1 else 'are primaries'} "
            "without slots. Plain 'up' never moves slots, and a very small weight rounds down to none.",
            idle[0],
            hint=f"{first}run '{REBALANCE}' to move slots there",
            kind=Kind.NO_SLOTS,
        )
    zones, hosts = [], []
    for name, replica in nodes.items():
        if primary := nodes.get(primary_of.get(name, "")):
            if replica.zone is not None and replica.zone == primary.zone:
                zones.append(f"{name} with {primary.name}")
            elif replica.host == primary.host and not is_loopback(replica.host):
                hosts.append(f"{name} with {primary.name}")
    for place, code, pairs in (("zone", "replica-same-zone", zones), ("host", "replica-same-host", hosts)):
        if pairs:
            share = count(len(pairs), "replica shares", "replicas share")
            message = f"{share} a {place} with {agree('its', pairs)} primary: {shortened(pairs)}."
            hint = f"losing one {place} can take down both a primary and its replica"
            yield warning(code, message, hint=hint)
