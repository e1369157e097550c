"""Certificates and TLS settings that keep nodes from connecting to each other."""

from __future__ import annotations

import ssl
from dataclasses import replace
from pathlib import Path

import pytest

from clusterboot.base.x509 import Certificate, parse_certificate
from clusterboot.core.diagnosis.bus import Evidence, ProbeResult
from clusterboot.core.nodes.views import Views
from tests.core.diagnosis.broken_meshes import B, diagnosed, views
from tests.core.diagnosis.test_diagnose import SHAKING, behind
from tests.harness.certs import Pki

GOOD, OTHER_CA, SERVER_ONLY = Certificate(b"ca"), Certificate(b"other"), Certificate(b"ca", server_only=True)


@pytest.mark.slow
def test_usage_and_issuer_are_read_from_a_certificate(tmp_path: Path) -> None:
    pki = Pki(tmp_path)
    kinds = ("ca", "serverAuth"), ("ca", "critical,serverAuth,clientAuth"), ("other-ca", "")
    files = [
        ssl.PEM_cert_to_DER_cert(pki.issue("n", ca=ca, usage=usage)[0].read_text()) for ca, usage in kinds
    ]
    server, both, unlimited = map(parse_certificate, files)
    assert (server.server_only, both.server_only, unlimited.server_only) == (True, False, False)
    assert server.issuer == both.issuer != unlimited.issuer
    for length in range(len(files[0])):
        with pytest.raises(ValueError, match=r"truncated|unpack"):
            parse_certificate(files[0][:length])


def configured(nodes: Views, config: dict[str, str]) -> Views:
    return Views({name: replace(view, config=config) for name, view in nodes.items()})


@pytest.mark.parametrize(
    ("of_a", "client_file", "port", "words"),
    [
        (SERVER_ONLY, "", "open", "a has a certificate that is valid only for servers"),
        (SERVER_ONLY, "client.pem", "open", "Either a node rejects a certificate, or a firewall"),
        (OTHER_CA, "", "open", "from different CAs"),
        (OTHER_CA, "", "silent", "a firewall is dropping packets"),
    ],
)
def test_the_bus_blames_a_certificate_only_with_evidence(
    of_a: Certificate, client_file: str, port: ProbeResult, words: str
) -> None:
    evidence = Evidence(ports={B: port}, tls=dict.fromkeys("ab", True), certificates={"a": of_a, "b": GOOD})
    evidence.tls_settings["a"] = {"tls-client-cert-file": client_file}
    [(_, text)] = diagnosed(configured(views(2, **SHAKING), {"tls-cluster": "yes"}), evidence)
    assert words in text


@pytest.mark.parametrize(
    ("of_b", "verifies", "bus", "named"),
    [
        (SERVER_ONLY, "yes", "no", True),
        (SERVER_ONLY, "no", "no", False),
        (OTHER_CA, "no", "no", True),
        (OTHER_CA, "no", "yes", False),
    ],
)
def test_a_replica_may_be_rejected_for_its_certificate(
    of_b: Certificate, verifies: str, bus: str, named: bool
) -> None:
    evidence = Evidence(certificates={"a": GOOD, "b": of_b}, rejecting={"a"})
    evidence.tls_settings.update(a={"tls-auth-clients": verifies}, b={})
    problem = behind(configured(views(2), {"tls-replication": "yes", "tls-cluster": bus}), {}, evidence)
    assert (problem.code == "node-certificate") == named


@pytest.mark.parametrize(
    ("setting", "port", "missing"),
    [("no", "0", "tls-replication"), ("no", "6380", "tls-replication"), ("yes", "6379", "tls-cluster")],
)
def test_a_missing_tls_setting_is_named(setting: str, port: str, missing: str) -> None:
    nodes = configured(views(2), {"tls-port": "6380", "tls-replication": setting})
    problem = behind(nodes, {"redis_version": "7.0.0", "master_port": port}, Evidence())
    assert problem.commands[-1].endswith(f"CONFIG SET {missing} yes")
