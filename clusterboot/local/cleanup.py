"""Find and remove what a throwaway cluster leaves behind: the guardian's descendants, and its directory.

On Linux, the guardian is a subreaper (prctl(2), PR_SET_CHILD_SUBREAPER), so it becomes the parent of orphans,
even after a double fork and setsid. On other systems, the guardian can find only two kinds of processes: the
members of one process group, and descendants whose parents are still running.

Processes lock the cluster's directory while they use it, and each guardian removes its own directory.
Sometimes a guardian is killed together with all other processes, for example when a CI job or a container
ends, or when memory runs out. The next guardian that the same user starts then removes the directory.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import stat
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

# Options of prctl(2).
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
DIRECTORY_PREFIX = "clusterboot-run-"
_POLL_SECONDS = 0.02
_REMOVE_ATTEMPTS = 50
# Seconds to wait for processes to exit after SIGKILL.
_KILL_SECONDS = 2.0
# A `ProcessTree` with this group ID covers only descendants, and no process group.
NO_GROUP = 0
# This signal is never delivered. Sending it only checks that the receiver exists.
_PROBE_SIGNAL = 0


def adopt_orphans() -> bool:
    """Become the parent of every descendant whose own parent exits.

    Returns whether this worked. It works only on Linux.
    """
    return _prctl(_PR_SET_CHILD_SUBREAPER, value=1)


def signal_on_parent_exit(parent: int, signum: int) -> None:
    """Arrange for this newly forked process to receive a signal when `parent` exits (Linux only)."""
    is_arranged = _prctl(_PR_SET_PDEATHSIG, signum)
    if is_arranged and os.getppid() != parent:
        os._exit(128 + signum)  # The parent has already exited.


def _prctl(option: int, value: int) -> bool:
    # Python may lack ctypes, and the system may lack prctl.
    with suppress(ImportError, OSError, AttributeError):
        if sys.platform == "linux":
            import ctypes

            status: int = ctypes.CDLL(None).prctl(option, value, 0, 0, 0)
            return status == 0
    return False


class ProcessTree:
    """The descendants of this process, and the members of the process group `group` if there is one."""

    def __init__(
        self, subreaper: bool, excluded: Callable[[], Collection[int]] = lambda: (), group: int = NO_GROUP
    ) -> None:
        """`subreaper` is the result of `adopt_orphans`.

        `excluded` returns the PIDs of processes to leave alone. Their descendants are left alone too.
        """
        self._is_subreaper = subreaper
        self._excluded = excluded
        # A subreaper ignores the group, because `descendants` already finds all of the group's members.
        self._group = NO_GROUP if subreaper else group
        self._known: set[int] = set()

    def running_pids(self) -> set[int]:
        """Return the PIDs of the running processes. The group's ID stands in for the group's members."""
        current_descendants = descendants(os.getpid(), self._excluded())
        if self._is_subreaper:
            return current_descendants
        # Orphans are no longer descendants, so remember the processes that were seen earlier.
        self._known = {pid for pid in self._known | current_descendants if _process_exists(pid)}
        running = set(self._known)
        if self._group != NO_GROUP and _group_exists(self._group):
            running.add(self._group)  # the PIDs of its members may be unknown
        return running

    def wait(self, deadline: float) -> bool:
        """Wait for all processes to exit, and return whether they did by `deadline` (monotonic clock)."""
        while self.running_pids():
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_SECONDS)
        return True

    def terminate(self, grace: float) -> None:
        """Stop all processes with SIGTERM, followed by SIGKILL after `grace` seconds."""
        self._signal_all(signal.SIGTERM)
        # A stopped process handles SIGTERM only after SIGCONT.
        self._signal_all(signal.SIGCONT)
        if self.wait(time.monotonic() + grace):
            return
        deadline = time.monotonic() + _KILL_SECONDS
        # Repeat, because a process may have forked since the last check.
        while self.running_pids() and time.monotonic() < deadline:
            self._signal_all(signal.SIGKILL)
            time.sleep(_POLL_SECONDS)

    def _signal_all(self, signum: int) -> None:
        pids = self.running_pids()
        if self._group != NO_GROUP:
            try_on_process(os.killpg, self._group, signum)
        for pid in pids:
            with suppress(OSError):  # it may have exited
                got_group_signal = self._group != NO_GROUP and os.getpgid(pid) == self._group
                if not got_group_signal:
                    os.kill(pid, signum)


def _process_exists(pid: int) -> bool:
    return try_on_process(os.kill, pid, _PROBE_SIGNAL)


def _group_exists(group: int) -> bool:
    return try_on_process(os.killpg, group, _PROBE_SIGNAL)


def descendants(pid: int, excluded: Collection[int] = ()) -> set[int]:
    """Return the PIDs of all descendants of `pid`, except those in `excluded` and their descendants."""
    children_by_parent: dict[int, list[int]] = {}
    for child, parent in _pids_with_parents():
        if child not in excluded:
            children_by_parent.setdefault(parent, []).append(child)
    descendant_pids: list[int] = []
    unvisited = [pid]
    while unvisited:
        member = unvisited.pop(0)
        children = children_by_parent.get(member, [])
        descendant_pids += children
        unvisited += children
    return set(descendant_pids)


def _pids_with_parents() -> Iterator[tuple[int, int]]:
    """Yield the PID and the parent PID of every process that is not a zombie."""
    if os.path.exists("/proc/self/stat"):  # noqa: PTH110 (pathlib would double the startup time)
        yield from _pids_from_proc()
    else:
        yield from _pids_from_ps()


def _pids_from_ps() -> Iterator[tuple[int, int]]:
    with os.popen("ps -A -o pid= -o ppid= -o state=") as lines:  # noqa: S605, S607 (a fixed command)
        for line in lines:
            child, parent, state = line.split()
            is_zombie = state[0] == "Z"
            if not is_zombie:
                yield int(child), int(parent)


def _pids_from_proc() -> Iterator[tuple[int, int]]:
    for name in os.listdir("/proc"):  # noqa: PTH208
        if name.isdigit():
            with suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:  # noqa: PTH123
                # The command name is in parentheses and may contain any character.
                _, _, after_name = file.read().rpartition(b")")
                state, parent, *_ = after_name.split()
                if state not in (b"Z", b"X"):  # zombie or dead
                    yield int(name), int(parent)


def try_on_process(syscall: Callable[[int, int], None], pid: int, argument: int) -> bool:
    """Call `syscall`, such as os.kill, on a process that may be gone. Return whether the call succeeded."""
    with suppress(OSError):
        syscall(pid, argument)
        return True
    return False


def open_wakeup_pipe() -> tuple[int, select.poll]:
    """Open a pipe that gets the number of each signal. Return its read end, and a `poll` that watches it."""
    reader, writer = os.pipe()
    for end in (reader, writer):
        os.set_blocking(end, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    poller = select.poll()
    poller.register(reader, select.POLLIN)
    return reader, poller


def make_directory(directory: str) -> int:
    """Create and lock a private directory. Return the descriptor that holds the lock. Raises OSError."""
    while True:
        os.mkdir(directory, 0o700)  # noqa: PTH102 (pathlib would double the startup time)
        # Another run's `remove_abandoned` may remove the directory before we lock it. If so, create it again.
        with suppress(FileNotFoundError):
            lock = lock_directory(directory)
            is_still_there = os.path.samestat(os.fstat(lock), os.lstat(directory))
            if is_still_there:
                return lock


def lock_directory(directory: str) -> int:
    """Take a shared lock on a directory, and return the descriptor that holds it."""
    lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    # Continue without a lock if locking fails, as it does on some network file systems. The directory is
    # still safe there, because `remove_abandoned` removes only directories that it can lock.
    with suppress(OSError):
        fcntl.flock(lock, fcntl.LOCK_SH)
    return lock


def remove_abandoned(parent: str) -> None:
    """Remove this user's abandoned cluster directories from `parent`.

    A directory is abandoned if no process has locked it. Symlinks are skipped, because any user can write to
    `parent`.
    """
    try:
        names = [name for name in os.listdir(parent) if name.startswith(DIRECTORY_PREFIX)]  # noqa: PTH208
    except OSError:
        return
    for name in names:
        with suppress(OSError):  # the lock fails if the directory is in use
            lock = os.open(f"{parent}/{name}", os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                if os.fstat(lock).st_uid == os.getuid():
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    remove_directory(f"{parent}/{name}")
            finally:
                os.close(lock)


def remove_directory(directory: str) -> None:
    """Remove a directory and its contents. Retry, because a server's dying child may still write to it."""
    # Avoid shutil, because importing it takes longer than starting the guardian.
    for _ in range(_REMOVE_ATTEMPTS):
        with suppress(OSError):
            for _, subdirectories, files, dir_fd in os.fwalk(directory, topdown=False):
                for name in files:
                    os.unlink(name, dir_fd=dir_fd)
                for name in subdirectories:
                    # `subdirectories` includes symlinks to directories.
                    mode = os.stat(name, dir_fd=dir_fd, follow_symlinks=False).st_mode
                    if stat.S_ISLNK(mode):
                        os.unlink(name, dir_fd=dir_fd)
                    else:
                        os.rmdir(name, dir_fd=dir_fd)
            os.rmdir(directory)  # noqa: PTH106
        if not os.path.lexists(directory):
            return
        time.sleep(_POLL_SECONDS)
