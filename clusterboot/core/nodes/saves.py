"""Reads from INFO how far a node has progressed in saving an RDB file, rewriting its AOF, or a full sync."""

from __future__ import annotations

from collections.abc import Mapping

from clusterboot.base.wording import MEGABYTE
from clusterboot.core.nodes.memory import memory_and_limit
from clusterboot.core.nodes.views import View, to_int

# Each kind of child process has two INFO fields: whether the process is running, and its age in seconds.
_CHILD_PROCESS_FIELDS = (
    ("rdb_bgsave_in_progress", "rdb_current_bgsave_time_sec"),
    ("aof_rewrite_in_progress", "aof_current_rewrite_time_sec"),
)
# Even a slow disk saves this many bytes of a node's memory per second.
_MIN_BYTES_PER_SECOND = 10 * MEGABYTE
# The INFO fields that grow on a replica during a sync.
_SYNC_COUNTERS = ("master_sync_read_bytes", "loading_loaded_bytes")


def is_saving(persistence: Mapping[str, str]) -> bool:
    """Return whether a node is saving or rewriting its AOF. A full sync has to wait for either."""
    return any(persistence.get(running_field) == "1" for running_field, _ in _CHILD_PROCESS_FIELDS)


def is_writing_aof(persistence: Mapping[str, str]) -> bool:
    """Return whether a node's AOF may be incomplete, because a rewrite is running or has yet to start.

    The AOF is incomplete during the rewrite that follows a full sync. INFO does not distinguish that rewrite
    from later ones, so any rewrite counts. A failed rewrite needs no separate check: the rewrite after a full
    sync is scheduled again, and a later rewrite leaves a complete AOF (backgroundRewriteDoneHandler).
    """
    is_running = persistence.get("aof_rewrite_in_progress") == "1"
    is_scheduled = persistence.get("aof_rewrite_scheduled") == "1"
    return is_running or is_scheduled


def describe_save(name: str, persistence: Mapping[str, str]) -> str:
    """Return a status line that says which save or AOF rewrite a run is waiting for, and its progress."""
    if persistence.get("rdb_bgsave_in_progress") == "1":
        goal = "saved its keys"
        seconds = persistence.get("rdb_current_bgsave_time_sec", "")
    else:
        goal = "written its AOF"
        seconds = persistence.get("aof_current_rewrite_time_sec", "")
    done = to_int(persistence.get("current_save_keys_processed", ""))
    total = to_int(persistence.get("current_save_keys_total", ""))
    progress = f": {done:,} of {total:,} keys after {to_int(seconds)} s" if total else ""
    return f"waiting until {name} has {goal}{progress}"


def save_progress(node: View, persistence: Mapping[str, str]) -> list[int]:
    """Return numbers that rise while a node's save or AOF rewrite is healthy, and stop if it is stuck.

    There are four numbers: the keys saved and the seconds elapsed for a save, then the same for a rewrite.
    Elapsed time counts as progress because the key count stands still while big keys are saved: servers
    update that count only every 1,024 keys (rdbSaveDb).

    The keys are capped at the node's key count. The seconds are capped at the time that a slow disk would
    need. Both caps come from `node`, which is an earlier view. Otherwise, each periodic save of a growing
    node would reach higher numbers than the last one, and would look like progress.
    """
    keys = min(to_int(persistence.get("current_save_keys_processed", "")), node.key_count)
    used_memory, _ = memory_and_limit(node)
    max_seconds = (used_memory or 0) // _MIN_BYTES_PER_SECOND
    counters: list[int] = []
    for running_field, age_field in _CHILD_PROCESS_FIELDS:
        if persistence.get(running_field) == "1":
            seconds = min(to_int(persistence.get(age_field, "")), max_seconds)
            counters += [keys, seconds]
        else:
            counters += [0, 0]  # each counter keeps its position
    return counters


def sync_progress(
    primary: View, primary_persistence: Mapping[str, str], replica: Mapping[str, str]
) -> tuple[str, list[int]]:
    """Return the stage of a replica's full sync, and numbers that rise while that stage is healthy.

    `replica` has the replica's INFO replication and persistence. Read these before `primary_persistence`, so
    that an earlier save is never mistaken for the save of a started sync.
    """
    # A replica gets no data while its primary saves, so the primary's save counts as progress too. In the
    # stage "waiting", that save is not the sync's own, but an earlier save that the sync has to wait for.
    stage = "started" if replica.get("master_sync_in_progress") == "1" else "waiting"
    saved = save_progress(primary, primary_persistence)
    received = [to_int(replica.get(key, "")) for key in _SYNC_COUNTERS]
    return stage, [*saved, *received]
