"""The records of spawned clusters: their servers, their topology file, and their directories.

A record is a JSON file in the state directory (see `disk.records`). It identifies each server's process. A
record does not say whether the process is still running, so that is checked on every use.
"""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from clusterboot.base.addresses import Endpoint, is_loopback, is_loopback_address
from clusterboot.disk import records
from clusterboot.disk.topology_file import STDIN, read
from clusterboot.errors import ClusterbootError, Problem, Refused, UsageError
from clusterboot.local import process
from clusterboot.local.server import LOG, PIDFILE, SAVED_OFFSET, directory_name
from clusterboot.topology.model import Node

_READ_SECONDS = 1.0  # timeout for reading the topology file that a record points to
# The fields that a record stores for the cluster and for each node. `encode` also stores each node's process.
_CLUSTER_FIELDS = ("name", "file", "machine", "boot")
_NODE_FIELDS = {"name": str, "host": str, "port": int, "binary": str, "version": str}  # with their types


class SpawnedNode(NamedTuple):
    """A recorded server. Its `process` may have exited (see `running`).

    `process` is None in two cases: the server has never been started, or it has saved its keys and has not
    been restarted since. `binary` and `version` are empty if they are unknown.
    """

    name: str
    host: str
    port: int
    directory: Path
    process: process.Process | None
    binary: str
    version: str

    @property
    def endpoint(self) -> Endpoint:
        """The address on which it listens."""
        return Endpoint(self.host, self.port)

    @property
    def pid(self) -> int | None:
        """The recorded process ID."""
        return self.process.pid if self.process else None

    @property
    def log(self) -> Path:
        """The file that the server logs to."""
        return self.directory / LOG

    @property
    def running(self) -> bool:
        """Whether this exact server is still running. Another process with the same PID does not count."""
        return self.process is not None and process.is_running(self.process)

    @property
    def stopped_by_fault(self) -> bool:
        """Whether a fault has saved the server's keys, and then killed or paused the server."""
        return os.path.exists(self.directory / SAVED_OFFSET)  # noqa: PTH110 - never raises


class SpawnedCluster(NamedTuple):
    """All servers that were spawned for one topology file.

    `data_kept` means that their data directories stay until 'down' runs without --keep-data. It is set when
    'down --keep-data' stops the servers. It is also set if the servers' settings turn persistence on.
    """

    name: str
    file: Path
    machine: str
    boot: str
    nodes: tuple[SpawnedNode, ...]
    data_kept: bool = False

    @property
    def in_use(self) -> bool:
        """Whether the cluster's data is kept, a server is running, or a fault has stopped a server.

        A cluster that is not in use consists only of the directories that a crash or a reboot left behind.
        """
        return self.data_kept or any(node.running or node.stopped_by_fault for node in self.nodes)

    @property
    def log_pattern(self) -> str:
        """A shell pattern that matches the servers' logs. The full paths would be too long for one line."""
        if not self.nodes:
            return ""
        cluster_directory = self.nodes[0].directory.parent
        parent = cluster_directory.parent
        home = Path(os.path.expanduser("~"))  # noqa: PTH111 - never raises
        if parent.is_relative_to(home):
            below_home = parent.relative_to(home)
            quoted_parent = "~/" + shlex.quote(str(below_home))
        else:
            quoted_parent = shlex.quote(str(parent))
        # The directory's name ends in a unique digest, so * can replace the rest of the name. A leading dot
        # must stay, because * does not match it.
        dot = "." if cluster_directory.name.startswith(".") else ""
        _, _, digest = cluster_directory.name.rpartition("-")
        return f"{quoted_parent}/{dot}*-{digest}/*/{LOG}"


def spawned_clusters() -> tuple[tuple[SpawnedCluster, ...], tuple[Problem, ...]]:
    """Return all spawned clusters sorted by name, and a problem for each unreadable record."""
    clusters, problems = _read_clusters()

    def name_then_file(cluster: SpawnedCluster) -> tuple[str, Path]:
        return cluster.name, cluster.file

    return tuple(sorted(clusters.values(), key=name_then_file)), problems


def _read_clusters() -> tuple[dict[str, SpawnedCluster], tuple[Problem, ...]]:
    data_by_key, problems = records.read_all()
    clusters: dict[str, SpawnedCluster] = {}
    for key, data in data_by_key.items():
        try:
            clusters[key] = decode(key, data)
        except Refused as error:
            problems += error.problems
    return clusters, problems


def local_nodes(nodes: Iterable[Node]) -> list[Node]:
    """Return the loopback nodes, each with the IP address on which its server listens."""
    local = []
    for node in nodes:
        if not is_loopback(node.host):
            continue
        if is_loopback_address(node.host):
            local.append(node)
        else:  # a name, such as localhost
            local.append(node._replace(host="127.0.0.1"))
    return local


def cluster_key(file: Path, nodes: Iterable[Node]) -> str:
    """Return the key of the cluster that was or will be spawned for a topology file.

    The key is normally the real path that the file had when the cluster was spawned. The key stays the same
    if the file is moved later.

    A new file at that path may list none of the cluster's servers. If the cluster is still in use, the new
    file gets a different key: the path followed by the addresses of its nodes. The key for a topology from
    stdin always includes the addresses.
    """
    nodes = tuple(nodes)
    path = STDIN if str(file) == STDIN else str(file.resolve())
    addresses = sorted(node.address for node in nodes)
    key_with_addresses = " ".join([path, *addresses])
    usual_key = key_with_addresses if path == STDIN else path
    usual_cluster = read_cluster(usual_key)
    if usual_cluster is not None and _listed_servers(nodes, usual_cluster):
        return usual_key
    # Look for a cluster that belongs to this file, but is recorded under another key.
    clusters, _ = _read_clusters()
    for key, cluster in clusters.items():
        # For a file, `usual_key` is its path. For stdin, it includes the addresses, so no path matches.
        has_same_path = str(cluster.file) == usual_key
        if has_same_path:
            belongs_to_file = bool(_listed_servers(nodes, cluster))
        else:
            belongs_to_file = _has_moved(cluster, nodes)
        if belongs_to_file:
            return key
    # No cluster belongs to this file yet. The usual key is free unless another cluster still uses it.
    if usual_cluster is not None and usual_cluster.in_use:
        return key_with_addresses
    return usual_key


def _listed_servers(nodes: Iterable[Node], cluster: SpawnedCluster) -> set[Endpoint]:
    """Return the cluster's servers that are listed in `nodes`."""
    listed = {(node.host, node.port) for node in local_nodes(nodes)}
    return {node.endpoint for node in cluster.nodes} & listed


def _has_moved(cluster: SpawnedCluster, nodes: Iterable[Node]) -> bool:
    """Return whether the cluster's topology file has moved, and is now the file that lists `nodes`.

    Two conditions must hold. First, `nodes` includes all of the cluster's servers. Second, the file at the
    recorded path is gone or lists none of the servers.
    """
    with suppress(ClusterbootError):
        lists_all_servers = len(_listed_servers(nodes, cluster)) == len(cluster.nodes)
        if not lists_all_servers:
            return False
        if not cluster.file.exists():
            return True
        nodes_in_recorded_file = read(cluster.file, _READ_SECONDS).all_nodes
        return not _listed_servers(nodes_in_recorded_file, cluster)
    return False  # the recorded file is unreadable or invalid


def record_key_by_name(name: str) -> str | None:
    """Return the key of the cluster with this name or file, or None. Raises UsageError if several match."""
    path = Path(name).absolute()
    clusters, _ = _read_clusters()
    keys = [key for key, cluster in clusters.items() if cluster.name == name or cluster.file == path]
    if len(keys) > 1:
        files = ", ".join(str(clusters[key].file) for key in keys)
        message = f"{len(keys)} spawned clusters are named {name}: {files}."
        hint = "pass the topology file of the cluster that you mean"
        raise UsageError.of("name-ambiguous", message, hint=hint)
    return keys[0] if keys else None


def check_machine(key: str, cluster: SpawnedCluster | None) -> None:
    """Raise Refused if the servers were spawned on another machine that shares this state directory."""
    if cluster is None:
        return
    is_this_machine = cluster.boot == process.boot_id() or cluster.machine == machine_name()
    if is_this_machine:
        return
    message = f"the servers of {cluster.file} were spawned on another machine, {cluster.machine}."
    path = records.record_path(key)
    hint = f"run this command on that machine; if {cluster.machine} no longer exists, remove {path}"
    raise Refused.of("spawned-elsewhere", message, hint=hint)


def read_cluster(key: str) -> SpawnedCluster | None:
    """Return the spawned cluster with this key, or None. Raises Refused if its record is corrupt."""
    data = records.read(key)
    return None if data is None else decode(key, data)


def remove_stale_clusters() -> None:
    """Remove the clusters that a reboot of this machine has stopped, unless their data is kept."""
    clusters, _ = _read_clusters()
    for key, cluster in clusters.items():
        if cluster.data_kept:
            continue
        stopped_by_reboot = cluster.machine == machine_name() and cluster.boot != process.boot_id()
        if not stopped_by_reboot:
            continue
        # Skip a locked or corrupt record. Any command that needs the record reports the problem.
        with suppress(ClusterbootError), records.lock_record(key, wait=0) as record:
            if read_cluster(key) == cluster:  # another run may have changed it before we got the lock
                remove_data(key)
                record.delete()


def remove_data(key: str) -> None:
    """Remove the data directories of all servers in a cluster."""
    # `make_servers_directory` is called for its check that the path is safe to use.
    shutil.rmtree(records.make_servers_directory(key), ignore_errors=True)


def machine_name() -> str:
    """Return the name of this machine."""
    return os.uname().nodename


def encode(cluster: SpawnedCluster) -> dict[str, Any]:
    """Return the record of a cluster, for `decode`."""
    nodes = [_encode_node(node) for node in cluster.nodes]
    fields = {field: str(getattr(cluster, field)) for field in _CLUSTER_FIELDS}
    return {**fields, "nodes": nodes, "kept": cluster.data_kept}


def _encode_node(node: SpawnedNode) -> dict[str, Any]:
    fields = {field: getattr(node, field) for field in _NODE_FIELDS}
    fields["pid"] = node.pid
    fields["started"] = node.process.start_time if node.process else None
    return fields


def decode(key: str, data: dict[str, Any]) -> SpawnedCluster:
    """Return the cluster that a record describes. Raises Refused if the record is corrupt.

    The servers' directories are computed, and not read from the record. That way, no record can point outside
    the state directory.
    """
    root = records.servers_directory(key)
    try:
        name = _typed_field(data, "name", str)
        file = _typed_field(data, "file", str)
        machine = _typed_field(data, "machine", str)
        boot = _typed_field(data, "boot", str)
        entries = _typed_field(data, "nodes", list)
        nodes = tuple(_decode_node(entry, root, boot) for entry in entries)
    except (KeyError, TypeError) as error:
        field_name = error.args[0]  # the name of the missing or invalid field (see `_typed_field`)
        reason = f"{field_name!r} is missing or has an invalid value"
        raise records.corrupt_error(records.record_path(key), reason) from None
    # Records from earlier versions have no "kept" field.
    data_kept = data.get("kept") is True
    return SpawnedCluster(
        name=name, file=Path(file), machine=machine, boot=boot, nodes=nodes, data_kept=data_kept
    )


def _decode_node(entry: Any, root: Path, boot: str) -> SpawnedNode:
    """Return the server that a record's entry describes. Raises KeyError or TypeError if it is corrupt."""
    if not isinstance(entry, dict):
        raise TypeError("nodes")
    fields = {field: _typed_field(entry, field, kind) for field, kind in _NODE_FIELDS.items()}
    directory = root / directory_name(fields["host"], fields["port"])
    recorded_process = None
    if entry["pid"] is not None:
        recorded_process = process.Process(
            pid=_typed_field(entry, "pid", int),
            start_time=_typed_field(entry, "started", str),
            boot_id=boot,
            directory=directory,
        )
    server = SpawnedNode(**fields, directory=directory, process=recorded_process)
    if server.running:
        return server
    unrecorded_process = _from_pidfile(directory, exited_pid=entry["pid"])
    if unrecorded_process is None:
        return server
    if recorded_process is None:  # only the process is missing from the record, so keep the other fields
        return server._replace(process=unrecorded_process)
    # The server may have been restarted with a different binary, so its binary and version are now unknown.
    return server._replace(process=unrecorded_process, binary="", version="")


def _typed_field(data: Any, name: str, kind: type) -> Any:
    value = data[name]
    if type(value) is not kind:
        raise TypeError(name)
    return value


def _from_pidfile(directory: Path, exited_pid: int | None) -> process.Process | None:
    """Find a running server through its PID file, in case its PID is not on record.

    The PID is not on record if the server was restarted manually, or if an early version of clusterboot was
    killed. `exited_pid` is the recorded PID of the server that has exited. If the PID file still holds that
    PID, the result is None, because any other process may have reused the PID.
    """
    try:
        pid = int((directory / PIDFILE).read_text())
    except (OSError, ValueError):
        return None
    if pid == exited_pid:
        return None
    candidate = process.identify(pid, directory)
    if candidate is not None and process.is_running(candidate):
        return candidate
    return None
