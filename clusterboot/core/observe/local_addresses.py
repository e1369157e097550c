"""Asks nodes at which of their own addresses clusterboot's connections arrive."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress

from clusterboot.base.addresses import Endpoint
from clusterboot.core.observe.reachable import MAX_PROBES, PROBE_SECONDS
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import Asker, as_text, ask_all, with_distance
from clusterboot.wire.replies import Rejected

# Seconds for a node to accept a connection that it has not listed yet.
_ACCEPT_SECONDS = 0.5


async def read_local_addresses(fleet: Asker, names: Iterable[str]) -> dict[str, Endpoint]:
    """Return each node's end of the connection (laddr), if the node says so. Never raises.

    Behind NAT or a published port, that is not the address that was dialed.
    """
    replies, _away = await ask_all(names, lambda name: fleet.ask(name, ("CLIENT", "INFO")))
    addresses = {}
    for name, [client_info] in replies.items():
        match = re.search(r" laddr=\[?([0-9a-f.:]+)\]?:(\d{1,5}) ", as_text(client_info))
        if match:
            addresses[name] = Endpoint(host=match[1], port=int(match[2]))
    return addresses


async def reached_directly(fleet: Asker, dialed: Mapping[str, Endpoint]) -> set[str]:
    """Return the nodes whose `dialed` address is one of their own, and not that of a NAT or a tunnel."""
    local_addresses = await read_local_addresses(fleet, dialed)
    return {name for name, address in local_addresses.items() if address == dialed[name]}


async def taken_by_others(fleet: Asker, addresses: Mapping[str, Endpoint]) -> set[Endpoint]:
    """Return the nodes' `addresses` that lead to some other server. Omits those that cannot be checked.

    Asking that server who it is would give it the password. So this only connects to the address, and asks
    the node whether the connection has arrived.
    """
    taken = set()
    gate = asyncio.Semaphore(MAX_PROBES)

    async def check(name: str, address: Endpoint) -> None:
        async with gate:
            with suppress(OSError, NodeFailed):  # OSError includes TimeoutError
                if await _leads_elsewhere(fleet, name, address):
                    taken.add(address)

    await asyncio.gather(*(check(name, address) for name, address in addresses.items()))
    return taken


async def _leads_elsewhere(fleet: Asker, name: str, address: Endpoint) -> bool:
    async with asyncio.timeout(with_distance(fleet, PROBE_SECONDS)):
        _, writer = await asyncio.open_connection(address.host, address.port)
    try:
        if not await _lacks_client_at(fleet, name, address):
            return False
        await asyncio.sleep(_ACCEPT_SECONDS)
        return await _lacks_client_at(fleet, name, address)
    finally:
        writer.transport.abort()


async def _lacks_client_at(fleet: Asker, name: str, address: Endpoint) -> bool:
    """Whether a node lists its clients, and none of them has connected to `address`."""
    field = f" laddr={address} "
    [clients] = await fleet.ask(name, ("CLIENT", "LIST"))
    return not isinstance(clients, Rejected) and field not in as_text(clients)
