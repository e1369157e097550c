"""Estimates how much memory the keys with a TTL use, which is all that a volatile- policy can free.

INFO only counts them, and they are often far smaller than the other keys, like sessions beside an index.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from statistics import mean

from clusterboot.core.nodes.memory import evictable_keys, may_evict
from clusterboot.core.nodes.views import Views
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Rejected

_SAMPLE_KEYS = 300


async def with_expiring_bytes(fleet: Asker, views: Views, pairs: Iterable[tuple[str, str]]) -> Views:
    """Return the views with `expiring_bytes` for each source whose target can evict only some of its keys.

    `pairs` has the names of each source and target. Raises NodeFailed if a node does not answer.
    """
    sampled = {}
    for name, target in pairs:
        source = views[name]
        expiring = evictable_keys(source, on=views[target]) or 0
        if name not in sampled and may_evict(views[target]) and 0 < expiring < source.key_count:
            size = await _mean_size(fleet, views.primary_of(source).name)
            sampled[name] = replace(source, expiring_bytes=size * expiring)
    return views.with_views(sampled)


async def _mean_size(fleet: Asker, name: str) -> float:
    """Return the mean bytes of some keys with a TTL; 0 if the user may not read them."""
    names = await fleet.ask(name, *[("RANDOMKEY",)] * _SAMPLE_KEYS)
    keys = [key for key in names if isinstance(key, str) and not isinstance(key, Rejected)]
    if not keys:
        return 0
    ttls = await fleet.ask(name, *(("PTTL", key) for key in keys))
    sizes = await fleet.ask(name, *(("MEMORY", "USAGE", key) for key in keys))
    pairs = zip(ttls, sizes, strict=True)
    expiring = [size for ttl, size in pairs if isinstance(ttl, int) and ttl >= 0 and isinstance(size, int)]
    return mean(expiring or [0])
