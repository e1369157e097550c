"""Decides whether a MEET may join groups of nodes that own slots but do not know each other. Pure.

If two nodes own the same slot, a MEET leaves the slot with the node that has the higher config epoch. The
other node deletes its keys in that slot (cluster_legacy.c, clusterUpdateSlotsConfigWith). So groups are
joined only if they share no slot. Examples are the parts of a half-built cluster, and nodes that were
restored from one cluster's backups.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from clusterboot.base.command_lines import DOWN, REBALANCE, call_line, restore_line
from clusterboot.base.slots import NO_SLOTS, SLOT_COUNT, Slots, union
from clusterboot.base.wording import count_of, inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes.versions import rdb_format_of, rdb_readable
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.placement import Placement
from clusterboot.core.plan.steps import DropSlots, connected_groups
from clusterboot.core.safety.held_syncs import OLD_KEYS_CAUTION
from clusterboot.core.safety.unlisted_nodes import nodes_from_backups
from clusterboot.errors import SKIP_REST, Kind, Problem, Remedy, refusal
from clusterboot.topology import Topology

_OWN_TOPOLOGY_HINT = "give each cluster its own topology"


class _Group(NamedTuple):
    """Nodes that know each other and own `slots`; `keys` includes the replicas' keys."""

    names: Sequence[str]
    owners: Sequence[str]
    slots: Slots
    keys: int

    @property
    def serves_all_slots(self) -> bool:
        return len(self.slots) == SLOT_COUNT

    @property
    def rank(self) -> tuple[int, int]:
        """The key for sorting by size. It compares whether groups serve all slots, then their node counts."""
        tier = 1 if self.serves_all_slots else 0
        return tier, len(self.names)


def _owning_groups(views: Views) -> list[_Group]:
    groups = []
    for names in connected_groups(views, connected=False):  # whether or not their links are up
        if owners := [name for name in names if views[name].me.slots]:
            slots = union(views[name].me.slots for name in owners)
            keys = sum(views[name].key_count for name in names)
            groups.append(_Group(names=names, owners=owners, slots=slots, keys=keys))
    return groups


def join_refusals(
    topology: Topology, views: Views, fresh: Placement, *, rebalance: bool
) -> Iterator[Problem]:
    """Refuse to join separate groups of nodes that own slots.

    The groups of a half-built cluster may be joined. With `rebalance`, any groups may be joined as long as
    they share no slot. `fresh` is the layout that the topology produces on fresh nodes.
    """
    groups = _owning_groups(views)
    if len(groups) < 2:
        return
    if rebalance and not any(_overlapping_pairs(groups)):
        return
    with_keys = [group for group in groups if group.keys]
    main = with_keys[0] if with_keys else _dominant_group(groups)
    if main is None:
        yield from _leftover_refusals(topology, views, fresh, groups)
        return
    half_joined = _half_joined_groups(groups, views)
    empty = [group for group in groups if not group.keys and group is not main and group not in half_joined]
    if empty:
        yield _empty_groups_refusal(main, empty, views)
    if pairs := list(_overlapping_pairs(with_keys)):
        merge = _merge_remedy(topology, with_keys, views)
        yield _shared_slots_refusal(pairs, views, merge)
        return
    # Skip a node that was restored from the backup of a lost node. `unlisted_nodes` reports both nodes until
    # the lost node is listed under `retire`.
    restored = nodes_from_backups(views)
    from_backup = {node.name for lost_id, node in restored.items() if lost_id not in topology.gone}
    parts = [part for part in with_keys if part.names[0] not in from_backup]
    if len(parts) > 1:
        yield _outside_owner_refusal(parts, views) or _disjoint_parts_refusal(parts, views)


def _half_joined_groups(groups: Sequence[_Group], views: Views) -> list[_Group]:
    """Return the groups that a group with keys already lists, as after a MEET that worked in one direction.

    A reset would leave their IDs behind as ghosts. Returns none if any slot is disputed, because a node that
    was reset and reused is also still listed, and completing the MEET could then cost keys.
    """
    if _outdated_lines(views) or any(_overlapping_pairs(groups)):
        return []
    with_keys = {name for group in groups if group.keys for name in group.names}
    listed_ids = {line.id for line in views.only(with_keys).lines}
    return [group for group in groups if any(views[name].id in listed_ids for name in group.names)]


def _outdated_lines(views: Views) -> list[tuple[Peer, Slots]]:
    """Return each line that gives a node slots which that node does not serve, together with these slots."""
    served_by_id = {view.id: view.me.slots for view in views.values()}
    outdated = []
    for line in views.lines:
        if former_slots := line.slots - served_by_id.get(line.id, NO_SLOTS):
            outdated.append((line, former_slots))
    return outdated


def _dominant_group(groups: Sequence[_Group]) -> _Group | None:
    """Return the group to treat as the cluster when no group has keys.

    That is the largest group that serves all slots. Returns None if there is no such group, or a tie.
    """
    largest, second, *_ = sorted(groups, key=lambda group: group.rank, reverse=True)
    if largest.serves_all_slots and largest.rank > second.rank:
        return largest
    return None


def _shared_slots_refusal(pairs: list[tuple[_Group, _Group]], views: Views, merge: Remedy | None) -> Problem:
    """Return the refusal for `pairs` of groups that have keys and own the same slots."""
    # First report the overlaps that are not mere copies. `up --rebalance` can join a node that has a copy of
    # another node's keys, but only if no other groups overlap.
    distinct = []
    for first, second in pairs:
        is_copy = views[first.names[0]].copy_of or views[second.names[0]].copy_of
        if not is_copy:
            distinct.append((first, second))
    if distinct:
        return _rival_keys_refusal(distinct, views, merge)
    return _copied_keys_refusal(views)


def with_merge_caution(problem: Problem, views: Views) -> Problem:
    """Add a caution to a problem if it advises `up --rebalance`, and that would merge a joining node's keys.

    The problem itself may be about something else entirely, such as an old ID to retire.
    """
    # A primary has yet to join if it lists only itself, or owns no slots.
    joining = (view for view in views.primaries if len(view.peers) == 1 or not view.me.slots)
    would_merge = REBALANCE in problem.commands and any(view.key_count for view in joining)
    if not would_merge:
        return problem
    if problem.kind is Kind.OVERLAPPING_KEYS:  # such a problem already has the caution
        return problem
    if problem.unmentioned_commands:  # a remark would come between the hint and its commands
        return problem._replace(message=f"{problem.message} {OLD_KEYS_CAUTION} when the nodes rejoin.")
    return problem._replace(remarks=(OLD_KEYS_CAUTION.lower(), *problem.remarks))


def plan_slot_drops(views: Views) -> tuple[Views, tuple[DropSlots, ...]]:
    """Plan a `DropSlots` step for every node that has a copy of another node's keys (`copy_of`).

    Returns the views as they will be afterward, and the steps. Such a node joins with keys but no slots. Any
    keys that the slots' owner lacks are then moved to the owner.
    """
    freed: dict[str, View] = {}
    steps: list[DropSlots] = []
    for name, view in views.items():
        if view.copy_of:
            slotless_line = view.me._replace(slots=NO_SLOTS)
            freed[name] = replace(view, peers=(slotless_line,))
            steps.append(DropSlots(node=name, peer=view.copy_of, slots=view.me.slots))
    return views.with_views(freed), tuple(steps)


def _overlapping_pairs(groups: Sequence[_Group]) -> Iterator[tuple[_Group, _Group]]:
    """Yield (earlier, later) for each group that shares a slot with an earlier group.

    If a group overlaps several earlier groups, it is paired only with the first of them. Yielding every pair
    would be too slow: 100 nodes started from one dump make 4,950 pairs, each with thousands of ranges.
    """
    owned = union(group.slots for group in groups)
    claim_count = sum(len(group.slots) for group in groups)
    if claim_count == len(owned):  # no slot is claimed twice
        return
    for index, later in enumerate(groups):
        for earlier in groups[:index]:
            if earlier.slots & later.slots:
                yield earlier, later
                break


def outranked_owner_refusals(views: Views) -> Iterator[Problem]:
    """Refuse to join parts of a cluster if a node would lose slots to a former owner with a higher epoch.

    A lone node with epoch 0 is safe, because it is given a higher epoch before it joins (`plan.steps`).
    """
    groups = _owning_groups(views)
    if len(groups) < 2 or any(_overlapping_pairs(groups)):
        return
    outdated = _outdated_lines(views)
    for name, view in views.items():
        for former_owner, former_slots in outdated:
            contested = former_slots & view.me.slots
            has_epoch = view.me.epoch > 0
            outranked = has_epoch and former_owner.epoch >= view.me.epoch
            # If the node does not list the former owner, it would first hear of that owner when it joins.
            if contested and outranked and view.line_for(former_owner.id) is None:
                reporters = list(views.lines_about(former_owner.id))
                yield refusal(
                    "slots-held",
                    f"{with_verb(reporters, 'lists')} node {former_owner.id} as the owner of "
                    f"{contested.phrase}, which {name} owns. {name} would lose these slots and their keys.",
                    node=reporters[0],
                    peer=name,
                    hint="make the cluster forget that node:",
                    commands=(call_line(reporters, f"CLUSTER FORGET {former_owner.id}"), REBALANCE),
                )


def _leftover_refusals(
    topology: Topology, views: Views, fresh: Placement, groups: list[_Group]
) -> Iterator[Problem]:
    """Refuse groups without keys whose slots overlap, or differ from the layout for fresh nodes."""
    reset = f"If this is left over from an earlier attempt, '{DOWN} --reset --yes' empties the nodes"
    hint = f"{_OWN_TOPOLOGY_HINT}. {reset}"
    if topology.slots == "auto":
        yield from _unplanned_slots_refusals(views, fresh, groups, hint)
    for first, second in _overlapping_pairs(groups):
        owner, peer, shared = _rival_owners(first, second, views)
        message = (
            f"{owner} and {peer} do not know each other, and both own {shared.phrase}. Two clusters would "
            "be merged."
        )
        yield refusal("slots-overlap", message, node=owner, peer=peer, hint=hint)


def _unplanned_slots_refusals(
    views: Views, fresh: Placement, groups: list[_Group], hint: str
) -> Iterator[Problem]:
    """Refuse each node that owns slots that it would not get in the layout for fresh nodes."""
    for group in groups:
        for name in group.owners:
            # A retiring node gets no slots.
            planned = fresh.places[name].slots if name in fresh.places else NO_SLOTS
            if extra := views[name].me.slots - planned:
                others = [other.owners[0] for other in groups if other is not group]
                message = (
                    f"{name} does not know {join_few(others)} and already owns {extra.phrase}, which this "
                    "topology does not assign to it. Two clusters would be merged."
                )
                yield refusal("two-clusters", message, name, hint=hint)


def _reused_server_step(servers: Sequence[View]) -> str | None:
    """Return the step for servers that may merely have been started with old files.

    Such a server knows no other node, and claims the slots of its keys. The step keeps the keys in a file.
    Returns None if any of the servers looks like a cluster: it knows other nodes, or it owns all slots.
    """
    for view in servers:
        knows_others = len(view.peers) > 1
        if knows_others or len(view.me.slots) == SLOT_COUNT:
            return None
    names = [view.name for view in servers]
    keys = count_of(sum(view.key_count for view in servers), "key")
    return (
        f"if the data on {join_words(names)} ({keys}) is an unwanted leftover, run 'SHUTDOWN SAVE' there, "
        f"move dump.rdb, appendonly* and nodes.conf away, start {it_or_them(names)}, and {SKIP_REST}"
    )


def _empty_groups_refusal(main: _Group, empty: Sequence[_Group], views: Views) -> Problem:
    names = [name for group in empty for name in group.names]
    holders = [name for name in main.names if views[name].key_count]
    owner = holders[0] if holders else main.owners[0]
    hint = f"remove {it_or_them(names)} from 'nodes'"
    # Suggest a reset only if these nodes know no node outside the topology. Otherwise they may belong to a
    # live cluster.
    known_ids = (peer.id for name in names for peer in views[name].peers)
    know_only_listed_nodes = all(node_id in views.name_by_id for node_id in known_ids)
    if know_only_listed_nodes:
        reset = f"run CLUSTER RESET HARD on {join_words(names)}, which {inflect('has', names)} no keys"
        hint = f"{reset}, then rerun the same command; or {hint}"
    slots = union(group.slots for group in empty)
    distinction = "has keys" if main.keys else "serves all slots"
    message = (
        f"{with_verb(names, 'owns')} {slots.phrase} but {inflect('has', names)} no keys, and "
        f"{inflect('does', names)} not know the cluster of {owner}, which {distinction}."
    )
    if not main.keys:
        return refusal("two-clusters", message, owner, hint=hint)
    # If the keys may just be leftovers on a reused server, first suggest emptying that server. That is more
    # likely right than resetting a whole cluster.
    step = None
    if any(group.serves_all_slots for group in empty):
        step = _reused_server_step([views[name] for name in main.names])
    return refusal("two-clusters-with-keys", message, owner, hint=hint, server_steps=step)


def _copied_keys_refusal(views: Views) -> Problem:
    """Return the problem of lone nodes that have a copy of another node's keys. At least one must exist."""
    copies = {name: view.copy_of for name, view in views.items() if view.copy_of}
    keys = {name: count_of(view.key_count, "key") for name, view in views.items()}
    pairs = [f"{name} ({keys[name]}) has keys from {owner} ({keys[owner]})" for name, owner in copies.items()]
    first_copy = next(iter(copies))
    originals = list(dict.fromkeys(copies.values()))  # without duplicates
    return refusal(
        "slots-overlap",
        f"some keys exist on two separate nodes, as happens when nodes.conf is lost: {join_few(pairs)}.",
        node=first_copy,
        peer=copies[first_copy],
        kind=Kind.OVERLAPPING_KEYS,
        hint=f"join the nodes. {join_words(originals)} {inflect('keeps its', originals)} keys and "
        f"{inflect('receives', originals)} those that only the other nodes have. If two values differ, the "
        f"other node's value is saved to a file. {OLD_KEYS_CAUTION}:",
        commands=(REBALANCE,),
    )


def _rival_owners(first: _Group, second: _Group, views: Views) -> tuple[str, str, Slots]:
    """Return an owner of shared slots from each of the two groups, and all the slots that they share."""
    shared = first.slots & second.slots
    owner = next(name for name in first.owners if views[name].me.slots & shared)
    peer = next(name for name in second.owners if views[name].me.slots & shared)
    return owner, peer, shared


def _rival_keys_refusal(pairs: list[tuple[_Group, _Group]], views: Views, merge: Remedy | None) -> Problem:
    """Return the refusal that describes the first of the `pairs`; its smaller group decides the remedy."""
    smaller_groups = []
    for earlier, later in pairs:
        smaller_groups.append(earlier if len(earlier.names) < len(later.names) else later)
    representatives = [views[group.names[0]] for group in smaller_groups]
    first_is_cluster = len(representatives[0].peers) > 1
    if first_is_cluster:
        remedy = merge or _remove_remedy(smaller_groups[0].names)
    else:
        # Cover the lone servers of all pairs. They are keyed by name, because a node can be in several pairs.
        lone = {view.name: view for view in representatives if len(view.peers) == 1}
        remedy = _lone_servers_remedy(list(lone.values()))
    earlier, later = pairs[0]
    owner, peer, shared = _rival_owners(earlier, later, views)
    return _overlap_refusal(owner, peer, shared, remedy)


def _lone_servers_remedy(servers: Sequence[View]) -> Remedy:
    """Return the advice for servers that know no other node, and have keys in another group's slots."""
    # Only the operator knows which cluster these keys belong to.
    step = _reused_server_step(servers)
    if step is None:
        nodes = join_words([view.name for view in servers])
        keys = count_of(sum(view.key_count for view in servers), "key")
        step = (
            f"if the data on {nodes} ({keys}) belongs to another cluster, remove {nodes} from 'nodes' and "
            f"{SKIP_REST}"
        )
    hint = (
        "if the data belongs in this cluster, merge it. The cluster's values win, and the others are saved "
        f"to a file. {OLD_KEYS_CAUTION}:"
    )
    drop_lines = [call_line([view.name], _delslots_command(view)) for view in servers]
    return {"server_steps": step, "hint": hint, "commands": (*drop_lines, REBALANCE)}


def _delslots_command(view: View) -> str:
    if view.kind == "redis" and view.version.major < 7:
        slots = " ".join(map(str, view.me.slots))
        return f"CLUSTER DELSLOTS {slots}"
    ranges = " ".join(f"{low:d} {high:d}" for low, high in view.me.slots.ranges)
    return f"CLUSTER DELSLOTSRANGE {ranges}"


def _overlap_refusal(owner: str, peer: str, shared: Slots, remedy: Remedy) -> Problem:
    message = (
        f"{owner} and {peer} do not know each other, but both own {shared.phrase} and have keys. One of "
        "them would lose its keys."
    )
    return refusal("slots-overlap", message, node=owner, peer=peer, kind=Kind.OVERLAPPING_KEYS, **remedy)


def _remove_remedy(names: Sequence[str]) -> Remedy:
    return {"hint": f"remove {join_words(names)} from 'nodes', because each cluster needs its own topology"}


def _merge_remedy(topology: Topology, clusters: Sequence[_Group], views: Views) -> Remedy | None:
    """Return advice to `restore` all other clusters into the largest cluster that can read their keys.

    Returns None unless every cluster serves all slots, because `restore` requires that. The restore is not
    among the `commands`, which scripts may run, because only the operator knows whether a merge is intended.
    """
    for group in clusters:
        listed_slots = union(peer.slots for peer in views[group.owners[0]].peers)
        if len(listed_slots) < SLOT_COUNT:
            return None
    by_size = sorted(clusters, key=lambda group: group.rank, reverse=True)
    target = next((group for group in by_size if _can_read_all(group, clusters, views)), None)
    if target is None:
        return None
    sources = [group for group in clusters if group is not target]
    nodes = {node.name: node for node in topology.nodes}
    members = [name for group in sources for name in group.names]
    removal = _remove_remedy(members)
    hint = f"{removal['hint']}. To merge the clusters, do that first, then "
    # A source given as a plain address has neither a login nor TLS. If either is needed, each source needs a
    # topology file.
    needs_login = any(nodes[name].auth or views[name].config.get("requirepass") for name in members)
    if topology.tls or needs_login:
        by_file = {f"source-{index}.yaml": group for index, group in enumerate(sources, 1)}
        arguments = list(by_file)
        files = [f"{join_words(group.names)} in a new file {file}" for file, group in by_file.items()]
        hint += f"list {'; '.join(files)}, with the 'auth' and 'tls' that they need, and "
    else:
        arguments = [nodes[group.owners[0]].address for group in sources]
    hint += f"copy the keys into the cluster of {target.owners[0]} (its existing keys are not overwritten):"
    return {"hint": hint, "extra_lines": tuple(map(restore_line, arguments))}


def _can_read_all(target: _Group, clusters: Sequence[_Group], views: Views) -> bool:
    """Return whether every node in `target` can read the keys of all other clusters."""
    sources = (group for group in clusters if group is not target)
    sent_formats = {rdb_format_of(views[name]) for group in sources for name in group.owners}
    for name in target.names:
        reader_format = rdb_format_of(views[name])
        if not all(rdb_readable(sent, reader_format) for sent in sent_formats):
            return False
    return True


def _outside_owner_refusal(parts: Sequence[_Group], views: Views) -> Problem | None:
    """Return a problem if a live node outside the topology owns slots that one of the `parts` also owns.

    This happens when a node is started from the backup of a node that has since come back.
    """
    lines = [peer for part in parts for peer in views[part.names[0]].peers]
    line_by_id = {line.id: line for line in lines if line.connected}
    for line in line_by_id.values():
        if line.id in views.name_by_id:
            continue
        for part in parts:
            if shared := line.slots & part.slots:
                remedy = _remove_remedy(part.names)
                return _overlap_refusal(owner=line.address, peer=part.owners[0], shared=shared, remedy=remedy)
    return None


def _disjoint_parts_refusal(parts: Sequence[_Group], views: Views) -> Problem:
    owner = next(name for name in parts[0].names if views[name].key_count)
    others = [part.owners[0] for part in parts[1:]]
    return refusal(
        "two-clusters-with-keys",
        f"{owner} has {count_of(views[owner].key_count, 'key')} and does not know {join_few(others)}, which "
        f"{inflect('has', others)} keys in other slots.",
        node=owner,
        hint=f"run '{REBALANCE}'. No slot has two owners, so all keys are kept",
        server_steps="make sure that these nodes belong to one cluster (for example, restored from its "
        f"backups). If they do not, {_OWN_TOPOLOGY_HINT} and {SKIP_REST}",
        commands=(REBALANCE,),
    )
