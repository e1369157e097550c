"""Warns if this machine could not restore a new backup, because it has no server that loads the files."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from clusterboot.base.manifest import Shard
from clusterboot.base.wording import join_few, join_words
from clusterboot.core.nodes.views import Views
from clusterboot.data.restore.formats import loader_obstacle
from clusterboot.errors import Problem, UsageError, warning
from clusterboot.local.binary import Binary

_WHERE = "'servers: {command: PATH}' in the topology"


def restore_warnings(binaries: Iterable[Binary], shards: Sequence[Shard], views: Views) -> list[Problem]:
    """Return a warning if `restore` could not put `shards` back into their cluster with any of `binaries`."""
    formats = {shard.file: shard.rdb for shard in shards}
    obstacles = []
    try:
        for binary in binaries:
            obstacle = loader_obstacle(binary, formats, views)
            if obstacle is None:
                return _module_warnings(binary, views)
            obstacles.append(obstacle)
    except UsageError as error:  # there is no server, or one cannot be run
        obstacles.append(error.problems[0].message.removesuffix("."))
    newest = max(shards, key=lambda shard: shard.rdb)
    message = f"the backup is complete, but this machine could not restore it: {join_words(obstacles)}."
    hint = f"install the server binary of {newest.server} on PATH, or name it with {_WHERE}"
    return [warning("cannot-restore-here", message, hint=hint)]


def _module_warnings(binary: Binary, views: Views) -> list[Problem]:
    modules = sorted({name for view in views.values() for name in view.modules})
    if not modules or _is_script(binary):  # only a script can add --loadmodule
        return []
    message = (
        f"the backup is complete, but this machine could not restore any module data in it: the local "
        f"{binary.title} starts without {join_few(modules)}."
    )
    hint = f"write a script that starts the server with these modules, and name it with {_WHERE}"
    return [warning("cannot-restore-here", message, hint=hint)]


def _is_script(binary: Binary) -> bool:
    try:
        with Path(binary.path).open("rb") as program:
            return program.read(2) == b"#!"
    except OSError:
        return False
