"""Corrects the nodes that have rejoined at a new address, but still send clients to their former one.

A node learns its own new address only from a MEET that it receives. The first node sends MEETs, but receives
none.
"""

from __future__ import annotations

from clusterboot.core.application.addresses import find_redirects, former_addresses
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.local_addresses import reached_directly
from clusterboot.core.plan.steps import Meet
from clusterboot.core.up.extra_meets import one_sided_meets
from clusterboot.core.up.run import Run


async def send_meets_back(run: Run, views: Views) -> bool:
    """Send a MEET back to each node that sent one and lists its former address. Return True if any does.

    No other nodes take part, because on Redis 6.2, a MEET hides a restart (`has_joined_since_start`).
    """
    steps = (done.step for done in run.actor.done)
    receiver_of = {step.node: step.peer for step in steps if isinstance(step, Meet) and step.peer in views}
    if not receiver_of or not run.topology.extra_meets:
        return False
    redirects = find_redirects(run.topology, views)
    suspects = [suspect for suspect in redirects if suspect.correct_peer and suspect.node.name in receiver_of]
    direct = await reached_directly(run.fleet, {suspect.node.name: suspect.reached for suspect in suspects})
    pairs = [(name, receiver_of[name]) for name in former_addresses(suspects, direct)]
    await run.actor.send(one_sided_meets(run.topology, views, pairs), views, extra=True)
    return bool(pairs)
