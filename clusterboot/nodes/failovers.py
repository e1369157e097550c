"""Tells an ordinary failover from one after which the former primary may have the last copy of keys. Pure.

After an ordinary failover, the new primary has all the data except for the last unreplicated writes. The
former primary's disk is outdated: it still has every key that clients have deleted since.
"""

from __future__ import annotations

from collections.abc import Collection

from clusterboot.nodes.history import took_over
from clusterboot.nodes.views import View, Views

# `View.last_heard` stays below this for a peer that has been silent since the node started.
_AT_START_SECONDS = 1.2


def why_last_copy(former: Collection[str], views: Views) -> str | None:
    """Return why the disks of these former primaries (IDs) may have the last copy of their keys, or None.

    Nodes do not record whose slots they got. But every new owner has a higher epoch than the former one, and
    the latest ones have the highest.
    """
    epoch = min(line.epoch for line in views.lines if line.id in former)
    owners = sorted(
        (line for line in views.lines if line.slots and line.epoch > epoch), key=lambda line: -line.epoch
    )
    candidates = [*dict.fromkeys(line.id for line in owners)]
    if not views.names.keys() >= {*candidates}:
        return "a node that may have replaced it is down"
    latest = candidates[: len(former)]
    for view in views.values():
        # A replica counts too: it may have been the new primary, and have passed on what a restart left it.
        heard = (view.last_heard.get(node_id, _AT_START_SECONDS) for node_id in former)
        if (view.id in candidates or view.me.primary in latest) and min(heard) < _AT_START_SECONDS:
            return f"{view.name} has restarted since it last heard from it"
    if len(latest) < len(former) or not all(_had_data(views[views.names[id_]], views) for id_ in latest):
        return "no running node is known to have taken over its data"
    return None


def _had_data(primary: View, views: Views) -> bool:
    """Whether a primary took over with its shard's data, rather than empty or with another shard's."""
    histories = {view.info.get("master_replid") for view in views.primaries}
    empty = not primary.keys and any(view.keys for view in views.values())
    return took_over(primary) and not empty and primary.info.get("master_replid2") not in histories
