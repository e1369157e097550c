"""Detects a primary that came back without its keys before any replica could take over. Pure.

Its replicas sync from it within seconds. From then on the cluster is Ready, and no node records the loss.
So the loss is inferred: the primary has loaded nothing, and has far fewer keys than the other primaries.
"""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.base.wording import count_of, duration
from clusterboot.core.nodes.replication_history import restarted_empty
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Kind, Problem, warning

# With fewer keys than this in a shard of the same size, an empty shard can be chance.
_MIN_EXPECTED_KEYS = 5


def empty_restart_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning for each primary that has recently restarted empty and still lacks most keys."""
    owners = [view for view in views.primaries if view.me.slots]
    restarted = [view for view in owners if restarted_empty(view)]
    others = [view for view in owners if not restarted_empty(view)]
    if not restarted or not others:
        return
    keys_per_slot = sum(view.key_count for view in others) / sum(len(view.me.slots) for view in others)
    for view in restarted:
        expected = round(keys_per_slot * len(view.me.slots))
        if expected < _MIN_EXPECTED_KEYS or view.key_count >= expected / 2:
            continue
        message = (
            f"{view.name} restarted without its data {duration(view.uptime)} ago. It has "
            f"{count_of(view.key_count, 'key')}, but the other primaries suggest about {expected:,}."
        )
        hint = "if the keys matter, see 'clusterboot explain shard-emptied'. This warning lasts for an hour"
        yield warning("shard-emptied", message, view.name, hint=hint, kind=Kind.KEYS_AT_RISK)
