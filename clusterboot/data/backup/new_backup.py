"""Write a backup directory. No file gets its final name until all files are complete."""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from clusterboot.base.manifest import MANIFEST_FILE, RDB_HEADER_BYTES, TOPOLOGY_FILE
from clusterboot.base.wording import os_error_text
from clusterboot.errors import Refused, UsageError

_PARTIAL_SUFFIX = ".partial"


class PartialFile:
    """A new file that only its owner can read. `header` holds the file's first bytes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.partial_path = path.with_name(path.name + _PARTIAL_SUFFIX)
        self.size = 0
        self.header = b""
        self.sha256 = hashlib.sha256()
        with _explain_write_errors(path):
            descriptor = os.open(self.partial_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            self._stream = os.fdopen(descriptor, "wb")

    def write(self, data: bytes) -> None:
        """Append to the file."""
        with _explain_write_errors(self.path):
            self._stream.write(data)
        missing_header_bytes = RDB_HEADER_BYTES - len(self.header)  # 0 once the header is complete
        self.header += data[:missing_header_bytes]
        self.sha256.update(data)
        self.size += len(data)

    def sync(self) -> None:
        """Wait until everything written so far is on disk."""
        with _explain_write_errors(self.path):
            self._stream.flush()
            os.fsync(self._stream.fileno())

    def close(self) -> None:
        """Close the file. Only synced data is guaranteed to be in it."""
        with suppress(OSError):
            self._stream.close()


class NewBackup:
    """A context manager that writes a backup to a new or empty directory.

    On entry, it locks the directory and deletes any partial files left by a killed run. It raises Refused if
    the directory has other files, and UsageError if the directory is not writable. On exit, it removes the
    files that it wrote, unless `finish` has succeeded.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._files: list[PartialFile] = []
        self.is_finished = False

    def __enter__(self) -> NewBackup:
        directory = self.directory
        with _explain_write_errors(directory):
            with_parents = (directory, *directory.parents)
            # These are the directories that `mkdir` is about to create, the innermost first.
            self._new_directories = [path for path in with_parents if not os.path.lexists(path)]
            already_exists = not self._new_directories
            if already_exists and not directory.is_dir():
                raise self._exists_error("is not a directory")
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            try:
                self._lock_and_clean()
            except BaseException:
                os.close(self._descriptor)
                raise
        return self

    def _lock_and_clean(self) -> None:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            locked = True
        except BlockingIOError:
            raise self._exists_error("is being written by another run") from None
        except OSError:
            # Some network file systems have no locks. Continue without a lock, but do not delete partial
            # files, because they may belong to a run in progress.
            locked = False
        paths = list(self.directory.iterdir())
        are_leftovers = locked and all(_is_partial(path.name) for path in paths)
        if paths and not are_leftovers:
            has_backup = (self.directory / MANIFEST_FILE) in paths
            raise self._exists_error("already contains a backup" if has_backup else "is not empty")
        for leftover in paths:
            leftover.unlink()

    def _exists_error(self, state: str) -> Refused:
        hint = "choose a new or empty directory"
        return Refused.of("backup-exists", f"{self.directory} {state}.", hint=hint)

    def create(self, name: str) -> PartialFile:
        """Return a new file, which gets this name in `finish`."""
        file = PartialFile(self.directory / name)
        self._files.append(file)
        return file

    def finish(self, texts: Mapping[str, str]) -> None:
        """Add the text files in `texts`, then give all files their final names in the order of creation."""
        for name, text in texts.items():
            text_file = self.create(name)
            text_file.write(text.encode())
        for file in self._files:
            file.sync()
        with _explain_write_errors(self.directory):
            for file in self._files:
                file.partial_path.rename(file.path)
                # Sync after every rename, so that the renames reach the disk in order. After a power failure,
                # the manifest must never exist without the other files.
                _sync_directory(self.directory)
            for new_directory in self._new_directories:
                _sync_directory(new_directory.parent)  # the parent holds the new directory's name
        self.is_finished = True

    def __exit__(self, *exc: object) -> None:
        for file in self._files:
            file.close()
        if not self.is_finished:
            self._remove()
        os.close(self._descriptor)  # releases the directory's lock

    def _remove(self) -> None:
        for file in reversed(self._files):
            for path in (file.path, file.partial_path):
                with suppress(OSError):
                    path.unlink()
        for directory in self._new_directories:
            with suppress(OSError):
                directory.rmdir()


def _is_partial(name: str) -> bool:
    """Return whether `backup` uses this name for a partial file."""
    if not name.endswith(_PARTIAL_SUFFIX):
        return False
    final_name = name.removesuffix(_PARTIAL_SUFFIX)
    if final_name in (MANIFEST_FILE, TOPOLOGY_FILE):
        return True
    shard_number, _, extension = final_name.partition(".")
    return shard_number.isdigit() and extension == "rdb"


def _sync_directory(directory: Path) -> None:
    # Ignore errors, because some file systems cannot sync a directory.
    with suppress(OSError):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


@contextmanager
def _explain_write_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        message = f"cannot write {path}: {os_error_text(error)}."
        hint = "choose a directory that you can write to, on a disk with enough free space"
        raise UsageError.of("file-unwritable", message, hint=hint) from None
