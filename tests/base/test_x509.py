"""A certificate covers exactly the names for which Python's ssl accepts it in a handshake."""

from __future__ import annotations

import pytest

from clusterboot.local.certificates import Certificates, handshake_error
from clusterboot.wire.tls import certificates_in_file
from tests.harness.certs import Pki

FIRST_LABELS = ("node-1", "NODE-1", "1", "no_de", "-node", "xn--bcher-kva", "a.node-1")
DOMAINS = ("cache", "cache.test.", "my_cache.test", "cache-.test", "c.7", "a.cache.test")
HOSTNAMES = (
    *(f"{label}.cache.test" for label in FIRST_LABELS),
    *(f"node-1.{domain}" for domain in DOMAINS),
    *("node-1", "cache.test", "no_de.my_cache.test"),
)


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("pki"))


@pytest.mark.parametrize(
    ("common_name", "names", "covers_any"),
    [
        ("node", "node-1 Node-1.Cache no_de.my_cache.test", True),
        ("node", "node-1.cache.test. 1.cache.test", True),
        ("node", "*.cache.test", True),
        ("node", "*.A.Cache.TEST *.c.7", True),
        ("node", "* *.cache *.test", False),
        ("node", "*.cache.test. *.my_cache.test *.cache-.test", False),
        ("node", "node-*.cache.test *-1.cache.test *.*.cache.test node-1.*.test .cache.test", False),
        ("node-1.cache.test", "", True),
        ("*.cache.test", "", True),
        ("node-1.cache.test", "other.test", False),
    ],
)
def test_a_certificate_covers_the_names_that_openssl_accepts(pki, common_name, names, covers_any):
    cert, key = pki.issue(common_name, names=names.split(), ips=["127.0.0.1"])
    files = Certificates(ca=pki.ca, cert=cert, key=key)
    [certificate] = certificates_in_file(cert)
    accepted = [hostname for hostname in HOSTNAMES if handshake_error(files, hostname) is None]
    assert [hostname for hostname in HOSTNAMES if certificate.covers_name(hostname)] == accepted
    assert bool(accepted) == covers_any
