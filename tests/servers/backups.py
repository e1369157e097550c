"""Shared by the `backup` and `restore` tests: live clusters, and ways to compare and pause them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli import Outcome, launch, run
from tests.harness.resp import Error, call
from tests.harness.shards import shards
from tests.servers.pool import Nodes, read_until

# A node that is alone does not know its own address.
SETTINGS = ("--repl-diskless-sync-delay", "0", "--cluster-announce-ip", "127.0.0.1")
STANDALONE = ("--cluster-enabled", "no")
LIBRARY = "#!lua name=orders\nredis.register_function('answer', function() return 42 end)"


class Cluster(Nodes):
    """Nodes whose topology file is at `path`."""

    path: Path

    def form(self, replicas: int = 0, **keys: object) -> Cluster:
        keys.setdefault("servers", {"command": self.servers.binary})  # for `restore`, and so for `backup`
        self.path = self.file(f"{self.ports[0]}.yaml", replicas=replicas, **keys)
        self.up(self.path, "-q")
        return self

    @property
    def address(self) -> str:
        return self.addresses[0]

    def on_key(self, key: str | bytes, *command: object) -> Any:
        """Run a command on the node that owns its key."""
        slot = self.ok(0, "CLUSTER", "KEYSLOT", key)
        owner = next(shard.address for shard in shards(self.address) if slot in shard.slots)
        reply = call(owner, *command, timeout=60.0)
        assert not isinstance(reply, Error), reply
        return reply

    def on_primaries(self, *command: object) -> list[Any]:
        replies = [call(shard.address, *command) for shard in shards(self.address)]
        assert not any(isinstance(reply, Error) for reply in replies), replies
        return replies

    def keys(self) -> int:
        return sum(self.on_primaries("DBSIZE"))

    def backup(self, name: str = "backup", *flags: str, **options: Any) -> Outcome:
        return run("backup", self.path, self.folder / name, "-o", "json", *flags, **options)

    def restoring(self, *arguments: str | Path) -> tuple[str | Path, ...]:
        """Return the arguments for a restore that reads the files with this cluster's server binary."""
        return ("restore", *arguments, self.path, "--server", self.servers.binary, "-o", "json")

    def restore(self, *arguments: str | Path, **options: Any) -> Outcome:
        return run(*self.restoring(*arguments), **options)

    def held_restore(self, *arguments: str | Path, **options: Any) -> Any:
        """Return a restore that has written its first keys and is waiting for `release`."""
        process = launch(*self.restoring(*arguments), module="tests.servers.drivers.held_restore", **options)
        read_until(process, process.stderr, "held\n")
        return process


def release(process: Any, after: int = 0, again_after: int = 0) -> None:
    """Resume a held restore, as if it had been paused for another `after` seconds.

    Unless `again_after` is 0, the restore pauses again that many batches later, between listing the keys and
    reading them.
    """
    print(after, again_after, file=process.stdin, flush=True)


def names_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


Clusters = Callable[..., Cluster]


@pytest.fixture
def cluster(start: Callable[..., Nodes], tmp_path: Path) -> Clusters:
    """Start nodes that send their RDB files without delay: `cluster(6).form(replicas=1)`."""

    def started(count: int, *settings: str, **options: Any) -> Cluster:
        nodes = start(count, extra=(*SETTINGS, *settings), slowlog=False, **options)
        return Cluster(nodes.servers, count, tmp_path)

    return started


def resuming(output: str) -> list[str]:
    """Return the arguments of the resume command that a restore printed."""
    match = re.search(r"continue with:\n\s*clusterboot (.*)", output)
    assert match, output
    return shlex.split(match[1])


def processes_in(folder: Path) -> list[int]:
    """Return the processes whose working directory is in `folder`."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            pids += [int(process.name)] if str((process / "cwd").readlink()).startswith(str(folder)) else []
        except OSError:
            continue
    return pids
