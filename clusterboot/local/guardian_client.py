"""Controls the guardian (`clusterboot.local.guardian`), and runs the user's command through it.

The command inherits our standard streams, and the signals that we receive are forwarded to it. With a
terminal, the command joins our process group, so that Ctrl-C and Ctrl-Z reach it and it can be part of a
pipeline. Without a terminal (CI, cron, a container), it gets its own group, so that a signal sent to us
reaches each of the command's processes exactly once.
"""

from __future__ import annotations

import marshal
import os
import select
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from clusterboot.base.background import python_command
from clusterboot.errors import ClusterbootError, Exit
from clusterboot.local import remains

# The same exit statuses as env(1) and timeout(1). See "Exit Status" in the POSIX page for env.
FAILED, NOT_EXECUTABLE, NOT_FOUND = 125, 126, 127
_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_FROM_TERMINAL = {signal.SIGINT, signal.SIGQUIT}
# How long `Keeper.close` waits for the guardian. This covers `guardian.GRACE` even on a busy machine.
_END_SECONDS = 10.0


class NotStarted(ClusterbootError):
    """The command cannot be started. `status` is the exit status for `run`."""

    exit_status = Exit.USAGE
    status = NOT_EXECUTABLE


class NotFound(NotStarted):
    """There is no such command."""

    status = NOT_FOUND


class Keeper:
    """Owns a throwaway cluster's directory and its guardian, which stops everything when this process exits.

    `pids` maps the port of each running server to its PID. `ended` maps the port of each server that has
    exited to its exit status, which is negative for a signal. `command` is the PID of the user's command once
    it has started, `exit_status` is its exit status, and `exec_errno` is the error number if it could not be
    executed.
    """

    def __init__(self, server: str, *, command: bool = False) -> None:
        """Start a guardian for the binary `server`. With `command`, it can also run the user's command."""
        # The name is random, so that no other user can create the directory first. That matters because the
        # guardian starts before the directory exists.
        name = f"{remains.PREFIX}{os.urandom(8).hex()}"
        self.folder = Path(os.path.realpath(tempfile.gettempdir()), name)
        self.pids: dict[int, int] = {}
        self.ended: dict[int, int] = {}
        self.command = 0
        self.exit_status: int | None = None
        self.exec_errno: int | None = None
        self._unread = b""
        self._lock: int | None = None
        self._socket, control = socket.socketpair()
        streams = None if command else subprocess.DEVNULL
        inherited = _inherited() if command else []
        given = (str(self.folder), server, control.fileno(), inherited)
        words, env = python_command("clusterboot.local.guardian.main", *given)
        with control:
            self._process = subprocess.Popen(
                words,
                stdin=streams,
                stdout=streams,
                stderr=streams,
                pass_fds=[control.fileno(), *inherited],
                env=env,
                cwd=None if command else "/",
                # A command needs the terminal, so it must stay in our session.
                process_group=0 if command else None,
                start_new_session=not command,
            )
        try:
            self._lock = remains.make_folder(str(self.folder))
        except BaseException:
            self.close()
            raise

    def fileno(self) -> int:
        """Return the descriptor to poll for lines from the guardian."""
        return self._socket.fileno()

    def tell(self, word: str, number: int) -> None:
        """Send one line to the guardian. Raises ClusterbootError if it was killed."""
        if word == "start":
            self.ended.pop(number, None)
        self._send(f"{word} {number}\n".encode())

    def listen(self) -> None:
        """Handle the lines that the guardian has sent. Raises ClusterbootError if it was killed."""
        with suppress(BlockingIOError):
            while self._receive(socket.MSG_DONTWAIT):
                pass
            raise _gone()

    def _handle(self, word: str, first: int, second: int) -> None:
        if word == "started":
            self.pids[first] = second
        elif word == "ended":
            self.pids.pop(first, None)
            self.ended[first] = second
        elif word == "began":
            self.command = first
        elif word == "over":
            self.exit_status = second
        elif word == "failed":
            self.exec_errno = first

    def run(
        self, path: str, words: Sequence[str], env: Mapping[str, str], *, group: int, ignore: Collection[int]
    ) -> None:
        """Have the guardian start a command in process group `group`, or in a new one if that is 0."""
        ignored = [int(number) for number in ignore]
        variables = {os.fsencode(name): os.fsencode(value) for name, value in env.items()}
        data = marshal.dumps((group, ignored, os.fsencode(path), [*map(os.fsencode, words)], variables))
        self._send(b"command %d\n%b" % (len(data), data))

    def close(self) -> None:
        """Stop everything and clean up, even if the guardian was killed. May raise ClusterbootError."""
        if self._socket.fileno() < 0:
            return
        until = time.monotonic() + _END_SECONDS
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._socket.settimeout(_END_SECONDS)
        try:
            # The guardian closes its end when it is done.
            while self._receive():
                pass
            status = self._process.wait(max(0.0, until - time.monotonic()))
        except (TimeoutError, subprocess.TimeoutExpired):
            message = f"the servers in {self.folder} did not stop within {_END_SECONDS:g} s."
            hint = f"kill them manually; process {self._process.pid} is waiting for them"
            raise ClusterbootError.of("guardian-stuck", message, hint=hint) from None
        finally:
            self._socket.close()
            if self._lock is not None:
                os.close(self._lock)
        if status != 0 and self.folder.exists():
            self._end()

    def _end(self) -> None:
        for pid in self.pids.values():
            remains.send(os.killpg, pid, signal.SIGKILL)
        if self.command and self.exit_status is None:
            for pid in {self.command} | remains.descendants(self.command):
                remains.send(os.kill, pid, signal.SIGKILL)
        remains.remove_folder(str(self.folder))

    def _send(self, data: bytes) -> None:
        try:
            self._socket.sendall(data)
        except OSError as error:
            raise _gone() from error

    def _receive(self, flags: int = 0) -> bool:
        """Handle the next lines, or return False if none are left. Raises TimeoutError or BlockingIOError."""
        try:
            data = self._socket.recv(65536, flags)
        except (TimeoutError, BlockingIOError):
            raise
        except OSError:
            return False
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            word, *numbers = line.decode().split()
            self._handle(word, *map(int, numbers))
        return bool(data)


def _inherited() -> list[int]:
    """Return this process's inheritable descriptors, except for the standard streams."""
    inheritable = []
    for number in map(int, os.listdir("/dev/fd")):  # noqa: PTH208
        # The descriptor that was used to list /dev/fd is already closed.
        with suppress(OSError):
            if number > 2 and os.get_inheritable(number):
                inheritable.append(number)
    return inheritable


def _gone() -> ClusterbootError:
    message = "the guardian of the throwaway cluster was killed, so the cluster was stopped."
    hint = "find out what killed it (possibly the out-of-memory killer), then retry"
    return ClusterbootError.of("guardian-gone", message, hint=hint)


def find(name: str) -> str:
    """Return the path of a command. Raises NotStarted if it does not exist or cannot be executed."""
    places = [name] if os.sep in name else [os.path.join(folder, name) for folder in os.get_exec_path()]  # noqa: PTH118
    reason = ""
    for path in places:
        try:
            folder = stat.S_ISDIR(os.stat(path).st_mode)  # noqa: PTH116
        except (OSError, ValueError) as error:
            # Like a shell, skip unreadable directories on PATH.
            if isinstance(error, PermissionError) and os.sep in name:
                reason = "permission denied"
            continue
        if not folder and os.access(path, os.X_OK):
            return path
        reason = reason or ("it is a directory" if folder else "permission denied")
    if name and reason:
        raise _not_executable(name, reason)
    hint = "check its name; the command after -- is run without a shell"
    if os.path.isfile(name):  # noqa: PTH113
        hint = f"use ./{name} to run the file in the current directory"
    raise NotFound.of("command-not-found", f"{name}: command not found.", hint=hint)


def _not_executable(name: str, reason: str) -> NotStarted:
    message = f"the command {name} cannot be executed: {reason}."
    hint = "run 'chmod +x' on it, or run it through its interpreter, as in -- sh FILE"
    return NotStarted.of("command-not-executable", message, hint=hint)


def ignored_signals() -> frozenset[signal.Signals]:
    """Return the signals that were ignored at startup, as with nohup. The command must ignore them too."""
    return frozenset(number for number in _FORWARDED if signal.getsignal(number) is signal.SIG_IGN)


def execute(command: Sequence[str], env: Mapping[str, str], keeper: Keeper, ignore: Collection[int]) -> int:
    """Run `command` to completion and return its exit status, or 128 + n if signal n killed it.

    From this point on, signals are forwarded to the command instead of terminating this process. Raises
    NotStarted if the command cannot be executed, and ClusterbootError if the guardian was killed.
    """
    path = find(command[0])
    group = 0 if _foreground_group() is None else os.getpgrp()
    woken, events = remains.wakened_by_signals()
    for name in _FORWARDED:
        if name not in ignore:
            signal.signal(name, lambda *_: None)
    sys.stdout.flush()
    sys.stderr.flush()
    keeper.run(path, command, env, group=group, ignore=ignore)
    events.register(keeper, select.POLLIN)
    while keeper.exit_status is None:
        events.poll()
        keeper.listen()
        if keeper.exec_errno is not None:
            raise _not_executable(command[0], os.strerror(keeper.exec_errno).lower())
        with suppress(BlockingIOError):
            for number in os.read(woken, 256):
                # If the command has started, a signal from the terminal has already reached it.
                from_terminal = number in _FROM_TERMINAL and _foreground_group() == os.getpgrp()
                if not (from_terminal and keeper.command):
                    keeper.tell("signal", number)
    return keeper.exit_status if keeper.exit_status >= 0 else 128 - keeper.exit_status


def _foreground_group() -> int | None:
    """Return the process group that gets Ctrl-C from our terminal, or None without a terminal."""
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123
        return os.tcgetpgrp(terminal.fileno())
    return None
