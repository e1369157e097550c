"""Backup and restore: how long they take, and what a client on the target notices.

    python -m benchmarks restoring

Keys of all types are backed up from three primaries and restored into five. A redis-py client writes, reads
and verifies on the target throughout. `keys/s` covers the whole command, from start to exit. Afterward every
key is compared, and a missing or wrong key fails the run.

Then the target gets an ample maxmemory, and the same keys are restored without a client, from the backup and
from a live standalone server in turn. After these runs, the keys are only counted.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.targets import Result, Target
from tests.clients.load import Data
from tests.clients.writer import Phase, writing
from tests.harness.servers import Servers

KEYS = 500_000
# Milliseconds that a call may take during a restore.
SLOWEST = 100.0
# The share of a live server's speed at which a backup has to be restored.
SPEED = 0.9
_IDLE = 3.0
_MAXMEMORY_PER_KEY = 8000


@dataclass(frozen=True)
class Restored(Result):
    """One run: the seconds of each command, and the client's call times in milliseconds.

    `from_backup` and `from_server` are the seconds of the alternating runs with maxmemory.
    """

    server: str
    keys: int
    backup: float
    dry_run: float
    restore: float
    keys_per_second: int
    idle: Phase
    restoring: Phase
    from_backup: list[float]
    from_server: list[float]

    @property
    def speed(self) -> float:
        """The backup's share of the live server's speed, pair by pair, because a machine's speed drifts."""
        pairs = zip(self.from_backup, self.from_server, strict=True)
        return statistics.median(server / backup for backup, server in pairs)

    @property
    def comparison(self) -> tuple[str, str, str]:
        """The median seconds from the backup and from the live server, and `speed`."""
        backup, server = map(statistics.median, (self.from_backup, self.from_server))
        return f"{backup:.1f}", f"{server:.1f}", f"{self.speed:.2f}"


def measure(kinds: Iterable[str], keys: int, runs: int) -> Iterator[Restored]:
    """Back up and restore on fresh servers of each kind, and compare the two sources `runs` times."""
    for kind in kinds:
        with (
            Servers(kind, 1, slowlog=False, extra=("--cluster-enabled", "no")) as live,
            Servers(kind, 3, slowlog=False) as source,
            Servers(kind, 5, slowlog=False) as target,
            tempfile.TemporaryDirectory() as folder,
        ):
            restored = _once(live.addresses[0], source, target, Data(keys), Path(folder), runs)
        print(restored, file=sys.stderr, flush=True)
        yield restored


def _once(live: str, source: Servers, target: Servers, data: Data, folder: Path, runs: int) -> Restored:
    for name, servers in (("source.yaml", source), ("target.yaml", target)):
        (folder / name).write_text(json.dumps({"version": 1, "nodes": servers.addresses}))
        _seconds(folder, "up", name)
    data.fill(live, standalone=True)
    _seconds(folder, "restore", live, "source.yaml")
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
    calls = phases["idle"], phases["restoring"]
    commands = [restore, ("restore", live, "target.yaml")] * runs
    times = [_refill(target, data.keys, folder, command) for command in commands]
    return Restored(target.kind, data.keys, backup, dry_run, seconds, rate, *calls, times[::2], times[1::2])


def _refill(target: Servers, keys: int, folder: Path, command: Sequence[str]) -> float:
    """Empty the target, give it an ample maxmemory, and return the seconds that a restore takes."""
    for index in range(len(target)):
        target.call(index, "FLUSHALL", "SYNC", timeout=60.0)
        target.call(index, "CONFIG", "SET", "maxmemory", max(keys, KEYS) * _MAXMEMORY_PER_KEY)
    seconds = _seconds(folder, *command)
    if (restored := sum(target.call(index, "DBSIZE") for index in range(len(target)))) != keys:
        raise RuntimeError(f"{target.kind}: {command} restored {restored:,} of {keys:,} keys")
    return seconds


def _seconds(folder: Path, *arguments: str) -> float:
    began = time.perf_counter()
    subprocess.run([sys.executable, "-m", "clusterboot", "-q", *arguments], cwd=folder, check=True)
    return round(time.perf_counter() - began, 2)


def targets(results: Iterable[Restored]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for run in results:
        yield Target(f"restore, {run.server}: slowest call of a client in ms", SLOWEST, run.restoring.slowest)
        what = f"restore with maxmemory, {run.server}: time from a backup / from a live server"
        yield Target(what, round(1 / SPEED, 3), round(1 / run.speed, 3))


HEADS = (
    *("server", "backup s", "dry run s", "restore s", "keys/s"),
    *("p99 ms: idle", "restoring", "slowest ms: idle", "restoring"),
    *("with maxmemory, s: backup", "live server", "share of its speed"),
)


def rows(results: Iterable[Restored]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for run in results:
        calls = (run.idle.p99, run.restoring.p99, run.idle.slowest, run.restoring.slowest)
        seconds = (f"{seconds:.1f}" for seconds in (run.backup, run.dry_run, run.restore))
        yield run.server, *seconds, f"{run.keys_per_second:,}", *calls, *run.comparison
