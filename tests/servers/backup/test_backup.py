"""`backup` on real servers: what it writes, from which nodes, and what it refuses."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
from dataclasses import replace

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.data.backup.backup import backup
from clusterboot.data.backup.new_backup import NewBackup
from clusterboot.data.backup.snapshot import Snapshot
from clusterboot.data.session import Session
from clusterboot.errors import NodeFailed, OutOfTime
from clusterboot.topology import Topology, load
from tests.clients.load import Data
from tests.harness.asking import with_views
from tests.harness.cli import ROOT, environment, launch, program, run
from tests.harness.shards import shards
from tests.servers.backups import SETTINGS, names_in
from tests.servers.backups import cluster as cluster
from tests.servers.pool import finish, problems, read_until

FILES = ["1.rdb", "2.rdb", "3.rdb", "manifest.json", "topology.yaml"]


@pytest.mark.smoke
def test_replicas_send_the_files_and_a_dead_node_matters_only_if_it_has_slots(cluster, tmp_path):
    source = cluster(6, node_timeout=60_000).form(replicas=1)
    Data(600).fill(source.address)
    settings = [source.settings(index) for index in range(6)]
    document = source.backup().json()
    folder, layout = tmp_path / "backup", sorted(shards(source.address), key=lambda shard: min(shard.slots))
    assert names_in(folder) == FILES
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}
    assert json.loads((folder / "manifest.json").read_text())["shards"] == document["shards"]
    assert [shard["node"] for shard in document["shards"]] == [shard.replicas[0] for shard in layout]
    for shard in document["shards"]:
        assert shard["sha256"] == hashlib.sha256((folder / shard["file"]).read_bytes()).hexdigest()
    assert (document["keys"], document["changed"]) == (600, True)
    assert [source.settings(index) for index in range(6)] == settings
    assert not run("up", folder / "topology.yaml", "--rebalance", "--dry-run", "-o", "json").json()["changed"]

    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    assert source.backup(exit=3).codes() == ["backup-exists"]
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == before

    source.servers.kill(source.addresses.index(layout[1].replicas[0]))
    without_replica = source.backup("second")
    assert without_replica.codes("warnings") == ["connection-refused"]
    assert without_replica.json()["shards"][1]["node"] == layout[1].address

    source.servers.kill(source.addresses.index(layout[2].address))
    [shard, _] = problems(source.backup("third", exit=5))
    assert (shard["code"], shard["node"]) == ("shard-unavailable", layout[2].address)
    assert "10923-16383" in shard["message"]
    assert not (tmp_path / "third").exists()

    for index in range(6):
        source.servers.kill(index)
    assert all(
        "before starting any of them" in problem["hint"]
        for problem in problems(source.backup("third", exit=5))
    )


def test_a_replica_that_lags_behind_is_not_asked(cluster):
    source = cluster(2).form(replicas=1)
    source.ok(1, "CLIENT", "PAUSE", 60_000, "WRITE")  # also pauses the commands from its primary
    source.ok(0, "SET", "late", "write")
    assert [(shard["node"], shard["keys"]) for shard in source.backup().json()["shards"]] == [
        (source.address, 1)
    ]


def test_a_primary_that_came_back_empty_is_not_saved_as_if_it_were_complete(cluster, tmp_path):
    source = cluster(2, node_timeout=60_000).form(replicas=1)
    Data(100).fill(source.address)
    source.wait_replicated(0)
    source.servers.stop(1)
    source.servers.restart(0)
    source.ok(0, "CONFIG", "SET", "repl-diskless-sync-delay", 3600)
    source.servers.cont(1)
    source.until(lambda: source.info(1, "replication")["master_link_status"] == "down", "the replica waits")
    [problem] = problems(source.backup(exit=3))
    assert problem["commands"] == [f"clusterboot status {source.path}"]
    assert not (tmp_path / "backup").exists()


def test_slots_that_move_before_or_during_a_backup_refuse_it(cluster, tmp_path):
    source = cluster(2).form()
    source.ok(0, "CLUSTER", "SETSLOT", 7, "MIGRATING", source.id(1))
    assert source.backup(exit=3).codes() == ["slots-open"]
    source.ok(0, "CLUSTER", "SETSLOT", 7, "STABLE")

    source.ok(1, "CONFIG", "SET", "repl-diskless-sync-delay", 30)
    with launch("backup", source.path, tmp_path / "backup", "-o", "json") as process:
        read_until(process, process.stderr, f"waiting for {source.addresses[1]} to start sending")
        for index in (1, 0):
            source.ok(index, "CLUSTER", "SETSLOT", 7, "NODE", source.id(1))
        source.ok(1, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
        outcome = finish(process)
    assert (outcome.exit, outcome.codes(), outcome.json()["changed"]) == (3, ["slots-open"], False)
    assert not (tmp_path / "backup").exists()


def test_an_interrupted_backup_leaves_no_file_under_its_final_name(cluster, tmp_path):
    source, folder = cluster(3).form(), tmp_path / "new" / "backup"
    source.ok(2, "CONFIG", "SET", "repl-diskless-sync-delay", 3600)
    late = run("backup", source.path, folder, "--timeout", "5", "-o", "json", exit=4)
    assert f"{source.addresses[2]} to start sending (repl-diskless-sync-delay is 3600 s)" in late.out
    for number, left in ((signal.SIGTERM, None), (signal.SIGKILL, [f"{name}.partial" for name in FILES[:3]])):
        with launch("backup", source.path, folder) as process:
            read_until(process, process.stderr, f"waiting for {source.addresses[2]} to start sending")
            assert run("backup", source.path, folder, "-o", "json", exit=3).codes() == ["backup-exists"]
            process.send_signal(number)
            finish(process)
        assert (names_in(folder) if folder.parent.exists() else None) == left
    assert source.restore(folder, exit=3).codes() == ["backup-incomplete"]
    source.ok(2, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
    run("backup", source.path, folder)
    assert names_in(folder) == FILES


def test_a_node_that_dies_while_it_sends_fails_the_backup(cluster, tmp_path):
    source = cluster(1, "--rdb-key-save-delay", "10000").form()
    Data(3000).fill(source.address)
    with launch("backup", source.path, tmp_path / "backup", "-o", "json") as process:
        source.until(lambda: source.info(0, "persistence")["rdb_bgsave_in_progress"] == "1", "it has forked")
        os.killpg(source.servers.processes[0].pid, signal.SIGKILL)
        outcome = finish(process)
    assert (outcome.exit, outcome.named()[0][1]) == (5, source.address)
    assert not (tmp_path / "backup").exists()


def test_the_nightly_script_keeps_seven_backups_and_deletes_none_after_a_failure(cluster, tmp_path):
    source, backups = cluster(1).form(), tmp_path / "backups"
    page = (ROOT / "docs/backup.md").read_text()
    script = re.search(r"```sh\n(set -eu.*?)```", page, re.DOTALL)[1]
    script = script.replace("/var/backups/orders", str(backups))
    script = script.replace("/etc/clusterboot/orders.yaml", str(source.path))
    old = [f"2020-01-0{day}_030000" for day in range(1, 9)]
    for name in old:
        (backups / name).mkdir(parents=True)
        (backups / name / "manifest.json").touch()
    program(tmp_path / "bin/clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    env = environment() | {"PATH": f"{tmp_path / 'bin'}:{os.environ['PATH']}"}

    source.ok(0, "ACL", "SETUSER", "default", "-psync")
    assert subprocess.run(["sh", "-c", script], env=env, capture_output=True).returncode == 5
    assert names_in(backups) == old
    source.ok(0, "ACL", "SETUSER", "default", "+psync")
    done = subprocess.run(["sh", "-c", script], env=env, capture_output=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
    *kept, new = names_in(backups)
    assert (kept, (backups / new / "1.rdb").exists()) == (old[2:], True)


def test_the_older_file_that_a_node_writes_for_another_reader_is_not_taken(cluster, tmp_path):
    nodes = cluster(1, "--repl-diskless-sync", "no", "--rdb-key-save-delay", "10000").form()
    Data(300).fill(nodes.address)
    with launch("backup", nodes.path, tmp_path / "first") as first:
        nodes.until(lambda: nodes.info(0, "persistence")["rdb_bgsave_in_progress"] == "1", "it has forked")
        nodes.ok(0, "CONFIG", "SET", "rdb-key-save-delay", 0)
        nodes.ok(0, "SET", "late", "write")
        with launch("backup", nodes.path, tmp_path / "second", "-v") as second:
            read_until(second, second.stderr, "FULLRESYNC")
            assert (finish(first).exit, finish(second).exit) == (0, 0)
    assert b"late" in (tmp_path / "second/1.rdb").read_bytes()


def backup_with_patience(nodes, seconds, **login):
    """Back up as the command does without --timeout, but give up after `seconds` without progress."""

    async def work(fleet, views):
        topology = load(nodes.path.read_text(), nodes.path.name)
        session = Session(topology, fleet, lambda event: None, Deadline(seconds, bounded=False))
        with NewBackup(nodes.folder / "backup") as folder:
            return await asyncio.wait_for(backup(session, folder), 60)

    return with_views(nodes.addresses, work, **login)


def backup_user(nodes):
    """Create the user from the docs, who cannot read the sync delay, and return the login."""
    rules = re.search(r"ACL SETUSER backup .*", (ROOT / "docs/acl.md").read_text())[0]
    nodes.ok(0, *rules.split())
    return {"username": "backup", "password": "PASSWORD"}


@pytest.mark.parametrize(
    ("other", "doing"),
    [("PING", "to finish saving"), ("BGSAVE", "another save"), ("BGREWRITEAOF", "an AOF rewrite")],
)
def test_a_stuck_save_stops_the_backup(other, doing, cluster, tmp_path):
    nodes = cluster(1, "--repl-diskless-sync", "no", "--rdb-key-save-delay", "1000000000").form()
    nodes.ok(0, "SET", "a", "b")
    nodes.ok(0, other)
    with pytest.raises(OutOfTime, match=f"no progress for 2 s: .*{nodes.address} .*{doing}"):
        backup_with_patience(nodes, 2, **backup_user(nodes))
    assert not (tmp_path / "backup").exists()


@pytest.mark.soak
@pytest.mark.parametrize("other", ["BGSAVE", "BGREWRITEAOF"])
def test_slow_saves_do_not_stop_the_backup(other, server_kind, cluster):
    """The other save and the backup's own each take twice as long as the limit."""
    nodes = cluster(1, "--repl-diskless-sync", "no", "--rdb-key-save-delay", "400", kind=server_kind).form()
    nodes.ok(0, "EVAL", "for n = 1, 20000 do redis.call('SET', '{a}' .. n, n) end", 1, "a")
    nodes.ok(0, other)
    assert [shard.keys for shard in backup_with_patience(nodes, 4).shards] == [20000]


@pytest.mark.parametrize("may_read_it", [True, False])
def test_a_backup_waits_for_a_sync_delay_that_is_longer_than_its_limit(may_read_it, cluster):
    nodes = cluster(1, "--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "4").form()
    assert backup_with_patience(nodes, 3, **({} if may_read_it else backup_user(nodes))).shards


def test_a_backup_does_not_wait_while_syncs_are_on_hold(cluster):
    nodes = cluster(1, "--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "3600").form()
    with pytest.raises(OutOfTime, match="repl-diskless-sync-delay is 3600 s"):
        backup_with_patience(nodes, 2)


def test_the_primary_sends_the_file_if_its_replica_refuses(cluster):
    nodes = cluster(2).form(replicas=1)
    nodes.ok(1, "CONFIG", "SET", "maxclients", 4)  # two bus links, its primary, and one more client
    assert [shard["node"] for shard in nodes.backup().json()["shards"]] == [nodes.address]


def test_a_node_that_only_has_older_data_is_not_asked_forever(cluster, tmp_path):
    nodes = cluster(1).form()

    async def receive(fleet, view):
        # Simulate a node restart since this look.
        before = replace(view, info={**view.info, "master_repl_offset": "1000000"})
        session = Session(Topology(()), fleet, lambda event: None, Deadline())
        with NewBackup(tmp_path / "backup") as folder:
            await Snapshot(session, before, [], folder.create("1.rdb")).receive()

    with pytest.raises(NodeFailed, match="offers only data from before"):
        with_views(nodes.addresses, lambda fleet, views: receive(fleet, views[nodes.address]))
    assert not (tmp_path / "backup").exists()


def test_a_dead_primary_that_the_topology_lacks_is_named(cluster, tmp_path):
    nodes = cluster(2).form()
    nodes.path = nodes.file("short.yaml", nodes=nodes.addresses[:1])
    nodes.servers.kill(1)
    [problem] = problems(nodes.backup(exit=5))
    assert (problem["code"], problem["node"]) == ("shard-unavailable", nodes.addresses[1])
    assert "not in the topology" in problem["message"]
    assert not (tmp_path / "backup").exists()


def test_a_backup_that_this_machine_cannot_restore_says_what_to_install(start, tmp_path):
    nodes = start(1, kind="redis70", password="a-secret", extra=SETTINGS)
    auth = {"password_env": "SECRET"}
    options = {"env": {"SECRET": "a-secret", "PATH": str(tmp_path / "nothing")}}
    file = nodes.file(auth=auth)
    nodes.up(file, **options)

    def restore(backup, **more):
        return run("restore", tmp_path / backup, file, "--dry-run", "-o", "json", **options, **more)

    warned = run("backup", file, tmp_path / "first", **options)
    assert "install the server binary of Redis 7.0" in warned.err
    assert " kB" in warned.out
    assert restore("first", exit=2).codes() == ["server-not-found"]

    nodes.file(auth=auth, servers={"command": nodes.servers.binary})
    assert run("backup", file, tmp_path / "second", "-o", "json", **options).codes("warnings") == []
    restore("first")
    saved = (tmp_path / "second/topology.yaml").read_text()
    assert "slots: 0-16383}" in saved
    assert [line for line in saved.splitlines() if "auth" in line] == ["auth: {password_env: SECRET}"]
