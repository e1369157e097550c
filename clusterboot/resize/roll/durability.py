"""Which node of a shard should be its primary, if the nodes persist their keys differently. Pure.

Only the primary's files count in a power cut, because its replicas sync from it. So the most durable node is
best. But some users leave the disk work to the replicas, so no primary should persist more than any did.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from clusterboot.base.wording import inflect, it_or_them, join_few
from clusterboot.core.application.settings import PERSISTENCE_CAUTION, THEN_IN_FILES
from clusterboot.core.goal.majority import original_primaries
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.versions import mixed_formats
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import Problem, warning
from clusterboot.resize.roll.restart_order import Group
from clusterboot.topology import Topology


class Durability(NamedTuple):
    """Each node's `NodeSetup.durability`, and the `models`, which show how primaries should persist."""

    levels: Mapping[str, int]
    models: Collection[str]

    def ranks(self) -> dict[str, int]:
        """Return each node's rank as a primary. The lowest wins, and nodes that persist alike rank alike."""
        wanted = max((self.levels[name] for name in self.models), default=0)
        return {name: wanted - level if level <= wanted else level for name, level in self.levels.items()}


def primaries_before_roll(
    topology: Topology, views: Views, finished: Collection[str], groups: Collection[Group]
) -> set[str]:
    """Return the nodes that were probably the primaries before an earlier run restarted the `finished` nodes.

    The topology's primaries always count, so a wrong guess errs toward more durability.
    """
    owners = [view for view in views.primaries if view.me.slots]

    def restart_order(view: View) -> tuple[bool, int]:
        return (False, -view.uptime) if view.name in finished else (True, not view.me.is_replica)

    if all(len(group) == 1 for group in groups):  # each primary is the last of its shard to restart
        likely = [max(views.only(views.shard_of(owner)).values(), key=restart_order) for owner in owners]
    elif all(set(group).issubset(finished) for group in groups):
        # The run may have switched back already. Then even the least durable primary is a model.
        likely = sorted(owners, key=lambda owner: owner.info.get("aof_enabled") == "1")[:1]
    else:
        likely = [owner for owner in owners if not was_promoted(owner)]
    return {view.name for view in likely} | original_primaries(topology, mixed_formats(views))


def weaker_primary_warnings(
    primaries: Iterable[str], durability: Durability, views: Views, *, is_finished: bool
) -> Iterator[Problem]:
    """Yield a warning for those `primaries` that persist less than the best node of their shard."""
    ranks = durability.ranks()
    weaker = []
    for name in primaries:
        best = min(views.shard_of(views[name]), key=lambda other: ranks[other])
        if durability.levels[name] < durability.levels[best]:
            weaker.append(name)
    if not weaker:
        return
    message = f"after this run, a power cut loses more writes, because {join_few(weaker)} "
    message += f"{inflect('persists', weaker)} less than {inflect('its', weaker)} replicas."
    problem = warning("aof-given-up", message, weaker[0])
    if is_finished:
        hint = f"give {it_or_them(weaker)} the replicas' appendonly and save, {THEN_IN_FILES}"
        yield problem.with_hint(hint).with_remarks(PERSISTENCE_CAUTION)
    else:
        yield problem.with_hint("resume the roll, which switches back at its end if it can")
