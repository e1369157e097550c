"""`restore` and `migrate` into a standalone server, also as the way back from a migration."""

from __future__ import annotations

import random

import pytest

from tests.clients.load import Data
from tests.harness.cli import run
from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.servers import AOF, RDB
from tests.servers.acl_users import SECRET
from tests.servers.backups import LIBRARY
from tests.servers.backups import cluster as cluster
from tests.servers.disks import break_disk, keys_after_crash
from tests.servers.migrate.moves import (
    FENCE,
    Move,
    as_target,
    calls,
    confirm,
    hint,
    printed,
    quorums,
    server,
)
from tests.servers.migrate.test_migrate import documented_rules, migrate_under_load
from tests.servers.pool import problems

OPTION = "--to-standalone"


@pytest.mark.parametrize(("kind", "disk"), [("redis62", AOF), ("redis810", AOF), ("valkey91", RDB)])
def test_to_a_cluster_back_and_there_again_nothing_is_lost_and_nothing_returns(cluster, kind, disk):
    old = as_target(server(cluster, *disk, kind=kind, replicas=1))
    new = cluster(3, *disk, kind=kind).form()
    away = Move(old, new, "--existing", "discard")
    application = away.application(big=10_000)
    migrate_under_load(away, application)

    back = Move(new, old, "--existing", "discard", OPTION)
    application.turn_around()
    fenced = back.run(exit=3)
    assert (fenced.codes(), fenced.json()["fenced"]) == (["target-not-writable"], False)
    run(*printed(hint(fenced), "migrate"))
    old.ok(0, "SET", "{g1}deleted since", 1)
    outcome = migrate_under_load(back, application)
    assert outcome.codes("warnings") == []
    assert outcome.json()["deleted"] >= 1
    assert (quorums(old), quorums(new)) == ([0, 0], [FENCE] * 3)

    application.turn_around()
    run("migrate", new.path, "--undo")
    migrate_under_load(away, application)


@pytest.mark.parametrize("disk", [RDB, AOF])
def test_after_a_crash_the_server_and_its_replica_have_exactly_the_migrated_keys(cluster, disk):
    move = Move(cluster(2).form(), as_target(server(cluster, *disk, replicas=1)), OPTION)
    Data(500).fill(move.source.address)
    move.target.ok(0, "SET", "deleted since", 1)
    wait_until(lambda: move.target.call(0, "SAVE") == "OK", "the key is on disk")
    assert move.run("--existing", "discard").codes("warnings") == []
    assert keys_after_crash(move.target) == [500, 500]
    move.target.servers.restart(0)
    run("compare", move.source.path, move.target.path)


def test_an_old_dump_and_old_functions_get_a_warning(cluster):
    move = Move(server(cluster), as_target(server(cluster)), OPTION, "--existing", "discard")
    move.source.ok(0, "SET", "order", 1)
    move.target.ok(0, "SET", "deleted since", 1)
    move.target.ok(0, "FUNCTION", "LOAD", LIBRARY)
    move.target.ok(0, "BGSAVE")
    assert move.run().codes("warnings") == ["disk-outdated", "functions-differ"]


def test_from_one_redis_to_one_valkey_keys_may_span_slots(cluster, monkeypatch):
    monkeypatch.setenv("OPS", SECRET)
    source, target = server(cluster, kind="redis70"), server(cluster, kind="valkey91")
    target.ok(0, "ACL", "SETUSER", "ops", "on", f">{SECRET}", "-@all", *documented_rules("migrate-target"))
    move = Move(source, as_target(target, auth={"username": "ops", "password_env": "OPS"}), OPTION)
    source.ok(0, "RPUSH", "done", random.randbytes(20_000))
    source.ok(0, "RPUSH", "jobs", *range(10))
    source.ok(0, "MGET", "a", "b")
    with move.ready() as process:
        for length in range(2, 6):
            source.ok(0, "RPOPLPUSH", "jobs", "done")
            wait_until(lambda length=length: target.ok(0, "LLEN", "done") == length, "followed")
        outcome = confirm(process)
    assert outcome.exit == 0, outcome
    assert "commands-limited" not in outcome.codes("warnings")
    assert calls(target, "rpoplpush") == 3
    run("compare", source.path, target.path)


def test_a_cluster_and_its_backup_are_restored_into_one_server(cluster):
    source, target = cluster(2).form(), as_target(server(cluster, *RDB, replicas=1))
    Data(500).fill(source.address)
    source.on_primaries("FUNCTION", "LOAD", LIBRARY)
    source.backup()
    for origin in (source.path, source.folder / "backup"):
        target.ok(0, "FLUSHALL")
        assert target.restore(origin, OPTION).codes("warnings") == []
        run("compare", source.path, target.path)
    assert target.ok(0, "FCALL", "answer", 0) == 42
    refused = target.restore(source.path, OPTION, exit=3)
    assert refused.codes() == ["target-has-keys"]
    assert "replace" not in hint(refused)
    assert keys_after_crash(target) == [500, 500]


@pytest.mark.smoke
def test_without_the_option_nothing_is_written_and_no_line_adds_it(cluster):
    source, target = server(cluster), as_target(server(cluster))
    source.ok(0, "SET", "order", "new")
    target.ok(0, "SET", "order", "old")
    for words in (("restore", "--existing", "replace"), ("migrate", "--yes", "--existing", "discard")):
        outcome = run(*words, source.path, target.path, "-o", "json", exit=5)
        assert outcome.codes() == ["cluster-disabled"]
        assert "clusterboot" not in hint(outcome)
    assert target.ok(0, "GET", "order") == "old"
    run(*words, source.path, target.path, OPTION)
    assert target.ok(0, "GET", "order") == "new"


@pytest.mark.parametrize(
    "words", [("restore", "--existing", "replace"), ("migrate", "--yes", "--existing", "discard")]
)
def test_a_wrong_target_is_refused_before_any_change(cluster, words):
    source, target = as_target(server(cluster)), as_target(server(cluster, replicas=1))
    source.ok(0, "DEBUG", "POPULATE", 1000, "key", 5000)

    def refusal(path):
        outcome = run(*words, source.address, path, OPTION, "-o", "json", exit=None)
        assert not outcome.json()["changed"]
        assert "clusterboot status" not in hint(outcome)
        return outcome.exit, *outcome.codes()

    assert refusal(source.path) == (3, "named-twice")
    assert refusal(target.file("replica.yaml", nodes=target.addresses[1:])) == (3, "target-not-writable")
    assert refusal(target.file("both.yaml")) == (2, "usage")
    assert refusal(target.address) == (2, "usage")
    assert refusal(cluster(1).file("cluster.yaml")) == (2, "usage")
    target.ok(0, "CONFIG", "SET", "min-replicas-to-write", 2)
    assert refusal(target.path) == (5, "target-not-writable")
    target.ok(0, "CONFIG", "SET", "min-replicas-to-write", 0, "maxmemory", "4mb")
    assert refusal(target.path) == (3, "too-little-memory")
    assert target.ok(0, "DBSIZE") == 0


def test_restore_copies_all_databases_and_migrate_discards_none_but_the_first(cluster):
    source, target = server(cluster), as_target(server(cluster, "--databases", "4"))
    with Connection(source.address) as client:
        client.call_all([("SET", "a", 1), ("SELECT", 5), ("SET", "b", 1)])
        assert "'databases 6'" in hint(target.restore(source.path, OPTION, exit=3))
        client.call("SWAPDB", 5, 3)
        target.restore(source.path, OPTION)
        run("compare", source.path, target.path)
        client.call_all([("SELECT", 3), ("FLUSHDB",)])
    outcome = Move(source, target, OPTION).run("--existing", "discard", exit=3)
    assert (outcome.codes(), "db3" in target.info(0, "keyspace")) == (["target-has-keys"], True)


def test_a_replica_that_takes_over_from_the_target_stops_the_cutover(cluster):
    move = Move(server(cluster), as_target(server(cluster, replicas=1)), OPTION)
    with move.ready() as process:
        move.target.ok(1, "REPLICAOF", "NO", "ONE")
        outcome = confirm(process)
    assert outcome.codes() == ["primary-changed"]
    move.assert_source_serves(outcome)


def test_the_hint_for_a_replica_that_cannot_save_reaches_that_replica(cluster):
    source = server(cluster)
    target = as_target(server(cluster, *RDB, "--stop-writes-on-bgsave-error", "no", replicas=1))
    source.ok(0, "SET", "order", 1)
    break_disk(target, 1)
    [error] = problems(target.restore(source.path, OPTION, exit=5))
    line = f"redis-cli -h 127.0.0.1 -p {target.ports[1]} BGSAVE SCHEDULE"
    assert (error["code"], error["commands"][0]) == ("save-failed", line)
    assert line in error["hint"]


def test_a_worker_that_still_waits_on_the_old_server_gets_no_job_twice(cluster):
    move = Move(server(cluster), as_target(server(cluster)), OPTION)
    move.source.ok(0, "RPUSH", "jobs", "first")
    with Connection(move.target.address) as worker:
        worker.send("BLPOP", "jobs", 0)
        wait_until(lambda: move.target.info(0, "clients")["blocked_clients"] == "1", "it waits")
        assert move.run(exit=3).codes() == ["target-in-use"]
    move.run()
    assert move.target.ok(0, "LRANGE", "jobs", 0, -1) == ["first"]


def test_the_memory_of_discarded_keys_counts_as_free(cluster):
    move = Move(server(cluster), as_target(server(cluster, "--maxmemory", "20mb")), OPTION)
    move.source.ok(0, "DEBUG", "POPULATE", 12_000, "new", 900)
    move.target.ok(0, "DEBUG", "POPULATE", 12_000, "old", 900)
    assert move.run("--existing", "discard").json()["deleted"] == 12_000
