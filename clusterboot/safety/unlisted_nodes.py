"""Ids that nodes list and the topology does not have: of former nodes, lost ones and living ones. Pure.

MEET would bring them in, so all are refused. Many are of nodes that came back empty under another id.

The others list the old id at its address until they connect and find another id there, some tenths of a
second, then without an address (`:0 noaddr`; cluster_legacy.c, clusterProcessPacket, 'PONG contains
mismatching sender ID'). Only CLUSTER FORGET removes it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import NamedTuple

from clusterboot.addresses import Endpoint, is_loopback_address
from clusterboot.command_lines import REBALANCE, STATUS
from clusterboot.errors import Kind, Problem, Remedy, refusal
from clusterboot.nodes.lost_primaries import all_lost
from clusterboot.nodes.views import Peer, View, Views
from clusterboot.plan.steps import connected_groups
from clusterboot.safety.rescue import give_up
from clusterboot.slots import Slots, union
from clusterboot.wording import agree, clause, count, it_or_them, join_words, shortened

BACKUP = "if there is a backup of its data, start a node with it and without nodes.conf, and stop here"


class Unlisted(str):
    """Stands for the id of a node that does not answer, and that no other lists at its address."""

    __slots__ = ()


class Backup(NamedTuple):
    """The node `name`, started with a backup of a lost node, which still has `slots` for the others."""

    name: str
    slots: Slots


def backups(views: Views) -> dict[str, Backup]:
    """Return, by the ids of lost nodes, the nodes that were started with their data.

    Such a node knows no other, and serves the slots of its keys (verifyClusterConfigWithData). It can take
    the other slots too, with a config epoch above that of the lost node. A living replica has newer data.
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
    """Return how to start nodes without their data, which is kept."""
    return (
        f"run SAVE on {join_words(names)}, stop {it_or_them(names)}, move dump.rdb, "
        "appendonlydir and nodes.conf there to another folder, start again"
    )


def retire(members: Sequence[str], *, more: bool = False) -> Remedy:
    """Return how to let `members` leave.

    With `more`, the topology has a list `retire` already, and a second one would be an error.
    """
    entries = '", "'.join(members)
    line = f"""add '"{entries}"' to 'retire' in""" if more else f"""write 'retire: ["{entries}"]' into"""
    hint = f"{line} the topology and run '{REBALANCE}'"
    return {"hint": hint, "retire": tuple(members), "commands": (REBALANCE,)}


def unsafe_to_replace(
    addresses: Mapping[str, Endpoint], views: Views, restarted: Collection[str] = ()
) -> Iterator[Problem]:
    """Yield a problem for each node whose place an empty server may not take.

    `addresses` are those of nodes without a server. Replicas of a primary that lived there would take the
    empty server at its address for their primary, and lose their data to a full sync. Those `restarted` come
    back as the same node, without their data.
    """
    followed = {view.me.primary for view in views.values()}
    for name, (ip, port) in addresses.items():
        for teller, view in views.items():
            lines = (line for line in view.peers if (line.ip, line.port) == (ip, port))
            if any(line.id in followed or (line.slots and name not in restarted) for line in lines):
                hint = (
                    "wait until a replica has taken over, which may take half a minute, and run this again"
                    if name in restarted
                    else f"run '{STATUS}': it says how to start or replace it without losing keys"
                )
                message = (
                    f"{name} does not run and is a primary of the cluster by the view of {teller}: an empty "
                    "server in its place would cost its replicas their data."
                )
                yield refusal("spawn-member", message, name, teller, hint)
                break


def now_at_address(lines: Mapping[str, Mapping[str, Peer]], views: Views) -> dict[str, str]:
    """Return, by the old id, the node that has its address now and another id.

    `lines` are, by id and by reporting node, the lines about ids outside the topology. A loopback address is
    on the reporting node's host, so it only counts where that is this host too.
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
    """A node outside the topology, and the `lines` about it by the name of the node that lists it.

    `successor` is the node that has its address now, with another id.
    """

    id: str
    lines: Mapping[str, Peer]
    successor: str | None

    @cached_property
    def peer(self) -> Peer:
        """The best of the lines about it."""
        return max(self.lines.values(), key=lambda line: (line.seen, bool(line.ip)))

    @property
    def place(self) -> str:
        """Its address, if it is known, and its id."""
        return f"{self.peer.address if self.peer.ip else 'a node'} (id {self.id})"

    @property
    def connected(self) -> bool:
        """Whether any node has a link to it."""
        return any(line.connected for line in self.lines.values())

    @property
    def dead(self) -> bool:
        """Whether it no longer exists.

        Then all that list it have no address for it, or have it as failed and without slots. Or another node
        has its address, and no link is left.
        """
        lines = self.lines.values()
        forgotten = all("noaddr" in line.flags or ("fail" in line.flags and not line.slots) for line in lines)
        return forgotten or (self.successor is not None and not self.connected)


def strangers(views: Views, away: Iterable[str], *, retiring: bool) -> Iterator[Problem]:
    """Yield a problem for every id outside the topology; `away` are those of its nodes without a view.

    With `retiring`, the topology lists other members that are to leave.
    """
    away = {*away}
    lines = {node_id: by_teller for node_id, by_teller in views.outside.items() if node_id not in away}
    successors, heirs = now_at_address(lines, views), backups(views)
    nodes = [_Outsider(node_id, by_teller, successors.get(node_id)) for node_id, by_teller in lines.items()]
    # An outsider may have come back without its data, and so with another id.
    alone = [
        name for name, view in views.items() if len(view.peers) == 1 and not (view.me.slots or view.keys)
    ]
    newcomer = alone[0] if len(alone) == len(nodes) == 1 else None
    guess = None if any(node.connected for node in nodes) else newcomer
    failed = {node.id for node in nodes if all_lost(node.lines.values())}
    gone = {node.id for node in nodes if guess or node.dead or node.id in failed or node.id in heirs}
    # A primary whose disk may have the last copy of keys is given up with all its replicas, or not at all.
    last = {
        node.id for node in nodes if node.dead and node.id not in heirs and node.peer.slots - views.served
    }
    followers = {node.id for node in nodes if node.id in gone and node.peer.primary in last}
    # The order in which a server lists nodes means nothing.
    nodes.sort(key=lambda node: (node.id not in last, node.peer.ip, node.peer.port, node.id))
    # A file has one list of the members that are to leave. Living ones are only in the hint about them.
    bury = retire([node.id for node in nodes if node.id in gone - last - followers], more=retiring)
    # A node that is away and that nobody lists at its address may be one of them: it may have moved, or
    # its name does not resolve.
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
    # Nodes that are in a cluster already: are these several clusters?
    several = sum(len(views[names[0]].peers) > 1 for names in connected_groups(views, connected=False)) > 1
    leavers = [node.id if node.id in gone else node.peer.address for node in nodes]
    leave = None if several else retire(leavers, more=retiring)
    for names, members in alive.items():
        yield _alive(names, members, newcomer, leave)


# Which roles and slots were planned says nothing while the file lacks members.
_stranger = partial(
    refusal, kind=Kind.STRANGER, replaces=frozenset({"stranger", "roles-disagree", "shares-differ"})
)


def _list_again(lost: _Outsider) -> str:
    """Return the step for a lost member whose disk may have keys; `status` then says how to start it."""
    return f"if {lost.peer.address} still has its data, add it to 'nodes' before you start it, and stop here"


def _has_backup(lost: _Outsider, heir: View, leave: Remedy) -> Problem:
    """Return the problem that a member is lost, and that `heir` has keys of its slots.

    A lost node that starts again after `heir` has its slots becomes a replica of it, and deletes its own keys
    (clusterUpdateSlotsConfigWith). It cannot if another node has its address.
    """
    names = tuple(lost.lines)
    message = (
        f"{clause(names, 'has')} lost {lost.place}, which is not in the topology, and {heir.name} has "
        f"{count(heir.keys, 'key')} in its slots, as after restoring a backup."
    )
    unless = None if lost.successor or not lost.peer.ip else _list_again(lost)
    problem = refusal("data-lost", message, names[0], heir.name, **leave)._replace(unless=unless)
    return problem.with_remarks(f"{heir.name} takes its place with all its keys")


def _ghost(dead: _Outsider, views: Views, guess: str | None, leave: Remedy) -> Problem:
    """Return the problem that members still list a node that no longer exists; `leave` ends that.

    `guess` is the node that maybe had its id. Where nobody else has its slots, a backup may have their keys.
    """
    names, successor = tuple(dead.lines), dead.successor
    address = dead.peer.address if dead.peer.ip else None
    # It may have keys of a slot that is half moved there. FORGET takes the mark away too (clusterDelNode).
    half_moved = any(end == dead.id for view in views.values() for _, end in view.me.migrating)
    lost = dead.peer.slots - views.served
    why = ""
    if successor:
        why = f"; {successor} has that address now, with another id"
    elif guess:
        why = f"; maybe the former id of {guess}, which is empty and knows no other node"
    message = (
        f"{shortened(names)} still {agree('knows', names)} a node that is gone: "
        f"{address or 'at no known address'} (id {dead.id}){why}."
    )
    unless, remedy = BACKUP if half_moved or lost else None, give_up(dead.id, views) if lost else leave
    # A replica of a node outside the topology cannot be in sync.
    orphans = (name for name, view in views.items() if view.me.replica and view.me.primary not in views.names)
    replaces = frozenset(("replica-out-of-sync", name) for name in orphans) | {"stranger"}
    peer = successor or guess or address
    return refusal("ghost", message, names[0], peer, replaces=replaces, **remedy)._replace(unless=unless)


def _same_address(stranger: _Outsider, successor: str) -> Problem:
    """Return the problem that an id is listed as alive at the address of a node that has another id.

    Either the others' links are outdated, or another node has that address in their network.
    """
    names = tuple(stranger.lines)
    message = (
        f"{clause(names, 'knows')} {stranger.place}, which is the address of {successor}, but not its id: "
        f"either {successor} has just lost its data, or another cluster uses this address in its own network "
        "and the clusters would be merged."
    )
    hint = "run this again in a few seconds; if it says the same then, give each cluster its own addresses"
    return _stranger("stranger", message, names[0], successor, hint)


def _lost_data(lost: _Outsider, guess: str | None, leave: Remedy) -> Problem:
    """Return the problem that a member is lost that is not listed; maybe `guess` had its id before."""
    names = tuple(lost.lines)
    maybe = f". Maybe that was {guess}, which is empty and knows no other node" if guess else ""
    message = f"{clause(names, 'has')} lost {lost.place}, which is not in the topology{maybe}."
    leave = {**leave, "unless": _list_again(lost)}
    if guess:
        return refusal("data-lost", message, names[0], guess, **leave)
    return _stranger("stranger", message, names[0], lost.peer.address, **leave)


def _alive(
    names: Sequence[str], members: Sequence[Peer], newcomer: str | None, leave: Remedy | None
) -> Problem:
    """Return the problem that living members are not in the topology.

    `leave` is how they leave; None where there may be several clusters.
    """
    listed = shortened([f"{peer.address} (id {peer.id})" for peer in members])
    subject, wait = agree("it", members), ""
    if newcomer:  # the others notice after some seconds that the old node is gone
        wait = f"run this again in half a minute if {newcomer} has just lost its data; if not, "
    if leave is None:
        why = "it lists only a part of the cluster, or two clusters would be merged"
        add = "add what belongs to this cluster to 'nodes', and give any other cluster a topology of its own"
        leave = {"hint": f"{wait}{add}"}
    else:
        why = f"{subject} {agree('belongs', members)} to the same cluster"
        add = f"add {it_or_them(members)} to 'nodes'"
        leave = {**leave, "unless": f"{wait}{add} if {subject} should stay, and stop here"}
    message = f"{clause(names, 'knows')} {listed}, which {agree('is', members)} not in the topology: {why}."
    peer = members[0].address if len(members) == 1 else None
    return _stranger("stranger", message, names[0], peer, **leave)
