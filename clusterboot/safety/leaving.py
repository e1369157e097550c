"""The members that are to leave: which nodes the entries under `retire` mean, and how they stand. Pure.

An entry names an address or an id. Its member may serve, be dead, be forgotten by some members or by all (a
run that was cut off), or have left already, which is no problem: a file may keep its entries.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.command_lines import DOWN, REBALANCE
from clusterboot.errors import Cause, Exit, Kind, Problem, Remedy, refusal, warning
from clusterboot.nodes.addressing import listed_at
from clusterboot.nodes.history import was_promoted
from clusterboot.nodes.lost_primaries import LOST, all_lost, heir_of
from clusterboot.nodes.versions import can_replicate
from clusterboot.nodes.views import Peer, View, Views
from clusterboot.safety.rescue import give_up
from clusterboot.safety.unlisted_nodes import BACKUP, backups
from clusterboot.slots import union
from clusterboot.topology import Node, Retire, Topology
from clusterboot.wording import agree, clause


class Leaver(NamedTuple):
    """A member that is to leave: its `name` in messages, its `id`, and its `node` where it can be asked.

    `alive` is a full member that takes part until it is drained; any other only has to be forgotten, and
    reset where it answers.
    """

    name: str
    id: str
    node: Node | None
    alive: bool
    replica: bool = False


class Leaving(NamedTuple):
    """Every member that is to leave, and warnings about entries that mean no node.

    `refusals` forbid every run, `maybe_alive` only those that let members leave.
    """

    leavers: tuple[Leaver, ...] = ()
    refusals: tuple[Problem, ...] = ()
    maybe_alive: tuple[Problem, ...] = ()
    warnings: tuple[Problem, ...] = ()

    def extend(self, topology: Topology) -> Topology:
        """Return `topology` with the members that take part until they are drained."""
        alive = [leaver.node for leaver in self.leavers if leaver.alive and leaver.node is not None]
        return topology._replace(
            nodes=(*topology.nodes, *alive),
            leaving=frozenset(node.name for node in alive),
            gone=frozenset(leaver.id for leaver in self.leavers if not leaver.alive),
        )

    def pending(self) -> Iterator[Problem]:
        """Yield a warning if members are still to leave."""
        if names := [leaver.name for leaver in self.leavers]:
            yield warning(
                "retire-pending",
                f"{clause(names, 'is')} to leave the cluster (retire) and "
                f"{agree('has', names)} not left yet.",
                names[0],
                hint=f"run '{REBALANCE}': it drains, forgets and resets what is listed under retire",
                kind=Kind.FOR_REBALANCE,
            )


def find_leaving(
    topology: Topology,
    views: Views,
    answers: Views,
    addresses: Mapping[str, str],
    away: Mapping[str, Problem] | None = None,
    gone: Collection[str] = (),
) -> Leaving:
    """Return the members that the entries under `retire` mean.

    `views` are of the nodes of the topology, `answers` of the entries that answered (by entry name),
    `addresses` the numeric addresses of the others, where they are known, and `away` why they did not answer.
    `gone` are the ids of nodes that are off for good, as a person knows.
    """
    away = away or {}
    members = _members(views, answers)
    leavers: list[Leaver] = []
    refusals: list[Problem] = []
    maybe_alive: list[Problem] = []
    warnings: list[Problem] = []
    answering = views.updated(answers)
    heirs = backups(answering)
    for entry in topology.retire:
        view = answers.get(entry.name)
        own = view if view is not None and entry.id in (None, view.id) else None
        if name := views.names.get(own.id if own else entry.id or ""):
            refusals.append(_in_both_lists(entry, name))
            continue
        if own and (leaver := _of_view(entry, own, members)):
            leavers.append(leaver)
            continue
        if own and own.me.slots:
            warnings.append(_elsewhere(entry, views))
        # Without an answer of the member; what answers at its address may have come after it was lost.
        known = addresses if view is None else {**addresses, entry.name: view.ip}
        by_id = _by_id(entry, members, known)
        why = away.get(entry.name)
        if not by_id and why is not None and why.cause in Cause.MAYBE_DEAD:
            warnings.append(_unknown(entry))
        for node_id, lines in by_id.items():
            taken = any(leaver.name == entry.name for leaver in leavers)
            leavers.append(Leaver(node_id if taken else entry.name, node_id, None, alive=False))
            maybe_alive += _maybe_alive(entry, node_id, lines, why, given_up=node_id in gone)
            refusals += _slots_lost(entry, node_id, lines, answering) if node_id not in heirs else ()
    return Leaving(
        tuple(_without_orphans(leavers, views, answers)), tuple(refusals), tuple(maybe_alive), tuple(warnings)
    )


def _members(views: Views, answers: Views) -> Views:
    """Return the views whose lines tell who is a member.

    If no node of the topology knows a node that serves, those that serve now are all to leave: the others
    take their places, once they have met.
    """
    serving = answers.only({name for name, view in answers.items() if any(peer.slots for peer in view.peers)})
    joined = any(peer.slots for peer in views.lines)
    return serving if serving and not joined else views


def _without_orphans(leavers: Sequence[Leaver], views: Views, answers: Views) -> Iterator[Leaver]:
    """Yield the leavers; replicas that nothing can be in sync with only have to be forgotten.

    Their primary has left already: a run was killed in between, or the members that have forgotten both heard
    of the replica again. Or it is newer since a failover, and they cannot read the full sync that they need.
    """
    primaries = {view.id: view for view in views.values()}
    primaries |= {leaver.id: answers[leaver.name] for leaver in leavers if leaver.alive}
    for leaver in leavers:
        alive = leaver.alive
        if alive and leaver.replica:
            view = answers[leaver.name]
            primary = primaries.get(view.me.primary or "")
            alive = primary is not None and (view.in_sync or can_replicate(primary, view))
        yield leaver._replace(alive=alive)


def nodes_to_ask(topology: Topology, views: Views) -> Iterator[Node]:
    """Yield a node for every entry that can be asked: at its own address, or where members list its id."""
    for entry in topology.retire:
        if entry.node is not None:
            yield entry.node._replace(name=entry.name)
        elif (where := _listed_at(entry, views)) is not None:
            auth = topology.nodes[0].auth if topology.nodes else None
            yield Node(entry.name, where.ip, where.port, auth=auth)


def _listed_at(entry: Retire, views: Views) -> Peer | None:
    """Return a line with the address of an entry that has only an id; None where no member is connected."""
    lines = list(_by_id(entry, views, {}).get(entry.id or "", {}).values())
    where = next((line for line in lines if line.ip and line.port), None)
    return where if any(line.connected for line in lines) else None


def _of_view(entry: Retire, view: View, views: Views) -> Leaver | None:
    lines = views.lines_about(view.id)
    if not lines and not any(peer.id in views.names for peer in view.peers):
        return None
    members = [name for name, member in views.items() if len(member.peers) > 1]
    served = view.me.slots or any(line.slots for line in lines.values())
    # What serves is a member until it is drained, even if others forgot it: it has the keys of its slots.
    # Forgotten by some and without slots: what is left is to forget it everywhere and to reset it.
    alive = bool(served) or (bool(lines) and all(name in lines for name in members))
    asked = _listed_at(entry, views)
    port = asked.port if asked else view.me.port
    node = entry.node._replace(name=entry.name) if entry.node else Node(entry.name, view.ip, port)
    return Leaver(entry.name, view.id, node, alive, view.me.replica)


def _by_id(entry: Retire, views: Views, addresses: Mapping[str, str]) -> dict[str, dict[str, Peer]]:
    """Return what members list of an entry, by its id or its address: by the id, then by the member."""
    if entry.id is not None:
        lines = views.lines_about(entry.id)
        return {entry.id: lines} if lines else {}
    places = listed_at(entry.node, addresses.get(entry.name)) if entry.node is not None else ()
    at_address = {
        node_id: {name: line for name, line in lines.items() if (line.ip, line.port) in places}
        for node_id, lines in views.outside.items()
    }
    return {node_id: lines for node_id, lines in at_address.items() if lines}


def _in_both_lists(entry: Retire, name: str) -> Problem:
    message = f"{entry.name} under retire is the node {name}, which is listed under nodes."
    hint = "take it out of one of the two lists"
    return refusal("retire-listed", message, name, hint=hint, exit=Exit.USAGE)


def _unknown(entry: Retire) -> Problem:
    message = (
        f"{entry.name} under retire does not answer, and no node knows it: it has left already, or its "
        "address is wrong."
    )
    return warning("retire-unknown", message, entry.name, hint="delete the entry, or correct its address")


def _elsewhere(entry: Retire, views: Views) -> Problem:
    """Warn of an entry that serves in another cluster; the nodes `views` may have formed a second one."""
    move = (
        f"; or, if its data is to move here: run '{DOWN} --reset --yes', which frees these "
        f"nodes while they are empty, then '{REBALANCE}'"
    )
    message = f"{entry.name} under retire serves slots, but not of this cluster: its data stays where it is."
    hint = f"delete the entry{'' if any(view.keys for view in views.values()) else move}"
    return warning("retire-unknown", message, entry.name, hint=hint)


def _maybe_alive(
    entry: Retire, node_id: str, lines: Mapping[str, Peer], why: Problem | None, *, given_up: bool
) -> Iterator[Problem]:
    """Refuse a member that does not answer, for the reason `why`, and that others have not lost.

    Where a person has given it up that is enough: a single primary that is left never finds others failing.
    """
    doubtful = [name for name, line in lines.items() if not line.flags & LOST]
    if doubtful and why is not None and why.cause not in Cause.MAYBE_DEAD:
        yield why
    elif doubtful and not given_up:
        message = (
            f"{entry.name} is to leave and does not answer, but {clause(doubtful, 'does')} not find it "
            f"failing: it may still be alive (id {node_id})."
        )
        hint = "run this again once cluster-node-timeout has passed"
        unless = f"make sure that {entry.name} is off, or that clusterboot can reach it"
        yield refusal("retire-not-answering", message, doubtful[0], entry.name, hint, unless=unless)


def _slots_lost(entry: Retire, node_id: str, lines: Mapping[str, Peer], views: Views) -> Iterator[Problem]:
    """Refuse to forget a node that is gone and still owns slots; `views` are of all that answer."""
    # A node that imports a slot keeps its old line about the source, though a replica has taken over.
    slots = union(line.slots for line in lines.values()) - views.served
    if not slots or not all_lost(lines.values()):
        return
    # A member that was started with a backup imports the slots of its keys (verifyClusterConfigWithData).
    importers = (
        name for name, view in views.items() if view.keys and node_id in dict(view.me.importing).values()
    )
    replica = heir_of(node_id, views)
    unless = (
        None
        if replica
        else f"if you can start {entry.name} with its data, list it under 'nodes' instead, and stop here"
    )
    if replica:
        copies = f"{replica.name}, its replica, has their keys and takes over by itself"
        remedy: Remedy = {"hint": "run this again in half a minute"}
    elif holder := next(importers, None):
        copies = f"{holder} has keys of them, maybe not all"
        remedy = give_up(node_id, views, f"give {holder} these slots, without the keys that it lacks:")
    elif heir := next((name for name, view in views.items() if was_promoted(view) and view.keys), None):
        # Its replica knows nothing of slots that came to it by a SETSLOT NODE at their source only.
        copies = f"{heir}, which was a replica, may have their keys"
        remedy = give_up(node_id, views, "give the slots to who has their keys, without those that it lacks:")
    else:
        copies = "no living node has their keys"
        remedy = give_up(node_id, views)
        unless = f"{unless}\n{BACKUP}"
    member = entry.name if entry.name == node_id else f"{entry.name} (id {node_id})"
    message = f"{member} is gone and still owns the slots {slots.short}: {copies}."
    teller = next(iter(lines))
    remedy["unless"] = unless
    yield refusal("slots-lost", message, teller, entry.name, passes=bool(replica), **remedy)
