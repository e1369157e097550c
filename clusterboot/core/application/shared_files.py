"""Finds nodes that may write to the same RDB file or AOF, and so overwrite each other's keys. Pure.

No reply proves that two equal paths are the same file. But either of two facts shows that nodes run in
separate containers:
- The nodes have the same process ID.
- The nodes have the same path for nodes.conf. A server locks that file (clusterLockConfig), so two servers
  cannot share it.
"""

from __future__ import annotations

from collections.abc import Iterator
from posixpath import join

from clusterboot.base.addresses import is_loopback_address
from clusterboot.base.wording import join_few, join_words
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.errors import Problem, warning

FILE_SETTINGS = ("dir", "dbfilename", "appenddirname", "appendfilename", "cluster-config-file")


def shared_file_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning for each group of nodes that may share a data file."""
    # A group that shares both an RDB file and an AOF gets one warning. Each file is a pair (path, setting).
    files_by_names: dict[tuple[str, ...], list[tuple[str, str]]] = {}
    for neighbors in _by_directory(views):
        for names, path, setting in _shared_files(neighbors):
            files_by_names.setdefault(names, []).append((path, setting))
    for names, files in files_by_names.items():
        paths = [path for path, _ in files]
        settings = [setting for _, setting in files]
        message = f"{join_few(names)} may share {join_words(paths)}. If so, they overwrite each other's "
        message += "data, and a restart loses keys."
        hint = f"give each node its own {join_words(settings)} in its config file. Then restart them "
        hint += "with 'clusterboot roll', because a node that you restart by hand comes back without its keys"
        yield warning("shared-data-files", message, node=names[0], peer=names[1], hint=hint)


def shares_a_directory(views: Views) -> bool:
    """Return whether any two nodes may have the same data directory."""
    groups = _by_directory(views)
    return any(groups)  # a group is never empty


def _by_directory(views: Views) -> Iterator[list[View]]:
    """Yield groups of two or more nodes with the same host and directory. Skip separate containers."""
    views_by_place: dict[tuple[str, str], list[View]] = {}
    for view in views.values():
        if "dir" in view.config:
            # All loopback addresses are on the same host.
            host = "127.0.0.1" if is_loopback_address(view.ip) else view.ip
            place = (host, view.config["dir"])
            views_by_place.setdefault(place, []).append(view)
    for group in views_by_place.values():
        process_ids = [view.info.get("process_id") for view in group]
        # Redis 6.2 does not show cluster-config-file, so these values may be None.
        locked_files = [view.config.get("cluster-config-file") for view in group]
        in_containers = _are_known_and_equal(process_ids) or _are_known_and_equal(locked_files)
        if len(group) > 1 and not in_containers:
            yield group


def _are_known_and_equal(values: list[str | None]) -> bool:
    return None not in values and len(set(values)) == 1


def _shared_files(neighbors: list[View]) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """For each shared file, yield the nodes' names, the file's path, and the setting that names the file."""
    by_rdb_path = group_pairs((_path(view, "dbfilename"), view) for view in neighbors)
    for path, group in by_rdb_path.items():
        is_shared = len(group) > 1
        # A replica writes the RDB file during a full sync, even if it has no save points.
        if is_shared and any(view.config.get("save") or view.me.is_replica for view in group):
            names = tuple(view.name for view in group)
            yield names, path, "dbfilename"
    with_aof = (view for view in neighbors if view.config.get("appendonly", "no") != "no")
    by_aof_path = group_pairs((_path(view, "appenddirname", "appendfilename"), view) for view in with_aof)
    for path, group in by_aof_path.items():
        is_shared = len(group) > 1
        if is_shared:
            names = tuple(view.name for view in group)
            yield names, path, "appendfilename"


def _path(view: View, *settings: str) -> str:
    """Return the node's directory joined with the values of `settings`. A missing setting counts as ""."""
    parts = [view.config.get(setting, "") for setting in settings]
    return join(view.config["dir"], *parts)
