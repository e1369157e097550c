"""An overview of `roll`, which restarts a live cluster one group at a time.

A group is all nodes that get the same command: one node, or all nodes of a host or a zone.

    look         the cluster must be Ready, no other run may be active, and no earlier run may have stopped
                 at a node that is still weakened
    save         rescue any keys that a node has outside the slots that it serves; a restart would delete them
    step         either fail over to a replica, once that replica has its keys on disk, or restart a group
                 with the user's command; former primaries first redirect their clients for a while
    wait         until the servers are new processes and have loaded their data, those without a volume have
                 rejoined, the cluster is Ready again, and the group's AOFs are complete
    compare      the nodes' users and settings with those from before their restart, and stop if a node is
                 weakened (`roll/weakened_nodes`)
    switch back  at the end, until the primaries persist their keys as well as at the start, and are as well
                 spread over zones and hosts

After each step, `roll` polls the nodes again, and stops if anything seems wrong. `roll/restart_order` chooses
the next step. `roll` calls `up` to wait for Ready, and to move the slots off a primary that has no replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import chain

from clusterboot import errors
from clusterboot.base.wording import count_of
from clusterboot.core.control.grace import on_early_exit
from clusterboot.core.keys.unserved_keys import count_unserved_keys, unserved_warnings
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.core.results import RollResult, UpResult
from clusterboot.errors import Exit, Kind, Problem, Refused, raise_problems
from clusterboot.events import Note, Phase
from clusterboot.resize.roll import restart_order
from clusterboot.resize.roll.checks import check_next_steps, check_plan, refuse_other_run
from clusterboot.resize.roll.failovers import Failovers
from clusterboot.resize.roll.last_restart import last_restarted
from clusterboot.resize.roll.layouts import with_current_slots, with_emptied_primary
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.restart_group import drain, noticing_demotion, restart_group
from clusterboot.resize.roll.restart_log import RestartLog
from clusterboot.resize.roll.restart_order import (
    Group,
    Step,
    SwitchBack,
    barred_warnings,
    describe_step,
    upgrade_note,
)
from clusterboot.resize.roll.resume import finish_last_restart
from clusterboot.resize.roll.switching_back import SwitchingBack
from clusterboot.resize.roll.up_runs import current_views, holding_lock, run_up, wait_until_ready
from clusterboot.topology.machines import with_machines
from clusterboot.wire.ask import now


async def roll(request: RollRequest) -> RollResult:
    """Restart all nodes that are not done yet, and return what was done.

    Raises Refused before the first step if the cluster is not Ready, or if it cannot spare one of the groups
    during that group's restart. If anything seems wrong later, raises NodeFailed or OutOfTime before touching
    another node. The error's `partial_result` holds the completed steps.
    """
    run = _Run(request)
    with on_early_exit(run.add_outcome):
        request.report(Phase("look", count_of(len(request.topology.nodes), "node")))
        await refuse_other_run(request)
        if request.since is not None:
            await finish_last_restart(request, request.since)
        views = await run.first_look()
        await run.check(views)
        if request.dry_run:
            return run.forecast(views)
        async with holding_lock(run.request, views) as locked, run.warning_if_stopped():
            run.request = locked
            await run.save_unserved_keys()
            await run.restart_groups()
            await run.move_slots_back()
            await run.switch_back()
    return run.result()


class _Run:
    """The stages of one run, and what it has done so far."""

    def __init__(self, request: RollRequest) -> None:
        self.request = request
        self._result = RollResult(request.topology, steps=(), left=(), nodes=(), dry_run=request.dry_run)
        self._start = now()
        self._log = RestartLog(request.fleet, request.topology, request.report, request.acceptance)
        self._failovers = Failovers(request, self._log.warnings.add)
        self._selected = frozenset(request.nodes or request.topology.names)
        self._finished: frozenset[str] = frozenset()  # the selected nodes that are done
        self._switching_back: SwitchingBack  # set by `first_look`
        self._to_recheck: Collection[Group] = ()  # see `_check_earlier_run`

    @property
    def _skipped(self) -> frozenset[str]:
        """The nodes that need no restart, or no further one."""
        not_selected = frozenset(self.request.topology.names) - self._selected
        return not_selected | self._finished

    def _plan(self, views: Views) -> tuple[Step, ...]:
        return self._plan_with(views, self._switching_back.goal)

    def _plan_with(self, views: Views, switch_back: SwitchBack) -> tuple[Step, ...]:
        request = self.request
        return restart_order.plan_restarts(
            request.topology, views, self._skipped, request.groups, switch_back
        )

    async def first_look(self) -> Views:
        """Wait for Ready, and find out which nodes are done and how the primaries are spread."""
        request = self.request
        up_result = await wait_until_ready(request)
        self._log.warnings.add(
            problem for problem in up_result.warnings if problem.kind is Kind.NOT_PERMITTED
        )
        self._update(up_result)
        # Remember which nodes are barred from elections, because a restart drops a bar set at runtime.
        topology = request.topology._replace(barred=up_result.topology.barred)
        machines = {node.name: node.machine for node in up_result.topology.nodes}
        self.request = replace(request, topology=with_machines(topology, machines))
        views = await current_views(request)
        self._finished = restart_order.restarted_nodes(
            views, since=request.since, now=request.time(), named=request.nodes
        )
        skipped = self._skipped
        self._result = self._result._replace(left=tuple(name for name in topology.names if name in skipped))
        resumed = request.since is not None or bool(self._finished)
        self._switching_back = SwitchingBack(self.request, views, self._finished, resumed=resumed)
        await self._switching_back.update(views, self._plan_with)
        await self._failovers.note_primaries(view.name for view in views.primaries if view.me.slots)
        if resumed:
            await self._failovers.resume(views.only(self._finished), self._plan(views))
        return views

    async def check(self, views: Views) -> None:
        """Raise an error if anything forbids the run. Changes nothing."""
        steps = self._plan(views)
        await self._check_earlier_run(steps, views)
        await check_plan(self.request, steps, views, self._log.warnings)
        self._result = await _save_unserved(self.request, self._result, views, dry_run=True)

    async def _check_earlier_run(self, steps: Sequence[Step], views: Views) -> None:
        """Raise Refused if an earlier run has stopped at nodes that are still weakened.

        If the first step restarts those nodes, that may repair them. They are then checked after that step.
        """
        restarted = last_restarted(views, self.request.all_groups, self._finished)
        self.request.acceptance.unseen_restarts = self._skipped.intersection(
            chain(self._finished, *restarted)
        )
        problems = await self._log.weakened_earlier(restarted, views, self._skipped)
        first_to_restart = steps[0].nodes if steps and isinstance(steps[0], Restart) else ()
        if any(problem.node not in first_to_restart for problem in problems):
            raise Refused(*(problem._replace(exit=Exit.REFUSED) for problem in problems))
        if problems:
            self._to_recheck = restarted

    def forecast(self, views: Views) -> RollResult:
        """Return the result of a dry run."""
        steps = self._plan(views)
        notes = (upgrade_note(views[step.node]) for step in steps if isinstance(step, Restart))
        for note in notes:
            if note:
                self.request.report(Note(note))
                break  # once is enough
        self._log.warnings.add(barred_warnings(steps, views))
        self._log.warnings.add(self._switching_back.warnings_after(steps))
        return self.result()._replace(steps=steps)

    @asynccontextmanager
    async def warning_if_stopped(self) -> AsyncIterator[None]:
        """If the block stops early, warn about the shards that have yet to switch back."""
        try:
            yield
        except (errors.ClusterbootError, asyncio.CancelledError):
            self._log.warnings.add(await self._switching_back.early_stop_warnings())
            raise

    async def save_unserved_keys(self) -> None:
        """Save the keys that a restart would delete."""
        # Wait for Ready again. Since the first look, another run may have made changes and been killed.
        self._update(await wait_until_ready(self.request))
        views = await current_views(self.request)
        self._result = await _save_unserved(self.request, self._result, views)

    async def restart_groups(self) -> None:
        """Plan from a new look and take the first step, until all nodes are done."""
        while self._finished != self._selected:
            views = await current_views(self.request)
            await self._switching_back.check_next_successor(views, self._plan_with)
            steps = self._plan(views)
            check_next_steps(self.request, steps, views)
            self.request.before_step()
            step = steps[0]
            if isinstance(step, Failover):
                self.request.report(Phase("roll", describe_step(step)))
                warnings = barred_warnings(steps, views)
                self._log.warnings.add(problem for problem in warnings if problem.node == step.node)
                await self._fail_over(step, views)
            else:
                await self._restart(step, views)

    async def _fail_over(self, step: Failover, views: Views) -> None:
        await self._failovers.run(step, views)
        self._result = self._result._replace(steps=(*self._result.steps, step))

    async def _restart(self, step: Restart, views: Views) -> None:
        def record(name: str) -> None:
            steps = (*self._result.steps, step._replace(node=name))
            left = tuple(other for other in self._result.left if other != name)
            self._result = self._result._replace(steps=steps, left=left)

        skipped = self._skipped
        groups = self.request.groups
        position = 1 + sum(1 for group in groups if skipped.issuperset(group))
        self.request.report(Phase("roll", f"{describe_step(step, skipped)} ({position} of {len(groups)})"))
        async with noticing_demotion(self.request, step, views):
            request, views = await drain(self.request, step, views, self._failovers.usage)
        required = [name for name in step.nodes if name not in skipped]
        up_result = await restart_group(
            request,
            step,
            views,
            required=required,
            finished=self._finished,
            log=self._log,
            record=record,
        )
        self._update(up_result)
        self._finished = self._finished.union(required)
        self._switching_back.note_restart(step.nodes)
        views = await current_views(request)
        await self._log.check_losses(views)
        raise_problems(await self._log.weakened_earlier(self._to_recheck, views, self._skipped))
        self._to_recheck = ()

    async def move_slots_back(self) -> None:
        """Give the primaries that were emptied for their restart their slots again."""
        if not any(isinstance(step, Restart) and step.emptied for step in self._result.steps):
            return
        self.request.report(Phase("move", "move slots back to match the topology"))
        views = await current_views(self.request)
        # With `name=None`, no primary is emptied, and the slots are as in the topology file.
        topology = with_emptied_primary(self.request.topology, views, name=None)
        self._update(await run_up(self.request, topology, rebalance=True))

    async def switch_back(self) -> None:
        """Give the shards primaries that persist as before, and spread the primaries out again.

        These failovers are planned only once, because one of them may be useful only together with the next.
        """
        request = self.request
        views = await current_views(request)
        await self._switching_back.update(views, self._plan_with)
        ranks = self._switching_back.goal.ranks
        steps = self._plan(views)
        for step in steps:
            assert isinstance(step, Failover), "all nodes are done"
            views = await current_views(request)
            check_next_steps(request, [step], views)
            request.before_step()
            purpose = "spread the primaries" if ranks[step.node] == ranks[step.peer] else "persist as before"
            request.report(Phase("roll", f"{describe_step(step)}, to {purpose}"))
            await self._fail_over(step, views)
            self._update(await run_up(request, request.topology))
        self._log.warnings.add(self._switching_back.warnings_after(steps))

    def _update(self, up_result: UpResult) -> None:
        self._result = _with_up_result(self._result, up_result)

    def result(self) -> RollResult:
        """Return what the run has done so far."""
        warnings = _distinct([*self.request.acceptance.warnings, *self._log.warnings, *self._result.warnings])
        changes = tuple(self._log.changes)
        return self._result._replace(seconds=now() - self._start, changes=changes, warnings=warnings)

    def add_outcome(self, error: errors.ClusterbootError) -> None:
        """Store the result so far in an error that stops the run."""
        if isinstance(error.partial_result, UpResult):
            self._update(error.partial_result)
        error.partial_result = self.result()


def _with_up_result(result: RollResult, up_result: UpResult) -> RollResult:
    """Return the result with the nodes and warnings from `up`, keeping earlier warnings about keys."""
    lasting = [problem for problem in result.warnings if problem.kind is Kind.KEYS_AT_RISK]
    # Drop the warnings about failovers, because `roll` caused the failovers itself.
    warnings = [problem for problem in up_result.warnings if problem.kind is not Kind.FAILOVER]
    # Drop the warnings about redundancy that was given up. A primary that `roll` empties gets its slots back.
    warnings = [problem for problem in warnings if problem not in up_result.given_up]
    # The reasons why the cluster is not Ready become mere warnings, which do not affect the exit status.
    warnings += [reason._replace(exit=Exit.DONE) for reason in up_result.verdict.reasons]
    return result._replace(nodes=up_result.nodes, warnings=_distinct(lasting + warnings))


def _distinct(problems: Sequence[Problem]) -> tuple[Problem, ...]:
    """Return the problems in their order, without duplicates."""
    return tuple(dict.fromkeys(problems))


async def _save_unserved(
    request: RollRequest, result: RollResult, views: Views, *, dry_run: bool = False
) -> RollResult:
    """Save any keys that a node has outside the slots that it serves. Newer servers drop them at startup.

    The keys move to their slot's owner, or to a file. No slot that is being served changes its owner. Raises
    NodeFailed if a node does not report whether it has such keys, and Refused if some keys were not saved.
    """
    unserved = await count_unserved_keys(request.fleet, views.values())
    if not unserved:
        return result
    topology = with_current_slots(request.topology, views)
    up_result = await run_up(request, topology, rebalance=True, dry_run=dry_run)
    if not dry_run:
        views_after = await current_views(request)
        still_unserved = await count_unserved_keys(request.fleet, views_after.values())
        warnings = unserved_warnings(views_after, still_unserved)
        raise_problems(problem._replace(exit=Exit.REFUSED) for problem in warnings)
    return _with_up_result(result, up_result)
