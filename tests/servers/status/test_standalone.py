"""A standalone server becomes a cluster, with the steps and limitations that `status` reports."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.resp import Connection, Error
from tests.harness.servers import Servers
from tests.servers.pool import Nodes, run

_WRITE = "for i = 1, ARGV[1] do redis.call('set', KEYS[1] .. i, i) end"
_READ = "return redis.call('mget', KEYS[1], KEYS[2])"


def use(address: str) -> dict[str, str]:
    """Send commands that use two keys or another database, and return the errors by command."""
    errors = {}
    with Connection(address) as client:
        for name, commands in {
            "MGET": [("MGET", "a1", "a2")],
            "EVAL": [("EVAL", _READ, 2, "a1", "a2")],
            "MULTI": [("MULTI",), ("SET", "a1", 1), ("SET", "a2", 2), ("EXEC",)],
            "SELECT": [("SELECT", 3)],
        }.items():
            replies = [client.call(*command) for command in commands]
            if isinstance(replies[-1], Error):
                errors[name] = replies[-1].split()[0]
    return errors


def stop(nodes: Nodes) -> None:
    with suppress(ConnectionError):
        nodes.call(0, "SHUTDOWN", "SAVE")
    nodes.servers.processes[0].wait(10)


@pytest.mark.about("forming")
@pytest.mark.every_turn
def test_the_steps_from_one_server_to_a_cluster_keep_every_key(
    redis_cli: str, server_kind: str, servers: Callable[..., Servers], tmp_path: Path
) -> None:
    standalone, options = ["--cluster-enabled", "no"], ["--cluster-enabled", "no"]
    node = Nodes(servers(server_kind, 1, extra=lambda _: options), 1, tmp_path)
    [address] = node.addresses
    node.ok(0, "EVAL", _WRITE, 1, "a", 6000)
    node.ok(0, "EVAL", f"redis.call('select', 3) {_WRITE}", 1, "b", 4000)
    assert use(address) == {}

    status = run("status", address, "-o", "json", exit=5)
    steps, *obstacles = status.json()["reasons"]
    stay = "'cluster-databases 16'" in steps["hint"]
    assert stay == (server_kind == "valkey91")
    assert ["4,000 keys outside database 0" in obstacle["message"] for obstacle in obstacles] == (
        [] if stay else [True]
    )
    limited = " ".join(warning["message"] for warning in status.json()["warnings"])
    used = {*re.findall(r"[A-Z]+ \(\d+ calls?\)", limited)}
    assert {"MGET (2 calls)", "EVAL (3 calls)", "MULTI (1 call)", "SELECT (2 calls)"} <= used
    assert "its keys are only in memory" in run("status", address, exit=5).out
    stop(node)
    options[:] = []
    with pytest.raises(RuntimeError, match="died"):
        node.servers.restart(0)

    options[:] = standalone
    node.servers.restart(0)
    for obstacle in obstacles:
        command = ["sh", "-c", obstacle["hint"].partition("\n")[2]]
        moved = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
        assert moved.stdout.split() == ["4000", "1"]
    stop(node)
    options[:] = ["--cluster-databases", "16"] if stay else []
    node.servers.restart(0)
    run("init", address, cwd=tmp_path)
    node.ready_up(tmp_path / "topology.yaml")
    counts = re.findall(r"keys=(\d+)", node.ok(0, "INFO", "keyspace"))
    assert counts == (["6000", "4000"] if stay else ["10000"])
    limits = dict.fromkeys(("MGET", "EVAL", "MULTI"), "CROSSSLOT")
    assert use(address) == limits | ({} if stay else {"SELECT": "ERR"})


def test_status_of_a_standalone_replica_names_its_primary(
    any_server: str, servers: Callable[..., Servers]
) -> None:
    pair = servers(any_server, 2, extra=["--cluster-enabled", "no"])
    a, b = pair.addresses
    pair.call(1, "REPLICAOF", *a.split(":"))
    assert f"run 'clusterboot status {a}' for the steps" in run("status", b, exit=5).out
    assert "1 replica will keep replicating" in run("status", a, exit=5).out
