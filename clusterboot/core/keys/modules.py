"""Checks that keys of a module's data type move only to nodes that have the same server modules.

A target rejects a key that it cannot read. A move that copies the keys then fails on every attempt and leaves
the slot open. An atomic move on Redis loses the key.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import progress_counter
from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.keys.node_keys import ask_per_key, scan, used_databases
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.versions import missing_modules
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import NodeFailed, Problem, refusal
from clusterboot.wire.ask import Asker, as_text
from clusterboot.wire.replies import Command

# The name of a module type always has nine characters (moduleTypeEncodeId in module.c). The names of native
# types have other lengths.
_NAME_LENGTH = 9
# This is a module type, but it is ignored because its module is built into Redis 8.
_BUILT_IN_TYPE = "vectorset"
# Keys to list, and then look up with TYPE, per batch. A batch delays other clients by a millisecond.
_BATCH_KEYS = 1000
# For its most common types, Redis 8 reports a histogram of key sizes: "db0_distrib_sets_items:1=7,2K=3". If
# the histograms account for all keys, there are no module keys and no scan is needed.
_INFO_KEYSIZES: Command = ("INFO", "keysizes", "keyspace")
_HISTOGRAM = re.compile(
    r"""
    ^db\d+_distrib_                                         # db0_distrib_
    (?: strings_sizes | (?:lists|sets|zsets|hashes)_items ) # sets_items
    : ([\d=KMGT,]+)                                         # :1=7,2K=3
    """,
    re.MULTILINE | re.VERBOSE,
)


async def module_refusals(fleet: Asker, source: View, target: View, slots: Slots) -> list[Problem]:
    """Return a refusal if `source` has module keys in `slots` and `target` lacks one of its modules.

    Servers do not report which module a key belongs to, so a key of any module causes the refusal. The nodes
    are queried only if the target lacks a module or has an older version of it. Raises NodeFailed.
    """
    if target.hides_info:
        return []  # its modules are unknown
    missing_phrase = missing_modules(target, [source])
    if not missing_phrase or not source.key_count:
        return []
    try:
        module_type = await _find_module_type(fleet, source, slots)
    except NodeFailed as failed:
        # On Valkey, skip this check if the user may not read keys. That is safe: if the target rejects a key,
        # the migration job fails but loses no keys.
        if source.kind == "valkey" and failed.problems[0].cause is Cause.NO_PERMISSION:
            return []
        raise
    if not module_type:
        return []
    message = f"{source.name} has keys of type {module_type} in slots that would move, but {target.name} "
    message += f"lacks the {missing_phrase} and could not read them."
    hint = f"load the same modules on {target.name} (loadmodule in its config file) and restart it, or "
    hint += "give it no slots ('slots: none' in the topology)"
    problem = refusal("module-missing", message, target.name, peer=source.name, hint=hint)
    return [problem.as_server_step()]


async def _find_module_type(fleet: Asker, view: View, slots: Slots) -> str:
    """Return the type of a module key in `slots`, or "" if there is none."""
    [info] = await fleet.ask(view.name, _INFO_KEYSIZES)
    native_keys = _count_histogram_keys(as_text(info))
    _, keys_by_database = parse_info(info)
    total_keys = sum(keys_by_database.values())  # also 0 if the node rejects this INFO command
    all_keys_are_native = total_keys > 0 and native_keys >= total_keys
    if all_keys_are_native:
        return ""
    moving = frozenset(slots)
    note_progress = progress_counter("types", view.name, slots)
    for database in used_databases(view):
        async for keys in scan(fleet, view.name, database, count=_BATCH_KEYS):
            batch = [key for key in keys if slot_of(key) in moving]
            if batch:
                kinds = await ask_per_key(fleet, view.name, database, "TYPE", batch, asking=False)
                module_type = first_module_type(map(as_text, kinds))
                if module_type:
                    return module_type
            note_progress()
    return ""


def _count_histogram_keys(info: str) -> int:
    """Return the number of keys in all histograms of INFO keysizes."""
    total = 0
    for histogram in _HISTOGRAM.findall(info):
        for bucket in histogram.split(","):
            _size, _, count = bucket.partition("=")
            total += to_int(count)
    return total


def first_module_type(types: Iterable[str]) -> str:
    """Return the alphabetically first of the `types` that belong to a module, or "" if none does."""
    module_types = (kind for kind in types if len(kind) == _NAME_LENGTH and kind != _BUILT_IN_TYPE)
    return min(module_types, default="")
