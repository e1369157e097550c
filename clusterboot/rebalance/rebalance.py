"""Runs the stages of `--rebalance`. Each stage starts on a Ready cluster and ends with a new look.

If a stage stops early because a node was lost, the next look finds whatever is left to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain

from clusterboot.base.slots import union
from clusterboot.base.wording import count, shortened
from clusterboot.control.lock import find_other_run
from clusterboot.errors import ClusterbootError, Kind, NodeFailed, Problem, Refused, from_problems
from clusterboot.events import Done, Event, Note, Phase, Warned
from clusterboot.forming.first_goal import first_goal
from clusterboot.forming.run import NoRebalance, Run, Work, assess, examined, look_again, next_goal
from clusterboot.goal.examine import Goal
from clusterboot.goal.stages import by_contents
from clusterboot.keys.functions import copy_functions
from clusterboot.keys.unserved_keys import unserved
from clusterboot.moves.atomic import slowed_by_job_logs
from clusterboot.moves.half_moved_slots import settle
from clusterboot.moves.measure import measure
from clusterboot.moves.merge import planned_merges
from clusterboot.moves.move import Mover
from clusterboot.moves.running_jobs import foreign_job_refusals, running_jobs
from clusterboot.moves.slot_owners import agreed
from clusterboot.nodes.memory import without_keys
from clusterboot.nodes.views import View, Views, grouped
from clusterboot.plan.contents import Contents
from clusterboot.plan.open_slots import half_moved, keys_without_slots, lone_nodes_with_keys, needs_settling
from clusterboot.plan.steps import (
    AddSlots,
    Detach,
    Failover,
    Forget,
    MoveSlots,
    Replicate,
    Reset,
    Step,
    TakeOver,
    connected_groups,
)
from clusterboot.rebalance.after_moves import DiskUpdate
from clusterboot.rebalance.balance import read
from clusterboot.rebalance.detach import detach, was_interrupted
from clusterboot.rebalance.epoch_bump import end_disputes
from clusterboot.rebalance.retire import retire
from clusterboot.rebalance.rights import needed_rights
from clusterboot.rebalance.role_changes import attach, fail_over, not_rebalanced
from clusterboot.rebalance.take_over import TakingOver
from clusterboot.safety import preflight
from clusterboot.safety.preflight import ids_of_away, know_only_members
from clusterboot.wire.replies import Command

# Seconds to let new nodes meet the existing ones before `_find_strays` starts counting keys. After the MEETs,
# a new primary has to wait for its node timeout anyway.
_MEETING = 0.35
# Max stages that may fail because a node was lost partway through.
_MAX_FAILED = 5
_FIXED = {Kind.FOR_REBALANCE, Kind.KEYS_UNSERVED}
_SETSLOTS = {Kind.SETSLOT_REFUSED, Kind.SETSLOT_AT_REPLICA}


class Rebalance(NoRebalance):
    """The stages of one run on a live cluster."""

    has_stages = True

    def __init__(self, run: Run) -> None:
        """Start with no stages done."""
        super().__init__(run)
        self._taking_over = TakingOver(run) if run.request.take_over else None
        self._begun = False
        self._mover = Mover(run.fleet, self._report, run.request.keep, run.request.list_added)
        self._failed = 0
        self._disks = DiskUpdate(run)
        # Both have each node's count of keys that clients cannot reach. `_unserved` is set if the keys were
        # counted at the first look. `_strays` is set while they are counted in the background.
        self._unserved: Mapping[str, int] | None = None
        self._strays: asyncio.Future[Mapping[str, int]] | None = None

    def _report(self, event: Event) -> None:
        if isinstance(event, Done):
            self._run.actor.done.append(event)
        if isinstance(event, Warned):
            self._run.warn((event.problem,))
            return
        self.moved = self._mover.moved
        self._run.report(event)

    def suggest(self, warnings: Iterable[Problem]) -> None:
        """Report nothing, because the user has already asked for --rebalance."""

    def unfixed(self, warnings: Iterable[Problem]) -> Iterable[Problem]:
        """Return the warnings that no stage fixes. A dry run fixes none."""
        return (problem for problem in warnings if self._run.dry_run or problem.kind not in _FIXED)

    def gets_slots_back(self, view: View, lost: Mapping[str, int]) -> bool:
        """Return whether a node is known to have keys in slots that it does not own."""
        return view.name in lost or bool(view.me.importing)

    async def take_over_goal(self) -> Goal | None:
        """Return the goal in which replicas replace lost nodes, or None if no takeover is needed."""
        # This happens only once. Afterward, the lost nodes are left out of the topology.
        return await self._taking_over.goal() if self._taking_over and not self.gone else None

    async def _take_over(self, goal: Goal) -> Goal:
        """Replace lost primaries with their replicas, and start over with the remaining members."""
        assert self._taking_over is not None, "only TakingOver produces this goal"
        await self._taking_over.take(_heirs(goal))
        self._run.deadline.progress()
        return await first_goal(self._run)

    def has_work(self, goal: Goal) -> bool:
        """Return whether there is anything to do besides joining nodes."""
        moving = any(view.moves for view in goal.views.values())
        reads = by_contents(self._run.topology, goal.views) and self.contents is None
        return bool(goal.everything.steps or self._unserved or needs_settling(goal.views) or moving or reads)

    def before_forming(self, goal: Goal) -> Work | None:
        """Return the work to do before the cluster is formed: a takeover, or `begin`.

        Nodes that have keys but are not members yet join before `begin`, so that `begin` can examine their
        keys. If a killed run was detaching a replica, that step is finished before any node joins.
        """
        self._disks.note_keys(goal.views)
        if _heirs(goal):
            return self._take_over
        if self._begun and any(was_interrupted(step, goal.views) for step in _detaches(*goal.stages[:1])):
            return self._do_stage
        if self._begun or not self.has_work(goal):
            return None
        loaded = lone_nodes_with_keys(goal.views)
        self._mover.merge.nodes |= loaded
        return None if loaded else self.begin

    async def unserved(self, goal: Goal) -> Mapping[str, int]:
        """Count the keys that clients cannot reach, by node.

        If new nodes are about to join and no slots have to be assigned, a real run skips this, and `begin`
        counts in the background instead.
        """
        adding = any(isinstance(step, AddSlots) for step in goal.plan.steps)
        if self._run.dry_run or adding or not goal.plan.meets:
            loaded = (view for view in goal.views.primaries if not view.copy_of)
            self._unserved = await unserved(self._run.fleet, loaded)
        return self._unserved or {}

    async def others_at_work(self, goal: Goal) -> list[Problem]:
        """Return refusals if other tools are currently moving slots.

        Only a dry run needs this. In a real run, `begin` detects other tools.
        """
        run, views = self._run, goal.views
        if not (run.dry_run and self.has_work(goal) and (jobs := await running_jobs(run.fleet, views))):
            return []
        other_run = await find_other_run(run.fleet, views, run.lock)
        return [other_run] if other_run else foreign_job_refusals(jobs, views)

    def rights(self, goal: Goal) -> Iterable[tuple[str, Command]]:
        """Return a harmless form of each command that the members' ACL users must be allowed to run."""
        return needed_rights(self._run, goal, unserved=bool(self._unserved)) if self.has_work(goal) else ()

    async def measure(self, goal: Goal) -> Goal:
        """Work out which slots move and how, and return the updated goal. Raises if a move is not allowed."""
        run = self._run
        if _heirs(goal):
            return goal  # the next stages are not known yet
        if run.dry_run:
            run.warn(await planned_merges(run.fleet, goal.views, self._unserved or ()))
        if self.contents is None and run.topology.balance != "slots":
            if by_contents(run.topology, goal.views):
                goal = await read(run, goal)
            else:
                # This run balances by slot count, even if clients start writing.
                self.contents = Contents(run.topology.balance, {})
        if moves := _moves(chain(*goal.stages)):
            emptied = {step.node: without_keys(goal.views[step.node]) for step in _detaches(*goal.stages)}
            self.transfers = await measure(run.fleet, moves, goal.views.updated(emptied), self.contents)
        return goal

    async def finish_half_moved(self) -> None:
        """Finish open slots even though some members are unreachable, if that is possible without them.

        If a source dies during a move, clients cannot reach the keys that have already moved until their
        slots are finished. Does nothing unless the reachable members form one cluster and know no unlisted
        nodes.
        """
        run, views, own = self._run, self._run.views, self._run.members.own
        if run.dry_run:
            return
        away = {*own.names} - views.keys()
        present = own._replace(nodes=tuple(node for node in own.nodes if node.name in views))
        ids = ids_of_away(own, views, away, run.fleet.ip)
        one_cluster = len(connected_groups(views, connected=False)) == 1 and know_only_members(views, ids)
        is_open = any(view.me.moving for view in views.primaries)
        if one_cluster and is_open and not preflight.node_refusals(present, views, ids.values()):
            with suppress(ClusterbootError):  # the run should report the unreachable members instead
                await run.hold(views)
                await settle(run.fleet, views, views, self._mover)

    async def begin(self, goal: Goal) -> Goal:
        """Lock out other rebalances, finish what a killed run left behind, and return the updated goal.

        Raises Refused if another tool is moving slots, or if a slot cannot be moved.
        """
        run, self._begun = self._run, True
        waited = await run.hold(goal.views)
        # Another run may have changed the cluster since the first look, so look again. If nodes have to join
        # and we did not wait for the lock, the look that follows the join is enough.
        if waited or not goal.plan.steps:
            goal = await next_goal(run)
        goal = await self.measure(goal)
        run.boost.find_lowered(goal.views)
        lost = None if waited else self._unserved
        if lost is None:
            self._strays = asyncio.ensure_future(self._find_strays(goal.views))
            run.at_end.callback(self._strays.cancel)
        goal = await self._settle(goal, lost or {})
        self._mover.joined = frozenset(name for name, view in goal.views.items() if len(view.peers) == 1)
        return goal

    async def _find_strays(self, views: Views) -> Mapping[str, int]:
        """Count the keys that clients cannot reach, using the time that a new primary has to wait anyway."""
        await asyncio.sleep(_MEETING)
        return await unserved(self._run.fleet, views.values())

    async def _settle(self, goal: Goal, lost: Mapping[str, int] | None = None) -> Goal:
        """Finish open slots. `lost` has the counts of keys that clients cannot reach, if known."""
        run = self._run
        if slots := half_moved(goal.views):
            opened = count(len(slots), "open slot")
            run.report(Note(f"found {opened}: checking whether another tool is moving slots"))
        if any(view.moves for view in goal.views.values()):
            run.report(Note("slots are moving: waiting for the move to finish"))
        if lost:
            run.report(Note("clients cannot reach some keys: checking whether another tool is moving slots"))
        self._mover.joined = frozenset()
        if await settle(run.fleet, run.names, goal.views, self._mover, lost):
            await end_disputes(run.fleet, run.actor, run.names)
            self.transfers, self.repaired, self._disks.due = (), True, True
            return await next_goal(run)
        return goal

    def next_stage(self, goal: Goal) -> Work | None:
        """Return the work that runs the next stage of `goal`, or None after the last stage.

        Raises Refused if slots had to stay open because a key is too big, or has two values and neither can
        be removed.
        """
        stuck = self._mover.stuck
        first = goal.stages[0] if goal.stages else ()
        if stuck and all(isinstance(step, MoveSlots) and stuck.keys() >= {*step.slots} for step in first):
            raise from_problems(dict.fromkeys(stuck.values()))
        if self._disks.due and not _moves(chain(*goal.stages)):
            return self._disks
        return self._do_stage if goal.stages else None

    async def _do_stage(self, goal: Goal) -> Goal:
        """Run the next stage of `goal`, and return the goal after a new look at all nodes.

        If a node is lost partway through, waits for it and finishes the open slots. If a step fails and the
        new look shows no change that would explain it, raises that step's NodeFailed. Also raises any
        refusals from the new look.
        """
        run, stage = self._run, goal.stages[0]
        if self._strays is not None:
            strays, self._strays = self._strays, None
            lost = None
            with suppress(NodeFailed):  # `settle` asks again
                lost = await strays
            if lost != {}:
                return await self._settle(goal, lost)
        run.report(Phase("retire" if isinstance(stage[0], Forget | Reset) else "move", _describe(stage)))
        before, moved = _state(goal.views), self._mover.moved.slots
        try:
            try:
                await self._do(stage, goal.views)
            finally:
                moved = self._mover.moved.slots - moved
                self.unfinished = _unfinished(goal.stages, moved)
                self.all_moved = len(goal.stages) == 1 and _slots(stage) == moved > 0
        except Refused as refused:
            # The cause may be that another tool has started moving slots.
            jobs = foreign_job_refusals(await running_jobs(run.fleet, goal.views), goal.views)
            raise from_problems(jobs or [*self._mover.stuck.values()] or refused.problems) from refused
        except NodeFailed as failed:
            views = await look_again(run)
            self._mover.count_arrived(views)
            self._failed += 1
            # SETSLOT is rejected if another tool is moving, or has moved, the same slots.
            setslots = _SETSLOTS & {problem.kind for problem in failed.problems}
            changed = await running_jobs(run.fleet, views) or _state(views) != before or setslots
            if not changed or self._failed > _MAX_FAILED:
                raise failed from failed.__cause__
            return await self._settle(assess(run, examined(run, views)))
        goal = await next_goal(run)
        self.unfinished = None
        # A failover may have left keys on a node that does not own their slots.
        return await self._settle(goal) if self._mover.failed_over or keys_without_slots(goal.views) else goal

    async def _do(self, stage: Sequence[Step], views: Views) -> None:
        run, first = self._run, stage[0]
        if isinstance(first, Failover):
            await fail_over(run.fleet, run.actor, first, views, self._waiting)
        elif isinstance(first, Detach):
            self.new_ids |= {step.node for step in _detaches(stage) if step.changes_id}
            await detach(run.fleet, run.actor, _detaches(stage), views, run.warn)
        elif isinstance(first, Replicate):
            replicates = [step for step in stage if isinstance(step, Replicate)]
            await attach(run.fleet, run.actor, run.boost, replicates, views, run.deadline.progress)
        elif isinstance(first, MoveSlots):
            await self._move(_moves(stage), views)
        else:
            staying = run.members.own.names
            names = await retire(run.fleet, run.actor, staying, run.members.leaving.leavers, run.warn)
            self.retired += tuple(name for name in names if name not in self.retired)

    def _waiting(self, why: str) -> None:
        self._run.report(Note(why))
        self._run.deadline.progress()

    async def _move(self, steps: list[MoveSlots], views: Views) -> None:
        run, self._disks.due = self._run, True
        # Reuse the result of `measure` from just before the first stage, if it has the same steps.
        transfers, self.transfers = self.transfers, ()
        if [transfer.step for transfer in transfers] != steps:
            # This may repeat the first check. That counts as progress once, and again after slots have moved.
            run.deadline.progress(self._mover.moved.slots, of="measure")
            transfers = await measure(run.fleet, steps, views, self.contents)
        for source, target in dict.fromkeys((step.node, step.peer) for step in steps):
            await copy_functions(run.fleet, views[source], views[target])
        # A primary that loses its last slot would start replicating the node that got that slot, and so would
        # its replicas. To prevent that, turn off replica migration on these nodes during the move.
        given = grouped((step.node, step.slots) for step in steps)
        emptied = [name for name, slots in given.items() if not views[name].me.slots - union(slots)]
        ids = {views[name].id for name in emptied}
        held = [*emptied, *(name for name, view in views.items() if view.me.primary in ids)]
        await run.boost.hold(held, migration=True)
        if run.request.boost and run.topology.boost:
            # Shorten the job logs. They are restored only once the cluster is Ready, because a source may die
            # and its replica finish the move.
            await run.boost.hold(slowed_by_job_logs(transfers, views), job_log=True)
        await self._mover.run(transfers, views)
        # Turn replica migration back on only once these nodes know the new owners. A replica that learned of
        # the last slot's move afterward would still start replicating the target.
        for step in steps:
            if step.node in emptied:
                await agreed(run.fleet, held, views[step.peer], step.slots)
        await run.boost.release(held)


def _state(views: Views) -> dict[str, object]:
    """Return each node's process, role and ID. A change shows that a node was lost and has come back."""
    return {name: (view.run_id, view.me.replica, view.id) for name, view in views.items()}


def _heirs(goal: Goal) -> list[TakeOver]:
    return [step for step in goal.plan.steps if isinstance(step, TakeOver)]


def _describe(stage: Sequence[Step], moved: int = 0) -> str:
    """Describe what a stage has left to do. `moved` is the number of its slots that have already moved."""
    first = stage[0]
    nodes = (step.peer if isinstance(step, Forget | MoveSlots) else step.node for step in stage)
    names = shortened(list(dict.fromkeys(nodes)))
    if isinstance(first, MoveSlots):
        slots = _slots(stage) - moved
        return (
            f"{slots:,} slot{'s' if slots > 1 else ''} to {names}"
            if slots
            else f"confirm the move to {names}"
        )
    if isinstance(first, Failover):
        return f"{first.node} takes over from {first.peer}"
    if isinstance(first, Replicate):
        return f"replica {first.node} to {first.primary}"
    if isinstance(first, Detach):
        return f"{names} from replica to primary"
    return names


def _unfinished(stages: Sequence[Sequence[Step]], moved: int = 0) -> Problem:
    """Return the problem that lists the remaining work. The first stage has already moved `moved` slots."""
    stages_left = [
        ("retire " if isinstance(stage[0], Forget | Reset) else "") + _describe(stage, 0 if at else moved)
        for at, stage in enumerate(stages)
    ]
    return not_rebalanced(", ".join(stages_left))


def _moves(steps: Iterable[Step]) -> list[MoveSlots]:
    return [step for step in steps if isinstance(step, MoveSlots)]


def _detaches(*stages: Iterable[Step]) -> list[Detach]:
    return [step for step in chain(*stages) if isinstance(step, Detach)]


def _slots(stage: Iterable[Step]) -> int:
    return sum(len(step.slots) for step in _moves(stage))
