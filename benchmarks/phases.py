"""Where the time of `up` goes: the phases of one run on fresh servers, read from its --log.

    python -m benchmarks phases

Some phases are clusterboot's own work. In the rest it waits for the servers, which create links, send pings
and start syncs only on their own ticks.

These runs write a log and the `forming` runs do not, so compare shares rather than total times.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from benchmarks.targets import Result, Target
from tests.harness.servers import Servers

# The phases in order, and whether each one's time is clusterboot's or the servers'.
PHASES = {
    "startup": "clusterboot",  # importing redis-py, typer and rich
    "first poll": "clusterboot",  # one connection and two round trips per node
    "settings, MEETs": "clusterboot",  # five round trips
    "handshakes": "servers",  # two of the servers' 100 ms ticks
    "gossip, roles": "servers",  # each ping carries only part of what a node knows
    "first sync": "servers",  # a primary checks its child process every 100 ms
    "restoring": "clusterboot",  # three round trips
    "end": "clusterboot",
}


_OWN = "cluster-node-timeout 15000"


@dataclass(frozen=True)
class Phased(Result):
    """The median seconds of each phase of `up` on `nodes` fresh servers with one replica per primary."""

    server: str
    nodes: int
    seconds: Mapping[str, float]

    def of(self, whose: str) -> float:
        """Return the seconds that are clusterboot's own work, or the servers'."""
        return round(sum(self.seconds[phase] for phase, owner in PHASES.items() if owner == whose), 2)

    def document(self) -> dict[str, object]:
        """Return the entry for the JSON file."""
        return {**super().document(), "clusterboot": self.of("clusterboot"), "servers": self.of("servers")}


def measure(kind: str, count: int, runs: int) -> Phased:
    """Form `runs` clusters of `count` servers and take the median of each phase."""
    measured = [_once(kind, count) for _ in range(runs)]
    medians = {phase: statistics.median(seconds[phase] for seconds in measured) for phase in PHASES}
    return Phased(kind, count, {phase: round(median, 3) for phase, median in medians.items()})


def _once(kind: str, count: int) -> dict[str, float]:
    with Servers(kind, count, slowlog=False) as servers, tempfile.TemporaryDirectory() as folder:
        # A server reports cluster_state:fail for two seconds after its start.
        time.sleep(max(2.5, count / 20))
        topology, log = Path(folder) / "topology.yaml", Path(folder) / "log"
        topology.write_text(servers.topology(replicas=1))
        words = [sys.executable, "-m", "clusterboot", "--quiet", "--log", str(log), "up", str(topology)]
        began = time.time()
        subprocess.run(words, check=True, env={**os.environ, "CLUSTERBOOT_STATE": folder})
        ended = time.time()
        return _phases(log.read_text(), began, ended)


def _phases(log: str, began: float, ended: float) -> dict[str, float]:
    """Return the seconds of each phase, based on the commands that end it."""
    commands: list[tuple[str, float, float]] = []
    for line in log.splitlines():
        entry = json.loads(line)
        if "command" in entry:
            replied = datetime.fromisoformat(entry["time"]).timestamp()
            commands.append((entry["command"], replied - entry["seconds"], replied))
    met = max(replied for command, _, replied in commands if command.startswith("CLUSTER MEET "))
    replicates = [
        sent for command, sent, _ in commands if command.startswith("CLUSTER REPLICATE ") and sent > met
    ]
    settings = [(sent, replied) for command, sent, replied in commands if command.startswith("CONFIG SET ")]
    # The servers' original timeout is restored first. In large clusters they get other values in between.
    restored = [(sent, replied) for command, sent, replied in commands if _OWN in command]
    ends = (
        min(sent for _, sent, _ in commands),
        min(sent for sent, _ in settings),
        met,
        min(replicates),
        max(replicates),
        min(sent for sent, _ in restored),
        max(replied for _, replied in restored),
        ended,
    )
    starts = (began, *ends)
    return {phase: end - start for phase, start, end in zip(PHASES, starts, ends, strict=False)}


HEADS = ("server", "nodes", *PHASES, "clusterboot s", "servers s")


def rows(results: Iterable[Phased]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for phased in results:
        totals = (phased.of("clusterboot"), phased.of("servers"))
        yield phased.server, phased.nodes, *phased.seconds.values(), *totals


def targets(results: Iterable[Phased]) -> tuple[Target, ...]:
    """Return no targets, because the phases are parts of times that have their own."""
    return ()
