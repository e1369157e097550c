"""`restore` while its live source changes: slots move, nodes join, leave, fail over, restart or hang."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.clients.load import Data
from tests.clients.writer import writing
from tests.harness.cli import run
from tests.harness.resp import call
from tests.harness.shards import shards
from tests.servers.backups import STANDALONE, release
from tests.servers.backups import cluster as cluster
from tests.servers.pool import finish, problems, read_until


def rebalance(nodes, count, **keys):
    retire = {"retire": keys.pop("retire")} if "retire" in keys else {}
    nodes.up(nodes.file("moved.yaml", nodes=nodes.entries(count, **keys), **retire), "--rebalance", "-q")


def assert_copied(outcome, data, target):
    """Check that every key arrived and was counted once."""
    assert outcome.codes() == []
    assert data.compare(target.address) == []
    assert [outcome.json()[field] for field in ("keys", "kept", "expired")] == [data.keys, 0, 0]


@pytest.mark.about("moving")
def test_slots_move_all_the_time_while_clients_write_to_both_sides(server_kind, cluster):
    source, target = cluster(3, kind=server_kind).form(), cluster(2, kind=server_kind).form()
    data, copies = Data(10_000), 0
    data.fill(source.address)

    def move():
        for weights in ([1, 2, 2], [2, 2, 1]):
            rebalance(source, 3, weight=weights)

    with writing(source.addresses, ["valkey"]) as old, writing(target.addresses, ["redis"]) as new:
        with ThreadPoolExecutor() as pool:
            moving = pool.submit(move)
            while not (moving.done() and copies):
                # Each run has to find all keys again, wherever they are now.
                document = target.restore(source.path, "--existing", "replace").json()
                assert data.keys <= document["keys"] <= data.keys + 2000
                copies += 1
                assert copies > 1 or data.compare(target.address) == []
        moving.result()
    assert (old.problems(), new.problems()) == ([], [])


@pytest.mark.about("moving")
def test_slots_go_to_a_new_node_and_to_one_that_was_read_and_their_owner_stops(server_kind, cluster):
    source, target = cluster(4, kind=server_kind), cluster(2, kind=server_kind).form()
    data = Data(9000)
    data.fill(source.form(nodes=source.entries(3)).address)
    with target.held_restore(source.path) as process:
        release(process, again_after=7)
        read_until(process, process.stderr, "held\n")  # the first node is done, and the second is being read
        nodes = [entry for entry in source.entries() if entry["name"] != "b"]
        source.up(source.file("moved.yaml", nodes=nodes, retire=[source.addresses[1]]), "--rebalance", "-q")
        source.servers.kill(1)
        release(process)
        outcome = finish(process)
    assert outcome.codes() == []
    assert data.compare(target.address) == []


@pytest.mark.about("moving")
def test_slots_that_leave_and_come_back_during_the_scan_are_read_again(server_kind, cluster):
    source, target, data = cluster(2, kind=server_kind), cluster(1, kind=server_kind).form(), Data(12_000)
    data.fill(source.form(nodes=source.entries(slots=["0-15999", None])).address)
    with target.held_restore(source.path) as process:
        rebalance(source, 2, slots=["0-1999,5000-15999", None])
        release(process, again_after=8)
        read_until(process, process.stderr, "held\n")
        rebalance(source, 2, slots=["0-15999", None])
        release(process)
        assert_copied(finish(process), data, target)


def test_a_node_that_has_given_away_all_slots_before_its_turn_does_not_count_as_empty(cluster):
    source, target, data = cluster(2), cluster(1).form(), Data(6000)
    data.fill(source.form().address)
    with target.held_restore(source.path) as process:
        rebalance(source, 2, slots=[None, "none"])
        release(process)
        assert_copied(finish(process), data, target)


@pytest.mark.soak  # it waits a minute for the hung node
def test_the_copy_follows_the_failover_of_a_primary_that_hangs_before_its_turn(cluster):
    source, target, data = cluster(4).form(replicas=1), cluster(1).form(), Data(6000)
    data.fill(source.address)
    last = max(shards(source.address), key=lambda shard: min(shard.slots))
    hung = source.addresses.index(last.address)
    source.wait_replicated(hung)
    with target.held_restore(source.path) as process:
        source.servers.processes[hung].send_signal(signal.SIGSTOP)
        call(last.replicas[0], "CLUSTER", "FAILOVER", "TAKEOVER")
        release(process)
        outcome = finish(process, 120)
    assert outcome.exit == 0, outcome
    assert data.compare(target.address) == []


def test_the_copy_follows_a_failover(cluster):
    source, target, data = cluster(2).form(replicas=1), cluster(1).form(), Data(6000)
    data.fill(source.address)
    source.wait_replicated(0)
    with target.held_restore(source.path) as process:
        release(process, again_after=1)
        read_until(process, process.stderr, "held\n")
        source.ok(1, "CLUSTER", "FAILOVER", "TAKEOVER")
        source.until(lambda: source.ok(0, "ROLE")[0] == "slave", "the roles have changed")
        release(process)
        assert_copied(finish(process), data, target)


def test_a_half_moved_slot_is_refused_at_the_start_and_waited_for_later(cluster):
    source, target, data = cluster(2).form(), cluster(1).form(), Data(6000, crowded=(9000,))
    data.fill(source.address)

    def move_some_keys():
        source.ok(0, "CLUSTER", "SETSLOT", 9000, "IMPORTING", source.id(1))
        source.ok(1, "CLUSTER", "SETSLOT", 9000, "MIGRATING", source.id(0))
        keys = [key for key in source.ok(1, "CLUSTER", "GETKEYSINSLOT", 9000, 50) if "key:" in key]
        source.ok(1, "MIGRATE", "127.0.0.1", source.ports[0], "", 0, 30_000, "KEYS", *keys)

    with target.held_restore(source.path) as process:
        move_some_keys()
        release(process)
        read_until(process, process.stderr, "waiting for slot 9000 of")
        arguments = target.restoring(source.path, "--existing", "keep")
        [problem] = problems(run(*arguments, exit=3, module="tests.servers.drivers.short_waits"))
        assert (problem["code"], problem["commands"]) == ("slots-open", [f"clusterboot status {source.path}"])
        [advice] = problems(run("status", source.path, "-o", "json"), "warnings", "slots-open")
        assert f"up {source.path} --rebalance" in advice["hint"]
        source.up(source.path, "--rebalance", module="tests.servers.drivers.short_waits")
        assert_copied(finish(process), data, target)


def test_a_source_that_restarts_before_its_turn_does_not_count_as_empty(cluster):
    source, target = cluster(2).form(), cluster(1).form()
    Data(6000).fill(source.address)
    with target.held_restore(source.path) as process:
        source.servers.restart(1)
        source.wait_serving()
        release(process)
        outcome = finish(process)
    assert (outcome.exit, problems(outcome)[0]["node"]) == (5, source.addresses[1])


def test_a_primary_of_the_source_that_dies_is_not_to_be_started_blindly(cluster):
    source, target = cluster(2).form(replicas=1), cluster(1).form()
    Data(6000).fill(source.address)
    with target.held_restore(source.path) as process:
        source.servers.kill(0)
        release(process)
        outcome = finish(process)
    assert (outcome.exit, outcome.codes()[0]) == (5, "shard-unavailable")
    status, resume = problems(outcome)[0]["commands"]
    assert (status, resume.endswith("--existing keep")) == (f"clusterboot status {source.path}", True)


def test_a_source_that_hangs_is_named_and_the_run_can_be_continued(cluster):
    source, target, data = cluster(1, *STANDALONE), cluster(1).form(), Data(6000)
    data.fill(source.address, standalone=True)
    with target.held_restore(source.address, "--timeout", "600") as process:
        source.servers.stop(0)
        release(process, after=600)
        outcome = finish(process)
    source.servers.cont(0)
    assert (outcome.exit, outcome.codes()) == (4, ["out-of-time", "not-answering"])
    assert problems(outcome)[1]["message"].startswith(f"the source {source.address} ")
    target.obey(target.path, problems(outcome)[0])
    assert data.compare(target.address) == []


def test_a_primary_that_hands_over_and_restarts_before_its_turn_is_not_needed(cluster):
    source, target, data = cluster(4).form(replicas=1), cluster(1).form(), Data(6000)
    data.fill(source.address)
    last = max(shards(source.address), key=lambda shard: min(shard.slots))
    primary, replica = map(source.addresses.index, (last.address, *last.replicas))
    source.wait_replicated(primary)
    with target.held_restore(source.path) as process:
        source.ok(replica, "CLUSTER", "FAILOVER")
        source.until(lambda: source.ok(primary, "ROLE")[0] == "slave", "the roles have changed")
        source.until(lambda: source.why_not_ready() is None, "all nodes know the new roles")
        source.servers.restart(primary)
        release(process)
        assert_copied(finish(process), data, target)


def test_a_source_that_evicts_keys_is_named(cluster):
    source, target = cluster(1, *STANDALONE, "--maxmemory-policy", "allkeys-random"), cluster(1).form()
    Data(20_000).fill(source.address, standalone=True)
    with target.held_restore(source.address) as process:
        source.configure({"maxmemory": str(int(source.info(0, "memory")["used_memory"]) // 2)})
        release(process)
        outcome = finish(process)
    assert (outcome.exit, outcome.codes("warnings")) == (0, ["source-evicts"])
