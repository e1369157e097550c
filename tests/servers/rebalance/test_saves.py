"""After a rebalance, keys are as durable as before: no copy is given up until another one is on disk."""

from __future__ import annotations

import os
import re
import shutil
import signal
from pathlib import Path

import pytest

from clusterboot.core.control import persistence
from clusterboot.errors import NodeFailed
from clusterboot.events import MoveProgress
from tests.harness.asking import failing_rebalance
from tests.harness.cli import launch
from tests.harness.servers import AOF, DELETES_KEYS, RDB
from tests.servers.acl_users import OPS, allow, for_rebalance
from tests.servers.conftest import Start
from tests.servers.disks import (
    DISKLESS,
    QUICK,
    bgsaves,
    break_disk,
    is_saving,
    keys_after_crash,
    kill_child,
    needs_proc,
    repair_disk,
    slow_down,
)
from tests.servers.pool import Nodes, finish, problems, read_until, run
from tests.servers.trio import fill, layout

KEYS = 40

pytestmark = pytest.mark.about("clusterboot copying")


def saved_source(start: Start, kind: str, *places: str | int, options=RDB) -> Nodes:
    """Return a cluster whose node 1 has saved keys in its only slots, 0 to 9. `places` are for more nodes."""
    nodes = start(2 + len(places), kind=kind, extra=(*QUICK, *options))
    nodes.ready_up(layout(nodes, "1000-16383" if "10-999" in places else "10-16383", "0-9", *places))
    fill(nodes, 1, range(10), KEYS)
    nodes.ok(1, "SAVE")
    return nodes


def retiring_source(nodes: Nodes, **keys: object):
    """Return the topology in which node 0 has the slots of node 1, which is retired."""
    entries = [{"name": "n0", "host": "127.0.0.1", "port": nodes.ports[0]}]
    for index in range(2, nodes.count):
        entries.append(
            {"name": f"n{index}", "host": "127.0.0.1", "port": nodes.ports[index], "replica_of": "n0"}
        )
    retire = [{"name": "n1", "host": "127.0.0.1", "port": nodes.ports[1]}]
    return nodes.file(nodes=entries, retire=retire, **keys)


@pytest.mark.about("moving")
def test_a_retired_shard_is_on_the_disks_of_the_target_and_its_replica(
    start: Start, server_kind: str
) -> None:
    nodes = saved_source(start, server_kind, 0)
    file = retiring_source(nodes)
    nodes.up(file, "--rebalance")
    nodes.up(file, "--rebalance")
    assert bgsaves(nodes) == [1, 0, 1], "a run with nothing to do never saves"
    assert keys_after_crash(nodes) == [KEYS, 0, KEYS]


@pytest.mark.about("moving")
def test_only_nodes_with_outdated_files_save_and_a_drained_primary_does_not_make_reruns_save(
    start, server_kind
) -> None:
    nodes = saved_source(start, server_kind, "10-999")
    nodes.ready_up(layout(nodes, "0-4,1000-16383", "5-9", "10-999"), "--rebalance")
    assert bgsaves(nodes) == [1, 1, 0]
    drained = layout(nodes, "0-9,1000-16383", "none", "10-999")
    nodes.ready_up(drained, "--rebalance")
    before = bgsaves(nodes)
    nodes.ready_up(drained, "--rebalance")
    assert bgsaves(nodes) == before
    assert keys_after_crash(nodes) == [KEYS, 0, 0]


@pytest.mark.parametrize("options", [(), (*AOF, *RDB)], ids=["no persistence", "AOF"])
def test_no_other_node_is_told_to_save(start: Start, server_kind: str, options) -> None:
    nodes = saved_source(start, server_kind, 0, options=options)
    outcome = nodes.up(retiring_source(nodes), "--rebalance", "-o", "json")
    assert "disk-outdated" not in outcome.codes("warnings")
    assert bgsaves(nodes) == [0, 0, 0]


def test_nodes_on_one_host_save_in_turn_and_an_earlier_save_does_not_count(start, server_kind) -> None:
    nodes = saved_source(start, server_kind, 0)
    fill(nodes, 0, range(2000, 2001), 10)
    for index in (0, 2):
        slow_down(nodes, index, 40_000)
    nodes.ok(0, "CONFIG", "SET", "rdb-key-save-delay", 300_000)
    nodes.ok(0, "BGSAVE")  # three seconds, without the moved keys
    slow_down(nodes, 0, 40_000)
    seen = set()
    with launch("up", retiring_source(nodes), "--rebalance") as process:
        # The replica goes second, so it is read first.
        nodes.until(
            lambda: seen.add((is_saving(nodes, 2), is_saving(nodes, 0))) or process.poll() is not None, "done"
        )
        outcome = finish(process)
    assert outcome.exit == 0, outcome
    assert seen == {(False, False), (False, True), (True, False)}
    assert re.search(r"waiting until n0 has saved its keys: \d+ of 50 keys after \d s", outcome.err)
    assert keys_after_crash(nodes) == [KEYS + 10, 0, KEYS + 10]


def test_a_drained_primary_becomes_a_replica_only_after_the_target_has_saved(start, server_kind) -> None:
    nodes = saved_source(start, server_kind)
    break_disk(nodes, 0)
    file = nodes.file(primaries=1, replicas=1, nodes=nodes.entries(role=["primary", None]))
    assert nodes.up(file, "--rebalance", "-o", "json", exit=5).codes() == ["save-failed"]
    assert nodes.up(file, "-o", "json", exit=5).codes() == ["save-failed"], "plain up must not do it either"
    assert nodes.ok(1, "ROLE")[0] == "master"


def test_a_source_that_has_to_save_in_the_middle_of_the_moves_waits_for_its_target(
    start, server_kind
) -> None:
    """The target's replica goes to the source's shard, which saves before the run takes it back."""
    nodes = saved_source(start, server_kind, 0)
    nodes.ready_up(layout(nodes, "4000-16383", "0-3999", 0), "--rebalance")
    fill(nodes, 1, range(3990, 4000), KEYS)
    nodes.ok(0, "CONFIG", "SET", "stop-writes-on-bgsave-error", "no")
    break_disk(nodes, 0)
    before = bgsaves(nodes)[1]

    def move_replica(event, task) -> None:
        if isinstance(event, MoveProgress) and event.slots > 10:
            nodes.call(2, "CLUSTER", "REPLICATE", nodes.id(1))

    error = failing_rebalance(layout(nodes, "10-16383", "0-9", 0), NodeFailed, move_replica)
    assert [problem.code for problem in error.problems] == ["save-failed"]
    assert bgsaves(nodes)[1] == before


@pytest.mark.about("moving")
def test_a_failed_save_keeps_the_source_and_its_hint_leads_to_the_end(start: Start, server_kind: str) -> None:
    nodes = saved_source(start, server_kind)
    file, stopped = retiring_source(nodes), nodes.folder / "stopped"
    dump = (nodes.servers.home(1) / "dump.rdb").read_bytes()
    break_disk(nodes, 0)
    [error] = problems(
        nodes.up(file, "--rebalance", "-o", "json", "--", "touch", f"{stopped}{{port}}", exit=5)
    )
    assert (error["code"], error["node"]) == ("save-failed", "n0")
    assert "rejects all writes" in error["message"]
    assert nodes.call(0, "SET", "{a}", "x").startswith("MISCONF")
    assert (nodes.servers.home(1) / "dump.rdb").read_bytes() == dump
    assert len(nodes.ok(1, "CLUSTER", "NODES").splitlines()) == 2
    assert [*nodes.folder.glob("stopped*")] == []

    repair_disk(nodes, 0)
    nodes.obey(file, error)
    nodes.until(lambda: nodes.call(0, "PING") == "PONG", "it has saved")
    nodes.up(file, "--rebalance")
    assert keys_after_crash(nodes) == [KEYS, 0]


@pytest.mark.parametrize("stop_writes", ["yes", "no"])
def test_a_target_whose_last_save_failed_is_refused(start: Start, server_kind: str, stop_writes: str) -> None:
    nodes = saved_source(start, server_kind)
    nodes.ok(0, "CONFIG", "SET", "stop-writes-on-bgsave-error", stop_writes)
    break_disk(nodes, 0)
    nodes.ok(0, "BGSAVE")
    nodes.until(lambda: nodes.info(0, "persistence")["rdb_last_bgsave_status"] == "err", "it has failed")
    nodes.reset_slowlog()
    for flags in (["--dry-run"], []):
        outcome = nodes.up(retiring_source(nodes), "--rebalance", "-o", "json", *flags, exit=3)
        assert outcome.named() == [("save-failed", "n0", None)]
    assert nodes.changes() == {}


def test_a_stalled_save_ends_the_run(start: Start, server_kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = saved_source(start, server_kind)
    slow_down(nodes, 0, 10**9)
    monkeypatch.setattr(persistence, "_STUCK_SECONDS", 1.0)
    error = failing_rebalance(retiring_source(nodes), NodeFailed, lambda event, task: None)
    assert [problem.code for problem in error.problems] == ["save-stuck"]
    assert ("disk-outdated", "n0") in [(warning.code, warning.node) for warning in error.warnings]
    assert keys_after_crash(nodes, [0]) == [0]
    assert (nodes.servers.home(1) / "dump.rdb").stat().st_size > 20 * KEYS


@pytest.mark.about("moving")
@needs_proc
def test_a_resumed_run_saves_again_before_it_empties_the_source(start: Start, server_kind: str) -> None:
    nodes = saved_source(start, server_kind)
    file = retiring_source(nodes)
    slow_down(nodes, 0, 10**9)
    with launch("up", file, "--rebalance") as process:
        read_until(process, process.stderr, "saving the keys of n0")
        process.kill()
    slow_down(nodes, 0, 0)
    for pid in nodes.servers.children(0):
        os.kill(pid, signal.SIGUSR1)  # this is how a server cancels a save
    nodes.up(file, "--rebalance")
    assert keys_after_crash(nodes) == [KEYS, 0]


@pytest.mark.about("moving")
def test_a_source_that_keeps_slots_does_not_load_the_moved_keys_again(start: Start, server_kind: str) -> None:
    nodes = saved_source(start, server_kind, 1)
    nodes.wait_replicated(1)
    nodes.ok(2, "SAVE")
    nodes.up(layout(nodes, "5-16383", "0-4", 1), "--rebalance")
    assert keys_after_crash(nodes) == [KEYS // 2] * 3


@pytest.mark.about("moving")
@pytest.mark.parametrize("killed_at", [0, 1], ids=["the target's save", "the source's save"])
@needs_proc
def test_a_rerun_with_no_slot_to_move_saves_what_a_killed_run_did_not(start, server_kind, killed_at) -> None:
    if killed_at and server_kind in DELETES_KEYS:
        killed_at = 0  # slowing down the source's save would also stall an atomic move
    nodes = saved_source(start, server_kind)
    nodes.up(layout(nodes, "9-16383", "0-8"), "--rebalance")  # so that both have saved after a move before
    file = layout(nodes, "5-16383", "0-4")
    slow_down(nodes, killed_at, 10**9)
    with launch("up", file, "--rebalance") as process:
        read_until(process, process.stderr, f"saving the keys of n{killed_at}")
        process.kill()
    slow_down(nodes, killed_at, 0)
    for pid in nodes.servers.children(killed_at):
        os.kill(pid, signal.SIGUSR1)
    nodes.up(file, "--rebalance")
    saves = bgsaves(nodes)
    for index, slot in enumerate((5, 0)):
        [key] = fill(nodes, index, range(slot, slot + 1), 1)  # overwrites a key, as on a busy cluster
        nodes.ok(index, "APPEND", key, "x")
    nodes.up(file, "--rebalance")
    assert bgsaves(nodes) == saves
    assert keys_after_crash(nodes) == [KEYS // 2] * 2


def killed_before_the_save(start: Start, kind: str) -> tuple[Nodes, Path]:
    """Return the nodes and the file of a run that has moved half of node 1's keys to node 0."""
    nodes = saved_source(start, kind)
    file = layout(nodes, "5-16383", "0-4")
    slow_down(nodes, 0, 10**9)
    with launch("up", file, "--rebalance") as process:
        read_until(process, process.stderr, "saving the keys of n0")
        process.kill()
    slow_down(nodes, 0, 0)
    for pid in nodes.servers.children(0):
        os.kill(pid, signal.SIGUSR1)
    return nodes, file


@pytest.mark.about("moving")
@needs_proc
def test_a_rerun_stops_once_if_the_target_has_crashed_since_the_kill(start: Start, server_kind: str) -> None:
    nodes, file = killed_before_the_save(start, server_kind)
    nodes.servers.crash(0)
    nodes.servers.restart(0)
    nodes.wait_serving()
    assert nodes.up(file, "--rebalance", "-o", "json", exit=5).named() == [("moved-keys-lost", "n0", None)]
    copy = shutil.copy(nodes.servers.home(1) / "dump.rdb", nodes.folder / "copy.rdb")
    nodes.up(file, "--rebalance")
    run("restore", copy, file, "--existing", "keep", "--server", nodes.servers.binary)
    assert keys_after_crash(nodes) == [KEYS // 2] * 2


def test_a_source_that_cannot_save_is_relieved_with_a_warning(start: Start, server_kind: str) -> None:
    nodes = saved_source(start, server_kind)
    nodes.ok(1, "CONFIG", "SET", "stop-writes-on-bgsave-error", "no")
    break_disk(nodes, 1)
    for first_slot in (8, 5):  # the second run knows of the failure, and does not try again
        file = layout(nodes, f"{first_slot}-16383", f"0-{first_slot - 1}")
        [warning] = problems(nodes.up(file, "--rebalance", "-o", "json"), "warnings", "disk-outdated")
    assert bgsaves(nodes) == [2, 1]
    repair_disk(nodes, 1)
    nodes.obey(file, warning)
    nodes.until(lambda: nodes.info(1, "persistence")["rdb_last_bgsave_status"] == "ok", "it has saved")
    assert keys_after_crash(nodes) == [KEYS // 2] * 2


def test_a_run_also_saves_the_targets_of_the_killed_run_before_it(start: Start, server_kind: str) -> None:
    nodes = saved_source(start, server_kind, "10-999")
    nodes.ok(0, "CONFIG", "SET", "save", "")  # so that the first run leaves it as a killed one would
    nodes.ready_up(layout(nodes, "0-3,1000-16383", "4-9", "10-999"), "--rebalance")
    nodes.ok(0, "CONFIG", "SET", "save", "3600 1")
    nodes.ready_up(layout(nodes, "0-3,1000-16383", "8-9", "4-7,10-999"), "--rebalance")
    assert keys_after_crash(nodes, [0, 2]) == [16, 16]


def test_an_interrupted_run_names_the_nodes_that_have_not_saved(start: Start, server_kind: str) -> None:
    nodes = saved_source(start, server_kind, 0)
    file = layout(nodes, "0-8,10-16383", "9", 0)
    slow_down(nodes, 0, 50_000)
    with launch("up", file, "--rebalance", "-o", "json") as process:
        read_until(process, process.stderr, "saving the keys of n0")
        process.send_signal(signal.SIGINT)
        [warning] = problems(finish(process), "warnings", "disk-outdated")
    assert warning["message"].startswith("n0 and n2 have not saved")
    nodes.obey(file, warning)
    nodes.until(lambda: not (is_saving(nodes, 0) or is_saving(nodes, 2)), "they have saved")
    assert keys_after_crash(nodes, [0, 2]) == [36, 36]


@pytest.mark.about("moving")
def test_a_target_that_crashes_before_its_save_stops_the_run_while_the_source_has_the_file(
    start: Start, server_kind: str
) -> None:
    nodes = saved_source(start, server_kind)
    file = retiring_source(nodes)
    slow_down(nodes, 0, 10**9)
    with launch("up", file, "--rebalance", "-o", "json") as process:
        read_until(process, process.stderr, "saving the keys of n0")
        nodes.servers.crash(0)
        nodes.servers.restart(0)
        [error] = problems(finish(process))
    assert (error["code"], error["node"]) == ("moved-keys-lost", "n0")
    assert error["unless"].startswith("copy any dump.rdb of n1 ")
    copy = shutil.copy(nodes.servers.home(1) / "dump.rdb", nodes.folder / "copy.rdb")
    nodes.up(file, "--rebalance")
    run("restore", copy, file, "--existing", "keep", "--server", nodes.servers.binary)
    assert keys_after_crash(nodes) == [KEYS, 0]


@pytest.mark.about("moving")
@pytest.mark.every_turn
def test_a_target_that_restarts_between_two_windows_stops_the_run(start: Start, server_kind: str) -> None:
    """Redis 8.4 and later count the next window as replication, as if a replica had taken over."""
    nodes = saved_source(start, server_kind, "10-999", 0)
    # The highest slots move first. So the first window has keys, whichever source finishes it.
    fill(nodes, 2, range(990, 1000), KEYS)
    nodes.ok(0, "SAVE")
    restarts = []

    def restart_target(event, task) -> None:
        if isinstance(event, MoveProgress) and event.slots and event.keys and not restarts:
            restarts.append(event)
            nodes.servers.crash(0)
            nodes.servers.restart(0)
            nodes.wait_serving()

    error = failing_rebalance(
        layout(nodes, "0-8,10-998,1000-16383", "9", "999", 0), NodeFailed, restart_target
    )
    assert restarts[0].slots < restarts[0].total_slots
    assert [(problem.code, problem.node) for problem in error.problems] == [("moved-keys-lost", "n0")]


@pytest.mark.parametrize("rule", ["+bgsave", "+config|get"])
def test_a_user_who_lacks_a_rule_gets_a_command_that_saves(start: Start, server_kind: str, rule: str) -> None:
    nodes = saved_source(start, server_kind)
    allow(nodes, for_rebalance(nodes.kind), without=rule)
    file = layout(nodes, "0-8,10-16383", "9", auth=OPS)
    warnings = problems(nodes.ready_up(file, "--rebalance", "-o", "json"), "warnings", "disk-outdated")
    assert ([warning["node"] for warning in warnings], bgsaves(nodes)) == (["n0", "n1"], [0, 0])
    for warning in warnings:
        nodes.obey(file, warning)
    nodes.until(lambda: not (is_saving(nodes, 0) or is_saving(nodes, 1)), "they have saved")
    assert keys_after_crash(nodes) == [36, 4]


def test_the_documented_rules_are_enough_to_save(start: Start, server_kind: str) -> None:
    nodes = saved_source(start, server_kind)
    allow(nodes, for_rebalance(nodes.kind))
    outcome = nodes.up(retiring_source(nodes, auth=OPS), "--rebalance", "-o", "json")
    assert "disk-outdated" not in outcome.codes("warnings")
    assert keys_after_crash(nodes) == [KEYS, 0]


def test_merged_keys_are_saved_before_their_node_is_overwritten(start: Start, server_kind: str) -> None:
    nodes = start(2, kind=server_kind, extra=(*QUICK, *RDB))
    for index in range(2):
        nodes.ok(index, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    nodes.wait_serving()
    fill(nodes, 1, range(10), KEYS)
    nodes.ok(1, "CLUSTER", "DELSLOTSRANGE", 0, 16383)
    nodes.ready_up(layout(nodes, "0-16383", 0), "--rebalance", module="tests.servers.drivers.short_waits")
    assert keys_after_crash(nodes, [0]) == [KEYS]


def lone_primary(start: Start, kind: str, count: int, *options: str) -> Nodes:
    """Return a primary with saved keys, and nodes that have yet to join it."""
    nodes = start(count, kind=kind, extra=(*QUICK, *options))
    nodes.up(nodes.file(nodes=nodes.addresses[:1]))
    fill(nodes, 0, range(10), KEYS)
    nodes.ok(0, "SAVE")
    return nodes


@pytest.mark.parametrize("options", [AOF, (*RDB, *DISKLESS)], ids=["AOF", "RDB"])
@pytest.mark.about("moving")
def test_a_replaced_primary_is_emptied_only_once_its_successor_has_the_keys_on_disk(
    start: Start, server_kind: str, options
) -> None:
    nodes = lone_primary(start, server_kind, 2, *options)
    slow_down(nodes, 1, 100_000)
    nodes.up(nodes.file(replicas=1))
    nodes.up(nodes.file(nodes=nodes.addresses[1:], retire=nodes.addresses[:1], primaries=1), "--rebalance")
    assert keys_after_crash(nodes) == [0, KEYS]


def test_a_replaced_replica_is_emptied_only_once_the_new_one_has_its_aof(start, server_kind) -> None:
    """Only the replicas have persistence."""
    nodes = lone_primary(start, server_kind, 3, *AOF)
    nodes.ok(0, "CONFIG", "SET", "appendonly", "no")
    nodes.up(nodes.file(nodes=nodes.addresses[:2], replicas=1))
    slow_down(nodes, 2, 100_000)
    nodes.up(nodes.file(nodes=nodes.addresses[::2], replicas=1, retire=nodes.addresses[1:2]), "--rebalance")
    assert keys_after_crash(nodes, [1, 2]) == [0, KEYS]


def test_a_replica_becomes_a_primary_only_once_its_shard_has_saved(start: Start, server_kind: str) -> None:
    nodes = lone_primary(start, server_kind, 2, *RDB)
    nodes.up(nodes.file(replicas=1))
    nodes.ok(0, "SET", "{a}only-on-the-disk-of-the-replica", "x")
    nodes.wait_replicated(0)
    nodes.ok(1, "SAVE")
    nodes.up(
        nodes.file(nodes=nodes.entries(role=["primary"] * 2, slots=[None, "100"]), primaries=2), "--rebalance"
    )
    assert keys_after_crash(nodes) == [KEYS + 1, 0]


@needs_proc
def test_no_replica_takes_over_while_it_cannot_write_its_first_aof(start: Start, server_kind: str) -> None:
    nodes = lone_primary(start, server_kind, 2, *AOF)
    slow_down(nodes, 1, 10**9)
    nodes.up(nodes.file(replicas=1))
    swapped = nodes.file(nodes=nodes.entries(role=["replica", "primary"]))
    with launch("up", swapped, "--rebalance", "-o", "json") as process:
        nodes.until(lambda: kill_child(nodes, 1) or process.poll() is not None, "the run gives up")
        outcome = finish(process)
    assert outcome.named() == [("save-failed", "b", None)]
    assert nodes.sent("CLUSTER", "FAILOVER") == []


def test_a_takeover_does_not_wait_for_a_disk(start: Start, server_kind: str) -> None:
    nodes = start(2, kind=server_kind, extra=(*QUICK, *AOF), node_timeout=1000)
    nodes.up(nodes.file(nodes=nodes.addresses[:1]))
    fill(nodes, 0, range(10), KEYS)
    slow_down(nodes, 1, 10**9)
    nodes.up(nodes.file(replicas=1))
    nodes.servers.kill(0)
    nodes.up(nodes.file(nodes=nodes.addresses[1:]), "--rebalance", "--take-over", nodes.addresses[0])
    assert nodes.info(1, "persistence")["aof_rewrite_in_progress"] == "1"
