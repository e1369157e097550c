"""Examines a cluster for the first time, with follow-up queries where a single look is inconclusive."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from clusterboot.errors import NodeFailed, Problem
from clusterboot.goal.examine import Goal
from clusterboot.keys.key_copies import home_shards, losing
from clusterboot.nodes.borrowed import Settings, with_marks
from clusterboot.nodes.views import Peer, Views
from clusterboot.observe.clone_search import find_clones
from clusterboot.observe.look import look_at
from clusterboot.observe.survey import SMALL
from clusterboot.safety import rescue
from clusterboot.safety.held_copies import not_held
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import Asker

# Seconds before rechecking something that may look like a problem only for a moment.
RECHECK_SECONDS = 0.5


async def find_urgent(
    fleet: Asker,
    topology: Topology,
    views: Views,
    ids: Mapping[str, str],
    away: Mapping[str, Problem],
    *,
    until: float,
) -> tuple[Problem, ...]:
    """Return the problems that outrank all others, because keys may be lost within seconds.

    `ids` maps the names of the nodes that are `away` to their IDs.
    """
    return await _merged(fleet, topology, views, ids, until=until) or rescue.urgent_problems(views, ids, away)


async def examine_closely(
    fleet: Asker,
    topology: Topology,
    views: Views,
    find: Callable[..., Goal],
    recorded: Mapping[str, Settings],
    *,
    until: float,
) -> Goal:
    """Return the goal from a first look, including any `clones`. Looks again if a refusal is in doubt.

    `find` is `examine` with the arguments for this cluster already filled in. `recorded` has the original
    settings of the nodes that an earlier version of clusterboot left lowered.
    """
    goal = find(views)
    if clones := await find_clones(fleet, topology, views):
        return goal._replace(clones=clones)
    if goal.doubtful:
        await asyncio.sleep(RECHECK_SECONDS)
        again = await look_at(fleet, views, until=until)
        # A refusal stands unless the second look disproves it.
        return find(views if again.away else with_marks(again.views, recorded), before=goal.doubtful)
    return goal


async def _merged(
    fleet: Asker, topology: Topology, views: Views, away: Mapping[str, str], *, until: float
) -> tuple[Problem, ...]:
    """Return a problem if members that are not in the topology belong, or may belong, to another cluster."""
    auth, strangers, silent, asked = topology.nodes[0].auth, Views(), dict[str, Problem](), set[str]()
    copied = {view.me.primary for view in views.values() if view.keys and not view.in_sync}

    def apart(line: Peer) -> bool:
        """Whether an unlisted node neither replicates one of our nodes nor is about to sync to one."""
        return line.id not in copied and line.primary not in views.names

    while len(asked) < SMALL:  # unlisted nodes may know more unlisted nodes
        lines = [line for about in views.updated(strangers).outside.values() for line in about.values()]
        others = {line.address: line for line in lines if line.seen and line.address not in asked}
        if not others:
            break
        others = {line.address: line for line in sorted(others.values(), key=apart)[: SMALL - len(asked)]}
        asked |= others.keys()
        for name, peer in others.items():
            fleet.add(Node(name, peer.ip, peer.port, auth=auth))
        look = await look_at(fleet, others, until=until)
        strangers = strangers.updated(look.views)
        silent |= {others[name].id: problem for name, problem in look.away.items()}
    try:
        lost = await losing(fleet, views, strangers)
        homes = await home_shards(fleet, strangers) if lost and not not_held(strangers.values()) else {}
        if problems := tuple(
            rescue.merged_clusters(views, strangers, lost, away=away, auth=auth, homes=homes)
        ):
            return problems
        hidden = [problem for id_, problem in silent.items() if id_ in copied]
    except NodeFailed as failed:
        hidden = [*failed.problems]
    return tuple(map(rescue.merge_unchecked, hidden[:1]))
