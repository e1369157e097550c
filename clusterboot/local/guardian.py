"""The guardian: a small process that shuts down a throwaway cluster, no matter how clusterboot exits.

The guardian is the parent of the servers and of the user's command. It adopts any processes that the command
leaves behind. A socket connects it to clusterboot (see `guardian_client`), and closes when clusterboot
finishes or is killed. The guardian then stops the command and its descendants, stops the servers, and removes
their directory.

The guardian's parent is a second process that does the same cleanup if the guardian is killed (see `main`).
If both are killed, Linux kills the servers. The guardian imports almost nothing (python -I -S), because the
whole cluster has to wait for the guardian to start.

The guardian reads these lines from the socket:
    start PORT          start a server in the subdirectory PORT
    stop PORT           kill that server
    command LENGTH      run the user's command, described by the next LENGTH bytes (see `guardian_client`)
    signal NUMBER       send that signal to the command

It writes these lines back, each with two numbers. A negative STATUS is the signal that killed the process.
    started PORT PID    a server has started
    ended PORT STATUS   a server has exited
    began PID GROUP     the command has started; GROUP is 0 if it got a new process group
    failed ERRNO 0      the command cannot be executed
    over PID STATUS     the command has exited

Other processes restart a server by writing "start PORT" to the FIFO `REQUESTS` in the cluster's directory
(see `own_servers`). They get no reply. Instead, they read the file `STATE` in the server's directory, which
holds the latest "started" or "ended" line for that server. These processes cannot use a Unix socket, because
the socket's path might be too long.
"""

from __future__ import annotations

import io
import marshal
import os
import select
import signal
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress

from clusterboot.local import cleanup

# Files in each server's directory.
CONFIG = "server.conf"
LOG = "log"
STATE = "state"
# A FIFO in the cluster's directory.
REQUESTS = "requests"
# Seconds between SIGTERM and SIGKILL for the user's command when clusterboot is gone.
GRACE_SECONDS = 1.0
# After the command exits, its leftover processes get this many seconds to exit on their own. An example of
# such a process is the end of a pipeline.
LINGER_SECONDS = 0.5
# The guardian ignores these signals, because they are meant for clusterboot. It exits when its socket closes.
_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGPIPE)
_STANDARD_FDS = (0, 1, 2)
_MAX_REQUEST_BYTES = 1 << 16
# The value of `_command_pid` while the user's command is not running.
_NO_COMMAND = 0


def main(directory: str, server: str, control: int, inherited: Sequence[int]) -> None:
    """Run the guardian in a child process, and shut down the cluster if that child is killed.

    `directory` is the cluster's directory, `server` is the server binary, and `control` is the socket.
    `inherited` are the descriptors that the user's command gets in addition to its standard streams.
    """
    for ignored in _IGNORED_SIGNALS:
        signal.signal(ignored, signal.SIG_IGN)
    # Keep copies of the standard streams for the user's command, and redirect our own to /dev/null.
    streams = [os.dup(fd) for fd in _STANDARD_FDS]
    null = os.open(os.devnull, os.O_RDWR)
    for fd in _STANDARD_FDS:
        os.dup2(null, fd)
    for fd in (control, *inherited):
        os.set_inheritable(fd, False)
    is_subreaper = cleanup.adopt_orphans()
    pid = os.fork()
    if pid == 0:  # in the child
        try:
            guardian = Guardian(directory, server, control, command_fds=(*streams, *inherited))
            guardian.guard()
        finally:
            os._exit(1)  # reached only after an error, because `Guardian.guard` exits on its own
    for fd in (control, *streams, *inherited):
        os.close(fd)
    os.chdir("/")  # do not keep the user's working directory busy
    # This process only waits from here on, so it has time to remove the directories of earlier, killed runs.
    cleanup.remove_abandoned(os.path.dirname(directory))  # noqa: PTH120 (pathlib would double the startup time)
    _, status = os.waitpid(pid, 0)
    if status == 0:  # the guardian has cleaned up
        os._exit(0)
    cleanup.ProcessTree(is_subreaper).terminate(GRACE_SECONDS)
    cleanup.remove_directory(directory)
    os._exit(1)


def read_state(directory: str) -> tuple[str, int]:
    """Return the latest state of the server in `directory`.

    The result is ("started", PID) or ("ended", STATUS). It is ("", 0) if no state can be read.
    """
    try:
        verb, _, number = os.readlink(f"{directory}/{STATE}").split()  # noqa: PTH115
    except OSError:
        return "", 0
    return verb, int(number)


class Guardian:
    """Starts and stops the servers and the user's command. Each server is identified by its port."""

    def __init__(self, directory: str, server: str, control: int, command_fds: Sequence[int]) -> None:
        """`command_fds` has the command's standard streams, then its other descriptors. See also `main`."""
        self._directory = directory
        self._binary = server
        self._control = control
        self._command_fds = command_fds
        self._signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])  # only reads the current mask
        self._is_subreaper = cleanup.adopt_orphans()  # a fork does not inherit this from `main`
        self._reader = SocketReader(control)
        self._input = io.BufferedReader(self._reader)
        self._server_pids: dict[int, int] = {}
        self._restarted_ports: set[int] = set()
        self._is_directory_open = False
        self._requests_fd = -1  # the FIFO's descriptor, once there is one
        self._command_pid = _NO_COMMAND
        self._command_leads_group = False
        self._command_tree: cleanup.ProcessTree | None = None
        self._command_exited_at = 0.0

    def guard(self) -> None:
        """Execute the lines from the socket until it closes, then stop everything and exit."""
        signal.signal(signal.SIGCHLD, self._reap)
        try:
            # Depending on the verb, `number` is a port, a length or a signal (see the module's docstring).
            for verb, number in self._read_messages():
                # Block SIGCHLD, so that `_reap` cannot collect a new child before its PID is recorded.
                signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
                if verb == "start":
                    self._start_server(number)
                elif verb == "stop" and number in self._server_pids:
                    cleanup.try_on_process(os.killpg, self._server_pids[number], signal.SIGKILL)
                elif verb == "command":
                    self._start_command(number)
                elif verb == "signal" and self._command_pid != _NO_COMMAND:
                    # Signal the whole process group only if the command leads it.
                    kill = os.killpg if self._command_leads_group else os.kill
                    cleanup.try_on_process(kill, self._command_pid, number)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        finally:
            # This also runs if a fork fails. clusterboot then notices the closed socket.
            self._shut_down()
        os._exit(0)

    def _shut_down(self) -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        self._stop_command()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for pid in self._server_pids.values():
            cleanup.try_on_process(os.killpg, pid, signal.SIGKILL)
        for pid in self._server_pids.values():
            os.waitpid(pid, 0)
        # A server that is a script may have left processes behind. If no child is left, `_reap_children`
        # raises ChildProcessError, which skips the search for them.
        with suppress(ChildProcessError):
            for _ in _reap_children():
                pass  # their exit statuses do not matter
            cleanup.ProcessTree(self._is_subreaper).terminate(grace=0.0)
        cleanup.remove_directory(self._directory)

    def _stop_command(self) -> None:
        """Stop the command and its descendants.

        If the command has already exited, its descendants get until `LINGER_SECONDS` after that exit to
        finish on their own.
        """
        if self._command_tree is None:  # no command was ever started
            return
        has_command_exited = self._command_pid == _NO_COMMAND
        if has_command_exited:
            all_exited = self._command_tree.wait(self._command_exited_at + LINGER_SECONDS)
            if all_exited:
                return
        self._command_tree.terminate(GRACE_SECONDS)

    def _reap(self, *_: object) -> None:
        with suppress(ChildProcessError):
            for pid, status in _reap_children():
                code = os.waitstatus_to_exitcode(status)
                if pid == self._command_pid:
                    self._command_pid = _NO_COMMAND
                    self._command_exited_at = time.monotonic()
                    self._send(f"over {pid} {code}")
                # Use a copy, because the handler for the next SIGCHLD can run in the middle of this one.
                for port, server_pid in self._server_pids.copy().items():
                    if server_pid == pid:
                        del self._server_pids[port]
                        self._report_server("ended", port, code)

    def _read_messages(self) -> Iterator[tuple[str, int]]:
        # Treat a read error as the end of the input. Reading fails if clusterboot was killed before it had
        # read all of our lines.
        with suppress(OSError):
            for line in self._input:
                verb, number = line.decode().split()
                yield verb, int(number)

    def _send(self, line: str) -> None:
        # Ignore errors. If clusterboot is gone, the next read from the socket ends the loop in `guard`.
        with suppress(OSError):
            os.write(self._control, f"{line}\n".encode())

    def _report_server(self, verb: str, port: int, number: int) -> None:
        line = f"{verb} {port} {number}"
        state = f"{self._directory}/{port}/{STATE}"
        # Store the line as the target of a symlink. A symlink needs no space on a full disk, and is never
        # half written.
        with suppress(OSError):
            os.symlink(line, f"{state}.new")  # noqa: PTH211 (pathlib would double the startup time)
            os.replace(f"{state}.new", state)  # noqa: PTH105
        # Do not send lines about a server that was restarted through the FIFO. clusterboot may have stopped
        # reading the socket by then, so hundreds of restarts would fill it.
        if port not in self._restarted_ports:
            self._send(line)

    def _open_directory(self) -> None:
        """Lock the cluster's directory, and create the FIFO in it. This runs before the first server."""
        # Keep other guardians from removing the directory. The lock is released when this process exits.
        cleanup.lock_directory(self._directory)
        self._is_directory_open = True
        # Some file systems have no FIFOs. `own_servers` then reports an error when it cannot open the FIFO.
        with suppress(OSError):
            os.mkfifo(f"{self._directory}/{REQUESTS}", 0o600)
            # Open the FIFO for writing too. Otherwise, reads would report EOF once the last writer closes it.
            self._requests_fd = os.open(f"{self._directory}/{REQUESTS}", os.O_RDWR | os.O_NONBLOCK)
            self._reader.watch(self._requests_fd, self._restart_servers)

    def _restart_servers(self) -> None:
        """Handle the "start PORT" lines in the FIFO. A request for a running server is ignored."""
        # As in `guard`, keep `_reap` from collecting a new child before its PID is recorded.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
        with suppress(OSError):
            words = os.read(self._requests_fd, _MAX_REQUEST_BYTES).split()
            ports = (int(word) for word in words if word.isdigit())  # "start" is the only verb, so skip it
            for port in ports:
                if port not in self._server_pids:
                    self._restarted_ports.add(port)
                    self._start_server(port)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])

    def _start_server(self, port: int) -> None:
        if not self._is_directory_open:
            self._open_directory()
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:  # in the child
            try:
                os.setpgid(0, 0)  # lead a new process group
                cleanup.signal_on_parent_exit(parent, signal.SIGKILL)
                _reset_signals(ignore=())
                os.umask(0o077)
                os.chdir(f"{self._directory}/{port}")
                log = os.open(LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
                os.dup2(log, 1)
                os.dup2(log, 2)
                os.execv(self._binary, [self._binary, CONFIG])  # noqa: S606 (no shell is wanted)
            except OSError as error:
                os.write(2, f"{self._binary}: {error.strerror}\n".encode())
            finally:
                os._exit(127)
        _make_group_leader(pid)
        self._server_pids[port] = pid
        self._report_server("started", port, pid)

    def _start_command(self, length: int) -> None:
        packed = self._input.read(length)
        if len(packed) < length:
            return  # clusterboot was killed while it was sending the command.
        group, ignore, path, argv, env = marshal.loads(packed)  # noqa: S302 (from our own parent)
        leads_group = group == 0  # 0 asks for a new process group
        parent = os.getpid()
        errno_reader, errno_writer = os.pipe()
        pid = os.fork()
        if pid == 0:  # in the child
            try:
                os.setpgid(0, group)
                cleanup.signal_on_parent_exit(parent, signal.SIGTERM)
                streams = self._command_fds[: len(_STANDARD_FDS)]
                inherited = self._command_fds[len(_STANDARD_FDS) :]
                for stream, fd in zip(streams, _STANDARD_FDS, strict=False):
                    os.dup2(stream, fd)
                for fd in inherited:
                    os.set_inheritable(fd, True)
                _reset_signals(ignore, self._signal_mask)
                os.execve(path, argv, env)  # noqa: S606 (no shell is wanted)
            except OSError as error:
                os.write(errno_writer, str(error.errno).encode())
            finally:
                os._exit(127)
        if leads_group:
            _make_group_leader(pid)
        # Leave the command's session. Otherwise, the guardian would be a parent in the same session but in
        # another process group. The system takes such a parent for a shell, and expects it to resume the
        # command after Ctrl-Z. The guardian never resumes the command.
        os.setsid()
        os.close(errno_writer)
        for fd in self._command_fds:
            os.close(fd)
        with open(errno_reader, "rb") as report:  # noqa: PTH123
            exec_errno = report.read()  # empty if the exec succeeded, which closes the pipe
        if exec_errno:
            os.waitpid(pid, 0)
            self._send(f"failed {exec_errno.decode()} 0")
            return
        self._command_pid = pid
        self._command_leads_group = leads_group
        command_group = pid if leads_group else cleanup.NO_GROUP
        # Pass the `values` method without calling it, because the servers' PIDs change when they restart.
        self._command_tree = cleanup.ProcessTree(
            self._is_subreaper, excluded=self._server_pids.values, group=command_group
        )
        self._send(f"began {pid} {group}")
        os.chdir("/")  # only the command needed the user's working directory


class SocketReader(io.RawIOBase):
    """Reads from the socket, while making sure that signals are handled promptly.

    A plain read() is not interrupted by a signal that arrived just before the call, so a child's exit would
    go unnoticed. This reader therefore polls the socket together with a pipe that signals are written to.
    """

    def __init__(self, control: int) -> None:
        """Arrange for signals to wake this reader. A process must have only one `SocketReader`."""
        self._control = control
        self._wakeup_fd, self._poller = cleanup.open_wakeup_pipe()
        self._poller.register(control, select.POLLIN)
        self._handlers: dict[int, Callable[[], None]] = {}

    def watch(self, descriptor: int, handler: Callable[[], None]) -> None:
        """While waiting for the socket, call `handler` whenever `descriptor` has data."""
        self._handlers[descriptor] = handler
        self._poller.register(descriptor, select.POLLIN)

    def readable(self) -> bool:
        """Return True, as `io.BufferedReader` requires."""
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Wait for data, read it into `buffer`, and return the number of bytes (0 at the end of input)."""
        while True:
            ready = {descriptor for descriptor, _ in self._poller.poll()}
            if self._control in ready:
                return os.readv(self._control, [buffer])
            for descriptor in ready & self._handlers.keys():
                handler = self._handlers[descriptor]
                handler()
            # Empty the pipe. Its signal numbers only serve to end the poll.
            with suppress(BlockingIOError):
                os.read(self._wakeup_fd, 256)


def _reap_children() -> Iterator[tuple[int, int]]:
    """Yield the PID and wait status of each exited child. Raises ChildProcessError if no child is left."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:  # the remaining children are still running
            return
        yield pid, status


def _reset_signals(ignore: Sequence[int], mask: Collection[int] = ()) -> None:
    """Reset signal handling in a new process before exec, so that it ignores only the `ignore` signals."""
    # Reset SIGPIPE and SIGXFSZ too. Python itself ignores them, and the new program would inherit that.
    for signum in (*_IGNORED_SIGNALS, signal.SIGXFSZ, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
        signal.signal(signum, signal.SIG_IGN if signum in ignore else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _make_group_leader(pid: int) -> None:
    """Make a child a process group leader. The child does this too, because either process may run first."""
    cleanup.try_on_process(os.setpgid, pid, pid)
