"""`compare` finds every planted difference, and no others, whatever the versions and encodings."""

from __future__ import annotations

import pytest

from tests.clients.load import Data
from tests.harness.cli import run
from tests.harness.marked import wait_until
from tests.harness.resp import Connection, Error
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import server

_MANY = [f"element {number}" * 40 for number in range(2500)]  # more than a megabyte


def _key(name, size):
    """Return the commands that make a key of each type, with `size` elements."""
    items = _MANY[:size]
    return {
        "string": [("SET", name, "".join(items))],
        "list": [("RPUSH", name, *items)],
        "set": [("SADD", name, *items)],
        "hash": [("HSET", name, *(word for item in items for word in (item, 1)))],
        "zset": [("ZADD", name, *(word for index, item in enumerate(items) for word in (index + 0.1, item)))],
        "stream": [
            *(("XADD", name, f"{index}-1", "n", item) for index, item in enumerate(items)),
            ("XGROUP", "CREATE", name, "g", 0),
            ("XREADGROUP", "GROUP", "g", "a", "COUNT", size - 1, "STREAMS", name, ">"),
        ],
    }


def _changes(size):
    """Return, by type, commands that each change the end of a key, with KEY for its name."""
    last = _MANY[size - 1]
    return {
        "string": [("APPEND", "KEY", "x"), ("EXPIRE", "KEY", 1000), ("DEL", "KEY")],
        "list": [("LSET", "KEY", -1, "x"), ("RPUSH", "KEY", "x"), ("SET", "KEY", "x")],
        "set": [("SADD", "KEY", "x"), ("SREM", "KEY", last)],
        "hash": [("HSET", "KEY", last, 2), ("HSET", "KEY", "x", 1), ("HDEL", "KEY", last)],
        "zset": [("ZINCRBY", "KEY", 1e-9, last), ("ZADD", "KEY", "inf", "x")],
        "stream": [
            ("XDEL", "KEY", f"{size - 1}-1"),
            ("XSETID", "KEY", f"{size}-1"),
            ("XACK", "KEY", "g", f"{size - 2}-1"),
            ("XCLAIM", "KEY", "g", "b", 0, f"{size - 2}-1"),
            ("XGROUP", "SETID", "KEY", "g", "$"),
            ("XGROUP", "CREATE", "KEY", "other", 0),
        ],
    }


def compare(source, target, exit):  # noqa: A002
    return run("compare", source.path, target.path, "-o", "json", exit=exit).json()


def send(nodes, commands):
    with Connection(nodes.address) as connection:
        assert not [reply for reply in connection.call_all(commands) if isinstance(reply, Error)]


@pytest.mark.parametrize("size", [3, len(_MANY)])
@pytest.mark.parametrize(("old", "new"), [("redis62", "valkey91"), ("redis810", "redis70")])
def test_each_planted_difference_is_found_and_encodings_do_not_count(cluster, old, new, size):
    source, target = server(cluster, "--slowlog-max-len", "1000", kind=old), cluster(1, kind=new).form()
    for kind, changes in _changes(size).items():
        for nodes in (source, target):
            send(
                nodes,
                [("FLUSHALL",), *(words for name in range(len(changes)) for words in _key(name, size)[kind])],
            )
        send(source, [("CONFIG", "SET", "slowlog-log-slower-than", 0), ("SLOWLOG", "RESET")])
        assert compare(source, target, 0)["keys"] == len(changes)
        dumped = ["DUMP", "0"] in [entry[3] for entry in source.ok(0, "SLOWLOG", "GET", 1000)]
        assert dumped == (size == 3)  # a DUMP of a big key would block the server
        send(
            target,
            [[name if word == "KEY" else word for word in words] for name, words in enumerate(changes)],
        )
        for sides in ((source, target), (target, source)):
            assert {row["key"] for row in compare(*sides, 6)["differences"]} == {
                *map(str, range(len(changes)))
            }, kind


def test_field_ttls_count_but_idle_consumers_and_cached_counts_do_not(cluster):
    sides = source, target = server(cluster, kind="redis810"), server(cluster, kind="valkey91")
    for nodes in sides:
        send(nodes, [*_key("s", 3)["stream"], ("PFADD", "visitors", 1), ("HSET", "h", "a", 1, "b", 2)])
        send(nodes, [("HEXPIRE", "h", 1000, "FIELDS", 1, "a")])
    send(target, [("PFCOUNT", "visitors"), ("XGROUP", "CREATECONSUMER", "s", "g", "idle")])
    compare(source, target, 0)
    for change in (("HPERSIST", "h", "FIELDS", 1, "a"), ("HEXPIRE", "h", 2000, "FIELDS", 1, "a")):
        send(target, [change])
        assert compare(source, target, 6)["differences"] == [
            {"key": "h", "database": 0, "difference": "the TTL differs"}
        ]


@pytest.mark.parametrize("kind", ["redis810", "valkey91"])
def test_a_hash_whose_fields_have_all_expired_counts_as_missing(cluster, kind):
    source, target = server(cluster, kind=kind), server(cluster, kind=kind)
    send(
        source,
        [("DEBUG", "SET-ACTIVE-EXPIRE", 0), ("HSET", "h", "a", 1), ("HPEXPIRE", "h", 1, "FIELDS", 1, "a")],
    )
    send(source, [("HSET", "lasting", "a", 1), ("HEXPIRE", "lasting", 100, "FIELDS", 1, "a")])
    for sides, side in (((source, target), "source"), ((target, source), "target")):
        assert compare(*sides, 6)["differences"] == [
            {"key": "lasting", "database": 0, "difference": f"only in the {side}"}
        ]


@pytest.mark.about("moving")
@pytest.mark.every_version
def test_a_restored_cluster_is_equal_and_nothing_is_written(server_kind, cluster):
    source, target = cluster(3, kind=server_kind).form(), cluster(4, kind=server_kind).form(replicas=1)
    data = Data(5000)
    data.fill(source.address)
    target.restore(source.path)
    changes = [nodes.info(0, "persistence")["rdb_changes_since_last_save"] for nodes in (source, target)]
    target.path = target.addresses[3]  # any member stands for its cluster
    assert compare(source, target, 0)["keys"] == data.keys
    assert changes == [
        nodes.info(0, "persistence")["rdb_changes_since_last_save"] for nodes in (source, target)
    ]


def test_the_first_differences_are_named_as_text_in_all_databases(cluster):
    source, target = server(cluster), cluster(2).form()
    send(source, [("SELECT", 5), ("SET", b"\x1b[31m\xff[red]", 1)])
    outcome = run("compare", source.path, target.path, exit=6)
    assert rf"'\x1b[31m\udcff[red]' in database 5: only in {source.path}" in outcome.out
    send(source, [("SET", f"order:{number}", 1) for number in range(1500)])
    outcome = run("compare", target.path, source.path, exit=6)
    assert (outcome.out.count("·"), "1,501 keys differ" in outcome.out) == (10, True), outcome
    assert "1,501 keys differ" in run("compare", source.path, target.path, "-q", exit=6).err
    assert run("compare", target.address, target.path, "-o", "json", exit=3).codes() == ["named-twice"]


def test_evictions_are_named_if_they_can_explain_missing_keys(cluster):
    cache, copy = server(cluster, "--maxmemory-policy", "allkeys-random"), server(cluster)
    for nodes in (cache, copy):
        nodes.ok(0, "DEBUG", "POPULATE", 20)
    cache.ok(0, "DEL", "key:0")
    assert compare(cache, copy, 6)["warnings"] == []
    cache.ok(0, "CONFIG", "SET", "maxmemory", 1)
    wait_until(lambda: cache.ok(0, "DBSIZE") == 0, "the keys are evicted")
    for sides in ((cache, copy), (copy, cache)):
        [problem] = compare(*sides, 6)["warnings"]
        assert (problem["code"], problem["node"]) == ("keys-evicted", cache.address)
        assert "19 of the 20 keys" in problem["message"]
    copy.ok(0, "FLUSHALL")
    assert compare(cache, copy, 0)["warnings"] == []


@pytest.mark.parametrize("kind", ["redis810", "valkey91"])
def test_keys_in_a_database_that_the_other_side_lacks_are_named(cluster, kind):
    standalone, sharded = server(cluster, kind=kind), cluster(1, kind=kind).form()
    with Connection(standalone.address) as client:
        client.call_all([("SELECT", 1), ("SET", "stray", 1), ("HSET", "cart", "apples", 1)])
    for sides in ((standalone.path, sharded.path), (sharded.path, standalone.path)):
        differences = run("compare", *sides, "-o", "json", exit=6).json()["differences"]
        assert sorted((row["key"], row["database"]) for row in differences) == [("cart", 1), ("stray", 1)]
