"""The settings that decide how a server stores a value, and so how much memory it needs on the target."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from clusterboot.core.nodes.views import View, to_int
from clusterboot.data.sources.batches import Batch
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import parse_config

# RESTORE expands a compact value that has more members than one of these settings allows. Each setting comes
# with the command that counts a value's members, and with a low estimate of the bytes that each member gains.
# The old "ziplist" names are used, because every version knows them.
_MEMBER_LIMITS = {
    "hash-max-ziplist-entries": ("HLEN", 32),
    "zset-max-ziplist-entries": ("ZCARD", 64),
    "set-max-listpack-entries": ("SCARD", 32),
    "set-max-intset-entries": ("SCARD", 32),
}
_SETTINGS = (
    *_MEMBER_LIMITS,
    "hash-max-ziplist-value",
    "zset-max-ziplist-value",
    "set-max-listpack-value",
    "list-compress-depth",
)
_SET_LISTPACKS_SINCE = (7, 2)


async def read_encodings(fleet: Asker, views: Iterable[View]) -> dict[str, int]:
    """Return the lowest value of each setting on these servers. The result is empty if all refuse CONFIG."""
    commands = [("CONFIG", "GET", setting) for setting in _SETTINGS]
    lowest: dict[str, int] = {}
    replies_by_node = await asyncio.gather(*(fleet.ask(view.name, *commands) for view in views))
    for replies in replies_by_node:
        config = parse_config(*replies)
        for setting in _SETTINGS:
            if setting in config:
                value = to_int(config[setting])
                if setting not in lowest or value < lowest[setting]:
                    lowest[setting] = value
    return lowest


def loader_settings(target: Mapping[str, int], loader: View) -> dict[str, int]:
    """Return the settings with which a local server stores keys as the target will."""
    if loader.version[:2] >= _SET_LISTPACKS_SINCE:
        return dict(target)
    # Leave out the set-max-listpack-* settings, which an older server does not know.
    return {setting: value for setting, value in target.items() if "listpack" not in setting}


def lower_limits(target: Mapping[str, int], source: Mapping[str, int]) -> dict[str, int]:
    """Return the target's member limits that are lower than the source's, so that compact values may grow.

    If the source's settings are unknown (`source` is empty), return all of the target's member limits.
    """
    source_is_unknown = not source
    limits = {}
    for name in _MEMBER_LIMITS:
        if name not in target:
            continue
        # A source that lacks a setting has no values in that encoding.
        is_lower = name in source and target[name] < source[name]
        if source_is_unknown or is_lower:
            limits[name] = target[name]
    return limits


async def sizes_on_target(batch: Batch, sizes: list[int], limits: Mapping[str, int]) -> list[int]:
    """Return the keys' `sizes` on the target. A key grows if it exceeds one of the target's `limits`."""
    if not limits:
        return sizes
    # A member takes two bytes or more, so a key up to this size cannot exceed any limit.
    max_small_bytes = 2 * min(limits.values())
    large = batch.only([size > max_small_bytes for size in sizes])
    kinds = await large.texts("TYPE")
    encodings = await large.texts("OBJECT ENCODING")
    key_settings = []  # the name of the limit that applies to each large key
    for kind, encoding in zip(kinds, encodings, strict=True):
        # For hashes and sorted sets, `limits` has the settings under their "ziplist" names.
        name_in_setting = encoding if kind == "set" else encoding.replace("listpack", "ziplist")
        key_settings.append(f"{kind}-max-{name_in_setting}-entries")
    growth: dict[bytes, int] = {}
    for setting, limit in limits.items():
        command, bytes_per_member = _MEMBER_LIMITS[setting]
        compact = large.only([key_setting == setting for key_setting in key_settings])
        counts = await compact.numbers(command)
        for key, members in zip(compact.keys, counts, strict=True):
            if members > limit:
                growth[key] = members * bytes_per_member
    return [size + growth.get(key, 0) for key, size in zip(batch.keys, sizes, strict=True)]
