"""The addresses used to dial, meet and identify nodes: hostnames and announced addresses.

See test_init for nodes with other bus ports, and tests/network/test_pods for nodes that have moved.
"""

from __future__ import annotations

import json
import os
import shlex

import pytest

from tests.harness.cli import Outcome
from tests.harness.servers import free, free_ports
from tests.servers.conftest import Start, Take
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


def dual_stack(start: Start, count: int) -> Nodes:
    if not free("::1", 0):
        assert os.environ.get("CLUSTERBOOT_REQUIRE_SERVERS") != "1", "CI needs IPv6 on loopback"
        pytest.skip("this machine has no IPv6")
    return start(count, kind="redis70", node_timeout=2000, extra=["--bind", "127.0.0.1", "::1"])


def listed_ips(nodes: Nodes) -> set[str]:
    lines = [
        line for index in range(nodes.count) for line in nodes.ok(index, "CLUSTER", "NODES").splitlines()
    ]
    return {line.split()[1].partition("@")[0].rpartition(":")[0] for line in lines}


@pytest.mark.parametrize(("members", "other"), [("127.0.0.1", "::1"), ("::1", "127.0.0.1")])
def test_a_node_joins_by_the_address_family_of_the_members(start: Start, members: str, other: str) -> None:
    three = dual_stack(start, 3)
    listed = [f"cache.test:{port}" for port in three.ports]
    for count, addresses in ((2, [members]), (3, [other, members])):
        words = (json.dumps({"cache.test": addresses}), "up", three.file(nodes=listed[:count]), "-o", "json")
        joined = run(*words, module="tests.harness.host_names")
        assert "address-families-mixed" not in joined.codes("warnings")
    assert listed_ips(three) == {members}


def test_fresh_nodes_meet_by_ipv4_if_one_announces_it(start: Start) -> None:
    three = dual_stack(start, 3)
    three.ok(0, "CONFIG", "SET", "cluster-announce-ip", "127.0.0.1")
    file = three.file(nodes=[f"cache.test:{port}" for port in three.ports])
    run(json.dumps({"cache.test": ["::1", "127.0.0.1"]}), "up", file, module="tests.harness.host_names")
    assert listed_ips(three) == {"127.0.0.1"}


def test_a_dead_node_can_retire_by_its_hostname(start: Start) -> None:
    four = start(4, node_timeout=2000)
    four.up(four.file(primaries=3))
    dead_id = four.id(3)
    four.shut_down(3)

    def its_flags() -> list[list[str]]:
        lines = [line for index in range(3) for line in four.ok(index, "CLUSTER", "NODES").splitlines()]
        return [line.split()[2].split(",") for line in lines if line.startswith(dead_id)]

    four.until(lambda: all("fail" in flags for flags in its_flags()), "the others have flagged it")
    file = four.file(nodes=four.addresses[:3], retire=[f"cache.test:{four.ports[3]}"])
    hosts = json.dumps({"cache.test": ["127.0.0.1"]})
    run(hosts, "up", file, "--rebalance", module="tests.harness.host_names")
    assert its_flags() == []


def test_a_mix_of_address_families_gets_a_warning_whose_hint_works(start: Start) -> None:
    three = dual_stack(start, 3)
    three.up(three.file(nodes=three.addresses[:2]))
    by_ipv6 = f"[::1]:{three.ports[2]}"
    file = three.file(nodes=[*three.addresses[:2], by_ipv6])

    def warnings(*words: str) -> list:
        return problems(run(*words, file, "-o", "json", exit=None), "warnings", "address-families-mixed")

    assert [warning["node"] for warning in warnings("up", "--dry-run")] == [by_ipv6]
    three.ok(2, "CONFIG", "SET", "cluster-announce-ip", "::1")
    assert len(warnings("up")) == len(warnings("status")) == 1
    three.configure({"cluster-announce-ip": "127.0.0.1"})
    three.until(lambda: listed_ips(three) == {"127.0.0.1"}, "the addresses have spread")
    assert warnings("status") == []


def test_an_announced_name_that_the_server_cuts_off_is_refused(start: Start) -> None:
    name = "redis-0.redis-headless.orders-production.svc.cluster.test"
    two = start(2, kind="redis70", extra=["--cluster-announce-ip", name])
    file = two.file()
    words = (json.dumps({name: ["127.0.0.1"]}), "up", file, "-o", "json")
    [problem] = problems(run(*words, exit=3, module="tests.harness.host_names"))
    assert (problem["code"], two.changes()) == ("announce-unusable", {})
    assert problem["message"].endswith(f"cuts off, as in {name[:45]}.")
    two.obey(file, problem)
    two.ready_up(file)
