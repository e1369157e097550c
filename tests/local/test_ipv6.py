"""Servers on 127.0.0.1 with known ports also listen on ::1, whenever their ports are free there."""

from __future__ import annotations

import errno
import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from clusterboot import NodeFailed, throwaway_cluster
from clusterboot.local import clusters
from clusterboot.local.binary import Binary
from clusterboot.local.ipv6 import choose_bind, with_ipv6
from clusterboot.local.server import CONFIG, Server, is_listening, read_config
from clusterboot.topology.model import Node, Servers, Topology
from tests.harness.cli import run
from tests.harness.resp import call
from tests.harness.servers import binary, free, free_ports, ports_in_a_row

# In CI, these tests fail instead of being skipped.
_MAY_SKIP = os.environ.get("CLUSTERBOOT_REQUIRE_SERVERS") != "1"
pytestmark = pytest.mark.skipif(_MAY_SKIP and not free("::1", 0), reason="this machine has no IPv6 loopback")

REDIS_62 = Binary("server", "Redis", "6.2.0")
BOTH = "127.0.0.1 -::1"


def take(port: int) -> socket.socket:
    return socket.create_server(("::1", port), family=socket.AF_INET6)


def chosen_binds(server: Server) -> list[str]:
    choose_bind(server)
    return [value for name, value in read_config(server.directory) if name.lower() == "bind"]


def configured(directory: Path, program: Binary = REDIS_62, host: str = "127.0.0.1", **fields) -> Server:
    [port] = free_ports(1)
    server = with_ipv6(Server("a", host, port, directory, **fields), program)
    server.write_config()
    return server


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    """A topology file, whose spawned servers are stopped after the test."""
    path = tmp_path / "local.yaml"
    path.touch()
    yield path
    clusters.stop(str(path.resolve()), wait=5)


@pytest.mark.parametrize("offset", [0, 10000])
def test_each_start_checks_both_ports_again(tmp_path: Path, offset: int) -> None:
    server = configured(tmp_path, password="s3cret")
    assert chosen_binds(server) == [BOTH]
    with take(server.port + offset):
        assert chosen_binds(server) == ["127.0.0.1"]
    assert chosen_binds(server) == [BOTH]
    assert [(path.name, stat.S_IMODE(path.stat().st_mode)) for path in tmp_path.iterdir()] == [
        (CONFIG, 0o600)
    ]


@pytest.mark.parametrize(
    ("options", "binds"),
    [
        ({"program": Binary("server", "Redis", "6.0.16")}, ["127.0.0.1"]),
        ({"program": Binary("fork")}, ["127.0.0.1"]),
        ({"host": "127.0.0.2"}, ["127.0.0.2"]),
        ({"settings": (("bind", "127.0.0.1"),)}, ["127.0.0.1"]),
        ({"settings": (("cluster-announce-ip", '""'),)}, ["127.0.0.1"]),
        ({"settings": (("BIND", "127.0.0.1"),)}, [BOTH, "127.0.0.1"]),  # the last line wins
    ],
)
def test_old_servers_other_hosts_and_the_users_addresses_get_no_ipv6(tmp_path: Path, options, binds) -> None:
    assert chosen_binds(configured(tmp_path, **options)) == binds


def test_a_kernel_without_ipv6_is_not_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_socket(family: int) -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    server = configured(tmp_path)
    monkeypatch.setattr(socket, "socket", no_socket)
    assert chosen_binds(server) == ["127.0.0.1"]


@pytest.mark.about("forming")
def test_clients_on_ipv6_are_sent_to_ipv4_and_a_taken_port_does_not_prevent_a_restart(server_kind) -> None:
    first = ports_in_a_row(2)
    with throwaway_cluster(2, 0, binary(server_kind), port=first) as cluster:
        assert call(f"[::1]:{first}", "GET", "a") == f"MOVED 15495 127.0.0.1:{first + 1}"
        cluster.kill(cluster.nodes[1])
        with take(first + 1 + 10000):
            cluster.restart(cluster.nodes[1])
        assert not is_listening("::1", first + 1)
        assert "::1" not in call(cluster.nodes[0], "CLUSTER", "NODES")


def test_a_spawned_server_chooses_at_each_start_and_never_counts_as_different(any_server, file) -> None:
    [port] = free_ports(1)
    file.write_text(f"version: 1\nnodes: [localhost:{port}]\nservers: {{command: {binary(any_server)}}}\n")

    def warnings_of_up() -> list[str]:
        codes = run("up", "--spawn", file, "-o", "json").codes("warnings")
        return [code for code in codes if code != "few-primaries"]

    with take(port + 10000):
        assert warnings_of_up() == []
    assert not is_listening("::1", port)
    assert warnings_of_up() == []
    run("fault", "restart", f"localhost:{port}", file)
    assert call(f"[::1]:{port}", "PING") == "PONG"
    assert warnings_of_up() == []
    file.write_text(file.read_text().replace("}", ", config: {bind: 127.0.0.1}}"))
    assert warnings_of_up() == ["spawned-otherwise"]


def test_a_node_on_ipv6_keeps_its_port(any_server, file) -> None:
    [port] = free_ports(1)
    nodes = (Node("four", "127.0.0.1", port), Node("six", "::1", port))
    clusters.spawn(
        Topology(nodes, servers=Servers(str(binary(any_server)))), file=file, timeout=20, passwords={}
    )
    assert len({call(node.address, "CLUSTER", "MYID") for node in nodes}) == 2


def test_the_users_bind_stays_although_a_port_is_taken(any_server) -> None:
    [port] = free_ports(1)
    cluster = throwaway_cluster(1, 0, binary(any_server), {"bind": BOTH}, port=port)
    with take(port), pytest.raises(NodeFailed, match=f"its port {port} is in use on ::1"), cluster:
        pass
