"""The guardian: a small process that shuts down a throwaway cluster, no matter how clusterboot exits.

It is the parent of the servers and of the user's command, and adopts any processes that the command leaves
behind. Its socket (see `guardian_client`) closes when clusterboot finishes or is killed. The guardian then
stops the command and its descendants, stops the servers, and removes their directory.

The guardian's parent is a second process that does the same cleanup if the guardian is killed (see `main`).
If both are killed, Linux kills the servers. The guardian imports almost nothing (python -I -S), because no
part of the cluster can start before it does.

It reads these lines from the socket:
    start PORT          start a server in the subdirectory PORT
    stop PORT           kill that server
    command LENGTH      run the user's command, described by the next LENGTH bytes (see `Keeper.run`)
    signal NUMBER       send that signal to the command

It writes these lines back, each with two numbers. A negative STATUS is the signal that killed the process.
    started PORT PID    a server has started
    ended PORT STATUS   a server has exited
    began PID GROUP     the command has started
    failed ERRNO 0      the command cannot be executed
    over PID STATUS     the command has exited
"""

from __future__ import annotations

import io
import marshal
import os
import select
import signal
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from clusterboot.local import remains

CONFIG, LOG = "server.conf", "log"
# Seconds between SIGTERM and SIGKILL for the user's command when clusterboot is gone.
GRACE = 1.0
# Seconds that the command's leftover processes, such as the end of a pipeline, get to exit on their own.
LINGER = 0.5
# These signals are meant for clusterboot. The guardian exits when its socket closes.
_IGNORED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGPIPE)
_STREAMS = (0, 1, 2)


def main(folder: str, server: str, control: int, inherited: Sequence[int]) -> None:
    """Run the guardian in a child process, and shut down the cluster if that child is killed.

    `folder` is the cluster's directory, `server` is the server binary, and `control` is the socket.
    `inherited` are the descriptors that the user's command gets in addition to its standard streams.
    """
    for ignored in _IGNORED:
        signal.signal(ignored, signal.SIG_IGN)
    streams = [os.dup(number) for number in _STREAMS]
    null = os.open(os.devnull, os.O_RDWR)
    for number in _STREAMS:
        os.dup2(null, number)
    for number in (control, *inherited):
        os.set_inheritable(number, False)
    adopts = remains.adopt_orphans()
    pid = os.fork()
    if pid == 0:
        try:
            Guardian(folder, server, control, (*streams, *inherited)).guard()
        finally:
            os._exit(1)
    for number in (control, *streams, *inherited):
        os.close(number)
    os.chdir("/")
    remains.sweep_folders(os.path.dirname(folder))  # noqa: PTH120 (pathlib would double the startup time)
    _, status = os.waitpid(pid, 0)
    if status != 0:
        remains.Family(adopts).end(GRACE)
        remains.remove_folder(folder)
    os._exit(min(status, 1))


class Guardian:
    """Starts and stops the servers, which it identifies by port, and the user's command."""

    def __init__(self, folder: str, server: str, control: int, handed: Sequence[int]) -> None:
        """`handed` has the command's standard streams, then its other descriptors. `main` has the rest."""
        self._folder = folder
        self._server = server
        self._control = control
        self._handed = handed
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        self._adopts = remains.adopt_orphans()
        self._input = io.BufferedReader(SocketReader(control))
        self._servers: dict[int, int] = {}
        self._command = 0
        self._leads = False
        self._family: remains.Family | None = None
        self._ended_at = 0.0

    def guard(self) -> None:
        """Execute the lines from the socket until it closes, then stop everything and exit."""
        signal.signal(signal.SIGCHLD, self._reap)
        try:
            for word, number in self._lines():
                # A child must not be reaped before its PID is recorded.
                signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
                if word == "start":
                    self._start_server(number)
                elif word == "stop" and number in self._servers:
                    remains.send(os.killpg, self._servers[number], signal.SIGKILL)
                elif word == "command":
                    self._start_command(number)
                elif word == "signal" and self._command:
                    # Signal the whole process group only if the command leads it.
                    remains.send(os.killpg if self._leads else os.kill, self._command, number)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        finally:
            # This also runs if a fork fails. clusterboot then notices the closed socket.
            self._end()
        os._exit(0)

    def _end(self) -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        if self._family is not None and (self._command or not self._family.wait(self._ended_at + LINGER)):
            self._family.end(GRACE)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for pid in self._servers.values():
            remains.send(os.killpg, pid, signal.SIGKILL)
        for pid in self._servers.values():
            os.waitpid(pid, 0)
        with suppress(ChildProcessError):
            # A server that is a script may have left processes behind.
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
            remains.Family(self._adopts).end(0.0)
        remains.remove_folder(self._folder)

    def _reap(self, *_: object) -> None:
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG)) != (0, 0):
                pid, status = ended
                code = os.waitstatus_to_exitcode(status)
                if pid == self._command:
                    self._command, self._ended_at = 0, time.monotonic()
                    self._tell(f"over {pid} {code}")
                for port in [port for port, server in self._servers.items() if server == pid]:
                    del self._servers[port]
                    self._tell(f"ended {port} {code}")

    def _lines(self) -> Iterator[tuple[str, int]]:
        # Reading fails if clusterboot was killed before it had read all of our lines.
        with suppress(OSError):
            for line in self._input:
                word, number = line.decode().split()
                yield word, int(number)

    def _tell(self, line: str) -> None:
        # Ignore errors. If clusterboot is gone, the next read from the socket ends the loop in `guard`.
        with suppress(OSError):
            os.write(self._control, f"{line}\n".encode())

    def _start_server(self, port: int) -> None:
        if not self._servers:
            # Keep other guardians from removing the directory. The lock is released when this process exits.
            remains.lock_folder(self._folder)
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:
            try:
                os.setpgid(0, 0)
                remains.die_with(parent, signal.SIGKILL)
                _reset_signals(())
                os.umask(0o077)
                os.chdir(f"{self._folder}/{port}")
                log = os.open(LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
                os.dup2(log, 1)
                os.dup2(log, 2)
                os.execv(self._server, [self._server, CONFIG])  # noqa: S606 (no shell is wanted)
            except OSError as error:
                os.write(2, f"{self._server}: {error.strerror}\n".encode())
            finally:
                os._exit(127)
        _lead(pid)
        self._servers[port] = pid
        self._tell(f"started {port} {pid}")

    def _start_command(self, length: int) -> None:
        packed = self._input.read(length)
        if len(packed) < length:
            return  # clusterboot was killed while it was sending the command.
        group, ignore, path, words, env = marshal.loads(packed)  # noqa: S302 (from our own parent)
        parent = os.getpid()
        failed, fail = os.pipe()
        pid = os.fork()
        if pid == 0:
            try:
                os.setpgid(0, group)
                remains.die_with(parent, signal.SIGTERM)
                for stream, number in zip(self._handed, _STREAMS, strict=False):
                    os.dup2(stream, number)
                for number in self._handed[len(_STREAMS) :]:
                    os.set_inheritable(number, True)
                _reset_signals(ignore, self._mask)
                os.execve(path, words, env)  # noqa: S606 (no shell is wanted)
            except OSError as error:
                os.write(fail, str(error.errno).encode())
            finally:
                os._exit(127)
        if group == 0:
            _lead(pid)
        # Leave the command's session. The system treats a parent in the same session but in another process
        # group as a shell that can resume the command after Ctrl-Z, and the guardian never resumes it.
        os.setsid()
        os.close(fail)
        for number in self._handed:
            os.close(number)
        with open(failed, "rb") as report:  # noqa: PTH123
            reason = report.read()
        if reason:
            os.waitpid(pid, 0)
            self._tell(f"failed {reason.decode()} 0")
            return
        self._command, self._leads = pid, group == 0
        self._family = remains.Family(self._adopts, self._servers.values, pid if self._leads else 0)
        self._tell(f"began {pid} {group}")
        os.chdir("/")


class SocketReader(io.RawIOBase):
    """Reads from the socket, while making sure that signals are handled promptly.

    A signal that arrives just before a read() does not interrupt it, so a child's exit would go unnoticed.
    """

    def __init__(self, control: int) -> None:
        """Arrange for signals to wake this reader, which must be the only one in the process."""
        self._control = control
        self._woken, self._events = remains.wakened_by_signals()
        self._events.register(control, select.POLLIN)

    def readable(self) -> bool:
        """Return True, as `io.BufferedReader` requires."""
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Wait for data, read it into `buffer`, and return the number of bytes (0 at the end of input)."""
        while self._control not in dict(self._events.poll()):
            with suppress(BlockingIOError):
                os.read(self._woken, 256)
        return os.readv(self._control, [buffer])


def _reset_signals(ignore: Sequence[int], mask: Collection[int] = ()) -> None:
    """Reset signal handling in a new process before exec, so that it ignores only the `ignore` signals."""
    # Python itself ignores SIGPIPE and SIGXFSZ, and the new program would inherit that.
    for number in (*_IGNORED, signal.SIGXFSZ, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
        signal.signal(number, signal.SIG_IGN if number in ignore else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _lead(pid: int) -> None:
    """Make a child a process group leader. The child does this too, because either process may run first."""
    remains.send(os.setpgid, pid, pid)
