"""After 'Restored' or 'Migrated', the source may be deleted: the target has the keys on disk."""

from __future__ import annotations

import re
import signal

import pytest

from tests.harness.cli import launch, run
from tests.harness.servers import RDB
from tests.servers.backups import cluster as cluster
from tests.servers.disks import bgsaves, break_disk, is_saving, keys_after_crash, repair_disk, slow_down
from tests.servers.migrate.moves import Move, answer, behind_proxy, confirm, hint, printed, server
from tests.servers.pool import finish, problems, read_until

KEYS = 40


def source_with_keys(cluster):
    source = server(cluster)
    source.ok(0, "DEBUG", "POPULATE", KEYS)
    return source


def test_restored_keys_are_on_the_disks_of_primary_and_replica(cluster):
    source, target = source_with_keys(cluster), cluster(2, *RDB).form(replicas=1)
    run("restore", source.path, target.path, "--dry-run")
    assert bgsaves(target) == [0, 0]
    assert run("restore", source.path, target.path, "-o", "json").codes("warnings") == []
    assert keys_after_crash(target) == [KEYS, KEYS]


def test_a_restore_whose_save_fails_is_refused_until_its_hint_is_followed(cluster):
    source = source_with_keys(cluster)
    target = cluster(1, *RDB, "--stop-writes-on-bgsave-error", "no").form()
    break_disk(target, 0)
    [error] = problems(run("restore", source.path, target.path, "-o", "json", exit=5))
    assert error["code"] == "save-failed"
    resume = ("restore", source.path, target.path, "--existing", "keep", "-o", "json")
    assert run(*resume, exit=3).codes() == ["save-failed"]
    repair_disk(target, 0)
    target.obey(target.path, {**error, "commands": error["commands"][:1]})
    target.until(lambda: target.info(0, "persistence")["rdb_last_bgsave_status"] == "ok", "it has saved")
    run(*resume)
    assert bgsaves(target) == [3], "a resumed run saves although it has written nothing"


def test_a_migration_saves_before_the_cutover_and_again_after_the_switch(cluster):
    move = Move(source_with_keys(cluster), cluster(2, *RDB).form(replicas=1))
    target = move.target
    with move.ready() as process:
        assert bgsaves(target) == [1, 0]
        move.source.ok(0, "SET", "last", "write")
        slow_down(target, 0, 50_000)
        answer(process)
        target.until(lambda: is_saving(target, 0), "it saves again")
        assert move.switched.exists(), "the switch does not wait for the save"
        assert target.ok(0, "SET", "last", "client's write") == "OK"
        outcome = finish(process)
    assert outcome.exit == 0, outcome
    assert keys_after_crash(target) == [KEYS + 1, KEYS + 1]


def test_without_a_command_the_user_is_told_to_switch_before_the_last_save(cluster):
    source, target = source_with_keys(cluster), cluster(1, *RDB).form()
    slow_down(target, 0, 30_000)
    with launch("migrate", source.path, target.path, "--yes") as process:
        read_until(process, process.stderr, "clients can use the target now")
        target.until(lambda: is_saving(target, 0), "it saves")
        assert finish(process).exit == 0


def test_a_save_that_fails_after_the_switch_does_not_send_the_user_back(cluster):
    move = Move(source_with_keys(cluster), cluster(1, *RDB).form())
    with move.ready() as process:
        break_disk(move.target, 0)
        answer(process)
        outcome = finish(process)
    [error] = problems(outcome)
    assert (outcome.exit, error["code"], outcome.json()["fenced"]) == (5, "save-failed", True)
    assert "keep the source" in error["hint"]
    assert "--undo" not in error["hint"]


@pytest.mark.parametrize("comes_back", [True, False])
def test_if_the_target_crashes_in_the_last_save_the_hint_fetches_the_lost_keys(cluster, comes_back):
    move = Move(source_with_keys(cluster), cluster(1, *RDB).form())
    target = move.target
    with move.ready(limits={"wire.outages.OUTAGE_SECONDS": 60 if comes_back else 1}) as process:
        move.source.ok(0, "SET", "last", "write")
        slow_down(target, 0, 500_000)
        answer(process)
        target.until(lambda: is_saving(target, 0), "it saves again")
        target.servers.crash(0)
        if comes_back:
            target.servers.restart(0)
        outcome = finish(process)
    assert (outcome.exit, outcome.json()["fenced"]) == (5, True)
    assert hint(outcome).startswith("the target may have lost writes, so keep the source, fenced.")
    assert not re.search("migrate|rerun|discard|--undo", hint(outcome).replace(str(target.path), ""))
    if not comes_back:
        target.servers.restart(0)
    run("status", target.path, "--wait", "30")
    target.ok(0, "SET", "newer", "write")
    assert "last" in run(*printed(hint(outcome), "compare"), exit=6).out
    run(*printed(hint(outcome), "restore"))
    assert keys_after_crash(target) == [KEYS + 2]


def test_a_signal_in_the_last_save_only_asks_to_keep_the_source_until_the_target_has_saved(cluster):
    move = Move(source_with_keys(cluster), cluster(1, *RDB).form())
    with move.ready() as process:
        slow_down(move.target, 0, 500_000)
        answer(process)
        move.target.until(lambda: is_saving(move.target, 0), "it saves again")
        process.send_signal(signal.SIGTERM)
        outcome = finish(process)
    assert outcome.exit == 143
    assert hint(outcome).endswith("use the target, but keep the source until the target has saved")


# The last save first reads the nodes' settings.
READING_DISKS = b"aof-use-rdb-preamble"


def test_the_last_save_survives_resets(cluster):
    move = Move(source_with_keys(cluster), cluster(2, *RDB).form(replicas=1))
    with behind_proxy(move.target) as network, move.ready() as process:
        network.before(READING_DISKS, lambda: network.reset(0.5))
        network.after(b"BGSAVE", network.reset)
        move.source.ok(0, "SET", "last", "write")
        outcome = confirm(process)
    assert (outcome.exit, network.resets) == (0, 2), outcome
    assert keys_after_crash(move.target) == [KEYS + 1, KEYS + 1]


@pytest.mark.parametrize("request_cut_off", [READING_DISKS, b"BGSAVE"])
def test_a_last_save_that_is_cut_off_shows_the_commands_that_complete_it(cluster, request_cut_off):
    move = Move(source_with_keys(cluster), cluster(1, *RDB).form())
    target = move.target
    with behind_proxy(target) as network, move.ready(limits={"wire.outages.OUTAGE_SECONDS": 1}) as process:
        network.before(request_cut_off, lambda: network.reset(60))
        move.source.ok(0, "SET", "last", "write")
        outcome = confirm(process)
        assert (outcome.exit, outcome.json()["fenced"]) == (5, True)
        assert outcome.err.index("the cutover is done") < outcome.err.index("waiting for 127.0.0.1")
        [warning] = problems(outcome, "warnings", "disk-outdated")
        network.reset()  # this ends the refusals
        target.obey(target.path, warning)
    target.until(lambda: bgsaves(target) == [2] and not is_saving(target, 0), "it has saved")
    assert keys_after_crash(target) == [KEYS + 1]
