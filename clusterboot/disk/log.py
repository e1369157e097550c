"""Write the --log file and bug reports.

The log has one JSON object per line, and several runs can share it. `defect.txt` in the state directory has
the traceback of the most recent internal error.
"""

from __future__ import annotations

import json
import os
import platform
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from clusterboot import __version__
from clusterboot.base.wording import escape_ci_commands, os_error_text, truncate_with_note
from clusterboot.disk.records import private_directory
from clusterboot.errors import ClusterbootError, Problem, usage_error

if TYPE_CHECKING:
    from clusterboot.wire.traffic import Exchange

# The maximum number of characters logged per reply. This is enough for all of INFO, and for CLUSTER NODES
# with 90 nodes. Without a limit, CLUSTER NODES with 2,000 nodes would take 250,000 characters.
MAX_REPLY_LENGTH = 10_000


class LogFile:
    """Appends whole lines to a file. A full disk loses some lines, but never fails or blocks the run.

    A LogFile can be pickled for another process. That process reopens the file, and logs as part of the same
    run.
    """

    def __init__(self, path: Path, run: int) -> None:
        """`run` is the run's process ID, which distinguishes its lines from those of other runs."""
        self._path = path
        self._run_pid = run
        self._descriptor: int | None = None
        self._error: OSError | None = None  # the first error in writing, which `_write` never raises
        # The prefix for the next line: a newline if the previous line was truncated.
        self._line_prefix = b""

    def __reduce__(self) -> tuple[type[LogFile], tuple[Path, int]]:
        # Pickle only the constructor's arguments, because a descriptor is not valid in another process.
        return type(self), (self._path, self._run_pid)

    def log_start(self, arguments: Sequence[str]) -> None:
        """Log the arguments, which contain no secrets. Raises UsageError if the file is not writable."""
        self._write(clusterboot=__version__, arguments=arguments)
        if self._error is not None:
            # The reason begins with the path, so the message reads "--log PATH cannot be written: …".
            raise usage_error(f"--log {self.loss_reason()}.", "choose another file") from self._error

    def __call__(self, exchange: Exchange) -> None:
        """Log a command and its reply."""
        text = truncate_with_note(exchange.reply, MAX_REPLY_LENGTH)
        seconds = round(exchange.seconds, 6)
        if exchange.failed:
            self._write(node=exchange.node, command=exchange.command, error=text, seconds=seconds)
        else:
            self._write(node=exchange.node, command=exchange.command, reply=text, seconds=seconds)

    def log_failure(self, problems: Iterable[Problem]) -> None:
        """Log why the run failed. Only codes are logged, because a message may contain a key name."""
        for problem in problems:
            self._write(node=problem.node, problem=problem.code)

    def log_exit(self, status: int) -> None:
        """Log the run's exit status."""
        self._write(exit=int(status))

    def loss_reason(self) -> str:
        """Return why lines were lost, or an empty string if none were."""
        return f"{self._path} cannot be written: {os_error_text(self._error)}" if self._error else ""

    def _write(self, **fields: object) -> None:
        timestamp = datetime.now(UTC).isoformat(timespec="milliseconds")
        entry = json.dumps({"time": timestamp, "run": self._run_pid, **fields})
        line = escape_ci_commands(entry).encode() + b"\n"
        try:
            if self._descriptor is None:
                # A pipe without a reader must not block the run.
                flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK
                self._descriptor = os.open(self._path, flags, 0o600)
                self._line_prefix = b"\n" if self._ends_mid_line() else b""
            data = self._line_prefix + line
            written_size = os.write(self._descriptor, data)
            ends_with_newline = data[:written_size].endswith(b"\n")
            self._line_prefix = b"" if ends_with_newline else b"\n"
            if written_size < len(data):
                raise OSError("not enough space for a whole line")
        except OSError as error:
            if self._error is None:
                self._error = error

    def _ends_mid_line(self) -> bool:
        """Return whether the file ends in the middle of a line, because an earlier run ran out of space."""
        if self._path.is_file():  # do not open a pipe, because this process would become one of its readers
            with suppress(OSError), self._path.open("rb") as file:
                file.seek(-1, os.SEEK_END)  # fails if the file is empty
                return file.read(1) != b"\n"
        return False


def write_bug_report(error: BaseException) -> str:
    """Write the bug report, and return the hint for the user."""
    versions = f"clusterboot {__version__}, Python {platform.python_version()}, {platform.platform()}\n"
    try:
        file = private_directory(create=True) / "defect.txt"
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
        with os.fdopen(descriptor, "w", encoding="utf-8", errors="backslashreplace") as stream:
            stream.write(versions)
            stream.writelines(_traceback_lines(error))
    except (OSError, ClusterbootError):
        return "rerun with --debug, save the output, and report the bug where you got clusterboot"
    return f"save {file}, and report the bug where you got clusterboot"


def _traceback_lines(error: BaseException) -> Iterator[str]:
    """Yield the type and the traceback of an error, and then those of each of its causes.

    The error messages are left out, because they may contain passwords.
    """
    seen = [error]
    pending = [error]
    while pending:
        current = pending.pop(0)
        yield f"\n{type(current).__name__}\n"
        yield from traceback.format_tb(current.__traceback__)
        group_members = getattr(current, "exceptions", ())
        direct_cause = current.__cause__ or current.__context__
        causes = list(group_members)
        if direct_cause is not None:
            causes.append(direct_cause)
        new_causes = [cause for cause in causes if cause not in seen]
        seen += new_causes
        pending += new_causes
