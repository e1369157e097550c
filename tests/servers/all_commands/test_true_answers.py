"""Answers that a user can act on: pasted addresses work, numbers are current, and one hint is enough."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from pathlib import Path

import pytest

from clusterboot.topology import load
from tests.harness.cli import run
from tests.harness.resp import Connection
from tests.servers.backups import STANDALONE, Clusters
from tests.servers.backups import cluster as cluster
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, problems

HOSTNAME = ("--cluster-announce-hostname", "localhost")


def column(nodes_text: str, port: int) -> str:
    """Return a node's address as it appears in CLUSTER NODES or nodes.conf."""
    return next(line.split()[1] for line in nodes_text.splitlines() if f":{port}@" in line)


def own_columns(nodes: Nodes) -> list[str]:
    return [column(nodes.ok(index, "CLUSTER", "NODES"), port) for index, port in enumerate(nodes.ports)]


def names_in(text: str) -> list[str]:
    return sorted(node.address for node in load(text, "t.yaml").nodes)


def write(nodes: Nodes, index: int, database: int, key: str) -> None:
    with Connection(nodes.addresses[index]) as client:
        assert client.call_all([("SELECT", database), ("SET", key, "x")]) == ["OK", "OK"]


@pytest.mark.parametrize("server_kind", ["redis70", "valkey91"], indirect=True)
def test_the_address_column_of_cluster_nodes_is_an_address(server_kind: str, cluster: Clusters) -> None:
    pair = cluster(2, *HOSTNAME, kind=server_kind).form()
    first, second = own_columns(pair)
    assert first.endswith(",localhost")
    saved = column((pair.servers.home(0) / "nodes.conf").read_text(), pair.ports[0])
    for words in ((first, second), ("--nodes", f"{saved},{second}"), ("--from", saved)):
        assert names_in(run("init", "-", *words).out) == sorted(pair.addresses)
    assert run("status", first, "-o", "json").json()["ready"]
    pasted = pair.folder / "pasted.yaml"
    pasted.write_text(f"version: 1\nnodes:\n  - {saved}\n  - {second}\n")
    assert pair.id(1) in run("call", pasted, "--node", second, "--", "CLUSTER", "MYID").out
    target = cluster(1, kind=server_kind).form()
    pair.on_key("k", "SET", "k", "x")
    assert target.restore(second).json()["keys"] == 1


def test_take_over_finds_a_primary_by_its_address_column(cluster: Clusters) -> None:
    pair = cluster(2, *HOSTNAME, kind="valkey91", node_timeout=1000).form(replicas=1)
    primary = own_columns(pair)[0]
    pair.servers.kill(0)
    planned = pair.up(pair.path, "--rebalance", "--take-over", primary, "--dry-run", "-o", "json").json()
    assert [(step["node"], step["peer"]) for step in planned["plan"]["steps"]] == [(*pair.addresses[::-1],)]


def test_one_restart_is_enough_for_a_new_primary_that_lacks_databases_and_memory(start: Start) -> None:
    options = [["--cluster-databases", "16"], ["--maxmemory", "1"]]
    pair = start(2, kind="valkey91", node_timeout=1000, extra=lambda index: options[index])
    pair.up(pair.file(nodes=pair.addresses[:1]))
    for database in (1, 2, 3):
        write(pair, 0, database, "a")  # slot 15495
    file = pair.file()
    refused = problems(pair.up(file, "--rebalance", "-o", "json", exit=3))
    assert [problem["code"] for problem in refused] == ["too-few-databases", "too-little-memory"]
    [needed] = re.findall(r"set cluster-databases to (\d+)", refused[0]["unless"])
    assert needed == "16"

    options[1] = ["--cluster-databases", needed]
    with suppress(ConnectionError):
        pair.call(1, "SHUTDOWN", "SAVE")
    pair.servers.processes[1].wait(30)
    pair.servers.restart(1)
    pair.ready_up(file, "--rebalance")
    assert [*pair.info(1, "keyspace")] == ["db1", "db2", "db3"]


def test_a_standalone_server_keeps_all_its_databases_as_a_cluster_node(cluster: Clusters) -> None:
    server = cluster(1, *STANDALONE, kind="valkey91")
    write(server, 0, 1, "a")
    [problem] = problems(server.up(server.file(), "-o", "json", exit=5))
    assert problem["unless"].startswith("set 'cluster-enabled yes' and 'cluster-databases 16'")


def test_restore_names_the_databases_of_all_sources_at_once(cluster: Clusters) -> None:
    sources = cluster(2, *STANDALONE, kind="valkey91")
    write(sources, 0, 1, "a")
    write(sources, 1, 5, "b")
    target = cluster(1, kind="valkey91").form()
    [refusal] = problems(target.restore(*sources.addresses, exit=3))
    [needed] = re.findall(r"'cluster-databases (\d+)'", refusal["hint"])
    target = cluster(1, "--cluster-databases", needed, kind="valkey91").form()
    assert target.restore(*sources.addresses).json()["keys"] == 2


def test_restore_names_all_obstacles_of_its_target_at_once(cluster: Clusters) -> None:
    source, target = cluster(1, *STANDALONE), cluster(1).form()
    write(target, 0, 0, "a")
    target.ok(0, "ACL", "SETUSER", "default", "-restore")
    assert sorted(target.restore(source.address, exit=5).codes()) == ["no-permission", "target-has-keys"]


@pytest.mark.about("forming")
def test_a_ready_result_has_the_keys_and_memory_of_a_replica_after_its_sync(
    server_kind: str, cluster: Clusters
) -> None:
    pair = cluster(2, kind=server_kind)
    pair.up(pair.file(nodes=pair.addresses[:1]))
    size = 8 * 2**20
    pair.ok(0, "SETRANGE", "big", size, "x")
    rows = pair.ready_up(pair.file(replicas=1), "-o", "json").json()["nodes"]
    assert [(row["role"], row["keys"]) for row in rows] == [("primary", 1), ("replica", 1)]
    assert rows[1]["memory"] > size


@pytest.mark.about("clusterboot")
@pytest.mark.parametrize("password", [None, "hunter2"])
def test_two_clusters_with_keys_are_merged_as_the_hint_says(
    server_kind: str, password: str | None, cluster: Clusters, tmp_path: Path
) -> None:
    ours, other = (cluster(2, kind=server_kind).form() for _ in range(2))
    for key in "ab":  # one in each shard
        other.on_key(key, "SET", key, "other")
    ours.on_key("both", "SET", "both", "ours")
    other.on_key("both", "SET", "both", "other")
    login = {"auth": {"password": password}} if password else {}
    for nodes in (ours, other) if password else ():
        nodes.configure({"requirepass": "hunter2"})
    file = ours.file("merged.yaml", nodes=ours.addresses + other.addresses, **login)
    refused = ours.up(file, exit=3, env={"COLUMNS": "1000"}).err
    assert "remove {} and {} from 'nodes'".format(*other.addresses) in refused
    assert "hunter2" not in refused

    ours.file("merged.yaml", **login)
    if password:
        assert "list {} and {} in a new file source-1.yaml".format(*other.addresses) in refused
        other.file("source-1.yaml", **login)
    [line] = re.findall(r"^ +clusterboot (restore .*)", refused, re.MULTILINE)
    run(*shlex.split(line), cwd=tmp_path)
    for address in (*ours.addresses, *other.addresses) if password else ():
        with Connection(address) as client:
            client.call_all([("AUTH", password), ("CONFIG", "SET", "requirepass", "")])
    assert [ours.on_key(key, "GET", key) for key in ("a", "b", "both")] == ["other", "other", "ours"]
    assert [other.on_key(key, "GET", key) for key in ("a", "b", "both")] == ["other"] * 3
