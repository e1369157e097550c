"""`up` and `up --rebalance` leave a cluster that survives the loss of any zone."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from redis import Redis

from tests.harness.ready import wait_ready
from tests.harness.shards import shards
from tests.servers.disks import QUICK
from tests.servers.pool import run
from tests.servers.trio import fill

pytestmark = pytest.mark.slow

ZONES = "xxyyzzww"
KEYS = 50
APP = ("app", "on", ">secret", "~*", "&*", "+@all")


def file_of(nodes, indexes, retire=()):
    entries = [{"host": "127.0.0.1", "port": nodes.ports[index], "zone": ZONES[index]} for index in indexes]
    return nodes.file(nodes=entries, replicas=1, retire=[nodes.addresses[index] for index in retire])


def primaries(nodes, asked=2):
    """The primaries' indexes, in the order of their slots."""
    serving = [shard for shard in shards(nodes.addresses[asked]) if shard.slots]
    by_slots = sorted(serving, key=lambda shard: min(shard.slots))
    return [nodes.addresses.index(shard.address) for shard in by_slots]


def formed(start, count, **options):
    """Return the nodes, of which six are a cluster with keys in its first shard."""
    nodes = start(count, extra=QUICK, **options)
    run("up", file_of(nodes, range(6)))
    assert primaries(nodes) == [0, 2, 4]
    fill(nodes, 0, range(10), KEYS)
    return nodes


def fail_over_first_shard(nodes):
    """Return the new primary, which shares its zone with another."""
    [replica] = next(shard.replicas for shard in shards(nodes.addresses[0]) if 0 in shard.slots)
    elected = nodes.addresses.index(replica)
    nodes.ok(elected, "CLUSTER", "FAILOVER")
    nodes.until(lambda: primaries(nodes)[0] == elected, "the replica takes over")
    wait_ready(nodes.addresses[:6])
    return elected


def test_a_rebalance_spreads_the_primaries_after_a_failover_and_nothing_else_does(start):
    six = formed(start, 6)
    file = file_of(six, range(6))
    elected = fail_over_first_shard(six)

    for command in ("status", "up"):
        warnings = run(command, file).err
        assert f"run 'clusterboot up {file} --rebalance' to spread" in warnings
        assert "no action needed" not in warnings
    preview = run("up", file, "--rebalance", "--dry-run", "--exit-code")
    assert f"in place of {six.addresses[elected]}, to spread the primaries" in preview.out
    assert primaries(six) == [elected, 2, 4]

    assert run("up", file, "--rebalance", "-o", "json").codes("warnings") == []
    assert (primaries(six), six.ok(0, "DBSIZE")) == ([0, 2, 4], KEYS)
    assert run("up", file, "--rebalance", "-o", "json").json()["changed"] is False


def test_a_new_zone_gets_the_primary_of_the_zone_that_it_replaces(start):
    eight = formed(start, 8)
    file = file_of(eight, range(2, 8), retire=(0, 1))
    result = run("up", file, "--rebalance", "-o", "json")
    assert "single-point-of-failure" not in result.codes("warnings")
    assert [step["kind"] for step in result.json()["steps"]].count("failover") == 1
    wait_ready(eight.addresses[2:])
    successor, *others = primaries(eight)
    assert (ZONES[successor], others, eight.ok(successor, "DBSIZE")) == ("w", [2, 4], KEYS)


def test_no_shard_is_without_a_replica_while_a_zone_is_removed(start):
    """Zones z and w replicate each other. So without w, the freed replica must trade places with another."""
    eight = start(8, extra=QUICK)
    run("up", file_of(eight, range(8)))
    zones_of_shards = [
        sorted(ZONES[eight.addresses.index(address)] for address in (shard.address, *shard.replicas))
        for shard in shards(eight.addresses[0])
    ]
    assert zones_of_shards.count(["w", "z"]) == 2
    fill(eight, 0, range(10), KEYS)
    for index in primaries(eight):
        eight.wait_replicated(index)
    # With this setting, a primary without a replica would reject the keys that move to it.
    eight.configure({"min-replicas-to-write": "1"})
    run("up", file_of(eight, range(6), retire=(6, 7)), "--rebalance")
    wait_ready(eight.addresses[:6])
    assert eight.ok(0, "DBSIZE") == KEYS


def test_a_takeover_gives_no_shard_to_a_new_zone_that_would_reject_the_application(start):
    eight = formed(start, 8, node_timeout=3000)
    zone = ZONES[fail_over_first_shard(eight)]
    lost = [index for index in range(6) if ZONES[index] == zone]
    survivors = [index for index in range(6) if index not in lost]
    for index in lost:
        eight.servers.kill(index)
    file = file_of(eight, [*survivors, 6, 7])
    take_over = [word for index in lost for word in ("--take-over", eight.addresses[index])]
    with ExitStack() as stack:
        for index in survivors:
            eight.ok(index, "ACL", "SETUSER", *APP)
            client = stack.enter_context(
                Redis("127.0.0.1", eight.ports[index], username="app", password="secret")
            )
            stack.enter_context(client.pubsub()).subscribe("orders")
        refused = run("up", file, "--rebalance", *take_over, "-o", "json", exit=5)
        assert refused.codes() == ["user-missing"]
        assert eight.ok(0, "DBSIZE") == KEYS

        for index in (6, 7):
            eight.ok(index, "ACL", "SETUSER", *APP)
        run("up", file, "--rebalance", *take_over)
    assert len({ZONES[index] for index in primaries(eight, asked=0)}) == 3


def entries(nodes, key, values):
    pairs = zip(nodes.ports, values, strict=True)
    return [{"host": "127.0.0.1", "port": port, key: value} for port, value in pairs]


def zones_by_shard(nodes, zones):
    zone_of = dict(zip(nodes.addresses, zones, strict=True))
    members = [(shard.address, *shard.replicas) for shard in shards(nodes.addresses[0])]
    return ["".join(sorted(zone_of[address] for address in shard)) for shard in members]


def test_up_gives_every_shard_of_eighteen_nodes_three_zones(start):
    # After the failover, a server may take the new primary for one without replicas, and migrate to it.
    nodes = start(18, extra=[*QUICK, "--cluster-allow-replica-migration", "no"])
    file = nodes.file(nodes=entries(nodes, "zone", "abc" * 6), replicas=2)
    run("up", file)
    assert zones_by_shard(nodes, "abc" * 6) == ["abc"] * 6
    fail_over = next(shard.replicas[0] for shard in shards(nodes.addresses[0]))
    nodes.ok(nodes.addresses.index(fail_over), "CLUSTER", "FAILOVER")
    nodes.until(lambda: nodes.addresses.index(fail_over) in primaries(nodes), "the replica takes over")
    wait_ready(nodes.addresses)
    run("up", file, "--rebalance", "--dry-run", "--exit-code")


def test_one_rebalance_separates_replicas_that_share_a_zone(start):
    nodes = start(9, extra=QUICK)
    zones = "abc" * 3
    a, b, c = nodes.addresses[:3]
    pinned = entries(nodes, "replica_of", [c, a, b] * 3)[3:]
    run("up", nodes.file(nodes=[a, b, c, *pinned]))
    fill(nodes, 0, range(10), KEYS)
    file = nodes.file(nodes=entries(nodes, "zone", zones), replicas=2)
    assert run("up", file, "-o", "json").json()["changed"] is False
    assert sorted(zones_by_shard(nodes, zones)) == ["aac", "abb", "bcc"]
    run("status", file, "--strict")
    run("up", file, "--rebalance", "--dry-run", "--exit-code", exit=6)

    steps = run("up", file, "--rebalance", "-o", "json").json()["steps"]
    assert [step["kind"] for step in steps] == ["replicate"] * 3
    assert zones_by_shard(nodes, zones) == ["abc"] * 3
    assert sorted(nodes.ok(index, "DBSIZE") for index in range(9)) == [0] * 6 + [KEYS] * 3
    run("up", file, "--rebalance", "--dry-run", "--exit-code")
