"""What becomes of a standalone server as a cluster node: the steps, and what its clients will notice. Pure.

INFO commandstats has each command that clients have sent since the start, COMMAND INFO whether it may name
several keys. A cluster takes these only if all keys are in one slot (getNodeByQuery in cluster.c).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.addresses import BUS_MODE, BUS_OFFSET
from clusterboot.command_lines import REBALANCE
from clusterboot.errors import Problem, node_problem, warning
from clusterboot.nodes.memory import memory
from clusterboot.nodes.parsing import parse_fields, parse_info
from clusterboot.nodes.views import View, number
from clusterboot.plan.restart_order import needs_open_bus
from clusterboot.results import NodeRow, StandaloneResult
from clusterboot.slots import NONE
from clusterboot.topology import Node, Topology
from clusterboot.wording import count, join_words, shortened

_CALLS = re.compile(r"^cmdstat_([^:\n]+):calls=(\d+)", re.MULTILINE)
# What a cluster node refuses because of databases, and what it answers for itself alone.
_DATABASES = ("select", "swapdb", "move")
_ONE_NODE = ("keys", "scan", "dbsize", "randomkey", "flushall", "flushdb")


class Standalone(NamedTuple):
    """What a standalone server says.

    `commands` has its lines of COMMAND INFO, `config` what clusterboot reads of its settings, `libraries` how
    many libraries of functions it has, `sentinels` how many Sentinels watch it.
    """

    info: str
    commands: Sequence[object] = ()
    config: Mapping[str, str] = {}
    libraries: int = 0
    sentinels: int = 0


def used(info: str) -> Mapping[str, int]:
    """Return how often clients have sent each command, by INFO commandstats."""
    return {name: number(calls) for name, calls in _CALLS.findall(info)}


def report(
    topology: Topology, server: Standalone, *, login: str = "", ask_pass: bool = False
) -> StandaloneResult:
    """Return what has to be done with the only node of `topology`, and what will not work afterwards.

    `login` are the options with which `init` and `status` log in; with `ask_pass` commands prompt for its
    password.
    """
    [node] = topology.nodes
    name = node.name
    fields, databases = parse_info(server.info)
    info = {**parse_fields(server.info), **fields}
    view = View(name, "", (), info, config=server.config, databases=databases)
    used_memory, maxmemory = memory(view)
    row = NodeRow(name, node.address, None, None, None, NONE, f"{view.kind} {view.version}")
    row = row._replace(keys=view.keys, memory=used_memory, maxmemory=maxmemory)
    needed = [f"'{setting}'" for setting in _needed(view)]
    message = f"{name} is a standalone server, not a cluster node."
    hint, *steps = _steps(node, view, needed, login, " --ask-pass" if ask_pass else "")
    head = node_problem("cluster-disabled", message, name, hint=hint, extra_lines=tuple(steps))
    if info.get("role") == "slave":
        return StandaloneResult(topology, (row,), (head,))
    warnings = (*_around(server, view, needed), *_commands(view, server))
    return StandaloneResult(topology, (row,), (head, *_obstacles(node, view)), warnings)


def _needed(view: View) -> Iterator[str]:
    """Yield the settings that every node of the cluster needs, with this version and these databases."""
    yield "cluster-enabled yes"
    if view.last_database and _has_databases(view):
        # Clients may select any database that the server has now, also one that is empty at the moment.
        yield f"cluster-databases {max(number(view.config.get('databases', '')), view.last_database + 1)}"
    # Other versions die of a setting that they do not know. Who may not ask gets it by the version.
    protected = view.config.get(BUS_MODE) == "yes" if view.config else needs_open_bus(view)
    if protected and view.config.get("tls-cluster") != "yes":
        yield f"{BUS_MODE} no"


def _steps(node: Node, view: View, needed: Sequence[str], login: str, prompt: str) -> Iterator[str]:
    if view.info.get("role") == "slave":
        yield f"begin with its primary: 'clusterboot status {view.source}{login}{prompt}' has the steps"
        return
    settings, address, up = needed, node.address, "clusterboot up topology.yaml"
    if node.bus_port not in (None, node.port + BUS_OFFSET):
        if view.kind == "redis" and 0 < view.version.major < 7:
            yield (
                f"before Redis 7.0 the bus port is always port + {BUS_OFFSET}: first upgrade it, or give it "
                "a port up to 55535 and no bus port"
            )
            return
        settings, address = [*needed, f"'cluster-port {node.bus_port}'"], f"{address}@{node.bus_port}"
    file = view.info.get("config_file") or "its configuration"
    yield f"set {join_words(settings)} in {file}, and change nothing else there"
    memory = view.config.get("save") == "" and view.config.get("appendonly") == "no"
    why = "its keys are only in memory" if memory else "this keeps its keys"
    yield f"run 'SHUTDOWN SAVE' on it ({why}), and start it again"
    yield f"run 'clusterboot init {address}{login}' and '{up}{prompt}'; until then clients get errors"
    yield (
        f"to grow, start empty servers with {join_words(needed)}, add them to topology.yaml, set 'replicas' "
        f"there, and run '{up} --rebalance{prompt}'"
    )


def _has_databases(view: View) -> bool:
    """Return whether a cluster node of this version may have several databases (cluster-databases)."""
    return view.kind == "valkey" and view.version.major >= 9


def _obstacles(node: Node, view: View) -> Iterator[Problem]:
    """Yield why the server would not start as a cluster node."""
    others = view.keys - view.databases.get(0, 0)
    if others and not _has_databases(view):
        databases = [number for number, keys in sorted(view.databases.items()) if number and keys]
        client = f"redis-cli -h {node.host} -p {node.port} -n"
        moves = (
            f"{client} {number} --scan | sed 's/.*/MOVE \"&\" 0/' | {client} {number} | sort | uniq -c"
            for number in databases
        )
        hint = "first delete them, or move them (it counts 1 for each; 0: there is one):"
        message = (
            f"there are keys outside of database 0 ({others:,}): with them, {view.name} would not start as a "
            "cluster node."
        )
        yield node_problem("other-databases", message, view.name, hint=hint, extra_lines=tuple(moves))


def _around(server: Standalone, view: View, needed: Sequence[str]) -> Iterator[Problem]:
    """Yield what else depends on the server, or has to be on each node."""
    name = view.name
    if server.sentinels:
        watch = count(server.sentinels, "Sentinel watches", "Sentinels watch")
        message = f"{watch} {name}, and would make a replica the primary while it restarts."
        hint = "run 'SENTINEL REMOVE' with its name on each of them first: a cluster needs none"
        yield warning("sentinel-watches", message, name, hint=hint)
    if replicas := number(view.info.get("connected_slaves", "")):
        follow = count(replicas, "replica goes", "replicas go")
        message = f"{follow} on following {name}, outside of the cluster."
        start = f"start each again empty, with {join_words(needed)}, but without 'replicaof'"
        yield warning("replicas-stay", message, name, hint=f"{start}, and add it under 'nodes'")
    if view.modules:
        message = f"{name} has loaded modules: {shortened([*view.modules])}."
        hint = "load the same on every node; ask their makers whether they work in a cluster"
        yield warning("modules-needed", message, name, hint=hint)
    if server.libraries:
        libraries = count(server.libraries, "library", "libraries")
        message = f"{name} has {libraries} of functions, which each primary needs."
        hint = f"'{REBALANCE}' loads them on new primaries; load later ones on each"
        yield warning("functions-needed", message, name, hint=hint)


def _commands(view: View, server: Standalone) -> Iterator[Problem]:
    """Yield what clients have sent that a cluster takes only in part."""
    calls = used(server.info)
    several = {str(row[0]) for row in server.commands if isinstance(row, list) and _several_keys(row)}
    only = "there is only database 0"
    if _has_databases(view):
        only = "there are as many databases as 'cluster-databases' says, by default one"
    for commands, what, hint in (
        (
            several | {"multi"},
            "several keys in one call or transaction have to be in one hash slot",
            "give keys that belong together the same hash tag, as in {user1}:name",
        ),
        (_DATABASES, only, "tell keys apart by their names"),
        (_ONE_NODE, "each primary answers for its own keys only", "send it to each of them"),
    ):
        limited = sorted((word for word in calls if word in commands), key=lambda word: -calls[word])
        if limited:
            listed = shortened([f"{word.upper()} ({calls[word]:,})" for word in limited])
            yield warning("commands-limited", f"clients use {listed}: {what}.", view.name, hint=hint)


def _several_keys(row: list[object]) -> bool:
    """Return whether a command may name several keys, by its line of COMMAND INFO."""
    return len(row) >= 6 and isinstance(row[2], list) and ("movablekeys" in row[2] or row[3] != row[4])
