"""Decides whether a MEET may join groups of nodes that own slots but do not know each other. Pure.

After a MEET, each slot has one owner: the node with the highest config epoch. The other node deletes its keys
in that slot (cluster_legacy.c, clusterUpdateSlotsConfigWith). So groups are joined only if they share no
slot, like the parts of one cluster that is half built or was restored from backups.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from clusterboot.base.command_lines import DOWN, REBALANCE, call_line, restore_line
from clusterboot.base.slots import NO_SLOTS, SLOT_COUNT, Slots, union
from clusterboot.base.wording import count_of, inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes.versions import rdb_format_of, rdb_readable
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.placement import Placement
from clusterboot.core.plan.steps import DropSlots, connected_groups
from clusterboot.core.safety.held_syncs import OLD_KEYS_CAUTION
from clusterboot.core.safety.unlisted_nodes import nodes_from_backups
from clusterboot.errors import Problem, Remedy, refusal
from clusterboot.topology import Topology

_OWN_TOPOLOGY_HINT = "give each cluster its own topology"


class _Group(NamedTuple):
    """Nodes that know each other and own `slots`; `keys` includes the replicas' keys."""

    names: Sequence[str]
    owners: Sequence[str]
    slots: Slots
    keys: int

    @property
    def rank(self) -> tuple[bool, int]:
        return len(self.slots) == SLOT_COUNT, len(self.names)


def _owning_groups(views: Views) -> list[_Group]:
    groups = []
    for names in connected_groups(views, connected=False):
        if owners := [name for name in names if views[name].me.slots]:
            slots = union(views[name].me.slots for name in owners)
            groups.append(_Group(names, owners, slots, sum(views[name].key_count for name in names)))
    return groups


def join_refusals(
    topology: Topology, views: Views, fresh: Placement, *, rebalance: bool
) -> Iterator[Problem]:
    """Refuse to join separate groups of nodes that own slots.

    The groups of a half-built cluster may be joined. With `rebalance`, so may any groups that share no slot.
    """
    groups = _owning_groups(views)
    if len(groups) < 2 or (rebalance and not any(_overlapping_pairs(groups))):
        return
    with_keys = [cluster for cluster in groups if cluster.keys]
    # Until a lost node is under `retire`, `unlisted_nodes` reports it and the node restored from its backup.
    from_backup = {node.name for lost, node in nodes_from_backups(views).items() if lost not in topology.gone}
    # If no group has keys, the largest group that serves all slots is the cluster.
    largest, second = sorted(groups, key=lambda cluster: cluster.rank, reverse=True)[:2]
    dominates = len(largest.slots) == SLOT_COUNT and largest.rank > second.rank
    main = with_keys[0] if with_keys else largest if dominates else None
    if main is None:
        yield from _leftover_refusals(topology, views, fresh, groups)
        return
    if empty := [group for group in groups if not group.keys and group is not main]:
        yield _empty_groups_refusal(main, empty, views)
    if pairs := [*_overlapping_pairs(with_keys)]:
        # `up --rebalance` joins a node that has a copy of another's keys only if no other groups overlap.
        distinct = [pair for pair in pairs if not any(views[group.names[0]].copy_of for group in pair)]
        merge = _merge_remedy(topology, with_keys, views)
        copies = None if distinct else _copied_keys_refusal(views)
        yield copies or _rival_keys_refusal(distinct or pairs, views, merge)
    elif len(parts := [part for part in with_keys if part.names[0] not in from_backup]) > 1:
        yield _outside_owner_refusal(parts, views) or _disjoint_parts_refusal(parts, views)


def with_merge_caution(problem: Problem, views: Views) -> Problem:
    """Return the problem with a caution if its `up --rebalance` would also bring in a node's own keys.

    The problem may be about something else entirely, such as an old ID to retire.
    """
    joining = (view for view in views.primaries if len(view.peers) == 1 or not view.me.slots)
    merges = REBALANCE in problem.commands and any(view.key_count for view in joining)
    if not merges or OLD_KEYS_CAUTION in problem.advice:  # the search only avoids repeating the sentence
        return problem
    if problem.unmentioned_commands:  # a remark would come between the hint and its commands
        return problem._replace(message=f"{problem.message} {OLD_KEYS_CAUTION} when the nodes rejoin.")
    return problem._replace(remarks=(OLD_KEYS_CAUTION.lower(), *problem.remarks))


def plan_slot_drops(views: Views) -> tuple[Views, tuple[DropSlots, ...]]:
    """Plan for every node that has a copy of another node's keys (`copy_of`) to drop its slots.

    Returns the views as they will be afterward, and the steps. Such a node joins with keys but no slots. Any
    keys that the slots' owner lacks are then moved to the owner.
    """
    copies = {name: view for name, view in views.items() if view.copy_of}
    freed = {name: replace(view, peers=(view.me._replace(slots=NO_SLOTS),)) for name, view in copies.items()}
    steps = tuple(DropSlots(name, view.copy_of, view.me.slots) for name, view in copies.items())
    return views.with_views(freed), steps


def _overlapping_pairs(groups: Sequence[_Group]) -> Iterator[tuple[_Group, _Group]]:
    """Yield (earlier, later) for every group that shares a slot with an earlier one, using the first match.

    Yielding every pair would be too slow: 100 nodes started from one dump make 4,950 pairs, each with
    thousands of ranges.
    """
    if len(union(owners.slots for owners in groups)) == sum(len(owners.slots) for owners in groups):
        return
    for index, later in enumerate(groups):
        if earlier := next((other for other in groups[:index] if other.slots & later.slots), None):
            yield earlier, later


def outranked_owner_refusals(views: Views) -> Iterator[Problem]:
    """Refuse to join parts of a cluster if a node would lose slots to a former owner with a higher epoch.

    A lone node with epoch 0 is safe, because it is given a higher epoch before it joins (`plan.steps`).
    """
    groups = _owning_groups(views)
    if len(groups) < 2 or any(_overlapping_pairs(groups)):
        return
    served = {view.id: view.me.slots for view in views.values()}
    outdated = [line for line in views.lines if line.slots - served.get(line.id, NO_SLOTS)]
    for name, view in views.items() if outdated else ():
        for line in outdated:
            taken = (line.slots - served.get(line.id, NO_SLOTS)) & view.me.slots
            if taken and view.me.epoch and view.me.epoch <= line.epoch and view.line_for(line.id) is None:
                reporters = list(views.lines_about(line.id))
                yield refusal(
                    "slots-held",
                    f"{with_verb(reporters, 'lists')} node {line.id} as the owner of {taken.phrase}, which "
                    f"{name} owns. {name} would lose these slots and their keys.",
                    reporters[0],
                    name,
                    "make the cluster forget that node:",
                    commands=(call_line(reporters, f"CLUSTER FORGET {line.id}"), REBALANCE),
                )


def _leftover_refusals(
    topology: Topology, views: Views, fresh: Placement, groups: list[_Group]
) -> Iterator[Problem]:
    """Refuse groups without keys whose slots overlap, or differ from the layout for fresh nodes."""
    reset = f"If this is left over from an earlier attempt, '{DOWN} --reset --yes' empties the nodes"
    hint = f"{_OWN_TOPOLOGY_HINT}. {reset}"
    for cluster in groups if topology.slots == "auto" else ():
        for name in cluster.owners:
            # A retiring node gets no slots.
            planned = fresh.places[name].slots if name in fresh.places else NO_SLOTS
            if extra := views[name].me.slots - planned:
                others = [other.owners[0] for other in groups if other is not cluster]
                message = (
                    f"{name} does not know {join_few(others)} and already owns {extra.phrase}, which this "
                    "topology does not assign to it. Two clusters would be merged."
                )
                yield refusal("two-clusters", message, name, hint=hint)
    for pair in _overlapping_pairs(groups):
        owner, peer, shared = _rival_owners(*pair, views)
        message = (
            f"{owner} and {peer} do not know each other, and both own {shared.phrase}. Two clusters would "
            "be merged."
        )
        yield refusal("slots-overlap", message, owner, peer, hint)


def _reused_server_step(servers: Sequence[View]) -> str | None:
    """Return the step for servers that may just have started with old files, or None if they are a cluster.

    Such a server knows no other node, and claims the slots of its keys. The step keeps the keys in a file.
    """
    if any(len(view.peers) > 1 or len(view.me.slots) == SLOT_COUNT for view in servers):
        return None
    names, keys = [view.name for view in servers], count_of(sum(view.key_count for view in servers), "key")
    return (
        f"if the data on {join_words(names)} ({keys}) is an unwanted leftover, run 'SHUTDOWN SAVE' there, "
        f"move dump.rdb, appendonly* and nodes.conf away, start {it_or_them(names)}, and stop here"
    )


def _empty_groups_refusal(main: _Group, empty: Sequence[_Group], views: Views) -> Problem:
    names = [name for group in empty for name in group.names]
    owner = next((name for name in main.names if views[name].key_count), main.owners[0])
    hint = f"remove {it_or_them(names)} from 'nodes'"
    # Nodes that know nodes outside the topology may belong to a live cluster.
    if all(peer.id in views.name_by_id for name in names for peer in views[name].peers):
        reset = f"run CLUSTER RESET HARD on {join_words(names)}, which {inflect('has', names)} no keys"
        hint = f"{reset}, then rerun the same command; or {hint}"
    # Taking a whole cluster apart is rarely the answer to one server with old keys.
    formed = main.keys and any(len(group.slots) == SLOT_COUNT for group in empty)
    return refusal(
        "two-clusters-with-keys" if main.keys else "two-clusters",
        f"{with_verb(names, 'owns')} {union(group.slots for group in empty).phrase} but "
        f"{inflect('has', names)} no keys, and {inflect('does', names)} not know the cluster of {owner}, "
        f"which {'has keys' if main.keys else 'serves all slots'}.",
        owner,
        hint=hint,
        server_steps=_reused_server_step([views[name] for name in main.names]) if formed else None,
    )


def _copied_keys_refusal(views: Views) -> Problem | None:
    """Return the problem of lone nodes that have a copy of another node's keys, or None."""
    copies = {name: view.copy_of for name, view in views.items() if view.copy_of}
    if not copies:
        return None
    keys = {name: count_of(view.key_count, "key") for name, view in views.items()}
    pairs = [f"{name} ({keys[name]}) has keys from {owner} ({keys[owner]})" for name, owner in copies.items()]
    first, originals = next(iter(copies)), list(dict.fromkeys(copies.values()))
    return refusal(
        "slots-overlap",
        f"some keys exist on two separate nodes, as happens when nodes.conf is lost: {join_few(pairs)}.",
        first,
        copies[first],
        f"join the nodes. {join_words(originals)} {inflect('keeps its', originals)} keys and "
        f"{inflect('receives', originals)} those that only the other nodes have. If two values differ, the "
        f"other node's value is saved to a file. {OLD_KEYS_CAUTION}:",
        commands=(REBALANCE,),
    )


def _rival_owners(first: _Group, second: _Group, views: Views) -> tuple[str, str, Slots]:
    """Return one node from each group that owns a shared slot, and all slots that both groups own."""
    shared = first.slots & second.slots
    owner = next(name for name in first.owners if views[name].me.slots & shared)
    peer = next(name for name in second.owners if views[name].me.slots & shared)
    return owner, peer, shared


def _rival_keys_refusal(pairs: list[tuple[_Group, _Group]], views: Views, merge: Remedy | None) -> Problem:
    smaller = [first if len(first.names) < len(second.names) else second for first, second in pairs]
    owner, peer, shared = _rival_owners(*pairs[0], views)
    if len(views[smaller[0].names[0]].peers) > 1:
        return _overlap_refusal(owner, peer, shared, merge or _remove_remedy(smaller[0].names))
    lone = {view.name: view for group in smaller if len((view := views[group.names[0]]).peers) == 1}
    # Only the operator knows which cluster these keys belong to.
    names, keys = [*lone], count_of(sum(view.key_count for view in lone.values()), "key")
    nodes = join_words(names)
    remedy: Remedy = {
        "server_steps": _reused_server_step([*lone.values()])
        or f"if the data on {nodes} ({keys}) belongs to another cluster, remove {nodes} "
        "from 'nodes' and stop here",
        "hint": "if the data belongs in this cluster, merge it. The cluster's values win, and the others "
        f"are saved to a file. {OLD_KEYS_CAUTION}:",
        "commands": (*(call_line([name], _delslots_command(view)) for name, view in lone.items()), REBALANCE),
    }
    return _overlap_refusal(owner, peer, shared, remedy)


def _delslots_command(view: View) -> str:
    if view.kind == "redis" and view.version.major < 7:
        return f"CLUSTER DELSLOTS {' '.join(map(str, view.me.slots))}"
    return f"CLUSTER DELSLOTSRANGE {' '.join(f'{low} {high}' for low, high in view.me.slots.ranges)}"


def _overlap_refusal(owner: str, peer: str, shared: Slots, remedy: Remedy) -> Problem:
    message = (
        f"{owner} and {peer} do not know each other, but both own {shared.phrase} and have keys. One of "
        "them would lose its keys."
    )
    return refusal("slots-overlap", message, owner, peer, **remedy)


def _remove_remedy(names: Sequence[str]) -> Remedy:
    return {"hint": f"remove {join_words(names)} from 'nodes', because each cluster needs its own topology"}


def _merge_remedy(topology: Topology, clusters: Sequence[_Group], views: Views) -> Remedy | None:
    """Return advice to `restore` all other clusters into the largest cluster that can read their keys.

    Returns None unless every cluster serves all slots, because `restore` requires that. The restore is not
    among the `commands`, which scripts may run, because only the operator knows whether a merge is intended.
    """
    listed = (union(peer.slots for peer in views[group.owners[0]].peers) for group in clusters)
    if any(len(slots) < SLOT_COUNT for slots in listed):
        return None
    by_size = sorted(clusters, key=lambda group: group.rank, reverse=True)
    target = next((group for group in by_size if _can_read_all(group, clusters, views)), None)
    if target is None:
        return None
    sources = [group for group in clusters if group is not target]
    nodes = {node.name: node for node in topology.nodes}
    members = [name for group in sources for name in group.names]
    hint = f"{_remove_remedy(members)['hint']}. To merge the clusters, do that first, then "
    arguments = [nodes[group.owners[0]].address for group in sources]
    # A source given as a plain address has neither a login nor TLS.
    if topology.tls or any(nodes[name].auth or views[name].config.get("requirepass") for name in members):
        by_file = {f"source-{index}.yaml": group for index, group in enumerate(sources, 1)}
        arguments = [*by_file]
        files = [f"{join_words(group.names)} in a new file {file}" for file, group in by_file.items()]
        hint += f"list {'; '.join(files)}, with the 'auth' and 'tls' that they need, and "
    hint += f"copy the keys into the cluster of {target.owners[0]} (its existing keys are not overwritten):"
    return {"hint": hint, "extra_lines": tuple(map(restore_line, arguments))}


def _can_read_all(target: _Group, clusters: Sequence[_Group], views: Views) -> bool:
    """Return whether every node in `target` can read the keys of all other clusters."""
    sources = (group for group in clusters if group is not target)
    written = {rdb_format_of(views[name]) for group in sources for name in group.owners}
    return all(rdb_readable(sent, rdb_format_of(views[name])) for sent in written for name in target.names)


def _outside_owner_refusal(parts: Sequence[_Group], views: Views) -> Problem | None:
    """Return the problem that a live node outside the topology owns slots of one of the `parts`, or None.

    This happens when a node is started from the backup of a node that has since come back.
    """
    peers = {peer.id: peer for part in parts for peer in views[part.names[0]].peers if peer.connected}
    for peer in peers.values():
        for part in parts if peer.id not in views.name_by_id else ():
            if shared := peer.slots & part.slots:
                return _overlap_refusal(peer.address, part.owners[0], shared, _remove_remedy(part.names))
    return None


def _disjoint_parts_refusal(parts: Sequence[_Group], views: Views) -> Problem:
    owner = next(name for name in parts[0].names if views[name].key_count)
    others = [part.owners[0] for part in parts[1:]]
    return refusal(
        "two-clusters-with-keys",
        f"{owner} has {count_of(views[owner].key_count, 'key')} and does not know {join_few(others)}, which "
        f"{inflect('has', others)} keys in other slots.",
        owner,
        hint=f"run '{REBALANCE}'. No slot has two owners, so all keys are kept",
        server_steps="make sure that these nodes belong to one cluster (for example, restored from its "
        f"backups). If they do not, {_OWN_TOPOLOGY_HINT} and stop here",
        commands=(REBALANCE,),
    )
