"""Examines a standalone server: what it needs to become a cluster node, and what that would change."""

from __future__ import annotations

from clusterboot.core.goal.standalone import CONVERSION_QUERIES, Standalone, command_calls, conversion_report
from clusterboot.core.results import StandaloneResult
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, as_text, ask_or_raise
from clusterboot.wire.replies import as_list, parse_config

_SENTINEL_CHANNEL = "__sentinel__:hello"  # where Sentinels announce the servers that they monitor


async def examine_server(topology: Topology, fleet: Asker, *, login: str, ask_pass: bool) -> StandaloneResult:
    """Return the report (`standalone.conversion_report`) for the only node in `topology`. Changes nothing.

    The report omits anything that clusterboot's user is not permitted to read. Raises NodeFailed if the
    server rejects INFO or is silent.
    """
    name = topology.nodes[0].name
    [info] = await ask_or_raise(fleet, name, ("INFO", "everything"))
    # Leave out subcommands, which INFO lists as "config|get".
    used_commands = [command for command in command_calls(as_text(info)) if "|" not in command]
    command_details, libraries, subscribers, *config_replies = await fleet.ask(
        name,
        ("COMMAND", "INFO", *used_commands),
        ("FUNCTION", "LIST"),
        ("PUBSUB", "NUMSUB", _SENTINEL_CHANNEL),
        *CONVERSION_QUERIES,
    )
    match subscribers:
        case [_channel, int(count)]:
            sentinels = count
        case _:  # the server rejected the command
            sentinels = 0
    server = Standalone(
        info=as_text(info),
        commands=as_list(command_details),
        config=parse_config(*config_replies),
        libraries=len(as_list(libraries)),
        sentinels=sentinels,
    )
    return conversion_report(topology, server, login=login, ask_pass=ask_pass)
