"""One run of `up`: what was asked, how far it got, and how a look at all nodes becomes the next goal."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AsyncExitStack, suppress

from clusterboot import events
from clusterboot.addresses import Endpoint
from clusterboot.diagnosis.verdict import Verdict
from clusterboot.errors import Kind, NodeFailed, Problem, from_problems
from clusterboot.events import Event
from clusterboot.goal.examine import Goal, during_run, examine
from clusterboot.loop.act import Actor
from clusterboot.loop.extra_meets import one_sided_meets
from clusterboot.loop.lock import find_other_run, hold
from clusterboot.loop.look import look_at
from clusterboot.loop.meets import SentMeets
from clusterboot.loop.members import Members, find_members
from clusterboot.loop.request import Request
from clusterboot.loop.unserved_keys import unserved
from clusterboot.nodes.borrowed import lowered_nodes
from clusterboot.nodes.leftover_settings import changed_by_users
from clusterboot.nodes.memory import uneven_memory
from clusterboot.nodes.views import Views, number
from clusterboot.plan.contents import Contents
from clusterboot.plan.steps import Plan
from clusterboot.results import MoveReport, Transfer, UpResult, rows
from clusterboot.safety import preflight
from clusterboot.settings.boost import Boost
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Command

# The pause before a node that is away is asked again, in seconds.
RETRY_SECONDS = 0.2
# Max seconds for finding other runs when this one ends: before GRACE is over.
_OTHERS_SECONDS = 0.25


Work = Callable[[Goal], Awaitable[Goal]]
"""Brings the cluster nearer to the topology; returns the goal after a new look."""


class NoRebalance:
    """What a run without --rebalance does to a cluster beside forming it: nothing. `Rebalance` extends this.

    `gone` are the ids of nodes that are off for good, as a person knows, and `taken_over` is how the cluster
    stood once replicas had their places. `contents` are those of all slots, once they are known, `transfers`
    the moves that were measured last. `unfinished` says what is left while a stage is taken; with
    `all_moved`, only that all members agree. The nodes in `new_ids` are reset by this run, and join again.
    """

    def __init__(self, run: Run) -> None:
        """Begin with nothing done."""
        self._run = run
        self.gone: frozenset[str] = frozenset()
        self.taken_over: UpResult | None = None
        self.contents: Contents | None = None
        self.transfers: tuple[Transfer, ...] = ()
        self.moved = MoveReport()
        self.repaired = False
        self.retired: tuple[str, ...] = ()
        self.unfinished: Problem | None = None
        self.all_moved = False
        self.new_ids: set[str] = set()

    async def take_over_goal(self) -> Goal | None:
        """Return the goal that replicas take the place of nodes that are gone, if any have to."""
        return None

    async def finish_half_moved(self) -> None:
        """Finish what is half done though members are away."""

    async def unserved(self, goal: Goal) -> Mapping[str, int]:
        """Return how many keys each primary has that no client finds, where the run has to know it."""
        deleting = (view for view in goal.views.primaries if view.deletes_keys and not view.copy_of)
        return await unserved(self._run.fleet, deleting)

    async def others_at_work(self, goal: Goal) -> list[Problem]:
        """Return the refusals for others that do the same now."""
        return []

    def rights(self, goal: Goal) -> Iterable[tuple[str, Command]]:
        """Return what the users of all members have to be allowed, as harmless commands."""
        return ()

    def has_work(self, goal: Goal) -> bool:
        """Return whether there is anything to do but joining nodes."""
        return False

    async def measure(self, goal: Goal) -> Goal:
        """Find out what will be done; returns the goal then."""
        return goal

    def before_forming(self, goal: Goal) -> Work | None:
        """Return what has to be done before the cluster is formed."""
        return None

    def next_stage(self, goal: Goal) -> Work | None:
        """Return what is to be done next once the cluster is formed."""
        return None


class Run:
    """How far a run has got: `views`, `away` and `verdict` are of the last look, `goal` of the last plan.

    `members` has the topology, with those that are to leave.
    """

    def __init__(self, request: Request, *, dry_run: bool = False) -> None:
        """Begin with what was asked; a `dry_run` only looks."""
        self.request = request
        self.dry_run = dry_run
        self.members = Members(request.topology, request.topology)
        self.deadline = request.deadline
        self.boost = Boost(request.fleet, self.names, request.helper)
        self.actor = Actor(request.fleet, self.report)
        self.meets = SentMeets()
        self.handshakes: defaultdict[str, set[Endpoint]] = defaultdict(set)  # client addresses, by node
        self.views = Views()
        self.away: Mapping[str, Problem] = {}
        self.verdict: Verdict | None = None
        self.goal: Goal | None = None
        self.missing = Plan((), 1)  # at first
        self.rebalance = NoRebalance(self)
        self.lock = request.lock  # once this run, or its caller, holds the cluster
        self.at_end = AsyncExitStack()  # what is given back once the settings are restored
        self.last: Event | None = None  # that tells what the run does
        self.warned: dict[Problem, None] = {}
        self.warn(request.warnings)

    @property
    def fleet(self) -> Asker:
        """The connections to all nodes."""
        return self.request.fleet

    @property
    def topology(self) -> Topology:
        """The nodes of the file, and the members that take part until they have left."""
        return self.members.topology

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes of the topology."""
        return tuple(node.name for node in self.topology.nodes)

    @property
    def mesh_only(self) -> bool:
        """Whether the nodes are only joined."""
        return self.request.mesh_only or self.request.topology.slots == "none"

    def report(self, event: Event) -> None:
        """Report an event to the user; some show that the run has come nearer."""
        if not isinstance(event, events.Done | events.Warned):
            self.last = event
        match event:
            case events.Done(again=False, extra=False):
                self.deadline.progress(1, of=event.step)
            case events.Moved():
                self.deadline.progress(event.slots, event.keys, of="moves")
            case events.Looked():
                for view in self.views.values():
                    if synced := number(view.info.get("master_sync_read_bytes", "")):
                        self.deadline.progress(synced, of=(view.id, view.me.primary))
        self.request.report(event)

    def warn(self, problems: Iterable[Problem]) -> None:
        """Report each warning once, however often it is found."""
        for problem in problems:
            if problem not in self.warned:
                self.warned[problem] = None
                self.report(events.Warned(problem))

    async def hold(self, views: Views) -> bool:
        """Be the only run at work, unless the caller is; returns whether another one was until now."""
        if self.lock is not None:
            return False
        leaving = views.keys() - {node.name for node in self.members.own.nodes}
        self.lock = await self.at_end.enter_async_context(hold(self.fleet, views, self.warn, leaving))
        return self.lock.waited

    def looked(self, views: Views, away: Mapping[str, Problem], verdict: Verdict | None = None) -> None:
        """Keep what the last look has found."""
        self.views, self.away, self.verdict = views, away, verdict

    def follow(self, goal: Goal | None) -> None:
        """Go on with this goal."""
        if self.goal is None and goal is not None:
            self.missing = goal.everything
        self.goal = goal


async def look_again(run: Run) -> Views:
    """Look until all nodes answer in one look, so wait for those that restart; the caller bounds it."""
    assert run.goal is not None, "there was a first look"
    while True:
        own = run.members.own
        look = await look_at(run.fleet, [node.name for node in own.nodes])
        if not look.away:
            away = run.members.away
            members, views = await find_members(
                run.fleet, own, look.views, away=away, gone=run.rebalance.gone
            )
            # A member that has just stopped answering is waited for, like the others.
            if not members.away - away:
                run.members = members
                return views
        # The last views of nodes that are away are kept: without them the others would seem incomplete.
        verdict = run.goal.judge.verdict(look.views, look.away)
        run.looked(run.views.updated(look.views), look.away, verdict)
        run.report(events.Looked(verdict, tuple(look.away)))
        await asyncio.sleep(RETRY_SECONDS)


async def next_goal(run: Run, *, stuck: bool = False) -> Goal:
    """Return the goal after a new look; raises as `assess`."""
    return assess(run, examined(run, await look_again(run)), stuck=stuck)


def examined(run: Run, views: Views, before: Collection[Problem] = ()) -> Goal:
    """Return what `views` tell this run; `before` are the doubtful refusals of the look before."""
    rebalance, mesh_only = run.request.rebalance, run.mesh_only
    topology, leaving = run.topology, run.members.leaving
    known = run.rebalance.contents
    return examine(topology, views, leaving, known, rebalance=rebalance, mesh_only=mesh_only, before=before)


def assess(run: Run, goal: Goal, *, stuck: bool = False) -> Goal:
    """Take what a full look has found as the next goal, and return it.

    `stuck`: nothing has changed for so long that gossip alone will not help. Raises everything that forbids
    going on.
    """
    views, leaving, first = goal.views, run.members.leaving, run.goal is None
    if first:
        run.warn((*changed_by_users(views), *leaving.warnings))
        # Only once: how full a node is changes from look to look. With the flag it is about to change.
        run.warn(() if run.request.rebalance else uneven_memory(run.topology, views))
    ids = run.goal.judge.ids if run.goal is not None else {}
    ids = {name: node_id for name, node_id in ids.items() if name not in run.rebalance.new_ids}
    if problems := during_run(ids, views, goal.refusals, acted=bool(run.actor.done)):
        raise from_problems(problems)
    does_all = run.request.rebalance and not run.dry_run
    run.warn(warning for warning in goal.warnings if not (does_all and warning.kind is Kind.FOR_REBALANCE))
    if leaving.leavers and not run.request.rebalance:
        run.warn(leaving.pending())
    if stuck and goal.plan.groups == 1:
        # All nodes are connected, so the minimal plan has no MEET for nodes of which one knows the other.
        from clusterboot.diagnosis.bus import BusView

        unlisted = BusView(run.topology, views).unlisted()
        more = one_sided_meets(run.topology, views, unlisted)
        if unmeetable := preflight.met_at_loopback(run.topology, more, views):
            raise from_problems(unmeetable)
        goal = goal._replace(plan=Plan((*goal.plan.steps, *more), 1))
    if first or goal.plan.steps:
        run.report(events.Planned(goal.target, goal.everything if first else goal.plan))
    run.looked(views, {}, goal.judge.verdict(views))
    run.follow(goal)
    return goal


async def find_lowered(run: Run, seconds: float | None = _OTHERS_SECONDS) -> None:
    """Note which nodes a killed run has left lowered, to restore them.

    What a run at work has lowered or holds is not left over. Where that is not known within `seconds`, the
    next run finds out.
    """
    if lowered_nodes(run.views) and not run.dry_run:
        with suppress(NodeFailed, TimeoutError):
            async with asyncio.timeout(seconds):
                if await find_other_run(run.fleet, run.views, run.lock) is None:
                    run.boost.find_lowered(run.views)


def outcome(run: Run, plan: Plan | None = None) -> UpResult:
    """Return what a run did and how the cluster stands, whether or not the goal is reached.

    `plan` is what was missing at first; only after `assess` has set a goal.
    """
    goal, boost, rebalance = run.goal, run.boost.report(), run.rebalance
    assert goal is not None, "there is no outcome before the first look"
    assert run.verdict is not None, "the first look ends with a verdict"
    return UpResult(
        topology=run.topology,
        target=goal.target,
        plan=plan or goal.plan,
        verdict=run.verdict,
        nodes=rows(run.topology, goal.views, run.verdict, goal.judge.ids),
        steps=tuple(run.actor.done),
        boost=boost if boost.used or boost.reason else None,
        seconds=run.deadline.spent,
        dry_run=run.dry_run,
        mesh_only=run.mesh_only,
        warnings=tuple(run.warned),
        moved=rebalance.moved,
        retired=rebalance.retired,
        repaired=rebalance.repaired or bool(boost.restored),
        transfers=rebalance.transfers if run.dry_run else (),
    )
