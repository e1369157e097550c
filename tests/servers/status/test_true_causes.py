"""Faults that look like other faults: the true cause is reported, and its hint leads to a Ready cluster."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness.certs import Pki
from tests.harness.cli import launch
from tests.harness.resp import Connection
from tests.harness.servers import AOF
from tests.harness.threads import repeating
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, finish, problems, run
from tests.servers.trio import fill

QUICK = ("--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "0")
TLS = ("--tls-cluster", "yes", "--tls-replication", "yes")
TLS_KINDS = [
    *("redis70-tls", "valkey80-tls"),
    *(pytest.param(kind, marks=pytest.mark.soak) for kind in ("redis74-tls", "valkey81-tls")),
]
Reason = Mapping[str, Any]


class Cluster:
    """Primaries with one replica each.

    The first shard has keys, and `options` holds each server's options.
    """

    def __init__(self, start: Start, kind: str, count: int, *options: str, node_timeout: int = 2000) -> None:
        self.options = [[*QUICK, *options] for _ in range(count)]
        self.nodes = start(count, kind=kind, node_timeout=node_timeout, extra=self.options.__getitem__)
        self.replica = count // 2  # the first primary's replica
        self.file = self.nodes.file(replicas=1)
        self.nodes.ready_up(self.file)
        self.keys = fill(self.nodes, 0, range(50), 50)
        self.nodes.wait_replicated(0)

    def reason(self, words: str) -> Reason:
        """Wait until the first reason that `status` reports has these words in its code or message."""
        reasons: list[Reason] = []

        def named() -> bool:
            reasons[:] = problems(run("status", self.file, "-o", "json", exit=None), "reasons")[:1]
            print(reasons)  # shown if the test fails
            return any(words in f"{reason['code']} {reason['message']}" for reason in reasons)

        self.nodes.until(named, f"status says {words!r}")
        return reasons[0]

    def restart(self, index: int, *options: str) -> None:
        """Restart a server with its keys, after adding `options` to its configuration."""
        self.options[index] += options
        self.nodes.ok(index, "SAVE")
        self.nodes.servers.restart(index)

    def assert_ready(self, *flags: str) -> None:
        """Check that `up` reaches Ready and that every key is served by a primary."""
        nodes = self.nodes
        nodes.up(self.file, *flags)
        nodes.until(lambda: nodes.why_not_ready() is None, "the cluster is Ready")
        for key in self.keys:
            assert f"value of {key}" in [nodes.call(index, "GET", key) for index in range(nodes.count)]


def obey(reason: Reason) -> None:
    """Run a reason's commands. Each must succeed."""
    assert reason["commands"], reason
    for line in reason["commands"]:
        run(*shlex.split(line)[1:])


def switch_tls_on(cluster: Cluster) -> Reason:
    cluster.nodes.configure({"tls-replication": "yes", "tls-cluster": "yes"})
    return cluster.reason("old-bus-port")


@pytest.mark.parametrize("kind", TLS_KINDS)
def test_nodes_that_got_tls_while_running_announce_their_old_bus_port(start: Start, kind: str) -> None:
    # With two nodes, only one link is broken, and each reconnect attempt briefly looks like a working link.
    cluster = Cluster(start, kind, 4)
    switch_tls_on(cluster)
    stopped, reason, *_ = problems(cluster.nodes.up(cluster.file, "-o", "json", exit=4))
    assert stopped["message"].startswith("not Ready after"), "it stops before its timeout"
    assert reason["code"] == "old-bus-port"
    assert all(str(port + 10000) in reason["message"] for port in cluster.nodes.ports)
    obey(reason)
    cluster.assert_ready()


def test_a_restart_moves_the_bus_to_the_announced_port(start: Start) -> None:
    cluster = Cluster(start, "redis70-tls", 2)
    assert "a restart moves the bus" in switch_tls_on(cluster)["hint"]
    for index in range(2):
        cluster.restart(index, *TLS)
    cluster.assert_ready()


def test_an_old_bus_port_in_the_configuration_is_named_after_a_restart(start: Start) -> None:
    """CONFIG REWRITE writes the old port to the config file."""
    cluster = Cluster(start, "redis70-tls", 2)
    obey(switch_tls_on(cluster))
    cluster.restart(1, *TLS, "--cluster-announce-bus-port", str(cluster.nodes.ports[1] + 10000))
    obey(cluster.reason("announced-bus-port"))
    cluster.assert_ready()


@pytest.mark.parametrize("kind", TLS_KINDS)
def test_a_node_that_has_not_restarted_keeps_announcing_its_old_bus_port(start: Start, kind: str) -> None:
    """Neither node sees the other, and both announce an old port. But the first still listens there."""
    cluster = Cluster(start, kind, 2)
    nodes = cluster.nodes
    old_ports = [port + 10000 for port in nodes.ports]
    # Gossip leaves this state only by chance: each node has saved the port where the other does not listen.
    nodes.servers.kill(1)
    nodes.ok(0, "CONFIG", "SET", "cluster-announce-bus-port", old_ports[0])
    nodes.ok(0, "CONFIG", "SET", "tls-replication", "yes", "tls-cluster", "yes")
    new_port = int(nodes.settings(0)["tls-port"]) + 10000
    file = nodes.servers.home(1) / "nodes.conf"
    file.write_text(file.read_text().replace(f"@{old_ports[0]}", f"@{new_port}"))
    cluster.options[1] += [*TLS, "--cluster-announce-bus-port", str(old_ports[1])]
    nodes.servers.restart(1)
    obey(cluster.reason("announced-bus-port"))
    assert nodes.settings(0)["cluster-announce-bus-port"] == str(old_ports[0])
    cluster.assert_ready()


@pytest.mark.parametrize("kind", TLS_KINDS)
def test_tls_by_rolling_restart_names_the_order_that_works(start: Start, kind: str) -> None:
    cluster = Cluster(start, kind, 2)
    cluster.restart(1, *TLS)
    reason = cluster.reason("bus-tls-differs")
    assert "first switch all running nodes" in reason["hint"]
    obey(reason)
    cluster.assert_ready()
    cluster.restart(0, *TLS)
    cluster.assert_ready()


def test_a_replica_that_got_tls_while_running_still_dials_the_plain_port(start: Start) -> None:
    cluster = Cluster(start, "valkey80-tls", 2)
    cluster.nodes.ok(1, "CONFIG", "SET", "tls-replication", "yes")
    cluster.nodes.ok(0, "CLIENT", "KILL", "TYPE", "replica")
    write, stop, _, begin = cluster.reason("was changed to yes without a restart")["unless"].splitlines()
    assert write.endswith("including 'tls-replication yes'")
    assert (stop[:13], begin[-13:]) == ("save and stop", "with its data")
    cluster.restart(1, "--tls-replication", "yes")
    cluster.assert_ready()


@pytest.mark.parametrize(
    ("ca", "usage", "words"), [("ca", "serverAuth", "only for servers"), ("other-ca", "", "different CAs")]
)
def test_a_rejected_certificate_is_named(
    start: Start, tmp_path: Path, ca: str, usage: str, words: str
) -> None:
    pki = Pki(tmp_path / "pki")
    pki.issue("node", usage=usage)
    cert, key = pki.issue("second", ca=ca, usage=usage)
    second = ["--tls-cert-file", str(cert), "--tls-key-file", str(key)]
    nodes = start(2, kind="redis70-tls", extra=lambda index: [*TLS, *pki.server_options, *second * index])
    file = tmp_path / "plain.yaml"  # the certificates are read even if clusterboot itself does not use TLS
    file.write_text(f"version: 1\nnodes: [{', '.join(nodes.addresses)}]\n")
    _, reason = problems(run("up", file, "--timeout", "4", "-o", "json", exit=4))
    assert (reason["code"], words in reason["message"]) == ("node-certificate", True)
    pki.issue("node")
    pki.issue("second", ca=ca)
    pki.ca.write_text(pki.ca.read_text() + pki.other_ca.read_text())
    obey(reason)
    run("up", file)


def test_a_node_whose_links_are_rejected_after_the_handshake_is_not_ready(
    start: Start, tmp_path: Path
) -> None:
    """Valkey lists such a link as connected for a moment, each time that it redials."""
    pki = Pki(tmp_path / "pki")
    pki.issue("node")
    cert, key = pki.issue("last", usage="serverAuth")
    last = ["--tls-cert-file", str(cert), "--tls-key-file", str(key)]
    nodes = start(
        3, kind="valkey80-tls", extra=lambda index: [*TLS, *pki.server_options, *last * (index == 2)]
    )
    file = tmp_path / "plain.yaml"
    file.write_text(f"version: 1\nnodes: [{', '.join(nodes.addresses)}]\n")
    reason = problems(run("up", file, "-o", "json", exit=4))[1]
    assert (reason["code"], reason["node"]) == ("node-certificate", nodes.addresses[2])


@contextmanager
def writing(nodes: Nodes) -> Iterator[None]:
    """Write up to 10 MB a second to the first node."""
    write = ("SET", "large", "x" * 100_000)
    with Connection(nodes.addresses[0]) as client, repeating(lambda: client.call(*write), lambda: 0.01):
        yield


@pytest.mark.parametrize(("kind", "counted"), [("redis70", False), ("redis810", True), ("valkey91", True)])
def test_a_replica_buffer_that_is_too_small_is_named(start: Start, kind: str, counted: bool) -> None:
    small = ("--repl-backlog-size", "16kb", "--repl-diskless-sync", "no", "--slowlog-max-len", "0")
    cluster = Cluster(start, kind, 2, *small, node_timeout=15000)
    nodes = cluster.nodes
    # A full sync takes half a second.
    nodes.ok(0, "CONFIG", "SET", "rdb-key-save-delay", 10_000)
    nodes.ok(0, "CONFIG", "SET", "client-output-buffer-limit", "replica 32kb 0 0")
    with writing(nodes):
        reason = cluster.reason("exceed the client-output-buffer-limit" if counted else "keep starting over")
        assert (reason["node"], reason["peer"]) == (nodes.addresses[1], nodes.addresses[0])
        assert ("may be too small" in reason["hint"]) != counted
        assert "output buffer limits" in nodes.servers.log(0)
        obey(reason)
        cluster.assert_ready()


def damage_nodes_conf(nodes: Nodes, index: int) -> Path:
    """Kill a server, and make it exit at its next start."""
    nodes.servers.kill(index)
    file = nodes.servers.home(index) / "nodes.conf"
    file.write_text(f"damaged\n{file.read_text()}")
    return file


@pytest.mark.parametrize("role", ["replica", "primary"])
def test_a_server_that_refuses_its_nodes_conf_returns_without_it(start: Start, role: str) -> None:
    """One primary out of two cannot elect the replica, which would sync from any server at that address."""
    cluster = Cluster(start, "valkey80", 4, *AOF, node_timeout=1000)
    nodes, index = cluster.nodes, cluster.replica if role == "replica" else 0
    idle = "aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0"
    nodes.until(lambda: idle in nodes.ok(cluster.replica, "INFO", "persistence"), "all is on disk")
    file = damage_nodes_conf(nodes, index)
    reason = cluster.reason("connection-refused")
    if not reason["unless"]:  # the commands put full syncs on hold
        obey(reason)
        reason = cluster.reason("connection-refused")
    cluster.options[index] += "".join(re.findall(r"\n +(--.*)", reason["unless"])).split()
    with pytest.raises(RuntimeError, match="died"):
        nodes.servers.restart(index)
    # The short advice for a replica leaves this rare case to `explain`.
    advice = reason["unless"] if role == "primary" else run("explain", reason["code"]).out
    [words] = re.findall(r"'([^']+)', delete nodes.conf and", " ".join(advice.split()))
    assert words in nodes.servers.log(index)
    file.unlink()
    nodes.servers.restart(index)
    nodes.follow(cluster.file)
    cluster.assert_ready("--rebalance")  # this forgets the old ID


def test_a_replica_forgets_the_old_id_of_its_primary(start: Start) -> None:
    """With a single shard, no other node tells the replica to forget it."""
    cluster = Cluster(start, "valkey80", 2, node_timeout=1000)
    nodes = cluster.nodes
    nodes.ok(0, "SAVE")
    damage_nodes_conf(nodes, 0).unlink()
    nodes.servers.restart(0)
    file = nodes.file(replicas=1, retire=cluster.reason("data-lost")["retire"])
    with launch("up", file, "--rebalance") as waiting:
        try:
            obey(cluster.reason("old-slot-owner"))
        finally:
            outcome = finish(waiting)
    assert outcome.exit == 0, outcome
    cluster.assert_ready()
