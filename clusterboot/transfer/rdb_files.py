"""Find the RDB files that `restore` reads, and check that they are intact."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import combinations
from pathlib import Path
from typing import BinaryIO, NamedTuple

from clusterboot.base import manifest
from clusterboot.base.manifest import MANIFEST_FILE, Shard
from clusterboot.base.slots import ALL_SLOTS, Slots, union
from clusterboot.base.wording import count_of, os_error_text
from clusterboot.errors import Problem, Refused, UsageError, refusal

_MAX_MANIFEST_BYTES = 16 * 2**20
_CHUNK_BYTES = 4 * 2**20
# An RDB file ends with this byte, followed by an 8-byte checksum.
_EOF_OPCODE, _TRAILER_BYTES = b"\xff", 9
# The field "used-mem" is within the first _FIELDS_BYTES. It is a 32-bit integer, or a length and digits.
_USED_MEMORY = re.compile(rb"\xfa\x08used-mem(?:\xc2(.{4})|[\x01-\x14](\d+))", re.DOTALL)
_FIELDS_BYTES = 256
RECOPY_HINT = "copy the backup here again, or use another backup"


class RdbFile(NamedTuple):
    """An RDB file. `format` is its RDB version, and `shard` is its manifest entry, if it has one."""

    path: Path
    format: int
    size: int
    mtime_ns: int
    shard: Shard | None

    @property
    def is_unchanged(self) -> bool:
        """Whether the file still exists and has not changed since it was found."""
        with suppress(OSError):
            status = self.path.stat()
            return (status.st_size, status.st_mtime_ns) == (self.size, self.mtime_ns)
        return False

    @property
    def slots(self) -> Slots:
        """The slots whose keys are valid. A node may still have stale keys in slots that it has given up."""
        return self.shard.slots if self.shard else ALL_SLOTS


def rdb_files(sources: Sequence[Path]) -> list[RdbFile]:
    """Return the RDB files for `sources`, which are backup directories or single files.

    Only a few bytes of each file are read. Raises UsageError for an unreadable source, and Refused for
    missing, truncated or overlapping files.
    """
    files: list[RdbFile] = []
    for source in sources:
        is_backup = os.path.isdir(source)  # noqa: PTH112 - pathlib raises on long names
        files += _backup_files(source) if is_backup else [_rdb_file(source, _manifest_entry(source))]
    for first, second in combinations((file for file in files if file.shard), 2):
        if both := first.slots & second.slots:
            message = f"{first.path} and {second.path} both contain {both.phrase}."
            raise Refused(refusal("backup-overlaps", message, hint="restore one backup at a time"))
    return files


def _backup_files(directory: Path) -> list[RdbFile]:
    if not os.path.lexists(directory / MANIFEST_FILE):
        with _explain_read_errors(directory):
            inside = [path for path in directory.iterdir() if os.path.lexists(path / MANIFEST_FILE)]
        if inside:
            message = f"{directory} is not a backup itself, but contains {count_of(len(inside), 'backup')}."
            newest = shlex.quote(str(max(sorted(inside), key=_creation_time)))
            hint = (
                f"name one as the source; the newest is {newest}"
                if inside[1:]
                else f"name {newest} as the source"
            )
            raise Refused(refusal("backup-incomplete", message, hint=hint))
        message = f"{directory} is not a complete backup: it has no {MANIFEST_FILE}, which is written last."
        hint = "use another backup; to restore RDB files from elsewhere, pass the files, not the directory"
        raise Refused(refusal("backup-incomplete", message, hint=hint))
    shards = _read_manifest(directory / MANIFEST_FILE)
    files: list[RdbFile] = []
    problems: list[Problem] = []
    for shard in shards:
        try:
            files.append(_rdb_file(directory / shard.file, shard))
        except Refused as refused:
            problems += refused.problems
    if missing := ALL_SLOTS - union(shard.slots for shard in shards):
        message = f"{directory / MANIFEST_FILE} lists no file for {missing.phrase}."
        problems.append(refusal("backup-incomplete", message, hint=RECOPY_HINT))
    if problems:
        raise Refused(*(with_partial_hint(problem, files) for problem in problems))
    return files


def _creation_time(backup: Path) -> str:
    """Return when a backup began, or "" if that is unknown. File times change when a backup is copied."""
    unreadable = suppress(UsageError, LookupError, TypeError, RecursionError)
    with unreadable, _open_regular_file(backup / MANIFEST_FILE) as stream:
        return str(json.loads(stream.read(_MAX_MANIFEST_BYTES))["created"])
    return ""


def backup_senders(directory: Path) -> set[str]:
    """Return the nodes that sent a backup's files, or none if the directory has no readable manifest."""
    with suppress(UsageError, Refused):
        return {shard.node for shard in _read_manifest(directory / MANIFEST_FILE)}
    return set()


def with_partial_hint(problem: Problem, files: Sequence[RdbFile]) -> Problem:
    """Add a remark to the problem about one file, explaining how to restore only the other `files`."""
    paths = shlex.join(str(file.path) for file in files)
    return problem.with_remarks(paths and f"to restore only the other shards, pass their files: {paths}")


def _manifest_entry(path: Path) -> Shard | None:
    """Return the manifest entry for a file that was passed on its own, if a manifest next to it lists it."""
    listing = path.parent / MANIFEST_FILE
    shards = _read_manifest(listing) if os.path.isfile(listing) else []  # noqa: PTH113 - as in `rdb_files`
    return next((shard for shard in shards if shard.file == path.name), None)


def _read_manifest(path: Path) -> list[Shard]:
    with _open_regular_file(path) as stream:
        text = stream.read(_MAX_MANIFEST_BYTES)
    try:
        return manifest.loads(text)
    except manifest.NewerVersion:
        message = f"{path} was written by a newer version of clusterboot."
        raise Refused(refusal("versions-cannot-load", message, hint="upgrade clusterboot")) from None
    except ValueError as error:
        remark = "or move the manifest elsewhere, and pass the RDB files instead of the directory"
        raise Refused(damage_refusal(path, str(error)).with_remarks(remark)) from None


def _rdb_file(path: Path, shard: Shard | None) -> RdbFile:
    if shard and not os.path.lexists(path):
        message = f"{path} is missing. It holds the keys in {shard.slots.phrase}."
        raise Refused(refusal("backup-incomplete", message, hint=RECOPY_HINT))
    with _open_regular_file(path) as stream:
        version = manifest.rdb_format(stream.read(manifest.RDB_HEADER_BYTES))
        status = os.fstat(stream.fileno())
        stream.seek(max(0, status.st_size - _TRAILER_BYTES))
        complete = stream.read(1) == _EOF_OPCODE
    if shard and status.st_size != shard.bytes:
        reason = f"it is {status.st_size:,} bytes, but the manifest says {shard.bytes:,}"
        raise Refused(damage_refusal(path, reason))
    if version is None:
        if shard or path.suffix == ".rdb":
            raise Refused(damage_refusal(path, "it has no RDB header"))
        raise _unreadable_error(path, "it is not a backup directory, an RDB file or a topology (.yaml)")
    if not (shard or complete):
        # An AOF can also start with an RDB header. A server would load only that part, and miss the commands
        # that follow it.
        raise Refused(damage_refusal(path, "it is truncated, or it is an AOF and not an RDB file"))
    return RdbFile(path, max(version, shard.rdb if shard else 0), status.st_size, status.st_mtime_ns, shard)


def verify_checksum(file: RdbFile) -> Iterator[int]:
    """Compare a file with the checksum in its manifest, yielding the size of each chunk as it is read.

    Raises Refused if they differ.
    """
    if file.shard is None:
        return  # without a manifest, rely on the server, which checks the checksum inside the file
    sha256 = hashlib.sha256()
    with _open_regular_file(file.path) as stream:
        while chunk := stream.read(_CHUNK_BYTES):
            sha256.update(chunk)
            yield len(chunk)
    if sha256.hexdigest() != file.shard.sha256:
        raise Refused(damage_refusal(file.path, "its SHA-256 checksum does not match the manifest"))


def memory_when_saved(file: RdbFile) -> int | None:
    """Return how many bytes of memory the server used when it wrote a file, if the file says so."""
    with _open_regular_file(file.path) as stream:
        field = _USED_MEMORY.search(stream.read(_FIELDS_BYTES))
    if field is None:
        return None
    return int.from_bytes(field[1], "little") if field[1] else int(field[2])


def damage_refusal(path: Path, reason: str) -> Problem:
    """Return the refusal for a damaged file."""
    return refusal("backup-damaged", f"{path} is damaged: {reason}.", hint=RECOPY_HINT)


@contextmanager
def _open_regular_file(path: Path) -> Iterator[BinaryIO]:
    # Without O_NONBLOCK, opening a FIFO that has no writer would block.
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY
    with _explain_read_errors(path), os.fdopen(os.open(path, flags), "rb") as stream:
        if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            raise _unreadable_error(path, "it is not a regular file")
        yield stream


@contextmanager
def _explain_read_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise _unreadable_error(path, os_error_text(error)) from None


def _unreadable_error(path: Path, reason: str) -> UsageError:
    hint = "pass a backup directory, RDB files, HOST:PORT or a topology file first, and the target last"
    return UsageError.of("backup-unreadable", f"cannot read {path}: {reason}.", hint=hint)
