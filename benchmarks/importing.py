"""Copying a live standalone server into a cluster: `clusterboot restore` and `redis-cli --cluster import`.

    python -m benchmarks importing

Both tools copy the same server into the same three primaries, which are emptied in between. `keys/s` covers
the whole command, from start to exit. Afterward every key is compared, and a missing or wrong key fails the
run. No key name contains a zero byte, because redis-cli cannot copy such keys.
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

from benchmarks.moving import cli
from benchmarks.targets import Result, Target
from tests.clients.load import Data, Item
from tests.harness.servers import Servers

# The share of redis-cli's time that a copy may take.
SHARE = 0.1


@dataclass(frozen=True)
class Imported(Result):
    """The seconds of each tool (a median for clusterboot), and how many times as fast clusterboot was."""

    server: str
    keys: int
    redis_cli: float
    clusterboot: float
    times: float


class _PlainNames(Data):
    def _item(self, number: int) -> Item:
        return super()._item(number)._replace(key=b"key:%d" % number)


def measure(kinds: Iterable[str], keys: int, runs: int) -> Iterator[Imported]:
    """On fresh servers, copy with redis-cli, and `runs` times before and after it with clusterboot."""
    for kind in kinds:
        with (
            Servers(kind, 1, slowlog=False, extra=("--cluster-enabled", "no")) as source,
            Servers(kind, 3, slowlog=False) as target,
            tempfile.TemporaryDirectory() as folder,
        ):
            result = _once(source, target, _PlainNames(keys), Path(folder, "target.yaml"), runs)
        print(result, file=sys.stderr, flush=True)
        yield result


def _once(source: Servers, target: Servers, data: Data, topology: Path, runs: int) -> Imported:
    [old], new = source.addresses, target.addresses[0]
    clusterboot = (sys.executable, "-m", "clusterboot", "-q")
    topology.write_text(json.dumps({"version": 1, "nodes": target.addresses}))
    subprocess.run([*clusterboot, "up", topology], check=True)
    data.fill(old, standalone=True)

    def seconds(command: Sequence[str | Path]) -> float:
        for index in range(len(target)):
            target.call(index, "FLUSHALL", "SYNC", timeout=60.0)
        began = time.perf_counter()
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
        took = time.perf_counter() - began
        if problems := data.compare(new):
            raise RuntimeError(f"{target.kind}, {command[0]}: {problems}")
        return took

    restore = [*clusterboot, "restore", old, topology]
    # The speed of a shared machine drifts, so the short runs come before and after the long one.
    before = [seconds(restore) for _ in range(runs)]
    imported = seconds(
        [cli(target.kind), "--cluster", "import", new, "--cluster-from", old, "--cluster-copy"]
    )
    restored = statistics.median([*before, *(seconds(restore) for _ in range(runs))])
    return Imported(
        target.kind, data.keys, round(imported, 1), round(restored, 1), round(imported / restored, 1)
    )


def targets(results: Iterable[Imported]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for run in results:
        share = round(1 / run.times, 3)
        yield Target(f"copy from a live server, {run.server}: share of redis-cli's time", SHARE, share)


HEADS = ("server", "redis-cli s", "keys/s", "clusterboot s", "keys/s", "times as fast")


def rows(results: Iterable[Imported]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for run in results:
        imported, restored = (
            f"{round(run.keys / seconds, -2):,.0f}" for seconds in (run.redis_cli, run.clusterboot)
        )
        yield run.server, run.redis_cli, imported, run.clusterboot, restored, run.times
