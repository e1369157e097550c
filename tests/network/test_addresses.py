"""Nodes behind NAT, nodes that move, and topologies that mix loopback and other addresses."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from tests.conftest import need
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts
from tests.servers.pool import problems

PORT, BUS = 30001, 31999
PUBLIC = [f"198.51.100.{index + 1}" for index in range(4)]  # TEST-NET-2, not assigned to anyone


def translate(hosts: Hosts) -> None:
    """Give host i a public address that is not on its interfaces. Packets are translated on arrival."""
    for index, (public, own) in enumerate(zip(PUBLIC, hosts.ips, strict=True)):
        for host in (*range(4), "console"):
            if host != index:
                hosts.ip(host, f"route add {public}/32 via {own}")
        rule = f"add rule ip nat in ip daddr {public} tcp dport"
        hosts.nft(
            index,
            "add table ip nat",
            "add chain ip nat in { type nat hook prerouting priority -100; }",
            *(f"{rule} {out} dnat to {own}:{to}" for out, to in ((PORT, 6379), (BUS, 16379))),
        )


def test_nodes_behind_nat_meet_at_their_announced_addresses() -> None:
    """The topology may list these addresses, or list other ones and set `announce`."""
    ports = ("--cluster-announce-port", str(PORT), "--cluster-announce-bus-port", str(BUS))
    extra = {index: ["--cluster-announce-ip", ip, *ports] for index, ip in enumerate(PUBLIC)}
    with Hosts(need("redis70"), 4, extra=extra) as hosts:
        translate(hosts)
        announced = [{"host": ip, "port": PORT, "bus_port": BUS} for ip in PUBLIC]
        listed = hosts.entries(announce=announced)
        unusable = hosts.entries(announce=[{"host": f"{ip}9"} for ip in PUBLIC])
        refused = hosts.clusterboot("up", hosts.file(nodes=unusable), "-o", "json", exit=3)
        assert refused.named()[0] == ("announce-contradiction", "a", None)
        for nodes in ([f"{ip}:{PORT}" for ip in PUBLIC], listed):
            file = hosts.file(nodes=nodes, replicas=1)
            steps = hosts.clusterboot("up", file, "-o", "json").json()["steps"]
            # The topology need not list bus ports, because clusterboot uses the ones that the nodes report.
            meets = [step for step in steps if step["kind"] == "meet"]
            assert {(meet["host"], meet["port"], meet["bus_port"]) for meet in meets} == {
                (ip, PORT, BUS) for ip in PUBLIC[1:]
            }
            assert hosts.why_not_ready() is None
            hosts.clusterboot("down", file, "--reset", "--yes")


def test_among_other_addresses_only_the_first_one_may_be_loopback() -> None:
    with Hosts(need("redis70"), 3) as hosts:
        a, b, c = hosts.addresses
        middle = hosts.file(nodes=[a, "127.0.0.1:6379", c])
        refused = hosts.clusterboot("up", middle, "-o", "json", host=1, exit=3)
        assert refused.named() == [("loopback-among-others", "127.0.0.1:6379", a)]
        assert all("MEET" not in str(hosts.call(index, "SLOWLOG", "GET", "1000")) for index in range(3))
        # The node on this host may be listed by its loopback address if it is the one that meets the others.
        file = hosts.file(nodes=["127.0.0.1:6379", b, c])
        for command in ("up", "status"):
            hosts.clusterboot(command, file, host=0)
        assert hosts.why_not_ready() is None


def hosts_for_clients(hosts: Hosts, index: int) -> set[str]:
    return {node[0] for _first, _last, *nodes in hosts.call(index, "CLUSTER", "SLOTS") for node in nodes}


def address_hints(hosts: Hosts) -> list[str]:
    status = hosts.clusterboot("status", hosts.file(replicas=1), "--wait", "60", "-o", "json")
    warnings = problems(status, "warnings", "address-unusable")
    return [command for warning in warnings for command in warning["commands"]]


# Valkey 8 caches its reply to CLUSTER SLOTS.
@pytest.mark.parametrize("kind", ["redis62", "redis810", "valkey80", "valkey91"])
def test_the_hint_for_a_node_that_has_moved_corrects_it_and_survives_its_next_move(kind: str) -> None:
    with Hosts(need(kind), 6, node_timeout=5000) as hosts:
        hosts.clusterboot("up", hosts.file(replicas=1))
        for moved, new_ip in ((5, "10.213.0.21"), (0, "10.213.0.22"), (0, "10.213.0.23")):
            hosts.kill(moved)
            hosts.ips[moved] = new_ip
            hosts.move(moved, new_ip)
            hosts.restart(moved)
            [command] = address_hints(hosts)
            assert command.endswith(f" -- CLUSTER MEET {new_ip} 6379")
            assert hosts.call(moved, "CLUSTER", "SLOTS")  # fills the cache
            hosts.clusterboot(*shlex.split(command)[1:])
            wait_until(lambda: not address_hints(hosts), "the warning is gone")
            assert hosts_for_clients(hosts, moved) <= set(hosts.ips)


def wait_for_check(hosts: Hosts, start: str) -> None:
    """Wait until the check's line starts like this. A pong is overdue only after the node timeout."""

    def line() -> str:
        return hosts.clusterboot("status", hosts.file(), "--check", exit=None).out

    wait_until(lambda: line().startswith(start), f"the check says: {start}", 60)


@pytest.mark.parametrize("kind", ["redis62", "redis810", "valkey80", "valkey91"])
def test_a_primary_that_announces_its_old_address_is_an_outage_until_the_hint_is_followed(kind: str) -> None:
    """Its peers get its pings, so they never flag it, and list it as connected while they dial."""
    extra = {0: ["--cluster-announce-ip", "10.213.0.1"]}
    with Hosts(need(kind), 3, node_timeout=5000, extra=extra) as hosts:
        hosts.clusterboot("up", hosts.file())
        hosts.kill(0)
        hosts.ips[0] = "10.213.0.21"
        hosts.move(0, hosts.ips[0])
        hosts.restart(0)
        wait_for_check(
            hosts,
            "CRITICAL: 5,461 slots not served; a has cluster-announce-ip 10.213.0.1, where neither its peers "
            "nor clients reach it. [announced-unreachable]\n",
        )
        up = hosts.clusterboot("up", hosts.file(), "--timeout", "8", "-o", "json", exit=4)
        assert "announced-unreachable" in up.codes()

        status = hosts.clusterboot("status", hosts.file(), "-o", "json", exit=4)
        [problem] = status.json()["reasons"]
        assert all(hosts_for_clients(hosts, index) for index in range(3))  # fills the caches
        for command in problem["commands"]:
            hosts.clusterboot(*shlex.split(command)[1:])
        hosts.clusterboot("status", hosts.file(), "--wait", "60")
        assert [hosts_for_clients(hosts, index) for index in range(3)] == [set(hosts.ips)] * 3


@pytest.mark.parametrize("kind", ["redis62", "valkey91"])
def test_a_blocked_bus_port_is_only_a_warning_while_clients_are_served(kind: str) -> None:
    with Hosts(need(kind), 3, node_timeout=5000) as hosts:
        hosts.clusterboot("up", hosts.file())
        hosts.drop(0, "tcp dport 16379")
        wait_for_check(hosts, "WARNING: all slots served; a most likely cannot be reached on its bus port")
        # Plain `status` may catch the moment between two attempts to dial, and is then not Ready.
        checked = hosts.clusterboot("status", hosts.file(), "--check", "-o", "json", exit=1)
        assert "pong-overdue" in checked.codes("warnings")
        hosts.mend(0)
        wait_for_check(hosts, "OK")


def test_nodes_that_give_clients_one_address_can_be_read_from_that_address() -> None:
    """As with NodePorts: a fourth host forwards one port to each node, and all nodes have one bus port."""
    balancer = "10.213.0.4"
    extra = {
        index: [
            "--cluster-announce-client-ipv4",
            balancer,
            "--cluster-announce-client-port",
            str(PORT + index),
        ]
        for index in range(3)
    }
    with Hosts(need("valkey91"), 4, extra=extra) as hosts:
        with hosts.inside(3):
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        hosts.nft(
            3,
            "add table ip nat",
            "add chain ip nat in { type nat hook prerouting priority -100; }",
            "add chain ip nat out { type nat hook postrouting priority 100; }",
            *(
                f"add rule ip nat in tcp dport {PORT + index} dnat to {hosts.addresses[index]}"
                for index in range(3)
            ),
            "add rule ip nat out masquerade",
        )
        hosts.clusterboot("up", hosts.file(nodes=hosts.addresses[:3]))
        seed = f"{balancer}:{PORT}"
        assert hosts.clusterboot("status", seed, "--wait", "30", "-o", "json").codes("warnings") == []
        hosts.clusterboot("init", "found.yaml", "--from", seed)
        hosts.clusterboot("status", "found.yaml", "--strict")
        hosts.clusterboot("up", "found.yaml", "--rebalance", "--dry-run", "--exit-code")
        hosts.kill(1)
        hosts.kill(2)
        reasons = hosts.clusterboot("status", seed, "-o", "json", exit=5).named("reasons")
        assert ("connection-refused", f"{balancer}:{PORT + 1}", None) in reasons
