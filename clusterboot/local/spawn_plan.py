"""Plan a topology's local servers: their settings, the keys they load, and how running servers differ."""

from __future__ import annotations

import shutil
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

from clusterboot.base.addresses import BUS_OFFSET, BUS_PROTECTED_MODE, Endpoint
from clusterboot.base.command_lines import DOWN, HEAL, UP
from clusterboot.base.wording import count_of, inflect, join_few
from clusterboot.errors import Exit, Problem, UsageError, raise_problems, warning
from clusterboot.local import ipv6
from clusterboot.local.binary import Binary, locate
from clusterboot.local.certificates import spawned_files
from clusterboot.local.guardian_client import throwaway_directory
from clusterboot.local.server import Server, directory_name, read_config, unsaved_problem
from clusterboot.local.settings import Setting, merge_settings
from clusterboot.local.spawned import SpawnedCluster, SpawnedNode
from clusterboot.topology import Node, Topology

# How to start a server that did not answer:
#   running   do not start it, because another clusterboot process has just done so
#   new       start it as a new node
#   empty     restart it from its directory as the same node, without keys
#   written   restart it with the keys that it wrote to disk before it was killed
#   saved     restart it with the keys that 'down --keep-data' saved
StartMode = Literal["running", "new", "empty", "written", "saved"]

# Where servers store their keys by default.
_FILE_DEFAULTS = {
    "appendonly": "no",
    "dbfilename": "dump.rdb",
    "appendfilename": "appendonly.aof",
    "appenddirname": "appendonlydir",
}


def check_spawnable(
    topology: Topology, file: Path, nodes: Sequence[Node], passwords: Mapping[str, str]
) -> None:
    """Raise UsageError with every reason why `nodes` cannot be spawned."""
    problems: list[Problem] = []

    def refuse(message: str, *, hint: str, node: str | None = None) -> None:
        problems.append(Problem("spawn-unsupported", message, node=node, hint=hint, exit=Exit.USAGE))

    if throwaway_directory(file):
        refuse("this is a throwaway cluster, and a spawned server would outlive it.", hint=f"run '{HEAL}'")
    tls = topology.tls
    needs_public_ca = tls is not None and tls.verify and tls.ca is None
    if needs_public_ca:
        hint = "use 'tls: {ca: tls/ca.pem}'; --spawn creates the file"
        refuse(
            "spawned servers cannot get a certificate from a public CA, and the topology has no tls.ca.",
            hint=hint,
        )
    distinct_passwords = {passwords.get(node.name) for node in nodes}
    if len(distinct_passwords) > 1:
        hint = "use the same auth for all nodes, or start the servers yourself"
        refuse("servers with different passwords cannot be spawned yet.", hint=hint)
    for node in nodes:
        username = node.auth.username if node.auth else None
        if username is not None and username != "default":
            message = f"{node.name}: a server with the user {username} cannot be spawned yet."
            refuse(message, hint="use the default user, or start the server yourself", node=node.name)
    raise_problems(problems)


def server_for(
    topology: Topology, node: Node, root: Path, password: str | None, optional: Container[str]
) -> Server:
    """Return the server for a node from `spawned.local_nodes`.

    Each of the default settings below is applied only if its name is in `optional`.
    """
    optional_defaults = {
        # Without this setting, other nodes would use the source address of this node's packets. That address
        # is 127.0.0.1 for every node in 127.0.0.0/8. If some nodes use IPv6, it also has the wrong family.
        "cluster-announce-ip": node.host,
        # Setting the process title would overwrite the server's environment (spt_init in setproctitle.c).
        # CI runners need that environment to find the processes that a job has left behind.
        "set-proc-title": "no",
        # A start never gets this setting from here, because `Binary.optional_settings` does not include it.
        # It is listed for `difference_warnings`, which would otherwise report a change after
        # `launch.with_unprotected_bus` has added the setting.
        BUS_PROTECTED_MODE: "no",
    }
    defaults = {name: value for name, value in optional_defaults.items() if name in optional}
    tls = topology.tls
    if tls:
        defaults.update(spawned_files(tls, root).settings)
        if tls.ca is None:
            # Do not ask clients for a certificate. If a client has one, it is from an unknown CA.
            defaults["tls-auth-clients"] = "no"
    overrides = {}
    if appendonly := dict(topology.servers.config).get("appendonly"):
        overrides["appendonly"] = appendonly.strip("\"'").lower()  # normalized the way servers read it
    if announce := node.announce:
        port_key = "tls-port" if tls else "port"
        announced = {"ip": announce.host, port_key: announce.port, "bus-port": announce.bus_port}
        for key, value in announced.items():
            if value:
                overrides[f"cluster-announce-{key}"] = str(value)
    from_topology = (*topology.servers.config, *overrides.items())
    return Server(
        name=node.name,
        host=node.host,
        port=node.port,
        directory=root / directory_name(node.host, node.port),
        bus_port=node.bus_port,
        settings=merge_settings(defaults.items(), from_topology),
        password=password,
        tls=tls is not None,
    )


def ipv6_ports(topology: Topology) -> set[int]:
    """Return the client and bus ports of the nodes on ::1. Servers on 127.0.0.1 must leave them free."""
    ports = set()
    for node in topology.nodes:
        if node.host == "::1":
            ports |= {node.port, node.bus_port or node.port + BUS_OFFSET}
    return ports


def plan_starts(
    servers: Iterable[Server], cluster: SpawnedCluster, running: Container[Endpoint]
) -> dict[Server, StartMode]:
    """Decide how to start each server that did not answer, based on the cluster's record. Pure.

    `running` has the addresses of the servers that are currently running.
    """
    node_by_endpoint = {node.endpoint: node for node in cluster.nodes}

    def start_mode(server: Server) -> StartMode:
        node = node_by_endpoint.get(server.endpoint)
        if node is None:
            return "new"
        if server.endpoint in running:
            return "running"
        if cluster.data_kept and node.process is None:
            return "saved"
        return "written" if server.keeps_data else "empty"

    return {server: start_mode(server) for server in servers}


def difference_warnings(
    topology: Topology, nodes: Iterable[Node], recorded: Iterable[SpawnedNode], passwords: Mapping[str, str]
) -> tuple[Problem, ...]:
    """Return a warning for each way in which the running servers of `nodes` differ from the topology.

    A running server keeps the settings that it was started with, even if the topology has changed since.
    `recorded` has the servers in the cluster's record, and `passwords` maps node names to passwords.
    """
    running_by_endpoint = {server.endpoint: server for server in recorded if server.running}
    command = topology.servers.command
    wanted_binary = command
    if command:
        with suppress(UsageError):  # if there is no such file, compare with the command as it is written
            wanted_binary = locate(command)
    # Each difference is a phrase that follows "2 spawned servers run" in the message below.
    names_by_difference = defaultdict(list)
    for node in nodes:
        server = running_by_endpoint.get(Endpoint(node.host, node.port))
        if server is None:
            continue
        are_binaries_known = wanted_binary is not None and server.binary != ""
        if are_binaries_known and server.binary != wanted_binary:
            difference = f"{server.binary}, but servers.command is now {command}"
            names_by_difference[difference].append(node.name)
        with suppress(OSError):
            differing_settings = _differing_settings(topology, node, server.directory, passwords)
            if differing_settings:
                difference = f"with settings that differ from the topology ({join_few(differing_settings)})"
                names_by_difference[difference].append(node.name)
    hint = f"run '{DOWN} --keep-data', then '{UP} --spawn' to restart without losing keys"
    warnings = []
    for difference, names in names_by_difference.items():
        # For example: "2 spawned servers run with settings that differ from the topology (save): a and b."
        subject = count_of(len(names), "spawned server")
        message = f"{subject} {inflect('runs', names)} {difference}: {join_few(names)}."
        node_name = names[0] if len(names) == 1 else None
        warnings.append(warning("spawned-otherwise", message, node_name, hint=hint))
    return tuple(warnings)


def _differing_settings(
    topology: Topology, node: Node, directory: Path, passwords: Mapping[str, str]
) -> list[str]:
    """Name the settings in which the config file in `directory` differs from the topology. Raises OSError."""
    old_lines = _unquoted(read_config(directory))
    root = directory.parent
    # Expect an optional default only if the server was started with that setting. A missing optional default
    # is not reported as a difference.
    old_names = {name for name, _ in old_lines}
    wanted_server = server_for(topology, node, root, passwords.get(node.name), optional=old_names)
    wanted_lines = _unquoted(wanted_server.configuration)
    differing_lines = set(old_lines).symmetric_difference(wanted_lines)
    differing_names = {name for name, _ in differing_lines} - {"#"}  # a comment is not a setting
    # The default is either with or without ::1, depending on which ports were free.
    if "bind" not in dict(topology.servers.config) and ("bind", ipv6.BOTH_ADDRESSES) in old_lines:
        differing_names.discard("bind")
    return sorted(differing_names)


def _unquoted(settings: Iterable[Setting]) -> list[Setting]:
    return [(name, value.strip("\"'")) for name, value in settings]


def _read_settings(directory: Path) -> dict[str, str]:
    """Return the settings that the server in `directory` was started with, without quotes."""
    return dict(_unquoted(read_config(directory)))


def _wanted_settings(server: Server) -> dict[str, str]:
    """Return the settings that a server should have, without quotes."""
    return dict(_unquoted(server.configuration))


def check_aof_enabled(servers: Iterable[Server]) -> None:
    """Raise NodeFailed if a killed server has its keys in an AOF, but would restart with appendonly off."""
    hint = "set appendonly back to yes in servers.config, then rerun the same command; to turn it off "
    hint += f"without losing keys, run '{DOWN} --keep-data' after that"
    problems = []
    for server in servers:
        with suppress(FileNotFoundError):  # a new server has no config file yet
            had_aof = _read_settings(server.directory).get("appendonly") == "yes"
            if had_aof and _wanted_settings(server)["appendonly"] != "yes":
                reason = "it was killed, and they exist only in its append-only file"
                problems.append(unsaved_problem(server.name, reason, hint))
    raise_problems(problems)


def link_saved_keys(binary: Binary, server: Server, *, killed: bool) -> None:
    """Make a server load its saved keys, even if its version or its file settings have changed.

    The RDB file is hard-linked to the name that the server will load. The file also keeps its old name, in
    case the server fails to start. With appendonly on, the link gets the name of the AOF. Such a server
    ignores its RDB file and loads only its AOF, which may be missing or stale.

    No link is made if the server will load an existing AOF that may have the latest keys. The AOF may have
    them if the server was killed, or if appendonly was already on.
    """
    with suppress(FileNotFoundError):  # a new server has no config file yet
        old = _FILE_DEFAULTS | _read_settings(server.directory)
        new = _FILE_DEFAULTS | _wanted_settings(server)
        rdb = server.directory / old["dbfilename"]
        aof = server.directory / new["appendfilename"]
        aof_dir = server.directory / new["appenddirname"]
        aof_exists = aof.exists()
        if not binary.is_redis_before(7):
            # Since Redis 7.0, an AOF is a directory of files with a manifest.
            manifest = aof_dir / f"{aof.name}.manifest"
            if manifest.exists():
                aof_exists = True
        if not rdb.exists():
            return
        loads_aof = new["appendonly"] == "yes"
        aof_may_be_latest = killed or old["appendonly"] == "yes"
        if loads_aof and aof_exists and aof_may_be_latest:
            return
        if not killed:  # the RDB file has all of the keys, so no AOF is needed
            shutil.rmtree(aof_dir, ignore_errors=True)
            aof.unlink(missing_ok=True)
        file_to_load = aof if loads_aof else server.directory / new["dbfilename"]
        if file_to_load != rdb:
            file_to_load.unlink(missing_ok=True)
            file_to_load.hardlink_to(rdb)
