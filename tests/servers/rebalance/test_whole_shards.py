"""A new node gets a retiring primary's whole shard by replication, while clients write."""

from __future__ import annotations

import pytest

from tests.clients.load import Data
from tests.harness.cli import launch
from tests.harness.servers import AOF
from tests.servers.grow_and_shrink import FilledCluster
from tests.servers.pool import finish, read_until


@pytest.mark.about("moving")
def test_a_primary_without_a_replica_is_replaced_without_moving_a_slot(start, server_kind):
    cluster = FilledCluster(start(4, kind=server_kind, extra=AOF), Data(1000))
    cluster.form([cluster.entry(index) for index in range(3)])
    entries = [cluster.entry(index) for index in (0, 1, 3)]
    with cluster.writing():
        document = cluster.change(entries, {0: 1, 1: 1, 3: 1}, retire=[cluster.addresses[2]]).json()
    assert (document["moved"]["slots"], document["retired"]) == (0, [cluster.addresses[2]])
    cluster.check_left(2)


@pytest.mark.about("clusterboot")
def test_a_whole_cluster_moves_to_more_nodes_and_is_balanced_by_its_keys(start, server_kind):
    cluster = FilledCluster(start(5, kind=server_kind), Data(1000))
    cluster.form([cluster.entry(index) for index in range(2)])
    entries = [cluster.entry(index) for index in (2, 3, 4)]
    file = cluster.file(entries, retire=cluster.addresses[:2], primaries=3, balance="keys")
    transfers = cluster.rebalance(file, "--dry-run").json()["transfers"]
    assert 250 < sum(transfer["keys"] for transfer in transfers) < 420
    steps = cluster.rebalance(file).json()["steps"]
    assert [step["kind"] for step in steps].count("failover") == 2
    assert cluster.data.compare(cluster.addresses[2]) == []


@pytest.mark.about("clusterboot")
def test_without_masterauth_the_slots_move(start, server_kind):
    nodes = start(3, kind=server_kind, password="a-secret")
    nodes.configure({"masterauth": ""})
    first, second, new = nodes.addresses
    keys = {"auth": {"password": "a-secret"}}
    nodes.up(nodes.file(nodes=[first, second], **keys))
    nodes.ok(1, "SET", "a", "1")
    file = nodes.file(nodes=[first, new], retire=[second], **keys)
    assert nodes.up(file, "--rebalance", "-o", "json").json()["moved"]["slots"] == 8192
    assert nodes.ok(2, "GET", "a") == "1"


@pytest.mark.about("growing")
def test_a_dead_node_that_comes_back_during_the_run_is_retired_like_a_running_one(start, server_kind):
    nodes = start(5, kind=server_kind, node_timeout=3000, extra=("--repl-diskless-sync-delay", "0"))
    entries = nodes.entries(replica_of=(None, None, None, "a", "a"))
    nodes.up(nodes.file(nodes=entries[:4]))
    Data(300).fill(nodes.addresses[0])
    nodes.servers.kill(3)

    def flags():
        """The flags that the primaries have for the replica."""
        lines = "".join(nodes.ok(index, "CLUSTER", "NODES") for index in range(3)).splitlines()
        return [line.split()[2].split(",") for line in lines if f"{nodes.addresses[3]}@" in line]

    nodes.until(lambda: all("fail" in seen for seen in flags()), "it has failed")
    # The run waits for the new replica's sync, which the primary delays.
    nodes.ok(0, "CONFIG", "SET", "repl-diskless-sync-delay", "50")
    file = nodes.file(nodes=[*entries[:3], entries[4]], retire=[nodes.addresses[3]])
    with launch("up", file, "--rebalance", "--no-boost", "--timeout", "120", "-o", "json") as process:
        read_until(process, process.stderr, "wait for Ready")
        nodes.servers.restart(3)
        nodes.until(lambda: not any("fail" in seen for seen in flags()), "it is back")
        nodes.ok(0, "CONFIG", "SET", "repl-diskless-sync-delay", "0")
        outcome = finish(process)
    assert (outcome.exit, outcome.json()["retired"]) == (0, [nodes.addresses[3]]), outcome
    assert len(nodes.ok(3, "CLUSTER", "NODES").splitlines()) == 1
