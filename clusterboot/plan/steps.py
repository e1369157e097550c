"""The plan: the missing steps, as a tuple of frozen steps. Pure.

An interrupted run is continued by planning again (test_steps.py replays every prefix). N groups of nodes that
know each other need N − 1 MEETs: gossip spreads knowledge inside a group, and the receiver of a MEET accepts
its sender.

`loop/act` has the command for each kind of step except MoveSlots, which takes many; `render/words` has the
names. Type checks or a test fail where a kind has none.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

from clusterboot.nodes.addressing import meeting_point
from clusterboot.nodes.ports import dials_old_address
from clusterboot.nodes.views import Views
from clusterboot.plan.placement import Placement
from clusterboot.slots import NONE, Slots
from clusterboot.topology import Topology


class SetEpoch(NamedTuple):
    """Give `node` its config epoch: primaries with equal epochs would have to change them later."""

    node: str
    epoch: int
    kind: str = "epoch"


class AddSlots(NamedTuple):
    """Let `node` serve `slots`, which no node serves yet."""

    node: str
    slots: Slots
    kind: str = "slots"


class DropSlots(NamedTuple):
    """Let `node`, which no other node knows, give up `slots`: `peer` has their keys too, and keeps them."""

    node: str
    peer: str
    slots: Slots
    kind: str = "slots-drop"


class Meet(NamedTuple):
    """Let `node` meet `peer` at `host`:`port`; `bus_port` is None for the default, port + 10000.

    `host` is numeric when the plan was made from views, and what the file says otherwise.
    """

    node: str
    peer: str
    host: str
    port: int
    bus_port: int | None = None
    kind: str = "meet"


class Replicate(NamedTuple):
    """Let `node` replicate `primary` (a node name)."""

    node: str
    primary: str
    kind: str = "replicate"


class Failover(NamedTuple):
    """Let `node`, a replica in sync, take the place of its primary `peer`."""

    node: str
    peer: str
    kind: str = "failover"


class Detach(NamedTuple):
    """Let `node`, a replica in sync with `peer`, delete its keys and become a primary: `CLUSTER <by>`."""

    node: str
    peer: str
    by: Literal["REPLICATE NO ONE", "RESET SOFT", "RESET HARD"]
    kind: str = "detach"

    @property
    def stays_member(self) -> bool:
        """Whether the node keeps its links; otherwise it has to join again."""
        return self.by == "REPLICATE NO ONE"

    @property
    def changes_id(self) -> bool:
        """Whether the node gets a new id, so that all members have to forget the old one."""
        return self.by == "RESET HARD"


def detaching(replica: str, primary: str, views: Views) -> Detach:
    """Return the step that makes a replica an empty primary, with the mildest command that works.

    Since Redis 7.2 nodes have shard ids, and RESET SOFT keeps that of the former primary. CLUSTER SHARDS
    would then list one shard with two primaries, and only the slots of one of them.
    """
    if views[replica].kind == "valkey" and views[replica].version >= (9, 1):
        return Detach(replica, primary, "REPLICATE NO ONE")
    without_shard_ids = all((1,) < view.version < (7, 2) for view in views.values())
    return Detach(replica, primary, "RESET SOFT" if without_shard_ids else "RESET HARD")


class BumpEpoch(NamedTuple):
    """Give `node` the highest config epoch, so that all nodes accept it as the owner of `slots`."""

    node: str
    slots: Slots
    kind: str = "epoch-bump"


class TakeOver(NamedTuple):
    """Let the replica `node` take the place of `peer`, a primary that is gone (its name, else its address).

    It does so by the `votes` of the other primaries, or by its own decision where they are no majority. It
    has `keys` in the slots of `peer`, and has heard nothing from it for `silence` seconds (None: not since
    its own start).
    """

    node: str
    peer: str
    votes: bool
    keys: int
    silence: int | None
    kind: str = "take-over"


class MoveSlots(NamedTuple):
    """Move `slots` and their keys from `node`, which serves them, to the primary `peer`."""

    node: str
    peer: str
    slots: Slots
    kind: str = "slots-move"


class Forget(NamedTuple):
    """Let `node` forget the member `peer` (its name, or its id where it has none), which has the id `id`."""

    node: str
    peer: str
    id: str
    kind: str = "forget"


class Reset(NamedTuple):
    """Make `node`, which all members have forgotten, a standalone node; `id` is its id as a member."""

    node: str
    id: str
    kind: str = "reset"


_OnSlots = SetEpoch | BumpEpoch | AddSlots | DropSlots
OneCommand = _OnSlots | Meet | Replicate | Failover | Detach | TakeOver | Forget | Reset
"""A step that is one command."""

Step = OneCommand | MoveSlots


def connected_groups(views: Views, *, connected: bool = True) -> list[list[str]]:
    """Return the groups of nodes that know each other, in the order of `views`, members likewise.

    Two nodes are in one group when each lists the other's id: packets of unknown nodes are ignored
    (cluster_legacy.c, clusterProcessPacket). Handshakes have random ids, so they never count. `connected`
    also requires a link one way: nodes that all restarted at new addresses need a MEET.
    """
    bit = {view.id: 1 << index for index, view in enumerate(views.values())}
    lists, linked = [], []
    for view in views.values():
        mask = broken = 0
        for peer in view.peers:
            mask |= bit.get(peer.id, 0)
            if not peer.connected:
                broken |= bit.get(peer.id, 0)
        lists.append(mask)
        linked.append(mask & ~broken)
    names = list(views)
    return [list(names_in(mask, names)) for mask in mutual_groups(lists, linked if connected else lists)]


def mutual_groups(lists: Sequence[int], linked: Sequence[int]) -> list[int]:
    """Return the groups of nodes that list each other, each as a mask, by lowest member.

    Mask i has the nodes that node i lists, or to which it is `linked`; one link is enough for a pair.
    """
    unseen = (1 << len(lists)) - 1
    groups: list[int] = []
    while unseen:
        members, frontier = 0, unseen & -unseen
        while frontier:
            bit = frontier & -frontier
            index = bit.bit_length() - 1
            members |= bit
            unseen &= ~bit
            frontier &= ~bit
            for number in _bits(lists[index] & unseen & ~frontier):
                other = 1 << number
                if lists[number] & bit and (linked[index] & other or linked[number] & bit):
                    frontier |= other
        groups.append(members)
    return groups


def names_in(mask: int, names: Sequence[str]) -> Iterator[str]:
    """Return the names of the nodes whose bits are in `mask`."""
    return (names[index] for index in _bits(mask))


def _bits(mask: int) -> Iterator[int]:
    while mask:
        yield (mask & -mask).bit_length() - 1
        mask &= mask - 1  # without its lowest bit


class Plan(NamedTuple):
    """The missing steps in the order in which they are sent, and how many groups there are."""

    steps: tuple[Step, ...]
    groups: int

    @property
    def meets(self) -> tuple[Meet, ...]:
        """The MEETs among the steps."""
        return tuple(step for step in self.steps if isinstance(step, Meet))


def plan(topology: Topology, target: Placement, views: Views | None = None) -> Plan:
    """Return the steps that bring `views` to `target`; without views, those for fresh nodes.

    `views` must have every node of the topology. Steps come in the order epochs, slots, MEET, REPLICATE,
    which is planned whether or not its node knows the primary yet.
    """
    groups = [[node.name] for node in topology.nodes] if views is None else connected_groups(views)
    meets = _meets(topology, groups, views)
    if topology.slots == "none":
        return Plan(meets, len(groups))
    slots = [
        AddSlots(name, missing)
        for name, spot in target.spots.items()
        # A replica that is to be a primary gets its slots by a failover.
        if not (views and views[name].me.replica)
        and (missing := spot.slots - (views[name].me.slots if views else NONE))
    ]
    replicates = [
        Replicate(name, primary)
        for name, primary in target.primary_of.items()
        if views is None
        # All replicas of a primary that is gone follow the one that takes over.
        or (views[name].me.primary or name) not in (views[primary].id, views[primary].me.primary)
        or dials_old_address(views[name], views[primary])
    ]
    return Plan((*_epochs(target, views), *slots, *meets, *replicates), len(groups))


def _meets(topology: Topology, groups: Sequence[Sequence[str]], views: Views | None) -> tuple[Meet, ...]:
    if len(groups) < 2:
        return ()
    nodes = {node.name: node for node in topology.nodes}

    def meet(name: str, peer: str) -> Meet:
        return Meet(name, peer, *meeting_point(nodes[peer], views[peer] if views else None))

    if topology.strategy == "chain":
        # Each group meets the next: the last node of one meets the first of the other, in file order.
        return tuple(meet(left[-1], right[0]) for left, right in pairwise(groups))
    preferred = topology.hub or topology.nodes[0].name
    largest = max(groups, key=lambda members: (len(members), preferred in members))
    hub = preferred if preferred in largest else largest[0]
    return tuple(meet(hub, members[0]) for members in groups if hub not in members)


def _epochs(target: Placement, views: Views | None) -> Iterable[SetEpoch]:
    """Return a different epoch for each node of a cluster that is to serve: replicas below all primaries.

    Every node is a primary until its REPLICATE, and of primaries with equal epochs one moves past all others.
    Valkey from 8.1 on ignores what a replica says while its primary's epoch is lower than its former own;
    some nodes then listed it as a primary forever (measured: one run in six of 150 nodes).
    SET-CONFIG-EPOCH needs epoch 0 and no known node. A node without slots that joins serving nodes keeps 0:
    it must never outrank them.
    """
    views = views or Views()
    serving = any(view.state_ok and view.me.slots for view in views.values())
    used = {view.me.epoch for view in views.values()}
    chosen = _outranking_epochs(views)
    epoch = 0
    for name, spot in sorted(target.spots.items(), key=lambda item: item[1].role == "primary"):
        if not spot.slots and (spot.role == "primary" or serving):
            continue
        epoch += 1
        view = views.get(name)
        if view is not None and (view.me.epoch or len(view.peers) > 1 or view.me.slots):
            continue
        while epoch in used:
            epoch += 1
        chosen[name] = epoch
    return (SetEpoch(name, chosen[name]) for name in target.spots if name in chosen)


def _outranking_epochs(views: Views) -> dict[str, int]:
    """Return epochs above all others for nodes that are alone and have keys, and no epoch yet.

    If others still list an owner of its slots with a higher epoch, such as a lost node, such a node would
    lose its slots and keys to that owner.
    """
    owners = [name for name, view in views.items() if view.me.slots]
    alone = [name for name in owners if len(owners) > 1 and views[name].keys and len(views[name].peers) == 1]
    highest = max(peer.epoch for peer in views.lines) if alone else 0
    return {name: highest + number for number, name in enumerate(alone, 1) if not views[name].me.epoch}
