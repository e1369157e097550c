"""A verifying client that writes and reads continuously, and knows what every read must return.

    with writing(addresses) as writers:          one process for redis-py, one for valkey-py
        writers.phase("grow")                    call times are measured by phase
        ...
    assert writers.problems() == []              no error, no lost and no stale value

The clients use their libraries' defaults, including retries, as applications do. At the end, every key is
read once more.

`python -m tests.clients.writer redis|valkey ADDRESS PAUSE` is the process; it reads phases from stdin until
that is closed, and then prints its report as JSON.
"""

from __future__ import annotations

import importlib
import json
import random
import subprocess
import sys
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.harness.cli import ROOT, environment

LIBRARIES = ("redis", "valkey")
_KEYS = 1000
# Seconds between calls. This simulates a client and is not a load test.
PAUSE = 0.002
_MAX_PROBLEMS = 20
_TRIES = 5

Command = tuple[object, ...]
# Sends a command. Returns the reply, and whether a write is sure, meaning that nothing can undo it.
Call = Callable[[Command], tuple[Any, bool]]

# How to write a number to a key, and how to read it.
KINDS: dict[str, tuple[Callable[[bytes, int], Command], Callable[[bytes], Command]]] = {
    "string": (lambda key, number: ("SET", key, number), lambda key: ("GET", key)),
    "expiring": (lambda key, number: ("SET", key, number, "EX", 3600), lambda key: ("GET", key)),
    "hash": (lambda key, number: ("HSET", key, "field", number), lambda key: ("HGET", key, "field")),
    "zset": (lambda key, number: ("ZADD", key, number, "member"), lambda key: ("ZSCORE", key, "member")),
    "counter": (lambda key, number: ("INCR", key), lambda key: ("GET", key)),
    "pair": (
        lambda key, number: ("MSET", key, number, key + b"+", number),
        lambda key: ("MGET", key, key + b"+"),
    ),
}
# Every Nth write deletes the key, unless the key is of one of these kinds.
_DELETED, _NEVER_DELETED = 8, ("counter", "pair")


@dataclass
class Key:
    """A key whose value only grows. The value is a count, or the number of the last write.

    Each key has one writer, so a reply is between the last write that is `sure` and the last one `sent`.
    """

    name: bytes
    kind: str
    sure: int = 0
    sent: int = 0
    lost: str | None = None

    def write(self, call: Call) -> str | None:
        """Write the next number, and return any problem that the reply reveals."""
        before, number = self.sent, self.sent + 1
        deletes = self.kind not in _NEVER_DELETED and number % _DELETED == 0
        self.sent = number  # the server may run the command even if no answer comes
        reply, sure = call(("DEL", self.name) if deletes else KINDS[self.kind][0](self.name, number))
        problem = None
        if self.kind == "counter":
            if not self.sure < reply <= number:
                self.lost = problem = f"counts {reply}, not {self.sure + 1} to {number}"
            self.sent = max(reply, self.sure)
        elif deletes and reply == 0:
            problem = self._why_wrong(0, before)
        if sure and problem is None:
            self.sure = self.sent
        return problem

    def read(self, call: Call) -> str | None:
        """Read the key; return what is wrong with its value."""
        reply, _ = call(KINDS[self.kind][1](self.name))
        if isinstance(reply, list):
            if reply[0] != reply[1]:
                return f"has the values {reply[0]} and {reply[1]}"
            reply = reply[0]
        return self._why_wrong(int(float(reply or 0)), self.sent)

    def _why_wrong(self, number: int, sent: int) -> str | None:
        """Return why the key cannot have this number. 0 means that the key is missing."""
        if number == 0 and self.kind not in _NEVER_DELETED:
            right = sent - sent % _DELETED >= self.sure
        else:
            right = self.sure <= number <= sent
        return None if right else f"is {number or 'missing'}, not {self.sure} to {sent}"


class Phase(NamedTuple):
    """Call times of one phase in milliseconds."""

    calls: int
    p50: float
    p99: float
    slowest: float


class Report(NamedTuple):
    """What one client found; `problems` are its errors and wrong reads, at most 20.

    `given_up` has the name of each command on which the library gave up early (`_gives_up_early`).
    """

    library: str
    given_up: list[str]
    problems: list[str]
    phases: dict[str, Phase]


class Writers:
    """The writing processes and, at the end, their reports."""

    def __init__(self, processes: Sequence[subprocess.Popen[str]]) -> None:
        self.reports: list[Report] = []
        self._processes = processes

    def phase(self, name: str) -> None:
        """Measure call times under `name` from now on."""
        for process in self._processes:
            print(name, file=process.stdin, flush=True)

    def stop(self) -> None:
        """Have the clients read every key once more, and collect their reports."""
        for process in self._processes:
            library, given_up, problems, phases = json.loads(process.communicate(timeout=120)[0])
            times = {name: Phase(*figures) for name, figures in phases.items()}
            self.reports.append(Report(library, given_up, problems, times))

    def problems(self) -> list[str]:
        """Return what went wrong for any of the clients."""
        assert self.reports, "the clients still write"
        return [f"{report.library}: {problem}" for report in self.reports for problem in report.problems]


@contextmanager
def writing(
    addresses: Sequence[str], libraries: Sequence[str] = LIBRARIES, *, pause: float = PAUSE
) -> Iterator[Writers]:
    """Write during the block. `addresses[0]` is the node that the clients ask first."""
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.clients.writer", library, addresses[0], str(pause)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment(),
            cwd=ROOT,
        )
        for library in libraries
    ]
    try:
        for process in processes:
            assert process.stdout is not None
            assert process.stdout.readline() == "writing\n", "a client could not begin to write"
        writers = Writers(processes)
        yield writers
        writers.stop()
    finally:
        for process in processes:
            process.kill()
            process.communicate()


class Verifier:
    """One client of a library, and its keys."""

    def __init__(self, client: Any, prefix: str) -> None:
        self.problems: list[str] = []
        self.times = {"idle": array("d")}
        self.given_up: list[str] = []
        self._now = self.times["idle"]
        self._client = client
        self._random = random.Random(prefix)
        kinds = [*KINDS]
        self._keys = [
            Key(f"{{{prefix}{number}}}".encode(), kinds[number % len(kinds)]) for number in range(_KEYS)
        ]

    def phase(self, name: str) -> None:
        self._now = self.times.setdefault(name, array("d"))

    def step(self) -> None:
        """Write or read a random key."""
        key = self._random.choice(self._keys)
        self._try(key, self._random.choice((key.write, key.read)))

    def finish(self) -> int:
        """Read every key once more; return how many were written."""
        self.phase("end")
        for key in self._keys:
            self._try(key, key.read)
        return sum(key.sent > 0 for key in self._keys)

    def _try(self, key: Key, work: Callable[[Call], str | None]) -> None:
        began = time.perf_counter()
        try:
            problem = work(self._call)
        except Exception as error:
            problem = f"{error!r} after {time.perf_counter() - began:.3f} s"
        self._now.append(1000 * (time.perf_counter() - began))
        if problem and len(self.problems) < _MAX_PROBLEMS:
            self.problems.append(f"{time.strftime('%H:%M:%S')} {key.kind} {key.name.decode()} {problem}")

    def _call(self, command: Command) -> tuple[Any, bool]:
        for _ in range(_TRIES):
            try:
                return self._client.execute_command(*command), True
            except Exception as error:
                if not _gives_up_early(str(command[0]), str(error)):
                    raise
                self.given_up.append(str(command[0]))
                self._client.nodes_manager.initialize()
        return self._client.execute_command(*command), True


def _gives_up_early(name: str, error: str) -> bool:
    """Whether the libraries give up where an application would retry."""
    # They know only nodes with slots, and learn of other nodes through MOVED. If ASK comes first, they fail
    # with `None.redis_connection` or `None.host` before sending anything.
    if "'NoneType' object has no attribute" in error:
        return True
    # They retry after CLUSTERDOWN from a node that was reset, but not in delete().
    if name == "DEL":
        return "Hash slot not served" in error
    # They retry TRYAGAIN for 0.1 s, but on a busy machine a slot stays open longer.
    return name in ("MSET", "MGET") and "TTL exhausted" in error


def _phase(times: array[float]) -> Phase:
    ordered = sorted(times) or [0.0]
    parts = (ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100], ordered[-1])
    return Phase(len(times), *(round(part, 2) for part in parts))


def _client(library: str, address: str) -> Any:
    host, _, port = address.rpartition(":")
    clusters = {"redis": "RedisCluster", "valkey": "ValkeyCluster"}
    cluster = getattr(importlib.import_module(f"{library}.cluster"), clusters[library])
    return cluster(host=host, port=int(port), decode_responses=True)


def _main(library: str, address: str, pause: str) -> None:
    verifier = Verifier(_client(library, address), f"w:{library}:")
    over = threading.Event()

    def listen() -> None:
        for line in sys.stdin:
            verifier.phase(line.strip())
        over.set()

    for _ in range(200):
        verifier.step()
    for times in verifier.times.values():
        del times[:]  # the first calls connect
    print("writing", flush=True)
    threading.Thread(target=listen, daemon=True).start()
    while not over.is_set():
        verifier.step()
        time.sleep(float(pause))
    verifier.finish()
    phases = {name: _phase(times) for name, times in verifier.times.items()}
    print(json.dumps(Report(library, verifier.given_up, verifier.problems, phases)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
