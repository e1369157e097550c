"""Find the RDB files that `restore` reads, and check that they are intact."""

from __future__ import annotations

import hashlib
import os
import shlex
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import combinations
from pathlib import Path
from typing import BinaryIO, NamedTuple

from clusterboot.base import manifest
from clusterboot.base.manifest import Shard
from clusterboot.base.slots import ALL, Slots, union
from clusterboot.base.wording import system_reason
from clusterboot.errors import Problem, Refused, UsageError, refusal

_MAX_MANIFEST_BYTES = 16 * 2**20
_PIECE = 4 * 2**20
# An RDB file ends with this byte, followed by an 8-byte checksum.
_END, _END_BYTES = b"\xff", 9
ANOTHER_COPY = "copy the backup here again, or use another backup"


class RdbFile(NamedTuple):
    """An RDB file. `format` is its RDB version, and `shard` is its manifest entry, if it has one."""

    path: Path
    format: int
    size: int
    modified: int
    shard: Shard | None

    @property
    def unchanged(self) -> bool:
        """Whether the file still exists and has not changed since it was found."""
        with suppress(OSError):
            status = self.path.stat()
            return (status.st_size, status.st_mtime_ns) == (self.size, self.modified)
        return False

    @property
    def slots(self) -> Slots:
        """The slots whose keys are valid. A node may still have stale keys in slots that it has given up."""
        return self.shard.slots if self.shard else ALL


def rdb_files(sources: Sequence[Path]) -> list[RdbFile]:
    """Return the RDB files for `sources`, which are backup directories or single files.

    Only a few bytes of each file are read. Raises UsageError for an unreadable source, and Refused for
    missing, truncated or overlapping files.
    """
    files: list[RdbFile] = []
    for source in sources:
        files += _backup(source) if os.path.isdir(source) else [_rdb_file(source, _entry(source))]  # noqa: PTH112
    for first, second in combinations((file for file in files if file.shard), 2):
        if both := first.slots & second.slots:
            message = f"{first.path} and {second.path} both contain {both.named}."
            raise Refused(refusal("backup-overlaps", message, hint="restore one backup at a time"))
    return files


def _backup(folder: Path) -> list[RdbFile]:
    if not os.path.lexists(folder / manifest.NAME):
        with _reading(folder):
            next(folder.iterdir(), None)  # distinguishes a missing manifest from missing permissions
        message = f"{folder} is not a complete backup: it has no {manifest.NAME}, which is written last."
        hint = "use another backup; to restore RDB files from elsewhere, pass the files, not the directory"
        raise Refused(refusal("backup-incomplete", message, hint=hint))
    shards = _shards(folder / manifest.NAME)
    files: list[RdbFile] = []
    problems: list[Problem] = []
    for shard in shards:
        try:
            files.append(_rdb_file(folder / shard.file, shard))
        except Refused as refused:
            problems += refused.problems
    if missing := ALL - union(shard.slots for shard in shards):
        message = f"{folder / manifest.NAME} lists no file for {missing.named}."
        problems.append(refusal("backup-incomplete", message, hint=ANOTHER_COPY))
    if problems:
        raise Refused(*(with_other_files(problem, files) for problem in problems))
    return files


def with_other_files(problem: Problem, files: Sequence[RdbFile]) -> Problem:
    """Add a remark to the problem about one file, explaining how to restore only the other `files`."""
    paths = shlex.join(str(file.path) for file in files)
    return problem.with_remarks(paths and f"to restore only the other shards, pass their files: {paths}")


def _entry(path: Path) -> Shard | None:
    """Return the manifest entry for a file that was passed on its own, if a manifest next to it lists it."""
    beside = path.parent / manifest.NAME
    shards = _shards(beside) if os.path.isfile(beside) else []  # noqa: PTH113 - pathlib raises on long names
    return next((shard for shard in shards if shard.file == path.name), None)


def _shards(path: Path) -> list[Shard]:
    with _opened(path) as stream:
        text = stream.read(_MAX_MANIFEST_BYTES)
    try:
        return manifest.loads(text)
    except manifest.NewerVersion:
        message = f"{path} was written by a newer version of clusterboot."
        raise Refused(refusal("versions-cannot-load", message, hint="upgrade clusterboot")) from None
    except ValueError as error:
        without = "or move the manifest elsewhere, and pass the RDB files instead of the directory"
        raise Refused(damaged(path, str(error)).with_remarks(without)) from None


def _rdb_file(path: Path, shard: Shard | None) -> RdbFile:
    if shard and not os.path.lexists(path):
        message = f"{path} is missing. It holds the keys in {shard.slots.named}."
        raise Refused(refusal("backup-incomplete", message, hint=ANOTHER_COPY))
    with _opened(path) as stream:
        number, status = manifest.rdb_format(stream.read(manifest.HEADER_BYTES)), os.fstat(stream.fileno())
        stream.seek(max(0, status.st_size - _END_BYTES))
        complete = stream.read(1) == _END
    if shard and status.st_size != shard.bytes:
        raise Refused(damaged(path, f"it is {status.st_size:,} bytes, but the manifest says {shard.bytes:,}"))
    if number is None:
        if shard or path.suffix == ".rdb":
            raise Refused(damaged(path, "it has no RDB header"))
        raise _unreadable(path, "it is not a backup directory, an RDB file or a topology (.yaml)")
    if not (shard or complete):
        # An AOF can also start with an RDB header. A server would load only that part, and miss the commands
        # that follow it.
        raise Refused(damaged(path, "it is truncated, or it is an AOF and not an RDB file"))
    return RdbFile(path, max(number, shard.rdb if shard else 0), status.st_size, status.st_mtime_ns, shard)


def verify(file: RdbFile) -> Iterator[int]:
    """Compare a file with the checksum in its manifest, yielding the size of each chunk as it is read.

    Raises Refused if they differ.
    """
    if file.shard is None:
        return  # without a manifest, rely on the server, which checks the checksum inside the file
    sha256 = hashlib.sha256()
    with _opened(file.path) as stream:
        while piece := stream.read(_PIECE):
            sha256.update(piece)
            yield len(piece)
    if sha256.hexdigest() != file.shard.sha256:
        raise Refused(damaged(file.path, "its SHA-256 checksum does not match the manifest"))


def damaged(path: Path, why: str) -> Problem:
    """Return the refusal for a damaged file."""
    return refusal("backup-damaged", f"{path} is damaged: {why}.", hint=ANOTHER_COPY)


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    # Without O_NONBLOCK, opening a FIFO that has no writer would block.
    with _reading(path), os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as stream:
        if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            raise _unreadable(path, "it is not a regular file")
        yield stream


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise _unreadable(path, system_reason(error)) from None


def _unreadable(path: Path, why: str) -> UsageError:
    hint = "pass a backup directory, RDB files, HOST:PORT or a topology file first, and the target last"
    return UsageError.of("backup-unreadable", f"cannot read {path}: {why}.", hint=hint)
