"""Picks the nodes to blame when a value differs between nodes. Pure."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence

from clusterboot.base.wording import join_words
from clusterboot.core.nodes.views import Views, group_pairs


def odd_groups(values: Mapping[str, Hashable], views: Views) -> Iterator[tuple[list[str], list[str]]]:
    """For each unusual value, yield the nodes that have that value and the nodes that have the usual value.

    The usual value is the most common value among the nodes that hold a shard (slot owners and replicas).
    So new nodes cannot outvote the existing ones, however many join.
    """

    def weight(names: list[str]) -> tuple[int, ...]:
        """Rank a group by how many of its nodes hold a shard. Break ties by slot owners, and then by size."""
        owners = [name for name in names if views[name].me.slots]
        replicas = [name for name in names if views[name].me.is_replica]
        holder_count = len(owners) + len(replicas)
        return holder_count, len(owners), len(names)

    names_by_value = group_pairs((value, name) for name, value in values.items())
    groups = names_by_value.values()
    values_differ = len(groups) > 1
    if values_differ:
        usual = max(groups, key=weight)
        for names in groups:
            if names is not usual:
                yield names, usual


def name_group(names: Sequence[str]) -> str:
    """Return "a and b" or "a and 4 other nodes". Messages use this for the nodes that are not to blame."""
    if len(names) <= 2:
        return join_words(names)
    return f"{names[0]} and {len(names) - 1} other nodes"
