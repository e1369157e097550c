"""The addresses used to dial, meet and identify nodes: hostnames and announced addresses.

See test_init for nodes with other bus ports, and tests/network/test_pods for nodes that have moved.
"""

from __future__ import annotations

import json
import shlex

import pytest

from tests.harness.cli import Outcome
from tests.harness.servers import free_ports
from tests.servers.conftest import Take
from tests.servers.pool import Nodes, problems, run


def met(nodes: Nodes) -> list[list[str]]:
    """The arguments of each CLUSTER MEET, ordered by the node that received it."""
    return [command[2:] for meets in nodes.servers.meets().values() for command in meets]


def test_all_addresses_of_a_host_name_are_tried(any_nodes: Take) -> None:
    three, (dead,) = any_nodes(3), free_ports(1)
    hosts = {"many.test": ["127.0.0.2", "::1", "127.0.0.1"], "none.test": []}
    listed = [f"many.test:{port}" for port in three.ports]

    def up(*more: str, status: int) -> Outcome:
        """Run `up` with `hosts` resolving to these addresses."""
        file = three.file(nodes=[*listed, *more])
        words = (json.dumps(hosts), "up", file, "-o", "json")
        return run(*words, exit=status, module="tests.harness.host_names")

    refused = up(f"many.test:{dead}", f"none.test:{dead}", status=5)
    codes = [("unreachable", f"many.test:{dead}", None), ("name-not-resolved", f"none.test:{dead}", None)]
    assert refused.named() == codes
    assert all(f"{ip} (" in problems(refused)[0]["message"] for ip in hosts["many.test"])
    assert three.changes() == {}

    nodes = up(status=0).json()["nodes"]
    assert three.why_not_ready() is None
    assert met(three) == [["127.0.0.1", str(port)] for port in three.ports[1:]]
    assert [(node["ip"], node["address"]) for node in nodes] == [("127.0.0.1", name) for name in listed]


_NAME, _TO_CLIENTS = ("cluster-announce-ip", "localhost"), ("cluster-announce-client-ipv4", "127.0.0.99")


@pytest.mark.parametrize(
    ("server_kind", "setting"),
    [("redis70", _NAME), ("valkey80-tls", _TO_CLIENTS)],
    indirect=["server_kind"],
)
def test_keys_move_whatever_address_some_nodes_announce(nodes: Take, setting: tuple[str, str]) -> None:
    three = nodes(3)
    for index in (1, 2):
        three.ok(index, "CONFIG", "SET", *setting)
    formed = three.file(nodes=three.entries(slots=("0-99", "100-8191", "8192-16383")))
    three.ready_up(formed)
    assert {host for host, *_ in met(three)} == {"127.0.0.1"}
    assert three.ready_up(formed, "-o", "json").json()["steps"] == []
    three.ok(2, "SET", "foo", "bar")  # slot 12182
    changed = three.file(nodes=three.entries(slots=("0-99", "100-12182", "12183-16383")))
    moved = three.ready_up(changed, "--rebalance", "-o", "json").json()["moved"]
    assert (moved["slots"], moved["keys"], three.ok(1, "GET", "foo")) == (3991, 1, "bar")


@pytest.mark.parametrize(
    ("server_kind", "alike"),
    [("redis62", ["port"]), ("redis70", ["port", "bus-port"]), ("valkey91", ["bus-port"])],
    indirect=["server_kind"],
)
def test_the_hint_corrects_nodes_that_announce_the_same_address(nodes: Take, alike: list[str]) -> None:
    four = nodes(4)
    announced = {"port": four.ports[0], "bus-port": four.ports[0] + 10_000}
    four.configure({"cluster-announce-ip": "127.0.0.1"})
    four.configure({f"cluster-announce-{setting}": str(announced[setting]) for setting in alike})
    file = four.file(replicas=1)
    four.reset_slowlog()
    outcomes = run("status", file, "-o", "json", exit=4), run("up", file, "-o", "json", exit=3)
    [reason] = problems(outcomes[0], "reasons", "announce-unusable")
    [error] = problems(outcomes[1], "errors", "announce-unusable")
    assert (reason, four.changes()) == (error, {})
    for line in reason["commands"]:
        run(*shlex.split(line)[1:])
    four.ready_up(file)
