"""Defines the steps, and plans the missing ones as an immutable tuple. Pure.

An interrupted run is resumed by planning again (tests/core/plan/test_steps.py tries an interruption after
every step). Joining N groups of nodes takes N − 1 MEETs, because gossip spreads membership within a group and
the receiver of a MEET accepts its sender.

`control/act` has the command for each kind of step except MoveSlots, which needs many commands.
`render/words` has the display names. If either module lacks a kind of step, a type check or a test fails.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.addressing import meet_address
from clusterboot.core.nodes.ports import dials_old_address
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.placement import Placement
from clusterboot.topology import Topology


class SetEpoch(NamedTuple):
    """Set the config epoch of `node`, so that primaries do not have to resolve equal epochs later."""

    node: str
    epoch: int
    kind: str = "epoch"


class AddSlots(NamedTuple):
    """Assign the unassigned `slots` to `node`."""

    node: str
    slots: Slots
    kind: str = "slots"


class DropSlots(NamedTuple):
    """Remove `slots` from `node`, which no other node knows. `peer` keeps its own copy of the slots' keys."""

    node: str
    peer: str
    slots: Slots
    kind: str = "slots-drop"


class Meet(NamedTuple):
    """Make `node` meet `peer` at `host`:`port`. `bus_port` is None for the default, port + 10000.

    `host` is numeric if the plan was made from views. Otherwise it is the host given in the topology.
    """

    node: str
    peer: str
    host: str
    port: int
    bus_port: int | None = None
    kind: str = "meet"


class Replicate(NamedTuple):
    """Make `node` replicate `primary` (a node name)."""

    node: str
    primary: str
    kind: str = "replicate"


class Failover(NamedTuple):
    """Promote `node`, a replica that is in sync, in place of its primary `peer`.

    `spreads` means that the topology does not ask for this failover, which only spreads the primaries out.
    """

    node: str
    peer: str
    spreads: bool = False
    kind: str = "failover"


class Detach(NamedTuple):
    """Turn `node`, a replica in sync with `peer`, into an empty primary by running `CLUSTER <by>`."""

    node: str
    peer: str
    by: Literal["REPLICATE NO ONE", "RESET SOFT", "RESET HARD"]
    kind: str = "detach"

    @property
    def stays_member(self) -> bool:
        """Whether the node keeps its links. If not, it has to rejoin the cluster."""
        return self.by == "REPLICATE NO ONE"

    @property
    def changes_id(self) -> bool:
        """Whether the node gets a new ID, in which case all members have to forget the old one."""
        return self.by == "RESET HARD"


def detach_step(replica: str, primary: str, views: Views) -> Detach:
    """Return the step that turns a replica into an empty primary, using the least disruptive command.

    Since Redis 7.2, nodes have shard IDs, and RESET SOFT keeps the former primary's shard ID. CLUSTER SHARDS
    would then list one shard with two primaries, and show the slots of only one of them. So RESET HARD is
    needed if any node in the cluster may have such a version.
    """
    if views[replica].kind == "valkey" and views[replica].version >= (9, 1):
        return Detach(replica, primary, by="REPLICATE NO ONE")
    for view in views.values():
        is_version_known = view.version.major > 0
        may_have_shard_ids = not is_version_known or view.version >= (7, 2)
        if may_have_shard_ids:
            return Detach(replica, primary, by="RESET HARD")
    return Detach(replica, primary, by="RESET SOFT")


class BumpEpoch(NamedTuple):
    """Give `node` the highest config epoch, so that all nodes accept it as the owner of `slots`."""

    node: str
    slots: Slots
    kind: str = "epoch-bump"


class TakeOver(NamedTuple):
    """Promote the replica `node` in place of the lost primary `peer`.

    `peer` is the primary's name, or its address if it has no name. If `votes` is set, the other primaries
    elect the replica. Otherwise they do not form a majority, and the replica promotes itself.

    `keys` counts the replica's keys in the slots of `peer`. `silence` is the number of seconds since the
    replica last heard from `peer`. It is None if the replica has not heard from `peer` since its own start.
    """

    node: str
    peer: str
    votes: bool
    keys: int
    silence: int | None
    kind: str = "take-over"


class MoveSlots(NamedTuple):
    """Move `slots` and their keys from their owner `node` to the primary `peer`."""

    node: str
    peer: str
    slots: Slots
    kind: str = "slots-move"


class Forget(NamedTuple):
    """Make `node` forget the member with the ID `id`. `peer` is the member's name, or else its ID."""

    node: str
    peer: str
    id: str
    kind: str = "forget"


class Reset(NamedTuple):
    """Reset `node` after all members have forgotten it. `id` is the ID that it had as a member."""

    node: str
    id: str
    kind: str = "reset"


class Restart(NamedTuple):
    """Restart `node`, a replica or a primary without slots. This is not a `Step`: only `roll` restarts nodes.

    If `emptied` is set, the node is a primary whose slots must first be moved away. If other nodes get the
    same command, `group` has all of them, including `node`.
    """

    node: str
    emptied: bool = False
    group: tuple[str, ...] = ()
    kind: str = "restart"

    @property
    def nodes(self) -> tuple[str, ...]:
        """All nodes that the step's command may restart."""
        return self.group or (self.node,)


_SlotStep = SetEpoch | BumpEpoch | AddSlots | DropSlots
CommandStep = _SlotStep | Meet | Replicate | Failover | Detach | TakeOver | Forget | Reset
"""A step that consists of a single command."""

Step = CommandStep | MoveSlots


def connected_groups(views: Views, *, connected: bool = True) -> list[list[str]]:
    """Return the groups of nodes that know each other. Groups and their members follow the order of `views`.

    Two nodes are in the same group only if each lists the other's ID, because a node ignores packets from
    unknown nodes (cluster_legacy.c, clusterProcessPacket). A node in handshake is listed under a random ID,
    so a handshake never joins two groups.

    `connected` says whether links count. If it is true, at least one of the two nodes must also have a link
    to the other. Nodes that have all restarted at new addresses still list each other, but they need a MEET.
    """
    bit_by_id = {view.id: 1 << index for index, view in enumerate(views.values())}
    listed = []
    linked = []
    for view in views.values():
        listed_mask = 0
        broken_mask = 0
        for peer in view.peers:
            listed_mask |= bit_by_id.get(peer.id, 0)
            if not peer.connected:
                broken_mask |= bit_by_id.get(peer.id, 0)
        listed.append(listed_mask)
        linked.append(listed_mask & ~broken_mask)
    if not connected:
        linked = listed  # treat every listed node as linked
    groups = mutual_groups(listed, linked)
    names = list(views)
    return [list(names_in(group, names)) for group in groups]


def mutual_groups(listed: Sequence[int], linked: Sequence[int]) -> list[int]:
    """Return the groups of nodes that list each other, as bit masks ordered by their lowest member.

    `listed[i]` is the mask of the nodes that node i lists. `linked[i]` is the mask of those it has a link to.
    Two nodes belong together if each lists the other and at least one of them has a link to the other.
    """
    unseen = (1 << len(listed)) - 1  # every node's bit
    groups: list[int] = []
    while unseen:
        members = 0
        # The members whose peers have yet to be visited. `mask & -mask` is the lowest set bit of a mask.
        frontier = unseen & -unseen
        while frontier:
            bit = frontier & -frontier
            index = bit.bit_length() - 1
            members |= bit
            unseen &= ~bit
            frontier &= ~bit
            candidates = listed[index] & unseen & ~frontier
            for peer in _bit_indexes(candidates):
                peer_bit = 1 << peer
                is_listed_back = listed[peer] & bit
                if not is_listed_back:
                    continue
                has_link = linked[index] & peer_bit or linked[peer] & bit
                if has_link:
                    frontier |= peer_bit
        groups.append(members)
    return groups


def names_in(mask: int, names: Sequence[str]) -> Iterator[str]:
    """Return the names of the nodes whose bits are in `mask`."""
    return (names[index] for index in _bit_indexes(mask))


def _bit_indexes(mask: int) -> Iterator[int]:
    while mask:
        lowest_bit = mask & -mask
        yield lowest_bit.bit_length() - 1
        mask ^= lowest_bit


class Plan(NamedTuple):
    """The missing steps in the order in which they are sent, and the number of separate groups."""

    steps: tuple[Step, ...]
    groups: int

    @property
    def meets(self) -> tuple[Meet, ...]:
        """The MEETs among the steps."""
        return tuple(step for step in self.steps if isinstance(step, Meet))

    @property
    def without_spreading(self) -> Plan:
        """The plan without the failovers that only spread the primaries out."""
        steps = (step for step in self.steps if not (isinstance(step, Failover) and step.spreads))
        return Plan(tuple(steps), self.groups)


def plan_steps(topology: Topology, target: Placement, views: Views | None = None) -> Plan:
    """Return the steps that lead from `views` to `target`. Without views, return the steps for fresh nodes.

    `views` must include every node in the topology. The order is epochs, slots, MEET, REPLICATE. A REPLICATE
    is planned whether or not its node knows the primary yet.
    """
    if views is None:
        groups = [[node.name] for node in topology.nodes]
    else:
        groups = connected_groups(views)
    meets = _meet_steps(topology, groups, views)
    if topology.slots == "none":
        return Plan(steps=meets, groups=len(groups))
    steps: tuple[Step, ...] = (
        *_epoch_steps(target, views),
        *_slot_steps(target, views),
        *meets,
        *_replicate_steps(target, views),
    )
    return Plan(steps, groups=len(groups))


def _slot_steps(target: Placement, views: Views | None) -> Iterator[AddSlots]:
    for name, place in target.places.items():
        missing = place.slots
        if views:
            if views[name].me.is_replica:
                continue  # if this replica should become a primary, a failover will give it the slots
            missing -= views[name].me.slots
        if missing:
            yield AddSlots(name, missing)


def _replicate_steps(target: Placement, views: Views | None) -> Iterator[Replicate]:
    for name, primary in target.primary_of.items():
        if views is None or _needs_replicate(views[name], views[primary]):
            yield Replicate(name, primary)


def _needs_replicate(replica: View, planned_primary: View) -> bool:
    current_id = replica.me.primary_id
    if not current_id:
        return True
    is_attached = current_id == planned_primary.id
    # The replica and its planned primary may both replicate the same node. That node is then a lost primary.
    # Once the planned primary takes over, the replica follows it without a REPLICATE.
    will_follow = current_id == planned_primary.me.primary_id
    if is_attached or will_follow:
        # The replica has the right primary, or soon will. A REPLICATE is needed only to update the address.
        return dials_old_address(replica, planned_primary)
    return True


def _meet_steps(topology: Topology, groups: Sequence[Sequence[str]], views: Views | None) -> tuple[Meet, ...]:
    if len(groups) < 2:
        return ()
    nodes = {node.name: node for node in topology.nodes}

    def meet(name: str, peer: str) -> Meet:
        view = views[peer] if views else None
        host, port, bus_port = meet_address(nodes[peer], view)
        return Meet(node=name, peer=peer, host=host, port=port, bus_port=bus_port)

    if topology.strategy == "chain":
        # Each group's last node meets the next group's first node, in topology order.
        return tuple(meet(left[-1], right[0]) for left, right in pairwise(groups))
    # A hub meets the first node of every other group. The hub must be in one of the largest groups.
    preferred = topology.hub or topology.nodes[0].name
    largest_size = max(len(members) for members in groups)
    largest_groups = [members for members in groups if len(members) == largest_size]
    if any(preferred in members for members in largest_groups):
        hub = preferred
    else:
        first_largest = largest_groups[0]
        hub = first_largest[0]
    return tuple(meet(hub, members[0]) for members in groups if hub not in members)


def _epoch_steps(target: Placement, views: Views | None) -> Iterable[SetEpoch]:
    """Return a distinct epoch for each node of a cluster with slots, with replicas below all primaries.

    Replicas need distinct epochs too. Every node is a primary until its REPLICATE, and when two primaries
    have equal epochs, one of them raises its epoch above all others. If that node then becomes a replica, its
    former epoch may be higher than its primary's epoch. As long as that is so, Valkey 8.1 and later ignore
    the replica's messages. Some nodes then list the replica as a primary forever (measured in one of six runs
    with 150 nodes).

    SET-CONFIG-EPOCH works only on a node that has epoch 0 and knows no other node. A node without slots that
    joins a live cluster keeps epoch 0, because it must never outrank the existing nodes.

    A node that already has slots gets an epoch only if it founds a larger cluster, as a converted server
    does. The command is the only trace that tells its start from a member's restart (`observe/survey`).
    """
    views = views or Views()
    is_serving = any(view.is_live and view.me.slots for view in views.values())
    used_epochs = {view.me.epoch for view in views.values()}
    owner_ids = {view.id for view in views.values() if view.me.slots}
    owner_ids |= {line.id for lines in views.outside_lines.values() for line in lines.values() if line.slots}
    epoch_by_name = _outranking_epochs(views)  # these nodes own slots, so the loop below skips them
    replicas = [name for name, place in target.places.items() if place.role != "primary"]
    primaries = [name for name, place in target.places.items() if place.role == "primary"]
    epoch = 0
    for name in replicas + primaries:
        place = target.places[name]
        is_founding_replica = place.role == "replica" and not is_serving
        needs_epoch = bool(place.slots) or is_founding_replica
        if not needs_epoch:
            continue
        epoch += 1  # the node uses up a number even if it is too late to set its epoch
        view = views.get(name)
        if view is not None:
            knows_others = len(view.peers) > 1
            is_founder = owner_ids == {view.id} and len(target.places) > 1
            is_too_late = view.me.epoch != 0 or knows_others or (bool(view.me.slots) and not is_founder)
            if is_too_late:
                continue
        while epoch in used_epochs:
            epoch += 1
        epoch_by_name[name] = epoch
    return (SetEpoch(name, epoch_by_name[name]) for name in target.places if name in epoch_by_name)


def _outranking_epochs(views: Views) -> dict[str, int]:
    """Return epochs above all existing ones for nodes that have keys, know no peers and have no epoch yet.

    Other nodes may still list a different owner for such a node's slots, for example a lost node. If that
    owner had the higher epoch, the joining node would lose its slots and keys. The result is empty unless at
    least two nodes in `views` own slots.
    """
    owners = [name for name, view in views.items() if view.me.slots]
    if len(owners) < 2:
        return {}
    # A node's peers include the node itself.
    alone_with_keys = [name for name in owners if views[name].key_count and len(views[name].peers) == 1]
    if not alone_with_keys:
        return {}
    highest = max(peer.epoch for peer in views.lines)
    epoch_by_name = {}
    for epoch, name in enumerate(alone_with_keys, start=highest + 1):
        if views[name].me.epoch == 0:  # a node that already has an epoch leaves its number unused
            epoch_by_name[name] = epoch
    return epoch_by_name
