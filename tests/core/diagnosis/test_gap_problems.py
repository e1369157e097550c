"""Blocked bus ports are distinguished from wrongly announced addresses.

tests/network shows that real servers report these views, at their original timeout, after a has met the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.bus import BusView, Evidence, ProbeResult
from clusterboot.core.nodes.views import Peer, Views
from tests.core.diagnosis.broken_meshes import (
    NAMES,
    NO_LINK,
    A,
    B,
    C,
    D,
    compare,
    diagnosed,
    missing_all,
    problems_of,
    relist,
    views,
)

ALONE = dict.fromkeys("acd", "")


def without_b(**lists: Mapping[str, str]) -> Views:
    """Node a is in a handshake with b, which c and d do not list."""
    return views(4, **{"a": {"b": "handshake"}, "b": ALONE, "c": {"b": ""}, "d": {"b": ""}, **lists})


def relisted(nodes: Views, concerned: Callable[[Peer], bool], **changes: object) -> Views:
    """All views with `changes` applied to the matching lines."""
    return Views({name: relist(view, concerned, **changes) for name, view in nodes.items()})


def shaking(peer: Peer) -> bool:
    return peer.handshake


def test_a_bus_port_that_only_the_node_itself_knows_is_reported() -> None:
    nodes = without_b()
    nodes["a"] = relist(nodes["a"], shaking, bus_port=17999)
    evidence = Evidence(links={"a": {Endpoint("10.0.0.2", 17999): False}})
    compare("a bus port that only the node knows", diagnosed(nodes, evidence, [("a", "b")]))


def lonely_hub(count: int) -> Views:
    """Node a is in a handshake with all others, and none of them knows any node."""
    others = {name: missing_all(name, count) for name in NAMES[1:count]}
    return views(count, a=missing_all("a", count, "handshake"), **others)


@pytest.mark.parametrize("outcome", ["open", "silent", "unreachable"])
def test_a_node_that_reaches_none_of_the_others(outcome: ProbeResult) -> None:
    evidence = Evidence(links=NO_LINK, ports=dict.fromkeys((B, C, D), outcome))
    [problem] = problems_of(lonely_hub(4), evidence, [("a", name) for name in "bcd"])
    compare(f"a hub that reaches no node, from here {outcome}", [(problem.code, problem.message)])
    assert problem.hint == (
        "open the bus port (TCP 16379) between all nodes, in both directions; then rerun the same command"
    )


@pytest.mark.parametrize(("count", "ports"), [(3, "17000, 17001 and 17002"), (8, "17000 to 17007")])
def test_the_ports_to_open_include_that_of_the_hub(count: int, ports: str) -> None:
    nodes = lonely_hub(count)
    for index, name in enumerate(NAMES[:count]):
        nodes = relisted(nodes, lambda peer, ip=nodes[name].ip: peer.ip == ip, bus_port=17000 + index)
    [problem] = problems_of(nodes)
    assert problem.advice.startswith(f"open the bus ports (TCP {ports}) between all nodes")


def announcing_inner_addresses(nodes: Views) -> Views:
    """Each node announces 10.0.0.x, but was reached at 10.0.1.x."""
    return Views(
        {
            name: replace(view, ip=f"10.0.1.{view.ip[-1]}", config={"cluster-announce-ip": view.ip})
            for name, view in nodes.items()
        }
    )


def test_the_commands_that_correct_announced_addresses_include_the_hub() -> None:
    [problem] = problems_of(announcing_inner_addresses(lonely_hub(3)), met=[("a", "b"), ("a", "c")])
    assert problem.message.startswith("a cannot reach b at 10.0.0.2:16379, the address that it announces")
    assert problem.advice == (
        "make each node announce the address that clusterboot used, which must be a fixed one, "
        "also in the config file (or, if 10.0.0.2 "
        "is correct, open the bus port (TCP 16379) between all nodes, in both directions); then rerun the "
        "same command"
    )
    assert problem.commands == tuple(
        f"clusterboot call TOPOLOGY --node {name} -- CONFIG SET cluster-announce-ip 10.0.1.{number}"
        for number, name in enumerate("abc", 1)
    )


@pytest.mark.parametrize(
    ("client_port", "bus_port", "code"),
    [
        ("open", "refused", "bus-unreachable"),
        ("silent", "silent", "announced-unreachable"),
        ("open", "open", "announced-unreachable"),
    ],
)
def test_an_announced_address_is_right_if_only_its_bus_port_is_closed(client_port, bus_port, code) -> None:
    evidence = Evidence(ports={Endpoint("10.0.0.2", 6379): client_port, B: bus_port})
    [problem] = problems_of(announcing_inner_addresses(without_b()), evidence, [("a", "b")])
    assert problem.code == code


def test_one_probed_node_with_only_a_closed_bus_port_stands_for_all() -> None:
    evidence = Evidence(ports={Endpoint("10.0.0.2", 6379): "open", B: "silent"})
    problems = problems_of(announcing_inner_addresses(lonely_hub(4)), evidence)
    assert {(problem.code, problem.commands) for problem in problems} == {("bus-unreachable", ())}


def test_a_node_that_is_cut_off_does_not_discredit_the_addresses_of_the_others() -> None:
    nodes = views(3, a={"c": "fail"}, b={"c": "fail"}, c=missing_all("c", 3, "fail?"))
    [problem] = problems_of(announcing_inner_addresses(nodes))
    assert problem.commands == (
        "clusterboot call TOPOLOGY --node c -- CONFIG SET cluster-announce-ip 10.0.1.3",
    )


def test_an_announced_address_that_works_is_not_corrected() -> None:
    [problem] = problems_of(announcing_inner_addresses(without_b()), met=[("a", "b")])
    assert problem.commands == (
        "clusterboot call TOPOLOGY --node b -- CONFIG SET cluster-announce-ip 10.0.1.2",
    )


@pytest.mark.parametrize(
    ("hub_probe", "corrected"),
    [
        pytest.param({A: "open"}, "--node a --node b --node c", id="the hub listens elsewhere too"),
        pytest.param({}, "--node a --node b --node c", id="the hub is not probed"),
        pytest.param({A: "refused"}, "--node b --node c", id="the hub does not listen there"),
    ],
)
def test_the_command_that_corrects_announced_bus_ports_covers_the_hub(
    hub_probe: dict[Endpoint, ProbeResult], corrected: str
) -> None:
    nodes = relisted(with_config(lonely_hub(3)), lambda _: True, bus_port=29999)
    for name, view in nodes.items():
        config = {**view.config, "cluster-announce-bus-port": "29999"}
        nodes[name] = replace(view, config=config, info={**view.info, "redis_version": "7.0.15"})
    [problem] = problems_of(nodes, Evidence(ports={B: "open", C: "open", **hub_probe}))
    assert problem.message.endswith("Its real bus port is 16379. c announces a wrong bus port too.")
    assert problem.commands == (
        f"clusterboot call TOPOLOGY {corrected} -- CONFIG SET cluster-announce-bus-port 0",
    )


def test_an_announced_address_that_cannot_be_reached_is_reported() -> None:
    nodes = without_b()
    nodes["b"] = replace(nodes["b"], ip="10.0.0.9", config={"cluster-announce-ip": "10.0.0.2"})
    evidence = Evidence(links=NO_LINK, ports={B: "silent"})
    compare("an announced address that leads nowhere", diagnosed(nodes, evidence, [("a", "b")]))


def test_the_address_for_clients_does_not_matter_between_nodes() -> None:
    nodes = views(3, a={"b": "fail?"}, c={"b": "fail?"})
    expected = diagnosed(nodes)
    nodes = relisted(nodes, lambda peer: peer.id[-1] == "2", ip="203.0.113.2")
    nodes["b"] = replace(nodes["b"], config={"cluster-announce-client-ipv4": "203.0.113.2"})
    assert diagnosed(nodes) == expected
    assert "on its bus port 10.0.0.2:16379" in expected[0][1]


def with_config(nodes: Views, **of_b: str) -> Views:
    """The nodes announce no address, except for what `of_b` sets on b."""
    config = {"cluster-announce-ip": "", "cluster-announce-bus-port": "0"}
    nodes = Views(
        {
            name: replace(view, config=config, info={**view.info, "tcp_port": "6379"})
            for name, view in nodes.items()
        }
    )
    announced = {f"cluster-announce-{key.replace('_', '-')}": value for key, value in of_b.items()}
    nodes["b"] = replace(nodes["b"], config=config | announced)
    return nodes


def tried(host: str, port: int = 6379) -> dict[str, set[Endpoint]]:
    """Node b has had a handshake with this address."""
    return {"b": {Endpoint(host, port)}}


@pytest.mark.parametrize(
    ("handshakes", "port", "code", "words"),
    [
        (tried("10.9.0.1"), "open", "announce-ip-missing", "a connects to b from 10.9.0.1. Because"),
        (tried("10.0.0.2"), "open", "announce-ip-missing", "a connects to b from 10.0.0.2. Because"),
        (tried("10.0.0.1"), "open", "bus-unreachable", "most likely there is a firewall or a missing route"),
        (
            tried("10.0.0.3"),
            "open",
            "bus-unreachable",
            "from an address other than 10.0.0.1, or there is a firewall",
        ),
        (tried("10.9.0.1", 7000), "open", "bus-unreachable", "or there is a firewall between the nodes"),
        ({}, "open", "bus-unreachable", "from an address other than 10.0.0.1, or there is a firewall"),
        ({}, "silent", "bus-unreachable", "most likely a firewall is dropping packets"),
    ],
    ids=["elsewhere", "itself", "the right one", "another node", "another port", "unknown", "silent"],
)
def test_the_source_of_a_handshake_tells_a_missing_announcement_from_a_firewall(
    handshakes: dict[str, set[Endpoint]], port: Any, code: str, words: str
) -> None:
    nodes = with_config(views(3, b=missing_all("b", 3), c={"b": ""}))
    (problem,) = diagnosed(nodes, Evidence(ports={A: port}, handshakes=handshakes), met=[("a", "c")])
    assert problem[0] == code
    assert words in problem[1]


def test_a_node_with_an_announced_address_is_not_told_to_announce_one() -> None:
    nodes = with_config(views(3, b=missing_all("b", 3), c={"b": ""}))
    nodes["a"] = replace(nodes["a"], config={"cluster-announce-ip": "10.0.0.1"})
    (problem,) = diagnosed(nodes, Evidence(ports={A: "open"}, handshakes=tried("10.9.0.1")))
    assert problem[0] == "bus-unreachable"
    assert "a firewall or a missing route" in problem[1]


def test_a_missing_connection_takes_fewer_than_two_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cluster of 1,000 nodes may lack 50,000 connections."""
    lookups: list[str] = []
    endpoint = BusView.bus_endpoint
    monkeypatch.setattr(
        BusView, "bus_endpoint", lambda bus, name: lookups.append(name) or endpoint(bus, name)
    )
    nodes = with_config(views(12, **{name: missing_all(name, 12, "fail?") for name in NAMES}))
    diagnosed(nodes)
    connections = 12 * 11
    assert len(lookups) < 2 * connections


@pytest.mark.parametrize(
    ("ports", "announces", "code"),
    [
        ({B: "open", ("10.0.0.2", 29999): "refused"}, {}, "announced-bus-port"),
        ({B: "open", ("10.0.0.2", 29999): "silent"}, {}, "announced-bus-port"),
        ({B: "silent", ("10.0.0.2", 29999): "silent"}, {}, "bus-unreachable"),
        ({B: "open", ("10.0.0.2", 29999): "open"}, {}, "bus-unreachable"),
        ({B: "open", ("10.0.0.2", 29999): "silent"}, {"port": "30001"}, "bus-unreachable"),
    ],
    ids=["nothing there", "no answer there", "all blocked", "only the nodes are blocked", "NAT"],
)
def test_a_wrong_announced_bus_port_is_distinguished_from_a_blocked_one(
    ports: dict[Endpoint, Any], announces: dict[str, str], code: str
) -> None:
    nodes = with_config(views(2, a={"b": "fail?"}), bus_port="29999", **announces)
    announced = {"bus_port": 29999, "port": int(announces.get("port", "6379"))}
    nodes = relisted(nodes, lambda peer: peer.ip == "10.0.0.2", **announced)
    [problem] = diagnosed(nodes, Evidence(ports=ports))
    assert problem[0] == code


@pytest.mark.parametrize(("inside", "code"), [("6380", "announce-port-missing"), ("0", "bus-unreachable")])
def test_a_published_port_that_is_not_announced_is_reported(inside: str, code: str) -> None:
    """The exception is a node that does not report which port it listens on."""
    nodes = with_config(views(2, a={"b": "handshake"}, b=missing_all("b", 2)))
    nodes["b"] = relist(nodes["b"], lambda _: True, port=6380, bus_port=16380)
    nodes["b"] = replace(nodes["b"], info={**nodes["b"].info, "tcp_port": inside})
    nodes["a"] = relist(nodes["a"], shaking, port=6380, bus_port=16380)
    (problem,) = diagnosed(nodes)
    assert problem[0] == code


HEARD = {"stats_messages_ping_received": "9", "stats_messages_pong_sent": "9"}


@pytest.mark.parametrize(
    ("cluster", "met", "words"),
    [
        ({"current_epoch": "6", "my_epoch": "1"}, [], "CLUSTER RESET was run."),
        ({"current_epoch": "3", "my_epoch": "3"}, [], "bus-outgoing-blocked"),
        ({"current_epoch": "6", "my_epoch": "1"}, [("a", "b")], "bus-outgoing-blocked"),
        ({"current_epoch": "6", "my_epoch": "1", **HEARD}, [], "nodes.conf listed no other node at startup."),
        (HEARD, [], "nodes.conf listed no other node at startup."),
        # The node was told to meet other nodes but cannot reach them.
        ({"stats_messages_meet_received": "1", **HEARD}, [], "bus-outgoing-blocked"),
        ({"stats_messages_meet_sent": "1", **HEARD}, [], "bus-outgoing-blocked"),
    ],
)
def test_a_node_that_has_forgotten_its_cluster_is_distinguished_from_a_blocked_one(
    cluster: dict[str, str], met: list[tuple[str, str]], words: str
) -> None:
    nodes = views(3, b=missing_all("b", 3))
    nodes["b"] = replace(nodes["b"], cluster={f"cluster_{field}": value for field, value in cluster.items()})
    [(code, message)] = diagnosed(nodes, met=met)
    assert words in (code, message.partition(", because ")[2].partition(" The other nodes")[0])
    assert (code == "node-reset") == words.endswith(".")
