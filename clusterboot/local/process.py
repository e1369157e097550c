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

# Other systems, such as macOS, have no /proc, and other rules for sharing a port.
IS_LINUX = sys.platform == "linux"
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


class _Status(NamedTuple):
    start_time: str
    is_paused: bool


class Snapshot:
    """The status of several processes, read together. Without /proc, every snapshot has to start ps."""

    def __init__(self, pids: Collection[int]) -> None:
        self._statuses = _read_proc(pids) if IS_LINUX else _read_ps(pids)

    def identify(self, pid: int, directory: Path) -> Process | None:
        """Return the process with this PID, or None if it is gone or a zombie.

        `directory` is the working directory that the process should have, which `is_running` checks later.
        """
        status = self._statuses.get(pid)
        if status is None:
            return None
        return Process(pid=pid, start_time=status.start_time, boot_id=boot_id(), directory=directory)

    def is_running(self, process: Process) -> bool:
        """Return whether this exact process is running. On Linux, this also checks its working directory.

        Without the working directory, an unrelated process could match. Containers that share a state
        directory can have the same boot ID, while each container assigns its own PIDs.
        """
        if self.identify(process.pid, process.directory) != process:
            return False
        return not IS_LINUX or _is_in_its_directory(process)

    def is_paused(self, process: Process) -> bool:
        """Return whether a signal such as SIGSTOP has paused a running process."""
        return self._statuses[process.pid].is_paused


def identify(pid: int, directory: Path) -> Process | None:
    """Like `Snapshot.identify`, for a single process."""
    return Snapshot([pid]).identify(pid, directory)


def is_running(process: Process) -> bool:
    """Like `Snapshot.is_running`, for a single process."""
    return Snapshot([process.pid]).is_running(process)


def _is_in_its_directory(process: Process) -> bool:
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
    if not IS_LINUX:
        return _command_output("sysctl", "-n", "kern.bootsessionuuid")
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _read_proc(pids: Collection[int]) -> dict[int, _Status]:
    """Return the processes that have not exited. Their start time is in clock ticks since boot."""
    statuses = {}
    for pid in pids:
        try:
            fields = _stat_fields(pid)
        except (FileNotFoundError, ProcessLookupError, PermissionError):
            continue
        # A process counts as exited only after its last thread, because its ports stay open until then. The
        # state does not show this, since it describes only the main thread.
        state = fields[_STATE_INDEX]
        has_exited = state in ("Z", "X") and int(fields[_THREADS_INDEX]) <= 1
        if not has_exited:
            statuses[pid] = _Status(fields[_START_TIME_INDEX], is_paused=state == "T")
    return statuses


def _stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the command name, which is field 2."""
    # The command name is in parentheses and may contain any character, so split at the last parenthesis.
    text = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    _, _, after_command = text.rpartition(")")
    return after_command.split()


def _read_ps(pids: Collection[int]) -> dict[int, _Status]:
    """Return the processes that have not exited. Their start time is as ps prints it, to the second."""
    if not pids:
        return {}
    # Give each column its own option, because BSD's ps may take all the text after "=" for a heading.
    columns = ("-o", "pid=", "-o", "state=", "-o", "lstart=")
    output = _command_output("ps", *columns, "-p", ",".join(map(str, pids)))
    statuses = {}
    for line in output.splitlines():
        pid, state, *start_time = line.strip().split(maxsplit=2)
        if start_time and not state.startswith("Z"):
            statuses[int(pid)] = _Status(start_time[0], is_paused=state.startswith("T"))
    return statuses


def _command_output(*command: str) -> str:
    # Use a fixed locale and time zone, because the output is compared across runs.
    env = {**os.environ, "LC_ALL": "C", "TZ": "UTC"}
    # Use the system's own programs. A short PATH, as in cron, does not have sysctl.
    env["PATH"] = "/bin:/usr/bin:/sbin:/usr/sbin"
    return subprocess.run(command, capture_output=True, text=True, env=env, check=False).stdout.strip()
