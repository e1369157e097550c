"""TLS and mTLS with real servers: what works, and the message for each wrong certificate."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusterboot.base.slots import slot_of
from clusterboot.core.nodes.borrowed import NO_FAILOVER
from tests.conftest import need
from tests.harness.certs import Pki
from tests.harness.cli import launch
from tests.harness.servers import Servers, free_ports
from tests.harness.terminal import connect
from tests.servers.pool import OLD, Nodes, freshen, problems, run

pytestmark = pytest.mark.server


class Secured(Nodes):
    """Three nodes with a plain port for the tests, and a TLS port for clusterboot."""

    def __init__(self, pki: Pki) -> None:
        ports = free_ports(6)
        self.tls = ports[3:]
        common = [*pki.server_options, "--tls-cluster", "yes", "--tls-replication", "yes", "--tls-port"]
        servers = Servers(need("redis70"), 3, ports=ports[:3], extra=lambda at: [*common, str(self.tls[at])])
        super().__init__(servers, 3, pki.folder)

    def topology(self, *, nodes: list[Any] | None = None, **tls: object) -> Path:
        """A topology with a CA and a client certificate.

        Keyword arguments replace keys, or drop them if None.
        """
        options = {"ca": "ca.pem", "cert": "client.pem", "key": "client.key"} | tls
        tls = {name: value for name, value in options.items() if value is not None}
        return self.file(nodes=nodes or [f"localhost:{port}" for port in self.tls], tls=tls or True)


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Pki:
    made = Pki(tmp_path_factory.mktemp("pki"))
    made.issue("node", names=["localhost", "node.example"], ips=["127.0.0.1", "::1"])
    made.issue("client")
    made.issue("expired", names=["localhost"], ips=["127.0.0.1"], days=0)
    made.issue("unknown", names=["localhost"], ca="other-ca")
    return made


@pytest.fixture(scope="module")
def mutual(pki: Pki) -> Iterator[Secured]:
    """Nodes that require client certificates and also use TLS with each other."""
    three = Secured(pki)
    with three.servers:
        yield three


@pytest.mark.usefixtures("redis_cli")
def test_up_says_how_to_connect_with_certificates(mutual: Secured) -> None:
    assert connect(mutual.topology(), "", "SET", "foo", "1").split() == ["OK"]


def test_nodes_with_mtls_and_tls_cluster_are_ready(mutual: Secured) -> None:
    freshen(mutual.addresses)
    assert "certificates" not in mutual.ready_up(mutual.topology()).err
    unverified = mutual.topology(ca=None, verify=False)
    for command in ("status", "up"):
        outcome = run(command, unverified)
        output = " ".join((outcome.out + outcome.err).split())
        assert "certificates are not verified (tls.verify: false)" in output
    run("status", mutual.topology(server_name="node.example"))
    mutual.configure({"tls-auth-clients": "no"})
    run("status", mutual.topology(cert=None, key=None, min_version="1.3"))
    mutual.configure({"tls-auth-clients": "yes"})


def test_slots_move_with_their_keys_where_nodes_speak_tls_with_each_other(mutual: Secured) -> None:
    """The source has to dial the target's TLS port."""
    freshen(mutual.addresses)
    run("up", mutual.topology())
    keys = [f"{{{number}}}" for number in range(300) if slot_of(f"{{{number}}}") < 5461]
    for key in keys:
        assert mutual.ok(0, "SET", key, key) == "OK"
    weights = zip(mutual.tls, (1, 1, 6), strict=True)
    file = mutual.topology(
        nodes=[{"host": "localhost", "port": port, "weight": weight} for port, weight in weights]
    )
    run("up", file, "--rebalance")
    sizes = [mutual.ok(index, "DBSIZE") for index in range(3)]
    assert sum(sizes) == len(keys)
    assert sizes[0] < len(keys)


def test_the_helper_of_a_killed_run_finds_certificates_by_relative_paths(mutual: Secured) -> None:
    """Paths in a topology are relative if the topology itself is given by a relative path."""
    freshen(mutual.addresses)
    mutual.configure(OLD)
    mutual.topology()
    with launch("up", "topology.yaml", cwd=mutual.folder) as process:
        mutual.until(lambda: mutual.timers(1)[NO_FAILOVER] == "yes", "settings are lowered")
        process.kill()
    mutual.wait_restored()


# Invalid `tls` options, with the code and message for the first node.
WRONG: dict[str, tuple[dict[str, Any], str, str]] = {
    "another CA": ({"ca": "other-ca.pem"}, "tls-unknown-ca", "a CA in tls.ca ({pki}/other-ca.pem)."),
    "no CA": ({"ca": None}, "tls-unknown-ca", "a CA that this system trusts."),
    "another name": (
        {"server_name": "other.example"},
        "tls-wrong-name",
        "not valid for other.example, only for localhost, node.example, 127.0.0.1 and ::1.",
    ),
    "no certificate": (
        {"cert": None, "key": None},
        "tls-client-certificate",
        "but the topology does not specify one.",
    ),
    "a certificate of another CA": (
        {"cert": "unknown.pem", "key": "unknown.key"},
        "tls-client-certificate",
        "the client certificate {pki}/unknown.pem: unknown CA.",
    ),
    "a certificate that has expired": (
        {"cert": "expired.pem", "key": "expired.key"},
        "tls-client-certificate",
        "the client certificate {pki}/expired.pem: it has expired.",
    ),
}


@pytest.mark.parametrize("what", WRONG)
def test_wrong_tls_options_are_named_before_anything_is_changed(mutual: Secured, what: str) -> None:
    tls, code, words = WRONG[what]
    mutual.reset_slowlog()
    errors = problems(run("up", mutual.topology(**tls), "-o", "json", exit=5))
    assert [(error["code"], error["node"]) for error in errors] == [
        (code, f"localhost:{port}") for port in mutual.tls
    ]
    message = words.format(pki=mutual.folder)
    # If the server closes the connection before its alert is read, the reason is unknown.
    hung_up = f"{message.rpartition(': ')[0]}: it closed the connection."
    assert errors[0]["message"].endswith((message, hung_up))
    assert [mutual.servers.changing(index, probes=True) for index in range(3)] == [[]] * 3


@pytest.mark.parametrize("protocol", ["TLSv1.2", "TLSv1.3"])
def test_the_names_of_a_certificate_are_read_without_sending_the_password(
    mutual: Secured, protocol: str
) -> None:
    """With TLS 1.2, the handshake completes only with the client certificate."""
    tls = {"ca": "ca.pem", "cert": "client.pem", "key": "client.key", "server_name": "other.example"}
    file = mutual.file(nodes=[f"localhost:{mutual.tls[0]}"], tls=tls, auth={"password_env": "SECRET"})
    mutual.ok(0, "CONFIG", "SET", "tls-protocols", protocol)
    mutual.ok(0, "CONFIG", "RESETSTAT")
    try:
        [problem] = problems(run("up", file, "-o", "json", exit=5, env={"SECRET": "correct-horse"}))
    finally:
        mutual.ok(0, "CONFIG", "SET", "tls-protocols", "")
    assert "only for localhost, node.example" in problem["message"]
    assert problem["hint"].startswith("set tls.server_name to a name that all nodes' certificates have")
    assert {"cmdstat_auth", "cmdstat_hello"}.isdisjoint(mutual.info(0, "commandstats"))


def test_one_node_with_an_expired_certificate_is_named(mutual: Secured) -> None:
    outcomes = []
    for name in ("expired", "node"):
        cert, key = (f"{mutual.folder}/{name}.{end}" for end in ("pem", "key"))
        mutual.ok(2, "CONFIG", "SET", "tls-cert-file", cert, "tls-key-file", key)
        outcomes.append(run("up", mutual.topology(), "-o", "json", exit=None))
    assert [outcome.exit for outcome in outcomes] == [5, 0]
    assert outcomes[0].named() == [("tls-expired", f"localhost:{mutual.tls[2]}", None)]


def test_a_plain_port_and_a_tls_port_are_told_apart(mutual: Secured) -> None:
    plain = f"localhost:{mutual.ports[0]}"
    outcome = run("up", mutual.topology(nodes=[plain]), "-o", "json", exit=5)
    assert outcome.named() == [("tls-not-spoken", plain, None)]
    file = mutual.folder / "plain.yaml"
    file.write_text(f"version: 1\nnodes: ['localhost:{mutual.tls[0]}']\n")
    (problem,) = problems(run("up", file, "-o", "json", exit=5))
    assert problem["code"] == "connection-lost"
    assert "add 'tls: {ca: ca.pem}'" in problem["hint"]


def test_files_that_cannot_be_used_are_named_before_connecting(pki: Pki, tmp_path: Path) -> None:
    locked = "ENCRYPTED PRIVATE KEY"
    for name, text in {
        "garbage.pem": "nothing\n",
        "broken.pem": "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        "locked.key": f"-----BEGIN {locked}-----\nAAAA\n-----END {locked}-----\n",
    }.items():
        (pki.folder / name).write_text(text)
    for tls, message in (
        ({"ca": "none.pem"}, "it does not exist."),
        ({"ca": "."}, "it is not a file."),
        ({"ca": "garbage.pem"}, "it contains no certificate in PEM format."),
        ({"ca": "broken.pem"}, "OpenSSL rejected it ("),
        ({"key": "client.key", "cert": "garbage.pem"}, "it contains no certificate in PEM format."),
        ({"key": "client.key", "cert": "broken.pem"}, "OpenSSL rejected it ("),
        ({"cert": "client.pem", "key": "client.pem"}, "it contains no private key in PEM format."),
        ({"cert": "client.pem", "key": "node.key"}, "it does not match the certificate in tls.cert."),
        ({"cert": "client.pem", "key": "locked.key"}, ""),
    ):
        files = {name: str(pki.folder / path) for name, path in tls.items()}
        file = tmp_path / "topology.yaml"
        # Nothing listens on this port, so a connection attempt would lead to a different exit status.
        file.write_text(json.dumps({"version": 1, "nodes": ["127.0.0.1:1"], "tls": files}))
        (problem,) = problems(run("up", file, "-o", "json", exit=2))
        name, path = list(files.items())[-1]  # the last one is wrong
        assert problem["code"] == "tls-file"
        assert problem["message"].startswith(f"tls.{name} ({path}) cannot be used: {message}"), problem
