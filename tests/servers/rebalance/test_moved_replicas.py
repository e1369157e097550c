"""The servers move a replica to another shard while a run waits for it."""

from __future__ import annotations

import pytest

from clusterboot.core.control.act import Actor
from clusterboot.core.control.replica_wait import wait_for_replicas
from clusterboot.core.plan.steps import Failover, Replicate
from clusterboot.errors import NodeFailed
from clusterboot.resize.rebalance import role_changes
from tests.clients.writer import writing
from tests.harness.asking import with_views
from tests.harness.cli import launch
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, finish, read_until
from tests.servers.trio import fill, layout

QUICK = ("--repl-diskless-sync-delay", "0")

pytestmark = pytest.mark.about("clusterboot copying")


def two_shards(start: Start, kind: str, replicas: int = 1) -> Nodes:
    """Node 1 has the replicas, and a far higher replication offset than node 0."""
    nodes = start(2 + replicas, kind=kind, extra=QUICK)
    nodes.ready_up(layout(nodes, "0-15000", "15001-16383", *[1] * replicas))
    nodes.ok(1, "SET", "{a}big", "x" * 3_000_000)
    nodes.wait_replicated(1, replicas)
    return nodes


def move_to_first_shard(nodes: Nodes, index: int) -> None:
    nodes.ok(index, "CLUSTER", "REPLICATE", nodes.id(0))
    nodes.until(lambda: nodes.info(index, "replication")["master_link_status"] == "up", "it has synced")


def test_a_move_plans_again_when_its_target_loses_the_last_replica(start: Start, server_kind: str) -> None:
    nodes = two_shards(start, server_kind)
    fill(nodes, 0, range(11001, 15001), 2000)
    file = layout(nodes, "0-11000", "11001-16383", 1)
    with (
        writing(nodes.addresses, ["redis"]) as writers,
        launch("up", file, "--rebalance", module="tests.servers.drivers.held_move") as process,
    ):
        read_until(process, process.stderr, "held\n")
        nodes.ok(2, "CLUSTER", "REPLICATE", nodes.id(0))
        print(file=process.stdin, flush=True)
        outcome = finish(process, 120)
    assert outcome.exit == 0, outcome
    assert writers.problems() == []
    assert nodes.info(2, "replication")["master_port"] == str(nodes.ports[1])


def test_a_replica_that_has_left_is_not_waited_for_if_another_stays(start: Start, server_kind: str) -> None:
    nodes = two_shards(start, server_kind, replicas=2)

    async def wait(fleet, views) -> None:
        move_to_first_shard(nodes, 2)
        await wait_for_replicas(fleet, views[nodes.addresses[1]], views)
        move_to_first_shard(nodes, 3)
        with pytest.raises(NodeFailed, match="no longer a replica of"):
            await wait_for_replicas(fleet, views[nodes.addresses[1]], views)

    with_views(nodes.addresses, wait)


def test_a_replica_that_has_left_does_not_take_over_its_new_shard(
    start: Start, server_kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = two_shards(start, server_kind)
    _, primary, replica = nodes.addresses
    monkeypatch.setattr(role_changes, "_LAG_SECONDS", 0.2)
    nodes.ok(0, "SET", "{b}big", "x" * 4_000_000)

    async def fail_over(fleet, views) -> None:
        move_to_first_shard(nodes, 2)
        nodes.ok(0, "SET", "{b}big", "y" * 4_000_000)  # so that its offset is not too low
        nodes.wait_replicated(0)
        with pytest.raises(NodeFailed, match="no longer a replica of"):
            await role_changes._wait_for_sync(fleet, Replicate(replica, primary), views[primary], print)
        with pytest.raises(NodeFailed, match="is not in sync with"):
            await role_changes.fail_over(fleet, Actor(fleet, print), Failover(replica, primary), views, print)

    with_views(nodes.addresses, fail_over)
    assert nodes.sent("CLUSTER", "FAILOVER") == []


def test_a_replica_that_is_loading_a_full_sync_is_waited_for(start: Start, server_kind: str) -> None:
    nodes = two_shards(start, server_kind)
    fill(nodes, 1, range(16000, 16001), 200)
    nodes.ok(2, "CONFIG", "SET", "key-load-delay", 10_000, "loading-process-events-interval-bytes", 1024)

    async def wait(fleet, views) -> None:
        nodes.ok(1, "DEBUG", "CHANGE-REPL-ID")
        nodes.ok(1, "CLIENT", "KILL", "TYPE", "replica")
        nodes.until(lambda: nodes.info(2, "persistence")["loading"] == "1", "it loads")
        await wait_for_replicas(fleet, views[nodes.addresses[1]], views)

    with_views(nodes.addresses, wait)
    assert nodes.ok(2, "DBSIZE") == 201
