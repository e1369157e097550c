"""Recognizes swapped and missing arguments of `backup` and `restore`, and shows the right command."""
# ruff: noqa: PTH112, PTH113 - pathlib raises on long names

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from clusterboot.base.manifest import MANIFEST_FILE
from clusterboot.base.passwords import mask_password
from clusterboot.errors import Exit, Problem, UsageError, usage_error
from clusterboot.runner.file_or_address import is_node_address

_TOPOLOGY_SUFFIXES = (".yaml", ".yml", ".json")
# An address in any other form, such as a URL, may contain a password.
HOST_AND_PORT = re.compile(
    r"([\w.{}-]+|\[[\w:.]+\])"  # redis-1, 10.0.0.{1..6} or [::1]
    r":[0-9-]+(@[0-9-]+)?"  # :7001, :7001-7006 or :7001@17001
)
_SWAPPED = "the arguments are swapped"
_TARGET_IS_ADDRESS = "the target, which comes last, must be a topology file, not an address."


def is_topology(path: Path) -> bool:
    """Return whether an argument has the name of a topology file, or stands for stdin."""
    if str(path) == "-":
        return True
    return path.suffix.lower() in _TOPOLOGY_SUFFIXES and path.name != MANIFEST_FILE


def missing_topology_error(command: str, path: Path, flags: str) -> UsageError:
    """Return the error for a `backup` or `restore` that was given `path` but no topology file.

    `flags` are options of `restore`, which the corrected command repeats.
    """
    if command == "restore":
        hint = "add the topology file of the cluster to write to:"
        line = f"clusterboot restore {_quoted(path)} TARGET.yaml{flags}"
        return error_with_lines("the target is missing.", hint, line)
    if is_node_address(path):
        return _backup_of_address_error(address=path, directory=Path("DIR"))
    hint = "name the cluster to back up first:"
    return error_with_lines(
        "the topology file is missing.", hint, f"clusterboot backup TOPOLOGY {_quoted(path)}"
    )


def check_backup_order(file: Path, directory: Path, flags: str) -> None:
    """Raise UsageError if the topology is not the first argument. The corrected command repeats `flags`."""
    if is_node_address(file):
        raise _backup_of_address_error(address=file, directory=directory)
    if is_topology(file) or os.path.isfile(file):
        return
    if is_topology(directory) or os.path.isfile(directory):
        line = f"clusterboot backup {_quoted(directory, file)}{flags}"
        raise error_with_lines(f"{_SWAPPED}: the topology comes first, and the directory last.", "run:", line)
    if is_node_address(directory):
        raise _backup_of_address_error(address=directory, directory=file)  # the arguments are also swapped


def check_restore_order(sources: Sequence[Path], file: Path, flags: str) -> None:
    """Raise UsageError if the last argument can only be a source.

    The corrected command repeats `flags`. If they include --dry-run, it must come last.
    """
    topologies = [path for path in sources if is_topology(path)]
    others = [path for path in sources if not is_topology(path)]
    # A single topology among the sources may be the intended target.
    can_swap = len(topologies) == 1
    swapped_line = f"clusterboot restore {_quoted(*others, file, *topologies)}{flags}"
    if is_node_address(file):
        swap_target = topologies[0] if can_swap else None
        raise _restore_to_address_error(file, swap_target, swapped_line)
    # A directory or a backup's file is never a valid target. `is_backup` only chooses between the errors.
    if os.path.isdir(file):
        is_backup = os.path.lexists(file / MANIFEST_FILE)
    elif file.name.endswith((".rdb", ".rdb.gz")) or file.name == MANIFEST_FILE:
        is_backup = True
    else:
        return  # the last argument may be a topology file
    if is_backup and can_swap:
        message = f"{_SWAPPED}: the source comes first, and the target last."
        verb = "preview writing" if flags.endswith("--dry-run") else "write"
        raise error_with_lines(message, f"to {verb} to {_quoted(*topologies)}, run:", swapped_line)
    message = f"the last argument must be the target's topology file, but it is {_quoted(file)}."
    raise usage_error(message, "name the sources first, and then the file of the cluster to write to")


def check_standalone_target(target: Path) -> None:
    """Raise UsageError if the target of --to-standalone is an address."""
    if is_node_address(target):
        lines = ("version: 1", f'nodes: ["{_without_password(target)}"]')
        raise error_with_lines(
            _TARGET_IS_ADDRESS, "put these lines in target.yaml, and name that file last:", *lines
        )


def _restore_to_address_error(address: Path, swap_target: Path | None, swapped_line: str) -> UsageError:
    """Return the error for an address as the target. `swapped_line` writes to `swap_target`, if any."""
    message = _TARGET_IS_ADDRESS
    hint = (
        f"to write to {_quoted(address)}, run '{_init_line(address, 'target.yaml')}', and name that file last"
    )
    if swap_target is None:
        return usage_error(message, hint)
    # Suggest the swapped command only as a dry run, because either side could be the intended target.
    hint += f". To write to {_quoted(swap_target)} instead, swap the arguments:"
    if not swapped_line.endswith(" --dry-run"):
        swapped_line += " --dry-run"
    return error_with_lines(message, hint, swapped_line)


def _backup_of_address_error(address: Path, directory: Path) -> UsageError:
    message = "this command needs a topology file, not a node address."
    init_line = _init_line(address, "cluster.yaml")
    backup_line = f"clusterboot backup cluster.yaml {_quoted(directory)}"
    return error_with_lines(message, "write one first:", init_line, backup_line)


def _init_line(address: Path, file: str) -> str:
    return f"clusterboot init {file} --from {_quoted(address)}"


def _quoted(*paths: Path) -> str:
    """Return arguments as shell words, without any password that is part of an address."""
    return shlex.join(map(_without_password, paths))


def _without_password(path: Path) -> str:
    if is_node_address(path):
        return str(path) if HOST_AND_PORT.fullmatch(str(path)) else "HOST:PORT"
    if os.path.lexists(path):  # a real file name is shown even if it looks like a login
        return str(path)
    return mask_password(str(path))


def error_with_lines(message: str, hint: str, *lines: str) -> UsageError:
    """Return a usage error with the corrected command lines."""
    # The lines are a guess at what the user meant, so they are not offered to scripts as `commands`.
    return UsageError(Problem("usage", message, hint=hint, extra_lines=lines, exit=Exit.USAGE))
