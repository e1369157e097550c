"""Detects whether a live source of `restore` is a cluster, and reads it if it is a standalone server."""

from __future__ import annotations

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.errors import Refused, refusal, warning
from clusterboot.nodes.views import View, Views
from clusterboot.transfer.batches import BatchHandler, Origin, Scan
from clusterboot.transfer.cluster_source import ClusterSource
from clusterboot.transfer.live_session import LiveSession
from clusterboot.transfer.source import KeyTotals, Source


async def live_source(session: LiveSession) -> Source:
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

    async def for_each_batch(self, target: Views, handle: BatchHandler) -> KeyTotals:
        """Call `handle` for each batch of keys, in all databases."""
        scan = Scan(*await self.origins())
        await self._session.read(scan, target, handle)
        return KeyTotals(scan.keys)
