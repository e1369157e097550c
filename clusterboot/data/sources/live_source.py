"""Detects whether a live source of `restore` is a cluster or a standalone server, and reads the latter."""

from __future__ import annotations

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.sources.batches import BatchHandler, Origin, Scan
from clusterboot.data.sources.cluster_source import ClusterSource
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.source import KeyTotals
from clusterboot.data.standalone import as_cluster_node, server_members
from clusterboot.errors import Problem, Refused, refusal, warning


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
        with session.rewording_errors():
            return await server_members(session.fleet, session.topology.nodes[0])

    async def for_each_batch(self, handle: BatchHandler, max_keys: int) -> KeyTotals:
        """Call `handle` for each batch of keys, in all databases."""
        [origin] = await self.origins()
        scan = Scan(origin)
        await self._session.read(scan, handle, max_keys)
        return KeyTotals(keys=scan.keys)
