"""The certificates of spawned servers."""

import os
import shutil
from pathlib import Path

import pytest

from clusterboot.errors import UsageError
from clusterboot.local.certificates import prepare_certificates
from clusterboot.topology import Tls
from tests.harness.certs import Pki
from tests.harness.cli import run
from tests.harness.servers import binary, free_ports

pytestmark = pytest.mark.skipif(
    not shutil.which("openssl") and os.environ.get("CLUSTERBOOT_REQUIRE_SERVERS") != "1",
    reason="there is no openssl; CI requires it, so these tests fail there instead",
)


def test_missing_files_are_created_once_and_the_key_of_the_ca_is_deleted(tmp_path):
    tls = Tls(tmp_path / "tls/ca.pem")
    created = prepare_certificates(tls, ["127.0.0.2"], tmp_path)
    assert [file.name for file in created] == ["ca.pem", "ca-server.pem", "ca-server-key.pem"]
    assert {*tmp_path.rglob("*")} == {tmp_path / "tls", *created}
    assert created[2].stat().st_mode & 0o777 == 0o600
    assert prepare_certificates(tls, ["127.0.0.2", "localhost", "::1"], tmp_path) == ()
    with pytest.raises(UsageError, match=r"server at 127\.0\.0\.3: IP address mismatch"):
        prepare_certificates(tls, ["127.0.0.3"], tmp_path)


@pytest.mark.slow
def test_files_that_cannot_work_are_refused_and_left_alone(tmp_path):
    pki = Pki(tmp_path)
    client_only = pki.issue("client", ips=["127.0.0.1"], usage="clientAuth")
    server_only = pki.issue("server", ips=["127.0.0.1"], usage="serverAuth")
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    for tls, said in [
        (Tls(pki.ca), "the topology has none"),
        (Tls(pki.ca, *client_only), "purpose"),
        (Tls(pki.ca, *server_only), "purpose"),
        (Tls(pki.other_ca, *server_only), "issuer"),
        (Tls(pki.ca, client_only[0], server_only[1]), "key values mismatch"),
        (Tls(pki.ca, tmp_path / "typo.pem", server_only[1]), "typo.pem does not exist"),
    ]:
        with pytest.raises(UsageError, match=said):
            prepare_certificates(tls, ["127.0.0.1"], tmp_path)
    assert {file: file.read_bytes() for file in tmp_path.iterdir()} == before


def test_without_openssl_the_error_says_what_to_install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UsageError, match="openssl program"):
        prepare_certificates(Tls(verify=False), [], tmp_path)


@pytest.mark.parametrize("server_kind", ["redis70", "valkey80"], indirect=True)
@pytest.mark.parametrize(
    "tls", ["{ca: ca.pem, cert: node.pem, key: node.key}", "{ca: 'new files/ca.pem'}", "{verify: false}"]
)
def test_spawned_servers_use_the_tls_of_their_topology(server_kind, tls, tmp_path: Path):
    Pki(tmp_path).issue("node", ips=["127.0.0.1"])
    file, nodes = tmp_path / "tls.yaml", [f"127.0.0.1:{port}" for port in free_ports(2)]
    config = {"tls-auth-clients": "yes"} if "cert" in tls else {}
    servers = {"command": binary(server_kind), "config": config}
    file.write_text(f"version: 1\nnodes: {nodes}\nreplicas: 1\ntls: {tls}\nservers: {servers}\n")
    expected = ["tls-unverified"] * ("verify" in tls) + ["few-primaries"]
    assert run("up", "--spawn", file, "-o", "json").codes("warnings") == expected
    run("call", file, "--primaries", "--", "SET", "key", "value")
    again = run("up", "--spawn", file, "-o", "json")
    assert (again.json()["changed"], again.codes("warnings")) == (False, expected)
    run("fault", "restart", nodes[0], file)
    run("down", "--keep-data", file)
    run("up", "--spawn", file)
    assert run("call", file, "--primaries", "--", "GET", "key").out == "value\n"
    assert run("call", file, "--", "CONFIG", "GET", "port").out.split()[-2:] == ["port", "0"]
    run("down", file)
