"""Lowered settings are restored no matter how a run exits. test_killed_runs also kills the helper.

tests/core/control covers the order of the commands and the reports.
"""

from __future__ import annotations

import fcntl
import json
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.harness.cli import ROOT, environment, launch
from tests.harness.resp import pairs
from tests.servers.conftest import Start, Take
from tests.servers.pool import OLD, Nodes, finish, freshen, read_until, run, up_with_signal

pytestmark = pytest.mark.about("clusterboot")

FLAG, BARRIER, TIMEOUT = "cluster-replica-no-failover", "cluster-migration-barrier", "cluster-node-timeout"
SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1")


def _lowered(nodes: Nodes) -> dict[str, str]:
    """The lowered settings of a node whose original settings are OLD."""
    valkey = nodes.kind.startswith("valkey")
    return {
        TIMEOUT: "337",
        "repl-diskless-sync-delay": "0",
        "repl-diskless-load": "on-empty-db" if valkey else "disabled",
        FLAG: "yes",
        BARRIER: str(1_100_000_000 + ((12345 * 32 + 3) * 8 + 2) * 4 + (3 if valkey else 1)),
    }


def _old(nodes: Nodes) -> Nodes:
    freshen(nodes.addresses)
    nodes.configure(OLD)
    return nodes


@pytest.mark.smoke
def test_settings_are_lowered_on_all_nodes_in_one_step_and_restored(nodes: Take) -> None:
    three = _old(nodes(3))
    three.reset_slowlog()
    boost = three.ready_up(three.file(), "-o", "json").json()["boost"]
    assert three.all_timers() == [OLD] * 3
    lowered = _lowered(three)
    changed = {name: now for name, now in lowered.items() if now != OLD[name]}
    assert boost == {"used": True, "settings": changed, "nodes": 3, "restored": 3, "reason": None}
    for commands in three.changes().values():
        sets = [command[2:] for command in commands if command[:2] == ["CONFIG", "SET"]]
        if three.kind != "redis62":
            first, *_, last = map(pairs, sets)
            assert (first, last) == (changed, {name: OLD[name] for name in changed})
        names = [name for words in sets for name in words[::2]]
        # The mark is set and elections are disabled from before the timeout is lowered until it is restored.
        assert (names[:2], names[-2:]) == ([BARRIER, FLAG], [FLAG, BARRIER])
        assert names.index(TIMEOUT) > 1


@pytest.mark.parametrize(
    ("name", "moments"),
    [
        *((name, [moment]) for name, moment in zip(SIGNALS, (2, 5, 8, 11, 14), strict=True)),
        *(pytest.param(name, range(1, 18), marks=pytest.mark.soak) for name in SIGNALS),
    ],
)
def test_a_signal_at_any_command_restores_all(any_nodes: Take, name: str, moments: Sequence[int]) -> None:
    three = any_nodes(3)
    for k in moments:
        ended = up_with_signal(_old(three).file(), k, name)
        assert three.all_timers() == [OLD] * 3, ended
        assert ended.exit == 128 + signal.Signals[name], ended
        assert f"error: stopped by {name}" in ended.err
        assert "; no node settings were left changed." in ended.err
        assert "Traceback" not in ended.err
        three.ready_up(three.file())
        assert three.all_timers() == [OLD] * 3


def test_under_nohup_a_hangup_does_not_stop_a_run(any_nodes: Take) -> None:
    three = any_nodes(3)
    script = ["sh", "-c", 'trap "" HUP; exec "$@"', "sh", sys.executable, "-m", "clusterboot", "up"]
    with subprocess.Popen([*script, three.file()], cwd=ROOT, stderr=subprocess.PIPE, text=True) as process:
        read_until(process, process.stderr, "lower")
        process.send_signal(signal.SIGHUP)
        assert finish(process).exit == 0


def test_a_run_whose_output_nobody_reads_stops_in_time(nodes: Take) -> None:
    three = nodes(3)
    three.configure(OLD)
    with launch("up", three.file(), "--verbose", "--timeout", "2") as process:
        fcntl.fcntl(process.stderr, fcntl.F_SETPIPE_SZ, 4096)  # fills up quickly
        read_until(process, process.stderr, "cluster-replica-no-failover yes")
        assert process.wait(20) == 4
        assert three.all_timers() == [OLD] * 3


def test_a_signal_during_a_reset_restores_everything(any_nodes: Take) -> None:
    three = _old(any_nodes(3))
    three.ready_up(three.file())
    with launch("down", three.file(), "--reset", "--yes") as process:
        # The timers stay lowered while the run waits for every handshake to expire.
        three.until(lambda: three.all_timers() == [_lowered(three)] * 3, "the timers are lowered")
        process.send_signal(signal.SIGINT)
        assert finish(process).exit == 130
    assert three.all_timers() == [OLD] * 3


@pytest.mark.smoke
def test_the_helper_restores_what_a_killed_run_has_lowered(nodes: Take) -> None:
    three = nodes(3)
    # Once while the timers are being lowered, and once after two nodes' timeouts are restored.
    for k, moment in ((1, "sent"), (3 + 3 + 3 + 2 + 2, "answered")):
        assert up_with_signal(_old(three).file(), k, moment).exit == -signal.SIGKILL
        three.wait_restored()
    three.ready_up(three.file())
    assert three.all_timers() == [OLD] * 3


def test_lowered_settings_are_named_by_a_dry_run_and_restored_by_refused_runs_and_resets(
    any_nodes: Take,
) -> None:
    three = _old(any_nodes(3))
    file, fewer = three.file(), three.file("fewer.yaml", nodes=three.addresses[:2])
    assert up_with_signal(file, 3 + 3 + 3 + 2, "answered", with_helper=True).exit == -signal.SIGKILL
    three.until(lambda: three.why_not_ready() is None, "the three are a cluster")
    lowered = _lowered(three)
    assert three.up(file, "--dry-run", "-o", "json").codes("warnings") == ["lowered-timers-found"]
    assert three.all_timers() == [lowered] * 3
    refused = three.up(fewer, "-o", "json", exit=3)
    assert (refused.codes(), refused.codes("warnings")) == (["stranger"], ["lowered-timers-found"])
    assert three.all_timers() == [OLD, OLD, lowered]
    run("down", file, "--reset", "--yes")
    assert three.all_timers() == [OLD] * 3


def test_a_cluster_is_checked_again_if_restoring_its_settings_had_to_wait(any_nodes: Take) -> None:
    """A primary hangs when only the settings remain to be restored. The result shows the state afterward."""
    six = any_nodes(6)
    own = OLD | {TIMEOUT: "1000"}
    six.configure(own)
    words = [str(6 + 6 + 3 + 5 + 3 + 1), str(six.servers.processes[0].pid), "up", six.file(replicas=1)]
    with launch(*words, "-o", "json", module="tests.servers.drivers.signalled_run") as process:
        try:
            six.until(lambda: "slave" in str(six.ok(3, "ROLE")), "it has a replica")
            six.until(lambda: "master" in str(six.ok(3, "ROLE")), "its replica takes over")
        finally:
            six.servers.cont(0)
        ended = finish(process)
    assert ended.exit == 0, ended
    assert six.why_not_ready() is None, ended
    assert six.all_timers() == [own] * 6
    assert "failed-over" in ended.codes("warnings")


def test_a_user_without_multi_is_boosted_too(start: Start) -> None:
    """Servers before 7.0 accept one setting per command, so restoring has two stages, elections last."""
    two = start(2, kind="redis62")
    two.configure(OLD)
    file = two.file(auth=two.user("+@all", "-multi", "-exec"))
    boost = two.ready_up(file, "-o", "json").json()["boost"]
    assert (boost["used"], boost["restored"], boost["reason"]) == (True, 2, None)
    assert two.all_timers() == [OLD] * 2


def test_settings_that_an_early_version_lowered_are_restored_from_its_record(
    any_nodes: Take, state_folder: Path
) -> None:
    """Commit 24958711 wrote such records.

    Refused runs and resets use them, but `status` and dry runs do not.
    """
    three = any_nodes(3)
    three.join((0, 1, 2))
    lowered = {FLAG: "yes", "repl-diskless-sync-delay": "0", TIMEOUT: "337"}
    three.configure({**OLD, **lowered})
    data = {
        address: {"run_id": three.info(index, "server")["run_id"]}
        | {setting: OLD[setting] for setting in lowered}
        for index, address in enumerate(three.addresses)
    }
    record = state_folder / "borrowed" / "1b38c44f9f42d00a-17826fa4f645.json"
    record.parent.mkdir(parents=True, mode=0o700)
    record.write_text(json.dumps({"schema": 1, "kind": "borrowed", "key": "1b38c44f9f42d00a", "data": data}))
    for look, status in ((["status"], 4), (["up", "--dry-run"], 0)):
        outcome = run(*look, three.file(), "-o", "json", exit=status)
        assert (outcome.codes("warnings"), record.exists()) == (["lowered-timers-found"], True)
        assert three.timers(0)[FLAG] == "yes"
    three.up(three.file("fewer.yaml", nodes=three.addresses[:2]), exit=3)
    assert [three.timers(index) for index in (0, 1)] == [OLD] * 2
    assert json.loads(record.read_text())["data"].keys() == {three.addresses[2]}
    run("down", three.file(), "--reset", "--yes")
    assert (three.all_timers(), record.exists()) == ([OLD] * 3, False)


MANY = """
import os, sys
for _ in range(1100):
    os.set_inheritable(os.open("/dev/null", os.O_RDONLY), True)
os.execv(sys.executable, [sys.executable, "-m", "clusterboot", "up", sys.argv[1]])
"""


def test_a_run_with_more_connections_than_select_takes_has_a_helper(any_nodes: Take) -> None:
    """A run has one descriptor per node, and select does not accept descriptors above 1,023."""
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 1300:
        pytest.skip("this process may not have 1,300 open files")
    two = any_nodes(2)
    two.configure(OLD)
    words = ["sh", "-c", 'ulimit -n 1300; exec "$@"', "sh", sys.executable, "-c", MANY, str(two.file())]
    done = subprocess.run(words, capture_output=True, text=True, env=environment(), timeout=60)
    assert (done.returncode, "● Ready in " in done.stdout) == (0, True), done
    assert two.all_timers() == [OLD] * 2


@pytest.mark.soak
@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="there is no /proc here to read")
def test_the_helper_of_a_long_run_needs_no_install(any_nodes: Take, tmp_path: Path) -> None:
    """`uvx` or a CI job may delete the installation when the run is killed."""
    two = any_nodes(2)
    two.configure(OLD)
    # Nothing listens on this port, so the cluster never becomes Ready, and --wait keeps the run going.
    two.ok(1, "CONFIG", "SET", "cluster-announce-bus-port", "1")
    install = tmp_path / "an install"
    shutil.copytree(ROOT / "clusterboot", install / "clusterboot")
    words = ("up", two.file(), "--timeout", "1e12", "--wait=60")
    with launch(*words, env={"PYTHONPATH": str(install)}, cwd=tmp_path) as process:
        two.until(lambda: {timers[FLAG] for timers in two.all_timers()} == {"yes"}, "timers are lowered")
        (helper,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        of_helper = Path(f"/proc/{helper}")

        def state() -> str:
            """How much the helper has read, or an empty string while it is not asleep."""
            sleeps = (of_helper / "stat").read_text().rpartition(")")[2].split()[0] == "S"
            return (of_helper / "io").read_text() if sleeps else ""

        def waits() -> bool:
            before = state()
            time.sleep(0.5)
            return before != "" and before == state()

        two.until(lambda: "_hashlib" in (of_helper / "maps").read_text(), "it imports what it needs")
        two.until(waits, "it has read all")
        # `pkill clusterboot` does not kill the helper.
        assert b"clusterboot" not in (of_helper / "cmdline").read_bytes()
        shutil.rmtree(install)
        process.kill()
        process.communicate(timeout=20)
    two.wait_restored()


def test_a_password_that_comes_through_a_pipe_is_read_once(any_nodes: Take) -> None:
    two = any_nodes(2)
    two.user("+@all")
    file = two.file(auth={"username": "ops", "password_file": "/dev/stdin"})
    for words in (["up", file], ["status", file], ["down", file, "--reset", "--yes"]):
        run(*words, stdin="pw\n")
