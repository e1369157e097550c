"""Nodes behind NAT, and topologies that mix loopback and other addresses."""

from __future__ import annotations

from tests.conftest import need
from tests.harness.netns import Hosts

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
