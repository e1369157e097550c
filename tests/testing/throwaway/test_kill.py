"""SIGKILL to clusterboot at any time, also at a terminal: the guardian stops the leftovers, nothing else."""

from __future__ import annotations

import os
import pty
import random
import select
import signal
import sys
import time
import warnings
from collections.abc import Callable
from operator import itemgetter

import pytest

from tests.harness.cli import ROOT, runs, signal_if_running
from tests.harness.marked import marked_processes, new_mark, wait_gone, wait_until
from tests.testing.throwaway.traced_run import Running

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(sys.platform != "linux", reason="what is left of a run is looked for in /proc"),
]
# The guarantee is two seconds. The rest allows for a busy machine.
GONE = 4.0
AT_ONCE = 5
# A command with two children: one obeys SIGTERM, and the other ignores it and is also stopped.
COMMANDS = (
    ("sh", "-c", "echo there; sleep 600 & sleep 600; true"),
    ("sh", "-c", "trap '' TERM; echo there; (kill -STOP $$) & sleep 600; sleep 600"),
    ("true",),
)


@pytest.mark.parametrize(
    "batch", [0, *(pytest.param(batch, marks=pytest.mark.soak) for batch in range(1, 60))]
)
def test_nothing_outlives_a_killed_clusterboot(batch: int, start: Callable[..., Running]) -> None:
    """Kill at seeded times during startup, run and teardown: five times, or 300 in the soak."""
    moments = random.Random(batch)
    runs = []
    for number in range(AT_ONCE):
        command = COMMANDS[moments.randrange(3)]
        run = start("--primaries", str(1 + 2 * (number % 2)), "--", *command)
        runs.append((time.monotonic() + moments.uniform(0.0, 5.5), run))
    for due, run in sorted(runs, key=itemgetter(0)):
        while time.monotonic() < due and run.process.poll() is None:
            time.sleep(0.01)
        run.kill()
        run.process.wait()
        run.check_nothing_left(deadline=GONE)


# Leaves its parent, process group, session and environment, and ignores SIGTERM.
DAEMON = """
import os, signal, sys, time
if os.fork() == 0:
    os.setsid()
    if os.fork():
        os._exit(0)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print(os.getpid(), flush=True)
    for stream in (0, 1, 2):
        os.dup2(os.open(os.devnull, os.O_RDWR), stream)
    os.execve("/bin/sleep", ["sleep", "600"], {})
os.wait()
time.sleep(float(sys.argv[1]))
"""
ONE = ("--primaries", "1", "--replicas", "0", "--")


def test_a_daemon_of_the_command_ends_with_it_however_that_ends(start: Callable[..., Running]) -> None:
    """The command exits on its own, on a signal, or because clusterboot is killed.

    clusterboot is killed either alone or together with one of its guardians.
    """
    ways = ("end", "SIGTERM", "SIGKILL", "guardian", "guardian's parent")
    python = (sys.executable, "-c", DAEMON)
    started = {way: start(*ONE, *python, "0" if way == "end" else "600") for way in ways}
    for way, run in started.items():
        daemon = int(run.line())
        if way == "SIGTERM":
            run.kill(signal.SIGTERM)
        elif way != "end":
            guardian, parent = run.guardians()
            for pid in {"guardian": [guardian], "guardian's parent": [parent]}.get(way, []):
                os.kill(pid, signal.SIGKILL)
            run.kill()
        if way in ("end", "SIGTERM"):
            assert run.end().exit == (0 if way == "end" else 143)
            # `run` returns only after all of the command's processes are gone.
            assert not runs(daemon), way
        else:
            wait_until(lambda pid=daemon: not runs(pid), f"{way}: the daemon is gone", GONE)  # type: ignore[misc]
        run.check_nothing_left(deadline=GONE)


def test_when_all_are_killed_the_next_run_removes_the_folder(start: Callable[..., Running]) -> None:
    run = start(*ONE, "sh", "-c", "echo there; exec sleep 600")
    assert run.line() == "there"
    guardians = run.guardians()
    lines = marked_processes(run.mark)
    assert "clusterboot" in lines[run.process.pid]
    assert not any("clusterboot" in lines[pid] for pid in guardians), "pkill -f clusterboot takes them along"
    for number in (signal.SIGSTOP, signal.SIGKILL):  # Stop all first, so that none sees another die.
        for pid in (run.process.pid, *guardians):
            os.kill(pid, number)
    run.process.wait()
    run.check_nothing_left(deadline=GONE, folder=True)
    assert start(*ONE, "true", env={"TMPDIR": str(run.folder)}).end().exit == 0
    assert list(run.folder.iterdir()) == []


class Terminal:
    """clusterboot in the foreground of a terminal, started by a shell that outlives it."""

    def __init__(self, *args: str) -> None:
        self.mark = new_mark()
        # Since Python 3.12, forking beside other threads causes a warning. This child only calls exec.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            self.pid, self.screen = pty.fork()
        if self.pid == 0:
            path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
            env = {**os.environ, "PYTHONPATH": path, **self.mark}
            shell = ("sh", "-c", 'trap : INT; "$@"; echo "exit $?"; read line', "sh")
            os.execvpe("sh", [*shell, sys.executable, "-m", "clusterboot", "run", *args], env)

    def read_until(self, text: str, deadline: float = 30.0) -> str:
        seen = ""
        end = time.monotonic() + deadline
        while text not in seen:
            assert time.monotonic() < end, f"no {text!r} in {seen!r}"
            if select.select([self.screen], [], [], 0.1)[0]:
                try:
                    seen += os.read(self.screen, 4096).decode()
                except OSError:
                    raise AssertionError(f"it ended without {text!r}: {seen!r}") from None
        return seen

    def end(self, status: int) -> None:
        """Wait until clusterboot exits with `status`, then let the shell exit."""
        self.read_until(f"exit {status}")
        os.write(self.screen, b"\n")
        os.waitpid(self.pid, 0)
        os.close(self.screen)


LISTENER = """
import os, signal, sys, time
heard = []
signal.signal(signal.SIGINT, lambda *_: heard.append("INT"))
print("foreground", os.tcgetpgrp(0) == os.getpgrp(), flush=True)
while not heard:
    time.sleep(0.05)
time.sleep(0.3)
print("heard", len(heard), flush=True)
print("typed", input(), flush=True)
sys.exit(5)
"""


def test_ctrl_c_at_a_terminal_reaches_the_command_once() -> None:
    """The command owns the terminal, so it can read from it.

    Ctrl-C comes from the terminal, not also from clusterboot.
    """
    terminal = Terminal(*ONE, sys.executable, "-c", LISTENER)
    terminal.read_until("foreground True")
    os.write(terminal.screen, b"\x03")
    terminal.read_until("heard 1")
    # No parent shell has job control, so nothing could resume the run, and the system ignores Ctrl-Z.
    os.write(terminal.screen, b"\x1a")
    os.write(terminal.screen, b"hello\n")
    terminal.read_until("typed hello")
    terminal.end(5)
    wait_gone(terminal.mark, GONE)


def test_a_kill_at_a_terminal_ends_the_command_and_its_children() -> None:
    """At a terminal, the command has no process group of its own, so its descendants are looked up."""
    terminal = Terminal(*ONE, "sh", "-c", "sleep 600 & echo there; setsid sleep 600; true")
    terminal.read_until("there")
    (clusterboot,) = [
        pid
        for pid, line in marked_processes(terminal.mark).items()
        if "-m clusterboot run" in line and "sh -c" not in line[:9]
    ]
    os.kill(clusterboot, signal.SIGKILL)
    # Check before the shell exits, because that would close the terminal and kill its foreground processes.
    wait_until(
        lambda: list(marked_processes(terminal.mark)) == [terminal.pid], "only the shell is left", GONE
    )
    terminal.end(137)


@pytest.mark.parametrize("victims", ["clusterboot", "guardian", "all"])
def test_paused_and_restarted_servers_do_not_outlive_a_kill(
    victims: str, start: Callable[..., Running]
) -> None:
    fault = f"{sys.executable} -m clusterboot fault"
    script = f"IFS=,; set -- $CLUSTERBOOT_NODES; {fault} restart $1 && {fault} restart $2 && {fault} pause $2"
    run = start("--primaries", "1", "--", "sh", "-c", f"{script} && echo there; exec sleep 600")
    assert run.line() == "there"
    guardian, parent = run.guardians()
    targets = {"clusterboot": [run.process.pid], "guardian": [guardian], "all": [parent, guardian]}
    for pid in targets[victims]:
        signal_if_running(pid, signal.SIGKILL)
    run.process.wait(20)
    run.check_nothing_left(deadline=GONE)
