"""The logs for `run --keep-logs`: those of its own cluster, and of the clusters that pytest has started."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from clusterboot.local.server import without_secrets
from clusterboot.testing.throwaway import ThrowawayCluster

# In the private directory of `run`. It has a directory for each other cluster, with its logs and `_SECRETS`.
_OTHER_LOGS = "other-logs"
_SECRETS = "secrets.json"


def hand_over_logs(cluster: ThrowawayCluster, run_directory: Path, label: str) -> None:
    """Make the logs of another cluster available to `run`, unless `run` has ended.

    They are hard links, so `run` gets all later lines even if this process is killed. Another file system
    needs copies instead, so call this again before the cluster is removed.
    """
    random_suffix = cluster.directory.name[-8:]
    directory = run_directory / _OTHER_LOGS / f"{label}-{random_suffix}"
    with suppress(OSError):
        directory.parent.mkdir(exist_ok=True)
        directory.mkdir(0o700, exist_ok=True)
        if not any(directory.glob("*.log")):  # once there are logs, `run` may read this file at any time
            (directory / _SECRETS).write_text(json.dumps(cluster.secrets))
        for name, log in cluster.logs_by_file_name.items():
            try:
                (directory / name).hardlink_to(log)
            except OSError:
                with suppress(shutil.SameFileError):  # the link is already there
                    shutil.copyfile(log, directory / name)


def copy_logs(cluster: ThrowawayCluster, directory: Path) -> None:
    """Copy all logs to `directory`, with a subdirectory for each other cluster. Raises OSError."""
    _copy_masked(cluster.logs_by_file_name, cluster.secrets, directory)
    for other in (cluster.directory / _OTHER_LOGS).glob("*"):
        if logs := {log.name: log for log in other.glob("*.log")}:
            secrets = json.loads((other / _SECRETS).read_text())
            _copy_masked(logs, secrets, directory / other.name)


def _copy_masked(logs: Mapping[str, Path], secrets: Sequence[str], directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, log in logs.items():
        (directory / name).write_text(without_secrets(log.read_bytes(), secrets), encoding="utf-8")
