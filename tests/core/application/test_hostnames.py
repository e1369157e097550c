"""Which hostnames that nodes give to clients are warned about."""

from __future__ import annotations

import asyncio
import socket
import threading
from dataclasses import replace

import pytest

from clusterboot.base.x509 import Certificate
from clusterboot.core.application.hostnames import hostname_warnings, redirects_to_names
from clusterboot.core.diagnosis.health import faults_among, faults_for_monitors
from clusterboot.core.observe.reachable import unresolved_among
from tests.core.application.clusters import SIX, configured, six
from tests.models.world import node, topology


def announcing(endpoint_type, **changes):
    """Return views in which b's own line has these changes."""
    views = configured(six(), abcdef={"cluster-preferred-endpoint-type": endpoint_type})
    peers = tuple(peer._replace(**changes) if peer.myself else peer for peer in views["b"].peers)
    return views.with_views({"b": replace(views["b"], peers=peers)})


@pytest.mark.parametrize("field", ["hostname", "ip"])
def test_a_name_that_does_not_resolve_fails_strict_but_not_the_check(field):
    redirects = redirects_to_names(SIX, announcing(field, **{field: "pod-1"}))
    warnings = list(hostname_warnings(redirects, unresolved={"pod-1"}, verified={}))
    [warning] = faults_among(warnings)
    assert (warning.code, warning.node) == ("address-unusable", "b")
    assert warning.message == "clients that need b are sent to pod-1:7002, which this machine cannot resolve."
    assert warning.hint == (
        f"add the name to DNS, or correct cluster-announce-{field}. If the name is meant for clients in "
        "another network, ignore this"
    )
    assert faults_for_monitors(warnings) == []
    assert list(hostname_warnings(redirects, unresolved=(), verified={})) == []


def test_a_name_is_not_checked_if_clients_never_get_it_or_if_it_has_just_worked():
    assert redirects_to_names(SIX, announcing("ip", hostname="pod-1")) == []
    assert redirects_to_names(SIX, announcing("unknown-endpoint", hostname="pod-1", ip="pod-1")) == []
    by_name = topology("a", node("b", host="pod-1"), *"cdef")
    assert redirects_to_names(by_name, announcing("hostname", hostname="POD-1")) == []


@pytest.mark.parametrize(
    ("names", "is_covered"),
    [("other b.cache.test", True), ("*.cache.test", True), ("cache.test", False), ("", False)],
)
def test_the_certificate_must_cover_the_name(names, is_covered):
    redirects = redirects_to_names(SIX, announcing("hostname", hostname="b.cache.test"))
    verified = {"b": Certificate(b"ca", hostnames=tuple(names.split()))}
    faults = [warning.message.partition(", ")[2] for warning in hostname_warnings(redirects, (), verified)]
    assert faults == ([] if is_covered else ["which its TLS certificate does not cover."])


def test_a_name_server_that_never_answers_is_not_waited_for(monkeypatch):
    test_is_over = threading.Event()

    def never_answer(*args, **options):
        test_is_over.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", never_answer)
    try:
        assert asyncio.run(unresolved_among([f"pod-{number}" for number in range(200)])) == set()
    finally:
        test_is_over.set()
