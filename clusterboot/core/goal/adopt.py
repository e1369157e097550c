"""Plans the changes to an existing cluster: the next target, the later stages, and any refusals. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from clusterboot.core.goal.differences import difference_warnings
from clusterboot.core.goal.refusals import topology_refusals
from clusterboot.core.goal.situation import Situation
from clusterboot.core.goal.stages import final_target
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.placement import Placement
from clusterboot.core.plan.shared_domains import rebalance_hint, shared_domain_warnings
from clusterboot.core.plan.steps import Step
from clusterboot.core.safety.leaving import Leaver
from clusterboot.errors import Problem
from clusterboot.topology import Topology


class Adoption(NamedTuple):
    """A target layout that is built around what already exists, and the reasons not to proceed.

    It is safe to proceed if there are no `refusals`. The refusals in `unconfirmed` apply only if a second
    look confirms them. `stages` has the steps that `--rebalance` takes after reaching `target`, by stage.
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

    `leavers` are the retiring members. `contents` describes what all slots contain, if known.
    """
    situation = Situation(topology, views, leavers, contents, rebalance=rebalance)
    refusals, unconfirmed = topology_refusals(situation)
    target = situation.target
    if topology.slots != "none":
        target = target._replace(warnings=_warnings(situation))
    return Adoption(target, refusals=refusals, stages=situation.stages, unconfirmed=unconfirmed)


def _warnings(situation: Situation) -> tuple[Problem, ...]:
    """Return the warnings, advising --rebalance where it would separate replicas from their primaries."""
    topology = situation.topology
    formats = situation.formats
    planned = situation.final.placement.primary_of
    # `difference_warnings` yields the warnings about shared zones and hosts with their usual hints. Build the
    # same warnings here, and map each to a copy that advises --rebalance if that would help.
    with_new_hint = {}
    warning_by_domain = shared_domain_warnings(topology.without_leaving, planned, formats)
    for domain, problem in warning_by_domain.items():
        rebalanced = final_target(topology, situation.current, formats, rebalance=True)
        hint = rebalance_hint(domain, topology, before=planned, after=rebalanced.placement.primary_of)
        if hint:
            with_new_hint[problem] = problem.with_hint(hint)
    return tuple(with_new_hint.get(problem, problem) for problem in difference_warnings(situation))
