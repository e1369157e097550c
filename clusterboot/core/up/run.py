"""One run of `up`: its request, its progress, and how a look at all nodes becomes the next goal."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AsyncExitStack, suppress

from clusterboot import events
from clusterboot.base.addresses import Endpoint
from clusterboot.base.causes import Cause
from clusterboot.core.control.act import Actor
from clusterboot.core.control.boost import Boost
from clusterboot.core.control.lock import cluster_lock, find_other_run
from clusterboot.core.diagnosis.verdict import Verdict
from clusterboot.core.goal.examine import Goal, examine, mid_run_problems
from clusterboot.core.goal.node_rows import node_rows
from clusterboot.core.keys.unserved_keys import count_unserved_keys
from clusterboot.core.nodes.borrowed import lowered_nodes
from clusterboot.core.nodes.leftover_settings import unmarked_setting_warnings
from clusterboot.core.nodes.memory import uneven_memory_warnings
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.members import Members, find_members
from clusterboot.core.permissions import permission_filter
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.steps import Plan
from clusterboot.core.results import Forecast, MoveReport, PlannedMove, StopReport, UpResult
from clusterboot.core.safety import preflight
from clusterboot.core.up.extra_meets import one_sided_meets
from clusterboot.core.up.meets import SentMeets
from clusterboot.core.up.request import UpRequest
from clusterboot.errors import Kind, NodeFailed, Problem, raise_problems
from clusterboot.events import Event
from clusterboot.topology import Topology
from clusterboot.wire.ask import with_distance
from clusterboot.wire.replies import Command

# Seconds before retrying a node that is away.
RETRY_SECONDS = 0.2
# Max seconds to check for other runs when this run stops early. This must fit within GRACE_SECONDS.
_OTHER_RUNS_SECONDS = 0.25


Work = Callable[[Goal], Awaitable[Goal]]
"""A piece of work that brings the cluster closer to the topology, and returns the goal from a new look."""


class UpHooks:
    """The points at which `up` can do more than form a cluster. Most do nothing; `Rebalance` overrides them.

    `has_stages`: the goal includes the stages, which move slots.
    `gone`: the IDs of the nodes that the user declared permanently lost.
    `taken_over`: the state of the cluster after replicas have replaced the lost nodes.
    `takeover_forecast`: in a dry run, the expected outcome of that takeover and the stages after it.
    `contents`: what each slot contains, once that is known.
    `planned_moves`: the most recently measured moves.
    `unfinished`: during a stage, the problem that describes the remaining work.
    `all_moved`: all slots have moved, and the members only have to agree on the new owners.
    `new_ids`: the nodes that get a new ID because this run resets them and joins them again.
    """

    has_stages = False

    def __init__(self, run: Run) -> None:
        """Start with nothing done."""
        self._run = run
        self.gone: frozenset[str] = frozenset()
        self.taken_over: UpResult | None = None
        self.takeover_forecast: Forecast | None = None
        self.contents: SlotUsage | None = None
        self.planned_moves: tuple[PlannedMove, ...] = ()
        self.moved = MoveReport()
        self.settled_slots = False
        self.retired: tuple[str, ...] = ()
        self.unfinished: Problem | None = None
        self.all_moved = False
        self.new_ids: set[str] = set()

    def suggest(self, warnings: Iterable[Problem]) -> None:
        """Report warnings whose only purpose is to suggest --rebalance."""
        self._run.warn(warnings)

    def unfixed(self, warnings: Iterable[Problem]) -> Iterable[Problem]:
        """Return the warnings about anything that this run is not going to fix."""
        return warnings

    def gets_slots_back(self, view: View, lost: Mapping[str, int]) -> bool:
        """Return whether the run will first give a node the unassigned slots in which that node has keys.

        `lost` is the result of `count_unserved`.
        """
        return False

    async def take_over_goal(self) -> Goal | None:
        """Return the goal of replacing lost nodes with their replicas, if that is needed."""
        return None

    async def finish_half_moved(self) -> None:
        """Finish interrupted moves even though some members are away."""

    async def count_unserved(self, goal: Goal) -> Mapping[str, int]:
        """Count the keys that clients cannot reach, by primary.

        This checks only the primaries that may delete their keys in slots that they do not own.
        """
        deleting = (view for view in goal.views.primaries if view.deletes_unowned_keys and not view.copy_of)
        return await count_unserved_keys(self._run.fleet, deleting)

    async def other_run_refusals(self, goal: Goal) -> list[Problem]:
        """Return refusals for other runs or jobs that are moving slots right now."""
        return []

    def permission_probes(self, goal: Goal) -> Iterable[tuple[str, Command]]:
        """Return harmless commands that test the ACL permissions needed on each member."""
        return ()

    async def missing_stop_permissions(self, goal: Goal) -> list[Problem]:
        """Return the missing permissions that would keep a retired server from being stopped."""
        return []

    def has_work(self, goal: Goal) -> bool:
        """Return whether there is any work besides joining nodes."""
        return False

    async def measure(self, goal: Goal) -> Goal:
        """Measure the planned work, and return the updated goal."""
        return goal

    def before_forming(self, goal: Goal) -> Work | None:
        """Return the work to do before the cluster is formed."""
        return None

    def next_stage(self, goal: Goal) -> Work | None:
        """Return the next piece of work once the cluster is formed."""
        return None

    async def warn_of_unsaved(self) -> None:
        """Warn about moved keys that are not on disk when the run stops early."""

    def stops(self) -> StopReport:
        """Return the state of the retired nodes' servers."""
        return StopReport()


class Run:
    """The state of a run.

    `views`, `away` and `verdict` come from the last look. `goal` comes from the last plan. `members` holds
    the topology, including retiring members.
    """

    def __init__(self, request: UpRequest, *, dry_run: bool = False) -> None:
        """Start a run for `request`; a `dry_run` changes nothing."""
        self.request = request
        self.dry_run = dry_run
        self.mesh_only = request.mesh_only or request.topology.slots == "none"  # only join the nodes
        self.members = Members(listed=request.topology, topology=request.topology)
        self.fleet = request.fleet
        self.deadline = request.deadline
        self.boost = Boost(request.fleet, self.names, request.helper)
        self.actor = Actor(request.fleet, self.report)
        self.meets = SentMeets()
        # For each node, the client addresses of the peers that it was seen in a handshake with.
        self.dialed: defaultdict[str, set[Endpoint]] = defaultdict(set)
        self.first_syncs: dict[str, int] = {}  # each node's sync_full at the start
        self.views = Views()
        self.away: Mapping[str, Problem] = {}
        self.verdict: Verdict | None = None
        self.goal: Goal | None = None
        self.initial_plan = Plan(steps=(), groups=1)  # the steps that were missing at the start
        self.served = request.served  # the slots that had an owner in any look
        self.given_up: tuple[Problem, ...] = ()  # warnings about redundancy that the run gives up
        self.rebalance = UpHooks(self)
        self.lock = request.lock  # set once this run or its caller has locked the cluster
        self.exit_stack = AsyncExitStack()  # resources to release after the settings are reverted
        self.last_event: Event | None = None  # the last event that shows what the run is doing
        self.warnings = events.Warnings(self.report)
        self.only_blocking = permission_filter(
            self.warnings, dry_run=dry_run and not request.needs_permissions
        )
        self.acceptance = request.acceptance
        self.warn = self.warnings.add
        self.warn(request.warnings)

    @property
    def topology(self) -> Topology:
        """The nodes in the topology file, plus retiring members until they are removed."""
        return self.members.topology

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes in the topology."""
        return self.topology.names

    def report(self, event: Event) -> None:
        """Report an event to the user. Some events also count as progress for the deadline."""
        if not isinstance(event, events.StepDone | events.Warned):
            self.last_event = event
        match event:
            case events.StepDone(resent=False, extra=False):
                self.deadline.note_progress(1, key=event.step)  # each step counts only once
            case events.MoveProgress():
                self.deadline.note_progress(event.slots, event.keys, key="moves")
            case events.Looked():  # the bytes that replicas have read in a full sync
                for view in self.views.values():
                    synced_bytes = to_int(view.info.get("master_sync_read_bytes", ""))
                    if synced_bytes:
                        replica_and_primary = (view.id, view.me.primary_id)
                        self.deadline.note_progress(synced_bytes, key=replica_and_primary)
        self.request.report(event)

    async def acquire_lock(self, views: Views) -> bool:
        """Lock the cluster, unless this run has the lock. Return whether it had to wait for another run."""
        if self.lock is not None:
            return False
        leaving = views.keys() - set(self.members.listed.names)
        lock = cluster_lock(self.fleet, views, self.warn, leaving)
        self.lock = await self.exit_stack.enter_async_context(lock)
        return self.lock.waited

    def record_look(self, views: Views, away: Mapping[str, Problem], verdict: Verdict | None = None) -> None:
        """Store the results of the last look."""
        self.views = views
        self.away = away
        self.verdict = verdict

    def set_goal(self, goal: Goal | None) -> None:
        """Make `goal` the current goal."""
        is_first = self.goal is None
        if is_first and goal is not None:
            self.initial_plan = goal.full_plan
            counts = {name: view.info.get("sync_full", "") for name, view in goal.views.items()}
            self.first_syncs = {name: to_int(count) for name, count in counts.items()}
        self.goal = goal


async def look_again(run: Run) -> Views:
    """Poll until all nodes answer in the same look.

    If a node is restarting, this waits until the node is back. The caller limits the time.
    """
    assert run.goal is not None, "there was a first look"
    while True:
        listed = run.members.listed
        look = await look_at(run.fleet, listed.names)
        if not look.away:
            already_away = run.members.away  # retiring members only; all listed nodes have answered
            gone = run.rebalance.gone
            members, views = await find_members(run.fleet, listed, look.views, away=already_away, gone=gone)
            if members.leaving.removal_refusals and already_away:
                # Other nodes see a retiring member that did not answer before, so it may be back.
                members, views = await find_members(run.fleet, listed, look.views, gone=gone)
            # If a retiring member has just stopped answering, or is loading, wait for it like any other node.
            newly_away = members.away - already_away
            is_loading = any(problem.cause is Cause.LOADING for problem in members.leaving.removal_refusals)
            if not newly_away and not is_loading:
                run.members = members
                return views
        # A listed node or a retiring member is away, so report this look and try again. Keep the last views
        # of nodes that are away. Without them, the other nodes would seem to lack peers.
        verdict = run.goal.judge.verdict(look.views, look.away)
        run.record_look(run.views.with_views(look.views), look.away, verdict)
        run.report(events.Looked(verdict, away=tuple(look.away)))
        await asyncio.sleep(RETRY_SECONDS)


async def poll_goal(run: Run, *, stuck: bool = False) -> Goal:
    """Return the goal from a new look. Raises all problems that prevent the run from continuing."""
    views = await look_again(run)
    return accept_goal(run, goal_for(run, views), stuck=stuck)


def goal_for(run: Run, views: Views, seen_before: Collection[Problem] = ()) -> Goal:
    """Return this run's goal for `views`. `seen_before` has the previous look's unconfirmed refusals."""
    if run.request.no_clients:
        views = views.without_clients()
    return examine(
        run.topology,
        views,
        run.members.leaving,
        run.rebalance.contents,
        rebalance=run.rebalance.has_stages,
        mesh_only=run.mesh_only,
        seen_before=seen_before,
    )


def accept_goal(run: Run, goal: Goal, *, stuck: bool = False) -> Goal:
    """Adopt the result of a full look as the next goal, and return it.

    `stuck` means that nothing has changed for so long that gossip alone will not help. Raises all problems
    that prevent the run from continuing.
    """
    views = goal.views
    leaving = run.members.leaving
    is_first = run.goal is None
    if is_first:
        run.warn((*unmarked_setting_warnings(views), *leaving.warnings))
        # Check the memory only in the first goal. Memory use fluctuates, so later checks would warn again.
        run.rebalance.suggest(uneven_memory_warnings(run.topology, views))
    # Each node must still have its earlier ID, unless this run has reset the node.
    earlier_ids = run.goal.judge.ids if run.goal is not None else {}
    expected_ids = {
        name: node_id for name, node_id in earlier_ids.items() if name not in run.rebalance.new_ids
    }
    raise_problems(mid_run_problems(expected_ids, views, goal.refusals, acted=bool(run.actor.done)))
    # This comes after the refusals, because a refused run gives up no redundancy.
    if is_first and run.rebalance.has_work(goal):
        _warn_about_outcome(run, goal)
    warnings = run.rebalance.unfixed(goal.warnings)
    if any(problem.kind is Kind.FEW_PRIMARIES for problem in run.given_up):
        # Drop the goal's warning about too few primaries, because `run.given_up` already has one.
        warnings = [problem for problem in warnings if problem.kind is not Kind.FEW_PRIMARIES]
    run.warn(warnings)
    if leaving.leavers:
        run.rebalance.suggest(leaving.pending_warnings())
    all_connected = goal.plan.groups == 1
    if stuck and all_connected:
        goal = _with_one_sided_meets(run, goal)
    if is_first:
        run.report(events.Planned(target=goal.target, plan=goal.full_plan))
    elif goal.plan.steps:
        run.report(events.Planned(target=goal.target, plan=goal.plan))
    run.served |= views.served_slots
    run.record_look(views, away={}, verdict=goal.judge.verdict(views))
    run.set_goal(goal)
    return goal


def _with_one_sided_meets(run: Run, goal: Goal) -> Goal:
    """Return the goal with MEETs for the pairs in which only one node knows the other.

    All nodes are already connected, directly or indirectly, so the minimal plan has no MEETs.
    """
    from clusterboot.core.diagnosis.bus import BusView

    one_sided_pairs = BusView(run.topology, goal.views).one_sided_pairs()
    meets = one_sided_meets(run.topology, goal.views, one_sided_pairs)
    raise_problems(preflight.loopback_refusals(run.topology, meets, goal.views))
    plan = Plan(steps=(*goal.plan.steps, *meets), groups=1)
    return goal._replace(plan=plan)


def forecast_for(run: Run, goal: Goal) -> Forecast:
    """Return the cluster as it is, and as the run will leave it."""
    from clusterboot.core.goal.forecast import forecast_run

    leavers = run.members.leaving.leavers
    contents = run.rebalance.contents
    return forecast_run(run.topology, goal, leavers, contents, rebalance=run.rebalance.has_stages)


def _warn_about_outcome(run: Run, goal: Goal) -> None:
    from clusterboot.core.goal.pins import pin_warnings
    from clusterboot.core.goal.side_effects import stopped_write_warnings

    forecast = forecast_for(run, goal)
    warn_about_redundancy(run, run.topology, forecast, goal.views)
    run.warn(pin_warnings(run.topology, forecast, goal.views))
    run.warn(stopped_write_warnings(goal.target.places, forecast.steps, goal.views))


def warn_about_redundancy(run: Run, topology: Topology, forecast: Forecast, views: Views) -> None:
    """Warn about the redundancy that the run will give up, while the user can still stop the run.

    A dry run has these warnings only in its result.
    """
    from clusterboot.core.goal.redundancy import redundancy_warnings
    from clusterboot.core.goal.side_effects import lost_aof_warnings

    run.given_up = (*redundancy_warnings(topology, forecast), *lost_aof_warnings(topology, forecast, views))
    if not run.dry_run:
        run.warn(run.given_up)


async def adopt_lowered(run: Run, seconds: float = _OTHER_RUNS_SECONDS) -> None:
    """Record the nodes where a killed run left the timers lowered, so that this run reverts those timers.

    If another run is active, the lowered settings are in use and must not be reverted. If the check for
    active runs takes longer than `seconds`, reverting is left to the next run.
    """
    if lowered_nodes(run.views) and not run.dry_run:
        with suppress(NodeFailed, TimeoutError):
            async with asyncio.timeout(with_distance(run.fleet, seconds)):
                other_run = await find_other_run(run.fleet, run.views, run.lock)
                if other_run is None:
                    run.boost.adopt_lowered(run.views)


def result_so_far(run: Run, plan: Plan | None = None) -> UpResult:
    """Return what the run did and the state of the cluster, whether or not the goal was reached.

    `plan` has the steps that were missing at the start; without it, the result has the current goal's plan.
    Call this only after `accept_goal` has set a goal.
    """
    goal = run.goal
    boost = run.boost.report()
    rebalance = run.rebalance
    assert goal is not None, "there is no outcome before the first look"
    assert run.verdict is not None, "the first look ends with a verdict"
    warnings = dict.fromkeys(
        (*run.given_up, *run.acceptance.warnings, *run.warnings)
    )  # without repeats, in order
    has_boost_news = boost.used or bool(boost.reason)
    return UpResult(
        topology=run.topology,
        target=goal.target,
        plan=plan or goal.plan,
        verdict=run.verdict,
        nodes=node_rows(run.topology, goal.views, run.verdict, goal.judge.ids),
        steps=tuple(run.actor.done),
        boost=boost if has_boost_news else None,
        seconds=run.deadline.elapsed,
        dry_run=run.dry_run,
        mesh_only=run.mesh_only,
        warnings=tuple(warnings),
        given_up=run.given_up,
        moved=rebalance.moved,
        retired=rebalance.retired,
        stops=rebalance.stops(),
        cleaned_up=rebalance.settled_slots or bool(boost.restored),
        planned_moves=rebalance.planned_moves if run.dry_run else (),
    )
