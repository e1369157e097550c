"""Chooses the ports of throwaway clusters, and keeps other clusters away from them.

A port looks free while its server is down, as after a `kill` fault. So a cluster claims its ports for as long
as it exists. A claim is a UDP socket, which no server uses, and which closes however its process ends.
"""

from __future__ import annotations

import errno
import random
import socket
from contextlib import ExitStack

from clusterboot.base.addresses import BUS_OFFSET
from clusterboot.errors import NodeFailed
from clusterboot.local.server import bind_error

HOST = "127.0.0.1"
# The client ports to choose from. The bus ports are 10000 higher, so the two ranges do not overlap. Both stay
# below 32768, where the ports of outgoing connections begin, and leave room for examples/on_free_ports.py.
# The gap is for the bus ports of local clusters, whose client ports are usually between 7000 and 7199.
PORTS = (*range(13000, 17000), *range(17200, 20000))


def claim(port: int, claims: ExitStack) -> bool:
    """Claim a client port and its bus port until `claims` closes. Return False if they are taken."""
    udp = socket.socket(type=socket.SOCK_DGRAM)
    try:
        # Client ports that are 10000 apart have one claim, because one is the bus port of the other.
        udp.bind((HOST, BUS_OFFSET + port % BUS_OFFSET))
    except OSError as error:
        udp.close()
        return error.errno != errno.EADDRINUSE  # where UDP is not allowed, nobody has a claim
    claims.enter_context(udp)
    return True


def claim_free_ports(count: int, claims: ExitStack) -> list[int]:
    """Claim and return `count` free client ports with free bus ports. Raises NodeFailed if there are too few.

    The ports are random, so that clients of an earlier cluster rarely reach a new one.
    """
    free: list[int] = []
    for port in random.sample(PORTS, len(PORTS)):
        if len(free) == count:
            break
        is_free = not bind_error(HOST, port) and not bind_error(HOST, port + BUS_OFFSET)
        if is_free and claim(port, claims):
            free.append(port)
    if len(free) < count:
        message = f"{HOST} has only {len(free)} of the {count} free ports needed in {PORTS[0]}-{PORTS[-1]}."
        raise NodeFailed.of("no-free-ports", message, hint="free up ports in that range, or run fewer nodes")
    return free
