"""Tries the addresses to which nodes send clients."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from math import inf

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.overdue_pongs import doubtful_addresses, with_misdirected
from clusterboot.core.nodes.views import Views
from clusterboot.topology.address import MAX_PORT
from clusterboot.wire.ask import Asker, now, with_distance
from clusterboot.wire.resolve import probe_port, resolve

# Long enough for TCP to resend a lost SYN once.
PROBE_SECONDS = 1.5
_MIN_PROBE_SECONDS = 0.1
# Max concurrent probes. Their sockets must fit within the open files that `wire/open_files` reserves.
MAX_PROBES = 64
# A working name server answers within milliseconds. A slow one must not hold up the run.
_LOOKUP_SECONDS = 0.25


async def reachable_among(endpoints: Sequence[Endpoint], seconds: float = PROBE_SECONDS) -> set[Endpoint]:
    """Return the endpoints that accept a connection.

    Nothing is sent over these connections, because the endpoints come from the nodes' replies.
    """
    gate = asyncio.Semaphore(MAX_PROBES)

    async def is_open(endpoint: Endpoint) -> bool:
        async with gate:
            if endpoint.port > MAX_PORT:
                return False
            state = await probe_port(endpoint.host, endpoint.port, seconds)
            return state == "open"

    results = await asyncio.gather(*(is_open(endpoint) for endpoint in endpoints))
    return {endpoint for endpoint, accepts in zip(endpoints, results, strict=True) if accepts}


async def unresolved_among(hostnames: Collection[str]) -> set[str]:
    """Return the hostnames whose lookup fails. A lookup that takes too long has not failed."""
    unresolved = set()
    gate = asyncio.Semaphore(MAX_PROBES)

    async def look_up(hostname: str) -> None:
        async with gate:
            try:
                await resolve(hostname, port=0)
            except OSError:
                unresolved.add(hostname)

    with suppress(TimeoutError):
        async with asyncio.timeout(_LOOKUP_SECONDS):
            await asyncio.gather(*map(look_up, hostnames))
    return unresolved


async def find_misdirected(fleet: Asker, views: Views, until: float | None) -> Views:
    """Return the views, corrected for nodes whose listed address works neither for peers nor for clients."""
    addresses = {}
    for node_id, address in doubtful_addresses(views).items():
        view = views[views.name_by_id[node_id]]
        node = fleet.node(view.name)
        has_just_worked = address.host in (node.host, view.ip) and address.port == node.port
        if not has_just_worked:
            addresses[node_id] = address
    if not addresses:
        return views
    # Short of time, shorten the probes. Canceling them would let an outage pass for Ready.
    seconds_left = inf if until is None else until - now()
    seconds = with_distance(fleet, min(PROBE_SECONDS, max(_MIN_PROBE_SECONDS, seconds_left)))
    reachable = await reachable_among(list(addresses.values()), seconds)
    ids = frozenset(node_id for node_id, address in addresses.items() if address not in reachable)
    return with_misdirected(views, ids)
