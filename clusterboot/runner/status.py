"""Runs `status` on an opened topology, and adds what only this machine knows."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterboot.base.command_lines import STATUS, UP
from clusterboot.core.status import status
from clusterboot.disk import records
from clusterboot.runner.access import Access, open_fleet

if TYPE_CHECKING:
    from clusterboot.core.results import StatusResult
    from clusterboot.core.status import Rediscover
    from clusterboot.errors import Problem
    from clusterboot.events import Reporter
    from clusterboot.wire.client import Fleet
    from clusterboot.wire.traffic import OnExchange

_MESH_HINT = (
    f"delete 'slots: none' from TOPOLOGY, set 'replicas' there if you want any, and run '{UP}', which "
    f"assigns the slots. If you want only a mesh, keep 'slots: none' and run '{STATUS}'"
)


class StatusReader:
    """Looks at all nodes of a cluster.

    With `for_clients`, it also checks for problems that only applications would notice. `watching` means that
    the look is repeated every few seconds. For `rediscover`, see `core/status`.
    """

    def __init__(
        self,
        access: Access,
        *,
        for_clients: bool = True,
        watching: bool = False,
        rediscover: Rediscover | None = None,
        on_exchange: OnExchange | None = None,
    ) -> None:
        self.access = access
        self._for_clients = for_clients
        self._watching = watching
        self._rediscover = rediscover
        self._on_exchange = on_exchange
        self._lowered_settings = records.lowered_settings(access.topology)

    async def connect_and_look(
        self, seconds: float, wait: float = 0.0, report: Reporter = lambda event: None
    ) -> StatusResult:
        """Look at the nodes over new connections, within `seconds`."""
        async with open_fleet(self.access, seconds, on_exchange=self._on_exchange) as fleet:
            return await self.look(fleet, seconds, wait=wait, report=report)

    async def look(
        self, fleet: Fleet, seconds: float, wait: float = 0.0, report: Reporter = lambda event: None
    ) -> StatusResult:
        """Look at the nodes, and add what only this machine knows: exposed passwords, and faults."""
        result = await status(
            self.access.topology,
            fleet,
            seconds,
            wait=wait,
            report=report,
            recorded=self._lowered_settings,
            timed=True,
            for_clients=self._for_clients,
            watching=self._watching,
            rediscover=self._rediscover,
        )
        reasons = self.access.with_heal_advice(result.verdict.reasons)
        is_by_address = self._rediscover is not None
        if is_by_address and not any(node.slots for node in result.nodes):
            reasons = tuple(_with_mesh_hint(reason) for reason in reasons)
        verdict = result.verdict._replace(reasons=reasons)
        return result._replace(verdict=verdict, warnings=(*result.warnings, *self.access.warnings))


def _with_mesh_hint(reason: Problem) -> Problem:
    """Replace the advice to run `up`, which would assign no slots with the file from `init --from`."""
    return reason.with_hint(_MESH_HINT) if UP in reason.commands else reason
