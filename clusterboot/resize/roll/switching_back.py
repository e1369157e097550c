"""Keeps track of which nodes should be the primaries during and after a roll, and warns if some are not."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at
from clusterboot.core.plan.steps import Failover
from clusterboot.core.safety.fitness import NodeSetup
from clusterboot.errors import Problem
from clusterboot.resize.roll.checks import unfit_successors
from clusterboot.resize.roll.durability import Durability, primaries_before_roll, weaker_primary_warnings
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.restart_order import (
    Step,
    SwitchBack,
    primaries_after,
    switch_back_for,
    switch_back_steps,
)
from clusterboot.wire.ask import ask_each, now, with_distance
from clusterboot.wire.replies import parse_config

# When a run stops early, it spends at most this many seconds on finding out which nodes are the primaries.
_LAST_LOOK_SECONDS = 0.5

_Plan = Callable[[Views, SwitchBack], Sequence[Step]]


class SwitchingBack:
    """How one run leaves the primaries. `goal` is complete after `update`."""

    def __init__(
        self, request: RollRequest, views: Views, finished: Collection[str], *, resumed: bool
    ) -> None:
        """Take the views from the start of the run, and the nodes that were `finished` by then."""
        self._request = request
        self._views = views
        models = set(primaries_after((), views))
        if resumed:
            models = primaries_before_roll(request.topology, views, finished, request.groups)
        self._durability = Durability(levels={}, models=models)
        self.goal = switch_back_for(request.topology, views, request.affected, resumed=resumed)

    async def update(self, views: Views, plan: _Plan) -> None:
        """Read how the nodes persist, and find those that are unfit for the failovers of `plan`.

        A restart may change both. Raises NodeFailed.
        """
        save_points = await ask_each(self._request.fleet, views, ("CONFIG", "GET", "save"))
        setups = {
            name: NodeSetup(view, parse_config(save_points[name]), users={}) for name, view in views.items()
        }
        self._views = views
        self._durability = self._durability._replace(levels={name: setups[name].durability for name in views})
        self.goal = self.goal._replace(ranks=self._durability.ranks(), unfit=frozenset())

        def avoidable_failovers() -> list[Failover]:
            steps = plan(views, self.goal)
            return [*_with_other_replicas(steps, views), *switch_back_steps(steps)]

        await self._find_unfit(avoidable_failovers, views)

    def note_restart(self, names: Collection[str]) -> None:
        """Forget that these nodes were unfit, because their restart may have repaired them."""
        self.goal = self.goal._replace(unfit=self.goal.unfit.difference(names))

    async def check_next_successor(self, views: Views, plan: _Plan) -> None:
        """If the next step of `plan` is a failover, find a successor that is fit now. Raises NodeFailed."""
        await self._find_unfit(lambda: _with_other_replicas(plan(views, self.goal)[:1], views), views)

    async def _find_unfit(self, planned: Callable[[], Iterable[Failover]], views: Views) -> None:
        """Add to the goal's unfit nodes, until the `planned` failovers stay the same."""
        while True:
            steps = [step for step in planned() if step.node not in self.goal.unfit]
            unfit = await unfit_successors(self._request, steps, views)
            if not unfit:
                return
            self.goal = self.goal._replace(unfit=self.goal.unfit | unfit)

    def warnings_after(self, steps: Iterable[Step]) -> Iterable[Problem]:
        """Return the warning about the shards that the remaining `steps` cannot switch back."""
        return self._warnings(primaries_after(steps, self._views), is_finished=True)

    async def early_stop_warnings(self) -> Iterable[Problem]:
        """Return the warning about the shards that have yet to switch back."""
        fleet = self._request.fleet
        look = await look_at(fleet, self._views, until=now() + with_distance(fleet, _LAST_LOOK_SECONDS))
        return self._warnings(primaries_after((), look.views), is_finished=False)

    def _warnings(self, primaries: Iterable[str], *, is_finished: bool) -> Iterable[Problem]:
        views = self._views
        touched = [name for name in primaries if self.goal.nodes & views.shard_of(views[name])]
        return weaker_primary_warnings(touched, self._durability, views, is_finished=is_finished)


def _with_other_replicas(steps: Iterable[Step], views: Views) -> list[Failover]:
    """Return the failovers in shards that have another replica to choose."""
    failovers = (step for step in steps if isinstance(step, Failover))
    return [step for step in failovers if views.shard_of(views[step.node]) - {step.node, step.peer}]
