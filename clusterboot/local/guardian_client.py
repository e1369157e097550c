"""Controls the guardian (`clusterboot.local.guardian`), and runs the user's command through it.

The command inherits our standard streams, and the signals that we receive are forwarded to it. With a
terminal, the command joins our process group, so that Ctrl-C and Ctrl-Z reach it and it can be part of a
pipeline. Without a terminal (CI, cron, a container), the command gets its own group. A signal that is sent to
us then reaches each of the command's processes exactly once.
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
from clusterboot.base.passwords import mask_command
from clusterboot.errors import ClusterbootError, Exit
from clusterboot.local import cleanup
from clusterboot.local.environment import with_usable_locale
from clusterboot.local.guardian import read_state

# The same exit statuses as env(1) and timeout(1). See "Exit Status" in the POSIX page for env.
EXIT_FAILED = 125
EXIT_NOT_EXECUTABLE = 126
EXIT_NOT_FOUND = 127
_TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
_FORWARDED_SIGNALS = (*_TERMINAL_SIGNALS, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
# How long to wait for the guardian to exit. This covers `guardian.GRACE_SECONDS` even on a busy machine.
_CLOSE_SECONDS = 10.0


class CommandNotStarted(ClusterbootError):
    """The command cannot be started. `run` exits with `status`, instead of the usual `exit_status`."""

    exit_status = Exit.USAGE
    status = EXIT_NOT_EXECUTABLE


class CommandNotFound(CommandNotStarted):
    """There is no such command."""

    status = EXIT_NOT_FOUND


class GuardianClient:
    """Owns a throwaway cluster's directory and its guardian, which stops everything when this process exits.

    `pids` maps the port of each running server to its PID. `server_exits` maps the port of each server that
    has exited to its exit status, which is negative for a signal.

    Three attributes describe the user's command. `command_pid` is its PID once it has started. `exit_status`
    is set once it has exited. `exec_errno` is the error number if the command could not be executed.
    """

    def __init__(self, server: str, *, runs_command: bool = False) -> None:
        """Start a guardian for the binary `server`. With `runs_command`, it also runs the user's command."""
        # The guardian starts before its directory exists. The directory's name is random, so that no other
        # user can create the directory first.
        name = f"{cleanup.DIRECTORY_PREFIX}{os.urandom(8).hex()}"
        self.directory = Path(os.path.realpath(tempfile.gettempdir()), name)
        self.pids: dict[int, int] = {}
        self.server_exits: dict[int, int] = {}
        self.command_pid = 0  # until the command has started
        self.exit_status: int | None = None
        self.exec_errno: int | None = None
        self._owner_pid = os.getpid()
        self._partial_line = b""
        self._lock: int | None = None
        self._socket, control = socket.socketpair()
        if runs_command:
            streams = None  # the same as ours
            inherited = _inheritable_fds()
            cwd = None
            process_group = 0  # a new one
        else:
            streams = subprocess.DEVNULL
            inherited = []
            cwd = "/"
            process_group = None
        # These arguments must be in the order that `guardian.main` expects.
        arguments = (str(self.directory), server, control.fileno(), inherited)
        argv, env = python_command("clusterboot.local.guardian.main", *arguments)
        with control:
            self._process = subprocess.Popen(
                argv,
                stdin=streams,
                stdout=streams,
                stderr=streams,
                pass_fds=[control.fileno(), *inherited],
                env=with_usable_locale(env),  # the servers inherit it, but the command gets its own
                cwd=cwd,
                process_group=process_group,
                # A command needs the terminal, so it must stay in our session.
                start_new_session=not runs_command,
            )
        try:
            self._lock = cleanup.make_directory(str(self.directory))
        except BaseException:
            self.close()
            raise

    def fileno(self) -> int:
        """Return the descriptor to poll for lines from the guardian."""
        return self._socket.fileno()

    def send(self, verb: str, number: int) -> None:
        """Send one line to the guardian. Raises ClusterbootError if the guardian was killed."""
        if verb == "start":
            self.server_exits.pop(number, None)  # forget any earlier exit on this port
        self._write(f"{verb} {number}\n".encode())

    def poll(self) -> None:
        """Handle the lines that the guardian has sent. Raises ClusterbootError if it was killed."""
        try:
            self._receive_until_closed(socket.MSG_DONTWAIT)
        except BlockingIOError:
            return  # there are no more lines for now, and the guardian's end is still open
        raise _guardian_killed_error()  # the call above returns only once the guardian's end is closed

    def _handle(self, verb: str, first: int, second: int) -> None:
        """Handle one line. The docstring of `guardian` says what the two numbers mean for each verb."""
        if verb == "started":
            port = first
            pid = second
            self.pids[port] = pid
        elif verb == "ended":
            port = first
            status = second
            self.pids.pop(port, None)
            self.server_exits[port] = status
        elif verb == "began":
            self.command_pid = first
        elif verb == "over":
            self.exit_status = second
        elif verb == "failed":
            self.exec_errno = first

    def start_command(
        self, path: str, argv: Sequence[str], env: Mapping[str, str], *, group: int, ignore: Collection[int]
    ) -> None:
        """Have the guardian start a command in process group `group`. Group 0 means a new group."""
        ignored = [int(number) for number in ignore]
        variables = {os.fsencode(name): os.fsencode(value) for name, value in env.items()}
        arguments = [os.fsencode(argument) for argument in argv]
        # `Guardian._start_command` unpacks these in the same order.
        data = marshal.dumps((group, ignored, os.fsencode(path), arguments, variables))
        line = f"command {len(data)}\n".encode()
        self._write(line + data)

    def close(self) -> None:
        """Stop everything and clean up, even if the guardian was killed. May raise ClusterbootError."""
        if self._socket.fileno() < 0:  # already closed
            return
        if os.getpid() != self._owner_pid:  # a forked child must leave its parent's cluster running
            self._close_descriptors()
            self._process.poll()  # so that Python does not warn of a child process that is still running
            return
        deadline = time.monotonic() + _CLOSE_SECONDS
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._socket.settimeout(_CLOSE_SECONDS)
        try:
            # The guardian closes its end when it is done.
            self._receive_until_closed()
            seconds_left = max(0.0, deadline - time.monotonic())
            status = self._process.wait(seconds_left)
        except (TimeoutError, subprocess.TimeoutExpired):
            message = f"the servers in {self.directory} did not stop within {_CLOSE_SECONDS:g} s."
            hint = f"kill them manually; process {self._process.pid} is waiting for them"
            raise ClusterbootError.of("guardian-stuck", message, hint=hint) from None
        finally:
            self._close_descriptors()
        # Clean up here if the guardian and its parent have both failed to do so.
        if status != 0 and self.directory.exists():
            self._kill_and_clean_up()

    def _close_descriptors(self) -> None:
        self._socket.close()
        if self._lock is not None:
            os.close(self._lock)

    def _kill_and_clean_up(self) -> None:
        # Read the PIDs from the state files, because `pids` lacks the servers that other processes restarted.
        for path in self.directory.glob("*"):
            verb, pid = read_state(str(path))
            if verb == "started":
                cleanup.try_on_process(os.killpg, pid, signal.SIGKILL)
        is_command_running = self.command_pid != 0 and self.exit_status is None
        if is_command_running:
            for pid in {self.command_pid} | cleanup.descendants(self.command_pid):
                cleanup.try_on_process(os.kill, pid, signal.SIGKILL)
        cleanup.remove_directory(str(self.directory))

    def _write(self, data: bytes) -> None:
        try:
            self._socket.sendall(data)
        except OSError as error:
            raise _guardian_killed_error() from error

    def _receive_until_closed(self, flags: int = 0) -> None:
        """Handle lines until the guardian closes its end. Raises TimeoutError or BlockingIOError."""
        while True:
            try:
                data = self._socket.recv(65536, flags)
            except (TimeoutError, BlockingIOError):
                raise  # unlike other OSErrors, these do not mean that the guardian is gone
            except OSError:
                return
            if not data:
                return
            lines = (self._partial_line + data).split(b"\n")
            self._partial_line = lines.pop()  # whatever follows the last line break
            for line in lines:
                verb, first, second = line.decode().split()
                self._handle(verb, int(first), int(second))


def throwaway_directory(file: Path) -> Path | None:
    """If `file` is the topology of a throwaway cluster, return that cluster's directory, or else None."""
    directory = Path(os.path.realpath(file)).parent
    return directory if directory.name.startswith(cleanup.DIRECTORY_PREFIX) else None


def _inheritable_fds() -> list[int]:
    """Return this process's inheritable descriptors, except for the standard streams."""
    inheritable = []
    for name in os.listdir("/dev/fd"):  # noqa: PTH208
        fd = int(name)
        # The list includes the descriptor that was used to read /dev/fd. It is closed by now, so skip it.
        with suppress(OSError):
            if fd > 2 and os.get_inheritable(fd):
                inheritable.append(fd)
    return inheritable


def _guardian_killed_error() -> ClusterbootError:
    message = "the guardian of the throwaway cluster was killed, so the cluster was stopped."
    hint = "find out what killed it (possibly the out-of-memory killer), then retry"
    return ClusterbootError.of("guardian-gone", message, hint=hint)


def find_command(name: str) -> str:
    """Return the path of a command. Raises CommandNotStarted if it does not exist or cannot be executed."""
    is_path = os.sep in name
    if is_path:
        candidates = [name]
    else:
        candidates = [os.path.join(entry, name) for entry in os.get_exec_path()]  # noqa: PTH118
    reason = ""  # why a candidate cannot be executed; stays empty if none exists
    for path in candidates:
        try:
            is_directory = stat.S_ISDIR(os.stat(path).st_mode)  # noqa: PTH116
        except (OSError, ValueError) as error:
            # Like a shell, skip unreadable directories on PATH.
            if isinstance(error, PermissionError) and is_path:
                reason = "permission denied"
            continue
        if not is_directory and os.access(path, os.X_OK):
            return path
        if not reason:
            reason = "it is a directory" if is_directory else "permission denied"
    # An empty name counts as not found, although it matches the directories on PATH themselves.
    if name and reason:
        raise _not_executable_error(name, reason)
    looks_like_command_line = " " in name
    if os.path.isfile(name):  # noqa: PTH113
        hint = f"use ./{name} to run the file in the current directory"
    elif looks_like_command_line:
        hint = "the command after -- is run without a shell, so put 'sh -c' before a quoted command line"
    else:
        hint = "check its name; the command after -- is run without a shell"
    # The rest of a quoted command line may be a password, which is not known yet.
    first_word, _, rest = name.partition(" ")
    shown = mask_command([first_word], passwords=()) + (" …" if rest else "")
    raise CommandNotFound.of("command-not-found", f"{shown}: command not found.", hint=hint)


def _not_executable_error(name: str, reason: str) -> CommandNotStarted:
    message = f"the command {name} cannot be executed: {reason}."
    hint = "run 'chmod +x' on it, or run it through its interpreter, as in -- sh FILE"
    return CommandNotStarted.of("command-not-executable", message, hint=hint)


def ignored_signals() -> frozenset[signal.Signals]:
    """Return the signals that were ignored at startup, as with nohup. The command must ignore them too."""
    return frozenset(signum for signum in _FORWARDED_SIGNALS if signal.getsignal(signum) is signal.SIG_IGN)


def execute(
    command: Sequence[str], env: Mapping[str, str], guardian: GuardianClient, ignore: Collection[int]
) -> int:
    """Run `command` to completion and return its exit status, or 128 + n if signal n killed it.

    From this point on, signals are forwarded to the command instead of terminating this process. Raises
    CommandNotStarted if the command cannot be executed, and ClusterbootError if the guardian was killed.
    """
    path = find_command(command[0])
    has_terminal = _foreground_group() is not None
    group = os.getpgrp() if has_terminal else 0  # 0 gives the command a new group
    wakeup_fd, poller = cleanup.open_wakeup_pipe()
    for forwarded in _FORWARDED_SIGNALS:
        if forwarded not in ignore:
            # A signal reaches the wakeup pipe only if it has a handler.
            signal.signal(forwarded, lambda *_: None)
    sys.stdout.flush()
    sys.stderr.flush()
    guardian.start_command(path, command, env, group=group, ignore=ignore)
    poller.register(guardian, select.POLLIN)
    while guardian.exit_status is None:
        poller.poll()  # blocks until there is a signal or a line from the guardian
        guardian.poll()  # handles any lines, and does not block
        if guardian.exec_errno is not None:
            reason = os.strerror(guardian.exec_errno).lower()
            raise _not_executable_error(command[0], reason)
        with suppress(BlockingIOError):
            for signum in os.read(wakeup_fd, 256):
                # Once the command has started, it gets the terminal's signals directly, so skip them here.
                from_terminal = signum in _TERMINAL_SIGNALS and _foreground_group() == os.getpgrp()
                has_started = guardian.command_pid != 0
                if from_terminal and has_started:
                    continue
                guardian.send("signal", signum)
    if guardian.exit_status >= 0:
        return guardian.exit_status
    killed_by = -guardian.exit_status
    return 128 + killed_by


def _foreground_group() -> int | None:
    """Return the process group that gets Ctrl-C from our terminal, or None without a terminal."""
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123
        return os.tcgetpgrp(terminal.fileno())
    return None
