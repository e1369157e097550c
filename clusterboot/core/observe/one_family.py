"""Reaches nodes by their cluster's address family, if their hostnames have both IPv4 and IPv6 addresses.

A node is met at the address at which clusterboot has reached it, and resolvers usually put IPv6 first.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from clusterboot.base.addresses import family_of, is_ip_address
from clusterboot.core.application.families import cluster_family
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.look import look_at
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import Asker
from clusterboot.wire.resolve import resolve

_LOOKUP_SECONDS = 2.0


async def reach_by_one_family(fleet: Asker, topology: Topology, views: Views) -> Views:
    """Reconnect to the nodes that were reached by the other family, and return the updated views.

    A node keeps its address unless the same server answers at the new one. Never raises.
    """
    named = [node for node in topology.nodes if not is_ip_address(node.host)]
    if not named:
        return views
    family = cluster_family(views)

    async def reconnect(node: Node) -> View:
        view = views[node.name]
        for ip in await _addresses_of(node):
            if family_of(ip) != family:
                continue
            fleet.use_address(node.name, ip)
            look = await look_at(fleet, [node.name])
            other = look.views.get(node.name)
            if other is not None and (other.ip, other.id, other.run_id) == (ip, view.id, view.run_id):
                return replace(view, ip=ip)
            fleet.use_address(node.name, view.ip)
        return view

    odd_nodes = [node for node in named if family_of(views[node.name].ip) != family]
    reconnected = await asyncio.gather(*map(reconnect, odd_nodes))
    return views.with_views({view.name: view for view in reconnected})


async def _addresses_of(node: Node) -> tuple[str, ...]:
    try:
        async with asyncio.timeout(_LOOKUP_SECONDS):
            return await resolve(node.host, node.port)
    except OSError:  # including TimeoutError
        return ()
