"""A suite's own password and certificates."""

import shutil
import sys

import pytest
import redis

import clusterboot
from clusterboot.local.certificates import Certificates
from clusterboot.testing.own_certificates import client_tls
from tests.conftest import need
from tests.harness import cli
from tests.harness.certs import Pki
from tests.harness.servers import binary

pytest_plugins = ["pytester"]

PASSWORD = 'canary @:/%41#"\\é'
OWN = {"tls_ca": "ca.pem", "tls_cert": "node.pem", "tls_key": "node.key"}


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    pki = Pki(tmp_path_factory.mktemp("tls"))
    pki.issue("node")
    pki.issue("server", names=["localhost"], usage="serverAuth")
    pki.issue("client", usage="clientAuth")
    (pki.folder / "two-lines").write_text("canary\n\n")
    return pki


@pytest.mark.parametrize(
    ("subject", "names", "expected"),
    [
        ("ip", {"ips": ["127.0.0.1"], "names": ["redis"]}, (True, None)),
        ("wildcard", {"names": ["*.shop.test"]}, (True, "node.shop.test")),
        ("Generic-cert", {}, (True, "Generic-cert")),
        ("Our Redis", {}, (False, None)),
    ],
)
def test_a_certificate_is_verified_with_whatever_name_it_has(pki, subject, names, expected):
    tls = client_tls(Certificates(pki.ca, *pki.issue(subject, **names)), settings={})
    assert (tls.verify, tls.server_name) == expected


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"password_env": "canary"}, "give password_env that variable's name"),
        ({"password_env": "$canary"}, "password_env must be the name"),
        ({"password_env": "HOME", "password_file": "x"}, "cannot be combined"),
        ({"password_file": "none"}, "none cannot be read"),
        ({"password_file": "two-lines"}, "has a line break"),
        ({"tls_ca": True}, "tls_ca must be the path"),
        ({"tls_ca": "ca.pem"}, "tls_cert and tls_key are missing"),
        (OWN | {"tls_key": "none"}, r"tls_key \(none\) cannot be used: it does not exist"),
        (OWN | {"tls_key": "ca.key"}, "does not match the certificate in tls_cert"),
        (OWN | {"tls_ca": "other-ca.pem"}, "unable to get local issuer"),
        (OWN | {"tls_cert": "server.pem", "tls_key": "server.key"}, "certificate purpose"),
        (OWN | {"settings": {"tls-client-cert-file": "client.pem"}}, "absolute paths"),
        ({"tls": True, "settings": {"tls-cert-file": "node.pem"}}, "use tls_ca, tls_cert and tls_key"),
    ],
)
def test_a_mistake_is_named_before_any_server_starts(pki, monkeypatch, options, said):
    monkeypatch.chdir(pki.folder)
    with pytest.raises(clusterboot.UsageError, match=said) as raised:
        clusterboot.throwaway_cluster(server="false", **options).__enter__()
    for word in ("canary", "topology", "--"):
        assert word not in str(raised.value)


@pytest.mark.server
def test_run_uses_them_and_ignores_its_own_outputs(pki):
    code = f"""if True:
        import os, clusterboot, redis
        assert os.environ["CLUSTERBOOT_PASSWORD"] == os.environ["SECRET"]
        url = os.environ["REDIS_URL"]
        assert redis.from_url(url, ssl_ca_certs={str(pki.ca)!r}, ssl_check_hostname=False).set("key", 1)
        print([warning.code for warning in clusterboot.status(os.environ["CLUSTERBOOT_TOPOLOGY"]).warnings])
    """
    options = "-v --primaries 1 --password-env SECRET --tls-ca ca.pem --tls-cert node.pem --tls-key node.key"
    env = {"SECRET": PASSWORD, "CLUSTERBOOT_PASSWORD": "other", "CLUSTERBOOT_TLS_CA": "none"}
    arguments = [*options.split(), "--server", binary(need("redis70")), "--", sys.executable, "-c", code]
    done = cli.clusterboot("run", *arguments, env=env, cwd=pki.folder)
    assert (done.exit, done.out) == (0, "['few-primaries']\n"), done
    assert "canary" not in done.err


@pytest.mark.server
def test_servers_and_clients_may_have_separate_certificates(pki, tmp_path):
    own = shutil.copytree(pki.folder, tmp_path / "own")
    files = {"tls_ca": own / "ca.pem", "tls_cert": own / "server.pem", "tls_key": own / "server.key"}
    settings = {
        "tls-auth-clients": True,
        "tls-client-cert-file": pki.folder / "client.pem",
        "tls-client-key-file": pki.folder / "client.key",
    }
    with clusterboot.throwaway_cluster(1, 1, binary(need("redis70")), settings, **files) as cluster:
        shutil.rmtree(own)
        assert cluster.client().set("key", 1)
        cluster.restart(cluster.nodes[0])
        assert cluster.client(ssl_ca_certs=str(pki.ca)).get("key") == b"1"
        with pytest.raises(redis.exceptions.RedisClusterException, match="certificate verify failed"):
            cluster.client(ssl_ca_certs=str(pki.other_ca))


@pytest.mark.server
def test_the_fixtures_find_the_files_next_to_the_ini_file(pki, pytester, run, monkeypatch):
    shutil.copytree(pki.folder, pytester.path / "tls")
    (pytester.path / "password").write_text(f"{PASSWORD}\r\n")
    lines = [f"redis_cluster_{name} = tls/{file}" for name, file in OWN.items()]
    pytester.makeini("\n".join(["[pytest]", f"redis_cluster_server = {binary(need('redis70'))}", *lines]))
    file = pytester.makepyfile(
        f"""
        def test_it(clean_redis_cluster):
            assert clean_redis_cluster.client(password={PASSWORD!r}, ssl_ca_certs="../tls/ca.pem").set("a", 1)
        """
    )
    monkeypatch.chdir(pytester.mkdir("sub"))
    run(str(file), "--redis-cluster-password-file=../password").assert_outcomes(passed=1)
