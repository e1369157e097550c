"""Read and write topology files, and read the passwords that they refer to. No message shows a password."""

from __future__ import annotations

import codecs
import errno
import os
import shlex
import stat
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from clusterboot.base.background import call_with_timeout
from clusterboot.base.manifest import GZIP_MAGIC, rdb_format
from clusterboot.base.wording import os_error_text
from clusterboot.errors import Exit, Location, OutOfTime, Problem, TopologyError, UsageError, warning
from clusterboot.topology import Auth, Credential, Tls, Topology

STDIN = "-"  # the argument that stands for stdin
# Read one byte more than `topology.document` accepts, so that it can tell when a file is too long.
MAX_BYTES = 1024 * 1024 + 1
_MAX_PASSWORD_BYTES = 64 * 1024
T = TypeVar("T")
_NOT_FOUND = (errno.ENOENT, errno.ENOTDIR)
_REASON_BY_ERRNO = {
    errno.ENOENT: "there is no such file",
    errno.ENOTDIR: "there is no such file",
    errno.EISDIR: "it is a directory",
    errno.EACCES: "you do not have permission to read it",
    errno.EPERM: "you do not have permission to read it",
    errno.ELOOP: "its symbolic links form a loop",
    errno.ENAMETOOLONG: "its name is too long",
}


def read(path: str | os.PathLike[str], seconds: float | None = None) -> Topology:
    """Read the topology from the regular file at `path`, or from stdin for "-". Raises TopologyError.

    Raises OutOfTime after `seconds`. Paths in a topology from stdin are relative to the working directory.
    """
    from clusterboot.topology.loader import load

    file = display_name(path)  # the path itself, except for stdin
    source = f"the topology file {file}"
    if os.fspath(path) == STDIN:
        data = _read_in_time(seconds, source, _read_stdin)
    else:
        data = _read_in_time(seconds, source, partial(_read_file, file))
    return load(data, file)


def refuse_existing(path: str | os.PathLike[str]) -> None:
    """Raise UsageError if anything exists at `path`."""
    if os.path.lexists(path):
        if os.path.isfile(path):  # noqa: PTH113
            hint = "use another file, or add --force to replace it"
        else:
            hint = "pass a filename"
        raise UsageError.of("file-exists", f"{os.fspath(path)} already exists.", hint=hint)


def write(path: str | os.PathLike[str], text: str, *, replace: bool) -> None:
    """Write a file completely or not at all. An existing file is replaced only with `replace`.

    Replacing a file follows symlinks and preserves its permissions. Raises UsageError if the write fails.
    """
    file = os.fspath(path)
    if replace:
        if os.path.exists(file) and not os.path.isfile(file):  # noqa: PTH110, PTH113
            refuse_existing(file)  # never replace a directory or a device
        target = os.path.realpath(file)
        new_file = f"{target}.{os.getpid()}.new"
    else:
        target = file
        new_file = file  # mode "x" refuses an existing file, and the renaming below changes nothing
    try:
        with open(new_file, "x", encoding="utf-8") as stream, ExitStack() as cleanup:  # noqa: PTH123
            cleanup.callback(os.unlink, new_file)  # runs only if a step below fails
            stream.write(text)
            stream.flush()
            with suppress(FileNotFoundError):  # there may be no old file to take permissions from
                permissions = stat.S_IMODE(os.stat(target).st_mode)  # noqa: PTH116
                os.chmod(new_file, permissions)  # noqa: PTH101
            os.replace(new_file, target)  # noqa: PTH105
            cleanup.pop_all()  # keep the file
    except FileExistsError:
        refuse_existing(file)
        raise  # reached only if something other than `file` was in the way
    except (OSError, ValueError) as error:
        message = f"cannot write {file}: {os_error_text(error)}."
        hint = "choose a file in another directory"
        raise UsageError.of("file-unwritable", message, hint=hint) from None


def display_name(path: str | os.PathLike[str]) -> str:
    """Return the name that messages use for the topology file at `path`."""
    file = os.fspath(path)
    return "<stdin>" if file == STDIN else file


def _read_stdin() -> bytes:
    try:
        data = sys.stdin.buffer.read(MAX_BYTES)
    except OSError as error:
        raise _read_error(display_name(STDIN), os_error_text(error)) from None
    if data is None:  # a non-blocking stream
        raise _read_error(display_name(STDIN), "it is non-blocking, and there is nothing to read yet")
    if rdb_format(data) or data.startswith(GZIP_MAGIC):
        message = (
            f"cannot read {display_name(STDIN)}: it has RDB or gzip data, but '-' stands for a topology."
        )
        raise UsageError.of("backup-unreadable", message, hint="save the data to a file, and name that file")
    return data


def _read_file(file: str) -> bytes:
    def opener(path: str, flags: int) -> int:
        # Without O_NONBLOCK, opening a FIFO that has no writer would block.
        return os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY)

    try:
        with open(file, "rb", opener=opener) as stream:
            mode = os.fstat(stream.fileno()).st_mode
            if not stat.S_ISREG(mode):
                reason = "it is not a regular file; save the topology to a file, or pipe it to -"
                raise _read_error(file, reason)
            return stream.read(MAX_BYTES)
    except OSError as error:
        reason = str(error.strerror)
        if error.errno in _REASON_BY_ERRNO:
            reason = _REASON_BY_ERRNO[error.errno]
        hint = None
        if error.errno in _NOT_FOUND:
            hint = _not_found_hint(file)
        elif error.errno == errno.EISDIR:
            # Never suggest a file inside the directory. If the directory is a backup, its topology file
            # describes the cluster that was saved, which may not be the cluster to work on.
            hint = "name the topology file of the cluster that you want to work on"
        raise _read_error(file, reason, hint) from None
    except ValueError:
        raise _read_error(file, "its name contains characters that are not allowed in file names") from None


def _not_found_hint(file: str) -> str:
    """Return the hint for a missing file, which may exist with the other YAML extension."""
    stem = file.removesuffix(".yaml").removesuffix(".yml")
    for path in (f"{stem}.yml", f"{stem}.yaml"):
        if os.path.isfile(path):  # noqa: PTH113 - pathlib raises on long names
            return f"did you mean {path}?"
    return "check the path, or create a new file with 'clusterboot init'"


def _read_error(file: str, reason: str, hint: str | None = None) -> TopologyError:
    message = f"cannot read the topology file: {reason}"
    problem = Problem("topology-unreadable", message, hint=hint, exit=Exit.USAGE, location=Location(file))
    return TopologyError(problem)


def read_passwords(
    topology: Topology, typed: str | None = None, time_left: Callable[[], float | None] = lambda: None
) -> Mapping[str, Credential]:
    """Return the username and password by node name. A node without `auth` has no username.

    `typed` is the password from the prompt. It applies to every node that has no other password source.
    `time_left` returns the seconds until the deadline.

    Raises UsageError with a problem for each password that is unset or unreadable. Raises OutOfTime if
    reading a password file or a TLS file takes too long.
    """
    auth_by_node = {node.name: node.auth or Auth() for node in topology.all_nodes}
    credential_by_auth: dict[Auth, Credential] = {}
    problems: list[Problem] = []
    distinct_auths = dict.fromkeys(auth_by_node.values())  # unlike a set, this keeps the order
    for auth in distinct_auths:
        try:
            password = resolve_password(auth, typed, time_left)
            credential_by_auth[auth] = (auth.username, password)
        except UsageError as error:
            problems += error.problems
    if problems:
        distinct_problems = dict.fromkeys(problems)  # several users may share a password source
        raise UsageError(*distinct_problems)
    tls = topology.tls or Tls()
    for path in (tls.ca, tls.cert, tls.key):
        if path is None:
            continue
        # This read only checks that the file system does not hang. `wire.tls` later reads the file in the
        # event loop, where a hang would block everything.
        _read_in_time(time_left(), f"the file {path}", partial(_try_read, path))
    return {name: credential_by_auth[auth] for name, auth in auth_by_node.items()}


def security_warnings(topology: Topology, file: str | os.PathLike[str]) -> tuple[Problem, ...]:
    """Return warnings if other users can read a password, or if certificates are not verified."""
    auths = [node.auth for node in topology.all_nodes if node.auth]
    paths = {auth.password_file for auth in auths if auth.password_file}
    if any(auth.password for auth in auths):
        paths.add(Path(file))  # the topology file itself contains a password
    warnings = []
    for path in sorted(paths):
        with suppress(OSError):
            if path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
                message = f"{path} contains a password and is readable by other users."
                hint = f"run 'chmod go-r {shlex.quote(str(path))}'"
                warnings.append(warning("password-readable", message, hint=hint))
    if topology.tls is not None and not topology.tls.verify:
        message = "certificates are not verified (tls.verify: false), so an attacker on the network can "
        message += "read and change all traffic, including passwords."
        warnings.append(warning("tls-unverified", message, hint="set tls.ca instead"))
    return tuple(warnings)


def _read_in_time(seconds: float | None, source: str, reader: Callable[[], T]) -> T:
    """Return the result of `reader`. After `seconds`, raise OutOfTime with a message that names `source`."""
    try:
        return call_with_timeout(seconds, reader)
    except TimeoutError:
        hint = "check the process that writes to it, or increase --timeout"
        message = f"timed out while reading {source}."
        raise OutOfTime.of("out-of-time", message, hint=hint) from None


def _try_read(path: Path) -> None:
    """Read a file and ignore errors, because `wire.tls` reports unusable files."""
    with suppress(OSError):
        if path.is_file():
            path.read_bytes()


def _read_password(path: Path) -> bytes:
    with path.open("rb") as stream:
        data = stream.read(_MAX_PASSWORD_BYTES)
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        # PowerShell's > writes UTF-16, so convert that. A UTF-8 byte-order mark stays part of the password,
        # because the server may also get its password from this file.
        with suppress(UnicodeDecodeError):
            data = data.decode("utf-16").encode()
    return data.removesuffix(b"\n").removesuffix(b"\r")


def resolve_password(auth: Auth, typed: str | None, time_left: Callable[[], float | None]) -> str | None:
    """Return the password that `auth` names, or else `typed`. See `read_passwords`."""
    if auth.password is not None:
        return auth.password.value
    if auth.password_env is not None:
        name = auth.password_env
        data = os.environb.get(os.fsencode(name), b"")
        source = f"the password environment variable {name}"
        if not data:
            has_lowercase = name != name.upper()
            if has_lowercase:
                # Leave the name out of the message, so that it stays out of logs. The name is probably the
                # password itself, as happens with '--password-env $REDIS_PASSWORD'.
                hint = "set the variable; if you passed the password itself, pass a variable name instead"
                raise _password_error("the password environment variable *** is not set", hint)
            hint = f"run 'export {shlex.quote(name)}=…', or set another password source in the topology"
            raise _password_error(f"{source} is not set", hint)
    elif auth.password_file is not None:
        source = f"the password file {auth.password_file}"
        try:
            data = _read_in_time(time_left(), source, partial(_read_password, auth.password_file))
        except OSError as error:
            hint = "check password_file in the topology; the path is relative to the topology's directory"
            raise _password_error(f"{source} cannot be read: {error.strerror}", hint) from None
        if not data:
            raise _password_error(f"{source} is empty", "write the password to it")
    else:
        return typed
    try:
        return data.decode()
    except UnicodeDecodeError:  # do not chain the exception, because it contains the password
        raise _password_error(f"{source} is not UTF-8 text", "store the password as UTF-8 text") from None


def _password_error(message: str, hint: str) -> UsageError:
    return UsageError.of("no-password", f"{message}.", hint=hint)
