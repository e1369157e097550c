"""`restore` from old backups, AOFs, other servers and settings, part of a source, big keys."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest
import redis

from clusterboot.core.keys.dumps import expanded_memory
from tests.clients.load import Data
from tests.servers.backups import LIBRARY, STANDALONE, release
from tests.servers.backups import cluster as cluster
from tests.servers.pool import finish, problems, read_until

# Written by clusterboot 5220459f from three shards of Redis 7.0, with LIBRARY and these keys for N below 20.
OLD_BACKUP = Path(__file__).with_name("backup-5220459f")
OLD_KEYS = {
    "GET string:N": "N",
    "PEXPIRETIME string:N": 4_102_444_800_123,
    "HGETALL hash:N": ["field", "N"],
    "LRANGE list:N 0 -1": ["first", "N"],
    "SMEMBERS set:N": ["N"],
    "ZRANGE zset:N 0 -1 WITHSCORES": ["member", "N"],
    "XRANGE stream:N - +": [["1-1", ["field", "N"]]],
}


@pytest.mark.parametrize("kind", ["redis70", "valkey91"])
def test_a_backup_with_manifest_version_1_is_restored_completely(cluster, kind):
    target = cluster(2, kind=kind).form()
    document = target.restore(OLD_BACKUP).json()
    assert (document["keys"], document["warnings"], target.keys()) == (120, [], 120)
    assert target.on_primaries("FCALL", "answer", 0) == [42, 42]
    for number in map(str, range(20)):
        for command, expected in OLD_KEYS.items():
            words = command.replace(":N", f":{number}").split()
            assert str(target.on_key(words[1], *words)) == str(expected).replace("N", number)


def test_the_hint_for_an_aof_leads_to_all_its_writes(cluster, tmp_path):
    source = cluster(1, *STANDALONE, "--appendonly", "yes", "--appendfsync", "always", kind="redis70")
    target, data = cluster(1, kind="redis70").form(), Data(500)
    data.fill(source.address, standalone=True)
    [base] = Path(source.ok(0, "CONFIG", "GET", "dir")[1]).glob("*/*.rdb")
    [problem] = problems(target.restore(base, exit=3))
    line = problem["hint"].splitlines()[-1].replace("&& redis-server", f"&& exec {source.servers.binary}")
    with subprocess.Popen(["sh", "-c", line], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            read_until(server, server.stdout, "to accept connections")
        finally:
            server.send_signal(signal.SIGINT)
            server.communicate()
    target.restore(tmp_path / "aof/dump.rdb")
    assert data.compare(target.address) == []


def test_keys_from_redis_outlive_a_relaxed_valkey(cluster, tmp_path):
    source = cluster(1, kind="redis810").form()
    target = cluster(2, "--appendonly", "yes", "--enable-debug-command", "yes", kind="valkey91").form(
        replicas=1
    )
    source.ok(0, "HSET", "cart", "field", "value")
    source.ok(0, "SET", "big", big := os.urandom(2**20).hex())
    source.backup()
    target.obey(target.path, *problems(target.restore(source.path, exit=3)))
    assert target.restore(tmp_path / "backup", "--dry-run").json()["keys"] == 2
    source.ok(0, "HEXPIRE", "cart", 1000, "FIELDS", 1, "field")
    source.backup("with-ttl")
    assert target.restore(tmp_path / "with-ttl", exit=3).codes() == ["versions-cannot-load"]
    assert "'cart'" in problems(target.restore(source.path, exit=3))[0]["message"]
    source.ok(0, "DEL", "cart")  # after HPERSIST, a hash would keep its encoding
    source.ok(0, "HSET", "cart", "field", "value")
    target.ok(1, "CONFIG", "SET", "rdb-version-check", "strict")
    assert target.restore(source.path).json()["warnings"] == []
    target.configure({"rdb-version-check": "strict"})
    assert target.ok(1, "DBSIZE") == 2
    target.ok(0, "DEBUG", "LOADAOF")
    assert (target.ok(0, "HGET", "cart", "field"), target.ok(0, "GET", "big")) == ("value", big)


def test_a_dry_run_finds_a_library_that_the_target_cannot_load_and_loads_none(cluster):
    source, target = cluster(1, *STANDALONE, kind="redis70"), cluster(1, kind="redis810").form()
    source.ok(0, "FUNCTION", "LOAD", f"{LIBRARY} return")
    assert target.restore(source.address, "--dry-run").json()["libraries"] == 1
    source.ok(
        0, "FUNCTION", "LOAD", "REPLACE", f"{LIBRARY} if redis.REDIS_VERSION_NUM > 0x80000 then gone() end"
    )
    [problem] = problems(target.restore(source.address, "--dry-run", exit=3))
    assert "cannot load the library orders" in problem["message"]
    assert target.ok(0, "FUNCTION", "LIST") == []


def store_intsets(nodes):
    nodes.ok(0, "SADD", "{set}", *range(4000))
    nodes.ok(0, "EVAL", "for n = 2, 200 do redis.call('COPY', KEYS[1], KEYS[1] .. n) end", 1, "{set}")


@pytest.mark.parametrize("rule", ["+config", "-config"])
def test_tuned_encodings_cause_neither_refusals_nor_evictions(cluster, tmp_path, rule):
    limit = ("--maxmemory", "15mb", "--maxmemory-policy", "allkeys-lru")
    tuned = cluster(1, "--set-max-intset-entries", "5000", *limit, kind="redis70").form()
    plain = cluster(1, *limit, kind="redis70").form()
    store_intsets(tuned)
    tuned.ok(0, "ACL", "SETUSER", "default", rule)
    assert plain.restore(tuned.path, "--dry-run", exit=3).codes() == ["too-little-memory"]
    assert plain.restore(tuned.path, exit=3 if rule == "+config" else 5).codes() == ["too-little-memory"]
    assert plain.info(0, "stats")["evicted_keys"] == "0"
    tuned.backup()
    tuned.ok(0, "FLUSHALL")
    assert tuned.restore(tmp_path / "backup").json()["keys"] == 200


def test_a_flush_fails_the_run_and_the_resumed_run_keeps_to_the_selection(cluster):
    source, target = cluster(1, *STANDALONE), cluster(1).form()
    source.ok(0, "SET", "tenant 1:0", "another database")
    script = (
        "redis.call('SELECT', 3) for n = 1, 8000 do redis.call('SET', 'tenant ' .. n % 2 .. ':' .. n, n) end"
    )
    source.ok(0, "EVAL", script, 0)
    with target.held_restore(source.address, "--database", "3", "--match", "tenant 1:*") as process:
        target.ok(0, "FLUSHALL")
        release(process)
        outcome = finish(process)
    assert (outcome.exit, outcome.codes()) == (5, ["keys-missing"])
    target.obey(target.path, *problems(outcome))
    assert {*target.ok(0, "KEYS", "*")} == {f"tenant 1:{number}" for number in range(1, 8000, 2)}


def test_big_keys_among_small_ones_all_arrive(cluster):
    source, target = cluster(1, *STANDALONE, "--rdbcompression", "no"), cluster(2).form()
    source.ok(0, "EVAL", "for n = 1, 500 do redis.call('SET', n, n) end", 0)
    for key in "abcd":
        source.ok(0, "SETRANGE", key, 20_000_000, key)
    assert target.restore(source.address).json()["keys"] == target.keys() == 504
    assert [target.on_key(key, "GETRANGE", key, 20_000_000, -1) for key in "abcd"] == [*"abcd"]


@pytest.mark.about("forming")
@pytest.mark.parametrize("compression", ["yes", "no"])
def test_a_dump_shows_how_big_its_value_gets_with_default_settings(server_kind, cluster, compression):
    nodes = cluster(2, *STANDALONE, "--rdbcompression", compression, kind=server_kind)
    with (
        redis.Redis(port=nodes.ports[0], protocol=2) as tuned,
        redis.Redis(port=nodes.ports[1], protocol=2) as plain,
    ):
        for setting in ("hash-max-ziplist-entries", "zset-max-ziplist-entries", "set-max-intset-entries"):
            tuned.config_set(setting, 5000)
        tuned.config_set("list-compress-depth", 1)
        members = {f"member {number}": number for number in range(3000)}
        tuned.hset("hash", mapping=members)
        tuned.zadd("zset", members)
        tuned.sadd("set", *members.values())
        tuned.rpush("list", *(name * 20 for name in members))
        tuned.set("string", "x" * 2**20)
        for key in tuned.scan_iter():
            plain.restore(key, 0, dump := tuned.dump(key))
            assert 0.75 < expanded_memory(dump, compresses_lists=False) / plain.memory_usage(key, 0) < 5, key
