"""Resolves hostnames and probes whether ports accept connections, always within a time limit.

Lookups run in daemon threads, because getaddrinfo cannot be canceled and asyncio joins its threads on exit.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal

from clusterboot.base.addresses import family_of, is_ip_address, is_loopback_address
from clusterboot.errors import NodeFailed, Problem, node_problem
from clusterboot.topology import Announce, Node, Topology

# This time limit applies to the lookup of a hostname from a node's settings, not to a hostname from the
# topology. If the lookup fails, clusterboot uses the address at which the node answered.
_LOOKUP_SECONDS = 2.0


async def resolve(host: str, port: int) -> tuple[str, ...]:
    """Return the addresses of `host` in resolver order, without duplicates.

    Raises OSError (socket.gaierror) if the name does not resolve. Can be canceled at any time.
    """
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[tuple[str, ...]] = loop.create_future()

    def deliver(outcome: tuple[str, ...] | OSError) -> None:  # runs in the event loop
        if answer.done():  # canceled
            return
        if isinstance(outcome, OSError):
            answer.set_exception(outcome)
        else:
            answer.set_result(outcome)

    def look_up() -> None:  # runs in the thread
        outcome: tuple[str, ...] | OSError
        try:
            infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            ips = []
            for _family, _type, _protocol, _name, socket_address in infos:
                ips.append(str(socket_address[0]))
            outcome = tuple(dict.fromkeys(ips))  # drops duplicates, and keeps the order
        except OSError as error:
            outcome = error
        except UnicodeError as error:  # the name is malformed, for example with a part that is too long
            outcome = socket.gaierror(str(error))
        with suppress(RuntimeError):  # the loop may be closed by now
            loop.call_soon_threadsafe(deliver, outcome)

    threading.Thread(target=look_up, name=f"resolve {host}", daemon=True).start()
    return await answer


async def resolve_announced(
    topology: Topology, hosts: Mapping[str, tuple[str, str]], until: float | None = None
) -> Topology:
    """Return the topology with a numeric address for each node that is announced by hostname.

    CLUSTER MEET accepts only numeric addresses. `hosts` maps each node's name to a pair: the announced host,
    and the address at which the node answered. The announced host comes from the topology or from the node's
    settings.

    A hostname from the topology must resolve by `until` (loop time). Raises NodeFailed with a problem for
    each such hostname that does not.
    """

    async def resolve_node(node: Node) -> Node | Problem:
        host, reached_ip = hosts[node.name]
        if is_ip_address(host):
            return node
        is_from_topology = node.announce is not None
        deadline = until if is_from_topology else asyncio.get_running_loop().time() + _LOOKUP_SECONDS
        try:
            async with asyncio.timeout_at(deadline):
                addresses = await resolve(host, node.port)
        except OSError as error:  # including TimeoutError
            # Only a name from the topology must resolve here. If the name comes from the node's settings, it
            # is enough that the other nodes can resolve it.
            if is_from_topology:
                timed_out = isinstance(error, TimeoutError)
                fault = "could not be resolved in time" if timed_out else "does not resolve"
                message = f"other nodes cannot meet {node.name}, because its announced name {host} {fault}."
                hint = "check announce.host in the topology, and this machine's name server"
                return node_problem("name-not-resolved", message, node.name, hint=hint)
            addresses = ()  # so `reached_ip` is chosen below
        ip = _ip_for_other_nodes(addresses, reached_ip)
        announce = node.announce or Announce(host)
        numeric_announce = announce._replace(host=ip)
        return node._replace(announce=numeric_announce)

    results = await asyncio.gather(*map(resolve_node, topology.nodes))
    problems = [result for result in results if isinstance(result, Problem)]
    if problems:
        raise NodeFailed(*problems)
    nodes = tuple(result for result in results if isinstance(result, Node))
    return topology._replace(nodes=nodes)


def _ip_for_other_nodes(addresses: tuple[str, ...], reached_ip: str) -> str:
    """Choose among the `addresses` of a node's announced name. The node has answered at `reached_ip`.

    `reached_ip` is the first choice if the name resolves to it, and the fallback if no address is usable.
    """
    if reached_ip in addresses:
        return reached_ip
    same_family = [ip for ip in addresses if family_of(ip) == family_of(reached_ip)]
    for ip in (*same_family, *addresses):
        # A machine may resolve its own name to a loopback address, which other nodes cannot reach.
        if not is_loopback_address(ip):
            return ip
    return reached_ip


async def probe_port(
    host: str, port: int, seconds: float
) -> Literal["open", "refused", "silent", "unreachable"]:
    """Try a TCP connection to `host` for up to `seconds`, close it immediately, and return the outcome."""
    try:
        async with asyncio.timeout(seconds):
            ip = host if is_ip_address(host) else (await resolve(host, port))[0]
            _, writer = await asyncio.open_connection(ip, port)
        writer.transport.abort()
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError:
        return "silent"
    except OSError:
        return "unreachable"
    return "open"
