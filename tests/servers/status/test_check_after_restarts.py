"""After a restart, the check tells lost keys from keys that clients have deleted, or never wrote."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from tests.harness.ready import wait_ready
from tests.harness.resp import Connection
from tests.harness.servers import AOF, RDB
from tests.servers.disks import QUICK
from tests.servers.pool import problems, run

# No election starts with this timeout, however long a check takes.
NO_ELECTION = 300_000
# A full sync waits as long as the test needs. A delay of more than 600 s would be a hold.
SLOW_SYNCS = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "500"}
# A hash tag in each third of the slots.
TAGS = ("{b}", "{c}", "{a}")


def send(nodes, index, commands):
    with Connection(nodes.addresses[index]) as connection:
        return connection.call_all([command.split() for command in commands])


def write(nodes, index, numbers, value="old", tag=""):
    assert set(send(nodes, index, [f"SET {tag}key:{number} {value}" for number in numbers])) == {"OK"}


def wait_serving(nodes, index):
    nodes.until(lambda: "cluster_state:ok" in nodes.ok(index, "CLUSTER", "INFO"), "it serves")


def level(file):
    return run("status", file, "--check", "-o", "json", exit=None).json()["health"]


def check_when_ready(file):
    """Return the level of the check, and its warnings. A busy machine may make any node slow."""
    outcome = run("status", file, "--check", "--wait", "60", "-o", "json", exit=None)
    assert outcome.json()["ready"], outcome
    return outcome.json()["health"], [code for code in outcome.codes("warnings") if code != "node-slow"]


@pytest.mark.about("forming")
def test_a_replica_with_finished_jobs_is_critical_only_after_a_flush(start, server_kind):
    nodes = start(2, kind=server_kind, node_timeout=NO_ELECTION, extra=AOF)
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    write(nodes, 0, range(200))
    nodes.wait_replicated(0)
    nodes.shut_down(1)
    send(nodes, 0, [f"DEL key:{number}" for number in range(200)])
    for setting, value in SLOW_SYNCS.items():
        nodes.ok(0, "CONFIG", "SET", setting, value)
    nodes.until(lambda: int(nodes.info(0, "server")["uptime_in_seconds"]) > 2, "the primary is the older one")
    nodes.servers.restart(1)
    nodes.until(lambda: "wait_bgsave" in nodes.ok(0, "INFO", "replication"), "the replica waits")
    nodes.until(lambda: nodes.why_not_ready(mesh_only=True) is None, "they see each other")
    wait_serving(nodes, 1)
    assert nodes.ok(1, "DBSIZE") == 200

    assert level(file) == "warning", "the queue is empty"
    write(nodes, 0, range(200, 400))
    assert level(file) == "warning", "it has other jobs"
    run("up", file, "--dry-run")
    nodes.until(lambda: "  not in sync\n" in run("status", file, exit=4).out, "its row says so")

    nodes.ok(0, "FLUSHALL")
    write(nodes, 0, range(200, 400))
    assert level(file) == "critical"


@pytest.mark.about("forming")
def test_a_replica_whose_link_broke_long_before_a_clean_restart_is_not_promoted(start, server_kind):
    nodes = start(2, kind=server_kind, node_timeout=NO_ELECTION, extra=(*RDB, "--repl-backlog-ttl", "1"))
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    write(nodes, 0, range(100))
    nodes.wait_replicated(0)
    nodes.ok(1, "CONFIG", "SET", "masterauth", "wrong")
    nodes.ok(1, "CLIENT", "KILL", "TYPE", "master")

    def has_lost_its_history():
        link_down = int(nodes.info(1, "replication").get("master_link_down_since_seconds", "0"))
        return link_down > 2 and nodes.info(0, "replication")["repl_backlog_active"] == "0"

    nodes.until(has_lost_its_history, "the primary has dropped its backlog")
    write(nodes, 0, range(200), "new")
    assert level(file) == "warning", "the primary never stopped"

    nodes.shut_down(0)
    nodes.servers.restart(0)
    wait_serving(nodes, 0)
    nodes.configure(SLOW_SYNCS | {"repl-diskless-sync-delay": "3600"})
    status = run("status", file, "-o", "json", exit=None)
    [problem] = problems(status, "reasons", "replica-newer")
    assert "may just be outdated" in problem["message"]
    assert "TAKEOVER" not in status.out

    # As `explain` says for an outdated replica.
    nodes.ok(1, "CONFIG", "SET", "masterauth", "")
    nodes.configure({"repl-diskless-sync-delay": "0"})
    wait_ready(nodes.addresses)
    assert send(nodes, 1, ["READONLY", "GET key:0", "DBSIZE"]) == ["OK", "new", 200]


@pytest.mark.about("moving")
def test_a_crash_with_rdb_files_is_a_warning_whose_hint_restores_only_that_shard(start, server_kind):
    extra = (*RDB, "--repl-diskless-sync-delay", "0")
    nodes = start(6, kind=server_kind, node_timeout=NO_ELECTION, extra=extra)
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    for primary, tag in enumerate(TAGS):
        write(nodes, primary, range(1000), tag=tag)

    def restart_second_primary():
        nodes.until(lambda: int(nodes.info(4, "server")["uptime_in_seconds"]) > 2, "its replica is older")
        nodes.servers.restart(1)
        nodes.until(lambda: "state=online" in nodes.ok(1, "INFO", "replication"), "its replica has synced")
        wait_ready(nodes.addresses)

    nodes.wait_replicated(1)
    nodes.shut_down(1)
    restart_second_primary()
    assert check_when_ready(file)[1] == [], "a clean restart"

    write(nodes, 1, range(1000, 1010), tag=TAGS[1])
    nodes.wait_replicated(1)
    backup = nodes.folder / "backup"
    run("backup", file, backup)
    assert nodes.ok(0, "DEL", f"{TAGS[0]}key:0") == 1
    restart_second_primary()
    assert nodes.ok(4, "DBSIZE") == 1000
    assert check_when_ready(file) == ("warning", ["shard-rolled-back"])

    [problem] = problems(run("status", file, "-o", "json"), "warnings", "shard-rolled-back")
    [command] = re.findall(r"'clusterboot (.*?)'", problem["hint"])
    shards = json.loads((backup / "manifest.json").read_text())["shards"]
    [name] = [shard["file"] for shard in shards if shard["slots"] == "5461-10922"]
    run(*shlex.split(command.replace("DIR/N.rdb", str(backup / name))), "--server", nodes.servers.binary)
    assert [nodes.ok(primary, "DBSIZE") for primary in range(3)] == [999, 1010, 1000]


@pytest.mark.about("growing")
def test_an_empty_restart_is_a_warning_if_any_shard_has_keys_and_critical_if_all_persist_some(
    start, server_kind
):
    nodes = start(3, kind=server_kind, node_timeout=NO_ELECTION)
    file = nodes.file()
    nodes.ready_up(file)
    nodes.servers.restart(0)
    wait_ready(nodes.addresses)
    assert check_when_ready(file)[1] == []

    write(nodes, 2, range(100), tag=TAGS[2])
    nodes.configure({"save": "3600 1"})
    assert check_when_ready(file) == ("warning", ["shard-emptied"]), "another shard is empty too"
    write(nodes, 1, range(100), tag=TAGS[1])
    assert check_when_ready(file) == ("critical", ["shard-emptied"])
    nodes.configure({"save": ""})
    assert check_when_ready(file) == ("warning", ["shard-emptied"]), "a cache"


def test_a_converted_server_has_lost_nothing(start):
    """With keys in all slots, it claims them at its start, so no command gives it its role."""
    standalone = ["--cluster-enabled", "no"]
    options = ([], standalone, ["--cluster-enabled", "no"])
    nodes = start(3, kind="redis70", extra=lambda index: [*RDB, *QUICK, *options[index]])
    nodes.ok(2, "REPLICAOF", "127.0.0.1", nodes.ports[1])
    nodes.ok(1, "DEBUG", "POPULATE", 300_000)
    nodes.until(lambda: nodes.info(2, "replication")["master_link_status"] == "up", "it has a replica")
    nodes.until(
        lambda: int(nodes.info(0, "server")["uptime_in_seconds"]) > 2, "the new node is the older one"
    )
    nodes.servers.kill(2)
    nodes.shut_down(1)
    standalone.clear()
    nodes.servers.restart(1)
    assert nodes.ok(1, "CLUSTER", "SLOTS")[0][:2] == [0, 16383]
    file = nodes.file(nodes=[nodes.addresses[1], nodes.addresses[0]], replicas=1)
    run("up", file)
    assert "shard-rolled-back" not in check_when_ready(file)[1]
