"""The steps that turn a standalone server into a cluster node, and what its clients will notice. Pure.

INFO commandstats lists every command that clients have sent since startup, and COMMAND INFO shows which ones
can name several keys. A cluster accepts those only if all keys are in one slot (getNodeByQuery in cluster.c).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.addresses import BUS_OFFSET, BUS_PROTECTED_MODE
from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import NO_SLOTS
from clusterboot.base.wording import count_of, join_few, join_words
from clusterboot.core.nodes.memory import memory_and_limit
from clusterboot.core.nodes.parsing import parse_fields, parse_info
from clusterboot.core.nodes.ports import redis_cli_line
from clusterboot.core.nodes.versions import needs_unprotected_bus
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.results import NodeRow, StandaloneResult
from clusterboot.core.safety.fence import fenced_problem, is_fenced
from clusterboot.errors import Exit, Problem, node_problem, warning
from clusterboot.topology import Node, Topology

_CALLS = re.compile(r"^cmdstat_([^:\n]+):calls=(\d+)", re.MULTILINE)
# A cluster node rejects the first group of commands. The second covers only the node that runs them.
_DATABASE_COMMANDS = ("select", "swapdb", "move")
_NODE_COMMANDS = ("keys", "scan", "dbsize", "randomkey", "flushall", "flushdb")
# A server does not record who sent a command. But `restore` always sends DUMP along with its SCAN and SELECT,
# and the hint for keys outside database 0 sends MOVE.
_COPY_COMMANDS, _SENT_WHILE_COPYING = ("dump", "move"), ("scan", "select", "move")


class Standalone(NamedTuple):
    """What a standalone server reports.

    `commands` has its COMMAND INFO rows, and `config` the settings that clusterboot reads. `libraries` is the
    number of its function libraries, and `sentinels` the number of Sentinels that monitor it.
    """

    info: str
    commands: Sequence[object] = ()
    config: Mapping[str, str] = {}
    libraries: int = 0
    sentinels: int = 0


def command_calls(info: str) -> Mapping[str, int]:
    """Return how often clients have sent each command, according to INFO commandstats."""
    return {name: to_int(calls) for name, calls in _CALLS.findall(info) if to_int(calls)}


def conversion_report(
    topology: Topology, server: Standalone, *, login: str = "", ask_pass: bool = False
) -> StandaloneResult:
    """Return the steps to convert the only node of `topology`, and what will stop working afterward.

    `login` has the options that `init` and `status` need to log in. With `ask_pass`, commands prompt for the
    password.
    """
    [node] = topology.nodes
    name = node.name
    fields, databases = parse_info(server.info)
    info = {**parse_fields(server.info), **fields}
    view = View(name, "", (), info, config=server.config, databases=databases)
    used_memory, maxmemory = memory_and_limit(view)
    row = NodeRow(name, node.address, None, None, None, NO_SLOTS, f"{view.kind} {view.version}")
    row = row._replace(keys=view.key_count, memory=used_memory, maxmemory=maxmemory)
    if is_fenced(view):
        primary = view.sync_source if info.get("role") == "slave" else node.address
        undo = f"clusterboot migrate {primary}{login} --undo"
        return StandaloneResult(topology, (row,), (fenced_problem([name], undo)._replace(exit=Exit.NODE),))
    needed = [f"'{setting}'" for setting in _needed_settings(view)]
    message = f"{name} is a standalone server, not a cluster node."
    hint, *steps = _steps(node, view, needed, login, " --ask-pass" if ask_pass else "")
    problem = node_problem("cluster-disabled", message, name, hint=hint, extra_lines=tuple(steps))
    if info.get("role") == "slave":
        return StandaloneResult(topology, (row,), (problem,))
    warnings = (*_setup_warnings(server, view, needed), *_command_warnings(view, server))
    return StandaloneResult(topology, (row,), (problem, *_start_problems(node, view)), warnings)


def _needed_settings(view: View) -> Iterator[str]:
    """Yield the settings that every cluster node needs, given this server's version and databases."""
    yield "cluster-enabled yes"
    if view.highest_database and _has_databases(view):
        # Clients may select any database that the server has, even one that is currently empty.
        yield f"cluster-databases {max(to_int(view.config.get('databases', '')), view.highest_database + 1)}"
    # Other versions refuse to start with an unknown setting. If CONFIG is refused, go by the version.
    protected = view.config.get(BUS_PROTECTED_MODE) == "yes" if view.config else needs_unprotected_bus(view)
    if protected and view.config.get("tls-cluster") != "yes":
        yield f"{BUS_PROTECTED_MODE} no"


def _steps(node: Node, view: View, needed: Sequence[str], login: str, prompt: str) -> Iterator[str]:
    if view.info.get("role") == "slave":
        status = f"clusterboot status {view.sync_source}{login}{prompt}"
        yield f"start with its primary: run '{status}' for the steps"
        return
    settings, address, up = needed, node.address, "clusterboot up topology.yaml"
    if node.bus_port not in (None, node.port + BUS_OFFSET):
        if view.kind == "redis" and 0 < view.version.major < 7:
            yield (
                f"before Redis 7.0, the bus port is always port + {BUS_OFFSET}. First upgrade the server, or "
                "give it a port no higher than 55535 and omit the bus port"
            )
            return
        settings, address = [*needed, f"'cluster-port {node.bus_port}'"], f"{address}@{node.bus_port}"
    file = view.info.get("config_file") or "its config file"
    yield f"set {join_words(settings)} in {file}, and change nothing else"
    volatile = view.config.get("save") == "" and view.config.get("appendonly") == "no"
    reason = "its keys are only in memory" if volatile else "this keeps its keys"
    yield f"run 'SHUTDOWN SAVE' on it ({reason}), and start it again"
    yield f"run 'clusterboot init {address}{login}', then '{up}{prompt}'. Clients get errors until you do"
    yield (
        f"to grow the cluster, start empty servers with {join_words(needed)}. Add them to topology.yaml, set "
        f"'replicas' there, and run '{up} --rebalance{prompt}'"
    )


def _has_databases(view: View) -> bool:
    """Return whether a cluster node of this version may have several databases (cluster-databases)."""
    return view.kind == "valkey" and view.version.major >= 9


def _start_problems(node: Node, view: View) -> Iterator[Problem]:
    """Yield the reasons why the server would not start as a cluster node."""
    others = view.key_count - view.databases.get(0, 0)
    if others and not _has_databases(view):
        databases = [number for number, keys in sorted(view.databases.items()) if number and keys]
        client = f"{redis_cli_line(node.host, node.port, node.auth)} -n"
        moves = (
            f"{client} {number} --scan | sed 's/.*/MOVE \"&\" 0/' | {client} {number} | sort | uniq -c"
            for number in databases
        )
        hint = "first delete them, or move them (MOVE replies 0 if the name is taken):"
        keys = f"{others:,} {'key' if others == 1 else 'keys'} outside database 0"
        keys += f" (in {join_words([f'db{number}' for number in databases])})"
        message = f"{view.name} would not start as a cluster node, because it has {keys}."
        yield node_problem("other-databases", message, view.name, hint=hint, extra_lines=tuple(moves))


def _setup_warnings(server: Standalone, view: View, needed: Sequence[str]) -> Iterator[Problem]:
    """Yield warnings about what else depends on the server, and what every node will need."""
    name = view.name
    if server.sentinels:
        watch = count_of(server.sentinels, "Sentinel monitors", "Sentinels monitor")
        message = f"{watch} {name} and would promote a replica while {name} restarts."
        hint = "first run 'SENTINEL REMOVE' with the primary's name on each Sentinel; a cluster needs none"
        yield warning("sentinel-watches", message, name, hint=hint)
    if replicas := to_int(view.info.get("connected_slaves", "")):
        follow = count_of(replicas, "replica", "replicas")
        message = f"{follow} will keep replicating {name} from outside the cluster."
        start = f"restart each replica empty, with {join_words(needed)} but without 'replicaof'"
        yield warning("replicas-stay", message, name, hint=f"{start}, and add it to 'nodes'")
    if view.modules:
        message = f"{name} has loaded modules: {join_few([*view.modules])}."
        hint = "load the same modules on every node, and ask their vendors whether they work in a cluster"
        yield warning("modules-needed", message, name, hint=hint)
    if server.libraries:
        libraries = count_of(server.libraries, "function library", "function libraries")
        message = f"{name} has {libraries}, which every primary needs."
        hint = f"'{REBALANCE}' loads them on new primaries; load any later libraries on every primary"
        yield warning("functions-needed", message, name, hint=hint)


def _command_warnings(view: View, server: Standalone) -> Iterator[Problem]:
    """Yield warnings about commands that clients use and that a cluster supports only in part."""
    calls = command_calls(server.info)
    copied = any(name in calls for name in _COPY_COMMANDS)
    unclear = [name for name in _SENT_WHILE_COPYING if copied and name in calls]
    calls = {name: count for name, count in calls.items() if name not in unclear}
    multi_key = {str(row[0]) for row in server.commands if isinstance(row, list) and _is_multi_key(row)}
    databases = "there is only database 0"
    if _has_databases(view):
        databases = "the number of databases is set by 'cluster-databases', and defaults to one"
    for commands, limit, hint in (
        (
            multi_key | {"multi"},
            "all keys in one command or transaction must be in the same hash slot",
            "give related keys the same hash tag, as in {user1}:name",
        ),
        (_DATABASE_COMMANDS, databases, "separate keys by name instead of by database"),
        (_NODE_COMMANDS, "each primary handles only its own keys", "send these commands to every primary"),
    ):
        if limited := sorted((name for name in calls if name in commands), key=lambda name: -calls[name]):
            counts = {name: f"{calls[name]:,} call{'' if calls[name] == 1 else 's'}" for name in limited}
            listed = join_few([f"{name.upper()} ({count})" for name, count in counts.items()])
            message = f"clients use {listed}. In a cluster, {limit}."
            yield warning("commands-limited", message, view.name, hint=hint)
    if unclear:
        listed = join_words([name.upper() for name in unclear])
        message = f"the {listed} calls on {view.name} may all come from 'restore' or from moving keys."
        hint = "check whether your application sends them too. "
        hint += f"In a cluster, SCAN covers one node, and {databases}"
        yield warning("commands-limited", message, view.name, hint=hint)


def _is_multi_key(row: list[object]) -> bool:
    """Return whether a command can name several keys, according to its COMMAND INFO row."""
    return len(row) >= 6 and isinstance(row[2], list) and ("movablekeys" in row[2] or row[3] != row[4])
