"""Measures what a TLS link between two nodes costs. That decides how high their timeout must be."""

from __future__ import annotations

from clusterboot.core.nodes.views import Views
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import CLUSTER_INFO, Asker, now, round_trip_seconds

# A TLS link takes at least this much CPU time, at both ends together. The value also stands in if the cost
# cannot be measured, because the nodes are far away or clusterboot connects without TLS.
_MIN_LINK_SECONDS = 0.01
# A handshake that takes longer than this has met a stall, which says nothing about the other links.
_MAX_LINK_SECONDS = 0.1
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
    name = with_tls[0]
    try:
        # `fleet.distance` would not do: on a busy host, it includes the very delay that this measures.
        round_trip = await round_trip_seconds(fleet, name, CLUSTER_INFO)  # PING would need another ACL rule
        start = now()
        with fleet.separate_connections() as fresh:
            await fresh.ask(name, CLUSTER_INFO)
    except NodeFailed:  # the next look reports the node
        return _MIN_LINK_SECONDS
    work_seconds = now() - start - _ROUND_TRIPS * round_trip
    return min(max(work_seconds, _MIN_LINK_SECONDS), _MAX_LINK_SECONDS)
