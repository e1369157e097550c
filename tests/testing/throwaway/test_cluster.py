"""The building blocks of `run`: port conflicts, cluster shape, and the guardian's view of a process tree."""

from __future__ import annotations

import re
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from clusterboot.base.addresses import BUS_OFFSET
from clusterboot.core.plan.placement import place_nodes
from clusterboot.errors import UsageError
from clusterboot.local.binary import Binary, find_server
from clusterboot.local.server import Server
from clusterboot.testing import throwaway as cluster
from clusterboot.testing.kept_logs import copy_logs
from clusterboot.testing.ports import HOST, claim_free_ports
from clusterboot.testing.throwaway import ThrowawayCluster
from clusterboot.topology import load
from tests.conftest import need
from tests.harness.resp import call
from tests.harness.servers import any_kind, binary

TOPOLOGY = """
version: 1
nodes:
  - {name: a, host: 10.0.0.1, port: 6379, zone: x, announce: {host: 192.0.2.1}, auth: {password: secret}}
  - {host: 10.0.0.2, port: 6379, bus_port: 7000, zone: y, weight: 3}
  - {name: c, host: 10.0.0.3, port: 6379, zone: x}
  - {host: 10.0.0.4, port: 6379, zone: y}
replicas: 1
plan: {hub: 10.0.0.2:6379}
tls: true
retire: [10.0.0.5:6379]
"""


@pytest.mark.server
@pytest.mark.parametrize("bus", [0, BUS_OFFSET])
def test_a_server_whose_port_is_taken_starts_elsewhere(bus: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client port or bus port is free when it is checked, but in use when the server binds it."""
    with ExitStack() as stack:

        def taken(count: int, claims: ExitStack) -> list[int]:
            monkeypatch.setattr(cluster, "claim_free_ports", claim_free_ports)
            ports = claim_free_ports(count, claims)
            stack.enter_context(socket.create_server((HOST, ports[0] + bus)))
            return ports

        monkeypatch.setattr(cluster, "claim_free_ports", taken)
        with ThrowawayCluster(cluster.new_topology(2, 0), find_server(binary(any_kind()))) as throwaway:
            addresses = throwaway.addresses
            throwaway.wait()
            assert throwaway.addresses[0] != addresses[0]
            assert throwaway.addresses[1] == addresses[1]
            for address in throwaway.addresses:
                assert call(address, "PING") == "PONG"
            folder = throwaway.guardian.directory
        assert not folder.exists()


@pytest.mark.server
def test_servers_that_refuse_a_bus_without_tls_start_again_with_the_setting_for_it() -> None:
    server = find_server(binary(need("redis812")))
    with ThrowawayCluster(cluster.new_topology(3, 0), server) as throwaway:
        throwaway.wait()
        assert [call(address, "PING") for address in throwaway.addresses] == ["PONG"] * 3


def test_logs_have_names_that_a_ci_artifact_may_have_and_no_two_the_same(tmp_path: Path) -> None:
    names = ["a:b", "a_b", "a-b", "a.b", "[::1]"]
    nodes = ", ".join(f"{{name: '{name}', host: h, port: {port}}}" for port, name in enumerate(names, 1))
    throwaway = ThrowawayCluster(
        load(f"version: 1\nnodes: [{nodes}, 10.0.0.1:7001]\n", "t.yaml"), Binary("none")
    )
    for port in range(10001, 10007):
        (tmp_path / str(port)).mkdir()
        (tmp_path / str(port) / "log").write_text(str(port))
        throwaway._servers.append(Server("", HOST, port, tmp_path / str(port)))
    throwaway.directory = tmp_path
    copy_logs(throwaway, tmp_path / "kept")
    logs = {path.name: path.read_text() for path in (tmp_path / "kept").iterdir()}
    assert sorted(logs.values()) == [str(port) for port in range(10001, 10007)]
    # actions/upload-artifact rejects these characters (path-and-artifact-name-validation.ts).
    assert not re.search(r'[":<>|*?\r\n]', "".join(logs))
    assert logs["a+b.log"] == "10001"


def test_on_ports_keeps_the_placement_and_replaces_the_addresses() -> None:
    topology = load(TOPOLOGY, "x.yaml")
    moved = cluster.topology_on_ports(topology, [10001, 10002, 10003, 10004])
    assert [node.name for node in moved.nodes] == ["a", "127.0.0.1:10002", "c", "127.0.0.1:10004"]
    names = dict(
        zip((node.name for node in topology.nodes), (node.name for node in moved.nodes), strict=True)
    )
    placed = {
        names[name]: (spot.role, names.get(spot.primary or ""), spot.slots)
        for name, spot in place_nodes(topology).places.items()
    }
    assert {name: (s.role, s.primary, s.slots) for name, s in place_nodes(moved).places.items()} == placed
    assert moved.hub == "127.0.0.1:10002"
    assert moved.retire == ()
    assert [node.zone for node in moved.nodes] == ["x", "y", "x", "y"]
    assert (moved.tls, {(node.auth, node.announce, node.bus_port) for node in moved.nodes}) == (
        None,
        {(None, None, None)},
    )


def test_settings_override_those_of_the_file() -> None:
    config = "{maxmemory: 64mb, save: '', user: [ann on, bob on], loadmodule: a.so}"
    topology = load(f"version: 1\nnodes: [h:1]\nservers: {{config: {config}}}\n", "x.yaml")
    given = ["maxmemory=2gb", "maxmemory=1gb", "Notify-Keyspace-Events = KEA", "save=60 1"]
    given += ["loadmodule=b.so", "LOADMODULE=c.so x=1"]
    assert cluster.server_settings(topology.servers.config, cluster.parse_settings(given)) == (
        *(("maxmemory", "1gb"), ("save", "60 1"), ("user", "ann on"), ("user", "bob on")),
        *(("loadmodule", "b.so"), ("loadmodule", "c.so x=1"), ("notify-keyspace-events", "KEA")),
    )


@pytest.mark.parametrize("given", ["maxmemory", "=1", "dir=/tmp", "REQUIREPASS=x", "user=default on >x"])
def test_unusable_settings_are_refused(given: str) -> None:
    with pytest.raises(UsageError):
        cluster.server_settings((), cluster.parse_settings([given]))


def test_without_a_temporary_directory_the_error_says_what_to_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", "/nonexistent")
    with pytest.raises(UsageError, match="directory cannot be used") as raised:
        ThrowawayCluster(cluster.new_topology(1, 0), Binary("/bin/true")).__enter__()
    assert "TMPDIR" in raised.value.problems[0].advice
