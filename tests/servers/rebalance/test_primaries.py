"""Add and remove primaries on real servers, while a verifying client writes and reads."""

from __future__ import annotations

import json
import signal
from contextlib import closing

import pytest

from clusterboot.core.control.act import Actor
from clusterboot.core.plan.steps import detach_step
from clusterboot.errors import NodeFailed
from clusterboot.resize.rebalance import detach
from clusterboot.resize.rebalance.epoch_bump import resolve_disputes
from tests.clients.load import Data, tag
from tests.harness import shards
from tests.harness.asking import with_views
from tests.harness.cli import run
from tests.harness.resp import Connection
from tests.servers.grow_and_shrink import FilledCluster
from tests.servers.pool import problems, up_with_signal


def formed(nodes, keys=1000, **file):
    cluster = FilledCluster(nodes, Data(keys))
    cluster.form(entries(cluster), **file)
    return cluster


def entries(cluster):
    return [cluster.entry(index) for index in range(cluster.nodes.count)]


def shares(cluster):
    """Return an equal weight for each node that owns slots, by index."""
    counts = shards.counts(cluster.addresses[0])
    return {index: 1 for index, address in enumerate(cluster.addresses) if counts.get(address)}


def check(cluster, file, primaries):
    """Check the number of primaries, their shares and shards, all keys, and that another run does nothing."""
    assert len(shares(cluster)) == len(shards.counts(cluster.addresses[0])) == primaries
    cluster.settled(file, entries(cluster), shares(cluster))
    if cluster.nodes.kind != "redis62":
        # Some clients get their slot map from this command.
        assert len(cluster.nodes.ok(0, "CLUSTER", "SHARDS")) == primaries


def resize(cluster, primaries, replicas):
    file = cluster.file(entries(cluster), primaries=primaries, replicas=replicas)
    cluster.nodes.reset_slowlog()
    planned = cluster.rebalance(file, "--dry-run").json()["plan"]["steps"]
    assert cluster.nodes.changes() == {}
    done = cluster.rebalance(file, timeout=600).json()["steps"]
    assert of_kind(planned, "detach") == of_kind(done, "detach")
    assert of_kind(planned, "replicate") == of_kind(done, "replicate")
    check(cluster, file, primaries)


def of_kind(steps, kind):
    return {step["node"] for step in steps if step["kind"] == kind}


@pytest.mark.about("moving")
def test_three_primaries_with_replicas_become_six_and_then_three_again(nodes):
    cluster = formed(nodes(6), replicas=1)
    with cluster.writing():
        resize(cluster, 6, 0)
        resize(cluster, 3, 1)


@pytest.mark.about("clusterboot")
def test_with_two_replicas_each_and_in_stages(server_kind, start):
    cluster = formed(start(9, kind=server_kind), replicas=2)
    with cluster.writing():
        resize(cluster, 7, 0)
        resize(cluster, 3, 2)


# A run's first changing commands detach the replicas. On Redis 8, the first replica needs five FORGETs and a
# RESET.
@pytest.mark.parametrize(
    ("primaries", "commands"),
    [
        pytest.param(5, [2, 1, 3], id="more"),
        pytest.param(2, [3, 12], id="fewer", marks=pytest.mark.soak),
        *(pytest.param(5, [k], id=f"more-{k}", marks=pytest.mark.soak) for k in (1, 5, 6, 12, 30)),
    ],
)
@pytest.mark.about("atomic")
def test_a_run_that_is_killed_is_finished_by_the_next(nodes, primaries, commands):
    cluster = formed(nodes(6), 500, replicas=1)
    file = cluster.file(entries(cluster), primaries=primaries)
    for k in commands:
        killed = up_with_signal(file, k, "answered", "--rebalance")
        assert killed.exit in (0, -signal.SIGKILL), killed
    # Less than the one minute during which members reject a node that they were told to forget.
    cluster.rebalance(file, "--timeout", "55")
    cluster.nodes.until(lambda: not cluster.changed_settings(), "all settings are restored")
    check(cluster, file, primaries)


@pytest.mark.about("leaving")
def test_a_replica_keeps_its_keys_unless_its_primary_answers_and_it_is_in_sync(nodes, monkeypatch):
    cluster = formed(nodes(4), 300, primaries=3)
    four = cluster.nodes
    four.wait_replicated(0)
    keys = four.ok(3, "DBSIZE")
    monkeypatch.setattr(detach, "_SYNC_SECONDS", 0.2)

    def attempt(fault):
        async def detach_after_fault(fleet, views):
            fault()
            step = detach_step(four.addresses[3], four.addresses[0], views)
            await detach.detach(fleet, Actor(fleet, lambda event: None), [step], views)

        four.reset_slowlog()
        with pytest.raises(NodeFailed) as failed:
            with_views(four.addresses, detach_after_fault)
        return failed.value.problems[0]

    def check_untouched():
        assert four.sent("CLUSTER") == []
        assert four.ok(3, "DBSIZE") == keys > 0

    def cut_link():
        four.ok(3, "CONFIG", "SET", "masterauth", "wrong")
        four.ok(3, "CONFIG", "SET", "masteruser", "nobody")
        four.ok(3, "CLIENT", "KILL", "TYPE", "master")

    four.configure({"cluster-node-timeout": "60000"})
    try:
        assert attempt(lambda: four.servers.stop(0)).node == four.addresses[0]
    finally:
        four.servers.cont(0)
    check_untouched()
    try:
        assert attempt(cut_link).code == "replica-not-spare"
    finally:
        four.configure({"masteruser": ""})
    check_untouched()


@pytest.mark.about("clusterboot")
def test_what_forbids_the_change_is_found_before_a_replica_is_emptied(nodes):
    cluster = formed(nodes(6), 300, replicas=1)
    six, file = cluster.nodes, cluster.file(entries(cluster), primaries=6)
    six.configure({"min-replicas-to-write": "1"})
    six.reset_slowlog()
    [refusal] = problems(cluster.rebalance(file, exit=3))
    assert (refusal["code"], six.changes()) == ("writes-would-stop", {})
    six.obey(file, refusal)
    check(cluster, file, 6)


@pytest.mark.about("clusterboot")
def test_the_keys_of_a_replica_do_not_count_against_its_memory_as_a_primary(nodes):
    cluster = formed(nodes(2), 100, replicas=1)
    two = cluster.nodes
    for number in range(40):
        two.ok(0, "SET", f"big-{number}", "x" * 500_000)
    two.wait_replicated(0)
    file = cluster.file(entries(cluster), primaries=2)
    used = int(two.info(1, "memory")["used_memory"])
    two.ok(1, "CONFIG", "SET", "maxmemory", used + 5_000_000)
    cluster.rebalance(file, "--dry-run")
    two.ok(1, "CONFIG", "SET", "maxmemory", 5_000_000)
    assert problems(cluster.rebalance(file, exit=3), code="too-little-memory")
    assert two.info(1, "replication")["role"] == "slave"


@pytest.mark.about("moving")
def test_the_nodes_of_a_shard_without_slots_swap_roles(nodes):
    cluster = FilledCluster(nodes(5), Data(300))

    def shard(primary, replica):
        return [
            *cluster.primaries(0, 1, 2),
            cluster.entry(primary, slots="none"),
            *cluster.replicas({replica: primary}),
        ]

    cluster.form(shard(3, 4))
    cluster.nodes.reset_slowlog()
    file = cluster.file(shard(4, 3))
    cluster.rebalance(file)
    assert cluster.nodes.sent("CLUSTER", "FAILOVER") == []
    assert [cluster.nodes.info(index, "replication")["role"] for index in (3, 4)] == ["slave", "master"]
    cluster.settled(file, shard(4, 3), {0: 1, 1: 1, 2: 1})


def dispute(nodes):
    """Assign the second primary's last slot to the first primary, and tell only these two."""
    cluster = formed(nodes, 0, replicas=1)
    for index in (1, 0):
        nodes.ok(index, "CLUSTER", "SETSLOT", 10922, "NODE", nodes.id(0))
    return cluster.file(entries(cluster), replicas=1)


@pytest.mark.parametrize("server_kind", ["redis62"], indirect=True)
def test_an_owner_that_other_nodes_do_not_accept_gets_a_higher_epoch(nodes):
    six = nodes(6)
    file = dispute(six)
    six.reset_slowlog()
    [reason] = problems(run("status", file, "-o", "json", exit=4), "reasons")
    assert (reason["code"], reason["node"], reason["peer"]) == ("slots-disputed", "n0", "n1")
    assert problems(six.up(file, "-o", "json", exit=4), code="slots-disputed")
    assert six.sent("CLUSTER") == []
    six.obey(file, reason)
    assert [index for index, sent in six.changes().items() if ["CLUSTER", "BUMPEPOCH"] in sent] == [0]
    assert {shards.owners(address)[10922] for address in six.addresses} == {six.addresses[0]}
    assert six.why_not_ready() is None


@pytest.mark.parametrize("server_kind", ["redis62"], indirect=True)
def test_the_epoch_stays_while_another_node_has_a_key_in_any_slot_of_the_owner(nodes, state_folder):
    six = nodes(6)
    file, key = dispute(six), f"{{{tag(7).decode()}}}stray"
    six.ok(2, "CLUSTER", "SETSLOT", 7, "IMPORTING", six.id(0))
    with closing(Connection(six.addresses[2])) as connection:
        assert connection.call_all([("ASKING",), ("SET", key, "only here")]) == ["OK", "OK"]
    six.ok(2, "CLUSTER", "SETSLOT", 7, "STABLE")
    six.reset_slowlog()
    with pytest.raises(NodeFailed, match="also apply to slot 7,"):
        with_views(six.addresses, lambda fleet, views: resolve_disputes(fleet, Actor(fleet, print), [*views]))
    assert six.changes() == {}
    # A full run first saves the key, which clients cannot reach.
    six.ready_up(file, "--rebalance")
    [kept] = (state_folder / "kept").iterdir()
    assert json.loads(kept.read_text())["key"] == key
