"""Time to Ready with TLS, and the connections that it takes: clusterboot and redis-cli in turn.

The servers use TLS for clients, for replication and on the cluster bus, with one replica per primary. Each
run uses new servers, after their start-up delay of 2 s. The tests' probe decides when the cluster is Ready.
Its handshakes cost CPU, so it starts only after the tool has exited. The connections are those that the
servers log, without the probe's.

In the far case, clusterboot reaches six nodes with a password over a round trip of 200 ms. Its link stalls
once for 2 s, at a later moment in each run. Such a run also fails if it leaves a setting changed.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from benchmarks.targets import Result, Target
from tests.harness.distance import Distance
from tests.harness.ready import why_not_ready
from tests.harness.tls_servers import TlsServers

KINDS = ("redis70", "valkey81")
SIZES = (6, 12, 30, 60)
HEADS = ("server", "nodes", "tool", "runs that became Ready", "Ready s", "connections", "links needed")
FAR = "clusterboot, far"
_RUNS = 10
_FEW_NODES = 30  # bigger clusters are formed only once, and must merely be no slower than with redis-cli
_DEADLINE = 600.0
_ROUND_TRIP = 0.2
_STALL_SECONDS = 2.0
_SECONDS_BETWEEN_STALLS = 0.7  # the ten moments cover the whole run


@dataclass(frozen=True)
class Run:
    """One run. `ready` is None if it failed, and `problem` then says why."""

    ready: float | None
    connections: int
    problem: str | None = None


@dataclass(frozen=True)
class Formed(Result):
    """All runs of one tool on one server kind and number of nodes."""

    server: str
    nodes: int
    tool: str
    runs: tuple[Run, ...]

    @property
    def links(self) -> int:
        """The links that the nodes need."""
        return self.nodes * (self.nodes - 1)

    @property
    def ready_count(self) -> int:
        """The runs that became Ready."""
        return sum(run.ready is not None for run in self.runs)

    def document(self) -> dict[str, object]:
        """Return the entry for the JSON file."""
        medians = {"ready": self.median("ready"), "connections": self.median("connections")}
        return {**super().document(), **medians}


def measure(kinds: Sequence[str], redis_cli_runs: int) -> Iterator[Formed]:
    """Form each size on each kind of server, and then run the far case. redis-cli gets the first turns."""
    for kind in kinds:
        for count in SIZES:
            by_tool: dict[str, list[Run]] = {"redis-cli": [], "clusterboot": []}
            for turn in range(_RUNS if count <= _FEW_NODES else 1):
                for tool in by_tool if turn < redis_cli_runs else ["clusterboot"]:
                    by_tool[tool].append(_nearby(kind, count, tool))
                    print(f"{kind} {count} nodes, {tool}: {by_tool[tool][-1]}", file=sys.stderr, flush=True)
            for tool, runs in by_tool.items():
                yield Formed(kind, count, tool, tuple(runs))
    for kind in kinds[:1]:
        far_runs = (_far(kind, stall_at=(turn + 1) * _SECONDS_BETWEEN_STALLS) for turn in range(_RUNS))
        yield Formed(kind, 6, FAR, tuple(far_runs))


def _nearby(kind: str, count: int, tool: str) -> Run:
    with TlsServers(kind, count) as servers:
        servers.close_plain_ports()
        if tool == "redis-cli":
            command = ["redis-cli", "--tls", "--cacert", str(servers.ca), "--cluster", "create"]
            command += [*servers.tls_addresses, "--cluster-replicas", "1", "--cluster-yes"]
        else:
            command = [sys.executable, "-m", "clusterboot", "up", str(servers.file(replicas=1))]
        time.sleep(2.5)
        return _timed(command, servers)


def _far(kind: str, stall_at: float) -> Run:
    with (
        TlsServers(kind, 6, password="s3cret") as servers,
        Distance(servers.tls_addresses, _ROUND_TRIP) as far,
    ):
        command = [sys.executable, "-m", "clusterboot", "up", str(servers.file(far.addresses, replicas=1))]
        time.sleep(2.5)
        settings = _settings(servers)
        stall = threading.Timer(stall_at, far.stall, [_STALL_SECONDS])
        stall.start()
        run = _timed(command, servers)
        stall.join()
        if run.ready is not None and _settings(servers) != settings:
            run = Run(None, run.connections, "a setting was not restored")
        print(f"{kind} 6 nodes, {FAR}: {run}", file=sys.stderr, flush=True)
        return run


def _settings(servers: TlsServers) -> list[list[str]]:
    return [
        sorted(servers.call(index, "CONFIG", "GET", "cluster-*", "repl-*")) for index in range(len(servers))
    ]


def _timed(command: Sequence[str], servers: TlsServers) -> Run:
    """Run a command, and wait until the cluster is Ready."""
    env = {**os.environ, "CLUSTERBOOT_STATE": str(servers.folder / "state")}
    context = servers.client_context()
    not_counted = servers.connections()
    began = time.perf_counter()
    try:
        subprocess.run(command, capture_output=True, text=True, env=env, timeout=_DEADLINE, check=True)
    except subprocess.SubprocessError as error:
        return Run(None, servers.connections() - not_counted, str(error.stderr)[-300:])
    reason: str | None = "never probed"
    while (asked := time.perf_counter()) - began < _DEADLINE:
        reason = why_not_ready(servers.tls_addresses, password=servers.password, timeout=20.0, tls=context)
        not_counted += len(servers)
        if reason is None:
            return Run(round(asked - began, 2), servers.connections() - not_counted)
        time.sleep(time.perf_counter() - asked)  # leave the servers at least half of the time
    return Run(None, servers.connections() - not_counted, f"not Ready after {_DEADLINE:g} s: {reason}")


def targets(results: Sequence[Formed]) -> Iterator[Target]:
    """Compare clusterboot's results with their targets."""
    others = {(run.server, run.nodes): run.median("ready") for run in results if run.tool == "redis-cli"}
    for formed in results:
        if formed.tool == "redis-cli":
            continue
        case = f"{formed.tool}, {formed.server}, {formed.nodes} nodes"
        yield Target(f"{case}: failed runs", 0, len(formed.runs) - formed.ready_count)
        if formed.tool == FAR:
            continue
        ready, other = formed.median("ready"), others[formed.server, formed.nodes]
        if other is not None:  # if redis-cli has failed, any success is sooner
            limit = 0.5 if formed.nodes <= _FEW_NODES else 1.0
            share = None if ready is None else round(ready / other, 3)
            yield Target(f"{case}: share of redis-cli's time to Ready", limit, share)
        if formed.nodes <= _FEW_NODES:
            per_link = round(formed.median("connections") / formed.links, 2)
            yield Target(f"{case}: connections per link needed", 1.5, per_link)


def rows(results: Sequence[Formed]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for formed in results:
        succeeded = f"{formed.ready_count} of {len(formed.runs)}"
        medians = (formed.median("ready") or "never", formed.median("connections"))
        yield formed.server, formed.nodes, formed.tool, succeeded, *medians, formed.links
