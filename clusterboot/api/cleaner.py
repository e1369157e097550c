"""Gives each test a Ready, empty throwaway cluster that still has the suite's libraries, settings and users.

The cluster is healed if possible. Otherwise it is started again, with new node IDs and no cached scripts.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from clusterboot.api.blocking import run_blocking
from clusterboot.base.deadline import Deadline
from clusterboot.core.results import FaultResult
from clusterboot.errors import ClusterbootError
from clusterboot.local.own_servers import OwnServer, own_servers, running_names
from clusterboot.runner.access import Access
from clusterboot.testing.faults.cluster import LocalCluster
from clusterboot.testing.faults.fault import Fault, apply_fault
from clusterboot.testing.flush import flush
from clusterboot.testing.pending_failovers import PendingFailovers
from clusterboot.testing.setup_keeper import SetupKeeper
from clusterboot.testing.setups import Setups, rolled_back
from clusterboot.testing.throwaway import ThrowawayCluster
from clusterboot.wire.ask import Asker

# Healing gets a second per node, but at least this many, because starting again takes only seconds. Some
# damage would take a minute to heal, such as CLUSTER FORGET.
_MIN_HEALING_SECONDS = 6.0
_FIRST_FLUSH_SECONDS = 1.0
_STARTED_AGAIN = "the test cluster could not be healed, so it was started again on the same ports, with {}."
# The cleaners of all running throwaway clusters, by topology file. Each cluster needs one, because a suite
# may replace the fixture `redis_cluster` with a `throwaway_cluster` of its own.
CLEANERS: dict[Path, Cleaner] = {}


class Cleaner:
    """Cleans one throwaway cluster. Create it before the first test uses the cluster."""

    def __init__(self, servers: ThrowawayCluster, original: Setups | None = None) -> None:
        """For a cluster that is not new, pass the setups that its servers start with, and use `borrowed`."""
        self._servers = servers
        self._topology = servers.real_topology
        self._keeper = SetupKeeper(self._topology.names)
        self._failovers = PendingFailovers(servers.logs)
        self._healing_seconds = max(_MIN_HEALING_SECONDS, len(self._topology.nodes))
        if original is None:
            self._run(self._keeper.start)
        else:
            self._keeper.start_from(original)
        self._last_working_setups = self._keeper.original
        self._starting_again_helps = True
        self._was_cut_short = False

    def clean(self) -> str | None:
        """Clean the cluster. If it had to be started again, return a notice. Raises ClusterbootError."""
        # If pytest-timeout has interrupted the last attempt, it would interrupt the same attempt again.
        attempt = self._retry if self._was_cut_short else self._repair
        self._was_cut_short = True
        notice = None
        try:
            self._run(attempt)
        except ClusterbootError:
            if not self._starting_again_helps:
                raise
            notice = self._start_again()
        self._starting_again_helps = True
        self._was_cut_short = False
        self._last_working_setups = self._keeper.wanted
        return notice

    @contextmanager
    def borrowed(self, on_keys_lost: Callable[[], None]) -> Iterator[None]:
        """Heal a cluster that other programs use too, before and after the block. Raises ClusterbootError.

        The keys stay, unless the cluster has to be started again. The block's libraries, settings and users
        do not stay, or the next run of the same suite would fail to create them.
        """
        try:
            self._run(self._heal)
        except ClusterbootError:
            on_keys_lost()
            self._start_again()
        found = self._last_working_setups = self._keeper.wanted
        pid = os.getpid()
        try:
            yield
        finally:
            if os.getpid() == pid:  # a forked child leaves the block too when it exits
                with suppress(ClusterbootError):  # the tests are over, and the next borrower tries again
                    self._give_back(found, on_keys_lost)

    def _give_back(self, found: Setups, on_keys_lost: Callable[[], None]) -> None:
        async def go_back(fleet: Asker) -> None:
            await self._keeper.go_back(fleet, found, running_names(self._own_servers()))

        def undo_and_heal() -> None:
            self._run(go_back)  # first, because a setting may keep the cluster from healing
            self._run(self._heal)

        try:
            try:
                undo_and_heal()
            except ClusterbootError:  # a server that was down or paused may still have had such a setting
                undo_and_heal()
            self._run(go_back)  # for the servers that were down
        except ClusterbootError:
            on_keys_lost()
            self._keeper.wanted = self._last_working_setups = found
            self._start_again()

    async def _heal(self, fleet: Asker) -> None:
        await self._failovers.wait()
        await self._keeper.read_changes(fleet, running_names(self._own_servers()))
        # Be more patient than between tests, because starting again would lose the keys.
        await self._apply_heal(fleet, 3 * self._healing_seconds)
        await self._keeper.restore(fleet)

    async def _apply_heal(self, fleet: Asker, seconds: float) -> FaultResult:
        servers = self._servers
        deadline = Deadline(seconds)
        return await apply_fault(
            Fault("heal"), servers.file, self._topology, servers.credentials, fleet, deadline
        )

    def _start_again(self) -> str:
        # A test may have broken the cluster with a setting such as maxmemory, or with a user's rules.
        latest = self._keeper.wanted
        working = self._last_working_setups
        with_users = ("setting", "role", "user")
        choices = {
            "its libraries, settings and users": latest,
            "the settings of the last clean cluster": rolled_back(latest, working, ["setting"]),
            "the settings and users of the last clean cluster": rolled_back(latest, working, with_users),
            "its original settings and users": rolled_back(latest, self._keeper.original, with_users),
        }
        tried = []
        for description, setups in choices.items():
            if setups in tried:
                continue
            tried.append(setups)
            self._servers.start_over()
            self._failovers = PendingFailovers(self._servers.logs)  # the old servers' failovers are over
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
        setup_may_differ = await self._keeper.read_changes(fleet, running_names(self._own_servers()))
        try:
            await self._heal_and_flush(fleet, self._healing_seconds, setup_may_differ=setup_may_differ)
        except ClusterbootError:
            await self._retry(fleet)

    async def _retry(self, fleet: Asker) -> None:
        """Try briefly once more.

        The cluster may have become Ready a moment too late, or a server that a test shut down may have exited
        only now. If its memory is full, it needs the flush first.
        """
        with suppress(ClusterbootError, TimeoutError):
            async with Deadline(_FIRST_FLUSH_SECONDS).enforced():
                await flush(fleet, running_names(self._own_servers()))
        await self._heal_and_flush(fleet, self._healing_seconds / 2, setup_may_differ=True)

    async def _heal_and_flush(self, fleet: Asker, seconds: float, *, setup_may_differ: bool) -> None:
        healed = await self._apply_heal(fleet, seconds)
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
        # Leave time for the limited steps of `_repair`.
        deadline = Deadline(self._servers.seconds + 3 * self._healing_seconds)
        access = Access(self._topology, self._servers.credentials, deadline)
        run_blocking(access.with_fleet(work, on_exchange=None))
