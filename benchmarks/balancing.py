"""Balancing keys and memory: how even the result is, how much data moves, and what measuring costs.

    python -m benchmarks balancing

Three primaries each own a third of the slots. Half of the keys are spread evenly. The rest belong to 60
tenants, each with its own hash tag and size. There are also 12 big hashes. A dry run measures first, then `up
--rebalance` moves slots, and then it runs a second time. A redis-py client writes, reads and verifies
throughout. `moved` is the data moved, divided by the fullest primaries' excess over their share.
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from os import wait4
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import Any

from benchmarks.targets import Result, Target
from clusterboot.core.nodes.memory import data_size
from clusterboot.core.nodes.parsing import parse_info
from tests.clients.load import tag
from tests.clients.writer import Phase, writing
from tests.harness.resp import Connection, Error
from tests.harness.servers import Servers
from tests.harness.shards import shards

KEYS = 10_000_000
MEASURES = ("keys", "memory")
_TENANTS, _HASHES, _SLOTS = 60, 12, 16384
# Limits: a primary's data as a multiple of its share, the data moved as a multiple of the excess, and a
# call's milliseconds while slots are only being measured.
FULLEST, MOVED, SLOWEST = 1.1, 1.3, 100.0
_IDLE, _DEADLINE = 3.0, 1800
_STRINGS = "for i = 1, ARGV[1] do redis.call('SET', KEYS[1] .. i, ARGV[2]) end"
_HASH = "for i = 1, ARGV[1] do redis.call('HSET', KEYS[1] .. 'hash', 'field' .. i, ARGV[2]) end"


@dataclass(frozen=True)
class Balanced(Result):
    """One run: the fullest primary's data as a multiple of its share, before and after, and the cost.

    `seconds` and `memory` (MB) refer to the dry run. `again` counts the slots that a second run moves.
    """

    server: str
    by: str
    keys: int
    before: float
    after: float
    moved: float
    again: int
    seconds: float
    memory: float
    idle: Phase
    measuring: Phase
    moving: Phase


def measure(kinds: Iterable[str], keys: int) -> Iterator[Balanced]:
    """Balance by each measure, on fresh servers of each kind."""
    for kind in kinds:
        for by in MEASURES:
            with Servers(kind, 3, slowlog=False) as servers, tempfile.TemporaryDirectory() as folder:
                balanced = _once(servers, by, keys, Path(folder) / "topology.yaml")
            print(balanced, file=sys.stderr, flush=True)
            yield balanced


def _once(servers: Servers, by: str, keys: int, file: Path) -> Balanced:
    file.write_text(json.dumps({"version": 1, "nodes": servers.addresses, "balance": by}))
    _up(file)
    _fill(servers.addresses[0], keys)
    with writing(servers.addresses, ["redis"]) as writers:
        time.sleep(_IDLE)
        before = _parts(servers, by)
        writers.phase("measuring")
        planned, seconds, memory = _up(file, "--rebalance", "--dry-run")
        writers.phase("moving")
        _up(file, "--rebalance")
        writers.phase("after")
        after = _settled(servers, by)
        again, *_ = _up(file, "--rebalance")
    if problems := writers.problems():
        raise RuntimeError(f"{servers.kind}: the client: {problems}")
    excess = sum(max(0, size - sum(before.values()) / 3) for size in before.values())
    phases = writers.reports[0].phases
    return Balanced(
        *(servers.kind, by, keys, _fullest(before), after),
        moved=round(sum(transfer[by] for transfer in planned["transfers"]) / excess, 2),
        again=again["moved"]["slots"],
        seconds=round(seconds, 1),
        memory=memory,
        idle=phases["idle"],
        measuring=phases["measuring"],
        moving=phases["moving"],
    )


def _fill(address: str, keys: int) -> None:
    """Write the same data every time. One script per slot is ten times as fast as a client."""
    chance = random.Random(47)
    spread = keys // 2 // _SLOTS
    scripts = [(slot, _STRINGS, spread, 20) for slot in range(_SLOTS)]
    sizes = [chance.paretovariate(1.1) for _ in range(_TENANTS)]
    for size in sizes:
        number = int(keys / 2 * size / sum(sizes))
        scripts.append((chance.randrange(_SLOTS), _STRINGS, number, chance.randrange(20, 300)))
    scripts += [(chance.randrange(_SLOTS), _HASH, keys // 100, 20) for _ in range(_HASHES)]
    for shard in shards(address):
        with Connection(shard.address, timeout=600.0) as connection:
            for slot, script, number, size in scripts:
                if slot in shard.slots:
                    reply = connection.call("EVAL", script, 1, b"{%s}" % tag(slot), number, "x" * size)
                    assert not isinstance(reply, Error), reply


def _parts(servers: Servers, by: str) -> dict[str, int]:
    """Return how many keys each node has, or how many bytes they take."""
    parts = {}
    for index, address in enumerate(servers.addresses):
        info = parse_info(servers.call(index, "INFO", "memory"))[0]
        parts[address] = servers.call(index, "DBSIZE") if by == "keys" else data_size(info)
    return parts


def _settled(servers: Servers, by: str) -> float:
    """Return how full the fullest node is once the servers have freed the moved keys, which is gradual."""
    fullest = 0.0
    while fullest != (fullest := _fullest(_parts(servers, by))):
        time.sleep(_IDLE)
    return fullest


def _fullest(parts: Mapping[str, int]) -> float:
    return round(max(parts.values()) * len(parts) / sum(parts.values()), 3)


def _up(file: Path, *options: str) -> tuple[Any, float, float]:
    """Run `up` and return its JSON, its duration in seconds, and its peak memory in MB."""
    began = time.perf_counter()
    words = [sys.executable, "-m", "clusterboot", "up", str(file), "-o", "json", "-q", *options]
    with Popen(words, stdin=DEVNULL, stdout=PIPE) as process:
        assert process.stdout is not None
        told = process.stdout.read()
        _, status, usage = wait4(process.pid, 0)
        process.returncode = status
    if status:
        raise RuntimeError(f"{words[3:]} ended with {status}: {told[-500:]!r}")
    return json.loads(told), time.perf_counter() - began, round(usage.ru_maxrss / 1024, 1)


def targets(results: Iterable[Balanced]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for run in results:
        where = f"balance: {run.by}, {run.server}"
        yield Target(f"{where}: times its share that the fullest primary has", FULLEST, run.after)
        yield Target(f"{where}: times the excess that moves", MOVED, run.moved)
        yield Target(f"{where}: slots that a second run moves", 0, run.again)
        yield Target(f"{where}: slowest call in ms while it measures", SLOWEST, run.measuring.slowest)


HEADS = (
    *("server", "by", "fullest", "after", "moved", "again", "measuring s", "MB"),
    *("p99 ms: idle", "measuring", "moving", "slowest ms: idle", "measuring", "moving"),
)


def rows(results: Iterable[Balanced]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for run in results:
        phases = (run.idle, run.measuring, run.moving)
        yield (
            *(run.server, run.by, run.before, run.after, run.moved, run.again, run.seconds, run.memory),
            *(phase.p99 for phase in phases),
            *(phase.slowest for phase in phases),
        )
