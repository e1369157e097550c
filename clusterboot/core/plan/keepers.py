"""Finds the nodes that must save their keys to disk before a plan gives up another copy of the keys. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.plan.steps import Detach, Failover, Replicate, Reset, Step


def keepers(steps: Sequence[Step], views: Views) -> set[str]:
    """Return the nodes that must have their keys on disk before `steps` run.

    Once the steps are done, the cluster depends on these nodes' files in place of other nodes' files. A
    replica that takes over is such a node. So is a node that has the same keys as a node that gets emptied.
    """
    successors = {step.node for step in steps if isinstance(step, Failover)}
    if not any(view.key_count for view in views.values()):
        return successors
    emptied = {step.node for step in steps if _empties_node(step, views)}
    others: set[str] = set()  # the nodes that have the same keys as an emptied node
    for name in emptied:
        others |= _nodes_with_same_keys(views[name], views)
    return successors | (others - emptied)


def serving_nodes(views: Views) -> set[str]:
    """Return the primaries that own slots, and their replicas."""
    return {name for name, view in views.items() if views.primary_of(view).me.slots}


def _empties_node(step: Step, views: Views) -> bool:
    """Return whether a step empties its node's files, or replaces their contents with another shard's."""
    if isinstance(step, Replicate):
        return views[step.node].me.primary_id != views[step.primary].id
    return isinstance(step, Detach | Reset) and step.node in views


def _nodes_with_same_keys(view: View, views: Views) -> set[str]:
    primary = views.primary_of(view)
    if primary.me.slots:
        return views.shard_of(primary)
    # This primary has no slots, but a killed run may have moved the primary's keys to other shards. No node
    # records where the keys went, so any serving node may have them.
    if _may_have_had_keys(primary):
        return serving_nodes(views)
    return set()


def _may_have_had_keys(view: View) -> bool:
    """Return whether a node without slots is a primary that may have had keys.

    An epoch above 0 suggests that the primary has owned slots. Unsaved changes suggest that its keys have
    been merged into other nodes.
    """
    if view.me.is_replica:
        return False
    knows_only_itself = len(view.peers) == 1
    if knows_only_itself:
        return False
    has_unsaved_changes = to_int(view.info.get("rdb_changes_since_last_save", "")) > 0
    may_have_owned_slots = view.me.epoch > 0  # a node without slots joins with epoch 0
    return may_have_owned_slots or has_unsaved_changes
