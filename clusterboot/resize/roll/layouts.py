"""The topologies that `roll` gives to `up`. They keep the roles that its failovers have changed. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.core.goal.shard_roles import with_live_shard_roles
from clusterboot.core.goal.situation import current_places
from clusterboot.core.nodes.views import Views
from clusterboot.topology import Role, Topology


def with_emptied_primary(topology: Topology, views: Views, name: str | None) -> Topology:
    """Return a topology with the current roles, in which the primary `name` has no slots.

    If `name` is None, all primaries get the slots from the topology file again.
    """
    replicas = {replica for replica, view in views.items() if view.me.is_replica}
    current, _orphans = current_places(topology, views)
    topology = with_live_shard_roles(topology, current, formats={})  # gives a shard's slots to its primary
    # If the topology assigns slots to a node that is currently a replica, distribute all slots evenly.
    replica_has_slots = any(node.slots and node.name in replicas for node in topology.nodes)
    uses_slots_from_file = name is None and not replica_has_slots
    nodes = []
    for node in topology.nodes:
        role: Role = "replica" if node.name in replicas else "primary"
        primary = views.name_by_id.get(views[node.name].me.primary_id or "")
        slots: Slots | None = None
        if node.name == name:
            slots = NO_SLOTS
        elif uses_slots_from_file and role == "primary":
            slots = node.slots
        nodes.append(node._replace(shard=None, role=role, replica_of=primary, slots=slots))
    # Unset the number of `primaries`. Otherwise `up` could change the nodes' roles to reach that number.
    return topology._replace(nodes=tuple(nodes), primaries=None)


def with_current_slots(topology: Topology, views: Views) -> Topology:
    """Return a topology with the current roles and slots."""
    with_current_roles = with_emptied_primary(topology, views, name=None)  # None empties no primary
    nodes = []
    for node in with_current_roles.nodes:
        if node.role == "replica":
            nodes.append(node)
        else:
            nodes.append(node._replace(slots=views[node.name].me.slots))
    return topology._replace(nodes=tuple(nodes), balance="slots")


def with_new_replicas(topology: Topology, views: Views, primary_of: Mapping[str, str]) -> Topology:
    """Return a topology with the current roles and slots, in which the nodes in `primary_of` are replicas."""
    current = with_current_slots(topology, views)
    nodes = []
    for node in current.nodes:
        if node.name in primary_of:
            nodes.append(node._replace(role="replica", replica_of=primary_of[node.name], slots=None))
        else:
            nodes.append(node)
    return current._replace(nodes=tuple(nodes), primaries=None)
