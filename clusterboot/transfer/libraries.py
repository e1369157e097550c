"""The function libraries of a backup, for all primaries of the target."""

from __future__ import annotations

from clusterboot.errors import refusal, warning
from clusterboot.loop.refuse import missing_permissions
from clusterboot.nodes.views import Views
from clusterboot.rebalance.functions import Libraries, libraries
from clusterboot.results import Existing
from clusterboot.transfer.session import Session, refuse
from clusterboot.wire.replies import Command


async def plan_libraries(
    session: Session, views: Views, incoming: Libraries, policy: Existing | None
) -> dict[str, list[Command]]:
    """Return the FUNCTION LOAD commands by primary. `policy` decides about libraries with other code."""
    if not incoming:
        return {}
    needed = [(view.name, ("FUNCTION", verb)) for view in views.primaries for verb in ("LIST", "LOAD")]
    refuse(await missing_permissions(session.fleet, needed))
    commands: dict[str, list[Command]] = {}
    differing: dict[str, str] = {}
    for view in views.primaries:
        present = await libraries(session.fleet, view)
        for name, library in incoming.items():
            if name in present and present[name].script == library.script:
                continue
            if name not in present or policy == "replace":
                commands.setdefault(view.name, []).append(("FUNCTION", "LOAD", "REPLACE", library.script))
            else:
                differing.setdefault(name, view.name)
    for name, node in differing.items():
        message = f"{node} has the library {name} with other code than the backup."
        if policy is None:
            hint = "add '--existing keep' to keep that code, or '--existing replace' to overwrite it"
            refuse([refusal("functions-differ", message, node, hint=hint)])
        session.warn(
            [warning("functions-differ", message, node, hint="it was kept: check that it fits the keys")]
        )
    return commands
