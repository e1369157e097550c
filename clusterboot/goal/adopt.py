"""Plans for an existing cluster: the next target, the stages after it, and what forbids them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from clusterboot.errors import Problem
from clusterboot.goal.differences import difference_warnings
from clusterboot.goal.refusals import topology_refusals
from clusterboot.goal.situation import Situation
from clusterboot.nodes.views import Views
from clusterboot.plan.contents import SlotUsage
from clusterboot.plan.placement import Placement
from clusterboot.plan.steps import Step
from clusterboot.safety.leaving import Leaver
from clusterboot.topology import Topology


class Adoption(NamedTuple):
    """The target layout, built around what already exists, and the refusals (empty if it is safe to proceed).

    `stages` are the steps that `--rebalance` takes once the target is reached, stage by stage. Refusals that
    are `unconfirmed` count only if a second look confirms them.
    """

    target: Placement
    refusals: tuple[Problem, ...] = ()
    stages: tuple[tuple[Step, ...], ...] = ()
    unconfirmed: frozenset[Problem] = frozenset()


def adopt_cluster(
    topology: Topology,
    views: Views,
    leavers: Sequence[Leaver] = (),
    contents: SlotUsage | None = None,
    *,
    rebalance: bool = False,
) -> Adoption:
    """Return the target for a topology, given a view of every one of its nodes.

    `contents` describes what all slots contain, if known.
    """
    situation = Situation(topology, views, leavers, contents, rebalance=rebalance)
    problems, unconfirmed = topology_refusals(situation)
    target = situation.target
    if topology.slots != "none":
        target = target._replace(warnings=tuple(difference_warnings(situation)))
    return Adoption(target, problems, situation.stages, unconfirmed)
