"""`restore` on real servers, disturbed by signals, pauses, failovers and slot moves."""

from __future__ import annotations

import os
import random
import signal
import time
from contextlib import suppress

import pytest

from tests.clients.load import Data
from tests.harness.cli import launch, program, run
from tests.servers.backups import cluster as cluster
from tests.servers.backups import names_in, processes_in, release, resuming
from tests.servers.pool import finish, problems, read_until


def test_a_run_that_is_killed_ten_times_loses_nothing_and_leaves_nothing(cluster, tmp_path):
    source, target, data = cluster(3), cluster(2), Data(20_000)
    data.fill(source.form().address)
    source.backup()
    temporary = tmp_path / ("long" * 25)  # too long for a socket path
    temporary.mkdir()
    env, chance = {"TMPDIR": str(temporary)}, random.Random()
    arguments = target.form().restoring(tmp_path / "backup")
    for attempt in range(10):
        with launch(*arguments, env=env) as process:
            output = read_until(process, process.stderr, "check: " if attempt % 3 == 1 else "copy: ")
            time.sleep(chance.uniform(0, 0.15))  # a random moment, not a wait
            with suppress(ProcessLookupError):  # a late attempt has little left to copy, and may be done
                os.killpg(process.pid, signal.SIGKILL)
            finish(process)
        arguments = resuming(output) if attempt == 0 else arguments
        target.until(lambda: not (names_in(temporary) or processes_in(temporary)), "nothing is left")
    target.until(
        lambda: all(target.info(index, "clients")["connected_clients"] == "1" for index in (0, 1)),
        "the nodes have run the last commands of the killed run",
    )
    before = target.keys()
    document = run(*arguments, env=env).json()
    assert (document["kept"], document["keys"]) == (before, 20_000 - before)
    assert data.compare(target.address) == []
    assert (names_in(temporary), processes_in(temporary)) == ([], [])


def test_a_run_that_fits_can_be_continued_and_stops_before_keys_are_evicted(cluster, tmp_path):
    nodes, data, folder = cluster(1).form(), Data(30_000), tmp_path / "backup"
    data.fill(nodes.address)
    nodes.backup()
    nodes.restore(folder, "--existing", "replace")  # restored values use less memory
    used = int(nodes.info(0, "memory")["used_memory"])
    nodes.configure({"maxmemory": str(int(1.4 * used)), "maxmemory-policy": "allkeys-lru"})
    assert nodes.restore(folder, "--existing", "keep").json()["kept"] == 30_000
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(folder) as process:
        nodes.configure({"maxmemory": str(int(0.7 * used))})
        release(process)
        outcome = finish(process)
    assert (outcome.exit, outcome.codes(), outcome.json()["changed"]) == (5, ["too-little-memory"], True)
    assert nodes.info(0, "stats")["evicted_keys"] == "0"
    nodes.configure({"maxmemory": str(int(1.4 * used))})
    nodes.obey(nodes.path, problems(outcome)[0])
    assert data.compare(nodes.address) == []


@pytest.mark.about("growing")
def test_keys_follow_slots_that_move_during_a_restore(server_kind, cluster, tmp_path):
    nodes, data = cluster(2, kind=server_kind).form(), Data(8000, crowded=(9000,))
    data.fill(nodes.address)
    nodes.backup()
    nodes.on_primaries("FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        nodes.ok(0, "CLUSTER", "SETSLOT", 9000, "IMPORTING", nodes.id(1))
        nodes.ok(1, "CLUSTER", "SETSLOT", 9000, "MIGRATING", nodes.id(0))
        release(process)
        read_until(process, process.stderr, "waiting for slots that are moving")
        nodes.up(nodes.file("other.yaml", nodes=nodes.entries(weight=[3, 1])), "--rebalance")
        assert finish(process).json()["keys"] == 8000
    assert data.compare(nodes.address) == []


def test_a_failover_or_a_signal_ends_with_the_command_that_continues(cluster, tmp_path):
    nodes, data, folder = cluster(2).form(replicas=1), Data(5000), tmp_path / "backup"
    data.fill(nodes.address)
    nodes.backup()
    temporary = tmp_path / "tmp"
    temporary.mkdir()

    def stop_the_reader(_):
        [pid] = processes_in(temporary)
        # No other user can enter the server's directory, and it does not listen on any port.
        [private] = temporary.iterdir()
        assert private.stat().st_mode & 0o777 == 0o700
        assert "port 0\n" in (private / "1/server.conf").read_text()
        os.kill(pid, signal.SIGKILL)

    def fail_over(_):
        nodes.ok(1, "CLUSTER", "FAILOVER", "TAKEOVER")
        nodes.until(lambda: nodes.ok(0, "ROLE")[0] == "slave", "the roles have changed")

    for disturb, status, code in (
        (lambda process: process.send_signal(signal.SIGINT), 130, "interrupted"),
        (stop_the_reader, 2, "backup-not-loaded"),
        (fail_over, 5, "primary-changed"),
    ):
        nodes.ok(0, "FLUSHALL")
        with nodes.held_restore(folder, env={"TMPDIR": str(temporary)}) as process:
            disturb(process)
            release(process)
            outcome = finish(process)
        assert (outcome.exit, outcome.codes(), names_in(temporary)) == (status, [code], [])
        assert resuming(problems(outcome)[0]["hint"])[-2:] == ["--existing", "keep"]
    nodes.obey(nodes.path, problems(outcome)[0])
    nodes.until(lambda: nodes.why_not_ready() is None, "gossip has spread the new roles")
    assert data.compare(nodes.addresses[1]) == []


def test_a_file_that_is_not_loaded_never_counts_as_empty(cluster, tmp_path):
    nodes, folder = cluster(2).form(), tmp_path / "backup"
    Data(3000).fill(nodes.address)
    nodes.backup()
    nodes.on_primaries("FLUSHALL")
    program(tmp_path / "server", f'exec {nodes.servers.binary} "$@" --appendonly yes')
    ignored = run("restore", folder, nodes.path, "--server", tmp_path / "server", "-o", "json", exit=2)
    assert ignored.codes() == ["backup-not-loaded"]
    with nodes.held_restore(folder) as process:
        (folder / "1.rdb").unlink()
        release(process)
        codes = finish(process).codes()
    # With ample memory on this machine, the file was still loaded.
    assert codes == ["backup-damaged"] or (codes, nodes.keys()) == ([], 3000)


def test_a_primary_that_dies_is_not_to_be_started_blindly(cluster, tmp_path):
    nodes = cluster(2).form(replicas=1)
    Data(5000).fill(nodes.address)
    nodes.backup()
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        nodes.servers.kill(0)
        release(process)
        [problem] = problems(outcome := finish(process))
    assert (outcome.exit, problem["node"]) == (5, nodes.address)
    assert [command.split()[1] for command in problem["commands"]] == ["status", "restore"]


def test_a_primary_that_got_its_first_slots_during_the_restore_is_checked_too(cluster, tmp_path):
    nodes, data = cluster(2), Data(8000, crowded=(7,))
    nodes.form(nodes=nodes.entries(slots=[None, "none"]))
    data.fill(nodes.address)
    nodes.backup()
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        nodes.servers.restart(1)
        nodes.up(nodes.file("other.yaml", nodes=nodes.entries(slots=[None, "0-99"])), "--rebalance")
        release(process)
        assert finish(process).named() == [("primary-changed", "b", None)]


def test_a_run_that_was_suspended_for_an_hour_continues(cluster, tmp_path):
    nodes, data = cluster(3).form(), Data(8000)
    data.fill(nodes.address)
    nodes.backup()
    nodes.on_primaries("FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        release(process, after=3600)
        outcome = finish(process)
    assert (outcome.codes(), outcome.json()["keys"]) == ([], 8000)
    assert data.compare(nodes.address) == []


def test_after_a_timeout_the_run_continues_without_it(cluster, tmp_path):
    nodes, data = cluster(1).form(), Data(5000)
    data.fill(nodes.address)
    nodes.backup()
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(tmp_path / "backup", "--timeout", "600") as process:
        nodes.servers.stop(0)
        release(process, after=600)
        outcome = finish(process)
    nodes.servers.cont(0)
    assert (outcome.exit, outcome.codes()) == (4, ["out-of-time", "not-answering"])
    assert "--timeout" not in problems(outcome)[0]["commands"][0]
    nodes.obey(nodes.path, problems(outcome)[0])
    assert data.compare(nodes.address) == []
