"""Runs the stages of `--rebalance`. Each stage starts on a Ready cluster and ends with a new look.

If a stage stops early because a node was lost, the next look finds whatever is left to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain

from clusterboot.base.slots import union
from clusterboot.base.wording import count_of
from clusterboot.core.control.durable_keys import failed_save_refusals
from clusterboot.core.control.persistence import wait_for_aof
from clusterboot.core.control.save_flags import read_flags
from clusterboot.core.goal.examine import Goal
from clusterboot.core.goal.forecast import apply_steps
from clusterboot.core.goal.stages import balances_by_contents
from clusterboot.core.goal.whole_shards import with_synced_successors
from clusterboot.core.keys.functions import copy_functions
from clusterboot.core.keys.unserved_keys import count_unserved_keys
from clusterboot.core.nodes.memory import without_keys
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.observe.running_jobs import foreign_job_refusals, running_jobs
from clusterboot.core.plan import open_slots
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.steps import (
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
from clusterboot.core.results import StopReport
from clusterboot.core.safety import preflight
from clusterboot.core.safety.preflight import away_node_ids, know_only_members
from clusterboot.core.up.earlier_moves import lost_key_problems
from clusterboot.core.up.first_goal import first_goal
from clusterboot.core.up.pending_saves import PendingSaves
from clusterboot.core.up.run import (
    Run,
    UpHooks,
    Work,
    accept_goal,
    forecast_for,
    goal_for,
    look_again,
    poll_goal,
)
from clusterboot.errors import (
    ClusterbootError,
    Exit,
    Kind,
    NodeFailed,
    Problem,
    Refused,
    error_from,
    raise_problems,
)
from clusterboot.events import Event, Note, Phase, StepDone, Warned
from clusterboot.resize.moves.atomic import sources_slowed_by_job_log
from clusterboot.resize.moves.half_moved_slots import settle_slots
from clusterboot.resize.moves.measure import measure_moves
from clusterboot.resize.moves.merge import merge_warnings
from clusterboot.resize.moves.move import Mover
from clusterboot.resize.moves.slot_owners import claims_abandoned_imports, wait_for_agreement
from clusterboot.resize.rebalance.after_moves import DiskUpdate
from clusterboot.resize.rebalance.balance import measure_slots
from clusterboot.resize.rebalance.detach import detach, was_interrupted
from clusterboot.resize.rebalance.epoch_bump import resolve_disputes
from clusterboot.resize.rebalance.frozen_targets import FrozenTargets
from clusterboot.resize.rebalance.new_owners import check_new_owners
from clusterboot.resize.rebalance.permissions import needed_permissions
from clusterboot.resize.rebalance.remaining_work import describe_stage, slot_count, unfinished_problem
from clusterboot.resize.rebalance.retire import retire
from clusterboot.resize.rebalance.role_changes import fail_over, move_replicas, needs_sync_first
from clusterboot.resize.rebalance.stop_servers import RetiredServers
from clusterboot.resize.rebalance.take_over import TakeoverStage
from clusterboot.wire.replies import Command

# `_count_unserved_later` waits this many seconds before it counts keys, so that new nodes can first meet the
# existing nodes. After the MEETs, a new primary has to wait for its node timeout anyway.
_MEET_SECONDS = 0.35
# Max stages that may fail because a node was lost partway through.
_MAX_FAILED_STAGES = 5
_FIXABLE_KINDS = {Kind.NEEDS_REBALANCE, Kind.KEYS_UNSERVED}
_SETSLOT_KINDS = {Kind.SETSLOT_REFUSED, Kind.SETSLOT_AT_REPLICA}


class Rebalance(UpHooks):
    """The stages of one run on a live cluster."""

    has_stages = True

    def __init__(self, run: Run) -> None:
        """Start with no stages done."""
        super().__init__(run)
        self._takeover_stage = TakeoverStage(run) if run.request.take_over else None
        self._begun = False
        request = run.request
        self._mover = Mover(
            fleet=run.fleet,
            report=self._report,
            save_value=request.save_value,
            record_added=request.record_added,
            before_move=self._before_move,
            acceptance=run.acceptance,
        )
        self._failed_stages = 0
        self._saves = PendingSaves(run)
        self._disk_update = DiskUpdate(run, self._saves)
        self._frozen_targets = FrozenTargets(run)
        self._retired_servers = RetiredServers(run)
        # The next two fields give each node's number of keys that clients cannot reach. `_unserved` is set if
        # the keys were counted at the first look. `_unserved_task` is set if a background task counts them.
        self._unserved: Mapping[str, int] | None = None
        self._unserved_task: asyncio.Future[Mapping[str, int]] | None = None

    def _report(self, event: Event) -> None:
        """Pass on an event from the mover, and keep the run's completed steps and move totals up to date."""
        if isinstance(event, StepDone):
            self._run.actor.done.append(event)
        if isinstance(event, Warned):
            self._run.warn((event.problem,))
            return
        self.moved = self._mover.moved
        self._run.report(event)

    def _before_move(self, source: View, target: View) -> None:
        self._saves.note_move(source, target)
        self._frozen_targets.watch(target)

    def suggest(self, warnings: Iterable[Problem]) -> None:
        """Report nothing, because the user has already asked for --rebalance."""

    def unfixed(self, warnings: Iterable[Problem]) -> Iterable[Problem]:
        """Return the warnings that no stage fixes. A dry run fixes none."""
        return (problem for problem in warnings if self._run.dry_run or problem.kind not in _FIXABLE_KINDS)

    def gets_slots_back(self, view: View, unserved_keys: Mapping[str, int]) -> bool:
        """Return whether a node may get slots back, because it has keys in slots that it does not own."""
        return view.name in unserved_keys or bool(view.me.importing)

    async def take_over_goal(self) -> Goal | None:
        """Return the goal in which replicas replace lost primaries, or None if no takeover is needed."""
        if self._takeover_stage is None:
            return None
        if self.gone:
            return None  # a takeover happens only once; afterward, the topology leaves out the lost nodes
        return await self._takeover_stage.goal()

    async def _take_over(self, goal: Goal) -> Goal:
        """Replace lost primaries with their replicas, and start over with the remaining members."""
        assert self._takeover_stage is not None, "only TakeoverStage produces this goal"
        await self._takeover_stage.promote_replicas(_takeover_steps(goal))
        self._run.deadline.note_progress()
        return await first_goal(self._run)

    def has_work(self, goal: Goal) -> bool:
        """Return whether there is anything to do besides joining nodes."""
        moving = any(view.in_atomic_move for view in goal.views.values())
        unmeasured = balances_by_contents(self._run.topology, goal.views) and self.contents is None
        unsettled = self._unserved or open_slots.needs_settling(goal.views)
        return bool(goal.full_plan.steps or unsettled or moving or unmeasured)

    def before_forming(self, goal: Goal) -> Work | None:
        """Return the work to do before the cluster is formed: a takeover, or `begin`.

        A node that has keys but is not a member yet joins before `begin`, so that `begin` can examine the
        node's keys. If a killed run was detaching a replica, that step is finished before any node joins.
        """
        self._frozen_targets.check(goal.views)
        self._disk_update.note_keys(goal.views)
        self._retired_servers.check_command()
        if _takeover_steps(goal):
            return self._take_over
        if work := self._saves.work_at_start():
            return work
        if self._begun:
            detaches = _detach_steps(goal.stages[0]) if goal.stages else []
            if any(was_interrupted(step, goal.views) for step in detaches):
                return self._run_stage
        elif self.has_work(goal):
            joining_with_keys = open_slots.lone_nodes_with_keys(goal.views)
            self._mover.merge.nodes |= joining_with_keys
            if not joining_with_keys and not needs_sync_first(goal):
                return self.begin
        # Do any saves that forming requires first. Forming turns drained primaries into replicas, and the
        # sync of each new replica overwrites that node's files.
        return self._saves.work_before(goal.plan.steps, goal.views)

    async def count_unserved(self, goal: Goal) -> Mapping[str, int]:
        """Count the keys that clients cannot reach, by node.

        A real run skips the counting here if new nodes are about to join and no slots have to be assigned.
        In that case, `begin` counts the keys in the background.
        """
        assigns_slots = any(isinstance(step, AddSlots) for step in goal.plan.steps)
        must_count_now = self._run.dry_run or assigns_slots or not goal.plan.meets
        if must_count_now:
            primaries_except_copies = (view for view in goal.views.primaries if not view.copy_of)
            self._unserved = await count_unserved_keys(self._run.fleet, primaries_except_copies)
        return self._unserved or {}

    async def other_run_refusals(self, goal: Goal) -> list[Problem]:
        """Return refusals if other tools are currently moving slots.

        Only a dry run needs this. In a real run, `begin` detects other tools.
        """
        run = self._run
        views = goal.views
        if not run.dry_run or not self.has_work(goal):
            return []
        jobs = await running_jobs(run.fleet, views)
        return foreign_job_refusals(jobs, views) if jobs else []

    def permission_probes(self, goal: Goal) -> Iterable[tuple[str, Command]]:
        """Return a harmless form of each command that the run needs, to test the members' ACLs with."""
        if not self.has_work(goal):
            return ()
        return needed_permissions(self._run, goal.stages, goal.views, unserved=bool(self._unserved))

    async def missing_stop_permissions(self, goal: Goal) -> list[Problem]:
        """Return the missing permissions that would keep a retired server from being stopped."""
        return await self._retired_servers.missing_permissions(goal)

    async def measure(self, goal: Goal) -> Goal:
        """Work out which slots move and how, and return the updated goal. Raises if a move is not allowed."""
        run = self._run
        self._retired_servers.check_command()
        if _takeover_steps(goal):
            return goal  # the stages after a takeover are not known yet, so there is nothing to measure
        if run.dry_run:
            run.warn(await merge_warnings(run.fleet, goal.views, self._unserved or ()))
            lost = await lost_key_problems(run.fleet, await read_flags(run.fleet, goal.views), goal.views)
            run.warn(problem._replace(exit=Exit.DONE) for problem in lost)  # only the real run stops, once
        if self.contents is None and run.topology.balance != "slots":
            if balances_by_contents(run.topology, goal.views):
                goal = await measure_slots(run, goal)
            else:
                # Record empty contents. This run then balances by slot count, even if clients start writing.
                self.contents = SlotUsage(by=run.topology.balance, keys={})
        views = with_synced_successors(goal.views, chain(*goal.stages))
        moves = _move_steps(chain(*goal.stages))
        if moves:
            receiving = _receiving_nodes(moves, goal, run.topology.leaving)
            raise_problems(await failed_save_refusals(run.fleet, receiving))
            detaches = _detach_steps(chain(*goal.stages))
            detached = {step.node: without_keys(goal.views[step.node]) for step in detaches}
            views_after_detach = views.with_views(detached)
            attaching = _replicate_steps(goal.full_plan.steps)
            self.planned_moves = await measure_moves(
                run.fleet,
                moves,
                views_after_detach,
                self.contents,
                attaching,
                run.only_blocking,
                run.acceptance,
            )
            if run.dry_run:  # a real run copies what it can, and warns only about the rest
                run.warn([move.warning for move in self.planned_moves if move.warning])
        if goal.stages:
            await check_new_owners(run, forecast_for(run, goal).steps, views)
        return goal

    async def finish_half_moved(self) -> None:
        """Finish open slots even though some members are unreachable, if those members are not needed for it.

        If a source dies during a move, some keys have already moved. Clients cannot reach these keys until
        the open slots are finished. This method does nothing unless the reachable members form one cluster
        and know no unlisted nodes.
        """
        run = self._run
        if run.dry_run:
            return
        views = run.views
        listed = run.members.listed
        away = set(listed.names) - views.keys()
        away_ids = away_node_ids(listed, views, away, ip_of=run.fleet.ip)
        # With `connected=False`, nodes that list each other form a group even if they have no link.
        groups = connected_groups(views, connected=False)
        is_one_cluster = len(groups) == 1 and know_only_members(views, away_ids)
        has_open_slots = any(view.me.has_open_slots for view in views.primaries)
        if not is_one_cluster or not has_open_slots:
            return
        successors = (view for view in views.primaries if view.me.importing and was_promoted(view))
        if any(claims_abandoned_imports(view) for view in successors):
            return  # a target has failed over, and its slots must stay open while it may be unreachable
        reachable_nodes = tuple(node for node in listed.nodes if node.name in views)
        reachable = listed._replace(nodes=reachable_nodes)
        if preflight.node_refusals(reachable, views, away_ids.values()):
            return
        with suppress(ClusterbootError):  # an error here must not hide that some members are unreachable
            await run.acquire_lock(views)
            reachable_names = views.keys()
            await settle_slots(run.fleet, reachable_names, views, self._mover)

    async def begin(self, goal: Goal) -> Goal:
        """Lock out other rebalances, finish what a killed run left behind, and return the updated goal.

        Raises Refused if another tool is moving slots, or if a slot cannot be moved.
        """
        run = self._run
        self._begun = True
        waited = await run.acquire_lock(goal.views)
        # Look again, because another run may have changed the cluster since the first look. The exception is
        # when nodes have to join and this run did not wait for the lock. The look after the join is then
        # enough.
        if waited or not goal.plan.steps:
            goal = await poll_goal(run)
        goal = await self.measure(goal)
        run.boost.adopt_lowered(goal.views)
        if waited or self._unserved is None:  # after a wait, the other run may have changed the counts
            self._unserved_task = asyncio.ensure_future(self._count_unserved_later(goal.views))
            run.exit_stack.callback(self._unserved_task.cancel)
            goal = await self._settle(goal, unserved_keys={})  # with None, it would count them right now
        else:
            goal = await self._settle(goal, self._unserved)
        # A node that still knows only itself will have joined by the time the mover runs.
        about_to_join = (name for name, view in goal.views.items() if len(view.peers) == 1)
        self._mover.joined = frozenset(about_to_join)
        return goal

    async def _count_unserved_later(self, views: Views) -> Mapping[str, int]:
        """Count the keys that clients cannot reach, while a new primary has to wait anyway."""
        await asyncio.sleep(_MEET_SECONDS)
        return await count_unserved_keys(self._run.fleet, views.values())

    async def _settle(self, goal: Goal, unserved_keys: Mapping[str, int] | None = None) -> Goal:
        """Finish open slots, and return the updated goal.

        `unserved_keys` has each node's number of keys that clients cannot reach, or is None if the keys have
        not been counted.
        """
        run = self._run
        self._frozen_targets.check(goal.views)
        if slots := open_slots.half_moved_slots(goal.views):
            slots_phrase = count_of(len(slots), "open slot")
            run.report(Note(f"found {slots_phrase}: checking whether another tool is moving slots"))
        if any(view.in_atomic_move for view in goal.views.values()):
            run.report(Note("slots are moving: waiting for the move to finish"))
        if unserved_keys:
            run.report(Note("clients cannot reach some keys: checking whether another tool is moving slots"))
        self._mover.joined = frozenset()  # from here on, even a new member may have flags from a move
        earlier_moves = set(self._saves.moves)
        had_work = await settle_slots(
            run.fleet, run.names, goal.views, self._mover, unserved_keys, run.served
        )
        if had_work:
            await self._saves.set_flags(set(self._saves.moves) - earlier_moves, goal.views)
            await resolve_disputes(run.fleet, run.actor, run.names)
            self.planned_moves = ()
            self.settled_slots = True
            self._disk_update.due = True
            return await poll_goal(run)
        return goal

    def next_stage(self, goal: Goal) -> Work | None:
        """Return the work that runs the next stage of `goal`, or None after the last stage.

        Raises Refused if slots had to stay open and the next stage has no other work. A slot stays open if a
        key cannot move (see `WindowState.stuck`).
        """
        stuck = self._mover.stuck
        stage = goal.stages[0] if goal.stages else ()
        if stuck:
            other_work = [step for step in stage if not self._moves_only_stuck_slots(step)]
            if not other_work:  # this includes the case that no stage is left
                distinct_problems = dict.fromkeys(stuck.values())
                raise error_from(distinct_problems)
        if work := self._saves.work_after_loss(goal.views):
            return work
        remaining_moves = _move_steps(chain(*goal.stages))
        if not remaining_moves:
            if work := self._saves.work_after_moves(goal.views):
                return work
            if self._disk_update.due:
                return self._disk_update
        if not goal.stages:
            return self._retired_servers.next_work()
        if work := self._saves.work_before(stage, goal.views):
            return work
        return self._run_stage

    def _moves_only_stuck_slots(self, step: Step) -> bool:
        return isinstance(step, MoveSlots) and set(step.slots) <= self._mover.stuck.keys()

    async def warn_of_unsaved(self) -> None:
        """Warn about moved keys that are not on disk when the run stops early."""
        await self._saves.warn_of_unsaved()

    def stops(self) -> StopReport:
        """Return the state of the retired nodes' servers."""
        return self._retired_servers.report()

    async def _run_stage(self, goal: Goal) -> Goal:
        """Run the next stage of `goal`, and return the goal after a new look at all nodes.

        If a node is lost during the stage, this method waits for the node and finishes the open slots. If a
        step fails and the new look shows no change that would explain the failure, the step's NodeFailed is
        raised. Any refusals from the new look are raised too.
        """
        run = self._run
        stage = goal.stages[0]
        if self._unserved_task is not None:
            # `begin` started to count keys in the background. Deal with the result before the stage runs.
            task = self._unserved_task
            self._unserved_task = None
            unserved_keys = None
            with suppress(NodeFailed):  # if the counting failed, `settle_slots` counts the keys again
                unserved_keys = await task
            has_counting_failed = unserved_keys is None
            if has_counting_failed or unserved_keys:
                return await self._settle(goal, unserved_keys)
        if self._has_lost_member_returned(goal.views):
            return await poll_goal(run)  # it has to be reset too, not only forgotten
        if isinstance(stage[0], Forget | Reset):
            run.report(Phase("retire", describe_stage(stage)))
        else:
            run.report(Phase("move", describe_stage(stage)))
        identities_before = _identities(goal.views)
        moved_before = self._mover.moved.slots
        try:
            try:
                await self._run_steps(stage, goal.views)
            finally:
                self._record_remaining_work(goal.stages, moved=self._mover.moved.slots - moved_before)
        except Refused as refused:
            causes = await self._refusal_causes(refused, goal.views)
            raise error_from(causes) from refused
        except NodeFailed as failed:
            views = await look_again(run)
            self._mover.count_arrived(views)
            self._frozen_targets.check(views)
            self._failed_stages += 1
            # SETSLOT is rejected if another tool is moving, or has moved, the same slots.
            setslot_rejected = any(problem.kind in _SETSLOT_KINDS for problem in failed.problems)
            jobs = await running_jobs(run.fleet, views)
            is_explained = bool(jobs) or _identities(views) != identities_before or setslot_rejected
            if not is_explained or self._failed_stages > _MAX_FAILED_STAGES:
                raise failed from failed.__cause__  # raise the error again, and keep its original cause
            goal = accept_goal(run, goal_for(run, views))
            return await self._settle(goal)
        goal = await poll_goal(run)
        self.unfinished = None
        # Settle again if a node has keys but no slots, or if a failover may have left keys on a node that
        # does not own their slots.
        unsettled = self._mover.failed_over or open_slots.slotless_nodes_with_keys(goal.views)
        if unsettled:
            return await self._settle(goal)
        return goal

    def _has_lost_member_returned(self, views: Views) -> bool:
        """Whether any node sees a retiring member that did not answer when the stages were planned."""
        silent_ids = {leaver.id for leaver in self._run.members.leaving.leavers if leaver.node is None}
        silent_ids -= self.gone
        return any(line.healthy and line.id in silent_ids for line in views.lines)

    def _record_remaining_work(self, stages: Sequence[Sequence[Step]], moved: int) -> None:
        """Record what is left if the run ends here. The first of `stages` has moved `moved` slots."""
        self.unfinished = unfinished_problem(stages, moved)
        is_last_stage = len(stages) == 1
        has_moved_all_slots = moved > 0 and moved == slot_count(stages[0])
        self.all_moved = is_last_stage and has_moved_all_slots

    async def _refusal_causes(self, refused: Refused, views: Views) -> Sequence[Problem]:
        """Return the problems that best explain why a stage was refused."""
        # The cause may be that another tool has started moving slots.
        with suppress(NodeFailed):  # a primary that has died must not hide the refusal
            jobs = await running_jobs(self._run.fleet, views)
            if refusals := foreign_job_refusals(jobs, views):
                return refusals
        if self._mover.stuck:
            return list(self._mover.stuck.values())
        return refused.problems

    async def _run_steps(self, stage: Sequence[Step], views: Views) -> None:
        run = self._run
        first_step = stage[0]
        # Check the new owners again, because earlier stages may have taken hours.
        await check_new_owners(run, stage, views)
        if isinstance(first_step, Failover):
            self.planned_moves = ()  # the new primary may have been empty when they were measured
            await fail_over(run.fleet, run.actor, first_step, views, self._report_waiting)
        elif isinstance(first_step, Detach):
            detaches = _detach_steps(stage)
            self.new_ids |= {step.node for step in detaches if step.changes_id}
            await detach(run.fleet, run.actor, detaches, views, warn=run.warn, report=run.report)
        elif isinstance(first_step, Replicate):
            steps = _replicate_steps(stage)
            for step in steps:
                self._saves.note_received(step.node)  # it gets its new shard's keys in the sync
            progress = run.deadline.note_progress
            boosted = run.request.boost and run.topology.boost
            await move_replicas(run.fleet, run.actor, run.boost, steps, views, progress, skip_delay=boosted)
        elif isinstance(first_step, MoveSlots):
            await self._move(_move_steps(stage), views)
        else:
            names = await retire(run, self._retired_servers, stage)  # Forget and Reset steps
            self.retired += tuple(name for name in names if name not in self.retired)

    def _report_waiting(self, reason: str) -> None:
        self._run.report(Note(reason))
        self._run.deadline.note_progress()

    async def _move(self, steps: list[MoveSlots], views: Views) -> None:
        run = self._run
        self._disk_update.due = True
        # `measure` planned the moves just before the first stage. Reuse that plan if it has the same steps.
        moves = self.planned_moves
        self.planned_moves = ()
        if [move.step for move in moves] != steps:
            # Measuring again may repeat the work of `measure`. The deadline counts the start of a measurement
            # as progress the first time, and later only if more slots have moved.
            run.deadline.note_progress(self._mover.moved.slots, key="measure")
            moves = await measure_moves(run.fleet, steps, views, self.contents, acceptance=run.acceptance)
        pairs = [(step.node, step.peer) for step in steps]
        for source, target in dict.fromkeys(pairs):  # each pair once, in order
            # Wait until the target's AOF is complete, because the source's AOF drops each key that moves.
            await wait_for_aof(run.fleet, views[target], run.report)
            await copy_functions(run.fleet, views[source], views[target])
        # A primary that loses its last slot would start replicating the node that got that slot, and so would
        # its replicas. To prevent that, turn off replica migration on these nodes during the move.
        emptied = _emptied_sources(steps, views)
        emptied_ids = {views[name].id for name in emptied}
        replicas = [name for name, view in views.items() if view.me.primary_id in emptied_ids]
        pinned = emptied + replicas
        await run.boost.borrow(pinned, migration=True)
        if run.request.boost and run.topology.boost:
            # Shorten the sources' job logs. This setting is reverted only once the cluster is Ready, because
            # a source may die during the move, and its replica may then finish the move.
            await run.boost.borrow(sources_slowed_by_job_log(moves, views), job_log=True)
        await self._saves.set_flags(pairs, views)
        await self._mover.run(moves, views)
        # Turn replica migration back on only after the pinned nodes know the slots' new owners. Otherwise a
        # replica could learn late that its primary's last slot has moved, and start replicating the target.
        for step in steps:
            if step.node in emptied:
                await wait_for_agreement(run.fleet, pinned, views[step.peer], step.slots)
        await run.boost.revert_borrowed(pinned)


def _identities(views: Views) -> dict[str, object]:
    """Return each node's run ID, primary and ID. A change shows a restart, a failover or a moved replica."""
    return {name: (view.run_id, view.me.primary_id, view.id) for name, view in views.items()}


def _emptied_sources(moves: Iterable[MoveSlots], views: Views) -> list[str]:
    """Return the primaries that give away all their slots in `moves`."""
    outgoing = group_pairs((step.node, step.slots) for step in moves)
    emptied = []
    for name, slots in outgoing.items():
        kept_slots = views[name].me.slots - union(slots)
        if not kept_slots:
            emptied.append(name)
    return emptied


def _receiving_nodes(moves: Iterable[MoveSlots], goal: Goal, leaving: Container[str]) -> list[View]:
    """Return the targets of `moves`, and the replicas that the targets will have after the last stage."""
    targets = {step.peer for step in moves}
    places = apply_steps(goal.target.places, chain(*goal.stages))
    receiving = []
    for name, place in places.items():
        shard_primary = place.primary or name
        if shard_primary in targets and name not in leaving:
            receiving.append(goal.views[name])
    return receiving


def _takeover_steps(goal: Goal) -> list[TakeOver]:
    return [step for step in goal.plan.steps if isinstance(step, TakeOver)]


def _move_steps(steps: Iterable[Step]) -> list[MoveSlots]:
    return [step for step in steps if isinstance(step, MoveSlots)]


def _replicate_steps(steps: Iterable[Step]) -> list[Replicate]:
    return [step for step in steps if isinstance(step, Replicate)]


def _detach_steps(steps: Iterable[Step]) -> list[Detach]:
    return [step for step in steps if isinstance(step, Detach)]
