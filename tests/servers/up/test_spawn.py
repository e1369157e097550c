"""`up --spawn`, `ls` and `down`, end to end, with a separate state directory."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from clusterboot.local.spawned import SpawnedCluster, SpawnedNode
from tests.harness.cli import clusterboot
from tests.harness.ready import why_not_ready
from tests.harness.servers import binary, free, free_ports
from tests.servers.conftest import Start
from tests.servers.pool import interrupted, problems, run

pytestmark = pytest.mark.about("clusterboot")


def _file(folder: Path, kind: str, nodes: Sequence[str]) -> Path:
    file = folder / "topology.yaml"
    servers = {"command": binary(kind)}
    file.write_text(json.dumps({"version": 1, "nodes": nodes, "replicas": 1, "servers": servers}))
    return file


def _closed(address: str) -> bool:
    host, _, port = address.rpartition(":")
    return free(host, int(port))


def test_each_topology_from_stdin_has_its_own_servers(any_server: str, tmp_path: Path) -> None:
    """`down` does not stop the servers of another topology from the same directory."""
    servers = {"command": binary(any_server)}
    texts = [
        json.dumps({"version": 1, "nodes": [f"127.0.0.1:{port}"], "servers": servers})
        for port in free_ports(2)
    ]
    for text in texts:
        run("up", "-", "--spawn", "-q", stdin=text, cwd=tmp_path)
    assert [cluster["name"] for cluster in run("ls", "-o", "json").json()["clusters"]] == ["stdin"] * 2
    for stopped, text in enumerate(reversed(texts)):
        assert run("down", "-", "-o", "json", stdin=text, cwd=tmp_path).json()["stopped"] != []
        assert len(run("ls", "-o", "json").json()["clusters"]) == 1 - stopped


@pytest.mark.parametrize("password", ["", "its own"])
def test_other_ports_are_offered_if_the_machines_own_server_has_one(any_server, start, tmp_path, password):
    own = start(1, kind=any_server, extra=("--cluster-enabled", "no"))
    own.ok(0, "CONFIG", "SET", "requirepass", password)
    first, *others = (f"127.0.0.1:{port}" for port in free_ports(4))
    file = _file(tmp_path, any_server, [*own.addresses, *others])
    [problem] = problems(run("up", file, "--spawn", "-o", "json", exit=5))
    assert problem["node"] == own.addresses[0]
    first_advice, offer, _ = problem["hint"].partition("choose other ports in the topology")
    assert offer
    assert "password" in first_advice if password else not first_advice
    run("up", _file(tmp_path, any_server, [first, *others]), "--spawn")
    assert len(run("down", file, "-o", "json").json()["stopped"]) == 4


@pytest.mark.smoke
def test_spawned_servers_are_listed_and_stopped(server_kind: str, start: Start, tmp_path: Path) -> None:
    """A node that is already running is not changed."""
    running = start(1, kind=server_kind)
    addresses = [*running.addresses, *(f"127.0.0.1:{port}" for port in free_ports(3))]
    file = _file(tmp_path, server_kind, addresses)
    before = set(tmp_path.iterdir())
    document = run("up", file, "--spawn", "-o", "json").json()
    assert document["ready"] is True
    assert why_not_ready(addresses) is None
    assert set(tmp_path.iterdir()) == before  # nothing is left next to the topology file

    (cluster,) = run("ls", "-o", "json").json()["clusters"]
    assert (cluster["name"], cluster["file"], cluster["running"]) == ("topology", str(file), 3)
    assert [node["address"] for node in cluster["nodes"]] == addresses[1:]
    pids = [node["pid"] for node in cluster["nodes"]]
    logs = [node["log"] for node in cluster["nodes"]]
    assert all("eady to accept connections" in Path(log).read_text() for log in logs)
    pattern = run("ls").out.partition("  logs    ")[2]
    assert subprocess.check_output(["sh", "-c", f"ls {pattern}"], text=True).splitlines() == sorted(logs)

    # A server dies, and `up --spawn` restarts it as the same node.
    os.kill(pids[2], signal.SIGKILL)
    text = run("up", file, "--spawn")
    assert ("started 1 local server" in text.err, "Already" in text.out) == (True, False)

    # The topology has changed since the servers were started.
    file.write_text(file.read_text().replace("}}", ', "config": {"maxmemory": "99mb"}}}'))
    again = run("up", file, "--spawn", "-o", "json")
    [warning] = problems(again, "warnings", "spawned-otherwise")
    assert "3 spawned servers run with settings that differ from the topology" in warning["message"]
    assert "(maxmemory)" in warning["message"]
    assert f"clusterboot down {file}" in warning["hint"]
    assert [node["id"] for node in again.json()["nodes"]] == [node["id"] for node in document["nodes"]]
    assert why_not_ready(addresses) is None

    # An empty server that replaced a primary would also empty its replica.
    os.kill(pids[0], signal.SIGKILL)
    refused = run("up", file, "--spawn", "-o", "json", exit=3)
    assert refused.named()[0][:2] == ("spawn-member", addresses[1])
    assert _closed(addresses[1])

    down = run("down", file, "-o", "json").json()
    assert (down["ok"], down["stopped"], down["gone"]) == (True, addresses[2:], addresses[1:2])
    assert [_closed(address) for address in addresses] == [False, True, True, True]
    assert run("ls", "-o", "json").json()["clusters"] == []
    assert run("down", file).out.startswith("Nothing to stop: 'up --spawn' has no servers running")
    assert "nothing to stop: topology is neither" in run("down", "topology", cwd=tmp_path, exit=2).err


@pytest.mark.parametrize(
    ("folder", "pattern"),
    [
        ("/home/ada/.local/state/servers/srv-a.yaml-5d1c", "~/.local/state/servers/*-5d1c/*/log"),
        ("/my state/servers/.config-a.yaml-5d1c", "'/my state/servers'/.*-5d1c/*/log"),
    ],
)
def test_the_pattern_of_the_logs_is_short_and_can_be_pasted(
    folder: str, pattern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    node = SpawnedNode("a", "127.0.0.1", 7001, Path(folder, "127.0.0.1-7001"), None, "", "")
    assert SpawnedCluster("a", Path("a.yaml"), "", "", (node,)).log_pattern == pattern


def test_servers_on_different_loopback_addresses_form_one_cluster(server_kind: str, tmp_path: Path) -> None:
    """A server on 127.0.0.2 sends from 127.0.0.1, and a server on ::1 sends from either address family."""
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            third = "[::1]"
    except OSError:
        third = "127.0.0.3"
    hosts = ("127.0.0.1", "127.0.0.2", third, "127.255.255.254")
    addresses = [f"{host}:{port}" for host, port in zip(hosts, free_ports(4), strict=True)]
    file = _file(tmp_path, server_kind, addresses)
    try:
        ended = interrupted("meet", signal.SIGINT, "up", file, "--spawn")
        assert ended.exit == 130, ended
        run("up", file)
        assert why_not_ready(addresses) is None
    finally:
        stopped = clusterboot("down", file, "-o", "json").json()["stopped"]
    assert stopped == addresses
