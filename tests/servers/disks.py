"""Shared by the tests that check what is on the nodes' disks."""

from __future__ import annotations

import signal
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.harness.cli import signal_if_running
from tests.servers.pool import Nodes

QUICK = ("--repl-diskless-sync-delay", "0")
# A replica that loads its sync from the socket has nothing on disk.
DISKLESS = ("--repl-diskless-sync", "yes", "--repl-diskless-load", "on-empty-db")

needs_proc = pytest.mark.skipif(
    not Path("/proc/self/task").exists(), reason="finds a server's child in /proc"
)


def bgsaves(nodes: Nodes) -> list[int]:
    """Return how often each node has been told to BGSAVE."""
    lines = (
        nodes.info(index, "commandstats").get("cmdstat_bgsave", "calls=0") for index in range(nodes.count)
    )
    return [int(line.partition(",")[0].removeprefix("calls=")) for line in lines]


def is_saving(nodes: Nodes, index: int) -> bool:
    return nodes.info(index, "persistence")["rdb_bgsave_in_progress"] == "1"


def slow_down(nodes: Nodes, index: int, microseconds_per_key: int) -> None:
    nodes.ok(index, "CONFIG", "SET", "rdb-key-save-delay", microseconds_per_key)


def break_disk(nodes: Nodes, index: int) -> None:
    """Make a node's saves fail, even as root: it cannot rename its file to the name of a directory."""
    file = nodes.servers.home(index) / "dump.rdb"
    file.unlink(missing_ok=True)
    file.mkdir()


def repair_disk(nodes: Nodes, index: int) -> None:
    (nodes.servers.home(index) / "dump.rdb").rmdir()


def kill_child(nodes: Nodes, index: int) -> None:
    """Kill a node's save or rewrite, as the kernel does when memory runs out."""
    for pid in nodes.servers.children(index):
        signal_if_running(pid, signal.SIGKILL)


def keys_after_crash(nodes: Nodes, indexes: Iterable[int] | None = None) -> list[int]:
    """Crash all nodes, and return how many keys these load from their disks. Each runs alone for that."""
    for index in range(nodes.count):
        nodes.servers.crash(index)
    counts = []
    for index in range(nodes.count) if indexes is None else indexes:
        nodes.servers.restart(index)
        counts.append(nodes.ok(index, "DBSIZE"))
        nodes.servers.crash(index)
    return counts
