"""Resource usage with many nodes, on the simulated fleet of benchmarks/fleet.py.

CPU seconds and peak memory cover only the clusterboot process. The fleet counts commands and bytes. A
snapshot is one CLUSTER NODES reply from every node, or N² lines.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.fleet import SimulatedFleet
from benchmarks.targets import Result, Target


@dataclass(frozen=True)
class Cost(Result):
    """One `up` on `nodes` simulated fresh nodes: seconds, MB of memory, commands and MB of replies."""

    nodes: int
    exit: int
    seconds: float
    cpu: float
    memory: float
    commands: int
    read: float
    snapshots: float


def measure(count: int) -> Cost:
    """Form a cluster of `count` simulated nodes with one replica each."""
    with SimulatedFleet(count) as fleet, tempfile.TemporaryDirectory() as folder:
        topology = fleet.topology(Path(folder) / "topology.yaml", replicas=1)
        env = {**os.environ, "CLUSTERBOOT_STATE": str(Path(folder) / "state")}
        began = time.perf_counter()
        process = subprocess.Popen(
            [sys.executable, "-m", "clusterboot", "-q", "up", str(topology)],
            env=env,
            stdin=subprocess.DEVNULL,
        )
        _, status, used = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - began
        process.returncode = os.waitstatus_to_exitcode(status)
        stats = fleet.stats()
    return Cost(
        nodes=count,
        exit=process.returncode,
        seconds=round(seconds, 2),
        cpu=round(used.ru_utime + used.ru_stime, 2),
        memory=round(used.ru_maxrss / (1024 if sys.platform == "linux" else 1024**2), 1),
        commands=sum(stats["commands"].values()),
        read=round(stats["sent"] / 1024**2, 1),
        snapshots=round(stats["sent"] / stats["snapshot"], 2),
    )


def targets(results: Sequence[Cost]) -> Iterator[Target]:
    """Compare the results with their targets."""
    cpu = {cost.nodes: cost.cpu for cost in results}
    for cost in results:
        if cost.nodes >= 1000:
            yield Target(f"{cost.nodes} simulated nodes: snapshots read", 4.0, cost.snapshots)
            yield Target(f"{cost.nodes} simulated nodes: MB of memory", 250.0, cost.memory)
        if half := cpu.get(cost.nodes // 2):
            what = f"{cost.nodes} simulated nodes: times the CPU of {cost.nodes // 2}"
            yield Target(what, 3.0, round(cost.cpu / half, 2))


HEADS = ("nodes", "CPU s", "MB", "commands", "MB read", "snapshots", "whole s")


def rows(results: Sequence[Cost]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for cost in results:
        yield cost.nodes, cost.cpu, cost.memory, cost.commands, cost.read, cost.snapshots, cost.seconds
