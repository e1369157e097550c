"""Which addresses and certificates keep clients from connecting."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.x509 import Certificate
from clusterboot.core.application.addresses import (
    address_warnings,
    addresses_to_probe,
    find_redirects,
    former_addresses,
    tls_address_warnings,
)
from clusterboot.core.application.certificates import expiry_warnings
from clusterboot.core.nodes.borrowed import lowered_values
from clusterboot.core.nodes.views import Views
from clusterboot.topology import Announce
from tests.core.application.clusters import SIX, configured, messages, six
from tests.models.scripted import DEFAULT_SETTINGS
from tests.models.world import build, node, topology

LOCAL_B = topology("a", node("b", host="127.0.0.1"), *"cdef")
LOOPBACK = "a loopback address that other machines cannot use"


def listing(listers="abcdef", **changes) -> Views:
    """Return views in which `listers` have another address for b."""
    views = six()
    for name in listers:
        peers = (peer._replace(**changes) if peer.port == 7002 else peer for peer in views[name].peers)
        views = views.with_views({name: replace(views[name], peers=tuple(peers))})
    return views


def check(views, top=SIX, reachable=(), direct="abcdef"):
    return [*address_warnings(find_redirects(top, views), reachable, direct)]


@pytest.mark.parametrize("listers", ["acdef", "f"])
@pytest.mark.parametrize(
    ("change", "fault", "setting"),
    [
        ({"ip": "127.0.0.1"}, f"127.0.0.1:7002, {LOOPBACK}", "ip 10.0.0.1"),
        ({"ip": "172.17.0.2"}, "172.17.0.2:7002, which this machine cannot reach", "ip 10.0.0.1"),
        ({"ip": ""}, ":7002, which names no host", "ip 10.0.0.1"),
        ({"port": 7003}, "10.0.0.1:7003, where another node answers", "port 7002"),
    ],
)
def test_any_node_may_give_out_the_wrong_address(listers, change, fault, setting):
    [problem] = check(listing(listers, **change))
    assert problem.message == f"clients that need b are sent to {fault}."
    assert problem.commands == (
        f"clusterboot call TOPOLOGY --node b -- CONFIG SET cluster-announce-{setting}",
    )
    assert ("the IP address must be a fixed one" in problem.hint) == setting.startswith("ip")


@pytest.mark.parametrize("ip", ["172.17.0.2", "127.0.0.1", ""])
@pytest.mark.parametrize(("bus_port", "arguments"), [(17002, "7002"), (9002, "7002 9002")])
def test_a_node_that_alone_lists_its_former_address_gets_a_meet(ip, bus_port, arguments):
    [problem] = check(listing("b", ip=ip, bus_port=bus_port))
    assert (problem.code, problem.node) == ("address-unusable", "b")
    assert problem.hint == "a node lists itself at its former address until a peer sends it a MEET, so run:"
    assert problem.commands == (f"clusterboot call TOPOLOGY --node a -- CLUSTER MEET 10.0.0.1 {arguments}",)


def test_a_meet_is_advised_only_where_it_helps_and_never_from_a_node_outside_the_cluster():
    stale = listing("b", ip="172.17.0.2")
    [behind_nat] = check(stale, direct="")
    [announcing] = check(configured(stale, b={"cluster-announce-ip": "10.0.0.1"}))
    [shared_with_a_peer] = check(listing("bf", ip="172.17.0.2"))
    for problem in (behind_nat, announcing, shared_with_a_peer):
        assert "MEET" not in str(problem.commands)
        assert "fixed" in problem.hint
    views = build(SIX, "b:0-16383", "bcdef").views()
    peers = (peer._replace(ip="172.17.0.2") if peer.myself else peer for peer in views["b"].peers)
    [problem] = check(views.with_views({"b": replace(views["b"], peers=tuple(peers))}))
    assert problem.commands == ("clusterboot call TOPOLOGY --node c -- CLUSTER MEET 10.0.0.1 7002",)


def test_only_an_address_that_a_meet_would_replace_is_a_former_one():
    def former(views, direct="abcdef"):
        return former_addresses(find_redirects(SIX, views), direct)

    stale = listing("b", ip="172.17.0.2")
    assert former(stale) == {"b": ("172.17.0.2", 7002)}
    assert former(stale, direct="") == {}
    assert former(listing("bf", ip="172.17.0.2")) == {}
    assert former(listing("b", ip="")) == {}, "or the hub of a fresh cluster could get a MEET"


def test_no_command_announces_an_address_at_which_the_bus_would_break():
    assert check(listing(ip="127.0.0.1"))[0].commands
    [behind_nat] = check(listing(ip="127.0.0.1"), direct="")
    [tunneled] = check(listing(port=6379), direct="")
    [other_network] = check(listing(ip="172.17.0.2"))
    views = listing("b", ip="127.0.0.1")
    [local] = check(views.with_views({"b": replace(views["b"], ip="127.0.0.1")}), LOCAL_B)
    assert behind_nat.commands == tunneled.commands == other_network.commands == local.commands == ()


def test_deliberate_and_working_addresses_get_no_warning():
    local = listing(ip="127.0.0.1")
    for setting in ("cluster-announce-ip", "cluster-announce-client-ipv4"):
        assert check(configured(local, b={setting: "127.0.0.1"})) == []
    for kind in ("unknown-endpoint", "hostname"):
        named = listing(ip="127.0.0.1", hostname="b.example")
        assert check(configured(named, abcdef={"cluster-preferred-endpoint-type": kind})) == []
    assert check(local, topology("a", node("b", announce=Announce("127.0.0.1")), *"cdef")) == []
    assert check(listing(ip="10.1.0.1"), reachable=[("10.1.0.1", 7002)]) == []
    tunneled = configured(listing(port=6379), "info", b={"tcp_port": "6379"})
    assert check(configured(tunneled, b={"cluster-announce-ip": "10.0.0.1"})) == []
    assert find_redirects(topology("a"), build(topology("a"), "a:0-16383").views()) == []
    assert addresses_to_probe(find_redirects(SIX, six())) == set()


@pytest.mark.parametrize("settings", [DEFAULT_SETTINGS, lowered_values(DEFAULT_SETTINGS, 337)])
def test_hostnames_get_time_to_spread_at_the_usual_node_timeout(settings):
    named = topology(*(node(name, host=f"{name}.test") for name in "abcdef"))
    views = configured(six(), abcdef={**settings, "cluster-preferred-endpoint-type": "ip"})
    [problem] = tls_address_warnings(
        find_redirects(named, views), {"b": Certificate(b"ca")}, {"b": ["10.0.0.1"]}
    )
    assert problem.commands[-2] == "sleep 10"


@pytest.mark.parametrize(("resolved", "count"), [(["fd00::1", "10.0.0.1"], 1), (["fd00::1"], 0)])
def test_a_certificate_must_cover_whichever_address_of_the_name_clients_get(resolved, count):
    named = topology(*(node(name, host=f"{name}.test") for name in "abcdef"))
    views = six().with_views({"b": replace(six()["b"], ip="fd00::1")})
    problems = tls_address_warnings(find_redirects(named, views), {"b": Certificate(b"ca")}, {"b": resolved})
    assert len(list(problems)) == count


@pytest.mark.parametrize(
    ("days", "expiry"),
    [(14.1, ""), (13.9, "expires in 13 days"), (0.5, "expires within a day"), (-1, "has expired")],
)
def test_a_certificate_gets_fourteen_days_of_notice(days, expiry):
    ending, lasting = Certificate(b"", expires=days * 86400), Certificate(b"")
    chains = {"a": [ending, lasting], "b": [ending], "c": [lasting, lasting, ending], "d": []}
    subjects = ["the TLS certificate of a and b", "the CA certificate that clients need to verify c"]
    assert messages(expiry_warnings(chains, 0)) == [f"{subject} {expiry}." for subject in subjects if expiry]
