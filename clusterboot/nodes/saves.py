"""Tells from INFO persistence how far a node has got with saving an RDB file or rewriting its AOF."""

from __future__ import annotations

from collections.abc import Mapping

from clusterboot.nodes.memory import memory
from clusterboot.nodes.views import View, number

# For each kind of child process, the field that shows whether it is running, and its age in seconds.
_CHILDREN = {
    "rdb_bgsave_in_progress": "rdb_current_bgsave_time_sec",
    "aof_rewrite_in_progress": "aof_current_rewrite_time_sec",
}
# Even a slow disk saves this many bytes of a node's memory per second.
_SLOWEST = 10_000_000


def is_saving(persistence: Mapping[str, str]) -> bool:
    """Return whether a node is saving or rewriting its AOF. A full sync has to wait for either."""
    return any(persistence.get(running) == "1" for running in _CHILDREN)


def save_progress(node: View, persistence: Mapping[str, str]) -> list[int]:
    """Return numbers that rise while a node's save or AOF rewrite is healthy, and stop if it is stuck.

    Servers update the key count only every 1,024 keys (rdbSaveDb), so it stands still during big keys. Time
    therefore counts too, but only for as long as a slow disk would need. Both limits come from the earlier
    view `node`, because otherwise the periodic saves of a growing node would keep setting new records.
    """
    keys = min(number(persistence.get("current_save_keys_processed", "")), node.keys)
    longest = (memory(node)[0] or 0) // _SLOWEST
    numbers: list[int] = []
    for running, age in _CHILDREN.items():
        seconds = min(number(persistence.get(age, "")), longest)
        numbers += (keys, seconds) if persistence.get(running) == "1" else (0, 0)
    return numbers
