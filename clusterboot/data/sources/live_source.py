"""Detects whether a live source of `restore` is a cluster or a standalone server, and reads the latter."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

from clusterboot.base.addresses import Endpoint, is_loopback, is_loopback_address
from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS
from clusterboot.core.nodes.parsing import parse_fields, parse_info
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.data.sources.batches import BatchHandler, Origin, Scan
from clusterboot.data.sources.cluster_source import ClusterSource
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.source import KeyTotals
from clusterboot.errors import NodeFailed, Problem, Refused, node_problem, refusal, warning
from clusterboot.topology import Node
from clusterboot.wire.ask import ask_or_raise
from clusterboot.wire.replies import unreached_member_problem

# An IP address and a port other than 0, as in "ip=10.0.0.2,port=6379,state=online".
_REPLICA_ADDRESS = r"ip=([^,]+),port=([1-9]\d{0,4}),"


async def live_source(session: LiveSession) -> ServerSource | ClusterSource:
    """Return the source for a session: a cluster or a standalone server."""
    first, *others = session.topology.nodes
    may_be_standalone = not others
    if may_be_standalone:
        with session.rewording_errors():
            view = await session.with_info(View(name=first.name, ip="", peers=()))
        if view.info.get("cluster_enabled") != "1":
            return ServerSource(session, view)
    return ClusterSource(session)


class ServerSource:
    """A standalone server, which may be a replica."""

    skipped = 0  # no key is skipped, because a standalone server serves all its keys

    def __init__(self, session: LiveSession, view: View) -> None:
        self.name = session.name
        self._session = session
        self._view = view

    async def origins(self) -> list[Origin]:
        """Return the server. Raises if its keys cannot be read."""
        session = self._session
        with session.rewording_errors():
            origin = session.origin(await session.with_info(self._view), ALL_SLOTS)
            await session.refuse_unreadable([origin])
            if not origin.view.in_sync:
                name = origin.view.name
                hint = "use its primary as the source, if the primary is running"
                message = f"{name} is a replica that is not in sync, so its keys may be outdated or missing."
                if not origin.view.key_count:  # a replica that still has keys gets only a warning
                    raise Refused(refusal("replica-behind", message, name, hint=hint))
                session.warn([warning("replica-behind", message, name, hint=hint)])
        return [origin]

    async def look(self) -> Views:
        """Return the server as the owner of all slots, even if it is a replica."""
        with self._session.rewording_errors():
            view = await self._session.with_info(self._view)
        return Views({view.name: as_cluster_node(view, as_owner=True)})

    async def members(self) -> tuple[Views, list[Problem]]:
        """Return the server and its replicas, and a problem for each replica that cannot be reached."""
        session = self._session
        views = Views()
        problems: list[Problem] = []
        server = self._view.name
        names = [server]
        for name in names:  # the loop appends to `names`, because a replica may have replicas
            try:
                [reply] = await ask_or_raise(session.fleet, name, ("INFO",))
            except NodeFailed as failed:
                if name == server:
                    raise NodeFailed(*map(session.reword, failed.problems)) from failed
                problems += failed.problems
                continue
            info, databases = parse_info(reply)
            standalone = View(name=name, ip="", peers=(), info=info, databases=databases)
            view = as_cluster_node(standalone)
            # Behind NAT, a replica's address may lead to an unrelated server, or back to the primary.
            if name != server and not _replicates(view, views[server]):
                problems.append(node_problem("replica-behind", f"{name} is not in sync with {server}.", name))
                continue
            views = views.with_views({name: view})
            host = session.topology.nodes[0].host
            for address in _replica_addresses(parse_fields(reply), host):
                replica = str(address)
                session.fleet.add(Node(name=replica, host=address.host, port=address.port))
                if replica in names:  # two nodes have the same address, so one cannot be reached
                    problems.append(unreached_member_problem(replica))
                else:
                    names.append(replica)
        return views, problems

    async def for_each_batch(self, handle: BatchHandler, max_keys: int) -> KeyTotals:
        """Call `handle` for each batch of keys, in all databases."""
        [origin] = await self.origins()
        scan = Scan(origin)
        await self._session.read(scan, handle, max_keys)
        return KeyTotals(keys=scan.keys)


def as_cluster_node(view: View, *, as_owner: bool = False) -> View:
    """Return a standalone server's view as if the server were a cluster node.

    A primary owns all slots, and a replica owns none. With `as_owner`, even a replica is shown as a primary.
    """
    owns_slots = as_owner or view.info.get("role") == "master"
    role = "master" if owns_slots else "slave"
    line = Peer(
        id=view.run_id,
        ip="",
        port=0,
        bus_port=0,
        flags=frozenset(("myself", role)),
        primary_id=None,
        epoch=0,
        connected=True,
        slots=ALL_SLOTS if owns_slots else NO_SLOTS,
    )
    return replace(view, peers=(line,))


def _replicates(view: View, upstream: View) -> bool:
    """Return whether a node is a replica with the same replication history as `upstream`."""
    return view.me.is_replica and view.info.get("master_replid", "") == upstream.info.get("master_replid", "")


def _replica_addresses(info: Mapping[str, str], host: str) -> Iterator[Endpoint]:
    """Yield the addresses of the replicas that a server lists in its INFO. The server runs on `host`.

    Entries with port 0 are skipped. They belong to tools that only read the server's writes.
    """
    for field, value in info.items():
        if not field.startswith("slave"):
            continue
        if match := re.match(_REPLICA_ADDRESS, value):
            ip, port = match.groups()
            # A loopback address means the server's own machine, which may not be this one.
            is_remote_loopback = is_loopback_address(ip) and not is_loopback(host)
            yield Endpoint(host if is_remote_loopback else ip, int(port))
