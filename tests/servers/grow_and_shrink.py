"""A live cluster whose topology changes, and checks of what `up --rebalance` must and must not do.

In the topology files, the servers are named by their index: `n0`, `n1`, …
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.clients.load import Data
from tests.clients.writer import Writers, writing
from tests.harness import shards
from tests.harness.cli import Outcome, clusterboot
from tests.harness.ready import wait_ready, why_not_ready
from tests.harness.servers import parts
from tests.servers.pool import Nodes

# Low values, so that new nodes are ok immediately and a replica's first sync starts without delay.
_QUICK = {"repl-diskless-sync-delay": "0", "cluster-node-timeout": "3000"}
# Timeout for one run, in seconds. A whole soak with 200,000 keys takes less.
_LIMIT = 120.0
# How many times a client may get an ASK redirect to a node that it does not know yet.
_MAX_LOST = 4

Entry = dict[str, Any]


class FilledCluster:
    """A cluster's nodes, its data, and the topology file that was last applied to it."""

    def __init__(self, nodes: Nodes, data: Data) -> None:
        self.nodes = nodes
        self.data = data
        self.addresses = nodes.addresses
        self.quicken()
        self._settings = [self._configuration(index) for index in range(nodes.count)]

    def quicken(self) -> None:
        """Lower the timers. Call this again after a server restarts."""
        self.nodes.configure(_QUICK)

    def _configuration(self, index: int) -> dict[str, str]:
        """Return a node's settings, except its primary's address."""
        settings = self.nodes.settings(index)
        return {name: value for name, value in settings.items() if name not in ("slaveof", "replicaof")}

    def entry(self, index: int, **keys: object) -> Entry:
        """Return a node's topology entry in the long form."""
        return {"name": f"n{index}", "host": "127.0.0.1", "port": self.nodes.ports[index], **keys}

    def primaries(self, *indexes: int, **keys: object) -> list[Entry]:
        return [self.entry(index, role="primary", **keys) for index in indexes]

    def replicas(self, of: Mapping[int, int]) -> list[Entry]:
        """Return entries for replicas. `of` maps each replica's index to its primary's index."""
        return [self.entry(index, replica_of=f"n{primary}") for index, primary in of.items()]

    def file(self, entries: Sequence[Entry], **keys: object) -> Path:
        return self.nodes.file("cluster.yaml", nodes=list(entries), **keys)

    def form(self, entries: Sequence[Entry], **keys: object) -> None:
        """Form a cluster of `entries` and fill it."""
        self.nodes.up(self.file(entries, **keys))
        self.data.fill(self.addresses[0])
        self.synced([entry["port"] for entry in entries])

    def synced(self, ports: Sequence[int]) -> None:
        """Wait until the nodes are Ready, replicas included."""
        wait_ready([f"127.0.0.1:{port}" for port in ports])

    def rebalance(self, file: Path, *flags: str, exit: int = 0, timeout: float = _LIMIT) -> Outcome:  # noqa: A002
        """Run `up --rebalance` with JSON output, and check its exit status."""
        return self.nodes.up(file, "--rebalance", "-o", "json", *flags, exit=exit, timeout=timeout)

    def change(self, entries: Sequence[Entry], weights: Mapping[int, float], **keys: object) -> Outcome:
        """Change the topology, rebalance, and check everything. See `settled` for `weights`."""
        file = self.file(entries, **keys)
        # A rebalance runs at low priority, so it may take many times longer alongside other tests.
        outcome = self.rebalance(file, timeout=900)
        self.settled(file, entries, weights, outcome)
        return outcome

    def settled(
        self, file: Path, entries: Sequence[Entry], weights: Mapping[int, float], outcome: object = ""
    ) -> None:
        """Check that the cluster matches its topology right now, and that another run sends nothing.

        `weights` maps each primary's index to its share.
        """
        members = [f"127.0.0.1:{entry['port']}" for entry in entries]
        reason = why_not_ready(members)
        assert reason is None, f"{reason}: {outcome!r}"
        shares = {self.addresses[index]: weight for index, weight in weights.items()}
        problems = [
            *shards.open_slots(members),
            *shards.off_shares(members[0], shares),
            *self.data.compare(members[0]),
            *self.changed_settings(),
        ]
        assert not problems, f"{problems} {outcome!r}"
        # The node timeout is short here, so on a busy machine servers drop links and reconnect.
        self.nodes.until(lambda: clusterboot("status", file).exit == 0, "status finds it Ready", 10)
        before = shards.views(members)
        self.nodes.reset_slowlog()
        again = self.rebalance(file)
        assert (again.json()["steps"], again.json()["moved"]["slots"]) == ([], 0), again
        changes = self.nodes.changes()
        assert changes == {}, f"{changes} {again!r}"
        assert shards.views(members) == before
        wait_ready(members)
        problems = self.data.compare(members[0], replicas=True)
        assert not problems, f"{problems} {outcome!r}"

    def changed_settings(self, away: int | None = None) -> list[str]:
        """Return every node setting that differs from its value before the cluster was formed.

        Node `away` is down.
        """
        return [
            f"{self.addresses[index]} {name}: {value}, it was {before[name]}"
            for index, before in enumerate(self._settings)
            if index != away
            for name, value in self._configuration(index).items()
            if value != before[name]
        ]

    def check_left(self, *indexes: int) -> None:
        """Check that nodes were removed from the cluster: each is alone and has no slots or keys."""
        for index in indexes:
            [line] = self.nodes.ok(index, "CLUSTER", "NODES").splitlines()
            assert len(line.split()) == 8, line
            assert self.nodes.ok(index, "DBSIZE") == 0

    @contextmanager
    def writing(self, *libraries: str) -> Iterator[Writers]:
        """Keep writing during the block. Any error or wrong read fails the test.

        `libraries` defaults to the client library that matches the server.
        """
        with writing(self.addresses, libraries or [parts(self.nodes.kind)[0]]) as writers:
            yield writers
        assert writers.problems() == [], writers.reports
        # This is a bug in the client libraries (see the writer). It is rare because only a few slots move at
        # first.
        assert sum(len(report.given_up) for report in writers.reports) <= _MAX_LOST, writers.reports
