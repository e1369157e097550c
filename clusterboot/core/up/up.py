"""An overview of `up`: look at every node, make the missing changes, and repeat until nothing is missing.

    look        at all nodes once they answer, and refuse anything unsafe before making any change
    take over*  promote the replicas of permanently lost primaries (--take-over)
    begin*      acquire the cluster lock, so that no other run moves slots, and finish interrupted moves
    save        before a step gives up a copy of the keys, make the nodes that keep those keys save to disk
    form        briefly lower the timers on new nodes, so that they find each other sooner; send the missing
                steps, such as MEET, and track them until the cluster is Ready
    revert      set the timers back to their original values
    stages*     fail over, reassign replicas, move slots with their keys, and remove retiring nodes; if a node
                crashes along the way, wait until the node returns or its replica takes over
    addresses   if a node has rejoined at a new address but still lists its former one, send it a MEET

    * only with --rebalance, on a live cluster

No matter how a run ends, the timers are reverted and then the lock is released. The missing steps are always
worked out from the nodes' current state, and a node with lowered timers stores their original values itself.
So a crash, Ctrl-C or a second `up` needs no special handling.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from clusterboot.core.control.grace import on_early_exit, revert_on_failure
from clusterboot.core.goal.examine import Goal
from clusterboot.core.plan.keepers import keepers
from clusterboot.core.results import UpResult
from clusterboot.core.up.final_result import add_outcome, final_error, final_result, preview
from clusterboot.core.up.first_goal import first_goal
from clusterboot.core.up.for_clients import warn_about_access
from clusterboot.core.up.form import form
from clusterboot.core.up.moved_nodes import send_meets_back
from clusterboot.core.up.request import UpRequest
from clusterboot.core.up.run import Run, UpHooks, Work, adopt_lowered, poll_goal
from clusterboot.events import Phase

__all__ = ["UpRequest", "dry_run", "up"]


async def up(request: UpRequest, hooks: type[UpHooks] = UpHooks) -> UpResult:
    """Turn a topology's nodes into a Ready cluster, and return what was done.

    With --meet-only, the goal is only a full mesh, in which every node sees every other. If a node rejects
    writes because its memory is full, the result reports that. For --rebalance, `hooks` is the subclass
    `Rebalance`.
    """
    async with start_run(request, hooks) as run:
        goal = await first_goal(run)
        if not run.rebalance.has_stages and keepers(goal.plan.steps, goal.views):
            # An unfinished rebalance has drained a primary, and the moved keys may be on disk only in that
            # primary's files. So the nodes that now have the keys must save before those files are replaced.
            from clusterboot.core.up.pending_saves import save_keepers

            goal = await save_keepers(run, goal)
        goal = await _do_all_work(run, goal)
        if await send_meets_back(run, goal.views):
            goal = await poll_goal(run)
            goal = await _do_all_work(run, goal)  # waits for the handshakes
        await warn_about_access(run, goal)
        return await final_result(run, goal)


async def dry_run(request: UpRequest, hooks: type[UpHooks] = UpHooks) -> UpResult:
    """Return what `up` would do, and change nothing."""
    async with start_run(request, hooks, dry_run=True) as run:
        goal = await first_goal(run)
        await warn_about_access(run, goal)
        measured_goal = await run.rebalance.measure(goal)
        return preview(run, measured_goal)


@asynccontextmanager
async def start_run(request: UpRequest, hooks: type[UpHooks], *, dry_run: bool = False) -> AsyncIterator[Run]:
    """Start a run and clean up after it: revert the nodes' timers, then release the lock.

    A run that stops early raises one of these errors: Refused if something is unsafe, NodeFailed if a node is
    unreachable or rejects a step, OutOfTime at the deadline, or Interrupted after a signal. The error lists
    every reason, and any timers that the next run has to revert. The error's `partial_result` holds the
    completed steps.
    """
    run = Run(request, dry_run=dry_run)
    run.rebalance = hooks(run)
    explain_error = partial(final_error, run)
    adopt_lowered_nodes = partial(adopt_lowered, run)
    reverting = revert_on_failure(run.boost, explain_error=explain_error, adopt_lowered=adopt_lowered_nodes)
    with on_early_exit(partial(add_outcome, run)):
        try:
            # These exit from right to left, so `exit_stack` releases the lock last.
            async with run.exit_stack, reverting, run.deadline.enforced():
                yield run
        except BaseException:
            run.warn(run.boost.warnings)
            raise


async def _do_all_work(run: Run, goal: Goal) -> Goal:
    while work := next_work(run, goal):
        goal = await work(goal)
    return goal


def next_work(run: Run, goal: Goal) -> Work | None:
    """Return the next piece of work, or None when nothing is left to do.

    `goal` holds each node's state as last polled, and the steps still needed to match the topology.
    """
    assert run.verdict is not None, "each look ends with a verdict"
    work = run.rebalance.before_forming(goal)
    if work:
        return work
    if goal.plan.steps or not run.verdict.ready:
        return partial(form, run)
    if run.boost.must_revert:
        return partial(revert_timers, run)
    return run.rebalance.next_stage(goal)


async def revert_timers(run: Run, goal: Goal) -> Goal:
    """Revert the nodes' timers.

    If a node stalls or fails during this, the cluster may no longer be Ready, so the nodes are polled again.
    """
    run.report(Phase("restore"))  # shown as "restore timers"; unrelated to the `restore` command
    stayed_stable = await run.boost.revert()
    run.warn(run.boost.warnings)
    if stayed_stable:
        return goal
    return await poll_goal(run)
