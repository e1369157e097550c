"""The guardian of `run`, without servers: the user's command, its leftovers, and old directories."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from clusterboot.errors import ClusterbootError
from clusterboot.local import cleanup, guardian
from clusterboot.local.guardian_client import GuardianClient
from tests.harness.cli import runs, signal_if_running
from tests.harness.marked import wait_until

Start = Callable[..., GuardianClient]


@pytest.fixture
def begin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Have a guardian start a shell script in `tmp_path`, which also holds the guardian's directory."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    begun: list[GuardianClient] = []

    def begin(script: str, group: int = 0) -> GuardianClient:
        keeper = GuardianClient("no-server", runs_command=True)
        begun.append(keeper)
        keeper.start_command("/bin/sh", ["sh", "-c", script], os.environ, group=group, ignore=())
        return keeper

    yield begin
    for keeper in begun:
        keeper.close()
    assert not list(tmp_path.glob(f"{cleanup.DIRECTORY_PREFIX}*"))


def ended(keeper: GuardianClient) -> int:
    def over() -> bool:
        keeper.poll()
        return keeper.exit_status is not None

    wait_until(over, "the command has ended")
    return keeper.exit_status


def pid_in(file: Path) -> int:
    wait_until(lambda: file.exists() and file.read_text().endswith("\n"), f"a pid is in {file}")
    return int(file.read_text())


def test_the_command_has_our_folder_descriptors_group_and_environment(
    begin: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """CI runners kill processes that have their environment variables, but must not kill the guardian."""
    for name in ("RUNNER_TRACKING_ID", "VSTS_PROCESS_LOOKUP_ID", "JENKINS_NODE_COOKIE"):
        monkeypatch.setenv(name, "of-this-job")
    environments = "cat /proc/$PPID/environ >guardian; cat /proc/$$/environ >command"
    with (tmp_path / "three").open("w") as file:
        os.set_inheritable(file.fileno(), True)
        script = f"echo there >/dev/fd/{file.fileno()}; ps -o pgid= -p $$ >pgid; {environments}; exit 7"
        assert ended(begin(script, group=os.getpgrp())) == 7
    assert (tmp_path / "three").read_text() == "there\n"
    assert int((tmp_path / "pgid").read_text()) == os.getpgrp()
    if sys.platform == "linux":
        marks = [(tmp_path / name).read_text().count("=of-this-job") for name in ("guardian", "command")]
        assert marks == [0, 3]


@pytest.mark.slow
def test_background_processes_of_the_command_may_finish_before_they_are_killed(
    begin: Start, tmp_path: Path
) -> None:
    """The last program in a pipeline is still writing after the shell has exited."""
    stubborn = "(trap '' TERM; while :; do sleep 1; done) & echo $! >stubborn"
    keeper = begin(f"(sleep 0.1; echo late >late) & {stubborn}; sleep 600 & echo $! >sleeper")
    assert ended(keeper) == 0
    pids = [pid_in(tmp_path / name) for name in ("stubborn", "sleeper")]
    assert all(map(runs, pids))
    keeper.close()
    assert not any(map(runs, pids))
    assert (tmp_path / "late").read_text() == "late\n"


def test_the_keeper_notices_that_both_guardians_were_killed(begin: Start, tmp_path: Path) -> None:
    keeper = begin("echo $PPID >inner; ps -o ppid= -p $PPID >outer; sleep 600 & echo $! >child; wait")
    child = pid_in(tmp_path / "child")
    guardians = [pid_in(tmp_path / name) for name in ("inner", "outer")]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in guardians:
            os.kill(pid, number)
    with pytest.raises(ClusterbootError, match="was killed"):
        wait_until(keeper.poll, "the keeper has noticed")
    signal_if_running(child, signal.SIGKILL)


def test_only_unlocked_folders_of_the_user_are_swept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place, elsewhere = tmp_path / "place", tmp_path / "elsewhere"
    for folder in (place, elsewhere):
        folder.mkdir()
    (elsewhere / "precious").touch()
    dead, held, foreign = (place / name for name in ("clusterboot-run-1", "clusterboot-run-2", "foreign"))
    for folder in (dead, held, foreign):
        os.close(cleanup.make_directory(str(folder)))
        (folder / "10000").mkdir()
        (folder / "10000" / "log").touch()
    (dead / "link").symlink_to(elsewhere)
    (place / "clusterboot-run-3").symlink_to(elsewhere)
    (place / "clusterboot-run-4").touch()
    lock = cleanup.lock_directory(str(held))
    with monkeypatch.context() as patch:
        patch.setattr(os, "getuid", lambda: 4711)
        cleanup.remove_abandoned(str(place))
    assert dead.exists()
    cleanup.remove_abandoned(str(place))
    names = {path.name for path in place.iterdir()}
    assert names == {"clusterboot-run-2", "clusterboot-run-3", "clusterboot-run-4", "foreign"}
    assert (held / "10000" / "log").exists()
    assert (elsewhere / "precious").exists()
    os.close(lock)
    cleanup.remove_abandoned(str(place))
    assert not held.exists()
    cleanup.remove_abandoned(str(tmp_path / "nowhere"))


def test_a_folder_that_is_swept_before_it_is_locked_is_created_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One run is starting while another run sweeps old directories."""
    folder = tmp_path / "clusterboot-run-1"
    hold, swept = cleanup.lock_directory, []

    def lock_after_sweep(name: str) -> int:
        if not swept:
            swept.append(name)
            cleanup.remove_abandoned(str(tmp_path))
            assert not folder.exists()
        return hold(name)

    monkeypatch.setattr(cleanup, "lock_directory", lock_after_sweep)
    lock = cleanup.make_directory(str(folder))
    assert swept
    assert os.path.samestat(os.fstat(lock), folder.stat())
    cleanup.remove_abandoned(str(tmp_path))
    assert folder.exists()
    os.close(lock)


def test_the_family_of_a_process_is_found_with_and_without_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    """On systems without /proc (macOS), ps gives the same result."""
    script = "sleep 60 & (sleep 61; true) & echo there; wait"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, process_group=0) as shell:
        assert shell.stdout.readline() == b"there\n"
        try:
            wait_until(lambda: len(cleanup.descendants(shell.pid)) == 3, "all three children are there")
            with_proc = cleanup.descendants(shell.pid)
            assert cleanup.descendants(os.getpid(), [shell.pid]).isdisjoint({shell.pid, *with_proc})
            # ps does not show up in the result, because it is a child of this process and not of the shell.
            monkeypatch.setattr(os.path, "exists", lambda path: False)
            assert cleanup.descendants(shell.pid) == with_proc
        finally:
            os.killpg(shell.pid, signal.SIGKILL)


@pytest.mark.slow
def test_where_orphans_go_to_init_the_group_of_the_command_is_ended(tmp_path: Path) -> None:
    """As on macOS, this covers a process that was known before and one that is found only by its group."""
    code = f"""
import os, subprocess, time
from clusterboot.local.cleanup import ProcessTree
script = "sleep 600 & echo $! >{tmp_path}/orphan; trap : TERM; sleep 0.2"
shell = subprocess.Popen(["sh", "-c", script], process_group=0)
tree = ProcessTree(False, group=shell.pid)
shell.wait()
tree.terminate(5.0)
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=20)
    orphan = pid_in(tmp_path / "orphan")
    wait_until(lambda: not runs(orphan), "the orphan is gone")


def test_the_guardian_starts_without_site_packages_and_without_what_is_slow() -> None:
    """`run` starts the guardian first, and everything else waits for it."""
    root = Path(guardian.__file__).parents[2]
    code = f"import sys; sys.path.append({str(root)!r}); "
    code += "import clusterboot.local.guardian; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", code], capture_output=True, text=True, cwd=Path("/"), check=True
    )
    slow = {"site", "asyncio", "subprocess", "socket", "dataclasses", "typing", "pathlib", "json"}
    loaded = set(done.stdout.split())
    assert not slow & loaded
    own_modules = {name for name in loaded if name.startswith("clusterboot.")}
    assert own_modules == {f"clusterboot.local{name}" for name in ("", ".cleanup", ".guardian")}


def test_a_child_that_ends_just_before_the_guardian_waits_is_noticed() -> None:
    """Such a signal does not interrupt the wait, just like a signal delivered to another thread."""
    sender, receiver = socket.socketpair()
    read = threading.Event()

    def signalled() -> None:
        read.wait(0.1)
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        if not read.wait(5):
            sender.send(b"too late")

    earlier = signal.signal(signal.SIGUSR1, lambda *_: sender.send(b"in time"))
    thread = threading.Thread(target=signalled)
    try:
        reader = guardian.SocketReader(receiver.fileno())
        thread.start()
        assert reader.read(64) == b"in time"
    finally:
        read.set()
        thread.join()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGUSR1, earlier)
        sender.close()
        receiver.close()
