"""Finds out whether a known server bug puts an atomic move at risk, so that the slots are copied instead."""

from __future__ import annotations

from clusterboot.core.keys.node_keys import select_rejection
from clusterboot.core.nodes.known_bugs import atomic_move_risk
from clusterboot.core.nodes.parsing import has_succeeded, parse_fields
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import Kind, Problem, warning
from clusterboot.wire.ask import COMMAND_STATS, Asker, ask_or_raise

# With one database, Valkey 9 answers SELECT 1 with the first of these, and older servers with the second.
_NO_SUCH_DATABASE = ("ERR DB index is out of range", "ERR SELECT is not allowed in cluster mode")


async def read_risk(fleet: Asker, source: View, target: View) -> str:
    """Return `atomic_move_risk` for what clients have done so far. Raises NodeFailed."""
    [reply] = await ask_or_raise(fleet, source.name, COMMAND_STATS)
    stats = parse_fields(reply)
    listed = [field.removeprefix("cmdstat_") for field in stats]
    # INFO also lists a command that was only rejected, as when `migrate` checks its permissions.
    used = [command for command in listed if has_succeeded(stats, command)]
    by_node = [await _has_several_databases(fleet, view) for view in (source, target)]
    return atomic_move_risk(source, target, used, several_databases=any(by_node))


async def _has_several_databases(fleet: Asker, view: View) -> bool:
    """Return whether a node has a database besides 0, or does not say. Raises NodeFailed."""
    if view.kind != "valkey":
        return False
    if "cluster-databases" in view.config:
        return to_int(view.config["cluster-databases"]) > 1
    rejection = await select_rejection(fleet, view.name, 1)
    return rejection is None or not rejection.startswith(_NO_SUCH_DATABASE)


def risk_warning(source: View, risk: str, copy_refusal: Problem) -> Problem:
    """Return the warning for slots that move atomically in spite of `risk`."""
    message = f"{risk}, but slots of {source.name} cannot be copied instead: {copy_refusal.message}"
    return warning("atomic-move-risky", message, source.name, kind=Kind.KEYS_AT_RISK, **copy_refusal.remedy)
