"""A server is killed while slots move, and no key may be lost.

    VICTIM                                                  WAY
    source, target, replica-of-source, replica-of-target    at-once, later, never: when it starts again

A moment is the number of a command that moves slots. Clients write and read throughout. clusterboot continues
after a server dies. If the run does not finish as it should, a second run follows. `later` means once the
other nodes agree that the server is down and has no slots. test_killed_runs kills clusterboot itself.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.clients.load import Data
from tests.clients.witness import Witness
from tests.conftest import need
from tests.harness import shards
from tests.harness.cli import Outcome, clusterboot
from tests.harness.ready import wait_ready, why_not_ready
from tests.harness.servers import AOF, KINDS, NEW_REDIS, Servers
from tests.servers.grow_and_shrink import FilledCluster
from tests.servers.pool import Nodes, up_with_signal
from tests.servers.trio import layout

# A replica's index is its primary's index plus three. The third shard moves no slots.
VICTIMS = {"source": 0, "target": 1, "replica-of-source": 3, "replica-of-target": 4}
_ONLOOKER = 2

_MOVED = range(16)
_KEYS = 4000

_SETTINGS = (*AOF, "--repl-diskless-sync-delay", "0")
_FLAGS = ("--rebalance", "-o", "json", "--timeout", "25")
# Seconds allowed for the servers to act on their own, and for this program to notice that one has died.
_SERVERS, _NOTICED = 20.0, 0.2
# A new primary learns about open slots only after it has taken over. Until then, for at most this many
# seconds, it may reply that keys that have already moved do not exist.
_GAP = 0.25


pytestmark = pytest.mark.server


class Cluster:
    """Three primaries with one replica each, keys of all types, and clients. Built without clusterboot."""

    def __init__(self, servers: Servers, folder: Path) -> None:
        self._servers = servers
        self._nodes = Nodes(servers, 6, folder)
        if servers.kind in NEW_REDIS:
            # With this delay, a task takes a few tenths of a second, so the run polls its state many times.
            self._nodes.configure({"rdb-key-save-delay": "200"})
        self._filled = FilledCluster(self._nodes, Data(_KEYS, crowded=tuple(_MOVED), restarted=True))
        self._nodes.join(range(6), ((0, 5460), (5461, 10922), (10923, 16383)))
        self._ids = [self._nodes.id(index) for index in range(6)]
        for index in range(3):
            self._nodes.ok(index + 3, "CLUSTER", "REPLICATE", self._ids[index])
        self._nodes.wait_serving()
        wait_ready(self._nodes.addresses)
        self._filled.data.fill(self._nodes.addresses[0])
        self._witness = Witness(self._nodes.addresses, _MOVED)
        self._file = layout(self._nodes, "16-5460", "0-15,5461-10922", "10923-16383", 0, 1, 2)

    def kill_server(self, victim: str, way: str, k: int) -> list[str] | None:
        """Kill a server while slots move.

        Return the problems, or None if there were fewer than k commands.
        """
        index = VICTIMS[victim]
        away = index if way == "never" else None
        process = self._servers.processes[index]
        with self._witness.writing(), ThreadPoolExecutor(1) as pool:
            run = pool.submit(up_with_signal, self._file, k, f"kill:{process.pid}", *_FLAGS)
            while not run.done() and process.poll() is None:
                time.sleep(0.01)
            if process.poll() is None:
                assert run.result().exit == 0, run.result()
                return None
            died = time.monotonic() - _NOTICED
            if way != "at-once":
                _until(lambda: self._is_replaced(index))
            if way != "never":
                self._servers.restart(index)
            outcomes = [run.result()]
            if _wrong_end(outcomes[0], away):
                outcomes.append(clusterboot("up", self._file, *_FLAGS))
        return self._judge(outcomes, died, away)

    def _is_replaced(self, index: int) -> bool:
        """Whether the other nodes agree that a node is down and no longer owns any slots."""
        lines = [line.split() for line in self._nodes.ok(_ONLOOKER, "CLUSTER", "NODES").splitlines()]
        line = next(line for line in lines if line[0] == self._ids[index])
        return "fail" in line[2].split(",") and len(line) == 8

    def _judge(self, outcomes: Sequence[Outcome], died: float, away: int | None) -> list[str]:
        """Compare everything with the expected state. Node `away` is down."""
        living = [address for index, address in enumerate(self._nodes.addresses) if index != away]
        dead_id = None if away is None else self._ids[away]
        _until(lambda: why_not_ready(living, away=dead_id) is None)
        not_ready = why_not_ready(living, away=dead_id)
        onlooker, kept_keys = self._nodes.addresses[_ONLOOKER], _named(outcomes)
        lost = [text for key, text in self._witness.lost().items() if key not in kept_keys]
        early_errors = [text for when, text in self._witness.errors if when < died]
        problems = [
            *([not_ready] if not_ready else []),
            *_wrong_end(outcomes[-1], away),
            *_brief("marks of open slots", shards.open_slots(living)),
            *_brief("keys that differ", self._filled.data.compare(onlooker, named=kept_keys)),
            *shards.hidden_keys(shard.address for shard in shards.shards(onlooker)),
            *_brief("keys of clients", lost),
            *_brief("errors before the death", early_errors),
            *self._filled.changed_settings(away),
        ]
        stale = [answer for key, answer in self._witness.stale.items() if key not in kept_keys]
        if stale and (stale[0][0] < died or stale[-1][0] - stale[0][0] > _GAP):
            problems += _brief("old answers", [text for _, text in stale])
        if problems:  # a race may not recur, and the logs are removed with the servers
            logs = [(self._servers.home(index) / "log").read_text() for index in VICTIMS.values()]
            print(*problems, *outcomes, *logs, sep="\n\n")
        return problems


def _named(outcomes: Iterable[Outcome]) -> set[bytes]:
    """Return the keys with two values, one of which was saved in a file or directory named in a result."""
    keys = set()
    for outcome in outcomes:
        for warning in outcome.json()["warnings"]:
            for path in re.findall(r"/[^\s'\"]+", warning["message"]) * (warning["code"] == "values-kept"):
                folder = Path(path.rstrip(".,:;)"))
                for file in folder.iterdir() if folder.is_dir() else (folder,):
                    lines = file.read_text().splitlines()
                    keys |= {json.loads(line)["key"].encode(errors="surrogateescape") for line in lines}
    return keys


def _wrong_end(outcome: Outcome, away: int | None) -> list[str]:
    """Return what is wrong with a run's result. It may only fail because of a server that stays down."""
    errors = outcome.json()["errors"]
    others = {error["node"] for error in errors} - {None, f"n{away}"}
    # Restarted from an older file, the server would overwrite its replica's keys.
    others |= {error["node"] for error in errors if re.match("start |check its log", error["hint"] or "")}
    if outcome.exit == (0 if away is None else 4) and not others:
        return []
    return [f"exit {outcome.exit}: " + " ".join(f"{error['code']}: {error['message']}" for error in errors)]


def _brief(what: str, items: Sequence[str]) -> list[str]:
    return [f"{len(items)} {what}, such as {items[0]}"] if items else []


def _until(condition: Callable[[], bool]) -> None:
    """Wait for a condition. If it never becomes true, the checks that follow will fail."""
    end = time.monotonic() + _SERVERS
    while not condition() and time.monotonic() < end:
        time.sleep(0.01)


def play(kind: str, victim: str, way: str, k: int, folder: Path) -> list[str] | None:
    """Play one round on new servers."""
    with Servers(kind, 6, node_timeout=3000, extra=_SETTINGS) as servers:
        return Cluster(servers, folder).kill_server(victim, way, k)


_KINDS = ("redis70", "redis82", "redis810")
# A selection from more than 120 commands that move slots. Valkey needs only a few, each of them a whole job.
# Newer Redis versions need one, and are then polled for progress.
_MOMENTS = (1, 2, 3, 15, 30, 45, 60, 75, 90, 110)


@pytest.mark.parametrize(
    ("kind", "victim", "k"),
    [("redis70", "source", 30), ("redis810", "target", 15), ("valkey91", "source", 1)],
)
def test_no_key_is_lost_when_a_server_dies(tmp_path: Path, kind: str, victim: str, k: int) -> None:
    assert play(need(kind), victim, "later", k, tmp_path) == []


@pytest.mark.soak
@pytest.mark.parametrize("k", _MOMENTS)
@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize(
    ("kind", "way"),
    [
        *((kind, way) for kind in _KINDS for way in ("at-once", "later", "never")),
        *((kind, "later") for kind in KINDS if kind not in _KINDS),
    ],
)
def test_no_key_is_lost_when_a_server_dies_at_ten_moments(
    tmp_path: Path, kind: str, victim: str, way: str, k: int
) -> None:
    problems = play(need(kind), victim, way, k, tmp_path)
    assert problems == [] or (
        problems is None and ((kind == "valkey91" and k > 1) or (kind in NEW_REDIS and k > 30))
    )
