"""Find the RDB files that `restore` reads, and check that they are intact."""

from __future__ import annotations

import gzip
import hashlib
import json
import os
import re
import shlex
import stat
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import combinations
from pathlib import Path
from typing import BinaryIO, NamedTuple, NoReturn

from clusterboot.base import manifest
from clusterboot.base.manifest import MANIFEST_FILE, Shard
from clusterboot.base.slots import ALL_SLOTS, Slots, union
from clusterboot.base.wording import count_of, os_error_text
from clusterboot.core.nodes.untested import is_untested_format
from clusterboot.core.nodes.views import View, view_of_version
from clusterboot.data.sources import file_formats
from clusterboot.data.sources.rdb_end import TAIL_BYTES, EndSearch, Sequel, has_ending
from clusterboot.errors import Problem, Refused, UsageError, raise_problems, refusal

_MAX_MANIFEST_BYTES = 16 * 2**20
_CHUNK_BYTES = 4 * 2**20
_USED_MEMORY = re.compile(
    rb"\xfa\x08used-mem"
    rb"(?:\xc2(.{4})"  # either a 32-bit integer
    rb"|[\x01-\x14](\d+))",  # or a length, and then the digits
    re.DOTALL,
)
# A field in a file's head. The version follows a byte with its length.
_WRITER = re.compile(rb"(redis|valkey)-ver.([\d.]+)", re.DOTALL)
RECOPY_HINT = "copy the backup here again, or use another backup"


class RdbFile(NamedTuple):
    """An RDB file. `format` is its RDB version, and `shard` is its manifest entry, if it has one.

    `head` has the first bytes of the unpacked data. `size` is the size on disk, so for a `gzipped` file it is
    the compressed size.
    """

    path: Path
    format: int
    size: int
    mtime_ns: int
    shard: Shard | None
    head: bytes = b""
    gzipped: bool = False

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
        if os.path.isdir(source):  # noqa: PTH112 - pathlib raises on long names
            files += _backup_files(source)
        else:
            files.append(_rdb_file(source, _manifest_entry(source)))
    in_manifests = [file for file in files if file.shard]
    for first, second in combinations(in_manifests, 2):
        if both := first.slots & second.slots:
            message = f"{first.path} and {second.path} both contain {both.phrase}."
            raise Refused(refusal("backup-overlaps", message, hint="restore one backup at a time"))
    return files


def _backup_files(directory: Path) -> list[RdbFile]:
    if not os.path.lexists(directory / MANIFEST_FILE):
        _refuse_directory(directory)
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


def _refuse_directory(directory: Path) -> NoReturn:
    """Raise the error that fits a directory without a manifest."""
    with _explain_read_errors(directory):
        backups = [path for path in directory.iterdir() if os.path.lexists(path / MANIFEST_FILE)]
    if backups:
        message = f"{directory} is not a backup itself, but contains {count_of(len(backups), 'backup')}."
        backups.sort()  # the name decides if the times are equal
        newest_backup = max(backups, key=_creation_time)
        newest = shlex.quote(str(newest_backup))
        if len(backups) > 1:
            hint = f"name one as the source; the newest is {newest}"
        else:
            hint = f"name {newest} as the source"
        raise Refused(refusal("backup-incomplete", message, hint=hint))
    raise_problems([file_formats.aof_directory_refusal(directory)])  # only if it holds an AOF
    gzip_path = directory / f"{MANIFEST_FILE}.gz"
    if os.path.lexists(gzip_path):
        message = f"cannot read {gzip_path}: it is compressed."
        hint = "unpack only this file with gunzip"
        raise UsageError.of("backup-unreadable", message, hint=hint)
    message = f"{directory} is not a complete backup: it has no {MANIFEST_FILE}, which is written last."
    hint = "use another backup; to restore RDB files from elsewhere, pass the files, not the directory"
    raise Refused(refusal("backup-incomplete", message, hint=hint))


def _creation_time(backup: Path) -> str:
    """Return when a backup began, or "" if that is unknown.

    The time comes from the manifest, because file times change when a backup is copied.
    """
    with suppress(UsageError, LookupError, TypeError, RecursionError):
        with _open_regular_file(backup / MANIFEST_FILE) as stream:
            fields = json.loads(stream.read(_MAX_MANIFEST_BYTES))
        return str(fields["created"])
    return ""


def backup_senders(directory: Path) -> set[str]:
    """Return the nodes that sent a backup's files, or an empty set if it has no readable manifest."""
    with suppress(UsageError, Refused):
        return {shard.node for shard in _read_manifest(directory / MANIFEST_FILE)}
    return set()


def with_partial_hint(problem: Problem, files: Sequence[RdbFile]) -> Problem:
    """Return one file's problem, with a remark that explains how to restore only the other `files`."""
    if not files:
        return problem
    paths = shlex.join(str(file.path) for file in files)
    return problem.with_remarks(f"to restore only the other shards, pass their files: {paths}")


def _manifest_entry(path: Path) -> Shard | None:
    """Return a file's entry in the manifest of the same directory, or None if there is no such entry."""
    manifest_path = path.parent / MANIFEST_FILE
    if not os.path.isfile(manifest_path):  # noqa: PTH113 - as in `rdb_files`
        return None
    for shard in _read_manifest(manifest_path):
        if path.name in (shard.file, f"{shard.file}.gz"):
            return shard
    return None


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
        gzip_path = Path(f"{path}.gz")
        if os.path.lexists(gzip_path):
            return _rdb_file(gzip_path, shard)
        message = f"{path} is missing. It holds the keys in {shard.slots.phrase}."
        raise Refused(refusal("backup-incomplete", message, hint=RECOPY_HINT))
    with _open_unpacked(path) as stream:
        head = stream.read(file_formats.HEAD_BYTES)
        status = os.fstat(stream.fileno())
        tail_start = max(0, status.st_size - TAIL_BYTES)
        tail = os.pread(stream.fileno(), TAIL_BYTES, tail_start)
    version = manifest.rdb_format(head)
    packed = isinstance(stream, gzip.GzipFile)
    # A file without an RDB header is always refused, for the first of these reasons that applies: it has
    # another known format, its size differs from the manifest's, or it just lacks the header.
    if version is None:
        raise_problems([file_formats.other_format_problem(path, head, gzipped=packed)])
    if shard and not packed and status.st_size != shard.bytes:  # the manifest has the unpacked size
        reason = f"it is {status.st_size:,} bytes, but the manifest says {shard.bytes:,}"
        raise Refused(damage_refusal(path, reason))
    if version is None:
        _refuse_without_header(path, head, shard)
    if shard:  # if the header and the manifest disagree, assume the newer format
        version = max(version, shard.rdb)
    file = RdbFile(
        path=path,
        format=version,
        size=status.st_size,
        mtime_ns=status.st_mtime_ns,
        shard=shard,
        head=head,
        gzipped=packed,
    )
    raise_problems([file_formats.aof_base_refusal(path, head)])  # only for an AOF base with later writes
    if not (shard or packed):  # `read_verified` checks gzip files and files with a manifest entry
        _check_ending(file, tail)
    return file


def _refuse_without_header(path: Path, head: bytes, shard: Shard | None) -> NoReturn:
    if shard is None and not path.name.endswith((".rdb", ".rdb.gz")):
        raise _unreadable_error(path, "it is not a backup directory, an RDB file or a topology (.yaml)")
    # A crash leaves a file empty, or full of zeros. A backup's file had a header when it was written.
    is_blank = len(head.rstrip(b"\0")) < manifest.RDB_HEADER_BYTES
    if shard or is_blank:
        raise Refused(damage_refusal(path, "it has no RDB header"))
    raise Refused(file_formats.unknown_format_refusal(path, "it has no RDB header that clusterboot knows"))


def _check_ending(file: RdbFile, tail: bytes) -> None:
    """Raise Refused unless a file ends as RDB data does. `tail` has the file's last bytes."""
    if has_ending(tail, file.format):
        return
    if file_formats.AOF_PREAMBLE in file.head or tail.endswith(b"\r\n"):
        raise Refused(_aof_refusal(file))
    if is_untested_format(file.format):
        reason = f"it is truncated, or RDB format {file.format} has an ending that clusterboot does not know"
        raise Refused(file_formats.unknown_format_refusal(file.path, reason))
    raise Refused(damage_refusal(file.path, "it is truncated, or has other data at its end"))


def _aof_refusal(file: RdbFile) -> Problem:
    """Return the refusal for an AOF. A server would load only its RDB part, and miss the later commands."""
    problem = refusal("backup-damaged", f"cannot read {file.path}: it is an AOF.")
    return file_formats.with_aof_hint(problem, file.path, gzipped=file.gzipped)


def read_verified(file: RdbFile) -> Iterator[bytes]:
    """Yield a file's RDB data in chunks, which may be empty. Raises Refused unless it is one intact file."""
    if file.shard:
        return _read_with_manifest(file.path, file.shard)
    return _read_without_manifest(file)


def _read_with_manifest(path: Path, shard: Shard) -> Iterator[bytes]:
    sha256 = hashlib.sha256()
    size = 0
    with _open_unpacked(path) as stream:
        while chunk := stream.read(_CHUNK_BYTES):
            size += len(chunk)
            if size > shard.bytes:  # a small gzip file could otherwise fill the disk
                reason = f"it has more than the {shard.bytes:,} bytes that the manifest says"
                raise Refused(damage_refusal(path, reason))
            sha256.update(chunk)
            yield chunk
    if sha256.hexdigest() != shard.sha256:
        raise Refused(damage_refusal(path, "its SHA-256 checksum does not match the manifest"))


def _read_without_manifest(file: RdbFile) -> Iterator[bytes]:
    with _open_unpacked(file.path) as stream, _open_unpacked(file.path) as second_stream:
        end = EndSearch(second_stream.read)
        while chunk := stream.read(_CHUNK_BYTES):
            for _ in end.search(chunk):
                yield b""
            if end.sequel is Sequel.COMMANDS:
                raise Refused(_aof_refusal(file))
            if end.sequel is Sequel.RDB_FILE:
                problem = damage_refusal(file.path, "it has several RDB files joined together")
                raise Refused(problem.with_hint("pass the original files, each on its own"))
            yield chunk
    _check_ending(file, end.tail)


def verify_checksum(file: RdbFile) -> Iterator[int]:
    """Compare a file with the checksum in its manifest, yielding the size of each chunk as it is read.

    Raises Refused if the file does not match. A file without a manifest is read too, and is refused unless it
    ends where its RDB data ends. Its built-in RDB checksum is left for the server to check.

    A gzip file is skipped here, and checked when it is unpacked.
    """
    if file.gzipped:
        return
    for chunk in read_verified(file):
        yield len(chunk)


def memory_when_saved(file: RdbFile) -> int | None:
    """Return how many bytes of memory the server used when it wrote a file, if the file says so."""
    field = _USED_MEMORY.search(file.head)
    if field is None:
        return None
    int32, digits = field.groups()
    return int.from_bytes(int32, "little") if int32 else int(digits)


def writer_of(file: RdbFile) -> View:
    """Return a view with the version of the server that wrote a file. It is 0.0.0 if the file has none."""
    field = _WRITER.search(file.head)
    kind, version = field.groups() if field else (b"redis", b"")
    return view_of_version(kind.decode(), version.decode())


def damage_refusal(path: Path, reason: str) -> Problem:
    """Return the refusal for a damaged file."""
    return refusal("backup-damaged", f"{path} is damaged: {reason}.", hint=RECOPY_HINT)


@contextmanager
def _open_unpacked(path: Path) -> Iterator[BinaryIO | gzip.GzipFile]:
    with _open_regular_file(path) as stream:
        signature = os.pread(stream.fileno(), len(manifest.GZIP_MAGIC), 0)  # without moving the stream
        gzipped = signature == manifest.GZIP_MAGIC
        try:
            yield gzip.GzipFile(fileobj=stream) if gzipped else stream
        except (gzip.BadGzipFile, EOFError, zlib.error):
            raise Refused(damage_refusal(path, "its gzip data is truncated or corrupt")) from None


@contextmanager
def _open_regular_file(path: Path) -> Iterator[BinaryIO]:
    # Without O_NONBLOCK, opening a FIFO that has no writer would block.
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY
    with _explain_read_errors(path), os.fdopen(os.open(path, flags), "rb") as stream:
        mode = os.fstat(stream.fileno()).st_mode
        if stat.S_ISFIFO(mode):
            raise UsageError(file_formats.pipe_problem(path))
        if not stat.S_ISREG(mode):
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
