"""Identify and stop processes that outlive the command that started them.

A PID can be reused once its process exits. It is unique only together with the start time and the boot ID.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from clusterboot.base.signals import STOP_SIGNALS

_POLL_SECONDS = 0.01
# Seconds that processes get to exit after SIGTERM, and again after SIGKILL.
_GRACE_SECONDS = 3.0
# Indexes into `_stat_fields`. These are fields 3, 20 and 22 of /proc/PID/stat, see proc(5).
_STATE_INDEX = 0
_THREADS_INDEX = 17
_START_TIME_INDEX = 19


class Process(NamedTuple):
    """A process: its PID, its start time in the system's format, the boot ID, and its working directory."""

    pid: int
    start_time: str
    boot_id: str
    directory: Path


@contextlib.contextmanager
def defer_signals() -> Iterator[None]:
    """Defer terminating signals until the block exits, so that they cannot leave a child process untracked.

    This has no effect outside the main thread. It uses handlers instead of a signal mask, because child
    processes would inherit a mask.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    caught: list[int] = []

    def remember(received: int, _frame: object) -> None:
        caught.append(received)

    previous_handlers = {}
    for signum in STOP_SIGNALS:
        previous_handlers[signum] = signal.signal(signum, remember)
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            # None stands for a handler set by C code, which Python cannot restore.
            signal.signal(signum, signal.SIG_DFL if handler is None else handler)
        for received in caught:
            signal.raise_signal(received)


def identify(pid: int, directory: Path) -> Process | None:
    """Return the process with this PID, or None if it is gone or a zombie.

    `directory` is the working directory that the process should have, which `is_running` checks later.
    """
    start_time = _start_time_linux(pid) if sys.platform == "linux" else _start_time_ps(pid)
    if start_time is None:
        return None
    return Process(pid=pid, start_time=start_time, boot_id=boot_id(), directory=directory)


def is_running(process: Process) -> bool:
    """Return whether this exact process is still running. On Linux, this also checks its working directory.

    Without the working directory, an unrelated process could match. Containers that share a state directory
    can have the same boot ID, while each container assigns its own PIDs.
    """
    if not _exists(process):
        return False
    if sys.platform != "linux":
        return True
    cwd = Path(f"/proc/{process.pid}/cwd")
    try:
        return cwd.samefile(process.directory)
    except (FileNotFoundError, PermissionError):
        # A process still counts as running if its directory was removed. If the link cannot be read, the
        # process has just exited or belongs to another user, and does not count.
        with contextlib.suppress(OSError):
            return str(cwd.readlink()) == f"{process.directory} (deleted)"
        return False


def _exists(process: Process) -> bool:
    """Return whether its PID still belongs to a process with the same start time and boot ID."""
    return identify(process.pid, process.directory) == process


def is_paused(process: Process) -> bool:
    """Return whether a signal such as SIGSTOP has paused a process."""
    if sys.platform != "linux":
        state = _command_output("ps", "-o", "state=", "-p", str(process.pid))
        return state.startswith("T")
    with contextlib.suppress(OSError):
        return _stat_fields(process.pid)[_STATE_INDEX] == "T"
    return False


def send_signal(process: Process, signum: int) -> None:
    """Send a signal to a process's whole group, because a server may be the child of a script."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        try:
            os.killpg(process.pid, signum)
        except ProcessLookupError:
            # The server leads no group, because it was restarted manually in a shell's process group.
            os.kill(process.pid, signum)


def terminate(processes: Collection[Process]) -> list[Process]:
    """Stop the processes with SIGTERM, then SIGKILL, and return the survivors. Reused PIDs are skipped."""
    # The second round does nothing if SIGTERM has stopped all of the processes.
    for signum in (signal.SIGTERM, signal.SIGKILL):
        running = [process for process in processes if is_running(process)]
        for process in running:
            send_signal(process, signum)
            send_signal(process, signal.SIGCONT)  # a paused process handles SIGTERM only after this
        survivors = _wait_for_exit(running)
    return survivors


def _wait_for_exit(running: list[Process]) -> list[Process]:
    """Wait up to `_GRACE_SECONDS` for the processes to exit, and return those that have not."""
    deadline = time.monotonic() + _GRACE_SECONDS
    while True:
        # `_exists` is enough here, because `is_running` has already checked their working directories.
        running = [process for process in running if _exists(process)]
        if not running or time.monotonic() >= deadline:
            return running
        time.sleep(_POLL_SECONDS)


@functools.cache
def boot_id() -> str:
    """Return the ID of this machine's current boot, or "" if the system does not tell."""
    if sys.platform != "linux":
        return _command_output("sysctl", "-n", "kern.bootsessionuuid")
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _start_time_linux(pid: int) -> str | None:
    """Return a process's start time in clock ticks since boot, or None if it has exited."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        fields = _stat_fields(pid)
        # A process counts as exited only after its last thread, because its ports stay open until then. The
        # state does not show this, since it describes only the main thread.
        thread_count = int(fields[_THREADS_INDEX])
        is_zombie_or_dead = fields[_STATE_INDEX] in ("Z", "X")
        if is_zombie_or_dead and thread_count <= 1:
            return None
        return fields[_START_TIME_INDEX]
    return None


def _stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the command name, which is field 2."""
    # The command name is in parentheses and may contain any character, so split at the last parenthesis.
    text = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    _, _, after_command = text.rpartition(")")
    return after_command.split()


def _start_time_ps(pid: int) -> str | None:
    """Return a process's start time as ps prints it, to the second."""
    output = _command_output("ps", "-o", "state=,lstart=", "-p", str(pid))
    state, _, start_time = output.partition(" ")
    if not start_time or state.startswith("Z"):
        return None
    return start_time.strip()


def _command_output(*command: str) -> str:
    # Use a fixed locale and time zone, because the output is compared across runs.
    env = {**os.environ, "LC_ALL": "C", "TZ": "UTC"}
    return subprocess.run(command, capture_output=True, text=True, env=env, check=False).stdout.strip()
