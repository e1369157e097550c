"""The failovers of one run of `roll`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from clusterboot.base.wording import duration
from clusterboot.core.control.act import Actor
from clusterboot.core.control.durable_keys import Saver
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.events import Note, Warn
from clusterboot.resize.rebalance.role_changes import fail_over, limits_elections
from clusterboot.resize.redirects import Usage, read_usage
from clusterboot.resize.roll.checks import check_successors
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.restart_order import Step
from clusterboot.resize.roll.spare_replicas import keeping_spares
from clusterboot.wire.ask import now


class Failovers:
    """Makes replicas take over. `usage` has an entry for each node that clients may treat as a primary."""

    def __init__(self, request: RollRequest, warn: Warn) -> None:
        self._request = request
        self._warn = warn
        self.usage: Usage = {}
        self._replaced_at: dict[str, float] = {}  # when each node last stopped being a primary

    async def note_primaries(self, names: Iterable[str]) -> None:
        """Start to track the usage of these nodes, which clients may treat as primaries."""
        untracked = [name for name in names if name not in self.usage]
        new_usage = await read_usage(self._request.fleet, untracked)
        self.usage = {**self.usage, **new_usage}

    async def resume(self, restarted: Views, steps: Sequence[Step]) -> None:
        """Allow for the failovers of an earlier run, which has `restarted` some nodes and left `steps`."""
        for name, view in restarted.items():  # it may have been a primary until just before its restart
            self._replaced_at[name] = now() - view.uptime
        next_restart = next((step for step in steps if isinstance(step, Restart)), None)
        if next_restart is not None:
            await self.note_primaries(next_restart.nodes)

    async def run(self, step: Failover, views: Views) -> None:
        """Fail over, once the replica has its keys on disk, is fit for them and accepts their users."""
        request = self._request
        await self._wait_for_votes(step, views)
        saver = Saver(request.fleet, request.report, self._warn)
        disks = await saver.read_disks([views[step.node]])
        if disks:
            await saver.save(disks, views)
        await self.note_primaries([step.peer])  # it may have become a primary since the run began
        await check_successors(request, [step], views, self._warn, acted=True)

        def report_waiting(why: str) -> None:
            request.report(Note(why))

        silent_actor = Actor(request.fleet, report=lambda event: None)
        async with keeping_spares(request, step, views, self._warn):
            await fail_over(request.fleet, silent_actor, step, views, report_waiting=report_waiting)
        self._replaced_at[step.peer] = now()

    async def _wait_for_votes(self, step: Failover, views: Views) -> None:
        """Wait if the primary has been replaced before, and has taken over again.

        A node votes to replace the same primary only once in two node timeouts
        (clusterSendFailoverAuthIfNeeded). An earlier attempt would block writes for seconds, and then fail.
        """
        timeouts = [view.node_timeout for view in views.primaries if limits_elections(view)]
        if step.peer not in self._replaced_at or not timeouts:
            return
        delay = self._replaced_at[step.peer] + 2 * max(timeouts) - now()
        if delay > 0:
            self._request.report(Note(f"waiting {duration(delay)} until the primaries can vote again"))
            await asyncio.sleep(delay)
