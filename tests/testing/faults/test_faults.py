"""Faults on real servers: what clients see, and what happens to the keys."""

import itertools
import os
import re
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

import clusterboot
from clusterboot.base.slots import slot_of
from clusterboot.testing.faults import cluster as fault_cluster
from clusterboot.testing.faults import outages
from tests.conftest import need
from tests.harness.cli import run
from tests.harness.marked import wait_until
from tests.harness.resp import call
from tests.harness.servers import binary
from tests.testing.faults.random_faults import RandomFaults

KEYS = {f"key:{number}": str(number) for number in range(50)}


def error_of(node, *command):
    with redis.from_url(f"redis://{node}") as client, pytest.raises(redis.RedisError) as raised:
        client.execute_command(*command)
    return f"{type(raised.value).__name__} {raised.value}"


def pid_of(node):
    with redis.from_url(f"redis://{node}") as client:
        return client.info("server")["process_id"]


def fill(cluster):
    client = cluster.client(decode_responses=True)
    for key, value in KEYS.items():
        client.set(key, value)
    wait_until(lambda: len({row.keys for row in shard(cluster, "key:1")}) == 1, "the replica has the keys")
    return client


def shard(cluster, key):
    primary, nodes = cluster.primary_of(key), clusterboot.status(cluster.topology).nodes
    return sorted((node for node in nodes if primary in (node.address, node.primary)), key=lambda n: n.role)


def read(cluster):
    with cluster.client(decode_responses=True) as client:
        return {key: client.get(key) for key in client.scan_iter()}


def crash(node):
    """Kill a server the way that a test might on its own."""
    os.kill(pid_of(node), signal.SIGKILL)
    wait_until(lambda: not listens(node), "it has exited")


def listens(node):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(node.rpartition(":")[2]))) == 0


@pytest.fixture
def start(server_kind, request):
    def start(**options):
        context = clusterboot.throwaway_cluster(server=binary(server_kind), **options)
        request.addfinalizer(lambda: context.__exit__(None, None, None))
        return context.__enter__()

    return start


@pytest.mark.smoke("valkey91")
def test_each_fault_has_its_effect_when_it_returns(start):
    cluster, key = start(), "key:1"
    client, slot, first = fill(cluster), slot_of(key), cluster.primary_of(key)
    # Back and forth, which elections would allow only after a minute.
    second = cluster.failover(key)
    assert error_of(first, "GET", key) == f"MovedError {slot} {second}"
    assert [cluster.failover(key), cluster.failover(key.encode())] == [first, second]

    with cluster.migrating(key) as target:
        assert error_of(second, "GET", key) == f"AskError {slot} {target}"
        assert client.get(key) == "1"
    assert error_of(second, "GET", key) == f"MovedError {slot} {target}"
    assert cluster.move_slot(key, to=second) == second == cluster.primary_of(key)

    cluster.pause(second)
    with redis.from_url(f"redis://{second}", socket_timeout=0.1) as direct, pytest.raises(redis.TimeoutError):
        direct.ping()
    cluster.resume(second)
    assert call(second, "SET", key, "1") == "OK"
    cluster.kill(second)
    assert not listens(second)
    cluster.restart(second)
    assert clusterboot.status(cluster.topology).ready
    assert read(cluster) == KEYS


@pytest.mark.every_version
def test_no_acknowledged_write_is_lost(start):
    cluster, done, acknowledged = start(), threading.Event(), []

    def write():
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            with suppress(redis.RedisError, redis.exceptions.RedisClusterException):
                client.sadd("numbers", number)
                acknowledged.append(number)

    def wait_for_writes():
        before = len(acknowledged)
        wait_until(lambda: len(acknowledged) > before + 20, "the client writes again")

    client = cluster.client(socket_timeout=1)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            for _ in range(2):
                for stop in (cluster.kill, cluster.pause):
                    wait_for_writes()
                    stop(cluster.primary_of("numbers"))
                    cluster.failover("numbers")
                    cluster.heal()
                for fault in (
                    cluster.failover,
                    cluster.move_slot,
                    lambda k: cluster.restart(cluster.primary_of(k)),
                ):
                    wait_for_writes()
                    fault("numbers")
        finally:
            done.set()
        writing.result()
    assert {*acknowledged} <= {*map(int, cluster.client().smembers("numbers"))}


@pytest.mark.parametrize("role", ["primary", "replica"])
def test_a_server_that_dies_during_a_heal_is_named_and_the_next_heal_starts_it(start, monkeypatch, role):
    cluster = start()
    fill(cluster)
    [dying] = [node.address for node in shard(cluster, "key:1") if node.role == role]
    cluster.kill(shard(cluster, "key:0")[1].address)
    revive = outages.revive

    async def revive_and_crash(*args, **options):
        await revive(*args, **options)
        crash(dying)

    with monkeypatch.context() as patch:
        patch.setattr(outages, "revive", revive_and_crash)
        with pytest.raises(clusterboot.NodeFailed, match=f"{dying} exited"):
            cluster.heal()
    cluster.heal()
    assert read(cluster) == KEYS


@pytest.mark.parametrize("verb", ["kill", "pause"])
def test_with_a_short_node_timeout_the_nodes_replace_a_primary_on_their_own(start, verb):
    cluster = start(settings={"cluster-node-timeout": 1000})
    fill(cluster)
    primary, replica = shard(cluster, "key:1")
    getattr(cluster, verb)(primary.address)
    assert cluster.primary_of("key:1") == replica.address
    assert "cluster_stats_messages_auth-req_sent" in call(replica.address, "CLUSTER", "INFO")
    assert read(cluster) == KEYS
    cluster.heal()
    assert [node.address for node in shard(cluster, "key:1")] == [replica.address, primary.address]


def test_a_replica_never_copies_a_primary_that_has_died_without_saving(start):
    cluster = start()
    fill(cluster)
    for revive in (cluster.restart, lambda _: cluster.heal()):
        primary, _ = shard(cluster, "key:1")
        crash(primary.address)
        revive(primary.address)
        assert read(cluster) == KEYS
    for stop in (cluster.kill, cluster.pause):
        primary, replica = shard(cluster, "key:1")
        stop(replica.address)
        crash(primary.address)
        with pytest.raises(clusterboot.Refused, match="would lose its keys by copying it"):
            cluster.restart(primary.address)
        assert not listens(primary.address)
        cluster.heal()
        assert read(cluster) == KEYS


def test_a_replica_that_has_missed_writes_does_not_take_over(start):
    cluster = start()
    client = fill(cluster)
    primary, replica = shard(cluster, "key:1")
    cluster.kill(replica.address)
    client.delete("key:1")
    cluster.kill(primary.address)
    cluster.restart(replica.address)
    with pytest.raises(clusterboot.Refused, match="no running replica has its latest keys"):
        cluster.failover("key:1")
    cluster.heal()
    assert read(cluster).keys() == KEYS.keys() - {"key:1"}


@pytest.mark.parametrize("verb", ["kill", "pause"])
def test_a_paused_replica_that_has_missed_writes_is_not_elected(start, verb):
    cluster = start(settings={"cluster-node-timeout": 1000})
    client = fill(cluster)
    primary, replica = shard(cluster, "key:1")
    cluster.pause(replica.address)
    client.delete("key:1")
    getattr(cluster, verb)(primary.address)
    cluster.resume(replica.address)
    assert cluster.primary_of("key:1") == primary.address
    wait_until(
        lambda: re.search("master,fail[ ,]", call(replica.address, "CLUSTER", "NODES")), "it has failed"
    )
    cluster.heal()
    assert read(cluster).keys() == KEYS.keys() - {"key:1"}


def test_a_paused_primary_that_has_missed_two_failovers_rejoins_as_a_replica(start):
    cluster = start(primaries=1, replicas=2)
    fill(cluster)
    first, pid = cluster.nodes[0], pid_of(cluster.nodes[0])
    cluster.pause(first)
    assert cluster.failover("key:1") != cluster.failover("key:1")
    cluster.resume(first)
    assert pid_of(first) != pid
    assert [node.role for node in shard(cluster, "key:1")] == ["primary", "replica", "replica"]
    # After only one, it keeps its process and its clients.
    second = cluster.primary_of("key:1")
    pid = pid_of(second)
    cluster.pause(second)
    cluster.failover("key:1")
    cluster.resume(second)
    assert (pid_of(second), read(cluster)) == (pid, KEYS)


@pytest.mark.parametrize("end", ["source", "target"])
def test_heal_finishes_a_move_whose_source_or_target_the_nodes_have_replaced(start, end):
    cluster = start(settings={"cluster-node-timeout": 1000})
    fill(cluster)
    keys = {cluster.primary_of(key): key for key in KEYS}
    source = cluster.primary_of("key:1")
    with cluster.migrating("key:1") as target:
        victim = source if end == "source" else target
        cluster.kill(victim)
        assert cluster.primary_of(keys[victim]) != victim
    cluster.heal()
    assert read(cluster) == KEYS


@pytest.mark.about("clusterboot")
def test_without_replicas_a_kill_keeps_the_keys_and_a_crash_brings_no_old_ones_back(start):
    cluster = start(primaries=1, replicas=0)
    fill(cluster)
    cluster.restart(cluster.nodes[0])
    assert read(cluster) == KEYS
    cluster.client().save()
    cluster.flush()
    crash(cluster.nodes[0])
    assert run("fault", "heal", cluster.topology, "-o", "json").codes("warnings") == ["started-without-keys"]
    assert read(cluster) == {}


@pytest.mark.about("clusterboot")
def test_a_kill_that_would_lose_keys_is_refused(start):
    cluster = start(primaries=1, settings={"rename-command": 'SAVE ""'})
    client, (primary, replica) = fill(cluster), cluster.nodes
    cluster.kill(replica)
    with pytest.raises(clusterboot.NodeFailed, match="so it was not killed"):
        cluster.kill(primary)
    assert client.set("key:1", "1")
    cluster.heal()
    cluster.restart(primary)
    assert read(cluster) == KEYS


@pytest.mark.about("clusterboot")
def test_a_former_primary_does_not_start_alone_with_its_old_keys(start):
    cluster = start(primaries=1)
    fill(cluster)
    former, successor = cluster.nodes
    cluster.kill(former)
    cluster.failover("key:1")
    cluster.flush()
    cluster.kill(successor)
    with pytest.raises(clusterboot.Refused, match=f"has older keys than {successor}"):
        cluster.restart(former)
    cluster.heal()
    assert read(cluster) == {}


@pytest.mark.about("clusterboot")
def test_bad_input_changes_nothing(start):
    cluster = start(primaries=2, replicas=0)
    first, second = cluster.nodes
    before = clusterboot.status(cluster.topology).nodes
    for fault, kind, said in [
        (lambda: cluster.kill("127.0.0.1:1"), clusterboot.UsageError, f"no node 127.0.0.1:1.*\n.*{first}"),
        (lambda: cluster.kill(7001), clusterboot.UsageError, "must be a string"),
        (lambda: cluster.failover("b"), clusterboot.Refused, f"{first} has no replica"),
        (lambda: cluster.move_slot("b", to=first), clusterboot.Refused, f"already owns it.*\n.*to {second}"),
        (lambda: cluster.move_slot("b", to="x"), clusterboot.UsageError, "no node x"),
    ]:
        with pytest.raises(kind, match=said):
            fault()
    assert [node.slots for node in clusterboot.status(cluster.topology).nodes] == [n.slots for n in before]
    cluster.kill(first)
    for fault in (
        lambda: cluster.pause(first),
        lambda: cluster.resume(first),
        lambda: cluster.move_slot("a"),
    ):
        with pytest.raises(clusterboot.Refused, match="is stopped"):
            fault()
    with pytest.raises(clusterboot.NodeFailed, match="were not deleted"):
        cluster.flush()
    heal = (f"clusterboot fault heal {cluster.topology}",)
    assert {reason.commands for reason in clusterboot.status(cluster.topology).reasons} == {heal}
    assert heal[0] in run("up", cluster.topology, exit=5).err
    with socket.create_server(("127.0.0.1", int(first.rpartition(":")[2]))):
        for fault in (cluster.heal, lambda: cluster.restart(first)):
            with pytest.raises(clusterboot.NodeFailed, match="is in use") as raised:
                fault()
            assert [problem.code for problem in raised.value.problems] == ["port-in-use"]
    run("up", "--spawn", cluster.topology)
    assert run("ls", "-o", "json").json()["clusters"] == [], "the guardian has started it"
    assert clusterboot.status(cluster.topology).ready


@pytest.mark.about("clusterboot copying")
def test_heal_undoes_what_a_test_has_done_with_commands_of_its_own(start):
    cluster = start()
    fill(cluster)
    primary, replica = shard(cluster, "key:1")
    other = next(
        row for row in clusterboot.status(cluster.topology).nodes if row.slots and row.id != primary.id
    )
    for node, command in [
        (other, ["CLUSTER", "SETSLOT", str(slot_of("key:1")), "IMPORTING", primary.id]),
        (primary, ["CLUSTER", "SETSLOT", str(slot_of("key:1")), "MIGRATING", other.id]),
        (primary, ["CLIENT", "PAUSE", "1000000", "WRITE"]),
        (replica, ["CLUSTER", "RESET", "SOFT"]),
    ]:
        assert call(node.address, *command) == "OK"
        cluster.heal()
        result = clusterboot.status(cluster.topology)
        assert (result.ready, result.warnings) == (True, ())
        assert cluster.client(socket_timeout=5).set("key:1", "1")
    os.kill(pid_of(primary.address), signal.SIGSTOP)
    cluster.heal()
    assert read(cluster) == KEYS


@pytest.mark.about("clusterboot")
def test_heal_resumes_a_server_whose_signal_takes_effect_late(start, monkeypatch):
    cluster = start()
    fill(cluster)
    pending = [pid_of(cluster.primary_of("key:1"))]
    survey = fault_cluster.survey

    def survey_after_the_signal(*arguments):
        if pending:
            os.kill(pending.pop(), signal.SIGSTOP)
        return survey(*arguments)

    monkeypatch.setattr(fault_cluster, "survey", survey_after_the_signal)
    cluster.heal()
    assert (pending, read(cluster)) == ([], KEYS)


@pytest.mark.about("clusterboot")
def test_faults_from_several_threads_take_turns(start):
    cluster = start()
    fill(cluster)
    with ThreadPoolExecutor() as pool:
        faults = [pool.submit(cluster.restart, node) for node in cluster.nodes]
        faults += [pool.submit(fault, "key:1") for fault in (cluster.failover, cluster.move_slot) * 2]
    for fault in faults:
        fault.result()
    assert clusterboot.status(cluster.topology).ready
    assert read(cluster) == KEYS


def test_random_faults_end_ready_with_exactly_the_right_keys(start):
    faults = RandomFaults(start(), seed=1)
    faults.play(rounds=10)
    faults.play(rounds=10, faults_per_round=4)


@pytest.mark.server
def test_faults_work_with_tls_and_a_password():
    with clusterboot.throwaway_cluster(server=binary(need("redis70")), tls=True, auth=True) as cluster:
        RandomFaults(cluster, seed=2).play(rounds=8, faults_per_round=3)


@pytest.mark.soak
def test_200_random_faults(start):
    RandomFaults(start(), seed=0).play(rounds=200)
