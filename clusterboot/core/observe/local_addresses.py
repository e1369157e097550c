"""Asks nodes at which of their own addresses clusterboot's connection arrived."""

from __future__ import annotations

import re
from collections.abc import Iterable

from clusterboot.base.addresses import Endpoint
from clusterboot.wire.ask import Asker, as_text, ask_all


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
