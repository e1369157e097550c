"""Decides the order in which the nodes of a live cluster are restarted. Pure.

    each group of several nodes:  failovers away from the group → the group
    each shard's other nodes:     its replicas → a failover → the former primary
    at the end:                   the failovers that restore the primaries' persistence and spread

If a primary has no replica, its slots are first moved to the other primaries. Each step is chosen from a new
look, so a resumed run needs no record of the steps. A node is done if it has started since a given time. If
no time is given, a node is done if it runs the newest version while some other node runs an older one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from clusterboot.base.addresses import BUS_PROTECTED_MODE
from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import join_few
from clusterboot.core.nodes.leftover_settings import barred_promotion_warning, is_barred
from clusterboot.core.nodes.versions import needs_unprotected_bus
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.primary_spread import Spread, spread_of, spread_out
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.errors import Problem
from clusterboot.topology import Topology

Step = Restart | Failover
# The names of the nodes that get the same command.
Group = tuple[str, ...]


class SwitchBack(NamedTuple):
    """At the end of a run, the shards of `nodes` may fail over until the spread is as good as `enough`.

    None stands for the best possible spread. But first, each shard gets a primary with the lowest of its
    `ranks` (`durability.Durability.ranks`). An `unfit` node is chosen only if its primary has to restart
    and has no other replica. `roll/checks` then refuses that step.
    """

    nodes: frozenset[str] = frozenset()
    enough: Spread | None = None
    ranks: Mapping[str, int] = MappingProxyType({})
    unfit: frozenset[str] = frozenset()


_NO_SWITCH_BACK = SwitchBack()


def restarted_nodes(
    views: Views, since: float | None, now: float, named: Collection[str] = ()
) -> frozenset[str]:
    """Return the nodes that need no restart, because they run the newest version and started after `since`.

    If `named` lists any nodes, only these nodes are considered. `since` and `now` are Unix times.

    Without `since`, the version alone decides, with two exceptions. Named nodes always need a restart, and so
    do all nodes if they run the same version.
    """
    candidates = named or views
    versions = {name: _version(views[name]) for name in candidates}
    newest = max(versions.values())
    upgraded = frozenset(name for name, version in versions.items() if version == newest)
    if since is not None:
        return upgraded & started_since(views, since, now)
    all_run_same_version = len(upgraded) == len(versions)
    if named or all_run_same_version:
        return frozenset()
    return upgraded


def started_since(views: Views, since: float, now: float) -> frozenset[str]:
    """Return the nodes that have started after `since`. `since` and `now` are Unix times."""
    max_uptime = now - since
    # An uptime of -1 means that it is unknown. Such a node does not count as restarted.
    return frozenset(name for name, view in views.items() if 0 <= view.uptime <= max_uptime)


def _version(view: View) -> tuple[bool, tuple[int, ...]]:
    # Upgrades go from Redis to Valkey, never the other way. So any Valkey (True) sorts after any Redis.
    is_valkey = view.kind == "valkey"
    return is_valkey, view.version


def upgrade_note(view: View) -> str:
    """Return a note on a setting that the node needs if its restart installs a newer server.

    Returns "" if no note is needed. The node's current value of BUS_PROTECTED_MODE is ignored, because older
    versions that have the setting use a different default.
    """
    if view.kind == "valkey" or needs_unprotected_bus(view) or view.config.get("tls-cluster") == "yes":
        return ""
    # From Redis 8, a routine package update can lead to 8.12. For others, `explain` names the setting.
    if view.version.major < 8:
        return ""
    return f"if you are upgrading to Redis 8.12 or later, the config file needs '{BUS_PROTECTED_MODE} no'"


def switch_back_for(
    topology: Topology, views: Views, affected: frozenset[str], *, resumed: bool
) -> SwitchBack:
    """Return how to leave the primaries after restarting the `affected` nodes. `views` show the start."""
    if resumed:  # the roles from before the first run are unknown
        return SwitchBack(affected)
    owners = [node for node in topology.nodes if views[node.name].me.slots]
    replaced = affected.intersection(node.name for node in owners)
    spread = spread_of(owners)
    # With two hosts or zones, one of them always has half of the primaries. With more, a spread that earlier
    # failovers have spoiled is not worth keeping.
    can_be_safe = len(spread_of(topology.nodes).zones) > 2
    if spread.risks_majority and can_be_safe:
        return SwitchBack(replaced)
    return SwitchBack(replaced, enough=spread)


def plan_restarts(
    topology: Topology,
    views: Views,
    done: Collection[str],
    groups: Iterable[Group] = (),
    switch_back: SwitchBack = _NO_SWITCH_BACK,
) -> tuple[Step, ...]:
    """Return all remaining steps, in order. The nodes in `done` need no restart."""
    planner = _Planner(topology, views, done, switch_back)
    planner.restart_groups(groups)
    planner.restart_single_nodes()
    planner.switch_back()
    return tuple(planner.steps)


class _Planner:
    """Collects the steps, and tracks the roles and versions that the nodes will have after them."""

    def __init__(self, topology: Topology, views: Views, done: Collection[str], goal: SwitchBack) -> None:
        self.steps: list[Step] = []
        self._nodes = {node.name: node for node in topology.nodes}
        self._done = set(done)
        self._versions = {name: _version(view) for name, view in views.items()}
        self._newest = max(self._versions.values())
        # The topology has the bars from the start of the run, because a restart drops one set at runtime.
        self._barred = topology.barred.union(name for name, view in views.items() if is_barred(view))
        self._priorities = {name: view.replica_priority for name, view in views.items()}
        self._durability_ranks = {name: goal.ranks.get(name, 0) for name in views}
        self._goal = goal
        self._owners = {name for name, view in views.items() if view.me.slots}
        self._replicas: dict[str, list[str]] = {}  # by primary
        for name, view in views.items():
            primary = views.primary_of(view).name
            replicas = self._replicas.setdefault(primary, [])
            if name != primary:
                replicas.append(name)

    def restart_groups(self, groups: Iterable[Group]) -> None:
        """Add the steps for the groups of several nodes.

        The group with the fewest primaries comes first. So a resumed run continues with the group that the
        earlier run was emptying, and never promotes a node whose reboot may be pending.
        """
        pending = [group for group in groups if len(group) > 1 and not self._done.issuperset(group)]
        while pending:
            group = min(pending, key=lambda names: len(self._owners.intersection(names)))
            pending.remove(group)
            eligible = {}
            for name in group:
                if name in self._owners:
                    outside = [replica for replica in self._replicas[name] if replica not in group]
                    # Prefer a replica that is done, because it can stay the primary.
                    eligible[name] = sorted(outside, key=lambda replica: replica not in self._done)
            for primary, successor in self._successors(eligible).items():
                self._fail_over(primary, successor)
            for name in group:
                self._restart(name, group)

    def restart_single_nodes(self) -> None:
        """Add the steps for all other nodes, shard by shard.

        A shard whose primary is done comes first, because that shard is partly finished. Shards without
        replicas come next, because their keys have to move to other primaries. A primary that receives keys
        must not run an older version than the node that sends them.
        """
        positions = {name: index for index, name in enumerate(self._nodes)}

        def shard_rank(primary: str) -> tuple[bool, bool, int]:
            replicas = self._replicas[primary]
            position = min(positions[name] for name in (primary, *replicas))
            needs_restart = primary not in self._done
            has_replicas = bool(replicas)
            return needs_restart, has_replicas, position  # False sorts first

        primaries = sorted(self._replicas, key=shard_rank)
        # Replicas restart before they take over, and that may upgrade them.
        for name in self._nodes.keys() - self._done:
            self._versions[name] = self._newest
        replaced = self._owners - self._done
        successors = self._successors({name: self._replicas[name] for name in primaries if name in replaced})
        for primary in primaries:
            for replica in self._replicas[primary]:
                self._restart(replica)
            if primary in successors:
                self._fail_over(primary, successors[primary])
            self._restart(primary)

    def switch_back(self) -> None:
        """Add the failovers to the nodes that persist best, and among those, that spread the primaries."""
        goal = self._goal
        candidates = {}
        for primary, replicas in self._replicas.items():
            if primary not in self._owners or goal.nodes.isdisjoint((primary, *replicas)):
                continue
            allowed = [name for name in replicas if name not in self._barred | goal.unfit]
            able = [name for name in allowed if self._release(name) <= self._release(primary)]
            able.sort(key=lambda name: self._priorities[name])
            best = min((primary, *able), key=lambda name: self._durability_ranks[name])  # the first of equals
            candidates[primary] = [name for name in (primary, *able) if self._are_alike(name, best)]
        for primary, successor in self._choose(candidates, goal.enough).items():
            if successor != primary:
                self._fail_over(primary, successor)

    def _are_alike(self, first: str, second: str) -> bool:
        persist_alike = self._durability_ranks[first] == self._durability_ranks[second]
        return persist_alike and self._versions[first] == self._versions[second]

    def _release(self, name: str) -> tuple[object, ...]:
        """Return a node's version without the patch level. A replica cannot sync with a newer release."""
        is_valkey, version = self._versions[name]
        return is_valkey, version[:2]

    def _successors(self, eligible: Mapping[str, Sequence[str]]) -> dict[str, str]:
        """Choose one of each primary's `eligible` replicas: by `_rank`, and then by zone and host."""
        candidates = {}
        for primary, replicas in eligible.items():
            if replicas:
                best_rank = min(map(self._rank, replicas))
                candidates[primary] = [name for name in replicas if self._rank(name) == best_rank]
        return self._choose(candidates)

    def _rank(self, replica: str) -> tuple[object, ...]:
        """Return a replica's rank as a successor. The lowest wins."""
        # Persistence comes before priority, or the shard would have to switch back at the end.
        by_settings = (replica in self._barred, self._durability_ranks[replica], self._priorities[replica])
        return self._release(replica), replica in self._goal.unfit, by_settings, self._versions[replica]

    def _choose(
        self, candidates: Mapping[str, Sequence[str]], enough: Spread | None = None
    ) -> dict[str, str]:
        """Return each primary's first candidate, or a later one where that improves the spread."""
        choice = {name: self._nodes[name] for name in self._owners}
        candidate_nodes = {}
        for primary, names in candidates.items():
            candidate_nodes[primary] = [self._nodes[name] for name in names]
            choice[primary] = self._nodes[names[0]]
        improved = spread_out(choice, candidate_nodes, enough)
        return {primary: improved[primary].name for primary in candidates}

    def _fail_over(self, primary: str, successor: str) -> None:
        self.steps.append(Failover(node=successor, peer=primary))
        shard = {primary, *self._replicas.pop(primary)}
        self._replicas[successor] = [name for name in self._nodes if name in shard and name != successor]
        self._owners.remove(primary)
        self._owners.add(successor)

    def _restart(self, name: str, group: Group = ()) -> None:
        if name in self._done:
            return
        # If a primary in a group still has slots, `roll/refusals` refuses the plan.
        self.steps.append(Restart(name, emptied=name in self._owners and not group, group=group))
        self._done.add(name)
        self._versions[name] = self._newest  # the restart may upgrade it


def switch_back_steps(steps: Sequence[Step]) -> list[Failover]:
    """Return the failovers that follow the last restart."""
    failovers = []
    for step in steps:
        if isinstance(step, Failover):
            failovers.append(step)
        else:
            failovers.clear()
    return failovers


def primaries_after(steps: Iterable[Step], views: Views) -> list[str]:
    """Return the nodes that own slots after `steps`."""
    owners = [view.name for view in views.primaries if view.me.slots]
    for step in steps:
        if isinstance(step, Failover):
            owners[owners.index(step.peer)] = step.node
    return owners


def barred_warnings(steps: Sequence[Step], views: Views) -> Iterator[Problem]:
    """Yield a warning for each barred replica that permanently replaces a primary that is not barred."""
    failovers = [step for step in steps if isinstance(step, Failover)]
    for index, step in enumerate(failovers):
        is_temporary = any(later.peer == step.node for later in failovers[index:])
        if is_barred(views[step.node]) and not is_barred(views[step.peer]) and not is_temporary:
            commands = (call_line([step.peer], "CLUSTER FAILOVER"),)
            hint = "to hand the slots back once 'roll' has finished, run:"
            yield barred_promotion_warning(step.node).with_hint(hint, commands=commands)


def without_repeated_groups(steps: Iterable[Step]) -> Iterator[Step]:
    """Yield the steps, but only the first restart of each group, because its command runs once."""
    seen = set()
    for step in steps:
        if isinstance(step, Restart):
            if step.nodes in seen:
                continue
            seen.add(step.nodes)
        yield step


def describe_step(step: Step, skipped: Collection[str] = ()) -> str:
    """Return a description of a step. For a restart, it covers the whole group."""
    if isinstance(step, Failover):
        return f"{step.node} takes over from {step.peer}"
    if step.emptied:
        return f"move all slots off {step.node}, then restart it"
    required = [name for name in step.nodes if name not in skipped]
    neighbors = [name for name in step.nodes if name in skipped]
    if neighbors:
        return f"restart {join_few(required)}; {join_few(neighbors)} may restart too"
    return f"restart {join_few(required)}"
