"""The steps that turn a standalone server into a cluster node, and what its clients will notice. Pure.

INFO commandstats lists every command that clients have sent since startup. COMMAND INFO shows which commands
can name several keys. A cluster accepts such a command only if all its keys are in one slot (getNodeByQuery
in cluster.c).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from shlex import quote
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
from clusterboot.core.safety.fence import FENCE_SETTING, fenced_problem, is_fenced
from clusterboot.core.safety.preflight import describe_databases
from clusterboot.errors import Exit, Problem, node_problem, warning
from clusterboot.topology import Node, Topology
from clusterboot.wire.replies import ENABLE_CLUSTER

_SETTINGS = ("save", "appendonly", "databases", BUS_PROTECTED_MODE, "tls-cluster", FENCE_SETTING)
# Each setting gets its own CONFIG GET, because only Redis 7.0 and later accept several in one command.
CONVERSION_QUERIES = tuple(("CONFIG", "GET", setting) for setting in _SETTINGS)
# For example, "cmdstat_get:calls=21,usec=175".
_CALLS = re.compile(r"^cmdstat_(?P<command>[^:\n]+):(?:.*,)?calls=(?P<calls>\d+)", re.MULTILINE)
SAME_SLOT_LIMIT = "all keys in one command or transaction must be in the same hash slot"
HASH_TAG_HINT = "give related keys the same hash tag, as in {user1}:name"
# A cluster node rejects these commands.
_DATABASE_COMMANDS = ("select", "swapdb", "move")
# In a cluster, these commands cover only the keys of the node that runs them.
_NODE_COMMANDS = ("keys", "scan", "dbsize", "randomkey", "flushall", "flushdb")
# A server does not record who sent a command, but these commands suggest that keys were copied or moved.
# `clusterboot restore` always sends DUMP along with its SCAN and SELECT. A user who follows the hint in
# `_start_problems` sends MOVE.
_COPY_COMMANDS = ("dump", "move")
# If one of _COPY_COMMANDS was sent, these commands may have come from copying instead of the application.
_SENT_WHILE_COPYING = ("scan", "select", "move")


class Standalone(NamedTuple):
    """What a standalone server reports.

    `commands` has its COMMAND INFO rows. `config` has the settings that clusterboot reads. `libraries` is the
    number of its function libraries. `sentinels` is the number of Sentinels that monitor the server.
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

    `login` has the options that `init` and `status` need to log in. With `ask_pass`, the suggested commands
    prompt for the password.
    """
    [node] = topology.nodes
    name = node.name
    fields, databases = parse_info(server.info)
    info = {**parse_fields(server.info), **fields}  # `parse_info` keeps only what a cluster node's view needs
    view = View(name, ip="", peers=(), info=info, config=server.config, databases=databases)
    used_memory, maxmemory = memory_and_limit(view)
    row = NodeRow(
        name=name,
        address=node.address,
        id=None,
        role=None,
        primary=None,
        slots=NO_SLOTS,
        version=f"{view.kind} {view.version}",
        keys=view.key_count,
        memory=used_memory,
        maxmemory=maxmemory,
    )
    is_replica = info.get("role") == "slave"
    if is_fenced(view):
        primary = view.sync_source if is_replica else node.address
        undo = f"clusterboot migrate {quote(str(primary))}{login} --undo"
        fenced = fenced_problem([name], undo)._replace(exit=Exit.NODE)
        return StandaloneResult(topology, nodes=(row,), reasons=(fenced,))
    needed = [f"'{setting}'" for setting in _needed_settings(view)]
    ask_pass_option = " --ask-pass" if ask_pass else ""
    # The first step is the hint, and the later steps are the lines below the hint.
    hint, *later_steps = _steps(node, view, needed, login=login, ask_pass_option=ask_pass_option)
    message = f"{name} is a standalone server, not a cluster node."
    problem = node_problem("cluster-disabled", message, name, hint=hint, extra_lines=tuple(later_steps))
    if is_replica:  # its only step is to start with its primary, which gets the full report
        return StandaloneResult(topology, nodes=(row,), reasons=(problem,))
    warnings = (*_setup_warnings(server, view, needed), *_command_warnings(server, view))
    reasons = (problem, *_start_problems(node, view))
    return StandaloneResult(topology, nodes=(row,), reasons=reasons, warnings=warnings)


def with_conversion_advice(problem: Problem, view: View) -> Problem:
    """Return the problem of a standalone server in a topology, with the steps that keep its keys."""
    needed = join_words([f"'{setting}'" for setting in _needed_settings(view)])
    if view.info.get("role") == "slave":
        # A server with 'replicaof' refuses to start as a cluster node. One with keys would claim their slots.
        step = (
            "once its primary is a cluster node, remove 'replicaof' from this replica's config file, and "
            f"set {needed}. Stop it with 'SHUTDOWN SAVE', move dump.rdb and appendonly* away, and start it "
            "empty"
        )
        primary = view.sync_source if view.sync_source.port else view.sync_source.host
        message = f"{problem.message} It is a replica of {primary}."
        return problem._replace(message=message).with_hint(server_steps=step)
    if view.hides_info:
        return problem.as_server_step()
    message = problem.message
    other_databases = sorted(number for number in view.databases if number != 0)
    if view.databases:
        other_key_count = sum(view.databases[number] for number in other_databases)
        outside = f", {other_key_count} of them outside database 0" if other_databases else ""
        message += f" It has {count_of(view.key_count, 'key')}{outside}."
    steps = []
    if other_databases and not _supports_databases(view):
        steps.append(
            f"move the keys in {describe_databases(other_databases)} to database 0 "
            f"('SELECT {other_databases[0]:d}', 'MOVE key 0'), or delete them"
        )
    if to_int(view.info.get("connected_slaves", "")):  # a Sentinel would promote one during the restart
        steps.append("if Sentinels monitor it, run 'SENTINEL REMOVE' with its name on each")
    steps.append(ENABLE_CLUSTER.format(needed))
    return problem._replace(message=message).with_hint(server_steps=". Then ".join(steps))


def _needed_settings(view: View) -> Iterator[str]:
    """Yield the settings that every cluster node needs, given this server's version and databases."""
    yield "cluster-enabled yes"
    if view.highest_database != 0 and _supports_databases(view):
        # Clients may select any database that the server has, even one that is currently empty.
        configured = to_int(view.config.get("databases", ""))
        yield f"cluster-databases {max(configured, view.highest_database + 1)}"
    # A bus without TLS needs BUS_PROTECTED_MODE turned off. Suggest that only to a server that has the
    # setting, because an unknown setting prevents startup. If the server refuses CONFIG, go by its version.
    if view.config:
        protected = view.config.get(BUS_PROTECTED_MODE) == "yes"
    else:
        protected = needs_unprotected_bus(view)
    if protected and view.config.get("tls-cluster") != "yes":
        yield f"{BUS_PROTECTED_MODE} no"


def _steps(node: Node, view: View, needed: Sequence[str], login: str, ask_pass_option: str) -> Iterator[str]:
    """Yield the steps to convert the server. `needed` has the settings that every node needs, in quotes."""
    if view.info.get("role") == "slave":
        status = f"clusterboot status {quote(str(view.sync_source))}{login}{ask_pass_option}"
        yield f"start with its primary: run '{status}' for the steps"
        return
    settings = list(needed)  # this server may also need its own bus port
    address = node.address
    has_custom_bus_port = node.bus_port is not None and node.bus_port != node.port + BUS_OFFSET
    if has_custom_bus_port:
        is_version_known = view.version.major > 0
        if view.kind == "redis" and is_version_known and view.version.major < 7:
            yield (
                f"before Redis 7.0, the bus port is always port + {BUS_OFFSET}. First upgrade the server, or "
                "give it a port no higher than 55535 and omit the bus port"
            )
            return
        settings.append(f"'cluster-port {node.bus_port}'")
        address += f"@{node.bus_port}"
    file = view.info.get("config_file") or "its config file"
    yield f"set {join_words(settings)} in {file}, and change nothing else"
    volatile = view.config.get("save") == "" and view.config.get("appendonly") == "no"
    reason = "its keys are only in memory" if volatile else "this keeps its keys"
    yield f"run 'SHUTDOWN SAVE' on it ({reason}), and start it again"
    up = "clusterboot up topology.yaml"
    yield (
        f"run 'clusterboot init {quote(address)}{login}', then '{up}{ask_pass_option}'. "
        "Clients get errors until you do"
    )
    yield (
        f"to grow the cluster, start empty servers with {join_words(needed)}. Add them to topology.yaml, set "
        f"'replicas' there, and run '{up} --rebalance{ask_pass_option}'"
    )


def _supports_databases(view: View) -> bool:
    """Return whether a cluster node of this version may have several databases (cluster-databases)."""
    return view.kind == "valkey" and view.version.major >= 9


def _start_problems(node: Node, view: View) -> Iterator[Problem]:
    """Yield the reasons why the server would not start as a cluster node."""
    other_key_count = view.key_count - view.databases.get(0, 0)
    if other_key_count and not _supports_databases(view):
        databases = sorted(number for number, keys in view.databases.items() if number != 0 and keys > 0)
        client = redis_cli_line(node.host, node.port, node.auth)
        moves = []
        for number in databases:
            in_database = f"{client} -n {number:d}"
            # With --no-raw, redis-cli quotes each name exactly as it expects names in its own input.
            listing = f"{in_database} --no-raw --scan"
            moves.append(f"{listing} | sed 's/.*/MOVE & 0/' | {in_database} | sort | uniq -c")
        hint = "first move them (0 means a taken name: rename that key, and repeat):"
        noun = "key" if other_key_count == 1 else "keys"
        database_names = join_words([f"db{number}" for number in databases])
        other_keys = f"{other_key_count:,} {noun} outside database 0 (in {database_names})"
        message = f"{view.name} would not start as a cluster node, because it has {other_keys}."
        yield node_problem("other-databases", message, view.name, hint=hint, extra_lines=tuple(moves))


def _setup_warnings(server: Standalone, view: View, needed: Sequence[str]) -> Iterator[Problem]:
    """Yield warnings about the server's Sentinels and replicas, and about what every node must load."""
    name = view.name
    if server.sentinels:
        sentinels_monitor = count_of(server.sentinels, "Sentinel monitors", "Sentinels monitor")
        message = f"{sentinels_monitor} {name} and would promote a replica while {name} restarts."
        hint = "first run 'SENTINEL REMOVE' with the primary's name on each Sentinel; a cluster needs none"
        yield warning("sentinel-watches", message, name, hint=hint)
    replica_count = to_int(view.info.get("connected_slaves", ""))
    if replica_count:
        replicas = count_of(replica_count, "replica", "replicas")
        message = f"{replicas} will keep replicating {name} from outside the cluster."
        restart_advice = f"restart each replica empty, with {join_words(needed)} but without 'replicaof'"
        yield warning("replicas-stay", message, name, hint=f"{restart_advice}, and add it to 'nodes'")
    if view.modules:
        message = f"{name} has loaded modules: {join_few(list(view.modules))}."
        hint = "load the same modules on every node, and ask their vendors whether they work in a cluster"
        yield warning("modules-needed", message, name, hint=hint)
    if server.libraries:
        libraries = count_of(server.libraries, "function library", "function libraries")
        message = f"{name} has {libraries}, which every primary needs."
        hint = f"'{REBALANCE}' loads them on new primaries; load any later libraries on every primary"
        yield warning("functions-needed", message, name, hint=hint)


def _command_warnings(server: Standalone, view: View) -> Iterator[Problem]:
    """Yield warnings about commands that clients use and that a cluster supports only in part."""
    all_calls = command_calls(server.info)
    maybe_from_copying = []
    if any(name in all_calls for name in _COPY_COMMANDS):
        maybe_from_copying = [name for name in _SENT_WHILE_COPYING if name in all_calls]
    calls = {name: count for name, count in all_calls.items() if name not in maybe_from_copying}
    multi_key_rows = [row for row in server.commands if isinstance(row, list) and _is_multi_key(row)]
    multi_key_commands = {str(row[0]) for row in multi_key_rows}  # a row starts with the command's name
    database_limit = "there is only database 0"
    if _supports_databases(view):
        database_limit = "the number of databases is set by 'cluster-databases', and defaults to one"
    # Each entry has a group of commands, the limit that a cluster puts on them, and a hint.
    limits = (
        (
            multi_key_commands | {"multi"},
            SAME_SLOT_LIMIT,
            HASH_TAG_HINT,
        ),
        (_DATABASE_COMMANDS, database_limit, "separate keys by name instead of by database"),
        (_NODE_COMMANDS, "each primary handles only its own keys", "send these commands to every primary"),
    )
    for commands, limit, hint in limits:
        used = [name for name in calls if name in commands]
        if used:
            used.sort(key=lambda name: -calls[name])
            listed = join_few([with_call_count(name, calls[name]) for name in used])
            message = f"clients use {listed}. In a cluster, {limit}."
            yield warning("commands-limited", message, view.name, hint=hint)
    if maybe_from_copying:
        listed = join_words([name.upper() for name in maybe_from_copying])
        message = f"the {listed} calls on {view.name} may all come from 'restore' or from moving keys."
        hint = "check whether your application sends them too. "
        hint += f"In a cluster, SCAN covers one node, and {database_limit}"
        yield warning("commands-limited", message, view.name, hint=hint)


def with_call_count(command: str, calls: int) -> str:
    """Return "MGET (1,200 calls)"."""
    noun = "call" if calls == 1 else "calls"
    return f"{command.upper()} ({calls:,} {noun})"


def _is_multi_key(row: list[object]) -> bool:
    """Return whether a command can name several keys, according to its COMMAND INFO row."""
    match row:
        case [_name, _arity, list(flags), first_key, last_key, _step, *_]:
            return "movablekeys" in flags or first_key != last_key
    return False
