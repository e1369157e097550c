"""Gives each test a Ready, empty throwaway cluster that still has the suite's libraries, settings and users.

The cluster is healed if possible. Otherwise it is started again, which loses nothing that a test may rely on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from clusterboot.api.blocking import run_blocking
from clusterboot.base.deadline import Deadline
from clusterboot.errors import ClusterbootError
from clusterboot.local.own_servers import OwnServer, own_servers, running_names
from clusterboot.runner.access import Access
from clusterboot.testing.faults.cluster import LocalCluster
from clusterboot.testing.faults.fault import Fault, apply_fault
from clusterboot.testing.flush import flush
from clusterboot.testing.pending_failovers import PendingFailovers
from clusterboot.testing.setup_keeper import SetupKeeper
from clusterboot.testing.throwaway import ThrowawayCluster
from clusterboot.wire.ask import Asker

# An attempt to heal gets this share of the timeout, because starting again takes only seconds. Some damage
# would take a minute to heal, such as CLUSTER FORGET.
_HEALING_SHARE = 0.1
_MIN_HEALING_SECONDS = 6.0
_STARTED_AGAIN = "the test cluster could not be healed, so it was started again on the same ports, with {}."

# The cleaners of all running throwaway clusters, by topology file. Each cluster needs one, because a suite
# may replace the fixture `redis_cluster` with a `throwaway_cluster` of its own.
CLEANERS: dict[Path, Cleaner] = {}


class Cleaner:
    """Cleans one throwaway cluster. Create it before the first test uses the cluster."""

    def __init__(self, servers: ThrowawayCluster) -> None:
        self._servers = servers
        self._topology = servers.real_topology
        self._keeper = SetupKeeper(self._topology.names)
        self._failovers = PendingFailovers(servers.logs)
        self._healing_seconds = max(_MIN_HEALING_SECONDS, _HEALING_SHARE * servers.seconds)
        self._run(self._keeper.start)
        self._last_working_setups = self._keeper.original
        self._starting_again_helps = True

    def clean(self) -> str | None:
        """Clean the cluster. If it had to be started again, return a notice. Raises ClusterbootError."""
        notice = None
        try:
            self._run(self._repair)
        except ClusterbootError:
            if not self._starting_again_helps:
                raise
            notice = self._start_again()
        self._starting_again_helps = True
        self._last_working_setups = self._keeper.wanted
        return notice

    def _start_again(self) -> str:
        # A test may have broken the cluster with a setting, such as min-replicas-to-write.
        choices = {
            "its libraries, settings and users": self._keeper.wanted,
            "the libraries, settings and users of the last clean cluster": self._last_working_setups,
            "none of the libraries, settings and users that the tests had added": self._keeper.original,
        }
        tried = []
        for description, setups in choices.items():
            if setups in tried:
                continue
            tried.append(setups)
            self._servers.start_over()
            self._failovers = PendingFailovers(self._servers.logs)  # the logs are new too
            run_blocking(self._servers.form())
            self._keeper.wanted = setups
            try:
                self._run(self._keeper.restore)
                self._run(self._repair)
            except ClusterbootError as error:
                failure = error
            else:
                return _STARTED_AGAIN.format(description)
        # Even a new cluster cannot be cleaned, as when its settings disable FLUSHALL.
        self._starting_again_helps = False
        raise failure

    async def _repair(self, fleet: Asker) -> None:
        await self._failovers.wait()
        try:
            await self._heal_and_flush(fleet)
        except ClusterbootError:
            # Try once more, after a flush in case the memory is full. The cluster may also have become Ready
            # a moment too late, or a server that the test shut down may have exited only now.
            with suppress(ClusterbootError, TimeoutError):
                async with Deadline(self._healing_seconds).enforced():
                    await flush(fleet, running_names(self._own_servers()))
            await self._heal_and_flush(fleet)

    async def _heal_and_flush(self, fleet: Asker) -> None:
        setup_may_differ = await self._keeper.read_changes(fleet, running_names(self._own_servers()))
        deadline = Deadline(self._healing_seconds)
        servers = self._servers
        healed = await apply_fault(
            Fault("heal"), servers.file, self._topology, servers.credentials, fleet, deadline
        )
        is_touched = setup_may_differ or healed.changed
        if is_touched:
            await self._keeper.restore(fleet)
        await flush(fleet, self._topology.names)
        if is_touched:
            await self._list_replicas(fleet)
        await self._keeper.note_counters(fleet)

    async def _list_replicas(self, fleet: Asker) -> None:
        """Let new clients see all replicas. A restarted shard lists them only after its first write."""
        with suppress(TimeoutError):  # the cluster is Ready even without that
            async with Deadline(self._healing_seconds).enforced():
                await LocalCluster(self._topology, fleet, self._own_servers()).settle_for_clients()

    def _own_servers(self) -> dict[str, OwnServer]:
        return own_servers(self._servers.file, self._topology, self._servers.credentials)

    def _run(self, work: Callable[[Asker], Awaitable[None]]) -> None:
        # Leave time for the three limited steps of `_repair`.
        deadline = Deadline(self._servers.seconds + 3 * self._healing_seconds)
        access = Access(self._topology, self._servers.credentials, deadline)
        run_blocking(access.with_fleet(work, on_exchange=None))
