"""Nodes that clusterboot reaches at forwarded ports on 127.0.0.1, as with containers and `ssh -L`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from tests.conftest import need
from tests.harness.certs import Pki
from tests.harness.distance import Distance
from tests.harness.netns import Hosts
from tests.harness.servers import Servers, free_ports
from tests.servers.all_commands.scene import MAX_WORDS, word_count

PORTS = [7001, 7002, 7003]
NODE_ITSELF = "in a container or behind a tunnel, 127.0.0.1 is the node itself"


@contextmanager
def forwarded(hosts: Hosts, addresses: Sequence[str], ports: Sequence[int] = ()) -> Iterator[list[str]]:
    """Yield a loopback address on the console for each of `addresses`, at `ports` or else at free ports."""
    with hosts.inside(), Distance(addresses, seconds=0, ports=ports or free_ports(len(addresses))) as tunnel:
        yield tunnel.addresses


def announce_hosts(hosts: Hosts) -> None:
    for index, ip in enumerate(hosts.ips):
        assert hosts.call(index, "CONFIG", "SET", "cluster-announce-ip", ip) == "OK"


@pytest.mark.parametrize("kind", ["redis62", "valkey91"])
@pytest.mark.parametrize(
    ("ports", "status", "code"),
    [(PORTS, 4, "loopback-unreachable"), ([6379] * 3, 3, "announce-unusable")],
    ids=["different ports", "the same port"],
)
def test_separate_hosts_behind_loopback_meet_once_they_announce_their_addresses(kind, ports, status, code):
    with Hosts(need(kind), 3, ports=ports) as hosts, forwarded(hosts, hosts.addresses) as nodes:
        file = hosts.file(nodes=nodes)
        errors = hosts.clusterboot("up", file, "-o", "json", exit=status).json()["errors"]
        [problem] = [error for error in errors if error["code"] != "out-of-time"]
        assert problem["code"] == code
        assert NODE_ITSELF in f"{problem['message']} {problem['hint']}"
        assert "Set cluster-announce-ip to that address" in problem["hint"]
        assert word_count(problem) <= MAX_WORDS
        announce_hosts(hosts)
        hosts.clusterboot("up", file)
        assert hosts.why_not_ready() is None


def test_nodes_that_announce_a_name_meet_once_the_topology_has_their_addresses():
    # To the servers, these are short forms of their IP addresses. To clusterboot, they are unknown hostnames.
    names = [f"10.213.{number}" for number in (1, 2, 3)]
    unknown = json.dumps({name: [] for name in names})
    extra = {index: ["--cluster-announce-ip", name] for index, name in enumerate(names)}
    with (
        Hosts(need("redis70"), 3, ports=PORTS, extra=extra) as hosts,
        forwarded(hosts, hosts.addresses, PORTS) as nodes,
    ):

        def up(file, status):
            return hosts.clusterboot(
                unknown, "up", file, "-o", "json", module="tests.harness.host_names", exit=status
            )

        _timeout, problem = up(hosts.file(nodes=nodes), 4).json()["errors"]
        assert NODE_ITSELF in problem["message"]
        assert problem["hint"].startswith("set announce.host for each node in the topology")
        assert word_count(problem) <= MAX_WORDS
        entries = [
            {"host": "127.0.0.1", "port": int(node.partition(":")[2]), "announce": {"host": ip}}
            for node, ip in zip(nodes, hosts.ips, strict=True)
        ]
        assert up(hosts.file(nodes=entries), 0).json()["ready"]


@contextmanager
def tls_hosts(pki: Pki) -> Iterator[Hosts]:
    """Yield three hosts whose servers have TLS at `PORTS`, also on the bus."""
    pki.issue("node", ips=["127.0.0.1"])
    options = [*pki.server_options, "--tls-cluster", "yes", "--tls-auth-clients", "no"]
    extra = {index: [*options, "--tls-port", str(port)] for index, port in enumerate(PORTS)}
    with Hosts(need("redis70"), 3, extra=extra) as hosts:
        yield hosts


def test_with_tls_separate_hosts_are_not_blamed_for_their_certificates(tmp_path):
    pki = Pki(tmp_path)
    with tls_hosts(pki) as hosts:
        # As Docker does, forward the client and bus ports under the same numbers.
        published = [
            (ip, port + bus) for ip, port in zip(hosts.ips, PORTS, strict=True) for bus in (0, 10000)
        ]
        addresses = [f"{ip}:{port}" for ip, port in published]
        with forwarded(hosts, addresses, [port for _, port in published]):
            file = hosts.file(nodes=["127.0.0.1:7001-7003"], tls={"ca": str(pki.ca)})
            outcome = hosts.clusterboot("up", file, "-o", "json", exit=4)
            assert outcome.codes() == ["out-of-time", "loopback-unreachable"]
            announce_hosts(hosts)
            hosts.clusterboot("up", file)


def test_nodes_with_only_a_tls_port_get_the_same_advice(tmp_path):
    pki = Pki(tmp_path)
    with tls_hosts(pki) as hosts:
        addresses = [f"{ip}:{port}" for ip, port in zip(hosts.ips, PORTS, strict=True)]
        with forwarded(hosts, addresses, PORTS) as nodes:
            file = hosts.file(nodes=nodes, tls={"ca": str(pki.ca)})
            hosts.clusterboot("call", file, "--", "CONFIG", "SET", "port", "0")
            for index in range(3):
                hosts.drop(index, "tcp dport 17001-17003", verdict="reject with tcp reset")
            outcome = hosts.clusterboot("up", file, "-o", "json", exit=4)
            assert outcome.codes() == ["out-of-time", "loopback-unreachable"]
            for node, ip in zip(nodes, hosts.ips, strict=True):
                announce = ("CONFIG", "SET", "cluster-announce-ip", ip)
                hosts.clusterboot("call", file, "--node", node, "--", *announce)
            _timeout, problem = hosts.clusterboot("up", file, "-o", "json", exit=4).json()["errors"]
            assert problem["hint"].startswith("open the bus ports (TCP 17001, 17002 and 17003)")
            for index in range(3):
                hosts.mend(index)
            hosts.clusterboot("up", file)


def test_a_right_announced_address_is_not_blamed_for_closed_bus_ports():
    with Hosts(need("redis70"), 3, ports=PORTS) as hosts, forwarded(hosts, hosts.addresses) as nodes:
        announce_hosts(hosts)
        for index in range(3):
            hosts.drop(index, "tcp dport 17001-17003", verdict="reject with tcp reset")
        file = hosts.file(nodes=nodes)
        _timeout, problem = hosts.clusterboot("up", file, "-o", "json", exit=4).json()["errors"]
        assert problem["message"].endswith("or a container does not publish the ports.")
        assert problem["hint"].startswith("open the bus ports (TCP 17001, 17002 and 17003) between all nodes")
        for index in range(3):
            hosts.mend(index)
        hosts.clusterboot("up", file)


def test_servers_that_share_a_host_behind_a_tunnel_need_no_settings():
    with Hosts("", 0) as hosts, hosts.inside(), Servers(need("redis70"), 3) as servers:
        with forwarded(hosts, servers.addresses) as nodes:
            hosts.clusterboot("up", hosts.file(nodes=nodes))
        assert hosts.why_not_ready(servers.addresses) is None


@pytest.mark.parametrize(
    ("verdict", "code"), [("drop", "connect-timeout"), ("reject with icmpx no-route", "unreachable")]
)
def test_one_forwarded_port_is_called_a_tunnel(verdict, code, tmp_path):
    with Hosts(need("redis70"), 3) as hosts:
        hosts.clusterboot("up", hosts.file())
        # The console reaches the nodes only at port 7000, which the tunnels use.
        for index in range(3):
            hosts.nft(
                index,
                "add table ip nat",
                "add chain ip nat in { type nat hook prerouting priority -100; }",
                "add rule ip nat in tcp dport 7000 redirect to 6379",
            )
            hosts.drop(
                index, "ip saddr 10.213.0.254 ip protocol tcp ct original proto-dst 6379", verdict=verdict
            )
        with forwarded(hosts, [f"{ip}:7000" for ip in hosts.ips]) as nodes:
            seed = nodes[0]
            document = hosts.clusterboot("status", seed, "-o", "json", exit=5).json()
            assert [(reason["code"], reason["node"]) for reason in document["reasons"]] == [
                (code, address) for address in hosts.addresses[1:]
            ]
            assert document["warnings"] == []
            assert all("looks like a tunnel" in reason["message"] for reason in document["reasons"])
            # Other commands that start from one address say the same.
            hosts.clusterboot("init", tmp_path / "one.yaml", "--from", seed)
            for words in (("up", tmp_path / "one.yaml"), ("compare", seed, hosts.file(nodes=nodes))):
                assert "looks like a tunnel" in " ".join(hosts.clusterboot(*words, exit=5).err.split())
            # Both ways of the hint work.
            hosts.clusterboot("status", hosts.file(nodes=nodes))
        hosts.clusterboot("status", "localhost:6379", host=0)


def test_status_of_an_address_cites_no_line_of_a_file():
    """Only the first node is out of reach at its own address, so it keeps its loopback address."""
    with Hosts(need("redis70"), 3) as hosts:
        hosts.clusterboot("up", hosts.file())
        hosts.nft(
            0,
            "add table inet test",
            "add chain inet test in { type filter hook input priority 0; }",
            f"add rule inet test in ip saddr {hosts.ips[0]} tcp dport 6379 reject with tcp reset",
        )
        outcome = hosts.clusterboot("status", "localhost:6379", host=0)
        assert "[topology-loopback-mixed]" in outcome.err
        assert not re.search(r"6379:\d+:\d+", outcome.err), outcome
