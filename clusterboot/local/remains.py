"""Find and remove what a throwaway cluster leaves behind: the guardian's descendants, and its directory.

On Linux, the guardian is a subreaper (prctl(2), PR_SET_CHILD_SUBREAPER), so it becomes the parent of orphans,
even after a double fork and setsid. On other systems, the guardian can only find processes whose parents are
still running, and the members of one process group.

Processes lock the cluster's directory while they use it, and each guardian removes its own directory.
Sometimes a guardian is killed along with everything around it, for example with a CI job or a container, or
when memory runs out. In that case, the same user's next guardian removes the directory.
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

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
PREFIX = "clusterboot-run-"
_POLL = 0.02
_TRIES = 50
# Seconds to wait for processes to exit after SIGKILL.
_KILL_SECONDS = 2.0


def adopt_orphans() -> bool:
    """Become the parent of every descendant whose own parent exits. Return whether this worked (Linux)."""
    return _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def die_with(parent: int, number: int) -> None:
    """Arrange for this newly forked process to receive a signal when `parent` exits (Linux only)."""
    if _prctl(_PR_SET_PDEATHSIG, number) and os.getppid() != parent:
        os._exit(128 + number)  # The parent has already exited.


def _prctl(option: int, value: int) -> bool:
    # Python may lack ctypes, and the system may lack prctl.
    with suppress(ImportError, OSError, AttributeError):
        if sys.platform == "linux":
            import ctypes

            return bool(ctypes.CDLL(None).prctl(option, value, 0, 0, 0) == 0)
    return False


class Family:
    """The descendants of this process, and the members of the process group `group`."""

    def __init__(self, adopts: bool, excluded: Callable[[], Collection[int]] = tuple, group: int = 0) -> None:
        """`adopts` is the result of `adopt_orphans`. `excluded` returns PIDs to skip, with descendants."""
        self._adopts = adopts
        self._excluded = excluded
        # If orphans are adopted, `descendants` already finds all members of the group.
        self._group = 0 if adopts else group
        self._known: set[int] = set()

    def left(self) -> set[int]:
        """Return the processes that are still running."""
        below = descendants(os.getpid(), self._excluded())
        if self._adopts:
            return below
        # Orphans are no longer descendants, so remember the processes that were seen earlier.
        self._known = {pid for pid in self._known | below if send(os.kill, pid, 0)}
        return self._known | ({self._group} if self._group and send(os.killpg, self._group, 0) else set())

    def wait(self, until: float) -> bool:
        """Wait for all of them to exit, up to `until` on the monotonic clock. Return whether they did."""
        while self.left():
            if time.monotonic() > until:
                return False
            time.sleep(_POLL)
        return True

    def end(self, grace: float) -> None:
        """Stop all of them with SIGTERM, followed by SIGKILL after `grace` seconds."""
        self._all(signal.SIGTERM)
        # A stopped process handles SIGTERM only after SIGCONT.
        self._all(signal.SIGCONT)
        if self.wait(time.monotonic() + grace):
            return
        until = time.monotonic() + _KILL_SECONDS
        # Repeat, because a process may have forked since the last check.
        while self.left() and time.monotonic() < until:
            self._all(signal.SIGKILL)
            time.sleep(_POLL)

    def _all(self, number: int) -> None:
        pids = self.left()
        if self._group:
            send(os.killpg, self._group, number)
        for pid in pids:
            if not self._group or _group(pid) != self._group:
                send(os.kill, pid, number)


def descendants(pid: int, excluded: Collection[int] = ()) -> set[int]:
    """Return the PIDs of all descendants of `pid`, except those in `excluded` and their descendants."""
    children: dict[int, list[int]] = {}
    for child, parent in _parents():
        if child not in excluded:
            children.setdefault(parent, []).append(child)
    family = [pid]
    for member in family:
        family += children.get(member, [])
    return set(family[1:])


def _parents() -> Iterator[tuple[int, int]]:
    """Yield the PID and the parent PID of every process that is not a zombie."""
    if not os.path.exists("/proc/self/stat"):  # noqa: PTH110 (pathlib would double the startup time)
        with os.popen("ps -A -o pid= -o ppid= -o state=") as lines:  # noqa: S605, S607 (a fixed command)
            for line in lines:
                child, parent, state = line.split()
                if state[0] != "Z":
                    yield int(child), int(parent)
        return
    for name in os.listdir("/proc"):  # noqa: PTH208
        if name.isdigit():
            with suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:  # noqa: PTH123
                # The command name is in parentheses and may contain any character.
                now, above, *_ = file.read().rpartition(b")")[2].split()
                if now not in (b"Z", b"X"):
                    yield int(name), int(above)


def _group(pid: int) -> int:
    with suppress(OSError):
        return os.getpgid(pid)
    return 0


def send(how: Callable[[int, int], None], pid: int, number: int) -> bool:
    """Call `how`, such as os.kill, on a process that may be gone. Return whether the call succeeded."""
    with suppress(OSError):
        how(pid, number)
        return True
    return False


def wakened_by_signals() -> tuple[int, select.poll]:
    """Return a descriptor from which received signal numbers can be read, and a `poll` that watches it."""
    woken, wake = os.pipe()
    for end in (woken, wake):
        os.set_blocking(end, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    events = select.poll()
    events.register(woken, select.POLLIN)
    return woken, events


def make_folder(folder: str) -> int:
    """Create and lock a private directory. Return the descriptor that holds the lock. Raises OSError."""
    while True:
        os.mkdir(folder, 0o700)  # noqa: PTH102 (pathlib would double the startup time)
        with suppress(FileNotFoundError):  # another run's `sweep_folders` removed it before we locked it
            lock = lock_folder(folder)
            if os.path.samestat(os.fstat(lock), os.lstat(folder)):
                return lock


def lock_folder(folder: str) -> int:
    """Take a shared lock on a directory, and return the descriptor that holds it."""
    lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    # Some network file systems have no locks. That is safe, because `sweep_folders` removes a directory only
    # after it has locked it.
    with suppress(OSError):
        fcntl.flock(lock, fcntl.LOCK_SH)
    return lock


def sweep_folders(place: str) -> None:
    """Remove this user's abandoned cluster directories in `place`, which are those that are not locked.

    Symlinks are skipped, because any user can write to `place`.
    """
    try:
        names = [name for name in os.listdir(place) if name.startswith(PREFIX)]  # noqa: PTH208
    except OSError:
        return
    for name in names:
        with suppress(OSError):  # the lock fails if the directory is in use
            lock = os.open(f"{place}/{name}", os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                if os.fstat(lock).st_uid == os.getuid():
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    remove_folder(f"{place}/{name}")
            finally:
                os.close(lock)


def remove_folder(folder: str) -> None:
    """Remove a directory and its contents. Retry, because a server's dying child may still write to it."""
    # Avoid shutil, because importing it takes longer than starting the guardian.
    for _ in range(_TRIES):
        with suppress(OSError):
            for _, folders, files, here in os.fwalk(folder, topdown=False):
                for name in files:
                    os.unlink(name, dir_fd=here)
                for name in folders:
                    # `folders` includes symlinks to directories.
                    link = stat.S_ISLNK(os.stat(name, dir_fd=here, follow_symlinks=False).st_mode)
                    (os.unlink if link else os.rmdir)(name, dir_fd=here)
            os.rmdir(folder)  # noqa: PTH106
        if not os.path.lexists(folder):
            return
        time.sleep(_POLL)
