"""The port and address at which nodes reach each other, and which node a replica syncs from."""

from __future__ import annotations

from pathlib import Path

import pytest

from clusterboot.core.nodes.addressing import ANNOUNCE_PORT, announced_values
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.ports import (
    dialed_port,
    dials_old_address,
    is_dialing,
    may_dial,
    peer_port,
    redis_cli_line,
)
from clusterboot.core.nodes.views import View
from clusterboot.topology import Tls

ID, OTHER = "a" * 40, "b" * 40


@pytest.mark.parametrize(
    ("link", "info", "expected"),
    [
        ("connected", {"master_host": "10.0.0.9"}, True),
        ("connected", {"master_host": "?"}, True),
        ("connected", {"master_host": "10.0.0.2"}, False),
        ("connected", {"master_host": "10.0.0.9", "master_sync_in_progress": "1"}, False),
        ("connected", {"master_host": "10.0.0.9", "master_link_status": "up"}, False),
        ("connected", {}, False),
        ("disconnected", {"master_host": "10.0.0.9"}, False),
    ],
)
def test_a_replica_may_dial_an_old_address(link: str, info: dict[str, str], *, expected: bool) -> None:
    lines = f"{ID} 10.0.0.1:7001@17001 myself,slave {OTHER} 0 0 1 connected\n"
    lines += f"{OTHER} 10.0.0.2:7001@17001 master - 0 0 1 {link}\n"
    info = {"role": "slave", "master_link_status": "down", **info}
    primary = View("b", "", parse_nodes(f"{OTHER} 10.0.0.2:7001@17001 myself,master - 0 0 1 connected\n"))
    assert dials_old_address(View("a", "", parse_nodes(lines), info), primary) is expected


def test_valkey_may_list_another_address_for_clients() -> None:
    lines = f"{ID} 10.0.0.1:7001@17001 myself,slave {OTHER} 0 0 1 connected\n"
    lines += f"{OTHER} 203.0.113.2:7001@17001 master - 0 0 1 connected\n"
    info = {"valkey_version": "8.0.1", "master_host": "10.0.0.2", "master_link_status": "down"}
    view = View("a", "", parse_nodes(lines), info, config={"cluster-announce-client-ipv6": "2001:db8::1"})
    primary = View("b", "", parse_nodes(f"{OTHER} 203.0.113.2:7001@17001 myself,master - 0 0 1 connected\n"))
    assert not dials_old_address(view, primary)
    assert (view.shows_client_address("10.0.0.1"), view.shows_client_address("::1")) == (False, True)


# A node that clients reach with TLS at 7001, and other nodes without it at 8001.
TLS_PORT, PLAIN_PORT = {"tls-port": "7001"}, {"tcp_port": "8001"}


@pytest.mark.parametrize(
    ("version", "settings", "ports"),
    [
        ("8.0.0", {}, (8001, 8001)),
        ("8.0.0", {"tls-cluster": "yes"}, (7001, 8001)),
        ("8.0.0", {"tls-replication": "yes"}, (8001, 7001)),
        # Before Redis 7.2, tls-cluster also applies to replicas.
        ("7.0.0", {"tls-cluster": "yes"}, (7001, 7001)),
        ("7.0.0", {"tls-replication": "yes"}, (8001, 8001)),
    ],
)
def test_nodes_reach_each_other_at_the_port_that_the_caller_uses(
    version: str, settings: dict[str, str], ports: tuple[int, int]
) -> None:
    line = f"{OTHER} 10.0.0.2:7001@17001 myself,master - 0 0 1 connected\n"
    primary = View("b", "", parse_nodes(line), PLAIN_PORT, config=TLS_PORT)
    lines = f"{ID} 10.0.0.1:7001@17001 myself,slave {OTHER} 0 0 1 connected\n"
    lines += f"{OTHER} 10.0.0.2:7001@17001 master - 0 0 1 connected\n"
    info = PLAIN_PORT | {"redis_version": version, "role": "slave", "master_link_status": "down"}
    info |= {"master_host": "10.0.0.2"}

    def dialling(dialled: int) -> View:
        config = TLS_PORT | settings
        return View("a", "", parse_nodes(lines), info | {"master_port": str(dialled)}, config=config)

    right, wrong = ports[1], 8001 + 7001 - ports[1]
    view = dialling(right)
    assert (dialed_port(view, primary, "cluster"), dialed_port(view, primary, "replication")) == ports
    assert not dials_old_address(view, primary)
    assert dials_old_address(dialling(wrong), primary)
    assert dials_old_address(dialling(0), primary)
    assert not dials_old_address(dialling(0), View("b", "", parse_nodes(line), PLAIN_PORT)), "no tls-port"
    assert is_dialing(view, primary)
    line_of_primary = view.line_for(OTHER)
    assert line_of_primary
    assert may_dial(view, line_of_primary)


def test_an_announced_port_counts_before_that_of_the_server() -> None:
    line = f"{ID} 10.0.0.2:9001@17001 myself,master - 0 0 1 connected\n"
    config = TLS_PORT | {"cluster-announce-port": "9001", "cluster-announce-tls-port": "0"}
    node = View("b", "", parse_nodes(line), PLAIN_PORT, config=config)
    assert (peer_port(node, tls=False), peer_port(node, tls=True)) == (9001, 7001)
    # If CONFIG is refused, fall back to the port in CLUSTER NODES.
    assert peer_port(View("b", "", parse_nodes(line)), tls=True) == 9001


@pytest.mark.parametrize(
    ("listed", "settings", "announced"),
    [
        (7001, {}, "9001"),
        (7001, {"tls-port": "7001", "cluster-announce-tls-port": "0"}, "7001"),
        (9002, {"tls-port": "7001", "cluster-announce-tls-port": "9002"}, "9002"),
        (9001, {"tls-port": "7001", "cluster-announce-tls-port": "9002"}, "9001"),
        (9001, {"tls-port": "7001", "cluster-announce-tls-port": "9002", "tls-cluster": "yes"}, "9002"),
    ],
    ids=["no TLS", "clients use it", "clients use another port", "clients do not use it", "nodes use it"],
)
def test_the_port_that_a_node_announces_is_the_one_that_it_lists(
    listed: int, settings: dict[str, str], announced: str
) -> None:
    line = f"{ID} 10.0.0.2:{listed}@17001 myself,master - 0 0 1 connected\n"
    config = {"cluster-announce-port": "9001", **settings}
    assert (
        announced_values(View("b", "", parse_nodes(line), PLAIN_PORT, config=config))[ANNOUNCE_PORT]
        == announced
    )


def test_a_redis_cli_line_has_the_tls_options_of_the_topology() -> None:
    line = redis_cli_line("h", 1, None, Tls(Path("my ca"), Path("c"), Path("k")))
    assert line == "redis-cli -h h -p 1 --tls --cacert 'my ca' --cert c --key k"
