"""Finds which module a key needs, and warns about module data that DUMP does not copy."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from clusterboot.base.wording import join_few, quoted_key
from clusterboot.core.keys.modules import first_module_type
from clusterboot.core.keys.node_keys import batches, in_database
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.versions import missing_modules
from clusterboot.core.nodes.views import View
from clusterboot.data.sources.batches import Origin
from clusterboot.errors import Problem, refusal, warning
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Rejected, Reply, as_list, as_strings

TIME_SERIES = "TSDB-TYPE"
VECTOR_SET = "vectorset"
# Servers do not say which module a type belongs to. A type that is not listed here is assumed to need all of
# the source's modules.
_MODULE_BY_TYPE = {
    TIME_SERIES: "timeseries",
    "ReJSON-RL": "ReJSON",
    "MBbloom--": "bf",
    "MBbloomCF": "bf",
    "CMSk-TYPE": "bf",
    "TopK-TYPE": "bf",
    "TDIS-TYPE": "bf",
}
_SERIES_PER_REQUEST = 200


def modules_needed(kind: str, source: View, target: View) -> str:
    """Return what `target` lacks to read keys of type `kind`, such as "module bf", or "" if nothing."""
    # Look in INFO for vector sets, which are built into Redis 8.0. The RDB format does not show whether a
    # server has them, because 7.4 and 8.0 use the same format.
    if kind == VECTOR_SET:
        info_entry = f"name={kind},"
        is_on_source = info_entry in source.info.get("module", "")
        is_on_target = info_entry in target.info.get("module", "")
        return f"module {kind}" if is_on_source and not is_on_target else ""
    is_built_in_type = not first_module_type([kind])
    if is_built_in_type:
        return ""
    module = _MODULE_BY_TYPE.get(kind, "")
    if module not in source.modules:  # the type's module is unknown, so it may be any of the source's
        return missing_modules(target, [source])
    # Hide the source's other modules, so that only this module is compared.
    info = {"module": f"name={module},ver={source.modules[module]}"}
    with_only_this_module = replace(source, info=info)
    return missing_modules(target, [with_only_this_module])


def missing_module_refusal(origin: Origin, key: bytes, kind: str, targets: Iterable[View]) -> Problem | None:
    """Return a refusal if one of the `targets` lacks the module for a key of type `kind`."""
    for view in targets:
        if missing := modules_needed(kind, origin.view, view):
            message = f"{origin.source} has keys of type {kind}, but {view.name} lacks the {missing}. "
            message += f"One such key is {quoted_key(key)}."
            hint = "load the same modules on all nodes (loadmodule in their config files), and restart them"
            if kind == VECTOR_SET:
                hint = "restore into Redis 8.0 or later, which has vector sets"
            return refusal("module-missing", message, view.name, hint=hint).as_server_step()
    return None


async def compaction_warning(origin: Origin, database: int, series: Sequence[bytes]) -> Problem | None:
    """Return a warning if one of the time `series` has compaction rules, or if that cannot be checked."""
    for keys in batches(series, _SERIES_PER_REQUEST):
        commands = (("TS.INFO", key.decode(errors="surrogateescape")) for key in keys)
        with origin.rewording_errors():
            replies = await origin.fleet.ask(origin.view.name, *in_database(database, *commands))
        if database != 0:
            replies = replies[1:]  # the first is the reply to SELECT
        for key, reply in zip(keys, replies, strict=False):
            if _may_have_rules(reply):
                message = f"compaction rules are not restored for time series such as {quoted_key(key)}."
                if isinstance(reply, Rejected):
                    message = "compaction rules of time series are not restored, and the source refuses "
                    message += "TS.INFO, which would show whether it has any."
                hint = "recreate them with TS.CREATERULE; TS.INFO on the source lists them"
                return warning("module-data-skipped", message, hint=hint)
    return None


def _may_have_rules(info: Reply) -> bool:
    """Return whether a reply to TS.INFO shows compaction rules, or the command is denied or unknown."""
    if isinstance(info, Rejected):
        return info.denied_or_unknown
    names = as_strings(info)[::2]  # names and values alternate
    values = as_list(info)[1::2]
    fields = dict(zip(names, values, strict=False))
    return bool(fields.get("rules"))


async def search_index_warnings(fleet: Asker, target: View, origin: Origin) -> list[Problem]:
    """Return a warning if a source has search indexes, unless the target is known to have them all."""
    if "search" not in origin.view.modules:
        return []
    with origin.rewording_errors():
        listed, info = await origin.fleet.ask(origin.view.name, ("FT._LIST",), ("INFO", "modules"))
    lacking = set(as_strings(listed))
    if lacking and "search" in target.modules:
        [present] = await fleet.ask(target.name, ("FT._LIST",))
        lacking -= set(as_strings(present))
    # If the source refuses to list its indexes, only INFO can show that it has none.
    has_listed = isinstance(listed, list)  # an error reply is not a list
    knows_indexes = has_listed or parse_fields(info).get("search_number_of_indexes") == "0"
    if knows_indexes and not lacking:
        return []
    name_suffix = f": {join_few(sorted(lacking))}" if lacking else ""
    message = f"search indexes are not restored{name_suffix}."
    return [warning("module-data-skipped", message, hint="recreate them with FT.CREATE")]
