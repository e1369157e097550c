"""Retiring members: which nodes the entries under `retire` refer to, and what state they are in. Pure.

An entry is an address or an ID. The member that it refers to may be live or dead. After an interrupted run,
some or all other members may have forgotten that member. The member may also have left already, which is
fine: a topology may keep old entries.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import DOWN, REBALANCE
from clusterboot.base.slots import union
from clusterboot.base.wording import inflect, with_verb
from clusterboot.core.nodes.addressing import possible_addresses
from clusterboot.core.nodes.lost_primaries import LOST_FLAGS, is_lost_to_all, successor_of
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.versions import can_replicate
from clusterboot.core.nodes.views import Peer, View, Views, to_int
from clusterboot.core.safety.rescue import give_up_keys_remedy
from clusterboot.core.safety.unlisted_nodes import FROM_BACKUP_STEP, nodes_from_backups
from clusterboot.errors import SKIP_REST, Exit, Kind, Lasting, Problem, Remedy, refusal, warning
from clusterboot.topology import Node, RetireEntry, Topology


class Leaver(NamedTuple):
    """A retiring member. `name` is for messages. `node` is None if the member cannot be queried.

    `alive` means that it is still a full member, and takes part in the cluster until it is drained. A member
    that is not alive only has to be forgotten by the other nodes. If it answers, it is also reset.
    """

    name: str
    id: str
    node: Node | None
    alive: bool
    replica: bool = False


class Leaving(NamedTuple):
    """All retiring members, plus warnings about entries that match no node.

    `refusals` block every run. The problems in `removal_refusals` block only runs that remove members.

    `empty` and `occupied` name entries whose server is not a member. A server in `empty` looks as if it has
    been reset: it is empty and has a new ID. A server in `occupied` may not be the one that retired.
    """

    leavers: tuple[Leaver, ...] = ()
    refusals: tuple[Problem, ...] = ()
    removal_refusals: tuple[Problem, ...] = ()
    warnings: tuple[Problem, ...] = ()
    empty: tuple[str, ...] = ()
    occupied: tuple[str, ...] = ()

    def extend(self, topology: Topology) -> Topology:
        """Return `topology` plus the retiring members that take part until they are drained."""
        alive = [leaver.node for leaver in self.leavers if leaver.alive and leaver.node is not None]
        return topology._replace(
            nodes=(*topology.nodes, *alive),
            leaving=frozenset(node.name for node in alive),
            gone=frozenset(leaver.id for leaver in self.leavers if not leaver.alive),
        )

    def pending_warnings(self) -> Iterator[Problem]:
        """Yield a warning if any retiring member has not been removed yet."""
        if names := [leaver.name for leaver in self.leavers]:
            verb = inflect("has", names)
            message = f"{with_verb(names, 'is')} listed under 'retire' but {verb} not left the cluster yet."
            hint = f"run '{REBALANCE}' to drain, forget and reset the nodes under 'retire'"
            yield warning("retire-pending", message, names[0], hint=hint, kind=Kind.NEEDS_REBALANCE)


def find_leaving(
    topology: Topology,
    views: Views,
    retiring: Views,
    addresses: Mapping[str, str],
    away: Mapping[str, Problem] | None = None,
    gone: Collection[str] = (),
) -> Leaving:
    """Return the members that the entries under `retire` refer to.

    `views` has the views of the nodes under `nodes`. `retiring` has the views of the `retire` entries that
    answered, by entry name. Two arguments describe the entries that did not answer: `addresses` has their
    numeric addresses, where known, and `away` has the reasons. `gone` has the IDs that the operator has
    declared permanently lost.
    """
    away = away or {}
    members = _member_views(views, retiring)
    leavers: list[Leaver] = []
    refusals: list[Problem] = []
    removal_refusals: list[Problem] = []
    warnings: list[Problem] = []
    answering = views.with_views(retiring)
    restored_by_id = nodes_from_backups(answering)
    for entry in topology.retire:
        view_at_address = retiring.get(entry.name)
        node_id = entry.id or ""  # an entry that is only an address has no ID unless its server answers
        own_view = None  # stays None if the server at the entry's address has a different ID
        if view_at_address is not None and entry.id in (None, view_at_address.id):
            node_id = view_at_address.id
            own_view = view_at_address
        if node_id in views.name_by_id:
            refusals.append(_both_lists_refusal(entry, views.name_by_id[node_id]))
            continue
        if own_view is not None:
            if leaver := _leaver_from_view(entry, own_view, members):
                leavers.append(leaver)
                continue
            if own_view.me.slots:
                warnings.append(_other_cluster_warning(entry, views))
        # No member answered for this entry, so look the entry up in the other members' lines. If a server did
        # answer at the entry's address, it may be a replacement.
        ip = addresses.get(entry.name) if view_at_address is None else view_at_address.ip
        lines_by_id = _lines_by_id(entry, members, ip)
        failure = away.get(entry.name)
        if not lines_by_id and failure is not None and _may_be_mistyped(failure, members):
            warnings.append(_unknown_entry_warning(entry))
        for lost_id, lines in lines_by_id.items():
            # Several IDs may be listed at one address. Only the first is named after the entry.
            name_taken = any(leaver.name == entry.name for leaver in leavers)
            name = lost_id if name_taken else entry.name
            leavers.append(Leaver(name, id=lost_id, node=None, alive=False))
            given_up = lost_id in gone
            removal_refusals += _maybe_alive_refusals(entry, lost_id, lines, failure, given_up=given_up)
            if lost_id not in restored_by_id:  # otherwise, a node started from a backup can take its slots
                refusals += _lost_slots_refusals(entry.name, lost_id, lines, answering)
    answering_leavers = {leaver.name for leaver in leavers if leaver.node}
    non_members = [name for name in retiring if name not in answering_leavers]
    empty = [name for name in non_members if _was_reset(retiring[name], views)]
    # These servers could not be queried, although something is at their addresses.
    unusable = [name for name, problem in away.items() if problem.cause not in Cause.UNREACHABLE]
    occupied = [name for name in non_members + unusable if name not in empty]
    return Leaving(
        leavers=tuple(_flag_orphans(leavers, views, retiring)),
        refusals=tuple(refusals),
        removal_refusals=tuple(removal_refusals),
        warnings=tuple(warnings),
        empty=tuple(empty),
        occupied=tuple(occupied),
    )


def _was_reset(view: View, staying: Views) -> bool:
    """Whether a server is empty and alone now, but has had peers since it started.

    A new server that has replaced the member has never had peers.
    """
    had_peers = to_int(view.cluster.get("cluster_stats_messages_pong_received", "")) > 0
    if not had_peers or view.id in staying.name_by_id:
        return False
    on_its_own = Views({view.name: view})
    return on_its_own.fresh


def addressed_entries(topology: Topology) -> list[Node]:
    """Return a node for every `retire` entry that has an address."""
    return [entry.node._replace(name=entry.name) for entry in topology.retire if entry.node]


def shared_command_refusals(
    argv: Callable[[Node], Sequence[str]], retiring: Iterable[Node], staying: Sequence[Node]
) -> Iterator[Problem]:
    """Refuse a stop command if its command line is the same for a retiring node and a staying node."""
    # Iterate backward, so that the first node wins if several staying nodes have the same command line.
    name_by_command = {tuple(argv(node)): node.name for node in reversed(staying)}
    for node in retiring:
        command = tuple(argv(node))
        if other := name_by_command.get(command):
            message = f"the stop command for {node.name} would also stop {other}, which stays in the cluster."
            hint = "identify the server in the command with {name}, or with both {host} and {port}"
            yield refusal("usage", message, node.name, peer=other, hint=hint, exit=Exit.USAGE)
            return


def _member_views(views: Views, retiring: Views) -> Views:
    """Return the views whose CLUSTER NODES lines determine who is a member.

    Usually these are the views of the nodes under `nodes`. But it can happen that only retiring nodes know an
    owner of slots. Then the whole current cluster is retiring, and the new nodes have not met it yet. In that
    case, the views of those retiring nodes are returned.
    """
    retiring_that_know_an_owner = set()
    for name, view in retiring.items():
        if any(peer.slots for peer in view.peers):
            retiring_that_know_an_owner.add(name)
    staying_know_an_owner = any(peer.slots for peer in views.lines)
    if retiring_that_know_an_owner and not staying_know_an_owner:
        return retiring.only(retiring_that_know_an_owner)
    return views


def _flag_orphans(leavers: Sequence[Leaver], views: Views, retiring: Views) -> Iterator[Leaver]:
    """Yield the leavers, with `alive` turned off for replicas that can never get in sync.

    There are two cases:
    - The replica's primary has already left. Either a run was killed halfway, or the members had forgotten
      both nodes and then heard of the replica again.
    - After a failover, the replica has a primary with a newer version, and cannot read its full sync.
    """
    member_by_id = {view.id: view for view in views.values()}
    member_by_id |= {leaver.id: retiring[leaver.name] for leaver in leavers if leaver.alive}
    for leaver in leavers:
        if leaver.alive and leaver.replica:
            view = retiring[leaver.name]
            primary = member_by_id.get(view.me.primary_id or "")
            can_sync = primary is not None and (view.in_sync or can_replicate(primary, view))
            yield leaver._replace(alive=can_sync)
        else:
            yield leaver


def retiring_nodes(topology: Topology, views: Views) -> Iterator[Node]:
    """Yield a node for every `retire` entry that can be queried.

    An entry that is only an ID is queried at the address that members list for that ID.
    """
    for entry in topology.retire:
        if entry.node is not None:
            yield entry.node._replace(name=entry.name)
        elif line := _address_line(entry, views):
            auth = topology.nodes[0].auth if topology.nodes else None
            yield Node(entry.name, host=line.ip, port=line.port, auth=auth)


def _address_line(entry: RetireEntry, views: Views) -> Peer | None:
    """Return a line that has the address of an ID-only entry. Returns None if no member has a link to it."""
    if not entry.id:
        return None
    lines = views.lines_about(entry.id).values()
    if not any(line.connected for line in lines):
        return None
    return next((line for line in lines if line.ip and line.port), None)


def _leaver_from_view(entry: RetireEntry, view: View, members: Views) -> Leaver | None:
    """Return the retiring member that answered with `view`, or None if that server is not a member."""
    lines = members.lines_about(view.id)
    knows_a_member = any(peer.id in members.name_by_id for peer in view.peers)
    if not lines and not knows_a_member:
        return None
    # `known_to_all` ignores the nodes that list only themselves.
    nodes_with_peers = [name for name, member in members.items() if len(member.peers) > 1]
    owns_slots = bool(view.me.slots) or any(line.slots for line in lines.values())
    known_to_all = bool(lines) and all(name in lines for name in nodes_with_peers)
    # A node that owns slots has their keys, so it stays a member until it is drained, even if other members
    # have forgotten it. A node without slots is no longer alive once some members have forgotten it. It only
    # has to be forgotten by the rest, and then reset.
    alive = owns_slots or known_to_all
    if entry.node:
        node = entry.node._replace(name=entry.name)
    else:
        listed = _address_line(entry, members)
        port = listed.port if listed else view.me.port
        node = Node(entry.name, host=view.ip, port=port)
    return Leaver(name=entry.name, id=view.id, node=node, alive=alive, replica=view.me.is_replica)


def _lines_by_id(entry: RetireEntry, views: Views, ip: str | None) -> dict[str, dict[str, Peer]]:
    """Return the members' lines that match an entry's ID or address, keyed by node ID, then by member."""
    if entry.id is not None:
        lines = views.lines_about(entry.id)
        return {entry.id: lines} if lines else {}
    if entry.node is None:
        return {}
    endpoints = possible_addresses(entry.node, ip)
    by_id = {}
    for node_id, by_member in views.outside_lines.items():
        at_address = {name: line for name, line in by_member.items() if (line.ip, line.port) in endpoints}
        if at_address:
            by_id[node_id] = at_address
    return by_id


def _both_lists_refusal(entry: RetireEntry, name: str) -> Problem:
    message = f"{entry.name} under 'retire' is the same node as {name} under 'nodes'."
    hint = "remove it from one of the two lists"
    return refusal("retire-listed", message, name, hint=hint, exit=Exit.USAGE)


def _may_be_mistyped(failure: Problem, members: Views) -> bool:
    """Whether to warn that an entry may have a wrong address, given the `failure` to reach it.

    There is no warning if nothing listens at the address and the members list only each other.
    """
    stopped_and_forgotten = failure.cause is Cause.NOT_LISTENING and not members.outside_lines
    return failure.cause in Cause.MAYBE_DEAD and not stopped_and_forgotten


def _unknown_entry_warning(entry: RetireEntry) -> Problem:
    message = (
        f"{entry.name} under 'retire' does not answer, and no node knows it. Either it has already left, or "
        "its address is wrong."
    )
    return warning("retire-unknown", message, entry.name, hint="delete the entry, or correct its address")


def _other_cluster_warning(entry: RetireEntry, views: Views) -> Problem:
    """Warn about an entry that owns slots in another cluster.

    The nodes in `views` may have formed a second cluster. If they have no keys, the hint says how to undo it.
    """
    message = f"{entry.name} under 'retire' owns slots in a different cluster, so its data is not moved."
    hint = "delete the entry"
    if not any(view.key_count for view in views.values()):
        hint += (
            f". To move its data here instead, run '{DOWN} --reset --yes' to free these "
            f"nodes while they are empty, then '{REBALANCE}'"
        )
    return warning("retire-unknown", message, entry.name, hint=hint)


def _maybe_alive_refusals(
    entry: RetireEntry, node_id: str, lines: Mapping[str, Peer], failure: Problem | None, *, given_up: bool
) -> Iterator[Problem]:
    """Refuse to retire a member that does not answer, as long as other nodes have not flagged it as lost.

    `failure` is the reason why the member does not answer. `given_up` means that the operator has declared
    the member lost. That declaration takes the place of the flags, because a sole surviving primary never
    flags other nodes as failed.
    """
    unaware = [name for name, line in lines.items() if not line.flags & LOST_FLAGS]
    if not unaware:
        return
    if failure is not None and failure.cause not in Cause.MAYBE_DEAD:
        yield failure  # the server is running, so report why it cannot be queried
    elif not given_up:
        message = (
            f"{entry.name} is listed under 'retire' and does not answer, but {with_verb(unaware, 'does')} "
            f"not report it as failing. It may still be running (ID {node_id})."
        )
        hint = "rerun the same command once cluster-node-timeout has passed"
        step = f"make sure that {entry.name} is stopped, or that clusterboot can reach it"
        yield refusal(
            "retire-not-answering", message, unaware[0], peer=entry.name, hint=hint, server_steps=step
        )


def _lost_slots_refusals(name: str, node_id: str, lines: dict[str, Peer], views: Views) -> Iterator[Problem]:
    """Refuse to forget a lost node that still owns slots; `views` covers every node that answers."""
    # Ignore the slots that another node serves. A node that is importing a slot still lists the source as the
    # owner, even after the source's replica has taken over.
    slots = union(line.slots for line in lines.values()) - views.served_slots
    if not slots or not is_lost_to_all(lines.values()):
        return
    with_keys = [view for view in views.values() if view.key_count]
    # A member started from a backup shows the slots of its keys as importing (verifyClusterConfigWithData).
    importers = (view.name for view in with_keys if _imports_from(view, node_id))
    promoted = next((view.name for view in with_keys if was_promoted(view)), None)
    # If the lost node still has a replica, the remedy gives the slots to that replica, even if it lacks keys.
    heir = next((view.name for view in views.values() if view.me.primary_id == node_id), None)
    steps = f"if you can start {name} with its data, list it under 'nodes' instead, and {SKIP_REST}"
    # Unlike `heir`, this replica is fit to take over: `successor_of` skips replicas that lack the data.
    if replica := successor_of(node_id, views):
        keys_note = f"Its replica {replica.name} has their keys and will take over automatically"
        remedy: Remedy = {"hint": "rerun the same command in 30 seconds"}
    elif importer := next(importers, None):
        keys_note = f"{importer} has keys in these slots, but maybe not all of them"
        if heir:
            hint = f"assign these slots to the replica {heir}, giving up any keys that {importer} lacks:"
        else:
            hint = f"assign these slots to {importer}, giving up any keys that it lacks:"
        remedy = give_up_keys_remedy(node_id, views, hint)
    elif promoted and not heir:
        # The lost node's replica may have taken over without these slots. That happens if a SETSLOT NODE gave
        # them to the lost node but reached only their previous owner, so the replica never learned of them.
        keys_note = f"The former replica {promoted} may have their keys"
        hint = "assign the slots to the node that has their keys, giving up any that it lacks:"
        remedy = give_up_keys_remedy(node_id, views, hint)
    else:
        if promoted and heir:
            keys_note = f"Its replica {heir} lacks their keys"
        else:
            keys_note = "No surviving node has their keys"
        remedy = give_up_keys_remedy(node_id, views)
        steps += f"\n{FROM_BACKUP_STEP}"
    member = name if name == node_id else f"{name} (ID {node_id})"
    message = f"{member} is gone but still owns slots {slots.summary}. {keys_note}."
    if replica:  # the first case above, in which the operator only has to wait
        remedy["server_steps"] = None
        lasting = Lasting.TRANSIENT
    else:
        remedy["server_steps"] = steps
        lasting = Lasting.UNTIL_FIXED
    reporter = next(iter(lines))
    yield refusal("slots-lost", message, node=reporter, peer=name, lasting=lasting, **remedy)


def _imports_from(view: View, node_id: str) -> bool:
    return any(source_id == node_id for _slot, source_id in view.me.importing)
