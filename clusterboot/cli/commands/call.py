"""`call`: send one command to all nodes, or to selected ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from clusterboot import render
from clusterboot.base.passwords import SECRET_SETTINGS, mask_password
from clusterboot.cli.connect import ConnectOptions, load_access, note_default_file
from clusterboot.cli.node_arguments import chosen_nodes
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.core import call as operation
from clusterboot.core.observe.look import look_at
from clusterboot.core.results import CallResult
from clusterboot.core.safety.leaving import retiring_nodes
from clusterboot.errors import Exit, Problem, usage_error, worst_exit
from clusterboot.wire.node_commands import command_name
from clusterboot.wire.replies import hide_secrets

if TYPE_CHECKING:
    from clusterboot.wire.client import Fleet

# Hints change these settings temporarily. In a config file, a hold would delay every later full sync by an
# hour, and the value that releases a hold would replace the user's own.
_TEMPORARY_SETTINGS = {
    *("repl-diskless-sync", "repl-diskless-sync-delay", "repl-diskless-sync-max-replicas"),
    *("cluster-migration-barrier", "min-replicas-to-write", "cluster-slot-stats-enabled"),
    *("proto-max-bulk-len", "client-query-buffer-limit", "slot-migration-max-failover-repl-bytes"),
    "rdb-version-check",
}


def call(
    shell: Shell,
    file: Path,
    command: Sequence[str],
    options: ConnectOptions,
    *,
    primaries: bool = False,
    replicas: bool = False,
    nodes: Sequence[str] = (),
) -> Exit:
    """Send a command to a topology's nodes, and print their replies."""
    _check_command(command)
    if sum((primaries, replicas, bool(nodes))) > 1:
        raise usage_error("--primaries, --replicas and --node cannot be combined.", "use only one of them")
    role = "primary" if primaries else "replica" if replicas else None
    access = load_access(file, options, check=partial(chosen_nodes, nodes))
    note_default_file(shell.note, file, access.topology)

    async def work(fleet: Fleet) -> CallResult:
        topology = access.topology
        names = chosen_nodes(nodes, topology)
        if {*names} - {node.name for node in topology.nodes}:
            # Also accept retiring nodes, because they are still members and hints may name them with --node.
            look = await look_at(fleet, [node.name for node in topology.nodes])
            leaving = {node.name: node for node in retiring_nodes(topology, look.views)}
            for node in leaving.values():
                fleet.add(node)
            chosen_nodes(nodes, topology._replace(nodes=(*topology.nodes, *leaving.values()), retire=()))
        silent: list[Problem] = []
        if role is not None:
            names, silent = await operation.nodes_with_role(fleet, names, role)
        answered = await operation.call(fleet, names, tuple(command), access.deadline.remaining())
        return answered._replace(errors=(*silent, *answered.errors))

    result = run_async(access.with_fleet(work, on_exchange=shell.on_exchange))
    if not (result.answers or result.errors):
        shell.note(f"no node is currently a {role}")
    secrets = {password for _, password in access.credentials.values() if password}
    answers = [answer._replace(reply=_mask_secrets(secrets, answer.reply)) for answer in result.answers]
    result = result._replace(answers=tuple(answers))
    closed = operation.match_command(command, operation.SHUTDOWN_COMMANDS) is not None
    slow_log = [word.upper() for word in command[:2]] == ["SLOWLOG", "GET"]
    text = partial(render.text.call, result=result, closed=closed, slow_log=slow_log)
    shell.show(lambda: render.json.call(result), text)
    if result.errors:
        if not shell.json:
            shell.fail("call", result.errors)
    elif [word.upper() for word in command[:2]] == ["CONFIG", "SET"]:
        temporary = any(setting.lower() in _TEMPORARY_SETTINGS for setting in command[2::2])
        rewrite = "" if temporary else "; CONFIG REWRITE makes it permanent"
        shell.note(f"this change lasts until a server restarts{rewrite}")
    return worst_exit(error.exit for error in result.errors)


def _check_command(command: Sequence[str]) -> None:
    """Raise UsageError if the command is missing, is quoted as one word, or has no single reply."""
    if not command:
        raise usage_error("no command was given.", "put it after '--': clusterboot call FILE -- PING")
    if " " in command[0] or command_name([word.upper() for word in command]).count(" ") > 1:
        message = "several words of the command are in one pair of quotes."
        raise usage_error(message, "omit the quotes: clusterboot call FILE -- CLUSTER INFO")
    if mask_password(command[0]) != command[0]:
        raise usage_error("the command starts with a login.", "put the login under 'auth' in the topology")
    if name := operation.match_command(command, operation.UNSUPPORTED_COMMANDS):
        raise usage_error(f"{name} does not return a single reply.", "use redis-cli for this command")


def _mask_secrets(secrets: Iterable[str], reply: object) -> object:
    """Return a reply with passwords masked: those that clusterboot uses, and values of password settings."""
    if isinstance(reply, list):
        # Servers repeat a setting's name as it was typed.
        named = (isinstance(name, str) and name.lower() in SECRET_SETTINGS for name in ("", *reply))
        pairs = zip(named, reply, strict=False)
        return ["*****" if item and secret else _mask_secrets(secrets, item) for secret, item in pairs]
    return hide_secrets(secrets, reply) if isinstance(reply, str) else reply
