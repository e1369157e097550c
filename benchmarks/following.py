"""How many writes a second `migrate` can apply, by the size of the keys.

    python -m benchmarks following

The servers are those of `production`. While `migrate` waits at its question, it is suspended, and the source
gets a burst of writes. The time runs from resuming it until the target has executed them all. No client uses
the cores during that time, so a steady rate has to stay below this one.
"""

from __future__ import annotations

import os
import random
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from benchmarks.production import KINDS, TIMELINE_SCRIPT, filled
from benchmarks.targets import Result, Target
from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.servers import Servers

_TIMELINES = 2000
_Commands = Sequence[Sequence[object]]


@dataclass(frozen=True)
class Followed(Result):
    """The median `rate` in writes per second."""

    write: str
    rate: int


def _strings(count: int, size: int) -> _Commands:
    value = random.randbytes(size)
    return [("SET", f"string:{size}:{number}", value) for number in range(count)]


def _increments(count: int) -> _Commands:
    return [("ZINCRBY", f"key:{number % _TIMELINES}", 1, "post") for number in range(count)]


def measure(kinds: Iterable[str], runs: int) -> Iterator[Followed]:
    """Measure each kind of write, if both kinds of servers are among `kinds`."""
    if not set(kinds).issuperset(KINDS):
        return
    bursts = {
        "sets a string of 100 bytes": _strings(100_000, 100),
        "sets a string of 10 kB": _strings(5000, 10_000),
        "sets a string of 100 kB": _strings(500, 100_000),
        "changes one member of a sorted set of 20 kB": _increments(100_000),
        "overwrites that sorted set": [
            ("COPY", "key:0", f"key:{n}", "REPLACE") for n in range(1, _TIMELINES)
        ],
    }
    keyboard, terminal = os.openpty()
    with filled(TIMELINE_SCRIPT, _TIMELINES) as (source, target, file):
        words = [sys.executable, "-m", "clusterboot", "migrate", source.addresses[0], file]
        with subprocess.Popen(words, stdin=terminal, stderr=subprocess.PIPE) as process:
            try:
                next(line for line in process.stderr if b"--undo" in line)
                _rate(process, source, target, _increments(_TIMELINES))  # the first write starts the replay
                for write, commands in bursts.items():
                    rate = statistics.median(_rate(process, source, target, commands) for _ in range(runs))
                    yield Followed(write, int(float(f"{rate:.2g}")))
            finally:
                process.kill()
                os.close(keyboard)
                os.close(terminal)


def _rate(process: subprocess.Popen[bytes], source: Servers, target: Servers, commands: _Commands) -> float:
    expected = _applied(target) + len(commands)
    process.send_signal(signal.SIGSTOP)
    with Connection(source.addresses[0], timeout=60) as connection:
        connection.call_all(commands)
    began = time.perf_counter()
    process.send_signal(signal.SIGCONT)
    wait_until(lambda: _applied(target) >= expected, "the target has all writes", 120)
    return len(commands) / (time.perf_counter() - began)


def _applied(target: Servers) -> int:
    stats = "".join(target.call(index, "INFO", "commandstats") for index in range(len(target)))
    return sum(map(int, re.findall(r"cmdstat_(?:restore|zincrby):calls=(\d+)", stats)))


def targets(results: Iterable[Followed]) -> Iterable[Target]:
    """Return no targets, because those for following are in `production`."""
    return ()


HEADS = ("each write", "writes/s")


def rows(results: Iterable[Followed]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for result in results:
        yield result.write, f"{result.rate:,}"
