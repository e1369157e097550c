"""Backup and restore: how long they take, and what a client on the target notices.

    python -m benchmarks restoring

Keys of all types are backed up from three primaries and restored into five. A redis-py client writes, reads
and verifies on the target throughout. `keys/s` covers the whole command, from start to exit. Afterward every
key is compared, and a missing or wrong key fails the run.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from benchmarks.targets import Result, Target
from tests.clients.load import Data
from tests.clients.writer import Phase, writing
from tests.harness.servers import Servers

KEYS = 500_000
# Milliseconds that a call may take during a restore.
SLOWEST = 100.0
_IDLE = 3.0


@dataclass(frozen=True)
class Restored(Result):
    """One run: the seconds of each command, and the client's call times in milliseconds."""

    server: str
    keys: int
    backup: float
    dry_run: float
    restore: float
    keys_per_second: int
    idle: Phase
    restoring: Phase


def measure(kinds: Iterable[str], keys: int) -> Iterator[Restored]:
    """Back up and restore once, on fresh servers of each kind."""
    for kind in kinds:
        with (
            Servers(kind, 3, slowlog=False) as source,
            Servers(kind, 5, slowlog=False) as target,
            tempfile.TemporaryDirectory() as folder,
        ):
            restored = _once(source, target, Data(keys), Path(folder))
        print(restored, file=sys.stderr, flush=True)
        yield restored


def _once(source: Servers, target: Servers, data: Data, folder: Path) -> Restored:
    for name, servers in (("source.yaml", source), ("target.yaml", target)):
        (folder / name).write_text(json.dumps({"version": 1, "nodes": servers.addresses}))
        _seconds(folder, "up", name)
    data.fill(source.addresses[0])
    backup = _seconds(folder, "backup", "source.yaml", "backup")
    restore = ("restore", "backup", "target.yaml", "--existing", "keep", "--server", target.binary)
    dry_run = _seconds(folder, *restore, "--dry-run")
    with writing(target.addresses, ["redis"]) as writers:
        time.sleep(_IDLE)
        writers.phase("restoring")
        seconds = _seconds(folder, *restore)
        writers.phase("after")
    if problems := writers.problems() or data.compare(target.addresses[0]):
        raise RuntimeError(f"{target.kind}: {problems}")
    phases, rate = writers.reports[0].phases, int(round(data.keys / seconds, -3))
    return Restored(
        target.kind, data.keys, backup, dry_run, seconds, rate, phases["idle"], phases["restoring"]
    )


def _seconds(folder: Path, *arguments: str) -> float:
    began = time.perf_counter()
    subprocess.run([sys.executable, "-m", "clusterboot", "-q", *arguments], cwd=folder, check=True)
    return round(time.perf_counter() - began, 1)


def targets(results: Iterable[Restored]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for run in results:
        yield Target(f"restore, {run.server}: slowest call of a client in ms", SLOWEST, run.restoring.slowest)


HEADS = (
    *("server", "backup s", "dry run s", "restore s", "keys/s"),
    *("p99 ms: idle", "restoring", "slowest ms: idle", "restoring"),
)


def rows(results: Iterable[Restored]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for run in results:
        calls = (run.idle.p99, run.restoring.p99, run.idle.slowest, run.restoring.slowest)
        yield run.server, run.backup, run.dry_run, run.restore, f"{run.keys_per_second:,}", *calls
