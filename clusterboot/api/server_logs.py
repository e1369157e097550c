"""Collects what the servers of throwaway clusters log during a test, for the report of a failed test.

The logs are read after each phase of a test, and before a cluster is removed along with them. Usually nothing
has been logged, and that costs one stat() per server.

The pytest plugin imports this module in every run, so it imports next to nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import FileIO
from os import stat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from clusterboot.local.server import Server

# The limit for one phase of a test. The servers that have logged something get equal parts.
MAX_CHARACTERS = 20_000
# A server's address, and lines from its log.
Excerpt = tuple[str, str]


class _Log:
    """A server's log, and how much of it has been read. A restarted server appends to the same file.

    It is read while the test's mocks are still in place, so it avoids `open` and `Path`, and holds on to the
    real `stat`.
    """

    def __init__(self, server: Server) -> None:
        self.server = server
        self._path = str(server.log)
        self._offset = 0

    def skip(self) -> None:
        self._offset = self._size()

    def read_new_lines(self) -> str:
        if self._size() <= self._offset:
            return ""
        from clusterboot.local.server import without_secrets

        try:
            with FileIO(self._path) as file:
                file.seek(self._offset)
                new = file.readall()
        except OSError:
            return ""
        # Leave a line that is still being written, because half a password would not be masked.
        lines = new[: new.rfind(b"\n") + 1]
        self._offset += len(lines)
        return without_secrets(lines, self.server.secrets)

    def _size(self) -> int:
        try:
            return stat(self._path).st_size  # noqa: PTH116
        except OSError:
            return 0


class Recording:
    """What the servers have logged during one test."""

    def __init__(self) -> None:
        self._current: list[Excerpt] = []  # from the phase that is running
        self._excerpts_by_phase: dict[str, list[Excerpt]] = {}

    def read(self, logs: Iterable[_Log]) -> None:
        """Add the new lines of these logs to the current phase."""
        for log in logs:
            if lines := log.read_new_lines():
                self._current.append((log.server.name, lines))

    def end_phase(self, phase: str) -> None:
        """End "setup", "call" or "teardown". With subtests, "call" ends several times."""
        self.read(_followed.copy())
        if self._current:
            self._excerpts_by_phase.setdefault(phase, []).extend(self._current)
            self._current = []

    def take_sections(self) -> dict[str, str]:
        """Return the text of each phase in which something was logged, and forget it."""
        sections = {phase: section_text(excerpts) for phase, excerpts in self._excerpts_by_phase.items()}
        self._excerpts_by_phase = {}
        return sections


# The logs of all running throwaway clusters that this process uses.
_followed: list[_Log] = []
# The running test's recording is the last. There are several if a test runs pytest in the same process.
_recordings: list[Recording] = []


@contextmanager
def recording() -> Iterator[Recording]:
    """Record what is logged during the block."""
    for log in _followed.copy():
        log.skip()
    new_recording = Recording()
    _recordings.append(new_recording)
    try:
        yield new_recording
    finally:
        _recordings.remove(new_recording)


@contextmanager
def followed(servers: Iterable[Server]) -> Iterator[None]:
    """Give the tests that run during the block what these servers log from now on."""
    logs = [_Log(server) for server in servers]
    for log in logs:
        log.skip()
    _followed.extend(logs)
    try:
        yield
    finally:
        for log in logs:
            _followed.remove(log)
        if _recordings:
            _recordings[-1].read(logs)


def record_failed_start(servers: Iterable[Server]) -> None:
    """Give the running test, if any, the whole logs of a cluster that has not become Ready."""
    if _recordings:
        _recordings[-1].read(_Log(server) for server in servers)


def section_text(excerpts: Iterable[Excerpt]) -> str:
    """Return each server's lines below its address, with at most `MAX_CHARACTERS` of the logs."""
    text_by_server: dict[str, str] = {}
    for name, lines in excerpts:
        text_by_server[name] = text_by_server.get(name, "") + lines
    parts = []
    for name, text in text_by_server.items():
        limit = MAX_CHARACTERS // len(text_by_server)
        parts.append(f"{name}:\n{_without_middle(text, limit)}")
    return "\n".join(parts)


def _without_middle(text: str, limit: int) -> str:
    """Shorten a log. Its start stays too, because a crash report names the cause first."""
    if len(text) <= limit:
        return text
    half = limit // 2
    start = text[:half]
    end = text[len(text) - half :]
    # Cut between lines, unless that would leave nothing.
    start = start.rpartition("\n")[0] or start
    end = end.partition("\n")[2] or end
    return f"{start}\n[{len(text) - len(start) - len(end)} characters left out]\n{end}"
