"""`compare` and `migrate` with millions of keys, big values and many writes.

    python -m benchmarks production

A standalone Redis 7.0 goes into three Valkey 9.1 shards. Half of the keys are strings of 100 bytes. The rest
are hashes, lists, sets and sorted sets of six elements, and a fifth of all keys have a TTL. Apart from the
source's sync delay, which is 0, and saving, which is off, all settings are defaults.

First, `restore`, `compare` and `migrate` take turns on idle keys. In the other cases, a client writes at a
fixed rate until the fence. Such a case counts only if the client has kept its rate, the run has cut over, and
`compare` then finds both sides equal.
"""

from __future__ import annotations

import json
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.targets import Result, Target
from tests.harness.resp import Connection, Error
from tests.harness.servers import Servers

KINDS = ("redis70", "valkey91")
KEYS = 500_000
_BATCHES_PER_SECOND = 100
_FILL_KEYS = 2000
_MIXED = """
for i = ARGV[1], ARGV[2] do
  local key, kind, text = 'key:' .. i, i % 8, redis.sha1hex(i)
  if kind < 4 then
    redis.call('SET', key, (text .. redis.sha1hex(text) .. redis.sha1hex(key)):sub(1, 100))
  else
    for n = 1, 6 do
      local element = text:sub(4 * n, 4 * n + 10)
      if kind == 4 then redis.call('HSET', key, 'field' .. n, element)
      elseif kind == 5 then redis.call('RPUSH', key, element)
      elseif kind == 6 then redis.call('SADD', key, element)
      else redis.call('ZADD', key, 1.1 * n, element) end
    end
  end
  if i % 5 == 0 then redis.call('EXPIRE', key, 100000) end
end
"""
TIMELINE_SCRIPT = """
local members = {}
for n = 1, 200 do
  local text = redis.sha1hex(n)
  members[2 * n - 1] = n
  members[2 * n] = (text .. redis.sha1hex(text) .. redis.sha1hex(text .. text)):sub(1, 90)
end
for i = ARGV[1], ARGV[2] do
  redis.call('ZADD', 'key:' .. i, unpack(members))
  redis.call('EXPIRE', 'key:' .. i, 100000)
end
"""
# One inline command for each `kind` in _MIXED.
_MIXED_WRITES = (
    *[b"SET key:%d %0100d KEEPTTL\r\n"] * 4,
    b"HSET key:%d field1 %d\r\n",
    b"LSET key:%d 0 %d\r\n",
    b"SADD key:%d %d\r\n",
    b"ZADD key:%d %d member\r\n",
)
# A child's peak memory starts at that of its parent, so a small process runs the command.
_WITH_PEAK_MEMORY = """
import os, sys
_, _, usage = os.wait4(os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ), 0)
print(usage.ru_maxrss)
"""
_PAGE = random.Random(0).randbytes(9990)


def _write_any_key(keys: int, number: int) -> bytes:
    key = random.randrange(keys)
    return _MIXED_WRITES[key % len(_MIXED_WRITES)] % (key, number)


def _write_page(keys: int, number: int) -> bytes:
    page = random.randrange(10_000)
    return b"*3\r\n$3\r\nSET\r\n$9\r\npage:%04d\r\n$10000\r\n%010d%b\r\n" % (page, number, _PAGE)


def _write_timeline(keys: int, number: int) -> bytes:
    return b"ZADD key:%d %d post%d\r\n" % (random.randrange(keys), number, number % 20)


class Case(NamedTuple):
    """The script that creates the `keys`, and the function that returns each of `rate` writes per second."""

    name: str
    script: str
    keys: int
    rate: int
    write: Callable[[int, int], bytes]


SMALL = Case("500,000 keys, 10,000 writes/s", _MIXED, KEYS, 10_000, _write_any_key)
LARGE = Case("5 million keys, 10,000 writes/s", _MIXED, 10 * KEYS, 10_000, _write_any_key)
PAGES = Case("1 million keys, 20 MB of writes/s", _MIXED, 2 * KEYS, 2000, _write_page)
TIMELINES = Case(
    "10,000 sorted sets of 20 kB, 10,000 writes/s", TIMELINE_SCRIPT, 10_000, 10_000, _write_timeline
)
IDLE = "500,000 idle keys"


@dataclass(frozen=True)
class Timed(Result):
    """The `seconds` of each run of a command; none if one failed. `pause` (ms) and `megabytes` are maxima."""

    case: str
    command: str
    seconds: list[float]
    pause: int | None
    megabytes: int


class _Run(NamedTuple):
    document: dict[str, Any]
    seconds: float
    megabytes: int


class _Sides(NamedTuple):
    source: Servers
    target: Servers
    file: Path

    def run(self, command: str, *options: str) -> _Run:
        return _run(command, self.source.addresses[0], self.file, *options)

    def reset(self) -> None:
        self.run("migrate", "--undo")
        for index in range(len(self.target)):
            self.target.call(index, "FLUSHALL", "SYNC", timeout=60)


def measure(kinds: Iterable[str], runs: int) -> Iterator[Timed]:
    """Measure all cases, if both kinds of servers are among `kinds`."""
    if not set(kinds).issuperset(KINDS):
        return
    yield from measure_idle(runs)
    yield measure_busy(SMALL, runs)
    for case in (LARGE, PAGES, TIMELINES):
        yield measure_busy(case, runs=1)


def measure_idle(runs: int) -> list[Timed]:
    """Time the three commands in turn, because the speed of a shared machine drifts."""
    by_command: dict[str, list[_Run]] = {"restore": [], "compare": [], "migrate": []}
    with filled(_MIXED, KEYS) as sides:
        for _ in range(runs):
            by_command["restore"].append(sides.run("restore"))
            by_command["compare"].append(sides.run("compare"))
            sides.reset()
            by_command["migrate"].append(sides.run("migrate", "--yes"))
            sides.reset()
    return [_summary(IDLE, command, done) for command, done in by_command.items()]


def measure_busy(case: Case, runs: int) -> Timed:
    """Migrate while a client writes."""
    done = []
    with filled(case.script, case.keys) as sides, ThreadPoolExecutor() as threads:
        for _ in range(runs):
            sides.reset()
            stop = threading.Event()
            reached = threads.submit(_write, sides.source.addresses[0], case, stop)
            try:
                run = sides.run("migrate", "--yes")
            finally:
                stop.set()
            if reached.result() < 0.95 * case.rate:
                raise RuntimeError(f"{case.name}: the client reached only {reached.result():.0f} writes/s")
            if run.document["ok"] and (compared := sides.run("compare").document)["exit"]:
                raise RuntimeError(compared)
            done.append(run)
    return _summary(case.name, "migrate", done)


def _summary(case: str, command: str, runs: list[_Run]) -> Timed:
    failed = [run.document for run in runs if run.document["exit"]]
    seconds = [] if failed else [round(run.seconds, 1) for run in runs]
    pauses = [round(1000 * pause) for run in runs if (pause := run.document.get("pause_seconds"))]
    timed = Timed(case, command, seconds, max(pauses, default=None), max(run.megabytes for run in runs))
    print(timed, *failed, file=sys.stderr, flush=True)
    return timed


@contextmanager
def filled(script: str, keys: int) -> Iterator[_Sides]:
    """Yield an empty target, and a source with the keys that a script creates."""
    old, new = KINDS
    settings = ("--cluster-enabled", "no", "--repl-diskless-sync-delay", "0")
    with (
        Servers(old, 1, slowlog=False, extra=settings) as source,
        Servers(new, 3, slowlog=False) as target,
        tempfile.TemporaryDirectory() as folder,
    ):
        file = Path(folder, "target.yaml")
        file.write_text(target.topology())
        _run("up", file)
        for first in range(0, keys, _FILL_KEYS):
            reply = source.call(0, "EVAL", script, 0, first, first + _FILL_KEYS - 1, timeout=60)
            if isinstance(reply, Error):
                raise RuntimeError(reply)
        yield _Sides(source, target, file)


def _run(*arguments: object) -> _Run:
    words = [sys.executable, "-m", "clusterboot", "-q", "-o", "json", *map(str, arguments)]
    began = time.perf_counter()
    done = subprocess.run(
        [sys.executable, "-S", "-c", _WITH_PEAK_MEMORY, *words], stdout=subprocess.PIPE, check=True
    )
    seconds = time.perf_counter() - began
    document, peak = done.stdout.rsplit(maxsplit=1)
    unit = 1 if sys.platform == "darwin" else 1024
    return _Run(json.loads(document), seconds, round(int(peak) * unit / 1024**2))


def _write(source: str, case: Case, stop: threading.Event) -> float:
    """Write at the case's rate until the fence, and return the rate that was reached."""
    batch = case.rate // _BATCHES_PER_SECOND
    write = partial(case.write, case.keys)
    sent = 0
    with Connection(source, timeout=60) as connection:
        began = time.monotonic()
        while not stop.wait(began + sent / case.rate - time.monotonic()):
            # Make up for a slow reply, as independent clients would.
            overdue = int(case.rate * (time.monotonic() - began)) - sent
            count = batch + max(0, overdue)
            connection.socket.sendall(b"".join(map(write, range(sent, sent + count))))
            replies = b"".join(connection.stream.readline() for _ in range(count))
            if b"-NOREPLICAS" in replies:
                break
            if b"-" in replies:
                raise RuntimeError(replies)
            sent += count
        return sent / (time.monotonic() - began)


def _ratio(timed: Timed, base: Timed) -> float | None:
    """Return the median ratio of the runs that followed each other."""
    if not timed.seconds or not base.seconds:
        return None
    pairs = zip(timed.seconds, base.seconds, strict=True)
    return round(statistics.median(seconds / base_seconds for seconds, base_seconds in pairs), 2)


def _ratio_per_key(large: Timed, small: Timed) -> float | None:
    if not large.seconds or not small.seconds:
        return None
    return round(
        statistics.median(large.seconds) / statistics.median(small.seconds) * SMALL.keys / LARGE.keys, 2
    )


def targets(results: Iterable[Timed]) -> Iterator[Target]:
    """Compare the results with their targets."""
    timed = {(result.case, result.command): result for result in results}
    if not timed:
        return
    restore = timed[IDLE, "restore"]
    yield Target("compare: time relative to restore", 2, _ratio(timed[IDLE, "compare"], restore))
    yield Target("migrate: time relative to restore", 3.2, _ratio(timed[IDLE, "migrate"], restore))
    large = timed[LARGE.name, "migrate"]
    per_key = _ratio_per_key(large, timed[SMALL.name, "migrate"])
    yield Target(f"{LARGE.name}: time per key relative to {SMALL.keys:,} keys", 1.2, per_key)
    yield Target(f"{LARGE.name}: memory in MB", 500, large.megabytes)
    for case in (LARGE, PAGES, TIMELINES):
        yield Target(f"{case.name}: pause in ms", 500, timed[case.name, "migrate"].pause)


HEADS = ("case", "command", "seconds", "pause, ms", "memory, MB")


def rows(results: Iterable[Timed]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for result in results:
        seconds = f"{statistics.median(result.seconds):.1f}" if result.seconds else "failed"
        yield result.case, f"`{result.command}`", seconds, result.pause or "-", result.megabytes
