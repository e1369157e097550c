"""Migration: the write rate that it can follow, the pause that a client sees, and the speed of `compare`.

    python -m benchmarks migrating

A standalone server with keys of all types is migrated into three shards, while a client overwrites random
keys at a fixed rate. A rate counts if the run cuts over within a minute with the default pause, and `compare`
then finds both sides equal. For the pause, an application with an exact model writes to a list of a million
entries.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.targets import Result, Target
from tests.clients.load import Data
from tests.clients.modeled import Application
from tests.harness.marked import wait_until
from tests.harness.resp import Connection, packed
from tests.harness.servers import Servers

PAIRS = (("redis62", "redis810"), ("redis70", "valkey91"), ("redis810", "redis810"), ("valkey91", "valkey91"))
KEYS, RATES, NEEDED_RATE = 100_000, (10_000, 20_000, 30_000, 50_000, 80_000), 20_000
_BATCH = 100
# At a rate that is too high, `migrate` would keep trying for minutes.
_MAX_SECONDS = 60


@dataclass(frozen=True)
class Migrated(Result):
    """The highest `rate` in writes per second, and how many keys per second were `compared`.

    With the hot list, `pause` is what `migrate` reports, and `wait` is the longest that a write took from
    the confirmation on, including its retry on the target. Both are in milliseconds.
    """

    source: str
    target: str
    rate: int
    compared: int
    pause: int
    wait: int


def measure(kinds: Iterable[str]) -> Iterator[Migrated]:
    """Migrate between fresh servers of each pair of kinds that are installed."""
    kinds = {*kinds}
    for old, new in (pair for pair in PAIRS if kinds.issuperset(pair)):
        settings = ("--cluster-enabled", "no", "--repl-diskless-sync-delay", "0")
        with (
            Servers(old, 1, slowlog=False, extra=settings) as source,
            Servers(new, 3, slowlog=False) as target,
            tempfile.TemporaryDirectory() as folder,
        ):
            file = Path(folder, "target.yaml")
            file.write_text(target.topology())
            _run("up", file)
            rate, compared = _highest_rate(source.addresses[0], file)
            source.call(0, "FLUSHALL", timeout=60)
            migrated = Migrated(old, new, rate, compared, *_pause(source.addresses[0], target, file))
        print(migrated, file=sys.stderr, flush=True)
        yield migrated


def _run(*arguments: object) -> Any:
    words = [sys.executable, "-m", "clusterboot", "-q", "-o", "json", *map(str, arguments)]
    return json.loads(subprocess.run(words, stdout=subprocess.PIPE, check=False).stdout)


def _highest_rate(source: str, file: Path) -> tuple[int, int]:
    Data(KEYS).fill(source, standalone=True)
    _run("restore", source, file)
    compared, highest = _run("compare", source, file), 0
    for rate in RATES:
        stop, reached = threading.Event(), []
        writer = threading.Thread(target=_write, args=(source, rate, stop, reached))
        writer.start()
        result = _run("migrate", source, file, "--existing", "discard", "--yes", "--timeout", _MAX_SECONDS)
        stop.set()
        writer.join()
        if not result["ok"] or reached[0] < 0.95 * rate:
            break
        if (difference := _run("compare", source, file))["exit"]:
            raise RuntimeError(difference)
        highest = rate
        _run("migrate", source, "--undo")
    _run("migrate", source, "--undo")
    return highest, int(round(compared["keys"] / compared["seconds"], -3))


def _write(source: str, rate: int, stop: threading.Event, reached: list[float]) -> None:
    """Write at this rate until the fence, and add the rate that was reached."""
    keys = random.sample(range(KEYS), KEYS)
    commands = [packed("SET", f"hot:{key}", "x" * 50) for key in keys]
    batches = [b"".join(commands[start : start + _BATCH]) for start in range(0, KEYS, _BATCH)]
    with Connection(source, timeout=60) as connection:
        began, sent = time.monotonic(), 0
        while not stop.wait(began + sent * _BATCH / rate - time.monotonic()):
            connection.socket.sendall(batches[sent % len(batches)])
            if b"-" in connection.stream.read(len(b"+OK\r\n") * _BATCH):
                break
            sent += 1
        reached.append(sent * _BATCH / (time.monotonic() - began))


def _pause(source: str, target: Servers, file: Path) -> tuple[int, int]:
    switched = file.with_name("switched")
    application = Application(source, target.addresses[0], switched, big=1_000_000)
    words = ("migrate", source, file, "--existing", "discard", "--yes", "-o", "json", "--", "touch", switched)
    command = [sys.executable, "-m", "clusterboot", *map(str, words)]
    with application, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        next(line for line in process.stderr if b"--undo" in line)
        application.longest_wait = 0.0  # the first copies of the list block the source
        result = json.loads(process.communicate()[0])
        wait_until(lambda: application.on_target, "the application has switched")
    if differences := application.differences(target.addresses[0]):
        raise RuntimeError(differences)
    return round(1000 * result["pause_seconds"]), round(1000 * application.longest_wait)


def targets(results: Iterable[Migrated]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for run in results:
        what = f"migrate, {run.source} to {run.target}"
        yield Target(
            f"{what}: {NEEDED_RATE:,} writes/s / the rate followed",
            1,
            round(NEEDED_RATE / run.rate, 2) if run.rate else None,
        )
        yield Target(f"{what}: longest wait of a write in ms", 500, run.wait)


HEADS = ("source", "target", "writes/s followed", "compare, keys/s", "cutover ms", "longest wait ms")


def rows(results: Iterable[Migrated]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for run in results:
        yield run.source, run.target, f"{run.rate:,}", f"{run.compared:,}", run.pause, run.wait
