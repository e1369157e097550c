"""Addresses: announced ones compared with the topology, shared ones, and where nodes are met."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from clusterboot.core.nodes.addressing import (
    address_contradictions,
    host_address_advice,
    meet_address,
    unusable_announcements,
)
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.steps import Meet
from clusterboot.core.safety.preflight import loopback_refusals, node_refusals
from clusterboot.errors import Exit, Problem
from clusterboot.topology import Announce
from tests.harness.problem_cases import sections, shown
from tests.models.world import Server, World, fresh, node, topology


def configured(view: View, **config: str) -> View:
    """The view with settings from CONFIG GET."""
    return replace(view, config={name.replace("_", "-"): value for name, value in config.items()})


def test_a_node_announces_its_own_bus_port_where_announce_has_none() -> None:
    top = topology(node("a", bus_port=9000, announce=Announce("192.0.2.1", None, None)))
    views = fresh(top).views()
    (problem,) = address_contradictions(top, {"a": configured(views["a"], cluster_announce_ip="192.0.2.1")})
    assert problem.message.startswith(
        "a announces 17001 as cluster-announce-bus-port, but the topology says 9000."
    )
    assert list(address_contradictions(top, {})) == []


@pytest.mark.parametrize("announce", [None, Announce("10.0.0.1")])
def test_a_contradiction_is_refused_after_a_node_that_has_none(announce: Announce | None) -> None:
    top = topology(node("a", announce=announce), node("b", bus_port=9000))
    (problem,) = address_contradictions(top, fresh(top).views())
    assert (problem.code, problem.node) == ("bus-port-contradiction", "b")


def test_a_node_at_loopback_is_not_met_there_by_other_hosts() -> None:
    top = topology(node("a", host="127.0.0.1"), node("b", host="::1"), node("c"))
    views = fresh(top).views()
    views = Views({name: replace(view, peers=(view.me._replace(ip=""),)) for name, view in views.items()})
    meets = [Meet("c", "a", "127.0.0.1", 7001), Meet("a", "c", "10.0.0.1", 7003)]
    (problem,) = loopback_refusals(top, meets, views)
    assert (problem.code, problem.node, problem.peer) == ("loopback-among-others", "a", "c")
    assert problem.message == (
        "a would be introduced as 127.0.0.1, which only its own host can reach, but c is at 10.0.0.1."
    )
    assert problem.exit is Exit.REFUSED
    assert str(problem.hint).startswith("list it at an address that all nodes can reach")
    one_host = topology(node("a", host="127.0.0.1"), node("b", host="::1"))
    assert loopback_refusals(one_host, meets[:1], views) == ()
    views["b"] = configured(views["b"], cluster_announce_ip="192.0.2.2")
    (problem,) = loopback_refusals(one_host, meets[:1], views)
    assert (problem.node, problem.peer) == ("a", "b"), "others know it by another address"


AT = "10.0.0.1"  # the node's address in the topology and in its own line
SAID = {"announce": Announce("198.51.100.1", 30001, 40002)}


@pytest.mark.parametrize(
    ("keys", "line", "config", "expected"),
    [
        ({"bus_port": 17001}, {}, {}, (AT, 7001, None)),
        ({"bus_port": 9001}, {"bus_port": 9002}, {}, (AT, 7001, 9001)),
        ({}, {"bus_port": 9002}, {}, (AT, 7001, 9002)),
        ({}, {"port": 30001, "bus_port": 40001}, {}, (AT, 30001, None)),
        ({}, {"port": 0, "bus_port": 0}, {}, (AT, 7001, None)),
        ({}, {}, {"cluster-announce-ip": "203.0.113.7"}, ("203.0.113.7", 7001, None)),
        (SAID, {}, {"cluster-announce-ip": "203.0.113.7"}, ("198.51.100.1", 30001, 40002)),
        # Dialed on this host, and known to the other nodes by its real address.
        ({"host": "127.0.0.1"}, {}, {"cluster-announce-ip": ""}, (AT, 7001, None)),
        # Its own line has an address for clients.
        ({"host": "127.0.0.1"}, {}, {"cluster-announce-client-ipv4": AT}, ("127.0.0.1", 7001, None)),
        # It restarted at another loopback address, or elsewhere, and the previous address is left over.
        ({"host": "127.0.0.2"}, {"ip": "127.0.0.1"}, {"cluster-announce-ip": ""}, ("127.0.0.2", 7001, None)),
        ({"host": "10.0.0.2"}, {}, {"cluster-announce-ip": ""}, ("10.0.0.2", 7001, None)),
        # CONFIG is refused. Its own line has what other nodes told it or, if it is alone, what it announces.
        ({"host": "10.0.0.2"}, {}, {}, ("10.0.0.2", 7001, None)),
        ({"host": "10.0.0.2", "zone": "alone"}, {}, {}, (AT, 7001, None)),
    ],
)
def test_a_node_is_met_at_its_announced_or_real_address(
    keys: dict[str, Any], line: dict[str, Any], config: dict[str, str], expected: tuple[str, int, int | None]
) -> None:
    world = World(Server("a"), Server("b"))
    world.join("a", *("" if keys.get("zone") == "alone" else "b"))
    view, listed = world.view("a"), node("a", **keys)
    view = replace(view, ip=listed.host, peers=(view.me._replace(**line), *view.peers[1:]), config=config)
    assert meet_address(listed, view) == expected


def test_without_views_a_node_is_met_at_its_address_in_the_file() -> None:
    assert meet_address(node("a", host="redis-0.svc", bus_port=9001), None) == ("redis-0.svc", 7001, 9001)


CLUSTER_PORT = ", or set cluster-port 9000 in the config file, run 'SHUTDOWN SAVE' and restart the node"


@pytest.mark.parametrize(
    ("info", "advice"),
    [
        (
            {"redis_version": "6.2.14"},
            ". Before Redis 7.0, the bus port is always port + 10000, in this case 17002",
        ),
        ({"redis_version": "7.0.15"}, CLUSTER_PORT),
        ({"redis_version": ""}, CLUSTER_PORT),
        ({"redis_version": "6.2.14", "valkey_version": "8.0.1"}, CLUSTER_PORT),
    ],
)
def test_a_bus_port_that_differs_from_the_file_is_refused(info: dict[str, str], advice: str) -> None:
    top = topology("a", node("b", bus_port=9000))
    world = fresh(top)
    world["b"].info |= info
    (problem,) = address_contradictions(top, Views({"b": world.view("b")}))  # a is unreachable
    assert (problem.code, problem.node, problem.exit) == ("bus-port-contradiction", "b", Exit.REFUSED)
    assert problem.message == "b uses bus port 17002, but the topology says 9000."
    assert problem.hint == f"remove bus_port from the topology{advice}"


SETTINGS = {key: f"cluster-announce-{key}" for key in ("ip", "port", "tls-port")}
SETTINGS |= {"bus": "cluster-announce-bus-port", "client": "cluster-announce-client-ipv4"}
SETTINGS |= {"tls": "tls-cluster", "type": "cluster-preferred-endpoint-type"}


def view(text: str) -> View:
    """A node in words: where it answers, its own line (by default without an IP), settings, and hostname.

    As in "10.0.0.1 :7001@17001 ip=192.0.2.1 name=redis".
    """
    at, *words = text.split()
    host, _, ports = next((word for word in words if "@" in word), ":6379@16379").rpartition(":")
    port, bus = map(int, ports.split("@"))
    said = dict(word.split("=") for word in words if "=" in word)
    (made,) = fresh(topology("a")).views().values()
    me = made.me._replace(ip=host, port=port, bus_port=bus, hostname=said.pop("name", ""))
    config = {SETTINGS[key]: value for key, value in {"ip": "", "port": "0", "bus": "0", **said}.items()}
    return replace(made, ip=at, peers=(me,), config=config)


def views_of(nodes: str) -> Views:
    """The nodes a, b and so on, which clusterboot reaches at ports 7001, 7002 and so on."""
    return Views(
        {
            name: replace(node, name=name, info={"run_id": name}, peers=(node.me._replace(id=name * 40),))
            for name, node in zip("abcd", map(view, nodes.split(" | ")), strict=False)
        }
    )


def problems_of(nodes: str) -> list[Problem]:
    views = views_of(nodes)
    listed = (node(name, host=view.ip) for name, view in views.items())
    problems = list(unusable_announcements(topology(*listed), views))
    assert all((problem.code, problem.exit) == ("announce-unusable", Exit.REFUSED) for problem in problems)
    return problems


@pytest.mark.parametrize(("announced_port", "refusals"), [(0, 0), (6379, 1)])
def test_members_behind_one_address_for_clients_may_share_only_a_bus_port(
    announced_port: int, refusals: int
) -> None:
    """With the same announced port on one host, a replica would sync from the wrong node."""
    settings = f"client=192.0.2.1 port={announced_port}"
    alone = views_of(" | ".join(f"192.0.2.1 192.0.2.1:{port}@16379 {settings}" for port in (30001, 30002)))
    top = topology(*(node(name, host="192.0.2.1") for name in alone))
    assert any(unusable_announcements(top, alone))
    members = Views()
    for name, other in ("ab", "ba"):
        peer = alone[other].me._replace(flags=frozenset({"master"}))
        members[name] = replace(alone[name], peers=(alone[name].me, peer))
    assert len([*unusable_announcements(top, members)]) == refusals


CONTRADICTIONS = sections("contradictions.txt")


@pytest.mark.parametrize("name", CONTRADICTIONS)
def test_an_announcement_that_differs_from_the_file_is_refused(name: str) -> None:
    """Each name ends with the topology's address, port and bus port, and the node's settings."""
    says, *words = name.partition(": ")[2].split()
    host, *ports = says.split(",")
    top = topology(node("a", announce=Announce(host, *(int(port) if port else None for port in ports))), "b")
    views = fresh(top).views()
    config = {SETTINGS[key]: value for key, value in (word.split("=") for word in words)}
    views["a"] = replace(views["a"], config=config)
    assert shown(address_contradictions(top, views)) == CONTRADICTIONS[name]


PLACES = sections("addresses.txt")


@pytest.mark.parametrize("name", PLACES)
def test_nodes_that_announce_the_same_address_are_refused(name: str) -> None:
    """Each name ends with the nodes. A case without a problem can be a valid setup."""
    assert shown(problems_of(name.partition(": ")[2])) == PLACES[name]


@pytest.mark.parametrize(
    ("version", "other_ports", "ending"),
    [
        ("6.2.14", False, "also in the configuration"),
        ("6.2.14", True, "to any published ports (restart with 'SHUTDOWN SAVE')"),
        ("7.0.15", True, "to any published ports"),
    ],
)
def test_redis_6_2_needs_a_restart_only_to_announce_other_ports(version, other_ports, ending) -> None:
    container = replace(view("127.0.0.1"), info={"redis_version": version})
    assert host_address_advice(container, other_ports=other_ports).endswith(ending)


def test_other_problems_are_not_reported_as_shared_addresses() -> None:
    """One server that is listed twice, and announcements that the topology has but the nodes lack."""
    twice = Views({name: replace(view("10.0.0.1"), name=name) for name in "ab"})
    assert list(unusable_announcements(topology("a", "b"), twice)) == []
    apart = Views({name: replace(view, info={}) for name, view in views_of("10.0.0.1 | 10.0.0.1").items()})
    assert [problem.peer for problem in unusable_announcements(topology("a", "b"), apart)] == ["b"], (
        "INFO is refused"
    )
    places = (("a", "10.0.0.1"), ("b", "10.0.0.2"))
    nodes = [node(name, host="192.0.2.1", announce=Announce(ip)) for name, ip in places]
    problems = node_refusals(topology(*nodes), views_of("192.0.2.1 | 192.0.2.1"))
    assert {problem.code for problem in problems} == {"announce-contradiction"}


LONGEST_NAME = "n" * 45


@pytest.mark.parametrize(
    ("announced", "listed", "is_member", "is_refused"),
    [
        (LONGEST_NAME, "", False, False),
        (f"{LONGEST_NAME}x", f"{LONGEST_NAME}x", False, False),
        (f"{LONGEST_NAME}x", LONGEST_NAME, True, True),
        (f"{LONGEST_NAME}.svc", LONGEST_NAME, False, True),
        (f"{LONGEST_NAME}.svc", LONGEST_NAME, True, False),
    ],
)
def test_a_cut_name_is_refused_unless_a_cluster_works_with_it(
    announced, listed, is_member, is_refused
) -> None:
    top = topology("a", "b")
    world = fresh(top)
    if is_member:
        world.join("a", "b")
    views = world.views()
    peers = tuple(peer._replace(ip=listed) if peer is views["a"].me else peer for peer in views["a"].peers)
    view = replace(views["a"], peers=peers)
    views["a"] = configured(view, cluster_announce_ip=announced)
    problems = list(unusable_announcements(top, views))
    assert len(problems) == is_refused
    for problem in problems:
        assert (problem.code, problem.node) == ("announce-unusable", "a")
        assert problem.message.endswith(f"as in {LONGEST_NAME}.")
        assert problem.commands == (
            "clusterboot call TOPOLOGY --node a -- CONFIG SET cluster-announce-ip ''",
        )
