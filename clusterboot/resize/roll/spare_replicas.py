"""Keeps spare replicas in their shards during a failover or a restart.

If a primary seems to have no working replica for five seconds, a replica of another shard moves to it
(clusterHandleSlaveMigration). That replica ignores hosts and zones, and never moves back.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from clusterboot.core.control.boost import Boost
from clusterboot.core.control.grace import revert_on_failure
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at
from clusterboot.core.plan.steps import Failover
from clusterboot.events import Warn
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.restart_order import Step
from clusterboot.wire.ask import Asker, poll_while


@asynccontextmanager
async def keeping_spares(request: RollRequest, step: Step, views: Views, warn: Warn) -> AsyncIterator[None]:
    """Turn off replica migration where needed, while the block carries out `step`."""
    # Skip the nodes that deny CONFIG, because no setting can be borrowed there.
    spares = [name for name in _possible_migrants(step, views) if views[name].config]
    if not spares:
        yield
        return
    boost = Boost(request.fleet, spares, request.helper)
    try:
        async with revert_on_failure(boost):
            await boost.borrow(spares, migration=True)  # turns migration off
            yield
            await poll_while(lambda: _see_failed_node(request.fleet, spares), views[spares[0]].node_timeout)
            await boost.revert_borrowed(spares)
    finally:
        warn(boost.warnings)
    boost.stop_idle_helper()


def _possible_migrants(step: Step, views: Views) -> list[str]:
    if isinstance(step, Failover):
        # Nodes learn of a new primary at once, but of its replicas only within half a node timeout.
        unseen = views.shard_of(views[step.node])
    else:
        unseen = set(step.nodes)
    spares: list[str] = []
    leaves_an_orphan = False
    for primary in views.primaries:
        replicas = views.shard_of(primary) - {primary.name}
        running = replicas - unseen
        if replicas and not running:
            leaves_an_orphan = True
        if len(running) > 1:
            spares += sorted(running)
    return spares if leaves_an_orphan else []


async def _see_failed_node(fleet: Asker, names: Sequence[str]) -> bool:
    """Whether these nodes have yet to notice that a node is back. An ID without an address never returns."""
    look = await look_at(fleet, names)
    return any("fail" in line.flags and "noaddr" not in line.flags for line in look.views.lines)
