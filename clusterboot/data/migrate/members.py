"""Reads what a migration has to know about the nodes on either side."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from clusterboot.base.causes import Cause
from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.goal.standalone import command_calls
from clusterboot.core.nodes.parsing import parse_client, parse_fields, parse_info
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.setups import ACL_LIST, config_queries, rejection_notes
from clusterboot.core.observe.survey import with_peers
from clusterboot.core.permissions import ProblemFilter
from clusterboot.core.safety.fence import FENCE_SETTING
from clusterboot.data.lasting_connection import LastingConnection
from clusterboot.data.migrate.refusals import ASKER_NAME, MAX_LAG_SETTING, SourceNode, needs_restore
from clusterboot.data.migrate.successor import successor_problems
from clusterboot.data.migrate.workload import Statistics, backlog_cover, write_rate
from clusterboot.data.migrate.writes import CommandTable, command_table
from clusterboot.data.results import BacklogCover, WriteRate
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.standalone import as_cluster_node
from clusterboot.errors import Exit, NodeFailed, Problem, odd_reply_error, raise_problems
from clusterboot.wire.ask import (
    CLUSTER_INFO,
    CLUSTER_NODES,
    COMMAND_STATS,
    Asker,
    as_text,
    ask_all,
    ask_or_raise,
    now,
    round_trip_seconds,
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

_FENCE_COMMANDS: Sequence[Command] = (("CONFIG", "GET"), ("CONFIG", "SET"), ("CLIENT", "LIST"))
_SET_NAME: Command = ("CLIENT", "SETNAME", ASKER_NAME)
# A dry run watches the source's writes for this long.
_RATE_SECONDS = 1.0


async def _read_all(
    session: LiveSession, names: Iterable[str], read: Callable[[str], Awaitable[T]]
) -> list[T]:
    results, problems = await ask_all(names, read)
    if problems:
        raise NodeFailed(*map(session.reword, problems.values()))
    return list(results.values())


async def read_roles(session: LiveSession, views: Views) -> Views:
    """Return the views with their current INFO, roles and slots, in one round trip. Raises NodeFailed."""

    async def read(name: str) -> View:
        in_cluster = views[name].info.get("cluster_enabled") == "1"
        queries: list[Command] = [("INFO",)]
        if in_cluster:
            queries += [CLUSTER_INFO, CLUSTER_NODES]
        reply, *cluster_replies = await ask_or_raise(session.fleet, name, *queries)
        info, databases = parse_info(reply)
        view = replace(views[name], info=info, databases=databases)
        if in_cluster:
            return with_peers(session.fleet, view, *cluster_replies)
        return as_cluster_node(view, view.me.primary_id)  # give a standalone server a role and slots too

    latest = await _read_all(session, views, read)
    return Views({view.name: view for view in latest})


async def with_fence_settings(session: LiveSession, views: Views) -> Views:
    """Return the views with the settings that the fence depends on. Raises NodeFailed."""

    async def read(name: str) -> View:
        queries = [("CONFIG", "GET", FENCE_SETTING), ("CONFIG", "GET", MAX_LAG_SETTING)]
        replies = await ask_or_raise(session.fleet, name, *queries)
        config = {**views[name].config, **parse_config(*replies)}
        return replace(views[name], config=config)

    latest = await _read_all(session, views, read)
    return Views({view.name: view for view in latest})


async def read_source_nodes(session: LiveSession, views: Views, table: CommandTable) -> list[SourceNode]:
    """Return each node with its clients, and with the module write commands that it has run.

    Raises NodeFailed.
    """

    async def read(name: str) -> SourceNode:
        # Name this connection, so that it is not mistaken for one of the application's in CLIENT LIST.
        queries = (COMMAND_STATS, _SET_NAME, ("CLIENT", "LIST"))
        stats, _, client_list = await ask_or_raise(session.fleet, name, *queries)
        used_commands = (command.upper() for command in command_calls(as_text(stats)))
        module_writes = [
            command for command in used_commands if command.encode(errors="replace") in table.module_writes
        ]
        clients = [parse_client(line) for line in as_text(client_list).splitlines()]
        return SourceNode(view=views[name], clients=clients, module_writes=module_writes)

    return await _read_all(session, views, read)


async def read_statistics(session: LiveSession, owners: Sequence[View]) -> list[Statistics]:
    """Return the statistics of a side's primaries. Raises NodeFailed."""

    async def read(name: str) -> Statistics:
        info, stats = await ask_or_raise(session.fleet, name, ("INFO",), COMMAND_STATS)
        return Statistics(fields=parse_fields(info), calls=command_calls(as_text(stats)))

    return await _read_all(session, [view.name for view in owners], read)


async def measure_writes(
    session: LiveSession, owners: Sequence[View], table: CommandTable
) -> tuple[WriteRate, BacklogCover | None]:
    """Watch the source's primaries for a moment. Raises NodeFailed.

    Returns their total write rate, and how long their replication backlogs last at that rate.
    """
    before = await read_statistics(session, owners)
    start = now()
    await asyncio.sleep(_RATE_SECONDS)
    after = await read_statistics(session, owners)
    seconds = now() - start
    rates = [write_rate(first, second, seconds, table) for first, second in zip(before, after, strict=True)]
    total = WriteRate(
        writes=sum(rate.writes for rate in rates),
        size=sum(rate.size for rate in rates),
        is_size_known=all(rate.is_size_known for rate in rates),
    )
    return total, backlog_cover(after, rates)


async def round_trips(session: LiveSession, owners: Sequence[View]) -> list[float]:
    """Return the seconds that a round trip to each of a side's primaries takes. Raises NodeFailed."""
    return await _read_all(
        session, [view.name for view in owners], partial(round_trip_seconds, session.fleet)
    )


async def read_command_table(session: LiveSession, views: Views) -> CommandTable:
    """Return the commands that the source's primaries know. Raises NodeFailed.

    The primaries may run different versions, so one primary of each version is asked.
    """
    rows: list[Any] = []
    one_per_version = {(view.kind, view.version): view for view in views.primaries}
    for view in one_per_version.values():
        with session.rewording_errors():
            async with AsyncExitStack() as stack:
                connection = LastingConnection(session.fleet, view, stack)
                [reply] = await connection.ask_nested("COMMAND", encode_command(b"COMMAND"), count=1)
            raise_errors(view.name, reply)
            if not isinstance(reply, list):
                raise odd_reply_error(view.name, "COMMAND returned no list")
        rows += reply
    return command_table(rows)


async def refuse_missing_commands(
    session: LiveSession, views: Views, only_blocking: ProblemFilter, *, try_psync: bool
) -> None:
    """Raise Refused if the source lacks or denies a command that is needed to follow or fence it.

    PSYNC is probed only with `try_psync`, because the harmless probe leaves a line in the server's log. A
    real run needs no probe, because it sends the real PSYNC.
    """
    owners = [view.name for view in views.values() if view.me.slots]
    follow_commands: list[Command] = [("REPLCONF",), ("COMMAND", "COUNT")]
    if try_psync:
        follow_commands.append(("PSYNC",))
    needed_to_follow = [(name, command) for name in owners for command in follow_commands]
    needed_to_fence = [(name, command) for name in views for command in _FENCE_COMMANDS]
    needed_to_fence += [(name, ("CLIENT", "PAUSE")) for name in owners]
    # Probe MULTI and EXEC only for a named user, who may well lack these permissions. The probe has a cost:
    # `status` would later mistake its MULTI for a transaction of the application.
    has_named_user = any(node.auth and node.auth.username for node in session.topology.nodes)
    transaction_probes = []
    if has_named_user:
        transaction_probes = [(name, (command,)) for name in owners for command in ("MULTI", "EXEC")]
    name_probes = [(name, _SET_NAME) for name in views]
    with session.rewording_errors():
        fence_problems = await missing_permissions(session.fleet, needed_to_fence, extra_probes=name_probes)
        follow_problems = await missing_permissions(
            session.fleet, needed_to_follow, extra_probes=transaction_probes
        )
    blocking = only_blocking(fence_problems + follow_problems)
    cannot_fence = [problem for problem in fence_problems if problem in blocking]
    cannot_follow = [problem for problem in follow_problems if problem in blocking]
    raise_problems(as_refusals("cannot-fence", cannot_fence) + as_refusals("cannot-follow", cannot_follow))


def as_refusals(code: str, problems: Sequence[Problem]) -> list[Problem]:
    """Turn problems about denied or unknown commands into refusals with this `code`.

    If any command is unknown, return only a refusal for the first such command, which recommends `restore`.
    """
    unknown = [problem for problem in problems if problem.cause is Cause.UNKNOWN_COMMAND]
    if unknown:
        return [needs_restore(code, unknown[0].message, unknown[0].node)]
    return [problem._replace(code=code, exit=Exit.REFUSED) for problem in problems]


async def successor_warnings(
    source_fleet: Asker, source: View, fleet: Asker, targets: Sequence[View], used: Collection[str]
) -> list[Problem]:
    """Return warnings about what the application has on the `source`, but will lack on the `targets`.

    `fleet` reaches the `targets`. `used` names the ACL users that the application logs in as.
    """
    requests = [source_fleet.ask(source.name, ACL_LIST, *config_queries(source))]
    for view in targets:
        requests.append(fleet.ask(view.name, ACL_LIST, *config_queries(view)))
    results: list[list[Reply]] = await asyncio.gather(*requests)
    setups = []  # each node's view with its settings, and its users
    replies_by_node = {}
    for view, replies in zip([source, *targets], results, strict=True):
        acl_list, *config_replies = replies
        with_config = replace(view, config=parse_config(*config_replies))
        users = parse_users(as_strings(acl_list))
        setups.append((with_config, users))
        replies_by_node[view.name] = replies
    source_setup, *target_setups = setups
    return [*successor_problems(source_setup, target_setups, used), *rejection_notes(replies_by_node)]
