"""`migrate` keeps up with the writes, and keeps its copy if the cutover has to wait."""

from __future__ import annotations

import random
import re

import pytest

from tests.harness.cli import run
from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.servers import RDB
from tests.harness.threads import repeating
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import (
    IMPATIENT,
    Move,
    answer,
    as_target,
    calls,
    confirm,
    hint,
    quorums,
    server,
)
from tests.servers.pool import finish, problems, read_until

# What takes millions of keys and hours with the real limits then happens all the time.
LOW_LIMITS = {
    "sources.batches._MAX_KEYS": 30,
    "migrate.following._MAX_WAITING_KEYS": 10,
    "migrate.follower._UNPARSED_BYTES": 0,
    "migrate.replay_budget._KEYS_PER_PAUSE_SECOND": 0,
    "migrate.replay_budget._MIN_KEYS_PER_SHARD": 3,
    "migrate.replay_budget._IDLE_SECONDS": 0.1,
}


@pytest.mark.parametrize(("shards", "flags"), [(0, ()), (2, ("--existing", "discard"))])
@pytest.mark.every_version
def test_changes_that_are_applied_during_the_copy_are_never_overwritten(cluster, shards, flags):
    move = Move(cluster(shards).form() if shards else server(cluster), cluster(2).form(), *flags)
    application = move.application(big=10_000)
    with (
        application,
        move.started("--yes", "--max-pause", "5", limits=LOW_LIMITS, driver="audited_migrate") as process,
    ):
        outcome = finish(process, 120)
    assert outcome.exit == 0, outcome
    assert int(re.search(r"applied during the copy: (\d+)", outcome.err)[1]) >= 10
    assert (outcome.json()["kept"], outcome.json()["replaced"]) == (0, 0)
    assert application.differences(move.target.address) == []


def on_each(count, call):
    """Return the command that runs a Lua call for the keys {a}1 and so on."""
    return "EVAL", f"for n = 1, {count} do local key = '{{a}}' .. n redis.call({call}) end", 0


def test_thousands_of_big_keys_are_replayed_and_get_their_ttls(cluster):
    move = Move(server(cluster), cluster(1).form())
    source = move.source
    source.ok(0, "ZADD", "{a}0", 0, random.randbytes(20_000))
    source.ok(0, *on_each(1500, "'COPY', '{a}0', key"))
    source.ok(0, *on_each(1500, "'EXPIRE', key, 10000"))
    with move.ready() as process:
        restores = calls(move.target, "restore")
        source.ok(0, *on_each(1500, "'ZADD', key, 1, 'first'"))
        wait_until(lambda: calls(move.target, "restore") == restores + 1500, "each key is copied again")
        source.ok(0, *on_each(1500, "'ZADD', key, 2, 'second'"))
        outcome = confirm(process)
    assert calls(move.target, "restore") == restores + 1500
    assert outcome.json()["checked_by_length"] == 1500
    run("compare", source.path, move.target.path)


def with_medium_keys(cluster):
    """Return a move whose 300 keys are not big, but take too long to copy in a short pause."""
    move = Move(server(cluster), cluster(1).form(), "--max-pause", "0.2")
    move.source.ok(0, "ZADD", "{a}0", *range(2000))
    move.source.ok(0, *on_each(300, "'COPY', '{a}0', key"))
    return move


def test_medium_keys_are_replayed_if_copying_them_cannot_keep_up(cluster):
    move = with_medium_keys(cluster)
    with (
        Connection(move.source.address) as client,
        repeating(lambda: client.call(*on_each(300, "'ZINCRBY', key, 1, 1")), lambda: 0.03),
    ):
        outcome = move.run()
    assert outcome.json()["checked_by_length"] > 0
    run("compare", move.source.path, move.target.path)


@pytest.mark.parametrize("gives_up", [False, True])
def test_a_burst_of_writes_postpones_the_cutover_without_a_pause(cluster, gives_up):
    move = with_medium_keys(cluster)
    rename = on_each(300, "'RENAME', key, '{a}x') redis.call('RENAME', '{a}x', key")  # cannot be replayed
    with move.ready(limits=IMPATIENT) as process, Connection(move.source.address) as client:
        with repeating(lambda: client.call(*rename), lambda: 0.03):
            wait_until(lambda: calls(move.target, "restore") > 600, "the writes have begun")
            answer(process)
            assert "the target stays" in read_until(process, process.stderr, "cutover-postponed")
        assert calls(move.source, "client|unpause") == 0
        answer(process, "n" if gives_up else "y")
        outcome = finish(process)
    if gives_up:
        assert (outcome.exit, outcome.codes()) == (4, ["too-many-writes"])
        assert "clusterboot restore" in hint(outcome)
        move.assert_source_serves(outcome)
    else:
        assert outcome.exit == 0, outcome
        run("compare", move.source.path, move.target.path)


def test_it_asks_again_while_a_client_is_in_another_database_and_loses_no_write(cluster):
    move = Move(server(cluster), cluster(2).form())
    application = move.application(big=10_000)
    with application, move.ready() as process:
        scans = calls(move.source, "scan")
        with Connection(move.source.address) as visitor:
            visitor.call("SELECT", 3)
            for _ in range(2):
                answer(process)
                assert "database 3" in read_until(process, process.stderr, "close that connection")
                assert quorums(move.source) == [0]
        assert confirm(process).exit == 0
    assert calls(move.source, "scan") == scans
    assert application.differences(move.target.address) == []


def test_with_yes_it_says_how_long_it_tries_and_cuts_over_once_it_can(cluster):
    move = Move(server(cluster), cluster(1, *RDB).form())
    move.source.ok(0, "SET", "order", 1)
    move.target.ok(0, "CONFIG", "SET", "rdb-key-save-delay", 3_000_000)
    with move.started("--yes") as process, Connection(move.source.address) as visitor:
        read_until(process, process.stderr, "copy:")
        visitor.call("SELECT", 3)
        read_until(process, process.stderr, "cutover-postponed")
        move.target.ok(0, "CONFIG", "SET", "rdb-key-save-delay", 0)
        visitor.call_all([("SELECT", 0), ("SET", "order", 2)])
        outcome = finish(process)
    [postponed] = problems(outcome, "warnings", "cutover-postponed")
    assert postponed["hint"].endswith("tries again for 1 minute")
    assert (outcome.exit, move.target.ok(0, "GET", "order")) == (0, "2")


@pytest.mark.parametrize("is_cluster", [True, False])
@pytest.mark.parametrize("side", ["source", "target"])
def test_a_replica_that_is_down_postpones_the_cutover_until_its_hint_is_followed(cluster, side, is_cluster):
    nodes = cluster(2).form(replicas=1) if is_cluster else as_target(server(cluster, replicas=1))
    if side == "source":
        move = Move(nodes, as_target(server(cluster)), "--to-standalone")
    elif is_cluster:
        move = Move(server(cluster), nodes)
    else:
        move = Move(server(cluster), nodes, "--to-standalone")
    replica_id = nodes.id(1) if is_cluster else None
    with move.ready(limits={"migrate.cutover._MEMBER_SECONDS": 2}) as process:
        nodes.servers.kill(1)
        answer(process)
        read_until(process, process.stderr, "remove it" if is_cluster else "bring it back")
        if is_cluster:
            nodes.ok(0, "CLUSTER", "FORGET", replica_id)
        else:
            nodes.servers.restart(1)
            nodes.ok(1, "REPLICAOF", "127.0.0.1", nodes.ports[0])
            wait_until(lambda: nodes.info(1, "replication")["master_link_status"] == "up", "in sync")
        move.source.ok(0, "SET", "order", 1)
        outcome = confirm(process)
    assert (outcome.exit, move.target.ok(0, "GET", "order")) == (0, "1"), outcome


def test_a_huge_key_whose_copies_were_slow_for_another_reason_is_timed_again(cluster):
    move = Move(server(cluster), cluster(1).form(), "--max-pause", "1")
    value = random.randbytes(1_200_000)
    with move.ready() as process, Connection(move.source.address) as client:
        for _ in range(3):
            restores = calls(move.target, "restore")
            move.target.ok(0, "CLIENT", "PAUSE", 800, "WRITE")
            client.call("SET", "report", value)
            wait_until(lambda before=restores: calls(move.target, "restore") > before, "it is copied")
        client.call("SET", "report", value)
        with repeating(lambda: client.call("SET", "report", random.randbytes(len(value))), lambda: 0.3):
            outcome = confirm(process)
    assert outcome.exit == 0, outcome
    run("compare", move.source.path, move.target.path)


def test_a_very_big_value_is_copied_after_a_reconnect(cluster):
    move = Move(server(cluster), cluster(1).form())
    value = random.randbytes(17_000_000)
    with move.ready("--max-pause", "10") as process:
        move.target.ok(0, "CLIENT", "PAUSE", 60_000, "WRITE")
        move.source.ok(0, "SET", "first", value)
        wait_until(lambda: move.target.info(0, "clients")["blocked_clients"] == "1", "the value is read")
        lines = move.source.ok(0, "CLIENT", "LIST").splitlines()
        [reader] = [line for line in lines if " name= " in line and re.search("cmd=(pexpiretime|pttl)", line)]
        assert move.source.ok(0, "CLIENT", "KILL", "ID", re.match(r"id=(\d+)", reader)[1]) == 1
        move.target.ok(0, "CLIENT", "UNPAUSE")
        move.source.ok(0, "SET", "second", value)
        outcome = confirm(process)
    assert outcome.exit == 0, outcome
    run("compare", move.source.path, move.target.path)
