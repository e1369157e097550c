"""Reads what a migration has to know about the nodes on either side."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any, TypeVar, cast

from clusterboot.base.causes import Cause
from clusterboot.core.application.users import parse_users
from clusterboot.core.goal.standalone import command_calls
from clusterboot.core.nodes.parsing import parse_client, parse_info
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.setups import ACL_LIST, config_queries, rejection_notes
from clusterboot.core.observe.survey import with_peers
from clusterboot.core.safety.fence import FENCE_SETTING
from clusterboot.data.migrate.refusals import ASKER_NAME, MAX_LAG_SETTING, SourceNode, needs_restore
from clusterboot.data.migrate.successor import successor_problems
from clusterboot.data.migrate.writes import CommandTable, command_table
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.live_source import as_cluster_node
from clusterboot.errors import Exit, NodeFailed, Problem, raise_problems
from clusterboot.wire.ask import (
    CLUSTER_INFO,
    CLUSTER_NODES,
    COMMAND_STATS,
    Asker,
    as_text,
    ask_all,
    ask_or_raise,
)
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.raw import encode_command
from clusterboot.wire.replies import (
    Command,
    Reply,
    as_strings,
    parse_config,
    raise_errors,
)

T = TypeVar("T")

_FENCING: Sequence[Command] = (("CONFIG", "GET"), ("CONFIG", "SET"), ("CLIENT", "LIST"))
_LIST_CLIENTS: Sequence[Command] = (("CLIENT", "SETNAME", ASKER_NAME), ("CLIENT", "LIST"))


async def _read_all(
    session: LiveSession, names: Iterable[str], read: Callable[[str], Awaitable[T]]
) -> list[T]:
    results, problems = await ask_all(names, read)
    if problems:
        raise NodeFailed(*map(session.reword, problems.values()))
    return [*results.values()]


async def read_roles(session: LiveSession, views: Views) -> Views:
    """Return the views with their current INFO, roles and slots, in one round trip. Raises NodeFailed."""

    async def read(name: str) -> View:
        in_cluster = views[name].info.get("cluster_enabled") == "1"
        queries = (("INFO",), *((CLUSTER_INFO, CLUSTER_NODES) if in_cluster else ()))
        reply, *cluster = await ask_or_raise(session.fleet, name, *queries)
        info, databases = parse_info(reply)
        view = replace(views[name], info=info, databases=databases)
        return with_peers(session.fleet, view, *cluster) if in_cluster else as_cluster_node(view)

    return Views({view.name: view for view in await _read_all(session, views, read)})


async def with_fence_settings(session: LiveSession, views: Views) -> Views:
    """Return the views with the settings that the fence depends on. Raises NodeFailed."""

    async def read(name: str) -> View:
        queries = (("CONFIG", "GET", setting) for setting in (FENCE_SETTING, MAX_LAG_SETTING))
        config = parse_config(*await ask_or_raise(session.fleet, name, *queries))
        return replace(views[name], config={**views[name].config, **config})

    return Views({view.name: view for view in await _read_all(session, views, read)})


async def read_source_nodes(session: LiveSession, views: Views, table: CommandTable) -> list[SourceNode]:
    """Return the nodes with their clients, and the module commands that they have run. Raises NodeFailed."""

    async def read(name: str) -> SourceNode:
        stats, _, listed = await ask_or_raise(session.fleet, name, COMMAND_STATS, *_LIST_CLIENTS)
        used = (command.upper() for command in command_calls(as_text(stats)))
        module_writes = [
            command for command in used if command.encode(errors="replace") in table.module_writes
        ]
        return SourceNode(views[name], [*map(parse_client, as_text(listed).splitlines())], module_writes)

    return await _read_all(session, views, read)


async def read_command_table(session: LiveSession, views: Views) -> CommandTable:
    """Return the commands of the source's primaries, whose versions may differ. Raises NodeFailed."""
    rows: list[Any] = []
    for view in {(view.kind, view.version): view for view in views.primaries}.values():
        with session.rewording_errors():
            async with session.fleet.raw(view.name) as connection:
                [reply] = await connection.ask_nested("COMMAND", encode_command(b"COMMAND"), 1)
            raise_errors(view.name, reply)
        rows += cast("list[Any]", reply)
    return command_table(rows)


async def refuse_missing_commands(session: LiveSession, views: Views, *, try_psync: bool) -> None:
    """Raise Refused if the source lacks or denies a command for following or fencing it.

    The harmless probe for PSYNC leaves a line in the server's log, so a real run just sends the real command.
    """
    owners = [view.name for view in views.values() if view.me.slots]
    following: list[Command] = [("REPLCONF",), ("COMMAND", "COUNT"), *[("PSYNC",)] * try_psync]
    fencing = [(name, command) for name in views for command in _FENCING]
    fencing += [(name, ("CLIENT", "PAUSE")) for name in owners]
    # `status` would take a MULTI for the application's, so it is tried only for a user who may well lack it.
    is_limited = any(node.auth and node.auth.username for node in session.topology.nodes)
    transactions = [(name, (command,)) for name in owners for command in ("MULTI", "EXEC") if is_limited]
    with session.rewording_errors():
        unfenceable = await missing_permissions(
            session.fleet, fencing, [(name, _LIST_CLIENTS[0]) for name in views]
        )
        needed = [(name, command) for name in owners for command in following]
        unfollowable = await missing_permissions(session.fleet, needed, transactions)
    raise_problems(
        (
            *as_refusals("cannot-fence", unfenceable),
            *as_refusals("cannot-follow", unfollowable),
        )
    )


def as_refusals(code: str, problems: Sequence[Problem]) -> list[Problem]:
    """Return the problems of missing commands as refusals with this code."""
    unknown = [problem for problem in problems if problem.cause is Cause.UNKNOWN_COMMAND]
    if unknown:
        return [needs_restore(code, unknown[0].message, unknown[0].node)]
    return [problem._replace(code=code, exit=Exit.REFUSED) for problem in problems]


async def successor_warnings(
    source_fleet: Asker, source: View, fleet: Asker, targets: Sequence[View], used: Collection[str]
) -> list[Problem]:
    """Return what an application with the `used` users will miss on the `targets` of a migration."""

    async def read(asker: Asker, view: View) -> tuple[View, list[Reply]]:
        replies = await asker.ask(view.name, ACL_LIST, *config_queries(view))
        return replace(view, config=parse_config(*replies[1:])), replies

    nodes = await asyncio.gather(read(source_fleet, source), *(read(fleet, view) for view in targets))
    old, *new = ((view, parse_users(as_strings(replies[0]))) for view, replies in nodes)
    return [
        *successor_problems(old, new, used),
        *rejection_notes({view.name: replies for view, replies in nodes}),
    ]
