"""Picks the nodes to blame when a value differs between nodes. Pure.

No server records whether it is new. While nodes have yet to join, all members are old ones. Afterward, a
shard's retiring nodes stand for how that shard used to be.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence

from clusterboot.base.wording import join_words
from clusterboot.core.nodes.views import View, Views, group_pairs


def odd_groups(
    values: Mapping[str, Hashable], views: Views, leaving: Collection[str]
) -> Iterator[tuple[list[str], list[str]]]:
    """For each unusual value, yield the nodes that have that value and the nodes that have the usual value.

    The usual value is the most common value among the old nodes of all shards. So new nodes cannot outvote
    them, however many join. `leaving` has the retiring nodes.
    """
    groups = group_pairs((value, name) for name, value in values.items()).values()
    if len(groups) < 2:
        return
    shards = _current_shards(views, leaving)
    members = {name for shard in shards for name in shard}
    voters = {name for shard in _old_nodes(shards, views, leaving) for name in shard}
    owners = {name for name in members if views[name].me.slots}

    def weight(names: list[str]) -> tuple[int, ...]:
        """Rank a group by its voters. Break ties by members of shards, owners and size."""
        return (
            len(voters.intersection(names)),
            len(members.intersection(names)),
            len(owners.intersection(names)),
            len(names),
        )

    usual = max(groups, key=weight)
    for names in groups:
        if names is not usual:
            yield names, usual


def less_protected(
    protected: Collection[str],
    planned_shards: Iterable[Sequence[str]],
    views: Views,
    leaving: Collection[str],
) -> Iterator[str]:
    """Yield the nodes that need a protection, such as an AOF, for the shards to stay as safe as they were.

    `protected` has the nodes with that protection. `planned_shards` has the nodes that stay in each shard.
    """
    shards = _current_shards(views, leaving)
    safe_shards = [shard for shard in shards if any(name in protected for name in shard)]
    if not safe_shards or len(safe_shards) < len(shards) / 2:
        return  # the protection was an exception
    former_shards = _old_nodes(safe_shards, views, leaving)
    was_everywhere = all(name in protected for shard in former_shards for name in shard)
    # Otherwise, as with an AOF only on replicas, one node per shard is enough.
    needed = max(map(len, former_shards)) if was_everywhere else 1
    for planned in planned_shards:
        lacking = [name for name in planned if name not in protected]
        if len(planned) - len(lacking) >= needed:
            continue
        if was_everywhere:
            yield from lacking
        else:  # spare the nodes that may have always done without
            joining = [name for name in lacking if _is_outside(views[name])]
            without_slots = [name for name in lacking if not views[name].me.slots]
            yield from joining or without_slots or lacking


def _current_shards(views: Views, leaving: Collection[str]) -> list[list[str]]:
    """Return the nodes of each shard that has slots or a retiring node, which may be drained already."""
    owner_ids = {view.id for view in views.values() if view.me.slots}
    by_primary = group_pairs((view.me.primary_id or view.id, name) for name, view in views.items())
    shards = []
    for primary_id, names in by_primary.items():
        if primary_id in owner_ids or any(name in leaving for name in names):
            shards.append(names)
    return shards


def _old_nodes(shards: Sequence[list[str]], views: Views, leaving: Collection[str]) -> Sequence[list[str]]:
    """Return the nodes of each shard that stand for how it used to be."""
    if any(_is_outside(view) for view in views.values()):
        return shards
    return [[name for name in shard if name in leaving] or shard for shard in shards]


def _is_outside(view: View) -> bool:
    return len(view.peers) == 1 and not view.me.slots


def name_group(names: Sequence[str]) -> str:
    """Return "a and b" or "a and 4 other nodes". Messages use this for the nodes that are not to blame."""
    if len(names) <= 2:
        return join_words(names)
    return f"{names[0]} and {len(names) - 1} other nodes"
