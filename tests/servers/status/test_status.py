"""What `status` and `up --dry-run` report for clusters in every state. Neither changes anything."""

from __future__ import annotations

import json
import shlex
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.cli import launch
from tests.harness.servers import AOF
from tests.servers.conftest import Start, Take
from tests.servers.disks import QUICK
from tests.servers.pool import finish, problems, read_until, run
from tests.servers.trio import on

pytestmark = pytest.mark.about("clusterboot")


@pytest.mark.smoke
def test_fresh_nodes_are_not_ready_and_every_reason_is_given(nodes: Take) -> None:
    three = nodes(3)
    file = three.file("my topology.yaml")
    status = run("status", file, "-o", "json", exit=4)
    a, b, c = three.addresses
    assert status.codes("reasons") == ["not-met", "slots-missing"]
    rows = status.json()["nodes"]
    assert [row["unseen"] for row in rows] == [row["unseen_by"] for row in rows] == [[b, c], [a, c], [a, b]]
    output = run("status", file, exit=4).out
    assert "✗ Not Ready, no slots served" in output
    assert three.changes() == {}
    # Run the command from the hint verbatim.
    _, up, *words = shlex.split(output.partition("→ run '")[2].partition("' to ")[0])
    run(up, *words)


@pytest.mark.smoke
def test_the_address_of_one_member_is_enough_for_status(start: Start) -> None:
    three = start(3, node_timeout=1000)
    file = three.file()
    a, b, c = three.addresses
    three.join([0, 1], [(0, 100)])
    joined = run("status", b, exit=4)
    assert "run 'clusterboot up TOPOLOGY'" in joined.out
    assert f"TOPOLOGY stands for the file written by 'clusterboot init --from {b}'" in joined.err
    three.ok(0, "ACL", "SETUSER", "ops", "on", ">secret", "~*", "&*", "+@all")
    three.ok(1, "ACL", "SETUSER", "ops", "on", ">secret", "~*", "&*", "+@all")
    login = f"{b} --username ops --password-env OPS"
    joined = run("status", *login.split(), "-v", env={"OPS": "secret"}, exit=4)
    connects = [line for line in joined.err.splitlines() if " CONNECT " in line]
    assert {line.split()[0] for line in connects} == {a, b}
    assert all(" AUTH ops (hidden) → " in line for line in connects)
    assert f"written by 'clusterboot init --from {login}'" in joined.err
    assert "--username needs a password" in run("status", b, "--username", "ops", exit=2).err
    three.ready_up(file)
    status = run("status", b, "-o", "json").json()
    assert sorted(row["name"] for row in status["nodes"]) == sorted((a, b, c))
    assert run("status", b).out.startswith("● Ready: 3 nodes, 3 primaries, 16384 slots, ")
    three.servers.kill(2)
    ended = run("status", b, exit=5)
    assert f"{c} cannot be reached" in ended.out
    assert "TOPOLOGY stands for the file" in ended.err, "the advice has commands that need it"
    assert run("status", c, "-o", "json", exit=5).codes() == ["connection-refused"]


def test_a_node_that_cannot_save_is_warned_about(start: Start) -> None:
    node = start(1)
    (node.servers.home(0) / "dump.rdb").mkdir()  # a file cannot replace a directory
    node.ok(0, "BGSAVE")
    node.until(lambda: "rdb_last_bgsave_status:err" in node.ok(0, "INFO", "persistence"), "it fails")
    for command in ("up", "status"):
        outcome = run(command, node.file(), "-o", "json")
        assert ("not-saved", node.addresses[0], None) in outcome.named("warnings")


def test_a_node_that_refuses_writes_is_not_ready_until_it_has_saved(start: Start) -> None:
    node = start(1)
    file, (name,) = node.file(), node.addresses
    node.ready_up(file)
    obstacle = node.servers.home(0) / "dump.rdb"
    obstacle.mkdir()  # a file cannot replace a directory, so this simulates a full disk
    node.ok(0, "CONFIG", "SET", "save", "3600 1")
    node.ok(0, "BGSAVE")
    node.until(lambda: "rdb_last_bgsave_status:err" in node.ok(0, "INFO", "persistence"), "it fails")
    for command, kind in (("status", "reasons"), ("up", "errors")):
        outcome = run(command, file, "-o", "json", exit=4)
        assert "writes-refused" in outcome.codes(kind)
        assert "not-saved" not in {code for code, _, _ in outcome.named("warnings")}
    obstacle.rmdir()
    (reason,) = run("status", file, "-o", "json", exit=4).json()["reasons"]
    assert (reason["code"], reason["node"]) == ("writes-refused", name), "room alone does not end it"
    with launch("up", file, "--wait", "60") as process:
        read_until(process, process.stderr, "wait for Ready", seconds=30)
        (line,) = reason["commands"]
        run(*shlex.split(line)[1:])
        assert finish(process, 60).exit == 0
    run("status", file)


@on("valkey91")
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="there is no /dev/full")
def test_a_full_disk_stops_writes_only_while_the_aof_is_on(server_kind: str, start: Start) -> None:
    """INFO reports an error in both cases."""
    if server_kind == "redis62":
        pytest.skip("the test puts /dev/full into appendonlydir, which came with Redis 7.0")
    node = start(1, kind=server_kind)
    file = node.file()
    node.ready_up(file)
    folder = node.servers.home(0) / "appendonlydir"
    folder.mkdir()
    (folder / "temp-appendonly.aof.incr").symlink_to("/dev/full")
    node.ok(0, "CONFIG", "SET", "appendonly", "yes")
    node.until(lambda: "aof_rewrite_in_progress:0" in node.ok(0, "INFO", "persistence"), "it is on")
    node.ok(0, "SET", "key", "value")
    node.until(lambda: "aof_last_write_status:err" in node.ok(0, "INFO", "persistence"), "it is full")
    assert run("status", file, "-o", "json", exit=4).codes("reasons") == ["writes-refused"]
    node.ok(0, "CONFIG", "SET", "appendonly", "no")
    assert "aof_last_write_status:err" in node.ok(0, "INFO", "persistence")
    assert "[not-saved]" in run("status", file).err


def test_a_primary_that_wants_more_replicas_for_a_write_is_not_ready(any_nodes: Take) -> None:
    node = any_nodes(1)
    file = node.file()
    node.ready_up(file)
    node.ok(0, "CONFIG", "SET", "min-replicas-to-write", "1")
    (reason,) = run("status", file, "-o", "json", exit=4).json()["reasons"]
    assert reason["code"] == "replicas-too-few"
    (line,) = reason["commands"]
    run(*shlex.split(line)[1:])
    run("status", file)


def test_a_primary_that_is_nearly_full_beside_others_with_room_is_warned_about(nodes: Take) -> None:
    three = nodes(3)
    file, (a, _, _) = three.file(), three.addresses
    three.ready_up(file)
    three.configure({"slowlog-log-slower-than": "-1"})  # the log uses memory
    three.ok(0, "SETRANGE", "b", 20_000_000, "x")  # in slot 3300
    big, *others = run("status", file, "-o", "json").json()["nodes"]
    assert [row["keys"] for row in (big, *others)] == [1, 0, 0]
    assert big["memory"] > 20_000_000 > max(row["memory"] for row in others)
    assert {row["maxmemory"] for row in (big, *others)} == {None}
    limit = big["memory"] * 100 // 95
    three.configure({"maxmemory": str(limit)})
    for command in ("up", "status"):
        outcome = run(command, file, "-o", "json")
        assert [warning["node"] for warning in problems(outcome, "warnings", "memory-uneven")] == [a]
        assert {row["maxmemory"] for row in outcome.json()["nodes"]} == {limit}
    coming = run("up", file, "--rebalance", "--dry-run", "-o", "json")
    assert "memory-uneven" not in coming.codes("warnings"), "that is what the hint says"


def test_a_node_that_slow_commands_keep_blocking_is_named_and_the_hint_shows_them(nodes: Take) -> None:
    two = nodes(2)
    file, (_, b) = two.file(), two.addresses
    two.ready_up(file)
    two.configure({"slowlog-log-slower-than": "100000"})
    two.reset_slowlog()
    done = threading.Event()

    def block() -> None:
        while not done.wait(0.1):
            two.ok(1, "DEBUG", "SLEEP", "0.5")

    with ThreadPoolExecutor() as threads:
        blocking = threads.submit(block)
        try:
            two.until(lambda: two.ok(1, "SLOWLOG", "LEN"), "it has been blocked")
            status = run("status", file, "-o", "json")
        finally:
            done.set()
        blocking.result()
    (warning,) = problems(status, "warnings", "node-slow")
    assert (warning["node"], status.json()["ready"]) == (b, True)
    assert status.json()["nodes"][1]["response_ms"] >= 50
    head, *entries = run(*shlex.split(warning["hint"].split("'")[1])[1:]).out.splitlines()
    assert head.split() == ["time", "(UTC)", "took", "client", "command"]
    assert any(" ms  127.0.0.1:" in entry and entry.endswith("  DEBUG SLEEP 0.5") for entry in entries)


def test_activity_needs_no_more_rights_and_is_null_where_it_is_not_known(start: Start) -> None:
    three = start(3)
    assert "SLOWLOG" not in three.ready_up(three.file(), "-v").err
    file = three.file(auth=three.user("+info", "+cluster", "+role", "+dbsize"))
    three.ok(1, "ACL", "SETUSER", "ops", "-info")
    three.servers.kill(2)
    with launch("status", file, "--watch", "-o", "json") as process:
        watched = json.loads(read_until(process, process.stdout, "\n", seconds=60))
        process.send_signal(signal.SIGTERM)
        finish(process, 20)
    for document in (watched, run("status", file, "-o", "json", exit=5).json()):
        types = [(type(row["ops_per_second"]), type(row["response_ms"])) for row in document["nodes"]]
        assert types == [(int, float), (type(None), float), (type(None), type(None))]


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_watch_continues_until_a_signal(any_nodes: Take, number: signal.Signals, status: int) -> None:
    node = any_nodes(1)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        file = node.file(nodes=[*node.addresses, f"127.0.0.1:{mute.getsockname()[1]}@1"])
        with launch("status", file, "--watch", "--timeout", "0.5") as process:
            read_until(process, process.stdout, "did not answer within 0.", seconds=10)
            # The command continues, even though later looks would have the same result as the first.
            mute.settimeout(10)
            for _ in range(3):
                mute.accept()[0].close()
            process.send_signal(number)
            ended = finish(process, 20)
    assert (ended.exit, ended.err, "Traceback" in ended.out) == (status, "", False)  # only a signal stops it
    assert node.changes() == {}


def test_a_failed_aof_rewrite_is_a_warning_until_one_succeeds(start: Start) -> None:
    node = start(1, kind="redis70", extra=AOF)
    file = node.file()
    node.ready_up(file)
    obstacle = node.servers.home(0) / "appendonlydir/appendonly.aof.2.base.rdb"
    obstacle.mkdir()  # a file cannot replace a directory
    node.ok(0, "BGREWRITEAOF")
    node.until(lambda: node.info(0, "persistence")["aof_last_bgrewrite_status"] == "err", "it fails")
    [problem] = problems(run("status", file, "--check", "-o", "json", exit=1), "warnings", "not-saved")
    obstacle.rmdir()
    node.obey(file, problem)
    node.until(lambda: node.info(0, "persistence")["aof_last_bgrewrite_status"] == "ok", "it has rewritten")
    run("status", file, "--check")


def test_a_primary_that_is_left_paused_is_not_ready_and_no_run_waits_for_it(start: Start) -> None:
    node = start(2, kind="valkey91", extra=QUICK)
    file = node.file(replicas=1)
    node.ready_up(file)
    node.ok(0, "CLIENT", "PAUSE", 60_000, "WRITE")  # the longest cutover
    run("status", file, "--check")
    node.ok(0, "CLIENT", "PAUSE", 600_000, "WRITE")
    [reason] = problems(run("status", file, "--check", "-o", "json", exit=2), "reasons")
    assert (reason["code"], reason["node"]) == ("writes-refused", node.addresses[0])
    for command in (("up",), ("roll", "--dry-run", "--", "true", "{port}"), ("roll", "--", "true", "{port}")):
        assert run(command[0], file, "-o", "json", *command[1:], exit=4).codes() == ["writes-refused"]
    node.obey(file, reason)
    run("status", file, "--check")


def test_the_hint_also_ends_the_pause_of_a_replica_and_no_run_waits_for_a_paused_node(start: Start) -> None:
    nodes, source = start(3, kind="valkey91", extra=QUICK), start(1, kind="valkey91")
    file = nodes.file(nodes=nodes.addresses[:2], replicas=1)
    run("up", file)
    source_file = source.file("source.yaml")
    source.ready_up(source_file)
    source.ok(0, "SET", "key", "value")
    nodes.ok(1, "CLIENT", "PAUSE", 600_000, "WRITE")
    assert run("status", file, "--check", "-o", "json", exit=1).codes("reasons") == ["writes-refused"]
    assert run("restore", source_file, file, "-o", "json", exit=5).codes() == ["target-not-writable"]
    nodes.ok(0, "CLIENT", "PAUSE", 600_000, "WRITE")
    assert set(run("restore", source_file, file, "-o", "json", exit=5).codes()) == {"target-not-writable"}
    grown = nodes.file("grown.yaml", primaries=2)
    assert run("up", grown, "--rebalance", "-o", "json", exit=4).codes() == ["writes-refused"]
    [reason] = problems(run("status", file, "-o", "json", exit=4), "reasons")
    nodes.obey(file, reason)
    assert {nodes.info(index, "clients")["paused_reason"] for index in (0, 1)} == {"none"}
    run("restore", source_file, file)


def test_a_dead_replica_does_not_hide_why_a_full_primary_refuses_writes(start: Start) -> None:
    two = start(2, extra=QUICK)
    file = two.file(replicas=1)
    two.ready_up(file)
    two.servers.kill(1)
    two.ok(0, "CONFIG", "SET", "maxmemory", 1)
    assert "writes-refused" in run("status", file, "-o", "json", exit=5).codes("reasons")
    assert "[writes-refused]" in run("status", file, "--check", exit=2).out
