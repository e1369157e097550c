"""Detects whether a live source of `restore` is a cluster, and reads it if it is a standalone server."""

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


async def live_source(session: LiveSession) -> ServerSource | ClusterSource:
    """Return the source for a session: a cluster or a standalone server."""
    first, *others = session.topology.nodes
    if not others:
        with session.rewording_errors():
            view = await session.with_info(View(first.name, "", ()))
        if view.info.get("cluster_enabled") != "1":
            return ServerSource(session, view)
    return ClusterSource(session)


class ServerSource:
    """A standalone server, which may be a replica."""

    skipped = 0  # it serves all its keys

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
                name, hint = origin.view.name, "use its primary as the source, if the primary is running"
                message = f"{name} is a replica that is not in sync, so its keys may be outdated or missing."
                if not origin.view.key_count:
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
        session, views, problems = self._session, Views(), list[Problem]()
        names = [self._view.name]
        for name in names:  # it grows, because a replica may have replicas
            try:
                [reply] = await ask_or_raise(session.fleet, name, ("INFO",))
            except NodeFailed as failed:
                if not views:
                    raise NodeFailed(*map(session.reword, failed.problems)) from failed
                problems += failed.problems
                continue
            info, databases = parse_info(reply)
            view = as_cluster_node(View(name, "", (), info, databases=databases))
            # Behind NAT, a replica's address may lead to an unrelated server, or back to the primary.
            if views and not (view.me.is_replica and _history(view) == _history(views[names[0]])):
                problems.append(
                    node_problem("replica-behind", f"{name} is not in sync with {names[0]}.", name)
                )
                continue
            views = views.with_views({name: view})
            for address in _replica_addresses(parse_fields(reply), session.topology.nodes[0].host):
                session.fleet.add(Node(str(address), *address))
                if str(address) in names:
                    problems.append(unreached_member_problem(str(address)))
                else:
                    names.append(str(address))
        return views, problems

    async def for_each_batch(self, target: Views, handle: BatchHandler) -> KeyTotals:
        """Call `handle` for each batch of keys, in all databases."""
        scan = Scan(*await self.origins())
        await self._session.read(scan, target, handle)
        return KeyTotals(scan.keys)


def as_cluster_node(view: View, *, as_owner: bool = False) -> View:
    """Return a standalone server's view as that of a cluster node, which owns all slots or is a replica."""
    owns = as_owner or view.info.get("role") == "master"
    flags = frozenset(("myself", "master" if owns else "slave"))
    line = Peer(view.run_id, "", 0, 0, flags, None, 0, True, ALL_SLOTS if owns else NO_SLOTS)
    return replace(view, peers=(line,))


def _history(view: View) -> str:
    return view.info.get("master_replid", "")


def _replica_addresses(info: Mapping[str, str], host: str) -> Iterator[Endpoint]:
    """Yield the replicas in the INFO of a server on `host`. Tools that only read its writes have port 0."""
    for field, value in info.items():
        if field.startswith("slave") and (match := re.match(r"ip=([^,]+),port=([1-9]\d{0,4}),", value)):
            is_on_host = is_loopback_address(match[1]) and not is_loopback(host)
            yield Endpoint(host if is_on_host else match[1], int(match[2]))
