"""`clusterboot run` as a traceable process: it has its own directory, and all that it starts is marked."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from tests.harness.cli import ROOT
from tests.harness.marked import marked_processes, new_mark, wait_gone, wait_until
from tests.local.processes import left_running


class Running:
    """A running `clusterboot run`, with three binary streams, in a session without a terminal."""

    def __init__(
        self,
        folder: Path,
        *args: str | Path,
        env: Mapping[str, str] | None = None,
        before: Callable[[], object] | None = None,
    ) -> None:
        """Start the run. `before` is called first, in the new process."""
        self.args = tuple(map(str, args))
        self.sent = b""
        self.mark = new_mark()
        self.folder = folder / self.mark["CLUSTERBOOT_TEST_MARK"]
        self.folder.mkdir()
        path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
        self.process = subprocess.Popen(
            [sys.executable, "-m", "clusterboot", "run", *self.args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": path, "TMPDIR": str(self.folder), **self.mark, **(env or {})},
            start_new_session=True,
            preexec_fn=before,
        )

    def end(self, stdin: bytes = b"", timeout: float = 60.0) -> Ended:
        """Wait for the run to exit. After `timeout` seconds, kill it and fail the test."""
        try:
            out, err = self.process.communicate(stdin, timeout)
        except subprocess.TimeoutExpired:
            self.process.kill()
            raise AssertionError(
                f"`clusterboot run {self.args}` did not end: {self.process.communicate()}"
            ) from None
        return Ended(self, self.process.returncode, out, err)

    def line(self, timeout: float = 60.0) -> str:
        """Return the command's next line of output. Kill the run if none arrives within `timeout` seconds."""
        timer = threading.Timer(timeout, self.process.kill)
        timer.start()
        try:
            return str(self.process.stdout.readline().decode().removesuffix("\n"))
        finally:
            timer.cancel()

    def ports(self) -> list[int]:
        """Return the ports of the run's servers so far."""
        return [int(path.name) for path in self.folder.glob("clusterboot-run-*/*") if path.name.isdigit()]

    def guardians(self) -> tuple[int, int]:
        """Return the guardian, which is the parent of the servers and the command, and its own parent."""
        above = {pid: parent_of(pid) for pid in self.pids("environ.pop('START')")}
        (guardian,) = (pid for pid, parent in above.items() if parent in above)
        return guardian, above[guardian]

    def pids(self, word: str) -> list[int]:
        """Return the run's processes that have `word` in their command line."""
        return [pid for pid, line in marked_processes(self.mark).items() if word in line]

    def check_nothing_left(self, deadline: float = 5.0, *, folder: bool = False) -> None:
        """Fail if any of the run's processes or directories remains after `deadline` seconds.

        With `folder`, the servers' directory must remain.
        """
        wait_gone(self.mark, deadline)
        # Servers overwrite their environment, which removes the mark.
        wait_until(lambda: not left_running(self.folder), "its servers are gone", deadline)
        self.process.communicate()
        assert len(list(self.folder.iterdir())) == folder, f"a folder is left, or none: {self!r}"

    def __repr__(self) -> str:
        return f"clusterboot run {' '.join(self.args)} (exit {self.process.poll()}, {self.folder})"

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal only to clusterboot."""
        self.process.send_signal(number)


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


class Ended:
    """The result of a run. Its repr is meant to be read in the report of a failed assertion."""

    def __init__(self, run: Running, exit: int, out: bytes, err: bytes) -> None:  # noqa: A002
        self.run, self.exit, self.out, self.err = run, exit, out, err

    def __repr__(self) -> str:
        return f"\n{self.run!r}\n--- stdout\n{self.out[-2000:]!r}\n--- stderr\n{self.err[-2000:]!r}"
