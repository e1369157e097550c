"""Refusals for IDs that nodes list but the topology does not: former, lost and running nodes. Pure.

Every such ID is refused, because MEET would spread it to other nodes. Many are the old IDs of nodes that came
back empty with a new ID.

Other nodes list the old ID at its address until they connect and find a different ID there, which takes a few
tenths of a second. After that they list it without an address (`:0 noaddr`; cluster_legacy.c,
clusterProcessPacket, 'PONG contains mismatching sender ID'). Only CLUSTER FORGET removes it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import NamedTuple

from clusterboot.base.addresses import Endpoint, is_loopback_address
from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import Slots, union
from clusterboot.base.wording import agree, clause, count, it_or_them, join_words, shortened
from clusterboot.errors import Kind, Problem, Remedy, refusal
from clusterboot.nodes.lost_primaries import all_lost
from clusterboot.nodes.views import Peer, View, Views
from clusterboot.plan.steps import connected_groups
from clusterboot.safety.absent_nodes import retire
from clusterboot.safety.rescue import give_up

BACKUP = "if you have a backup of its data, start a node from that backup without nodes.conf, and stop here"


class Unlisted(str):
    """A placeholder for the ID of a node that does not answer and that no node lists at its address."""

    __slots__ = ()


class Backup(NamedTuple):
    """A node that was started from a lost node's backup, and the `slots` still listed under the lost node."""

    name: str
    slots: Slots


def backups(views: Views) -> dict[str, Backup]:
    """Return the nodes that were started with a lost node's data, keyed by the lost node's ID.

    Such a node knows no other node, and claims the slots of its keys (verifyClusterConfigWithData). With a
    config epoch above the lost node's, it can also take the lost node's other slots. A lost node is skipped
    if it has a surviving replica, because the replica's data is newer than a backup.
    """
    alone = [view for view in views.values() if len(view.peers) == 1 and view.keys and view.me.slots]
    if not alone:
        return {}
    followed = {view.me.primary for view in views.values() if view.shard_keys}
    served = union(view.me.slots for view in views.values() if view not in alone)
    heirs: dict[str, Backup] = {}
    for node_id, by_teller in views.outside.items():
        lines = by_teller.values()
        if node_id in followed or any(line.connected for line in lines):
            continue
        slots = union(line.slots for line in lines) - served
        epoch = max(line.epoch for line in lines)
        for view in alone:
            if not view.me.slots - slots and (view.me.epoch == 0 or view.me.epoch > epoch):
                heirs.setdefault(node_id, Backup(view.name, slots))
    return heirs


def start_empty(names: Sequence[str]) -> str:
    """Return the step that moves nodes' data to another directory and restarts them empty."""
    return (
        f"run SAVE on {join_words(names)}, stop {it_or_them(names)}, move dump.rdb, "
        f"appendonlydir and nodes.conf to another directory, and start {it_or_them(names)} again"
    )


def unsafe_to_replace(
    addresses: Mapping[str, Endpoint], views: Views, restarted: Collection[str] = ()
) -> Iterator[Problem]:
    """Yield a problem for each node that must not be replaced with an empty server.

    `addresses` has the nodes whose server is not running. If such a node was a primary, its replicas would
    mistake the empty server for it, and lose their data in a full sync. The nodes in `restarted` would come
    back with the same ID but without their data.
    """
    followed = {view.me.primary for view in views.values()}
    for name, (ip, port) in addresses.items():
        for teller, view in views.items():
            lines = (line for line in view.peers if (line.ip, line.port) == (ip, port))
            if any(line.id in followed or (line.slots and name not in restarted) for line in lines):
                hint = (
                    "wait until a replica has taken over (this may take 30 s), then rerun the same command"
                    if name in restarted
                    else f"run '{STATUS}' to see how to start or replace it without losing keys"
                )
                message = (
                    f"{name} is not running, but {teller} lists it as a primary. An empty "
                    "server in its place would wipe its replicas' data."
                )
                yield refusal("spawn-member", message, name, teller, hint)
                break


def now_at_address(lines: Mapping[str, Mapping[str, Peer]], views: Views) -> dict[str, str]:
    """Return, for each old ID, the node that now has its address under a different ID.

    `lines` has the lines about IDs outside the topology, by ID and by reporting node. A loopback address
    refers to the reporting node's host, so it counts only if that host is this machine.
    """
    addresses = {(view.me.ip or view.ip, view.me.port): name for name, view in views.items() if view.me.port}
    return {
        node_id: name
        for node_id, by_teller in lines.items()
        for teller, line in by_teller.items()
        if (name := addresses.get((line.ip, line.port))) not in (None, teller)
        if not is_loopback_address(line.ip) or is_loopback_address(views[teller].ip)
    }


@dataclass(frozen=True)
class _Outsider:
    """A node outside the topology. `lines` has each reporting node's CLUSTER NODES line about it.

    `successor` is the node that now has its address, under a different ID.
    """

    id: str
    lines: Mapping[str, Peer]
    successor: str | None

    @cached_property
    def peer(self) -> Peer:
        """The most informative line about it."""
        return max(self.lines.values(), key=lambda line: (line.seen, bool(line.ip)))

    @property
    def place(self) -> str:
        """Its address, if known, and its ID."""
        return f"{self.peer.address if self.peer.ip else 'a node'} (ID {self.id})"

    @property
    def connected(self) -> bool:
        """Whether any node has a link to it."""
        return any(line.connected for line in self.lines.values())

    @property
    def dead(self) -> bool:
        """Whether it no longer exists.

        That is the case if every node lists it either without an address, or as failed and without slots. It
        is also the case if another node has its address and no link to it remains.
        """
        lines = self.lines.values()
        forgotten = all("noaddr" in line.flags or ("fail" in line.flags and not line.slots) for line in lines)
        return forgotten or (self.successor is not None and not self.connected)


def strangers(views: Views, away: Iterable[str], *, retiring: bool) -> Iterator[Problem]:
    """Yield a problem for every ID outside the topology; `away` has the IDs of nodes that did not answer.

    `retiring` means that the topology already lists members under `retire`.
    """
    away = {*away}
    lines = {node_id: by_teller for node_id, by_teller in views.outside.items() if node_id not in away}
    successors, heirs = now_at_address(lines, views), backups(views)
    nodes = [_Outsider(node_id, by_teller, successors.get(node_id)) for node_id, by_teller in lines.items()]
    # An outsider may have come back without its data, and therefore with a new ID.
    alone = [
        name for name, view in views.items() if len(view.peers) == 1 and not (view.me.slots or view.keys)
    ]
    newcomer = alone[0] if len(alone) == len(nodes) == 1 else None
    guess = None if any(node.connected for node in nodes) else newcomer
    failed = {node.id for node in nodes if all_lost(node.lines.values())}
    gone = {node.id for node in nodes if guess or node.dead or node.id in failed or node.id in heirs}
    # A dead primary's disk may have the last copy of its keys. Its lost replicas are given up only with it.
    last = {
        node.id for node in nodes if node.dead and node.id not in heirs and node.peer.slots - views.served
    }
    followers = {node.id for node in nodes if node.id in gone and node.peer.primary in last}
    # Servers list nodes in arbitrary order.
    nodes.sort(key=lambda node: (node.id not in last, node.peer.ip, node.peer.port, node.id))
    # A topology has only one `retire` list, so all lost members share one hint. Running members are left out.
    bury = retire([node.id for node in nodes if node.id in gone - last - followers], more=retiring)
    # A node that is away, and that no node lists at its address, may be one of these outsiders: it may have
    # moved, or its name may not resolve.
    moved = sum(isinstance(node_id, Unlisted) for node_id in away)
    alive: dict[tuple[str, ...], list[Peer]] = defaultdict(list)
    for node in nodes:
        if (moved and node.id in gone) or len(nodes) <= moved or node.id in followers:
            continue
        if node.id in heirs:
            yield _has_backup(node, views[heirs[node.id].name], bury)
        elif node.dead:
            yield _ghost(node, views, guess, bury)
        elif node.successor:
            yield _same_address(node, node.successor)
        elif guess or node.id in failed:
            yield _lost_data(node, guess, bury)
        else:
            alive[tuple(node.lines)].append(node.peer)
    # If more than one group of nodes is already connected, there may be several clusters.
    several = sum(len(views[names[0]].peers) > 1 for names in connected_groups(views, connected=False)) > 1
    leavers = [node.id if node.id in gone else node.peer.address for node in nodes]
    leave = None if several else retire(leavers, more=retiring)
    for names, members in alive.items():
        yield _alive(names, members, newcomer, leave)


# Planned roles and slots are meaningless while members are missing from the topology.
_stranger = partial(
    refusal, kind=Kind.STRANGER, replaces=frozenset({"stranger", "roles-disagree", "shares-differ"})
)


def _list_again(lost: _Outsider) -> str:
    """Return the step for a lost member whose disk may have keys: list it again, so `status` can advise."""
    return f"if {lost.peer.address} still has its data, add it to 'nodes' before you start it, and stop here"


def _has_backup(lost: _Outsider, heir: View, leave: Remedy) -> Problem:
    """Return the problem that a member is lost and that `heir` has keys in its slots.

    If the lost node restarts after `heir` has taken its slots, it becomes a replica of `heir` and deletes its
    own keys (clusterUpdateSlotsConfigWith). That cannot happen if another node has its address.
    """
    names = tuple(lost.lines)
    message = (
        f"{clause(names, 'has')} lost contact with {lost.place}, which is not in the topology. {heir.name} "
        f"has {count(heir.keys, 'key')} in its slots, as if restored from a backup."
    )
    unless = None if lost.successor or not lost.peer.ip else _list_again(lost)
    problem = refusal("data-lost", message, names[0], heir.name, **leave)._replace(unless=unless)
    return problem.with_remarks(f"{heir.name} then takes its place and keeps all its keys")


def _ghost(dead: _Outsider, views: Views, guess: str | None, leave: Remedy) -> Problem:
    """Return the problem that members still list a node that no longer exists.

    `leave` is the remedy that retires it, and `guess` is the node that may once have had its ID. If the dead
    node's slots are unserved, the advice mentions that a backup may have their keys.
    """
    names, successor = tuple(dead.lines), dead.successor
    address = dead.peer.address if dead.peer.ip else None
    # If it was the target of an unfinished move, it may have had some of the slot's keys. FORGET also clears
    # the open slot (clusterDelNode).
    half_moved = any(end == dead.id for view in views.values() for _, end in view.me.migrating)
    lost = dead.peer.slots - views.served
    why = ""
    if successor:
        why = f". {successor} now has that address, with a different ID"
    elif guess:
        why = f". This may be the former ID of {guess}, which is empty and knows no other node"
    message = (
        f"{shortened(names)} still {agree('lists', names)} a node that is gone: "
        f"{address or 'address unknown'} (ID {dead.id}){why}."
    )
    unless, remedy = BACKUP if half_moved or lost else None, give_up(dead.id, views) if lost else leave
    # A replica of a node outside the topology cannot be in sync.
    orphans = (name for name, view in views.items() if view.me.replica and view.me.primary not in views.names)
    replaces = frozenset(("replica-out-of-sync", name) for name in orphans) | {"stranger"}
    peer = successor or guess or address
    return refusal("ghost", message, names[0], peer, replaces=replaces, **remedy)._replace(unless=unless)


def _same_address(stranger: _Outsider, successor: str) -> Problem:
    """Return the problem that an ID is listed as alive at the address of a node with a different ID.

    Either the other nodes' links are outdated, or a different node has that address in their network.
    """
    names = tuple(stranger.lines)
    message = (
        f"{clause(names, 'lists')} {stranger.place}, but {successor} has that address with a different ID. "
        f"Either {successor} has just lost its data, or another cluster uses this address in its own network "
        "and the clusters would be merged."
    )
    hint = "retry in a few seconds. If the problem persists, give each cluster its own addresses"
    return _stranger("stranger", message, names[0], successor, hint)


def _lost_data(lost: _Outsider, guess: str | None, leave: Remedy) -> Problem:
    """Return the problem that an unlisted member is lost; `guess` may be the same node with a new ID."""
    names = tuple(lost.lines)
    maybe = f". That may have been {guess}, which is empty and knows no other node" if guess else ""
    message = f"{clause(names, 'has')} lost contact with {lost.place}, which is not in the topology{maybe}."
    leave = {**leave, "unless": _list_again(lost)}
    if guess:
        return refusal("data-lost", message, names[0], guess, **leave)
    return _stranger("stranger", message, names[0], lost.peer.address, **leave)


def _alive(
    names: Sequence[str], members: Sequence[Peer], newcomer: str | None, leave: Remedy | None
) -> Problem:
    """Return the problem that running members are not in the topology.

    `leave` is the remedy that retires them, or None if there may be several clusters.
    """
    listed = shortened([f"{peer.address} (ID {peer.id})" for peer in members])
    subject, wait = agree("it", members), ""
    if newcomer:  # the other nodes need a few seconds to notice that the old node is gone
        wait = f"if {newcomer} has just lost its data, rerun the same command in 30 seconds. Otherwise, "
    if leave is None:
        why = "Either the topology lists only part of the cluster, or two clusters would be merged"
        add = "add this cluster's missing nodes to 'nodes', and give any other cluster its own topology"
        leave = {"hint": f"{wait}{add}"}
    else:
        why = f"{subject.capitalize()} {agree('belongs', members)} to the same cluster"
        add = f"add {it_or_them(members)} to 'nodes'"
        which = "the unlisted node" if len(members) == 1 else "the unlisted nodes"
        leave = {**leave, "unless": f"{wait}if {which} should stay, {add} and stop here"}
    message = f"{clause(names, 'knows')} {listed}, which {agree('is', members)} not in the topology. {why}."
    peer = members[0].address if len(members) == 1 else None
    return _stranger("stranger", message, names[0], peer, **leave)
