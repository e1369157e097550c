"""The state folder, and the records of spawned clusters in it.

It is `$CLUSTERBOOT_STATE`, `$XDG_STATE_HOME/clusterboot` or `~/.local/state/clusterboot`. It and the folders
in it are 0700 and must belong to the user. No link inside it is followed.

    spawned/NAME.json   one record each, a JSON object (0600)
    spawned/NAME.lock   its lock, while a process works on it
    servers/NAME/       the folders of the spawned servers
    borrowed/NAME.json  settings that a killed run of an early version has left lowered:
                        {address of a node: {setting: own value, run_id: that of its server}}

A record is replaced as a whole, so a crash leaves the old or the new one. Only writing needs the lock.
Today's versions keep the values of lowered settings in the nodes (`nodes.borrowed`).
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
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from clusterboot.errors import ClusterbootError, Problem, Refused, UsageError
from clusterboot.topology import Topology
from clusterboot.topology.excerpts import system_reason

Data = dict[str, Any]
_OWN_NAMES = {"borrowed", "defect.txt", "kept", "servers", "spawned"}

_SCHEMA = 1
MAX_BYTES = 16 << 20  # 2,000 nodes need about 1 MiB
_RETRY_LOCK_SECONDS = 0.02
_LOWERED = "borrowed"
# Seconds for an earlier version to finish writing the same record.
_LOCK_SECONDS = 2.0


def folder() -> Path:
    """Return the state folder, which may not exist yet; UsageError with no variable and no home folder."""
    if chosen := os.environ.get("CLUSTERBOOT_STATE"):
        return Path(chosen).absolute()
    # By the XDG specification a relative path is invalid and has to be ignored.
    if (xdg := os.environ.get("XDG_STATE_HOME", "")).startswith("/"):
        return Path(xdg) / "clusterboot"
    try:
        return Path.home().absolute() / ".local" / "state" / "clusterboot"
    except RuntimeError:
        hint = "set CLUSTERBOOT_STATE to a folder of your own"
        message = "there is no home folder to keep the state folder in."
        raise UsageError.of("state-folder", message, hint=hint) from None


def private_folder(*names: str, create: bool) -> Path:
    """Return the folder `names` of the state folder once it is safe to use; with `create` it is made.

    Raises Refused when it is not safe, and OSErrors, which are for `explained`.
    """
    path = folder()
    if create:
        _make(path)
    _check_root(path)
    for name in names:
        path /= name
        if create:
            with suppress(FileExistsError):  # not `_make`, which follows a link
                path.mkdir(0o700)
        _check_inside(path)
    return path


def _make(path: Path) -> None:
    if not path.exists():
        _make(path.parent)
        with suppress(FileExistsError):
            path.mkdir(0o700)


def _check_root(root: Path) -> None:
    info = root.stat()
    if info.st_uid != os.geteuid():
        raise _unsafe(f"it belongs to another user (uid {info.st_uid})")
    if info.st_mode & 0o077:
        # Probably made with 'mkdir' for clusterboot. A home folder or /tmp must not be closed to others.
        if not {entry.name for entry in root.iterdir()} <= _OWN_NAMES:
            raise _unsafe("it is open to other users and holds other files")
        root.chmod(0o700)


def _check_inside(path: Path) -> None:
    info = path.lstat()
    if not stat.S_ISDIR(info.st_mode):
        raise _unsafe(f"{path.name} in it is not a folder but a link or a file")
    if info.st_uid != os.geteuid():
        raise _unsafe(f"{path.name} in it belongs to another user (uid {info.st_uid})")
    if info.st_mode & 0o077:
        path.chmod(0o700)


def _unsafe(why: str) -> Refused:
    hint = "set CLUSTERBOOT_STATE to a new folder of your own"
    return Refused.of("state-unsafe", f"the state folder {folder()} is not safe to use: {why}.", hint=hint)


@contextmanager
def explained() -> Iterator[None]:
    """Turn an OSError into a UsageError that names the state folder and the next step."""
    try:
        yield
    except OSError as error:
        message = f"the state folder {folder()} cannot be used: {system_reason(error)}."
        hint = "make room or give access to it, or run 'export CLUSTERBOOT_STATE=FOLDER' with another one"
        raise UsageError.of("state-folder", message, hint=hint) from error


def path(key: str, kind: str = "spawned") -> Path:
    """Return the file of the record of `key`, which may not exist."""
    return folder() / kind / f"{_name(key)}.json"


def servers_folder(key: str) -> Path:
    """Return the real path of the folder in which the servers of `key` live; it may not exist."""
    return Path(os.path.realpath(folder())) / "servers" / _name(key)


def make_servers_folder(key: str) -> Path:
    """Make the servers folder of `key` unless it exists; return its real path."""
    with explained():
        private_folder("servers", _name(key), create=True)
    return servers_folder(key)


def _name(key: str) -> str:
    readable = re.sub(r"[^A-Za-z0-9._-]+", "-", key).strip(".-")[-60:]
    # The digest tells apart a/b and a-b, and A and a where case does not count.
    digest = hashlib.sha256(key.encode(errors="surrogateescape")).hexdigest()[:12]
    return f"{readable}-{digest}"


class Record(NamedTuple):
    """A record whose lock is held; made by `locked`, with the same errors."""

    key: str
    kind: str = "spawned"

    def write(self, data: Mapping[str, Any]) -> None:
        """Replace the record by `data`, whole or not at all."""
        content = {"schema": _SCHEMA, "kind": self.kind, "key": self.key, "data": dict(data)}
        file = path(self.key, self.kind)
        new = file.with_suffix(".tmp")
        with explained():
            new.unlink(missing_ok=True)  # the lock is held: a crash has left it
            try:
                descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                with os.fdopen(descriptor, "wb") as stream:
                    stream.write(json.dumps(content, indent=1).encode())
                    stream.flush()
                    os.fsync(descriptor)
                new.replace(file)
            finally:
                with suppress(OSError):
                    new.unlink()  # it is still there if it could not be written

    def delete(self) -> None:
        """Remove the record, if there is one."""
        with explained():
            for ending in (".json", ".tmp"):
                path(self.key, self.kind).with_suffix(ending).unlink(missing_ok=True)


@contextmanager
def locked(key: str, kind: str = "spawned", *, wait: float) -> Iterator[Record]:
    """Hold the lock of the record of `key`; waits up to `wait` seconds for another process to release it.

    The system releases it if the process dies. Raises Refused when another process keeps it, the state folder
    is not safe or a record cannot be understood; UsageError when the folder cannot be made, read or written.
    """
    end = time.monotonic() + wait
    file = path(key, kind).with_suffix(".lock")
    with explained():
        private_folder(kind, create=True)
        while (lock := _try_lock(file)) is None:
            if time.monotonic() >= end:
                message = f"another clusterboot (process {_holder(file)}) is at work on {key}."
                raise Refused.of("state-busy", message, hint="wait until it is done and try again")
            time.sleep(_RETRY_LOCK_SECONDS)
    try:
        yield Record(key, kind)
    finally:
        # Removed while the lock is held: a process that has just opened it sees that it is not the lock.
        with suppress(OSError):
            file.unlink()
        os.close(lock)


def read(key: str, kind: str = "spawned") -> Data | None:
    """Return the record of `key`, or None when there is none. Changes nothing; errors as in `locked`."""
    with explained(), suppress(FileNotFoundError):
        private_folder(kind, create=False)
        return _parse(path(key, kind))[1]
    return None


def read_all(kind: str = "spawned") -> tuple[dict[str, Data], tuple[Problem, ...]]:
    """Return every record by its key, and a problem for each one that cannot be understood."""
    data_by_key: dict[str, Data] = {}
    problems: list[Problem] = []
    with explained(), suppress(FileNotFoundError):
        for file in sorted(private_folder(kind, create=False).glob("*.json")):
            try:
                data_by_key.update([_parse(file)])
            except FileNotFoundError:
                continue  # removed since
            except Refused as error:
                problems.extend(error.problems)
    return data_by_key, tuple(problems)


def corrupt(file: Path, why: str) -> Refused:
    """Return the error for a record that cannot be understood."""
    hint = "stop its servers yourself if they still run, then remove the file"
    return Refused.of("state-record", f"the record {file} cannot be understood: {why}.", hint=hint)


def _parse(file: Path) -> tuple[str, Data]:
    """Return the key and the data in a record's file; FileNotFoundError when there is none."""
    try:
        # O_NONBLOCK: opening a FIFO would wait; it is refused below.
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise corrupt(file, "it is a link") from None
        raise
    with os.fdopen(descriptor, "rb") as stream:
        info = os.fstat(descriptor)
        if not stat.S_ISREG(info.st_mode) or info.st_uid != os.geteuid():
            raise corrupt(file, "it is not a plain file of yours")
        raw = stream.read(MAX_BYTES + 1)
    try:
        content = json.loads(raw)
    except (ValueError, RecursionError):
        raise corrupt(file, "it is not JSON") from None
    match content:
        case {"schema": int(schema)} if schema > _SCHEMA:
            raise corrupt(file, "a newer version of clusterboot wrote it")
        case {"schema": int(), "key": str(key), "data": dict(data)}:
            return key, data
    raise corrupt(file, "it is not a record of clusterboot")


def _try_lock(file: Path) -> int | None:
    """Return the open lock file once its lock is held; None when another process holds it."""
    lock = os.open(file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    with ExitStack() as not_held, suppress(BlockingIOError, FileNotFoundError):
        not_held.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # If the holder removed the file after it was opened here, it is not the lock any more.
        if os.path.samestat(file.lstat(), os.fstat(lock)):
            os.ftruncate(lock, 0)
            os.pwrite(lock, str(os.getpid()).encode(), 0)
            not_held.pop_all()
            return lock
    return None


def _holder(file: Path) -> str:
    with suppress(OSError):
        return file.read_text(errors="replace")[:20] or "unknown"
    return "unknown"


def lowered_settings(topology: Topology) -> dict[str, Mapping[str, str]]:
    """Return what is on record of each node, by its name; without a usable state folder nothing is."""
    lowered: dict[str, Mapping[str, str]] = {}
    with suppress(ClusterbootError):
        for record in read_all(_LOWERED)[0].values():
            for address, settings in record.items():
                if isinstance(settings, dict):
                    lowered[address] = {name: str(value) for name, value in settings.items()}
    return {node.name: lowered[node.address] for node in topology.reached if node.address in lowered}


def forget_lowered_settings(topology: Topology, names: Iterable[str]) -> None:
    """Remove these nodes of a topology from all records, and records without a node."""
    restored = set(names)
    addresses = {node.address for node in topology.reached if node.name in restored}
    with suppress(ClusterbootError):  # as on a read-only disk: the next run finds nothing to do
        for key, record in read_all(_LOWERED)[0].items():
            if not addresses.isdisjoint(record):
                with locked(key, _LOWERED, wait=_LOCK_SECONDS) as file:
                    record = read(key, _LOWERED) or {}
                    if others := {node: own for node, own in record.items() if node not in addresses}:
                        file.write(others)
                    else:
                        file.delete()
