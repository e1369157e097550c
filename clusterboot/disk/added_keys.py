"""Lists the keys that a merge adds to a cluster, because clients may have deleted some of them on purpose.

The list is `added/NODE-ID.jsonl` (0600) in the state directory, one JSON object per line. It is named after
the node that the keys come from, so that a resumed merge continues the same list.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from clusterboot.disk.kept_values import append_jsonl
from clusterboot.disk.records import explain_os_errors, private_directory
from clusterboot.errors import Refused


def record_added_keys(node_id: str, keys: Sequence[Mapping[str, object]]) -> str | None:
    """Append `keys` to a node's list, and flush the list to disk so that it survives a crash.

    Returns the list's path, or None if the node has no list. Raises Refused if the state directory is not
    safe to use, and UsageError if the directory is not writable.
    """
    name = f"{node_id}.jsonl"
    if keys:
        with explain_os_errors():
            directory = private_directory("added", create=True)
            append_jsonl(directory / name, keys)
    # Look for the list even if there are no new keys, because an earlier run may have left one.
    with suppress(OSError, Refused):
        path = private_directory("added", create=False) / name
        return str(path) if path.exists() else None
    return None
