"""Keys of modules, which only a node with the same modules can take.

A target refuses a key that it cannot read. Then a copy fails at every try, with its slot half moved, and the
atomic moves of Redis lose the key.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from clusterboot.errors import Cause, NodeFailed, Problem, refusal
from clusterboot.loop.node_keys import ask_each, scan, used_databases
from clusterboot.nodes.parsing import parse_info
from clusterboot.nodes.versions import missing_modules
from clusterboot.nodes.views import View, number
from clusterboot.slots import Slots, slot_of
from clusterboot.wire.ask import Asker, text
from clusterboot.wire.replies import Command

# The name of a module's type has nine characters (moduleTypeEncodeId in module.c), unlike the servers' own
# types; but this module is part of Redis 8.
_LENGTH, _BUILT_IN = 9, "vectorset"
# Keys that are listed at once, and whose types are read at once: other clients wait for a millisecond.
_BATCH = 1000
# Redis 8 counts the keys of its most common types by their sizes: "db0_distrib_sets_items:1=7,2K=3".
_SIZES: Command = ("INFO", "keysizes", "keyspace")
_COUNTED = re.compile(
    r"^db\d+_distrib_(?:strings_sizes|(?:lists|sets|zsets|hashes)_items):([\d=KMGT,]+)", re.MULTILINE
)


async def unreadable(fleet: Asker, source: View, target: View, slots: Slots) -> list[Problem]:
    """Return a refusal if `slots` of `source` have keys of modules, and `target` lacks one of its modules.

    Servers do not tell which module a key belongs to. Does not ask if no module is missing, or older. Raises
    NodeFailed.
    """
    lacks = "" if target.hides_info else missing_modules(target, [source])
    if not lacks or not source.keys:
        return []
    try:
        kind = await _module_type(fleet, source, slots)
    except NodeFailed as failed:
        # On Valkey the user does not need access to keys: a job whose key is refused fails, and loses none.
        if source.kind == "valkey" and failed.problems[0].cause is Cause.NO_PERMISSION:
            return []
        raise
    if not kind:
        return []
    message = f"{source.name} has keys of the type {kind} in slots that are to move, and {target.name} lacks "
    message += f"the {lacks}: it could not read them."
    hint = f"load the same modules on {target.name} (loadmodule in its configuration) and start it again, or "
    hint += "give it no slots (slots: none in the topology)"
    return [refusal("module-missing", message, target.name, source.name, hint).as_server_step()]


async def _module_type(fleet: Asker, view: View, slots: Slots) -> str:
    """Return the type of a key in `slots` that is of a module, or ""."""
    [sizes] = await fleet.ask(view.name, _SIZES)
    counted = [number(size.partition("=")[2]) for size in ",".join(_COUNTED.findall(text(sizes))).split(",")]
    if sum(counted) >= sum(parse_info(text(sizes))[1].values()) > 0:
        return ""
    moving = frozenset(slots)
    for database in used_databases(view):
        async for keys in scan(fleet, view.name, database, "SCAN", count=_BATCH, asking=False):
            batch = [key for key in keys if slot_of(key) in moving]
            kinds = await ask_each(fleet, view.name, database, "TYPE", batch, asking=False) if batch else []
            if kind := first_of_module(map(text, kinds)):
                return kind
    return ""


def first_of_module(types: Iterable[str]) -> str:
    """Return one of these types that is of a module, or ""."""
    return min((kind for kind in types if len(kind) == _LENGTH and kind != _BUILT_IN), default="")
