"""`up` on one screen: look at every node, do what is missing, and look again, until nothing is missing.

    look        at all nodes once they answer, and refuse what is unsafe: nothing has been changed so far
    take over*  promote replicas of primaries that are permanently lost (--take-over)
    begin*      take the lock of the cluster, so that no other run moves slots, and finish half-moved slots
    form        lower the timers of new nodes for a moment, so that they find each other sooner; send the
                missing steps, such as MEET, and follow them until the cluster is Ready
    restore     give the nodes their own timers back
    stages*     failovers, replicas for other primaries, slots with their keys, members that leave; if a node
                dies in the meantime, wait for its replica to take over or for its return

    * only with --rebalance, on a cluster that serves

However a run ends, the nodes get their own timers back, and then the lock is released. The missing steps are
worked out from the nodes each time, and a node remembers its own timers while they are lowered. So a crash,
Ctrl-C or a second `up` is not a special case.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from clusterboot.events import Phase
from clusterboot.goal.examine import Goal
from clusterboot.loop.final_result import final_result, preview, why_ended, with_outcome
from clusterboot.loop.first_goal import first_goal
from clusterboot.loop.form import form
from clusterboot.loop.request import Request
from clusterboot.loop.run import Run, Work, find_lowered, next_goal
from clusterboot.results import UpResult
from clusterboot.settings.grace import borrowing

__all__ = ["Request", "dry_run", "up"]


async def up(request: Request) -> UpResult:
    """Bring the nodes of a topology to Ready (with --meet-only: to a full mesh), and return what was done.

    The result says so if the memory of a node is full, so that the cluster takes no writes there.
    """
    async with running(request) as run:
        goal = await first_goal(run)
        while work := next_work(run, goal):
            goal = await work(goal)
        return await final_result(run, goal)


async def dry_run(request: Request) -> UpResult:
    """Return what `up` would do, and change nothing."""
    async with running(request, dry_run=True) as run:
        goal = await first_goal(run)
        return preview(run, await run.rebalance.measure(goal))


@asynccontextmanager
async def running(request: Request, *, dry_run: bool = False) -> AsyncIterator[Run]:
    """Begin a run, and clean up after it: the nodes get their own timers back, then the lock is released.

    If the run ends early, the error has every reason and, as `outcome`, the steps that were done. It is
    Refused if something is unsafe, NodeFailed if a node is away or refuses a step, OutOfTime at the deadline,
    Interrupted after a signal. It names timers that could not be restored; the next run restores them.
    """
    run = Run(request, dry_run=dry_run)
    if request.rebalance:
        from clusterboot.rebalance.rebalance import Rebalance

        run.rebalance = Rebalance(run)
    try:
        restoring = borrowing(run.boost, partial(why_ended, run), partial(find_lowered, run))
        async with run.at_end, restoring, run.deadline.enforced():
            yield run
    except BaseException as ended:
        raise with_outcome(run, ended) from ended.__cause__


def next_work(run: Run, goal: Goal) -> Work | None:
    """Return the next work; None when nothing is left to do.

    The `goal` has the views of the last look, and the steps that lead from there to the topology.
    """
    assert run.verdict is not None, "each look ends with a verdict"
    if work := run.rebalance.before_forming(goal):
        return work
    if goal.plan.steps or not run.verdict.ready:
        return partial(form, run)
    if run.boost.must_restore:
        return partial(restore, run)
    return run.rebalance.next_stage(goal)


async def restore(run: Run, goal: Goal) -> Goal:
    """Give the nodes their own timers back.

    If a node has stalled or failed in the meantime, the cluster may not be Ready any more.
    """
    run.report(Phase("restore"))
    calm = await run.boost.restore()
    run.warn(run.boost.warnings)
    return goal if calm else await next_goal(run)
