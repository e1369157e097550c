"""Copying slots under bad conditions: on a busy machine, and with clusterboot far from the nodes.

    python -m benchmarks copying

One primary gives 4,096 slots to an empty one, while a redis-py client writes, reads and verifies. The slots
have 122 small keys each, as in a cluster of two million. On the busy machine, each core also runs an endless
loop, and one slot has 20,000 more keys. Times cover the whole command.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from benchmarks.moving import cli, run_command
from benchmarks.targets import SERVER_NAMES, Result, Target
from tests.clients.load import tag
from tests.clients.writer import Report, writing
from tests.harness.distance import Distance
from tests.harness.resp import Connection
from tests.harness.servers import Servers

_SLOTS, _KEYS, _CROWDED_SLOT, _CROWDED_KEYS = 4096, 2_000_000, 2000, 20_000
_ROUND_TRIP, _POLL_SECONDS = 0.03, 0.01


@dataclass(frozen=True)
class Copied(Result):
    """The figures for one kind of server. `open_seconds` is the longest that the crowded slot was open."""

    server: str
    busy_peer_seconds: float
    busy_seconds: float
    open_seconds: float
    far_seconds: float
    round_trips_per_slot: float
    single_key_errors: int


def measure(kinds: Iterable[str], runs: int) -> Iterator[Copied]:
    """Run redis-cli and clusterboot in turn on the busy machine, and clusterboot once from far away."""
    for kind in kinds:
        pairs = [(_busy(kind, peer=True)[0], *_busy(kind, peer=False)) for _ in range(runs)]
        peer, ours, opened = zip(*pairs, strict=True)
        yield Copied(kind, median(peer), median(ours), max(opened), *_far(kind))


@contextmanager
def _cluster(kind: str) -> Iterator[Servers]:
    """Yield two primaries, of which the first has all slots and keys. Check the move in the end."""
    with Servers(kind, 2, slowlog=False) as servers:
        _up(servers, servers.addresses, ("0-16383", "none"))
        servers.call(0, "DEBUG", "POPULATE", _KEYS, "key", 30, timeout=600)
        yield servers
        kept, moved = (servers.call(index, "DBSIZE") for index in (0, 1))
        if kept + moved < _KEYS or moved < _KEYS / 5:
            raise RuntimeError(f"{kind}: {kept} keys stayed and {moved} moved")


def _up(servers: Servers, addresses: Sequence[str], slots: Sequence[str], *options: str) -> None:
    pairs = zip((address.split(":") for address in addresses), slots, strict=True)
    nodes = [{"host": host, "port": int(port), "slots": own} for (host, port), own in pairs]
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "topology.yaml")).write_text(servers.topology(nodes=nodes))
        run_command([sys.executable, "-m", "clusterboot", "up", str(file), *options])


def _move(servers: Servers, addresses: Sequence[str], *, peer: bool = False) -> tuple[float, Report]:
    with writing(servers.addresses, ["redis"], pause=0.001) as writers:
        began = time.perf_counter()
        if peer:
            source, target = (servers.call(index, "CLUSTER", "MYID") for index in (0, 1))
            move = f"--cluster-from {source} --cluster-to {target} --cluster-slots {_SLOTS} --cluster-yes"
            run_command([cli(servers.kind), "--cluster", "reshard", addresses[0], *move.split()])
        else:
            _up(servers, addresses, (f"{_SLOTS}-16383", f"0-{_SLOTS - 1}"), "--rebalance")
        seconds = round(time.perf_counter() - began, 1)
    if writers.problems() and not peer:
        raise RuntimeError(f"{servers.kind}: {writers.problems()}")
    return seconds, writers.reports[0]


def _busy(kind: str, *, peer: bool) -> tuple[float, float]:
    with _cluster(kind) as servers, ThreadPoolExecutor() as threads, ExitStack() as stack:
        servers.call(0, "DEBUG", "POPULATE", _CROWDED_KEYS, f"{{{tag(_CROWDED_SLOT).decode()}}}", 30)
        for _ in range(os.cpu_count() or 1):
            loop = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(loop.kill)
        over = threading.Event()
        stack.callback(over.set)
        opened = threads.submit(_open_seconds, servers.addresses[0], over)
        seconds, _ = _move(servers, servers.addresses, peer=peer)
    return seconds, opened.result()


def _open_seconds(source: str, over: threading.Event) -> float:
    """Return the time from the last poll before the crowded slot was opened to the first after its move."""
    closed_at = time.perf_counter()
    with Connection(source) as connection:
        while not over.wait(_POLL_SECONDS):
            [reply] = connection.call_all([("EXISTS", tag(_CROWDED_SLOT))])
            if reply == 0:
                closed_at = time.perf_counter()
            elif "MOVED" in str(reply):
                break
    return round(time.perf_counter() - closed_at, 1)


def _far(kind: str) -> tuple[float, float, int]:
    with _cluster(kind) as servers, Distance(servers.addresses, _ROUND_TRIP) as far:
        seconds, report = _move(servers, far.addresses)
    errors = sum(name not in ("MSET", "MGET") for name in report.given_up)
    return seconds, round(far.round_trips / _SLOTS, 2), errors


def targets(results: Iterable[Copied]) -> Iterator[Target]:
    """Compare the results with their targets."""
    for copied in results:
        ratio = round(copied.busy_seconds / copied.busy_peer_seconds, 2)
        yield Target(f"{copied.server}, busy: times as long as redis-cli", 1.0, ratio)
        yield Target(f"{copied.server}, busy: seconds that 20,000 keys are open", 6.0, copied.open_seconds)
        yield Target(f"{copied.server}, far: round trips per slot", 0.5, copied.round_trips_per_slot)
        yield Target(f"{copied.server}, far: errors on single-key commands", 0, copied.single_key_errors)


HEADS = ("server", "busy: redis-cli s", "clusterboot s", "open s", "far: s", "round trips per slot", "errors")


def rows(results: Sequence[Copied]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for copied in results:
        server, *figures = copied.document().values()
        yield SERVER_NAMES[server], *figures
