"""Finds the topology files and the spawned clusters that the shell offers as completions."""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from clusterboot.errors import ClusterbootError

_MAX_FILES = 200  # how many files completion inspects
_HEAD_BYTES = 64 * 1024  # how much of a file is searched for `_NODES_KEY`
_NODES_KEY = re.compile(rb"^nodes:", re.MULTILINE)
# Only names that match this pattern are offered, because a shell may execute code that is embedded in a
# completion. That can happen when the shell reads the name from typer, and again when it inserts the name.
_SAFE_NAME = re.compile(r"[\w./+=:@%-]+", re.ASCII)


def complete_files(incomplete: str) -> list[str]:
    """Return the topology files that begin with `incomplete`. If none do, the shell offers all files."""
    parent, slash, _ = incomplete.rpartition("/")
    directory = parent + slash  # as typed, or empty
    with suppress(OSError):
        search_root = Path(directory or ".")
        in_directory = search_root.glob("*.y*ml")  # both .yaml and .yml
        in_visible_subdirectories = search_root.glob("[!.]*/*.y*ml")
        yaml_files = chain(in_directory, in_visible_subdirectories)
        topologies = [file for file in islice(yaml_files, _MAX_FILES) if _has_nodes(file)]
        names = [f"{directory}{file.relative_to(search_root)}" for file in topologies]
        return sorted(name for name in names if _can_offer(name, incomplete))
    return []  # the directory cannot be read


def _can_offer(name: str, incomplete: str) -> bool:
    return name.startswith(incomplete) and _SAFE_NAME.fullmatch(name) is not None


def _has_nodes(file: Path) -> bool:
    try:
        if not file.is_file():
            return False
        with file.open("rb") as stream:
            head = stream.read(_HEAD_BYTES)
    except OSError:
        return False
    return _NODES_KEY.search(head) is not None


def complete_files_and_clusters(incomplete: str) -> list[str]:
    """Return the topology files and the names of spawned clusters that begin with `incomplete`."""
    from clusterboot.local.spawned import spawned_clusters

    completions = complete_files(incomplete)
    with suppress(ClusterbootError):
        clusters, _warnings = spawned_clusters()
        completions += [cluster.name for cluster in clusters if _can_offer(cluster.name, incomplete)]
    return completions


def any_path(_: str) -> list[str]:
    """Offer no completions, so that the shell falls back to files and directories."""
    return []
