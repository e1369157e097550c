"""Lets a new primary serve clients one second after it joins, instead of five. It receives its slots later.

Once a previously isolated node learns a primary's slots, it rejects clients for a while. This wait is the
node's cluster-node-timeout, clamped to between 0.5 s and 5 s (clusterUpdateState). The server keeps comparing
the elapsed time with its current timeout, so lowering the timeout at the last moment is enough to end the
wait. The node's first replica has a wait of its own: the node's repl-diskless-sync-delay (5 s since
Redis 7.0).

So the node's timeout is lowered only for the last 100 ms of the wait. Its other timers are lowered the whole
time that it joins. This cannot cause a failover: the node has no keys or slots, and its vote alone is not a
majority among three primaries.
"""

from __future__ import annotations

from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.borrowed import REJOIN_SECONDS
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.watch import Watch
from clusterboot.core.up.run import Run
from clusterboot.wire.ask import now

# With fewer primaries, the vote of a node that has the low timeout could be a majority.
_MIN_SERVING_PRIMARIES = 3


def find_new_primaries(run: Run, goal: Goal) -> list[View]:
    """Return the new primaries of a rebalance.

    The list is empty if too few primaries are serving, or if the timers must not be changed.
    """
    allowed = run.rebalance.has_stages and run.request.boost and run.topology.boost
    if not allowed:
        return []
    serving = [view for view in goal.views.values() if view.is_live and view.me.slots]
    if len(serving) < _MIN_SERVING_PRIMARIES:
        return []
    primaries = []
    for name, place in goal.target.places.items():
        if place.role == "primary" and not place.slots:
            view = goal.views[name]
            if not view.state_ok and not view.key_count:
                primaries.append(view)
    return primaries


class NewPrimaries:
    """Shortens the wait for the new primaries that join in one stage of a rebalance."""

    def __init__(self, run: Run, goal: Goal) -> None:
        self._boost = run.boost
        self._primaries = find_new_primaries(run, goal)
        self._waiting_since: dict[str, float] = {}

    async def lower_timers(self) -> None:
        """Lower all timers on the new primaries except the timeout, so that their replicas sync sooner."""
        lowered = await self._boost.lower_new_primaries(self._primaries)
        self._waiting_since = dict.fromkeys(lowered, now())  # the same time for each node

    async def after_look(self, watch: Watch) -> bool:
        """Try to end the wait of one new primary that has waited long enough. Return whether one was due."""
        if not self._waiting_since:
            return False
        views = watch.views
        has_failing_node = _any_node_failing(views)
        for name, since in tuple(self._waiting_since.items()):  # a copy, because the loop deletes entries
            if views[name].state_ok:
                del self._waiting_since[name]
                continue
            knows_slots = any(peer.healthy and peer.slots for peer in views[name].peers)
            if not knows_slots:
                # Restart the clock. The node's wait begins only when it learns a primary's slots.
                self._waiting_since[name] = watch.started_at
                continue
            is_due = now() - since > REJOIN_SECONDS
            if not is_due or has_failing_node:
                continue
            sees_all_nodes = not watch.verdict.nodes[name].unseen
            if sees_all_nodes:
                await self._end_wait(name)
                return True
        return False

    async def _end_wait(self, name: str) -> None:
        is_reverted = await self._boost.end_rejoin_delay(name)
        if not is_reverted:
            # Stop shortening the waits of all nodes. This node may still have the low timeout, and two nodes
            # with that timeout could cause the failover of a slow primary.
            self._waiting_since.clear()
        elif name in self._waiting_since:
            self._waiting_since[name] = now()  # if it still does not serve clients, try again later


def _any_node_failing(views: Views) -> bool:
    """Whether any node flags another as failing."""
    for view in views.values():
        for peer in view.peers:
            if "fail" in peer.flags or "fail?" in peer.flags:
                return True
    return False
