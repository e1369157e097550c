"""Moving millions of keys: clusterboot compared with what an operator would do by hand, on the same data.

    python -m benchmarks millions

There are four primaries, and one or three of them own all slots. The rest receive their share while a
redis-py client writes, reads and verifies, pausing 1 ms between calls. Each run uses new servers. Times cover
the whole command. On Valkey 9 the peer runs one job per source and target, in turn, as valkey-cli 9.1 does
with --cluster-use-atomic-slot-migration. Otherwise the peer is `redis-cli --cluster rebalance`, which has
moved slots atomically since 8.10.
"""

from __future__ import annotations

import re
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from benchmarks.moving import cli, run_command, run_job
from benchmarks.targets import SERVER_NAMES, Result, Target
from clusterboot.base.slots import SLOT_COUNT
from tests.clients.writer import writing
from tests.harness import shards
from tests.harness.ready import wait_ready
from tests.harness.servers import Servers


class Case(NamedTuple):
    """`keys` strings of `size` bytes on `sources` primaries; clusterboot may take `limit` times as long."""

    server: str
    keys: int
    size: int
    sources: int
    limit: float | None


COPYING = ("redis70", "valkey81")
CASES = (
    Case("valkey91", 200_000, 30, 1, None),
    Case("valkey91", 2_000_000, 30, 1, 2.5),
    Case("valkey91", 20_000_000, 30, 1, None),
    Case("valkey91", 2_000_000, 30, 3, 2.5),
    Case("valkey91", 30_000, 100_000, 1, 2.5),
    Case("redis810", 2_000_000, 30, 1, 1.0),
    *(Case(server, 2_000_000, 30, 1, 0.7) for server in COPYING),
)
# Limits in milliseconds: for any call on Valkey 9, and for the 99th percentile there and when copying.
SLOWEST, P99, COPYING_P99 = 250.0, 10.0, 6.0
_NODES, _PAUSE, _ONCE_ABOVE = 4, 0.001, 10_000_000


@dataclass(frozen=True)
class Run:
    """One run: its seconds, the number of Valkey's jobs, and the client's call times in milliseconds."""

    seconds: float
    jobs: int | None
    slowest: float
    p99: float


@dataclass(frozen=True)
class Moved(Result):
    """All runs of clusterboot and of its peer on one case."""

    case: Case
    runs: tuple[Run, ...]
    peer: tuple[Run, ...]

    @property
    def ratio(self) -> float:
        """The ratio of clusterboot's time to its peer's, as the median over pairs of runs."""
        pairs = zip(self.runs, self.peer, strict=True)
        return round(statistics.median(ours.seconds / peer.seconds for ours, peer in pairs), 2)

    def document(self) -> dict[str, object]:
        """Return the entry for the JSON file."""
        return {**super().document(), "case": self.case._asdict(), "ratio": self.ratio}


def measure(kinds: Iterable[str], most_keys: int, runs: int) -> Iterator[Moved]:
    """Run the peer and clusterboot in turn, on the cases of these `kinds` with at most `most_keys`."""
    for case in CASES:
        if case.server in kinds and case.keys <= most_keys:
            rounds = range(1 if case.keys > _ONCE_ABOVE else runs)
            peer, ours = zip(
                *((_once(case, peer=True), _once(case, peer=False)) for _ in rounds), strict=True
            )
            yield Moved(case, ours, peer)


def _once(case: Case, *, peer: bool) -> Run:
    with Servers(case.server, _NODES, slowlog=False) as servers, tempfile.TemporaryDirectory() as folder:
        up = _prepare(servers, case, Path(folder) / "topology.yaml")
        first, jobs_before = servers.addresses[0], _jobs(servers)
        with writing(servers.addresses, ["redis"], pause=_PAUSE) as writers:
            writers.phase("move")
            began = time.perf_counter()
            if not peer:
                run_command([*up, "--rebalance"])
            elif case.server == "valkey91":
                _by_hand(servers, case.sources)
            else:
                run_command(
                    [cli(case.server), "--cluster", "rebalance", first, "--cluster-use-empty-masters"]
                )
            seconds = round(time.perf_counter() - began, 2)
            writers.phase("over")
        wait_ready(servers.addresses)
        problems = shards.off_shares(first, dict.fromkeys(servers.addresses, 1))
        if sum(servers.call(index, "DBSIZE") for index in range(_NODES)) < case.keys:
            problems.append("keys are missing")
        if problems := problems + ([] if peer else writers.problems()):
            raise RuntimeError(f"{case}: {problems}")
        calls = writers.reports[0].phases["move"]
        run = Run(seconds, _jobs(servers) - jobs_before or None, calls.slowest, calls.p99)
        print(f"{case}, {'peer' if peer else 'clusterboot'}: {run}", file=sys.stderr, flush=True)
        return run


def _prepare(servers: Servers, case: Case, topology: Path) -> list[str]:
    """Give the sources all slots and keys, join the other nodes, and return the `up` command."""
    up = [sys.executable, "-m", "clusterboot", "up", str(topology)]
    topology.write_text(servers.topology(replicas=0, nodes=servers.addresses[:1]))
    run_command(up)
    servers.call(0, "DEBUG", "POPULATE", case.keys, "key", case.size, timeout=600)
    if case.sources > 1:
        topology.write_text(servers.topology(replicas=0, nodes=servers.addresses[: case.sources]))
        run_command([*up, "--rebalance"])
    topology.write_text(servers.topology(replicas=0))
    run_command(up)
    return up


def _by_hand(servers: Servers, sources: int) -> None:
    owned = {shard.address: sorted(shard.slots) for shard in shards.shards(servers.addresses[0])}
    targets = range(sources, _NODES)
    for source in range(sources):
        surplus = owned[servers.addresses[source]][SLOT_COUNT // _NODES :]
        share = len(surplus) // len(targets)
        for place, target in enumerate(targets):
            run_job(servers, source, target, surplus[place * share : (place + 1) * share])


def _jobs(servers: Servers) -> int:
    """Return how many Valkey migration jobs the nodes have started."""
    stats = "".join(servers.call(index, "INFO", "commandstats") for index in range(_NODES))
    counts = re.findall(r"migrateslots:calls=(\d+).*failed_calls=(\d+)", stats)
    return sum(int(calls) - int(failed) for calls, failed in counts)


def targets(results: Iterable[Moved]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for moved in results:
        case = moved.case
        what = f"{case.server}, {case.keys:,} keys of {case.size:,} bytes on {case.sources} of 4 primaries"
        if case.limit is not None:
            yield Target(f"{what}: times as long as the peer", case.limit, moved.ratio)
        if case.server in COPYING:
            peer = statistics.median(run.slowest for run in moved.peer)
            yield Target(f"{what}: slowest call in ms", peer, moved.median("slowest"))
            yield Target(f"{what}: p99 in ms", COPYING_P99, moved.median("p99"))
        if case.server == "valkey91":
            yield Target(f"{what}: slowest call in ms", SLOWEST, moved.median("slowest"))
            if case.limit is not None:
                yield Target(f"{what}: p99 in ms", P99, moved.median("p99"))


HEADS = ("server", "keys", "bytes", "sources", "tool", "jobs", "seconds", "slowest ms", "p99 ms")


def rows(results: Sequence[Moved]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for moved in results:
        server, keys, size, sources, _ = moved.case
        peer = "by hand" if server == "valkey91" else "redis-cli"
        for tool, runs in ((peer, Moved(moved.case, moved.peer, ())), ("clusterboot", moved)):
            figures = (f"{runs.median(what):.1f}" for what in ("seconds", "slowest", "p99"))
            name = SERVER_NAMES[server]
            yield name, f"{keys:,}", f"{size:,}", sources, tool, runs.median("jobs") or "-", *figures
