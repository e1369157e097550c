"""Time to a test cluster: seconds from the start of `clusterboot run` until the user's command starts.

The cluster has three primaries, without and with a replica each. Every other run has `--port`, whose servers
get no head start, and so wait out their delay of 2 s.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from benchmarks.targets import SERVER_NAMES, Result, Target
from tests.harness.servers import binary, ports_in_a_row

KINDS = ("redis70", "redis810", "valkey91")
# By number of nodes, the highest share of the time without a head start.
RATIOS = {3: 0.45, 6: 0.55}


@dataclass(frozen=True)
class Started(Result):
    """The median seconds for one server kind and size, on free ports and on fixed ones."""

    server: str
    nodes: int
    seconds: float
    fixed_ports: float


def measure(kinds: Sequence[str], runs: int) -> Iterator[Started]:
    """Start each cluster `runs` times in both ways, in turn."""
    for kind in kinds:
        for nodes in RATIOS:
            options = ["--server", binary(kind), "--replicas", str(nodes // 3 - 1)]
            free, fixed = [], []
            for _ in range(runs):
                free.append(_once(options))
                fixed.append(_once([*options, "--port", str(ports_in_a_row(nodes))]))
            yield Started(kind, nodes, round(statistics.median(free), 2), round(statistics.median(fixed), 2))


def _once(options: Sequence[str]) -> float:
    command = [sys.executable, "-m", "clusterboot", "run", *options, "--", "echo", "started"]
    began = time.perf_counter()
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        seconds = time.perf_counter() - began
    if process.returncode:
        raise SystemExit(f"{' '.join(command)} ended with {process.returncode}")
    return seconds


def targets(results: Sequence[Started]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for result in results:
        what = f"{result.nodes} nodes of {result.server}: share of the time without a head start"
        yield Target(what, RATIOS[result.nodes], round(result.seconds / result.fixed_ports, 2))


HEADS = ("server", "nodes", "seconds", "with `--port`")


def rows(results: Sequence[Started]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for result in results:
        yield SERVER_NAMES[result.server], result.nodes, f"{result.seconds:.1f}", f"{result.fixed_ports:.1f}"
