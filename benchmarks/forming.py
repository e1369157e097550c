"""Time to Ready on real servers: clusterboot and `redis-cli --cluster create` in turn.

Each run uses new servers, after their start-up delay of 2 s. Timing starts with the tool's process. The
tests' probe decides when the cluster is Ready, using plain sockets and no clusterboot code. The probe costs
CPU, so with many nodes it starts only after the tool has exited. clusterboot exits once the cluster is Ready,
but redis-cli exits long before.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.targets import Result, Target
from tests.harness.ready import why_not_ready
from tests.harness.servers import Servers

TOOLS = ("redis-cli", "clusterboot", "clusterboot --no-boost")
# The maximum share of redis-cli's time to Ready, on the same servers in the same run.
RATIOS = {
    ("redis70", 6): 0.12,
    ("redis70", 30): 0.04,
    ("redis70", 60): 0.035,
    ("redis70", 150): 0.06,
    ("redis70", 300): 1.0,
    ("valkey91", 6): 0.12,
    ("valkey91", 60): 0.08,
    ("valkey91", 300): 1.0,
}
# The maximum seconds to Ready on two cores, by the number of nodes.
SECONDS = {200: 25.0, 300: 120.0}
_PROBED_MEANWHILE = 12  # nodes
_DEADLINE = 300.0


@dataclass(frozen=True)
class Run:
    """One run: seconds until the tool exited and until the cluster was Ready; None for never."""

    exit: float | None
    ready: float | None
    load: float
    problem: str | None = None


@dataclass(frozen=True)
class Formed(Result):
    """All runs of one tool on one server kind and number of nodes."""

    server: str
    nodes: int
    tool: str
    runs: tuple[Run, ...]

    def document(self) -> dict[str, object]:
        """Return the entry for the JSON file."""
        return {**super().document(), "exit": self.median("exit"), "ready": self.median("ready")}


def measure(kind: str, count: int, tools: tuple[str, ...], runs: int) -> Iterator[Formed]:
    """Run every tool `runs` times on `count` fresh servers of `kind`, in turn, with one replica each."""
    by_tool: dict[str, list[Run]] = {tool: [] for tool in tools}
    for _ in range(runs):
        for tool in tools:
            run = _once(kind, count, tool)
            print(f"{kind} {count} nodes, {tool}: {run}", file=sys.stderr, flush=True)
            by_tool[tool].append(run)
    for tool, done in by_tool.items():
        yield Formed(kind, count, tool, tuple(done))


def _once(kind: str, count: int, tool: str) -> Run:
    with Servers(kind, count, slowlog=False) as servers, tempfile.TemporaryDirectory() as folder:
        time.sleep(max(2.5, min(count / 20, 7.5)))
        load = os.getloadavg()[0]
        topology = Path(folder) / "topology.yaml"
        topology.write_text(servers.topology(replicas=1))
        env = {**os.environ, "CLUSTERBOOT_STATE": str(Path(folder) / "state")}
        began = time.perf_counter()
        with subprocess.Popen(
            _command(tool, servers, topology),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            env=env,
        ) as process:
            try:
                return _follow(process, servers, count, began, load)
            finally:
                process.kill()


def _follow(process: subprocess.Popen[str], servers: Servers, count: int, began: float, load: float) -> Run:
    ended: float | None = None
    reason: str | None = "never probed"
    while (now := time.perf_counter()) - began < _DEADLINE:
        if ended is None and process.poll() is not None:
            ended = round(now - began, 2)
            if process.returncode:
                assert process.stderr is not None
                return Run(ended, None, load, process.stderr.read()[-300:])
        if reason is not None and (ended is not None or count <= _PROBED_MEANWHILE):
            # Record when the query starts, so that the probe's own duration does not count.
            asked = time.perf_counter()
            reason = why_not_ready(servers.addresses, timeout=20.0)
            if reason is None:
                ready = round(asked - began, 2)
            cost = time.perf_counter() - asked
            if reason is None and ended is None:
                process.wait(_DEADLINE)
                ended = round(time.perf_counter() - began, 2)
            if reason is None:
                return Run(ended, ready, load)
            time.sleep(min(1.0, max(0.01, cost)))
        else:
            time.sleep(0.005)
    return Run(ended, None, load, f"not Ready after {_DEADLINE:g} s: {reason}")


def _command(tool: str, servers: Servers, topology: Path) -> list[str]:
    if tool == "redis-cli":
        binary = shutil.which("redis-cli")
        if binary is None:
            raise SystemExit("redis-cli: command not found; it is in Debian's package redis-tools")
        return [binary, "--cluster", "create", *servers.addresses, "--cluster-replicas", "1", "--cluster-yes"]
    _, *flags = tool.split(" ")
    return [sys.executable, "-m", "clusterboot", "up", str(topology), *flags]


def _times_of_redis_cli(results: Sequence[Formed]) -> dict[tuple[str, int], float | None]:
    return {(run.server, run.nodes): run.median("ready") for run in results if run.tool == "redis-cli"}


def targets(results: Sequence[Formed]) -> Iterator[Target]:
    """Compare the results with their targets. A ratio target needs a time from redis-cli."""
    others = _times_of_redis_cli(results)
    for formed in results:
        size, tool, ready = (formed.server, formed.nodes), formed.tool, formed.median("ready")
        if tool == "clusterboot" and formed.nodes in SECONDS:
            yield Target(f"{formed.server}, {formed.nodes} nodes: seconds", SECONDS[formed.nodes], ready)
        other = others.get(size)
        limit = RATIOS.get(size) if tool == "clusterboot" else 1.0
        if tool == "redis-cli" or limit is None or other is None:
            continue
        what = f"{tool}, {formed.server}, {formed.nodes} nodes: share of redis-cli's time to Ready"
        yield Target(what, limit, None if ready is None else round(ready / other, 3))


HEADS = ("server", "nodes", "tool", "Ready s", "exit s", "share")


def rows(results: Sequence[Formed]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    others = _times_of_redis_cli(results)
    for formed in results:
        ready, other = formed.median("ready"), others.get((formed.server, formed.nodes))
        share = f"{ready / other:.3f}" if ready is not None and other else "-"
        times = (ready or "never", formed.median("exit") or "never")
        yield formed.server, formed.nodes, formed.tool, *times, share
