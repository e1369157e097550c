"""Start-up time: commands on 6 nodes, compared with only importing the libraries that they use.

The two baselines import the libraries and do nothing else. No command of this kind can start faster than a
typer program that accepts one path.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.targets import Result, Target
from tests.harness.ready import wait_ready
from tests.harness.servers import Servers, any_kind

_BARE = """
import typer, yaml
from pathlib import Path
app = typer.Typer()
@app.command()
def main(file: Path) -> None:
    print(file)
app()
"""
_READING = "import typer, pydantic.type_adapter, yaml"  # typer imports pydantic when it converts an argument
_TALKING = f"{_READING}, redis.asyncio, rich.console"
# Which imports each command is compared with, and the highest multiple.
LIMITS = {"status": (_TALKING, 1.4), "validate": (_READING, 1.8), "plan": (_READING, 1.8)}


@dataclass(frozen=True)
class Start(Result):
    """The medians of all runs of one command: seconds until it exited, and CPU seconds."""

    command: str
    seconds: float
    cpu: float


def measure(runs: int) -> list[Start]:
    """Run each command `runs` times, in turn, after one warm-up run for the file cache."""
    with tempfile.TemporaryDirectory() as folder, Servers(any_kind(), 6, slowlog=False) as servers:
        bare, file = Path(folder) / "bare.py", Path(folder) / "topology.yaml"
        bare.write_text(_BARE)
        file.write_text(servers.topology(replicas=1))
        _once(["-m", "clusterboot", "-q", "up", str(file)])
        wait_ready(servers.addresses)
        commands = {
            _READING: ["-c", _READING],
            _TALKING: ["-c", _TALKING],
            "typer program": [str(bare), str(file)],
            **{name: ["-m", "clusterboot", name, str(file)] for name in ("validate", "plan", "status", "up")},
        }
        measured: dict[str, list[tuple[float, float]]] = {name: [] for name in commands}
        for turn in range(runs + 1):
            for name, words in commands.items():
                times = _once(words)
                if turn:
                    measured[name].append(times)
    return [
        Start(name, *(round(statistics.median(column), 3) for column in zip(*times, strict=True)))
        for name, times in measured.items()
    ]


def _once(words: list[str]) -> tuple[float, float]:
    began = time.perf_counter()
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    process = subprocess.Popen([sys.executable, *words], **streams)
    _, status, used = os.wait4(process.pid, 0)
    seconds = time.perf_counter() - began
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise SystemExit(f"{' '.join(words)} ended with {process.returncode}")
    return seconds, used.ru_utime + used.ru_stime


def targets(results: Sequence[Start]) -> Iterator[Target]:
    """Compare the results with their targets."""
    seconds = {start.command: start.seconds for start in results}
    for command, (imports, limit) in LIMITS.items():
        what = f"{command} on 6 nodes: times the imports alone"
        yield Target(what, limit, round(seconds[command] / seconds[imports], 2))


HEADS = ("command", "seconds", "CPU s")


def rows(results: Sequence[Start]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    return ((start.command, start.seconds, start.cpu) for start in results)
