"""Which machine a node is on: from the file alone, and with what a run has seen."""

from __future__ import annotations

from itertools import product

import pytest

from clusterboot.topology import Announce, Node, RetireEntry, Topology, load
from clusterboot.topology.machines import find_machines

LOCAL = "127.0.0.1"


def machines(nodes, addresses="", retiring=0):
    """Return the machines of nodes in words, of which the last `retiring` are under `retire`.

    Peers reach "a>1" at 1, and "a=1" has that under `announce`. In `addresses`, "a:1,2" has two records.
    """
    listed = []
    peer_hosts = {}
    for number, word in enumerate(nodes.split()):
        word, _, peer_host = word.partition(">")
        host, _, announced = word.partition("=")
        listed.append(
            Node(f"n{number}", host, 7000 + number, announce=Announce(announced) if announced else None)
        )
        if peer_host:
            peer_hosts[f"n{number}"] = peer_host
    records = {word.partition(":")[0]: word.partition(":")[2].split(",") for word in addresses.split()}
    staying = len(listed) - retiring
    retire = tuple(RetireEntry(node.name, node=node) for node in listed[staying:])
    return " ".join(
        find_machines(Topology(tuple(listed[:staying]), retire=retire), peer_hosts, records).values()
    )


CASES = {
    "names of one machine": ("a>1 b>1 c>2 d>2", "a:1 b:1 c:2 d:2", "1 1 2 2"),
    "a name alone on its machine": ("a>1 a>1 b>2 c>2", "a:1 b:2 c:2", "a a 2 2"),
    "a name and its address": ("a>1 1>1 2>2", "a:1 1:1 2:2", "1 1 2"),
    "nodes that announce their names": ("a>a b>b c>c", "a:1 b:1 c:2", "1 1 c"),
    "an ingress": ("a>5 b>6 c>7", "a:1 b:1 c:1", "a b c"),
    "an ingress that peers use too": ("a>1 b>1 c>1", "a:1 b:1 c:1", "a b c"),
    "an ingress, and a name that does not resolve": ("a>1 b>1 c", "a:1 b:1", "a b c"),
    "an ingress, and a name with a second record": ("a>1 b>1 c>1", "a:1 b:1 c:1,2", "a b c"),
    "an ingress for each site": ("a>5 b>6 c>7 d>8", "a:1 b:1 c:2 d:2", "a b c d"),
    "several records": ("a>1 b>1 c>2", "a:1,3 b:1,3 c:2", "a b c"),
    "one name is never split": ("a>1 a>5 b>1 c>2", "a:1 b:1 c:2", "a a b c"),
    "a node that no peer lists": ("a>1 b c>2", "a:1 b:1 c:2", "a b c"),
    "addresses that announce the same one": ("1>9 2=9 3=9", "1:1 2:2 3:3", "1 2 3"),
    "names that announce the same address": ("a>9 b>9 c>3", "a:1 b:2 c:3", "a b c"),
    "tunnels": (f"{LOCAL}>1 {LOCAL}=1 localhost>2", "", "1 1 2"),
    "a tunnel to a node that is away": (f"{LOCAL}>1 {LOCAL}>2 {LOCAL}", "", f"1 2 {LOCAL}"),
    "local servers that announce one address": (
        f"{LOCAL}>1 {LOCAL}=1 {LOCAL}",
        "",
        f"{LOCAL} {LOCAL} {LOCAL}",
    ),
    "run on one of the machines": (f"{LOCAL}>1 1>1 2>2", "", "1 1 2"),
    "behind a NAT": ("9=1 9=1 9=2 9", "9:9", "1 1 2 9"),
    "containers on one machine": ("9>1 9>2 9>3", "9:9", "9 9 9"),
}


@pytest.mark.parametrize(("nodes", "addresses", "expected"), CASES.values(), ids=CASES)
def test_each_node_gets_its_machine(nodes, addresses, expected):
    assert machines(nodes, addresses) == expected


@pytest.mark.parametrize(
    ("nodes", "addresses", "expected"),
    [
        ("a>1 b>2 c>1", "a:1 b:2 c:1", "1 b 1"),
        ("a>1 b>1 c>2", "a:1 b:1 c:2", "a b c"),
        ("9=1 9=2 8", "", "1 2 8"),
        ("9=1 9=2 9=2", "", "1 2 2"),
        (f"{LOCAL}>1 {LOCAL}>2 {LOCAL}>2", "", "1 2 2"),
    ],
)
def test_a_retiring_node_gets_a_machine_but_does_not_decide_which_rule_applies(nodes, addresses, expected):
    assert machines(nodes, addresses, retiring=1) == expected


def test_names_are_joined_exactly_if_both_sides_reach_them_at_one_address_that_is_not_everybodys():
    for records, peers in product(product(("1", "2", "1,2"), repeat=3), product("123", repeat=3)):
        nodes = " ".join(f"{name}>{peer}" for name, peer in zip("abc", peers, strict=True))
        addresses = " ".join(f"{name}:{ips}" for name, ips in zip("abc", records, strict=True))
        a, b, _ = machines(nodes, addresses).split()
        share_an_address = records[0] == records[1] == peers[0] == peers[1]
        assert (a == b) == (share_an_address and records[0] not in records[2])


def test_a_file_shows_the_machines_that_it_announces():
    text = """
version: 1
nodes:
  - {host: 127.0.0.1, port: 7001, announce: {host: 10.0.0.1}}
  - {host: 127.0.0.1, port: 7002, announce: {host: 10.0.0.2}}
retire:
  - {host: 127.0.0.1, port: 7003}
"""
    nodes = load(text, "t.yaml").all_nodes
    assert [(node.host, node.machine) for node in nodes] == [
        (LOCAL, "10.0.0.1"),
        (LOCAL, "10.0.0.2"),
        (LOCAL, LOCAL),
    ]
