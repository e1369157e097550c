"""`call`: send one command to all nodes, or to some."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from clusterboot import render
from clusterboot.commands.connect import ConnectOptions, read_access
from clusterboot.commands.node_arguments import chosen_nodes
from clusterboot.commands.process import run_async
from clusterboot.commands.shell import Shell
from clusterboot.errors import Exit, Problem, usage_error, worst
from clusterboot.loop.call import ENDING, UNANSWERED, begins, with_role
from clusterboot.loop.call import call as send
from clusterboot.loop.look import look_at
from clusterboot.results import CallResult
from clusterboot.safety.leaving import nodes_to_ask
from clusterboot.wire.replies import hide

if TYPE_CHECKING:
    from clusterboot.wire.client import Fleet

_PASSWORDS = ("requirepass", "masterauth", "primaryauth", "tls-key-file-pass", "tls-client-key-file-pass")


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
    """Send a command to the nodes of a topology, and print what they answer."""
    _check(command)
    if sum((primaries, replicas, bool(nodes))) > 1:
        raise usage_error("--primaries, --replicas and --node contradict each other.", "use one of them")
    role = "primary" if primaries else "replica" if replicas else None
    access = read_access(file, options, check=partial(chosen_nodes, nodes))

    async def work(fleet: Fleet) -> CallResult:
        topology = access.topology
        names = chosen_nodes(nodes, topology)
        if {*names} - {node.name for node in topology.nodes}:
            # Members that are to leave are still members, and hints name them.
            look = await look_at(fleet, [node.name for node in topology.nodes])
            leaving = {node.name: node for node in nodes_to_ask(topology, look.views)}
            for node in leaving.values():
                fleet.add(node)
            chosen_nodes(nodes, topology._replace(nodes=(*topology.nodes, *leaving.values()), retire=()))
        silent: list[Problem] = []
        if role is not None:
            names, silent = await with_role(fleet, names, role)
        answered = await send(fleet, names, tuple(command), access.deadline.left())
        return answered._replace(errors=(*silent, *answered.errors))

    result = run_async(access.ask(work, tap=shell.tap))
    if not (result.answers or result.errors):
        shell.note(f"no node is a {role} now")
    secrets = {password for _, password in access.credentials.values() if password}
    answers = [answer._replace(reply=_without(secrets, answer.reply)) for answer in result.answers]
    result = result._replace(answers=tuple(answers))
    closed = begins(command, ENDING) is not None
    slow_log = [word.upper() for word in command[:2]] == ["SLOWLOG", "GET"]
    text = partial(render.text.call, result=result, closed=closed, slow_log=slow_log)
    shell.result(lambda: render.json.call(result), text)
    if result.errors:
        if not shell.json:
            shell.fail("call", result.errors)
    elif [word.upper() for word in command[:2]] == ["CONFIG", "SET"]:
        shell.note("this lasts until a server restarts; CONFIG REWRITE keeps it")
    return worst(error.exit for error in result.errors)


def _check(command: Sequence[str]) -> None:
    """Raise UsageError for what is not a command, or has no single answer."""
    if not command:
        raise usage_error("there is no command.", "write it after two dashes: clusterboot call FILE -- PING")
    if " " in command[0]:
        raise usage_error("the command is in quotes.", "write: clusterboot call FILE -- CLUSTER INFO")
    if name := begins(command, UNANSWERED):
        raise usage_error(f"{name} has no single answer.", "use redis-cli for it")


def _without(secrets: Iterable[str], reply: object) -> object:
    """Return a reply with stars in place of passwords: those of clusterboot, and values of such settings."""
    if isinstance(reply, list):
        pairs = zip(["", *reply], reply, strict=False)
        return ["*****" if item and name in _PASSWORDS else _without(secrets, item) for name, item in pairs]
    return hide(secrets, reply) if isinstance(reply, str) else reply
