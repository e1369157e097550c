"""Finds the restart at which an earlier run may have stopped, and the nodes to compare it with. Pure.

A run stops at the first group that comes back weaker, or is killed first. So only the group that has
restarted last can be such a group, and the other shards show how it used to be. Nodes may differ on purpose,
as with an AOF only on replicas. A node is therefore compared with its counterpart in each other shard.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from clusterboot.core.nodes.replication_history import has_joined_since_start
from clusterboot.core.nodes.views import Views, group_pairs
from clusterboot.core.safety.fitness import Setup
from clusterboot.resize.roll.restart_order import Group


def last_restarted(views: Views, groups: Iterable[Group], finished: Collection[str]) -> list[Group]:
    """Return the restarted nodes of each group that may have been the last to restart.

    The `finished` nodes are known to have restarted, even if they have rejoined with a new ID.
    """
    uptimes = {
        name: view.uptime
        for name, view in views.items()
        if name in finished or not has_joined_since_start(view)
    }
    # Uptimes are whole seconds, and are not read at the same instant.
    longest = min(uptimes.values(), default=0) + 1
    restarted = (tuple(name for name in group if name in uptimes) for group in groups)
    return [group for group in restarted if any(uptimes[name] <= longest for name in group)]


def counterparts(
    name: str, restarted: Group, setups: Mapping[str, Setup], *, is_skipped: bool
) -> list[Setup]:
    """Return the nodes that show how `name`, one of the `restarted` nodes, was set up before its restart.

    `is_skipped` means that this run does not restart the node again.
    """
    shards = group_pairs((setup.view.me.primary_id or setup.view.id, setup) for setup in setups.values())
    untouched = [shard for shard in shards.values() if not any(node.view.name in restarted for node in shard)]
    if not untouched:
        # A loss cannot be told from a difference on purpose. Assume a loss if the run seems to be resumed.
        return [setup for other, setup in setups.items() if is_skipped and other not in restarted]
    node = setups[name]
    own_shard = shards[node.view.me.primary_id or node.view.id]
    is_most_durable = all(node.durability >= other.durability for other in own_shard)
    choose = max if is_most_durable else min
    return [choose(shard, key=lambda other: other.durability) for shard in untouched]
