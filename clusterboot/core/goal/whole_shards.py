"""Hands a drained primary's whole shard to a new primary, by replication and a failover. Pure.

A move would copy the keys one by one, often to a node that has no replica yet. With replication, the old
primary keeps every key until the new one has them all, and clients see only a failover.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from clusterboot.base.slots import Slots
from clusterboot.core.goal.stages import FinalTarget, slots_owned_and_wanted
from clusterboot.core.nodes.memory import data_size, free_memory, holds_as_much, room_needed, without_keys
from clusterboot.core.nodes.versions import missing_modules, mixed_formats
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.plan.placement import Place, Places, placement_of
from clusterboot.core.plan.shares import slot_shares
from clusterboot.core.plan.steps import Failover, Step
from clusterboot.core.safety.preflight import replication_refusals
from clusterboot.topology import Topology


def with_whole_shards(topology: Topology, current: Places, final: FinalTarget, views: Views) -> FinalTarget:
    """Return `final`, changed so that new primaries succeed drained primaries wherever they can."""
    successors: dict[str, str] = {}
    for old, new in _ranked_pairs(topology, current, final):
        is_free = old not in successors and new not in successors.values()
        if is_free and _can_succeed(views[new], views[old], topology, views):
            successors[old] = new
    if not successors:
        return final
    places = dict(final.placement.places)
    for old, new in successors.items():
        places[new] = Place("primary", slots=current[old].slots)
    return FinalTarget(
        placement=placement_of(topology.without_leaving, places, mixed_formats(views)),
        successors={**final.successors, **successors},
        drained=final.drained.difference(successors),
        promoted=tuple(name for name in final.promoted if name not in successors.values()),
    )


def _ranked_pairs(topology: Topology, current: Places, final: FinalTarget) -> list[tuple[str, str]]:
    """Return each drained primary with each new primary that could keep most of its slots, best first."""
    if not final.drained:
        return []
    owned, wanted = slots_owned_and_wanted(topology, current, final)
    if not owned:
        return []
    shares = slot_shares(wanted)
    new_primaries = [name for name in wanted if not owned[name] and name not in final.successors.values()]
    drained = [name for name in topology.names if name in final.drained]
    # For each current and final primary, how many nodes go from the shard of the first to that of the second.
    followers: Counter[tuple[str, str]] = Counter()
    for name, place in final.placement.places.items():
        if name in current:
            followers[current[name].primary or name, place.primary or name] += 1
    ranks = {}
    for old in drained:
        for new in new_primaries:
            want = wanted[new]
            if isinstance(want, Slots):
                assigned = len(want & owned[old])
                kept = assigned
            else:
                assigned = 0
                kept = shares[new]
            if kept > len(owned[old]) / 2:
                is_attached = new in current and current[new].primary == old
                ranks[old, new] = (assigned, is_attached, followers[old, new])
    return sorted(ranks, key=lambda pair: ranks[pair], reverse=True)  # ties keep their order


def _can_succeed(new: View, old: View, topology: Topology, views: Views) -> bool:
    """Whether `new` can replicate `old` and hold all its keys. If not, a move may still work."""
    has_own_keys = not new.me.is_replica and (new.key_count or new.me.has_open_slots)
    if has_own_keys or missing_modules(new, others=[old]):
        return False
    if replication_refusals({new.name: old.name}, views.only([new.name, old.name])):
        return False
    logins = {node.auth for node in topology.nodes if node.name in (new.name, old.name) and node.auth}
    if len(logins) > 1:
        return False  # their masterauth probably does not fit the other's password
    return can_swap_roles(new, old, topology, views)


def can_swap_roles(new: View, old: View, topology: Topology, views: Views) -> bool:
    """Whether `new` can hold all keys of `old` as the primary, and each is set up to replicate the other."""
    if not all(_is_set_up_as_replica(view, topology, views) for view in (new, old)):
        return False
    return _has_room(new, old)


def _is_set_up_as_replica(view: View, topology: Topology, views: Views) -> bool:
    """Whether a node has the settings that replicas need. A cluster without replicas may lack them."""
    missing = []
    has_login = any(node.auth for node in topology.nodes) or view.config.get("requirepass") == "set"
    if has_login and not _is_on(view, "masterauth"):
        missing.append("masterauth")
    if topology.tls and not _is_on(view, "tls-replication"):
        missing.append("tls-replication")
    if not missing:
        return True
    # A replica that works without a setting shows that this cluster does not need it.
    working = [other for other in views.values() if other.me.is_replica and other.in_sync]
    return all(any(not _is_on(other, setting) for other in working) for setting in missing)


def _is_on(view: View, setting: str) -> bool:
    return view.config.get(setting) in ("set", "yes")


def _has_room(new: View, old: View) -> bool:
    """Whether `new` can keep all keys of `old`. Its maxmemory applies only once it is the primary."""
    needed = room_needed(data_size(old.info), old, new)
    return holds_as_much(new, old) or free_memory(without_keys(new)) >= needed


def with_synced_successors(views: Views, steps: Iterable[Step]) -> Views:
    """Return the views as they will be once each node that takes over in `steps` has synced its shard.

    Checks of later steps need that, because such a node may still be empty.
    """
    synced = {}
    for step in steps:
        if not isinstance(step, Failover):
            continue
        new = views[step.node]
        old = views[step.peer]
        if new.me.primary_id == old.id or not old.me.slots:
            continue
        own_line = new.me._replace(primary_id=old.id, flags=new.me.flags - {"master"} | {"slave"})
        peers = tuple(own_line if peer.myself else peer for peer in new.peers)
        used = to_int(without_keys(new).info["used_memory"]) + data_size(old.info)
        info = {**new.info, "used_memory": str(used)}
        synced[new.name] = replace(new, peers=peers, info=info, databases=old.databases)
    return views.with_views(synced)
