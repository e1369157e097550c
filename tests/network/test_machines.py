"""Three machines with two servers each, which the topology lists by other names or addresses."""

from __future__ import annotations

import json

from tests.conftest import need
from tests.harness.shards import shards
from tests.network.rebooting_hosts import RebootingHosts
from tests.network.test_tunnels import forwarded


def assert_spread(hosts):
    with hosts.inside():
        primaries = [shard.address.partition(":")[0] for shard in shards(hosts.addresses[0])]
    assert sorted(primaries) == hosts.ips
    for index, address in enumerate(hosts.addresses):
        role, *details = hosts.call(index, "ROLE")
        assert role == "master" or details[0] != address.partition(":")[0]


def test_servers_with_a_name_each_are_spread_over_their_machines():
    with RebootingHosts(need("redis70"), 2, ()) as hosts:
        ips = {f"redis-{index}.test": [hosts.ips[index // 2]] for index in range(6)}
        nodes = [f"{name}:{port}" for name, port in zip(ips, hosts.ports, strict=True)]
        file = hosts.file(nodes=nodes, replicas=1)

        def run(*words, **options):
            return hosts.clusterboot(json.dumps(ips), *words, module="tests.harness.host_names", **options)

        # Each replica is on the machine of its primary.
        shard_by_node = zip(hosts.addresses, "aabbcc", strict=True)
        in_shards = [
            {"host": address[:-5], "port": int(address[-4:]), "shard": shard}
            for address, shard in shard_by_node
        ]
        hosts.clusterboot("up", hosts.file(nodes=in_shards, replicas=1))
        result = run("up", file, "-o", "json").json()
        assert (result["steps"], [warning["code"] for warning in result["warnings"]]) == (
            [],
            ["replica-same-host"],
        )
        assert "replica-same-host" in run("status", file, "--check", exit=1).out
        run("up", file, "--rebalance")
        assert_spread(hosts)

        run("down", file, "--reset", "--yes")
        assert run("up", file, "-o", "json").json()["warnings"] == []
        assert_spread(hosts)
        assert run("status", file, "-o", "json").json()["warnings"] == []
        # The successor is on the machine of another primary, so a roll switches back.
        roll = run("roll", file, "--node", nodes[0], "--dry-run", "-o", "json", "--", "true").json()
        assert [step["kind"] for step in roll["steps"]] == ["failover", "restart", "failover"]


def test_servers_behind_tunnels_are_spread_over_the_machines_that_they_announce():
    with RebootingHosts(need("valkey91"), 2, ()) as hosts, forwarded(hosts, hosts.addresses) as nodes:
        for index in range(6):
            assert hosts.call(index, "CONFIG", "SET", "cluster-announce-ip", hosts.ips[index // 2]) == "OK"
        file = hosts.file(nodes=nodes, replicas=1)
        hosts.clusterboot("up", file)
        assert_spread(hosts)
        assert hosts.clusterboot("status", file, "-o", "json").json()["warnings"] == []
