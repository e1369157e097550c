"""Refusals for IDs that nodes list but the topology does not: former, lost and running nodes. Pure.

Every such ID is refused, because MEET would spread it to other nodes. Many are the old IDs of nodes that came
back empty with a new ID.

Other nodes list the old ID at its address until they connect and find a different ID there, which takes a few
tenths of a second. After that they list the old ID without an address (`:0 noaddr`; cluster_legacy.c,
clusterProcessPacket, 'PONG contains mismatching sender ID'). Only CLUSTER FORGET removes the old ID.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import NamedTuple

from clusterboot.base.addresses import Endpoint, is_loopback_address
from clusterboot.base.command_lines import REBALANCE, STATUS
from clusterboot.base.slots import Slots, union
from clusterboot.base.wording import count_of, inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes.lost_primaries import is_lost_to_all
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.steps import connected_groups
from clusterboot.core.safety.held_syncs import release_lines
from clusterboot.core.safety.ordinary_outages import retire_remedy
from clusterboot.core.safety.rescue import give_up_keys_remedy
from clusterboot.errors import SKIP_REST, Kind, Problem, Remedy, refusal

FROM_BACKUP_STEP = (
    f"if you have a backup of its data, start a node from that backup without nodes.conf, and {SKIP_REST}"
)


class UnknownId(str):
    """A placeholder for the ID of a node that does not answer, used if no other node lists its address."""

    __slots__ = ()


class NodeFromBackup(NamedTuple):
    """A node that was started from a lost node's backup, and the `slots` still listed under the lost node."""

    name: str
    slots: Slots


def nodes_from_backups(views: Views) -> dict[str, NodeFromBackup]:
    """Return the nodes that were started with a lost node's data, keyed by the lost node's ID.

    Such a node knows no other node, and claims the slots of its keys (verifyClusterConfigWithData). With a
    config epoch above the lost node's, it can also take the lost node's other slots. A lost node is skipped
    if it has a surviving replica, because the replica's data is newer than a backup.
    """
    alone = [view for view in views.values() if len(view.peers) == 1 and view.key_count and view.me.slots]
    if not alone:
        return {}
    ids_with_replicas = {view.me.primary_id for view in views.values() if view.shard_keys}
    served = union(view.me.slots for view in views.values() if view not in alone)
    restored: dict[str, NodeFromBackup] = {}
    for node_id, by_node in views.outside_lines.items():
        lines = by_node.values()
        if node_id in ids_with_replicas or any(line.connected for line in lines):
            continue
        lost_slots = union(line.slots for line in lines) - served
        lost_epoch = max(line.epoch for line in lines)
        for view in alone:
            owns_only_lost_slots = not (view.me.slots - lost_slots)
            # A lone node with epoch 0 is given a higher epoch before it joins.
            can_take_slots = view.me.epoch == 0 or view.me.epoch > lost_epoch
            if can_take_slots and owns_only_lost_slots:
                restored.setdefault(node_id, NodeFromBackup(view.name, lost_slots))
    return restored


def start_empty_hint(names: Sequence[str]) -> str:
    """Return the step that moves nodes' data to another directory and restarts them empty."""
    return (
        f"run SAVE on {join_words(names)}, stop {it_or_them(names)}, move dump.rdb, "
        f"appendonly* and nodes.conf to another directory, and start {it_or_them(names)} again"
    )


def replacement_refusals(
    addresses: Mapping[str, Endpoint], views: Views, restarted: Collection[str] = ()
) -> Iterator[Problem]:
    """Yield a problem for each node that must not be replaced with an empty server.

    `addresses` has the nodes whose server is not running. If such a node was a primary, its replicas would
    mistake the empty server for their primary, and lose their data in a full sync. The nodes in `restarted`
    would come back with the same ID but without their data.
    """
    ids_with_replicas = {view.me.primary_id for view in views.values()}

    def is_in_use(line: Peer, name: str) -> bool:
        """Whether replacing the member in `line` would affect replicas, or leave slots under an old ID."""
        if line.id in ids_with_replicas:
            return True
        gets_new_id = name not in restarted
        return bool(line.slots) and gets_new_id

    for name, (ip, port) in addresses.items():
        for reporter, view in views.items():
            lines = (line for line in view.peers if (line.ip, line.port) == (ip, port))
            if any(is_in_use(line, name) for line in lines):
                yield _replacement_refusal(name, reporter, is_restarted=name in restarted)
                break


def _replacement_refusal(name: str, reporter: str, *, is_restarted: bool) -> Problem:
    if is_restarted:
        hint = "wait until a replica has taken over (this may take 30 s), then rerun the same command"
    else:
        hint = f"run '{STATUS}' to see how to start or replace it without losing keys"
    message = (
        f"{name} is not running, but {reporter} lists it as a primary. An empty server in its place would "
        "wipe its replicas' data."
    )
    return refusal("spawn-member", message, node=name, peer=reporter, hint=hint)


def address_successors(lines: Mapping[str, Mapping[str, Peer]], views: Views) -> dict[str, str]:
    """Return, for each old ID, the node that now has its address under a different ID.

    `lines` has the lines about IDs outside the topology, by ID and by reporting node. A loopback address
    refers to the reporting node's host, so it is matched only if the reporting node runs on this machine.
    """
    name_at: dict[tuple[str, int], str] = {}
    for name, view in views.items():
        if view.me.port:
            ip = view.me.ip or view.ip
            name_at[ip, view.me.port] = name
    successors: dict[str, str] = {}
    for node_id, by_node in lines.items():
        for reporter, line in by_node.items():
            successor = name_at.get((line.ip, line.port))
            if successor is None or successor == reporter:
                continue
            on_other_machine = is_loopback_address(line.ip) and not is_loopback_address(views[reporter].ip)
            if not on_other_machine:
                successors[node_id] = successor
    return successors


@dataclass(frozen=True)
class _Unlisted:
    """A node outside the topology. `lines` has each reporting node's CLUSTER NODES line about it.

    `successor` is the node that now has its address, under a different ID.
    """

    id: str
    lines: Mapping[str, Peer]
    successor: str | None

    @cached_property
    def peer(self) -> Peer:
        """The most informative line about it."""
        # True ranks above False, so a healthy line wins, and after that a line with an address.
        return max(self.lines.values(), key=lambda line: (line.healthy, bool(line.ip)))

    @property
    def label(self) -> str:
        """Its address, if known, and its ID."""
        address = self.peer.address if self.peer.ip else "a node"
        return f"{address} (ID {self.id})"

    @property
    def connected(self) -> bool:
        """Whether any node has a link to it."""
        return any(line.connected for line in self.lines.values())

    @property
    def dead(self) -> bool:
        """Whether the node no longer exists.

        That is so in two cases:
        - Each line about it either lacks an address, or shows it as failed and without slots.
        - Another node has its address, and no node has a link to it.
        """
        lines = self.lines.values()
        if all(_is_written_off(line) for line in lines):
            return True
        return self.successor is not None and not self.connected


def _is_written_off(line: Peer) -> bool:
    failed_without_slots = "fail" in line.flags and not line.slots
    return "noaddr" in line.flags or failed_without_slots


def unlisted_refusals(views: Views, away: Iterable[str], *, has_retire: bool) -> Iterator[Problem]:
    """Yield a problem for every ID outside the topology; `away` has the IDs of nodes that did not answer.

    `has_retire` means that the topology already lists members under `retire`.
    """
    away_ids = set(away)
    nodes = _find_unlisted(views, away_ids)
    restored = nodes_from_backups(views)
    fresh = [name for name, view in views.items() if _is_fresh(view)]
    # If there is one fresh node and one unlisted node, they may be the same server: it came back without its
    # data, and therefore with a new ID.
    newcomer = fresh[0] if len(fresh) == 1 and len(nodes) == 1 else None
    # The newcomer is suspected of being the unlisted node only if no link to that node remains.
    suspect = None if any(node.connected for node in nodes) else newcomer
    flagged_lost = {node.id for node in nodes if is_lost_to_all(node.lines.values())}
    gone = set()  # the IDs of the nodes that are replaced, dead or flagged as lost
    for node in nodes:
        # If there is a suspect, it has most likely replaced the only unlisted node.
        is_replaced = suspect or node.id in restored
        if is_replaced or node.dead or node.id in flagged_lost:
            gone.add(node.id)
    # A dead primary's disk may have the last copy of its keys. Its lost replicas get no advice of their own,
    # because they are given up only together with that primary.
    with_unserved_slots = (node for node in nodes if node.peer.slots - views.served_slots)
    last_copies = {node.id for node in with_unserved_slots if node.dead and node.id not in restored}
    lost_replicas = {node.id for node in nodes if node.id in gone and node.peer.primary_id in last_copies}
    # Servers list nodes in arbitrary order. The last copies come first, because False sorts before True.
    nodes.sort(key=lambda node: (node.id not in last_copies, node.peer.ip, node.peer.port, node.id))
    # A topology has only one `retire` list, so all lost members share one hint. Running members are left out.
    dispensable = gone - last_copies - lost_replicas
    to_retire = [node.id for node in nodes if node.id in dispensable]
    command = STATUS if release_lines(views) else REBALANCE  # `up` would wait for a held sync
    retire_gone = retire_remedy(to_retire, append=has_retire, command=command)
    # An unlisted node may really be a node of the topology that has moved, or whose name does not resolve.
    # Such a node is away, and no node lists its address. Skip the unlisted nodes that it could explain.
    unidentified = [node_id for node_id in away_ids if isinstance(node_id, UnknownId)]
    all_may_have_moved = len(nodes) <= len(unidentified)
    alive_by_reporters: dict[tuple[str, ...], list[Peer]] = defaultdict(list)
    for node in nodes:
        may_have_moved = bool(unidentified) and node.id in gone
        if all_may_have_moved or may_have_moved or node.id in lost_replicas:
            continue
        if node.id in restored:
            from_backup = views[restored[node.id].name]
            yield _has_backup_refusal(node, from_backup, retire_gone)
        elif node.dead:
            yield _dead_node_refusal(node, views, suspect, retire_gone)
        elif node.successor:
            yield _same_address_refusal(node, node.successor)
        elif suspect or node.id in flagged_lost:
            yield _lost_node_refusal(node, suspect, retire_gone)
        else:
            reporters = tuple(node.lines)
            alive_by_reporters[reporters].append(node.peer)
    # Only the running members remain. Their remedy retires every unlisted node, whether running or gone.
    retire_all = None
    if not _may_be_several_clusters(views):
        leavers = [node.id if node.id in gone else node.peer.address for node in nodes]
        retire_all = retire_remedy(leavers, append=has_retire)
    for reporters, members in alive_by_reporters.items():
        # The reporters probably belong to another cluster if all other nodes are fresh and outnumber them,
        # and the reporters know at least as many unlisted members as there are reporters.
        rest_is_fresh = len(reporters) + len(fresh) == len(views)
        is_small_part = len(reporters) < len(fresh) and len(reporters) <= len(members)
        if rest_is_fresh and is_small_part:
            yield _other_cluster_refusal(reporters, members)
        else:
            yield _live_nodes_refusal(reporters, members, newcomer, retire_all)


def _find_unlisted(views: Views, away_ids: Collection[str]) -> list[_Unlisted]:
    lines = {node_id: by_node for node_id, by_node in views.outside_lines.items() if node_id not in away_ids}
    successors = address_successors(lines, views)
    return [
        _Unlisted(id=node_id, lines=by_node, successor=successors.get(node_id))
        for node_id, by_node in lines.items()
    ]


def _is_fresh(view: View) -> bool:
    knows_only_itself = len(view.peers) == 1
    return knows_only_itself and not view.me.slots and not view.key_count


def _may_be_several_clusters(views: Views) -> bool:
    """Whether there is more than one group in which nodes already know other nodes."""
    groups = connected_groups(views, connected=False)  # whether or not their links are up
    with_peers = [names for names in groups if len(views[names[0]].peers) > 1]
    return len(with_peers) > 1


# This refusal hides problems with roles and shares of slots. The planned roles and slots are meaningless
# while members are missing from the topology.
_unlisted_refusal = partial(
    refusal, kind=Kind.UNLISTED_MEMBER, hides=frozenset({"stranger", "roles-disagree", "shares-differ"})
)


def _lost_contact_text(lost: _Unlisted) -> str:
    reporters = list(lost.lines)
    return f"{with_verb(reporters, 'has')} lost contact with {lost.label}, which is not in the topology"


def _relist_step(lost: _Unlisted) -> str:
    """Return the step for a lost member whose disk may have keys: list it again, so `status` can advise."""
    return (
        f"if {lost.peer.address} still has its data, add it to 'nodes' before you start it, and {SKIP_REST}"
    )


def _has_backup_refusal(lost: _Unlisted, restored: View, retire: Remedy) -> Problem:
    """Return the problem that a member is lost and that `restored` has keys in its slots.

    If the lost node restarts after `restored` has taken its slots, the lost node becomes a replica of
    `restored` and deletes its own keys (clusterUpdateSlotsConfigWith). So the advice is to list the lost node
    again before starting it. That step is left out if another node has the lost node's address, because the
    restart cannot happen then.
    """
    reporters = tuple(lost.lines)
    evidence = f"{restored.name} has {count_of(restored.key_count, 'key')} in its slots"
    message = f"{_lost_contact_text(lost)}. {evidence}, as if restored from a backup."
    problem = refusal("data-lost", message, node=reporters[0], peer=restored.name, **retire)
    if lost.peer.ip and not lost.successor:
        problem = problem._replace(server_steps=_relist_step(lost))
    return problem.with_remarks(f"{restored.name} then takes its place and keeps all its keys")


def _dead_node_refusal(dead: _Unlisted, views: Views, suspect: str | None, retire: Remedy) -> Problem:
    """Return the problem that members still list a node that no longer exists.

    `retire` is the remedy that retires the dead node. `suspect` is the node that may once have had the dead
    node's ID. If the dead node's slots are unserved, the advice mentions that a backup may have their keys.
    """
    reporters = tuple(dead.lines)
    successor = dead.successor
    address = dead.peer.address if dead.peer.ip else None
    # If the dead node was the target of an unfinished move, it may have had some of the slot's keys, so the
    # advice mentions a backup then too. The open slot needs no step: FORGET clears it (clusterDelNode).
    target_ids = set()
    for view in views.values():
        for _slot, target_id in view.me.migrating:
            target_ids.add(target_id)
    half_moved = dead.id in target_ids
    lost_slots = dead.peer.slots - views.served_slots
    # The message is: lead, then "a and b still list a node that is gone: address (ID …)", then detail.
    lead = ""
    detail = ""
    if successor and successor == suspect:
        lead = f"{suspect} came back empty with a new ID, and "
    elif successor:
        detail = f". {successor} now has that address, with a different ID"
    elif suspect:
        lead = f"{suspect} is empty and knows no other node, and "
        detail = ". That may be its former ID"
    message = (
        f"{lead}{join_few(reporters)} still {inflect('lists', reporters)} a node that is gone: "
        f"{address or 'address unknown'} (ID {dead.id}){detail}."
    )
    step = FROM_BACKUP_STEP if half_moved or lost_slots else None
    remedy = give_up_keys_remedy(dead.id, views) if lost_slots else retire
    # A code hides that problem on all nodes, and a (code, node) pair hides it on one node.
    hides: set[str | tuple[str, str]] = {"stranger"}
    for view in views.values():
        # A replica of a node outside the topology cannot be in sync, so do not report that separately.
        if view.me.is_replica and view.me.primary_id not in views.name_by_id:
            hides.add(("replica-out-of-sync", view.name))
    if suspect:  # the run that retires the dead node also joins the suspect
        hides |= {"not-met", "slots-missing"}
    peer = successor or suspect or address
    problem = refusal("ghost", message, node=reporters[0], peer=peer, hides=frozenset(hides), **remedy)
    return problem._replace(server_steps=step)


def _same_address_refusal(node: _Unlisted, successor: str) -> Problem:
    """Return the problem that nodes list an ID as alive, although a node with another ID has its address.

    Either the other nodes' links are outdated, or a different node has that address in their network.
    """
    reporters = tuple(node.lines)
    message = (
        f"{with_verb(reporters, 'lists')} {node.label}, but {successor} has that address with a different "
        f"ID. Either {successor} has just lost its data, or another cluster uses this address in its own "
        "network and the clusters would be merged."
    )
    hint = "retry in a few seconds. If the problem persists, give each cluster its own addresses"
    return _unlisted_refusal("stranger", message, node=reporters[0], peer=successor, hint=hint)


def _lost_node_refusal(lost: _Unlisted, suspect: str | None, retire: Remedy) -> Problem:
    """Return the problem that an unlisted member is lost; `suspect` may be the same node with a new ID."""
    reporters = tuple(lost.lines)
    detail = f". That may have been {suspect}, which is empty and knows no other node" if suspect else ""
    message = f"{_lost_contact_text(lost)}{detail}."
    remedy: Remedy = {**retire, "server_steps": _relist_step(lost)}
    if suspect:
        return refusal("data-lost", message, node=reporters[0], peer=suspect, **remedy)
    return _unlisted_refusal("stranger", message, node=reporters[0], peer=lost.peer.address, **remedy)


def _other_cluster_refusal(names: Sequence[str], members: Sequence[Peer]) -> Problem:
    """Return the problem that the topology lists mostly fresh nodes, plus a small part of a running cluster.

    The advice retires no member, because that cluster is probably somebody else's.
    """
    listed = join_few([peer.address for peer in members])
    message = (
        f"{with_verb(names, 'is')} already in a cluster with {listed}, which {inflect('is', members)} not in "
        "the topology."
    )
    hint = (
        f"for a new cluster, remove {join_words(names)} from 'nodes'. To grow the existing cluster instead, "
        "add all its members to 'nodes'"
    )
    peer = members[0].address if len(members) == 1 else None
    return _unlisted_refusal("stranger", message, node=names[0], peer=peer, hint=hint)


def _live_nodes_refusal(
    names: Sequence[str], members: Sequence[Peer], newcomer: str | None, retire: Remedy | None
) -> Problem:
    """Return the problem that running members are not in the topology.

    `retire` is the remedy that retires them, or None if there may be several clusters.
    """
    listed = join_few([f"{peer.address} (ID {peer.id})" for peer in members])
    wait_advice = ""  # a prefix of `add_advice`, which completes its last sentence
    if newcomer:  # the other nodes need a few seconds to notice that the old node is gone
        wait_advice = (
            f"if {newcomer} has just lost its data, rerun the same command in 30 seconds. Otherwise, "
        )
    remedy: Remedy
    if retire is None:
        detail = "Either the topology lists only part of the cluster, or two clusters would be merged"
        add_advice = (
            "add this cluster's missing nodes to 'nodes', and give any other cluster its own topology"
        )
        remedy = {"hint": f"{wait_advice}{add_advice}"}
    else:
        if len(members) == 1:
            detail = "It belongs to the same cluster"
            add_advice = f"if the unlisted node should stay, add it to 'nodes' and {SKIP_REST}"
        else:
            detail = "They belong to the same cluster"
            add_advice = f"if the unlisted nodes should stay, add them to 'nodes' and {SKIP_REST}"
        remedy = {**retire, "server_steps": f"{wait_advice}{add_advice}"}
    message = (
        f"{with_verb(names, 'knows')} {listed}, which {inflect('is', members)} not in the topology. {detail}."
    )
    peer = members[0].address if len(members) == 1 else None
    return _unlisted_refusal("stranger", message, node=names[0], peer=peer, **remedy)
