"""The local servers of a topology: their settings, the keys they load, and which running ones differ."""

from __future__ import annotations

import shutil
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

from clusterboot.addresses import BUS_MODE, Endpoint
from clusterboot.command_lines import DOWN, UP
from clusterboot.errors import Exit, NodeFailed, Problem, UsageError, warning
from clusterboot.local.binary import Binary, locate
from clusterboot.local.server import CONFIG, Server, folder_name, unsaved
from clusterboot.local.spawned import SpawnedCluster, SpawnedNode
from clusterboot.topology import Node, Topology
from clusterboot.wording import agree, count, shortened

# How a server starts that did not answer: as a "new" node, or as the same node from its folder. That one is
# "empty", or has the keys that it had "written" to disk when it was killed, or those that 'down --keep-data'
# has "saved". A "running" one does not start: another clusterboot has just done that.
Start = Literal["running", "new", "empty", "written", "saved"]

# Where servers keep their keys, unless their settings say something else.
_FILES = {
    "appendonly": "no",
    "dbfilename": "dump.rdb",
    "appendfilename": "appendonly.aof",
    "appenddirname": "appendonlydir",
}


def check_spawnable(topology: Topology, nodes: Sequence[Node], passwords: Mapping[str, str]) -> None:
    """Raise UsageError with everything that keeps `nodes` from being spawned."""
    problems: list[Problem] = []

    def refuse(message: str, hint: str, node: str | None = None) -> None:
        problems.append(Problem("spawn-unsupported", message, node, hint=hint, exit=Exit.USAGE))

    if topology.tls is not None:
        hint = "start them yourself, or remove tls from the topology"
        refuse("servers with TLS cannot be spawned yet.", hint)
    if len({passwords.get(node.name) for node in nodes}) > 1:
        hint = "use one auth for all of them, or start them yourself"
        refuse("servers with different passwords cannot be spawned yet.", hint)
    for node in nodes:
        if node.auth is not None and node.auth.username not in (None, "default"):
            message = f"{node.name}: a server with the user {node.auth.username} cannot be spawned yet."
            refuse(message, "use the default user, or start the server yourself", node.name)
    if problems:
        raise UsageError(*problems)


def server_for(
    topology: Topology, node: Node, root: Path, password: str | None, optional: Container[str]
) -> Server:
    """Return the server for one of `spawned.local_nodes`, with those of the defaults that are `optional`."""
    defaults = {
        # Otherwise the other nodes use the source address of its packets: 127.0.0.1 for all of 127.0.0.0/8,
        # and one of the wrong family where some nodes use IPv6.
        "cluster-announce-ip": node.host,
        # CI runners find leftover processes of a job by their environment, which the title would overwrite
        # (spt_init in setproctitle.c).
        "set-proc-title": "no",
        # No version gets it at first: `launch.with_open_bus` adds it for a server that asks for it.
        BUS_MODE: "no",
    }
    settings = {name: value for name, value in defaults.items() if name in optional}
    settings |= topology.servers.config
    if log := settings.get("appendonly"):
        settings["appendonly"] = log.strip("\"'").lower()  # as servers read it
    if own := node.announce:
        announced = {"ip": own.host, "port": own.port, "bus-port": own.bus_port}
        settings |= {f"cluster-announce-{key}": str(value) for key, value in announced.items() if value}
    folder = root / folder_name(node.host, node.port)
    return Server(node.name, node.host, node.port, folder, node.bus_port, tuple(settings.items()), password)


def plan_starts(
    servers: Iterable[Server], cluster: SpawnedCluster, running: Container[Endpoint]
) -> dict[Server, Start]:
    """Return how servers that did not answer start, by the record of their cluster. Pure.

    `running` are the addresses of those that run now.
    """
    nodes = {node.endpoint: node for node in cluster.nodes}

    def start(server: Server) -> Start:
        node = nodes.get(server.endpoint)
        if node is None:
            return "new"
        if server.endpoint in running:
            return "running"
        if cluster.kept and node.process is None:
            return "saved"
        return "written" if server.keeps_data else "empty"

    return {server: start(server) for server in servers}


def differences(
    topology: Topology, nodes: Iterable[Node], recorded: Iterable[SpawnedNode], passwords: Mapping[str, str]
) -> tuple[Problem, ...]:
    """Return a warning for each way in which the running servers of `nodes` differ from the topology.

    The `recorded` ones keep what they were started with. `passwords` are by node name.
    """
    running = {server.endpoint: server for server in recorded if server.running}
    path = command = topology.servers.command
    with suppress(UsageError):  # there is no such file
        path = command and locate(command)
    names_by_difference = defaultdict(list)
    for node in nodes:
        if (server := running.get(Endpoint(node.host, node.port))) is None:
            continue
        if path is not None and server.binary not in ("", path):
            names_by_difference[f"{server.binary}, and servers.command is {command} now"].append(node.name)
        with suppress(OSError):
            old = _read_settings(server.folder)
            new = _settings(server_for(topology, node, server.folder.parent, passwords.get(node.name), old))
            if settings := sorted({name for name, _ in old.items() ^ new.items()}):
                what = f"with other settings than the topology has now ({shortened(settings)})"
                names_by_difference[what].append(node.name)
    hint = f"run '{DOWN} --keep-data', then '{UP} --spawn': they start with their keys"
    warnings = []
    for what, names in names_by_difference.items():
        message = f"{count(len(names), 'spawned server')} {agree('runs', names)} {what}: {shortened(names)}."
        node_name = names[0] if len(names) == 1 else None
        warnings.append(warning("spawned-otherwise", message, node_name, hint=hint))
    return tuple(warnings)


def _read_settings(folder: Path) -> dict[str, str]:
    """Return the settings with which the server of a folder was started, without quotes."""
    lines = (line.partition(" ") for line in (folder / CONFIG).read_text().splitlines())
    return {name: value.strip("\"'") for name, _, value in lines}


def _settings(server: Server) -> dict[str, str]:
    """Return the settings that a server is to have, without quotes."""
    return {name: value.strip("\"'") for name, value in server.configuration.items()}


def check_logs(servers: Iterable[Server]) -> None:
    """Raise NodeFailed for killed servers that are to start without the file that has their keys."""
    hint = "set appendonly to yes in servers.config again, and run this again; without it they start with "
    hint += f"their keys after '{DOWN} --keep-data'"
    problems = []
    for server in servers:
        with suppress(FileNotFoundError):
            old = _read_settings(server.folder)
            if old.get("appendonly") == "yes" != _settings(server)["appendonly"]:
                why = "it was killed, and has them only in its append-only file"
                problems.append(unsaved(server.name, why, hint))
    if problems:
        raise NodeFailed(*problems)


def load_saved(binary: Binary, server: Server, *, killed: bool) -> None:
    """Let a server load the keys that it has saved, whatever its version and its files are now.

    With appendonly it loads only its append-only file, which may be missing or old. If the server was killed,
    its last keys may be in there. The file with the saved keys stays, in case the server does not start.
    """
    with suppress(FileNotFoundError):
        old = _FILES | _read_settings(server.folder)
        new = _FILES | _settings(server)
        saved = server.folder / old["dbfilename"]
        log, logs = server.folder / new["appendfilename"], server.folder / new["appenddirname"]
        log_exists = log.exists()
        if not binary.is_redis_before(7):
            log_exists |= (logs / f"{log.name}.manifest").exists()
        loads_log = new["appendonly"] == "yes"
        if not saved.exists() or (loads_log and log_exists and (killed or old["appendonly"] == "yes")):
            return
        if not killed:
            shutil.rmtree(logs, ignore_errors=True)
            log.unlink(missing_ok=True)
        loaded = log if loads_log else server.folder / new["dbfilename"]
        if loaded != saved:
            loaded.unlink(missing_ok=True)
            loaded.hardlink_to(saved)
