"""Measures what a TLS link between two nodes costs. That decides how high their timeout must be."""

from __future__ import annotations

from contextlib import suppress

from clusterboot.core.nodes.views import Views
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import CLUSTER_INFO, Asker, now

# A TLS link takes at least this much CPU time, at both ends together. The value also stands in if the cost
# cannot be measured, because the nodes are far away or clusterboot connects without TLS.
_MIN_LINK_SECONDS = 0.01
# The most round trips that it takes to connect with TLS, log in and get a reply.
_ROUND_TRIPS = 5


async def tls_link_seconds(fleet: Asker, views: Views) -> float:
    """Return how long it takes to open one link, or 0 if the cluster bus does not use TLS.

    This times a new connection to one node. Its handshake is the same work as that of a link, so it shows the
    cost of the certificates, the speed of the host and its other load. A delay can only make the result too
    high, and that is the safe side.
    """
    with_tls = [name for name, view in views.items() if view.config.get("tls-cluster") == "yes"]
    if not with_tls:
        return 0.0
    start = now()
    with fleet.separate_connections() as fresh, suppress(NodeFailed):  # the next look reports a failed node
        await fresh.ask(with_tls[0], CLUSTER_INFO)
    work_seconds = now() - start - _ROUND_TRIPS * fleet.distance
    return max(work_seconds, _MIN_LINK_SECONDS)
