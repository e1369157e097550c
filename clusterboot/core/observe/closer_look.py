"""Examines a cluster for the first time, with follow-up queries where a single look is inconclusive."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Mapping

from clusterboot.core.goal.examine import Goal
from clusterboot.core.keys.key_copies import home_shards, nodes_losing_keys
from clusterboot.core.nodes.borrowed import Settings, with_marks
from clusterboot.core.nodes.views import Peer, Views
from clusterboot.core.observe.clone_search import find_clones
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.survey import SMALL_CLUSTER
from clusterboot.core.safety import rescue
from clusterboot.core.safety.held_syncs import unheld_nodes
from clusterboot.errors import NodeFailed, Problem
from clusterboot.topology import Auth, Node, Topology
from clusterboot.wire.ask import Asker

# Seconds before rechecking something that may look like a problem only for a moment.
RECHECK_SECONDS = 0.5


async def find_urgent_problems(
    fleet: Asker,
    topology: Topology,
    views: Views,
    ids: Mapping[str, str],
    away: Mapping[str, Problem],
    *,
    until: float,
) -> tuple[Problem, ...]:
    """Return the problems that outrank all others, because keys may be lost within seconds.

    `away` has the nodes that do not answer. `ids` has their IDs, by name.
    """
    merge_problems = await _check_cluster_merge(fleet, topology, views, ids, until=until)
    if merge_problems:
        return merge_problems
    return rescue.urgent_problems(views, ids, away)


async def examine_closely(
    fleet: Asker,
    topology: Topology,
    views: Views,
    find_goal: Callable[..., Goal],
    recorded: Mapping[str, Settings],
    *,
    until: float,
) -> Goal:
    """Return the goal from a first look, including any `clones`. Looks again if a refusal is in doubt.

    `find_goal` is `examine` with the arguments for this cluster already filled in. An earlier version of
    clusterboot may have left some nodes with lowered settings. `recorded` has their original settings.
    """
    goal = find_goal(views)
    clones = await find_clones(fleet, topology, views)
    if clones:
        return goal._replace(clones=clones)
    if not goal.unconfirmed:
        return goal
    await asyncio.sleep(RECHECK_SECONDS)
    again = await look_at(fleet, views, until=until)
    # A refusal stands unless the second look disproves it. So if a node is away, keep the first views.
    if not again.away:
        views = with_marks(again.views, recorded)
    return find_goal(views, seen_before=goal.unconfirmed)


async def _check_cluster_merge(
    fleet: Asker, topology: Topology, views: Views, away_ids: Mapping[str, str], *, until: float
) -> tuple[Problem, ...]:
    """Return a problem if unlisted members belong, or may belong, to another cluster.

    A member is unlisted if it is not in the topology.
    `away_ids` maps the names of the nodes that are away to their IDs.
    """
    auth = topology.nodes[0].auth
    # The IDs of the primaries that our nodes are about to sync from. Such a sync may replace a node's keys.
    sync_sources = {view.me.primary_id for view in views.values() if view.key_count and not view.in_sync}
    unlisted, silent = await _look_at_unlisted(fleet, views, away_ids.values(), sync_sources, auth, until)
    try:
        at_risk = await nodes_losing_keys(fleet, views, unlisted)
        # The old primaries are needed only for the commands that separate the clusters. Those commands are
        # advised only after the unlisted members' full syncs have been put on hold.
        if at_risk and not unheld_nodes(unlisted.values()):
            old_primaries = await home_shards(fleet, unlisted)
        else:
            old_primaries = {}
        merge_problems = rescue.merged_cluster_problems(
            views, unlisted, at_risk, away=away_ids, auth=auth, tls=topology.tls, old_primaries=old_primaries
        )
        problems = tuple(merge_problems)
        if problems:
            return problems
        obstacles = [problem for id_, problem in silent.items() if id_ in sync_sources]
    except NodeFailed as error:
        obstacles = list(error.problems)
    # No merge was found, but that proves nothing if a sync source was silent or a query failed.
    if obstacles:
        return (rescue.merge_unchecked_problem(obstacles[0]),)
    return ()


async def _look_at_unlisted(
    fleet: Asker,
    views: Views,
    away_ids: Container[str],
    sync_sources: Container[str | None],
    auth: Auth | None,
    until: float,
) -> tuple[Views, dict[str, Problem]]:
    """Query the members that are not in the topology, but no more than `SMALL_CLUSTER` of them.

    Returns the views of the members that answer. Also returns, by ID, why the other members do not.
    """
    unlisted = Views()
    silent: dict[str, Problem] = {}
    asked: set[str] = set()

    def is_related(line: Peer) -> bool:
        """Whether an unlisted node is in `sync_sources`, or is a replica of one of our nodes."""
        return line.id in sync_sources or line.primary_id in views.name_by_id

    while len(asked) < SMALL_CLUSTER:  # repeat, because unlisted nodes may know more unlisted nodes
        outside = views.with_views(unlisted).outside_lines
        unasked = {}
        for node_id, lines in outside.items():
            if node_id in away_ids:
                continue  # it is in the topology, and may have come back since the look
            for line in lines.values():
                if line.healthy and line.address not in asked:
                    unasked[line.address] = line
        if not unasked:
            break
        related = [line for line in unasked.values() if is_related(line)]
        unrelated = [line for line in unasked.values() if not is_related(line)]
        related_first = related + unrelated
        room = SMALL_CLUSTER - len(asked)
        batch = {line.address: line for line in related_first[:room]}
        asked |= batch.keys()
        for address, line in batch.items():
            fleet.add(Node(name=address, host=line.ip, port=line.port, auth=auth))
        look = await look_at(fleet, batch, until=until)
        unlisted = unlisted.with_views(look.views)
        silent |= {batch[address].id: problem for address, problem in look.away.items()}
    return unlisted, silent
