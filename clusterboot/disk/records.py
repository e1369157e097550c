"""The state directory, and the records of spawned clusters in it.

The directory is `$CLUSTERBOOT_STATE`, `$XDG_STATE_HOME/clusterboot` or `~/.local/state/clusterboot`. It and
its subdirectories have mode 0700 and must belong to the user. Symlinks inside it are never followed.

    spawned/NAME.json   one record per cluster, as a JSON object (0600)
    spawned/NAME.lock   the record's lock, while a process is working on it
    servers/NAME/       the data directories of the spawned servers
    borrowed/NAME.json  the settings that a killed run of an early clusterboot version left lowered:
                        {node address: {setting: original value, run_id: the server's run ID}}

A record is replaced atomically, so a crash leaves either the old or the new one. Only writers need the lock.
Current versions do not create records in borrowed/. They store the original values of lowered settings on
the nodes (see `nodes.borrowed`).
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import re
import stat
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from clusterboot.base.wording import os_error_text
from clusterboot.errors import ClusterbootError, Problem, Refused, UsageError
from clusterboot.topology import Topology

RecordData = dict[str, Any]
# The names at the top of the state directory that belong to clusterboot.
_KNOWN_ENTRIES = {"added", "borrowed", "defect.txt", "kept", "servers", "spawned"}

_SCHEMA = 1
MAX_BYTES = 16 * 2**20  # 2,000 nodes need about 1 MB
_RETRY_LOCK_SECONDS = 0.02
# A record's file name includes at most this many characters from the end of the record's key.
_MAX_READABLE_LENGTH = 60
_GROUP_OR_OTHERS = stat.S_IRWXG | stat.S_IRWXO  # any permission for other users
_BORROWED = "borrowed"
# Seconds to wait for the lock on a record in borrowed/. An earlier clusterboot version may hold that lock.
_BORROWED_LOCK_SECONDS = 2.0


def state_directory() -> Path:
    """Return the state directory, which may not exist yet. Raises UsageError if its location is unknown."""
    if chosen := os.environ.get("CLUSTERBOOT_STATE"):
        return Path(chosen).absolute()
    # The XDG specification says that a relative path is invalid and must be ignored.
    xdg = os.environ.get("XDG_STATE_HOME", "")
    if xdg.startswith("/"):
        return Path(xdg) / "clusterboot"
    try:
        return Path.home().absolute() / ".local" / "state" / "clusterboot"
    except RuntimeError:
        hint = "set CLUSTERBOOT_STATE to a directory that you own"
        message = "there is no home directory in which to create the state directory."
        raise UsageError.of("state-folder", message, hint=hint) from None


def private_directory(*names: str, create: bool) -> Path:
    """Return a directory inside the state directory, after checking that it is safe to use.

    `names` are the parts of its relative path. Without `names`, the result is the state directory itself.
    With `create`, missing directories are created.

    Raises Refused if a directory on the path is not safe to use. Also raises OSError, which callers can
    convert with `explain_os_errors`.
    """
    path = state_directory()
    if create:
        _make_with_parents(path)
    _check_root(path)
    for name in names:
        path /= name
        if create:
            with suppress(FileExistsError):  # not `_make_with_parents`, which follows symlinks
                path.mkdir(0o700)
        _check_subdirectory(path)
    return path


def _make_with_parents(path: Path) -> None:
    if not path.exists():
        _make_with_parents(path.parent)
        with suppress(FileExistsError):
            path.mkdir(0o700)


def _check_root(root: Path) -> None:
    info = root.stat()
    if info.st_uid != os.geteuid():
        raise _unsafe_error(f"it belongs to another user (uid {info.st_uid})")
    if info.st_mode & _GROUP_OR_OTHERS:
        # Other users have access. If the directory has only our files, the user probably created it for
        # clusterboot with 'mkdir', so make it private. Otherwise refuse it, because it may be a home
        # directory or /tmp, whose mode must never be changed.
        names = {entry.name for entry in root.iterdir()}
        if not names.issubset(_KNOWN_ENTRIES):
            raise _unsafe_error("other users can access it, and it contains unrelated files")
        root.chmod(0o700)


def _check_subdirectory(path: Path) -> None:
    info = path.lstat()
    if not stat.S_ISDIR(info.st_mode):
        raise _unsafe_error(f"its entry {path.name} is a link or a file, not a directory")
    if info.st_uid != os.geteuid():
        raise _unsafe_error(f"its subdirectory {path.name} belongs to another user (uid {info.st_uid})")
    if info.st_mode & _GROUP_OR_OTHERS:
        path.chmod(0o700)


def _unsafe_error(reason: str) -> Refused:
    message = f"the state directory {state_directory()} is not safe to use: {reason}."
    return Refused.of("state-unsafe", message, hint="set CLUSTERBOOT_STATE to a new directory that you own")


@contextmanager
def explain_os_errors() -> Iterator[None]:
    """Turn an OSError into a UsageError that names the state directory and the next step."""
    try:
        yield
    except OSError as error:
        message = f"the state directory {state_directory()} cannot be used: {os_error_text(error)}."
        hint = "free up space, fix its permissions, or choose another with 'export CLUSTERBOOT_STATE=DIR'"
        raise UsageError.of("state-folder", message, hint=hint) from error


def record_path(key: str, kind: str = "spawned") -> Path:
    """Return the path of the record for `key`. The file may not exist."""
    return state_directory() / kind / f"{_file_stem(key)}.json"


def servers_directory(key: str) -> Path:
    """Return the real path of the directory for the servers of `key`. The directory may not exist."""
    return Path(os.path.realpath(state_directory())) / "servers" / _file_stem(key)


def make_servers_directory(key: str) -> Path:
    """Create the directory for the servers of `key` if necessary, and return its real path."""
    with explain_os_errors():
        private_directory("servers", _file_stem(key), create=True)
    return servers_directory(key)  # unlike the result of `private_directory`, this has symlinks resolved


def _file_stem(key: str) -> str:
    safe_key = re.sub(r"[^A-Za-z0-9._-]+", "-", key).strip(".-")
    readable = safe_key[-_MAX_READABLE_LENGTH:]
    # The digest distinguishes a/b from a-b, and A from a on case-insensitive file systems.
    digest = hashlib.sha256(key.encode(errors="surrogateescape")).hexdigest()
    return f"{readable}-{digest[:12]}"


class Record(NamedTuple):
    """A locked record, which `lock_record` yields. See that function for the errors of these methods."""

    key: str
    kind: str = "spawned"

    def write(self, data: Mapping[str, Any]) -> None:
        """Replace the record with `data` atomically."""
        content = {"schema": _SCHEMA, "kind": self.kind, "key": self.key, "data": dict(data)}
        file = record_path(self.key, self.kind)
        temporary = file.with_suffix(".tmp")
        with explain_os_errors():
            temporary.unlink(missing_ok=True)  # we hold the lock, so this can only be left over from a crash
            try:
                descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                with os.fdopen(descriptor, "wb") as stream:
                    stream.write(json.dumps(content, indent=1).encode())
                    stream.flush()
                    os.fsync(descriptor)
                temporary.replace(file)
            finally:
                with suppress(OSError):
                    temporary.unlink()  # it still exists if the write failed

    def delete(self) -> None:
        """Remove the record, if there is one."""
        with explain_os_errors():
            for suffix in (".json", ".tmp"):
                record_path(self.key, self.kind).with_suffix(suffix).unlink(missing_ok=True)


@contextmanager
def lock_record(key: str, kind: str = "spawned", *, wait: float) -> Iterator[Record]:
    """Lock the record for `key`, waiting up to `wait` seconds for another process to release it.

    The operating system releases the lock if the process dies. Raises Refused if another process still holds
    the lock, the state directory is unsafe, or a record is invalid. Raises UsageError if the directory cannot
    be created, read or written.
    """
    give_up_at = time.monotonic() + wait
    file = record_path(key, kind).with_suffix(".lock")
    with explain_os_errors():
        private_directory(kind, create=True)
        descriptor = _try_lock(file)
        while descriptor is None:
            if time.monotonic() >= give_up_at:
                message = f"{key} is in use by another clusterboot process ({_lock_owner(file)})."
                raise Refused.of("state-busy", message, hint="wait for that process to finish, then retry")
            time.sleep(_RETRY_LOCK_SECONDS)
            descriptor = _try_lock(file)
    try:
        yield Record(key=key, kind=kind)
    finally:
        # Remove the lock file before unlocking it. If another process has already opened the file, that
        # process will then see that the file is stale (see `_try_lock`).
        with suppress(OSError):
            file.unlink()
        os.close(descriptor)


def read(key: str, kind: str = "spawned") -> RecordData | None:
    """Return the record for `key`, or None if there is none. Takes no lock. For errors, see `lock_record`."""
    with explain_os_errors(), suppress(FileNotFoundError):
        private_directory(kind, create=False)  # checks that it is safe to use
        _, data = _read_file(record_path(key, kind))
        return data
    return None


def read_all(kind: str = "spawned") -> tuple[dict[str, RecordData], tuple[Problem, ...]]:
    """Return all records by key, and a problem for each invalid record."""
    data_by_key: dict[str, RecordData] = {}
    problems: list[Problem] = []
    with explain_os_errors(), suppress(FileNotFoundError):
        directory = private_directory(kind, create=False)
        for file in sorted(directory.glob("*.json")):
            try:
                key, data = _read_file(file)
                data_by_key[key] = data
            except FileNotFoundError:
                continue  # removed after it was listed
            except Refused as error:
                problems.extend(error.problems)
    return data_by_key, tuple(problems)


def corrupt_error(file: Path, reason: str) -> Refused:
    """Return the error for an invalid record."""
    hint = "stop its servers manually if they are still running, then remove the file"
    return Refused.of("state-record", f"the record {file} cannot be used: {reason}.", hint=hint)


def _read_file(file: Path) -> tuple[str, RecordData]:
    """Return the key and the data in a record file. Raises FileNotFoundError if it does not exist."""
    try:
        # Without O_NONBLOCK, opening a FIFO would block. FIFOs are rejected below.
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise corrupt_error(file, "it is a symbolic link") from None
        raise
    with os.fdopen(descriptor, "rb") as stream:
        info = os.fstat(descriptor)
        is_own_file = stat.S_ISREG(info.st_mode) and info.st_uid == os.geteuid()
        if not is_own_file:
            raise corrupt_error(file, "it is not a regular file that you own")
        raw = stream.read(MAX_BYTES + 1)  # a longer record is cut off here, and then fails to parse
    try:
        content = json.loads(raw)
    except (ValueError, RecursionError):
        raise corrupt_error(file, "it is not JSON") from None
    match content:
        case {"schema": int(schema)} if schema > _SCHEMA:
            raise corrupt_error(file, "it was written by a newer version of clusterboot")
        case {"schema": int(), "key": str(key), "data": dict(data)}:
            return key, data
    raise corrupt_error(file, "it is not a clusterboot record")


def _try_lock(file: Path) -> int | None:
    """Try to take the lock. Return the lock file's descriptor, or None if another process holds it."""
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    keep_open = False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # If the previous holder removed the file after we opened it, we have locked a stale file.
        if not os.path.samestat(file.lstat(), os.fstat(descriptor)):
            return None
        # Replace the content with this process's ID, for `_lock_owner`.
        os.ftruncate(descriptor, 0)
        process_id = str(os.getpid()).encode()
        os.pwrite(descriptor, process_id, 0)
        keep_open = True
    except (BlockingIOError, FileNotFoundError):  # the lock is taken, or its file was just removed
        return None
    finally:
        if not keep_open:
            os.close(descriptor)
    return descriptor


def _lock_owner(file: Path) -> str:
    with suppress(OSError):
        process_id = file.read_text(errors="replace")[:20]  # cut, in case the file holds something else
        return process_id or "unknown"
    return "unknown"


def lowered_settings(topology: Topology) -> dict[str, Mapping[str, str]]:
    """Return the settings in borrowed/ by node name, or an empty dict if the state directory is unusable."""
    settings_by_address: dict[str, Mapping[str, str]] = {}
    with suppress(ClusterbootError):
        records, _invalid = read_all(_BORROWED)
        for record in records.values():
            for address, settings in record.items():
                if isinstance(settings, dict):
                    settings_by_address[address] = {name: str(value) for name, value in settings.items()}
    settings_by_name = {}
    for node in topology.all_nodes:
        if node.address in settings_by_address:
            settings_by_name[node.name] = settings_by_address[node.address]
    return settings_by_name


def forget_lowered_settings(topology: Topology, names: Iterable[str]) -> None:
    """Remove the nodes in `names` from the records in borrowed/, and delete any records that become empty."""
    reverted = set(names)
    addresses = {node.address for node in topology.all_nodes if node.name in reverted}
    # Ignore errors such as a read-only disk. The next run finds that the settings are already reverted.
    with suppress(ClusterbootError):
        records, _invalid = read_all(_BORROWED)
        for key, record in records.items():
            if addresses.isdisjoint(record):  # a record maps addresses to settings
                continue
            with lock_record(key, kind=_BORROWED, wait=_BORROWED_LOCK_SECONDS) as locked:
                current = read(key, kind=_BORROWED) or {}  # it may have changed before the lock was taken
                others = {address: values for address, values in current.items() if address not in addresses}
                if others:
                    locked.write(others)
                else:
                    locked.delete()
