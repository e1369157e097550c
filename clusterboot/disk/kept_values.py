"""Save the conflicting values that `up --rebalance` removes from the cluster.

Clients cannot see these values. Either the key has another value elsewhere, or the key is on a node that does
not own the key's slot. The values go to `kept/TIME-PROCESS.jsonl` (0600) in the state directory, one JSON
object per line.
"""

from __future__ import annotations

import errno
import json
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from clusterboot.base.wording import count_of
from clusterboot.disk.records import explain_os_errors, private_directory
from clusterboot.errors import Problem, Refused, warning


class KeptValues:
    """One run's file of saved values. The file is created when the first value is saved."""

    def __init__(self) -> None:
        self._path: Path | None = None

    def old_file_warnings(self) -> tuple[Problem, ...]:
        """Return a warning if earlier runs left files. A run may have crashed before it reported its file."""
        with suppress(OSError, Refused):
            directory = private_directory("kept", create=False)
            files = list(directory.iterdir())
            if files:
                file_count = count_of(len(files), "file")
                message = f"{directory} has {file_count} with values that earlier runs removed."
                hint = "check whether your application needs any of these values, then delete the files"
                return (warning("values-kept", message, hint=hint),)
        return ()

    def save(self, value: Mapping[str, object]) -> str:
        """Append `value` to the file so that it survives a crash, and return the file's path.

        Raises Refused if the state directory is not safe to use, and UsageError if it is not writable.
        """
        with explain_os_errors():
            if self._path is None:
                timestamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
                name = f"{timestamp}-{os.getpid()}.jsonl"
                self._path = private_directory("kept", create=True) / name
            append_jsonl(self._path, [value])
        return str(self._path)


def append_jsonl(path: Path, values: Iterable[Mapping[str, object]]) -> None:
    """Append each value to a private file as a line of JSON, and flush the file to disk.

    If the write fails, none of the new lines stay in the file.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
    with os.fdopen(descriptor, "wb", buffering=0) as stream:
        old_size = os.fstat(descriptor).st_size
        lines = b"".join(json.dumps(value).encode() + b"\n" for value in values)
        try:
            written = stream.write(lines)
            if written < len(lines):  # a disk that fills up cuts the write short, without an error
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            os.fsync(descriptor)
        except OSError:
            os.ftruncate(descriptor, old_size)  # on a full disk, part of a line may have been written
            raise
