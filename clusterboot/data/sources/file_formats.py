"""Recognizes sources that are not RDB files, such as AOFs and archives, and explains how to convert them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from shlex import quote

from clusterboot.base.manifest import GZIP_MAGIC
from clusterboot.errors import Exit, Problem, refusal, warning

# A format's signature and the fields of an RDB header are within this many bytes of a file's start.
HEAD_BYTES = 512
# By signature: what the file is, and the command that unpacks it.
_PACKED = {
    rb".{257}ustar": ("a tar archive", "tar -xvf {} -C unpacked"),
    rb"PK\x03\x04": ("a zip archive", "unzip {} -d unpacked"),
    rb"7z\xbc\xaf": ("a 7z archive", "7z x -ounpacked {}"),
    rb"\xfd7zXZ": ("compressed with xz", "xz -dc {} > unpacked/dump.rdb"),
    rb"\x28\xb5\x2f\xfd": ("compressed with zstd", "zstd -dc {} > unpacked/dump.rdb"),
    rb"BZh[1-9]": ("compressed with bzip2", "bzip2 -dc {} > unpacked/dump.rdb"),
    rb"\x04\x22\x4d\x18": ("compressed with lz4", "lz4 -dc {} > unpacked/dump.rdb"),
    # The caller has already removed one layer of gzip, so this signature means a second layer.
    GZIP_MAGIC: ("compressed with gzip twice", "gzip -dc {} > unpacked/dump.rdb.gz"),
}
# Valkey 9.2 can compress a whole RDB file. It writes a short header of its own, and then a standard frame.
_VALKEY_COMPRESSED = {
    "lz4": re.compile(rb"VCS.{0,29}?(?=\x04\x22\x4d\x18)", re.DOTALL),
    "zstd": re.compile(rb"VCS.{0,29}?(?=\x28\xb5\x2f\xfd)", re.DOTALL),
}
_TAR_SUFFIXES = {".tar", ".txz", ".tzst", ".tbz", ".tbz2"}
_AOF_FIRST_COMMAND = re.compile(
    rb"(#TS:\d+\r\n)?"  # an optional timestamp, such as #TS:1700000000
    rb"\*\d+\r\n"  # the number of words in the first command, such as *2
    rb"\$\d+\r\n"  # the length of its first word, such as $6
)
# Before Redis 7.0, an AOF is one file, which may begin with an RDB preamble. Since 7.0, an AOF is a
# directory. Its base file has the keys as of the last rewrite, and further files have the later writes.
AOF_PREAMBLE = b"\xfa\x0caof-preamble\xc0\x01"
_AOF_BASE = b"\xfa\x08aof-base\xc0\x01"
_AOF_PART = re.compile(
    r"(?P<aof_name>.+)\."  # such as appendonly.aof, and a dot
    r"(?:\d+\.(?:base|incr)\.(?:rdb|aof)"  # then a numbered suffix, such as 1.base.rdb
    r"|manifest)"  # or the suffix of the manifest
)
_DEFAULT_AOF = "appendonly.aof"
_DEFAULT_AOF_DIRECTORY = "appendonlydir"
# The ctime field of an RDB header says when the save began. Unlike the file's modification time, this field
# does not change when the file is copied.
_SAVED_AT = re.compile(rb"\xfa\x05ctime\xc2(.{4})", re.DOTALL)


def other_format_problem(path: Path, head: bytes, *, gzipped: bool) -> Problem | None:
    """Return the problem for a file in a known format other than RDB. `head` is the file's start."""
    if _AOF_PART.fullmatch(path.name) and aof_name(path.parent):
        return with_aof_hint(_unreadable(path, "part of an AOF"), path.parent)
    if _AOF_FIRST_COMMAND.match(head):
        return with_aof_hint(_unreadable(path, "an AOF"), path, gzipped=gzipped)
    for program, pattern in _VALKEY_COMPRESSED.items():
        if header := pattern.match(head):
            return _compressed_by_valkey(path, program, header_bytes=header.end(), gzipped=gzipped)
    for signature, (kind, command) in _PACKED.items():
        if re.match(signature, head, re.DOTALL):
            unpack = command
            is_compressor = "-dc" in command  # decompress to standard output
            if is_compressor and _TAR_SUFFIXES.intersection(path.suffixes):
                decompress, _, _ = command.partition(">")
                unpack = decompress + "| tar -xvf - -C unpacked"
            hint = "unpack it, and name the RDB files or the backup in 'unpacked' as the source:"
            quoted_path = quote(str(path))
            line = f"mkdir -m 700 unpacked && {unpack.format(quoted_path)}"
            return _unreadable(path, kind).with_hint(hint, extra_lines=(line,))
    return None


def _compressed_by_valkey(path: Path, program: str, header_bytes: int, *, gzipped: bool) -> Problem:
    # The name includes the directories, because every shard's file is called dump.rdb.
    unpacked = "unpacked/" + "-".join(path.parts).strip("/.-").removesuffix(".gz")
    read = "gzip -dc" if gzipped else "cat"
    frame = f"{read} {quote(str(path))} | tail -c +{header_bytes + 1:d}"
    line = f"mkdir -p -m 700 unpacked && {frame} | {quote(program)} -dc > {quote(unpacked)}"
    problem = _unreadable(path, f"compressed by Valkey ('rdbcompression {program}')")
    return problem.with_hint(f"unpack it, and name {quote(unpacked)} as the source:", extra_lines=(line,))


def unknown_format_refusal(path: Path, reason: str) -> Problem:
    """Return the refusal for a file that may well be intact."""
    hint = "load a copy with the server version that wrote it, and name that server's HOST:PORT as the source"
    return refusal("backup-unreadable", f"cannot read {path}: {reason}.", hint=hint)


def pipe_problem(path: Path) -> Problem:
    """Return the problem for a pipe. A pipe cannot be a source, because it can be read only once."""
    return _unreadable(path, "a pipe").with_hint("save its data to a file, and name that file as the source")


def _unreadable(path: Path, kind: str) -> Problem:
    return Problem("backup-unreadable", f"cannot read {path}: it is {kind}.", exit=Exit.USAGE)


def aof_name(directory: Path) -> str | None:
    """Return the `appendfilename` of the AOF in a directory, or None if the directory holds no AOF."""
    with suppress(OSError):
        for path in sorted(directory.glob("*.incr.aof")):
            if part := _AOF_PART.fullmatch(path.name):
                return part["aof_name"]
    return None


def aof_directory_refusal(directory: Path) -> Problem | None:
    """Return a refusal if a directory is an AOF, or is a server's data directory that contains an AOF."""
    for aof in (directory, directory / _DEFAULT_AOF_DIRECTORY):
        if aof_name(aof):
            return with_aof_hint(refusal("backup-incomplete", f"{aof} holds an AOF, not a backup."), aof)
    return None


def aof_base_refusal(path: Path, head: bytes) -> Problem | None:
    """Return a refusal if an RDB file is the base of an AOF that has later writes."""
    if not _is_aof_base(path, head):
        return None
    has_later_writes = _last_write_time(path.parent, "*.incr.aof*") is not None
    if not has_later_writes:
        return None
    message = f"{path} is only the base of an AOF, and lacks all writes since the last rewrite."
    return with_aof_hint(refusal("backup-incomplete", message), path.parent)


def aof_warnings(path: Path, head: bytes) -> Iterator[Problem]:
    """Yield a warning if an AOF may have later writes than an RDB file."""
    if _is_aof_base(path, head) and not aof_name(path.parent):
        message = f"{path} is the base of an AOF, so it lacks any writes since the last rewrite."
        yield warning("aof-is-newer", message, hint="if you have the AOF's directory, name it as the source")
    if path.name != "dump.rdb":  # only a file with the default name is compared with the AOF next to it
        return
    field = _SAVED_AT.search(head)
    # If the header has no time, any AOF counts as newer.
    saved_at = int.from_bytes(field[1], "little") if field else 0
    pattern_by_aof = {_DEFAULT_AOF_DIRECTORY: f"{_DEFAULT_AOF_DIRECTORY}/*", _DEFAULT_AOF: _DEFAULT_AOF}
    for name, pattern in pattern_by_aof.items():
        written_at = _last_write_time(path.parent, pattern)
        if written_at is not None and int(written_at) > saved_at:  # the header has only whole seconds
            message = f"the AOF next to {path} may have later writes."
            yield with_aof_hint(warning("aof-is-newer", message), path.parent / name)


def _is_aof_base(path: Path, head: bytes) -> bool:
    return _AOF_BASE in head or _AOF_PART.fullmatch(path.name) is not None


def _last_write_time(directory: Path, pattern: str) -> float | None:
    """Return when the matching files were last written, or None if they are all empty."""
    with suppress(OSError):
        statuses = [path.stat() for path in directory.glob(pattern)]
        return max((status.st_mtime for status in statuses if status.st_size), default=None)
    return None


def with_aof_hint(problem: Problem, aof: Path, *, gzipped: bool = False) -> Problem:
    """Return the problem with the commands that turn an AOF into an RDB file.

    The commands start a server on a copy of the AOF, because a server may truncate or rewrite its AOF.

    `aof` is either a single file or a directory. If the directory lacks part of the AOF, there are no
    commands, and the hint asks for the missing files.
    """
    name = aof_name(aof)  # None for a single file, and for a directory without a *.incr.aof file
    if name:
        path_prefix = quote(str(aof / name))
        # Without its manifest, a server would ignore the other files and start empty.
        if not (aof / f"{name}.manifest").exists():
            return problem.with_hint(f"copy the whole AOF here, including {name}.manifest")
        copy = f"mkdir aof/{_DEFAULT_AOF_DIRECTORY} && cp {path_prefix}.* aof/{_DEFAULT_AOF_DIRECTORY}"
    elif aof.is_dir():
        return problem.with_hint("unpack all files of the AOF, and name their directory as the source")
    else:
        read = "gzip -dc" if gzipped else "cat"
        copy = f"{read} {quote(str(aof))} > aof/{_DEFAULT_AOF}"
    # Give the server 1,024 databases. If it lacked a database that the AOF uses, the writes for that database
    # would silently go to another database.
    server = "redis-server --dir aof --appendonly yes --databases 1024 --port 0 --unixsocket socket"
    if name and name != _DEFAULT_AOF:
        server += f" --appendfilename {quote(name)}"
    hint = "load a copy with redis-server or valkey-server, and press Ctrl-C once it is ready. "
    hint += "Then name aof/dump.rdb as the source:"
    return problem.with_hint(hint, extra_lines=(f"mkdir -m 700 aof && {copy} && {server}",))
