"""Draws all conclusions from one look: what forbids changing the cluster, and how to reach its target. Pure.

Both `up` and `status` use this module, so that they always agree.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.goal.adopt import Adoption, adopt_cluster
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.nodes.versions import failover_warnings, mixed_formats
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.crowding import with_crowding_warnings
from clusterboot.core.plan.placement import Placement, place_nodes
from clusterboot.core.plan.steps import Plan, Step, plan_steps
from clusterboot.core.safety import preflight, rescue
from clusterboot.core.safety.leaving import Leaving
from clusterboot.core.safety.ordinary_outages import retire_remedy
from clusterboot.core.safety.separate_clusters import plan_slot_drops, with_merge_caution
from clusterboot.errors import Exit, Problem, Remedy, Urgency, node_problem
from clusterboot.topology import Topology

_NO_LEAVERS = Leaving()
_NO_STEPS = Plan(steps=(), groups=1)


class Goal(NamedTuple):
    """Everything that follows from one look at the nodes.

    `target` is the layout to reach next, and `plan` has the steps to get there. `judge` decides whether later
    looks show a Ready cluster. `stages` has the steps that `--rebalance` takes afterward, stage by stage.

    It is safe to proceed if there are no `refusals`. The refusals in `unconfirmed` apply only if a second
    look confirms them. `clones` has the problems of nodes that share their ID with another server. It stays
    empty until the caller has searched for such servers.
    """

    views: Views
    target: Placement
    judge: Judge
    plan: Plan = _NO_STEPS
    stages: tuple[tuple[Step, ...], ...] = ()
    refusals: tuple[Problem, ...] = ()
    unconfirmed: frozenset[Problem] = frozenset()
    warnings: tuple[Problem, ...] = ()
    clones: tuple[Problem, ...] = ()

    @property
    def full_plan(self) -> Plan:
        """The whole plan, with the steps of all stages."""
        steps = list(self.plan.steps)
        for stage in self.stages:
            steps += stage
        return Plan(tuple(steps), self.plan.groups)


def examine(
    topology: Topology,
    views: Views,
    leaving: Leaving = _NO_LEAVERS,
    contents: SlotUsage | None = None,
    *,
    away: Mapping[str, str] = MappingProxyType({}),
    rebalance: bool = False,
    mesh_only: bool = False,
    seen_before: Collection[Problem] = (),
) -> Goal:
    """Return the goal that follows from `views`.

    `leaving` describes the retiring members, and `topology` must already include them. `contents` describes
    what all slots contain, if known. `seen_before` has the unconfirmed refusals from the previous look.

    `away` maps the name of each node that did not answer to its ID. If any node is away, some roles are
    unknown, so the goal only checks that the nodes see each other (the mesh).
    """
    mesh_only = mesh_only or topology.slots == "none"
    drop_steps: tuple[Step, ...] = ()
    if rebalance:
        views, drop_steps = plan_slot_drops(views)
    if away:
        adopted = Adoption(place_nodes(topology))
    elif topology.retire or not views.fresh:
        adopted = adopt_cluster(topology, views, leaving.leavers, contents, rebalance=rebalance)
    else:
        adopted = _adopt_fresh_nodes(topology, views)
    target = adopted.target
    # If a node is away, `target` ignores the running cluster, so take the replicas' primaries from the views.
    primary_of = primary_by_replica(views) if away else target.primary_of

    absent_ids = (*away.values(), *topology.gone)
    refusals = preflight.node_refusals(topology, views, away=absent_ids)
    refusals += tuple(leaving.refusals)
    if rebalance:
        refusals += tuple(leaving.removal_refusals)
    # If a node is listed twice, skip the topology and replication refusals. Such a node also looks like two
    # separate clusters, and only the cause should be reported.
    has_clone = any(problem.urgency is Urgency.CLONE for problem in refusals)
    if not has_clone:
        # An unconfirmed refusal counts only if the previous look had it too.
        seen_only_once = adopted.unconfirmed.difference(seen_before)
        refusals += tuple(problem for problem in adopted.refusals if problem not in seen_only_once)
        # A run that only forms the mesh needs no replication. But if a node is away, `primary_of` has the
        # existing replicas, and those are always checked.
        if away or not mesh_only:
            refusals += preflight.replication_refusals(primary_of, views, topology.nodes)
    if not away and not views.fresh:
        urgent = rescue.urgent_problems(views, ids={})  # `ids` is only for nodes that are away
        # Do not refuse because of a transient problem. If a replica is about to take over, the run waits.
        lasting = tuple(problem for problem in urgent if not problem.transient)
        refusals = prioritize(lasting + refusals)
    refusals = tuple(with_merge_caution(problem, views) for problem in refusals)

    plan = _NO_STEPS
    if not refusals and not away:
        plan = plan_steps(topology, target, views)
        if mesh_only:
            plan = plan._replace(steps=plan.meets)
        else:
            plan = plan._replace(steps=drop_steps + plan.steps)
        # There were no refusals so far. This last check comes here because it needs the plan's MEETs.
        refusals = preflight.loopback_refusals(topology, plan.meets, views)
    ids = {**views.id_by_name, **away}
    judge = Judge(target, ids, mesh_only=mesh_only or bool(away), gone=topology.gone)
    node_warnings = preflight.node_warnings(views, primary_of, topology.nodes)
    warnings = (*topology.warnings, *node_warnings, *target.warnings)
    return Goal(
        views=views,
        target=target,
        judge=judge,
        plan=plan,
        stages=adopted.stages,
        refusals=refusals,
        unconfirmed=adopted.unconfirmed,
        warnings=warnings,
    )


def _adopt_fresh_nodes(topology: Topology, views: Views) -> Adoption:
    """Return the target for fresh nodes. They are empty and know no other node, so nothing has to be kept."""
    target = with_crowding_warnings(topology, place_nodes(topology, formats=mixed_formats(views)))
    warnings = (*target.warnings, *failover_warnings(target.primary_of, views))
    return Adoption(target._replace(warnings=warnings))


def mid_run_problems(
    ids: Mapping[str, str], views: Views, problems: Iterable[Problem], *, acted: bool
) -> tuple[Problem, ...]:
    """Return the problems that forbid continuing in the middle of a run.

    `ids` has the nodes' IDs at the start of the run. A node whose ID has changed is a new, empty node, and
    the other nodes still list the old ID. `problems` come from the current look.

    `acted` means that the run has already changed something. All problems then get the exit status of a node
    failure, because a refusal's exit status promises that nothing was changed.
    """
    replaced = [view for name, view in views.items() if name in ids and ids[name] != view.id]
    replaced_problems = [_replaced_problem(view, ids[view.name], views) for view in replaced]
    ordered = prioritize((*replaced_problems, *problems))
    if acted:
        return tuple(problem._replace(exit=Exit.NODE) for problem in ordered)
    return ordered


def _replaced_problem(view: View, old_id: str, views: Views) -> Problem:
    if views.lines_about(old_id):
        remedy = retire_remedy([old_id])
    else:
        hint = "if it was meant to leave, remove it from 'nodes'; otherwise rerun the same command to add it"
        remedy = Remedy(hint=hint)
    return node_problem(
        "node-replaced",
        f"{view.name} was replaced during this run. {Endpoint(view.ip, view.me.port)} now answers with "
        f"node ID {view.id} instead of {old_id}.",
        view.name,
        urgency=Urgency.CLONE,
        hides=frozenset({"ghost", "stranger"}),
        **remedy,
    )
