"""The servers that clusterboot itself has started, which are the only ones that a fault may touch.

They belong either to a throwaway cluster or to `up --spawn`. Any process of the same user can signal them.
In a throwaway cluster, the guardian restarts a server, so that the guardian can later stop that server too.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Literal, NamedTuple

from clusterboot.base.addresses import Endpoint
from clusterboot.base.command_lines import UP
from clusterboot.base.wording import inflect, join_few, os_error_text
from clusterboot.disk import records
from clusterboot.errors import ClusterbootError, NodeFailed, Refused
from clusterboot.local import guardian, ipv6, launch, process, spawned
from clusterboot.local.binary import Binary, find_server
from clusterboot.local.guardian_client import throwaway_directory
from clusterboot.local.server import (
    LOG,
    SAVED_OFFSET,
    Server,
    check_ports,
    is_answering,
    prepare_restart,
    read_config,
)
from clusterboot.local.settings import unquote
from clusterboot.topology import Credential, Node, Topology

State = Literal["running", "paused", "stopped"]

_LOCK_FILE = "faults.lock"
# The limit in seconds for two waits: for the guardian to notice that a server has exited, and for another
# command (`up --spawn` or `down`) to release the cluster's record.
_WAIT_SECONDS = 5.0
_POLL_SECONDS = 0.001


class Saved(NamedTuple):
    """The replication ID (`history`) and the replication offset at which a server saved its keys."""

    history: str
    offset: int


class OwnServer(ABC):
    """A server that may be killed, paused and restarted, and the files that it restarts from."""

    def __init__(self, node: Node, directory: Path, password: str | None) -> None:
        self.name = node.name
        self.directory = directory
        self._node = node
        self._password = password
        self._log_offset = 0

    @property
    @abstractmethod
    def pid(self) -> int | None:
        """The PID of its latest process, which may have exited."""

    @abstractmethod
    def _find_process(self, snapshot: process.Snapshot) -> process.Process | None:
        """Return its latest process, which may have exited."""

    @abstractmethod
    def _launch(self) -> None:
        """Start a new process, and do not wait for it."""

    @abstractmethod
    def _exit_status(self) -> int | None:
        """Return the exit status of the process from `_launch`, or None if it has not exited."""

    @cached_property
    def server(self) -> Server:
        """The server, with the settings in its config file."""
        node = self._node
        settings = read_config(self.directory)
        listens_with_tls = ("tls-port", str(node.port)) in settings
        return Server(
            name=node.name,
            host=node.host,
            port=node.port,
            directory=self.directory,
            bus_port=node.bus_port,
            settings=tuple(settings),
            password=self._password,
            tls=listens_with_tls,
        )

    @property
    def addresses(self) -> set[str]:
        """The addresses that clients may use for this server."""
        settings = dict(self.server.settings)
        hosts = (
            self._node.host,
            settings.get("cluster-announce-ip"),
            settings.get("cluster-announce-hostname"),
        )
        return {str(Endpoint(unquote(host), self._node.port)) for host in hosts if host}

    @property
    def state(self) -> State:
        """The state of the server's process. It is accurate even if a test has sent its own signals."""
        return self.state_in(_snapshot_of([self]))

    def state_in(self, snapshot: process.Snapshot) -> State:
        """Return its state in a snapshot that includes its `pid`."""
        current = self._find_process(snapshot)
        if current is None or not snapshot.is_running(current):
            return "stopped"
        return "paused" if snapshot.is_paused(current) else "running"

    def signal(self, signum: int) -> None:
        """Send it a signal, unless it has exited."""
        snapshot = _snapshot_of([self])
        current = self._find_process(snapshot)
        if current is not None and snapshot.is_running(current):
            process.send_signal(current, signum)

    @property
    def cluster_config(self) -> str:
        """The node lines of its nodes.conf, in the format of CLUSTER NODES. Empty if there is no file."""
        with suppress(OSError):
            text = (self.directory / "nodes.conf").read_text(errors="replace")
            nodes, _, _ = text.partition("\nvars ")
            return nodes
        return ""

    @property
    def saved(self) -> Saved | None:
        """The replication ID and offset at which a fault saved the server's keys.

        This is None if no fault has saved the keys, or if the server may have accepted writes since.
        """
        with suppress(OSError, ValueError):
            history, offset = (self.directory / SAVED_OFFSET).read_text().split()
            return Saved(history=history, offset=int(offset))
        return None

    @property
    def saved_offset(self) -> int | None:
        """The offset in `saved`."""
        saved = self.saved
        return saved.offset if saved else None

    def note_saved(self, saved: Saved | None) -> None:
        """Record that the RDB file has all of the server's keys. Pass None once that is no longer true."""
        (self.directory / SAVED_OFFSET).unlink(missing_ok=True)
        if saved is not None:
            with suppress(OSError):  # if the disk is full, the keys count as not saved
                (self.directory / SAVED_OFFSET).write_text(f"{saved.history} {saved.offset}")

    @property
    def has_all_keys_on_disk(self) -> bool:
        """Whether a fault has saved its keys, or it has an AOF."""
        if self.saved_offset is not None:
            return True
        settings = dict(self.server.settings)
        return settings.get("appendonly") == "yes"

    @property
    def has_keys_on_disk(self) -> bool:
        """Whether the server would start with keys. They may be only the keys of its own last snapshot."""
        if self.has_all_keys_on_disk:
            return True
        return self._keeps_files and self._rdb_file.exists()

    def discard_old_keys(self) -> None:
        """Delete the RDB file if nothing keeps it current, because an old file would bring back deleted keys.

        Even a server without persistence can have an RDB file. Both a fault's SAVE and a full sync write one.
        """
        if self.saved_offset is None and not self._keeps_files:
            self._rdb_file.unlink(missing_ok=True)

    @property
    def _keeps_files(self) -> bool:
        """Whether a restart keeps the server's RDB file even if no fault has saved it."""
        return self.server.keeps_data

    @property
    def _rdb_file(self) -> Path:
        name = dict(self.server.settings).get("dbfilename", "dump.rdb")
        return self.directory / name.strip("\"'")

    def check_ports(self) -> None:
        """Raise NodeFailed if another process has taken one of its ports since it stopped."""
        try:
            check_ports([self.server])  # the imported function, not this method
        except NodeFailed as error:
            hint = "free the port, then retry; a node cannot change its port"
            raise NodeFailed(*(problem.with_hint(hint) for problem in error.problems)) from None

    def start(self) -> None:
        """Start the stopped server from its directory, as the same node. Poll `is_starting` next."""
        self.discard_old_keys()
        prepare_restart(self.directory)
        ipv6.choose_bind(self.server)
        with suppress(OSError):
            self._log_offset = (self.directory / LOG).stat().st_size
        self._launch()

    def is_starting(self) -> bool:
        """After `start`, return True until the server answers. Raises NodeFailed if the server has exited."""
        status = self._exit_status()
        if status is not None:
            problem = launch.exited_problem(self.server, status, self._log_offset)
            raise NodeFailed(problem.with_hint(f"fix that, then retry; its log is {self.directory / LOG}"))
        if self.state == "stopped":  # the new process does not exist yet
            return True
        return not is_answering(self.server)


class _GuardedServer(OwnServer):
    """A server of a throwaway cluster."""

    @property
    def pid(self) -> int | None:
        verb, pid = guardian.read_state(str(self.directory))
        return pid if verb == "started" else None

    def _find_process(self, snapshot: process.Snapshot) -> process.Process | None:
        pid = self.pid
        return None if pid is None else snapshot.identify(pid, self.directory)

    def _launch(self) -> None:
        # Wait until the guardian has noticed the exit of the previous process. Before that, the guardian
        # would ignore the request to start the server.
        deadline = time.monotonic() + _WAIT_SECONDS
        while self.pid is not None and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        with _open_requests(self.directory.parent) as requests:
            # Remove the old state, or `_exit_status` would take the previous exit for that of the new server.
            (self.directory / guardian.STATE).unlink(missing_ok=True)
            os.write(requests, f"start {self._node.port}\n".encode())

    def _exit_status(self) -> int | None:
        verb, status = guardian.read_state(str(self.directory))
        return status if verb == "ended" else None


class _SpawnedServer(OwnServer):
    """A server of `up --spawn`. `key` identifies the record of its cluster."""

    def __init__(
        self, node: Node, password: str | None, key: str, cluster: spawned.SpawnedCluster, command: str | None
    ) -> None:
        endpoint = Endpoint(node.host, node.port)
        self._recorded = next(recorded for recorded in cluster.nodes if recorded.endpoint == endpoint)
        super().__init__(node, self._recorded.directory, password)
        self._key = key
        self._data_kept = cluster.data_kept
        self._server_command = command
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        return self._recorded.process.pid if self._recorded.process else None

    def _find_process(self, snapshot: process.Snapshot) -> process.Process | None:
        return self._recorded.process

    @property
    def _keeps_files(self) -> bool:
        # If the cluster's data is kept, keep the files even if the server's settings turn persistence off.
        return self._data_kept or super()._keeps_files

    def _launch(self) -> None:
        is_binary_known = self._recorded.binary != ""
        binary = Binary(self._recorded.binary) if is_binary_known else find_server(self._server_command)
        with records.lock_record(self._key, wait=_WAIT_SECONDS) as record:
            cluster = spawned.read_cluster(self._key)
            if cluster is None:  # the record has been removed, for example by 'down'
                raise _foreign_error([self.name])

            def write_record(processes: Sequence[process.Process | None]) -> None:
                [started] = processes
                if started is not None:  # if the new process has already died, keep the old one on record
                    self._recorded = self._recorded._replace(process=started)
                updated = self._recorded
                nodes = [updated if node.endpoint == updated.endpoint else node for node in cluster.nodes]
                updated_cluster = cluster._replace(nodes=tuple(nodes))
                record.write(spawned.encode(updated_cluster))

            self._child = launch.relaunch(binary, self.server, write_record)

    def _exit_status(self) -> int | None:
        return self._child.poll() if self._child else None


def server_states(servers: Mapping[str, OwnServer]) -> dict[str, State]:
    """Return the state of each server by name. On macOS, this is much faster than asking each server."""
    snapshot = _snapshot_of(servers.values())
    return {name: server.state_in(snapshot) for name, server in servers.items()}


def running_names(servers: Mapping[str, OwnServer]) -> list[str]:
    """Return the names of the servers that are neither stopped nor paused."""
    return [name for name, state in server_states(servers).items() if state == "running"]


def _snapshot_of(servers: Iterable[OwnServer]) -> process.Snapshot:
    pids = [server.pid for server in servers]
    return process.Snapshot([pid for pid in pids if pid is not None])


def own_servers(
    file: Path, topology: Topology, credentials: Mapping[str, Credential]
) -> dict[str, OwnServer]:
    """Return the server of each node by name. Raises Refused unless clusterboot has started all of them."""
    if directory := throwaway_directory(file):
        servers = _guarded_servers(directory, topology, credentials)
    else:
        servers = _spawned_servers(file, topology, credentials)
    foreign = [name for name in topology.names if name not in servers]
    if foreign:
        raise _foreign_error(foreign)
    return servers


def _guarded_servers(
    directory: Path, topology: Topology, credentials: Mapping[str, Credential]
) -> dict[str, OwnServer]:
    servers: dict[str, OwnServer] = {}
    with _open_requests(directory):  # only to check that the guardian is running
        for node in spawned.local_nodes(topology.nodes):
            server_directory = directory / str(node.port)
            if server_directory.is_dir():
                _, password = credentials[node.name]
                servers[node.name] = _GuardedServer(node, server_directory, password)
    return servers


def _spawned_servers(
    file: Path, topology: Topology, credentials: Mapping[str, Credential]
) -> dict[str, OwnServer]:
    key = spawned.cluster_key(file, topology.all_nodes)
    cluster = spawned.read_cluster(key)
    if cluster is None:
        return {}
    spawned.check_machine(key, cluster)
    # A server that has saved its keys and exited is recorded without a process.
    if all(node.process is None for node in cluster.nodes):
        message = "the servers of this cluster were stopped with 'down --keep-data'."
        raise Refused.of("fault-impossible", message, hint=f"run '{UP} --spawn'")
    recorded_endpoints = {node.endpoint for node in cluster.nodes if node.directory.is_dir()}
    servers: dict[str, OwnServer] = {}
    for node in spawned.local_nodes(topology.nodes):
        if Endpoint(node.host, node.port) in recorded_endpoints:
            _, password = credentials[node.name]
            command = topology.servers.command
            servers[node.name] = _SpawnedServer(node, password, key=key, cluster=cluster, command=command)
    return servers


def needs_healing(file: Path, topology: Topology, credentials: Mapping[str, Credential]) -> bool:
    """Return whether a server is stopped or paused because of a fault.

    In a throwaway cluster, any stopped or paused server counts, whatever the cause.
    """
    with suppress(ClusterbootError):  # raised, for example, if clusterboot did not start the servers
        for server in own_servers(file, topology, credentials).values():
            if server.state == "running":
                continue
            was_saved_by_fault = server.saved_offset is not None
            is_throwaway = isinstance(server, _GuardedServer)
            if was_saved_by_fault or is_throwaway:
                return True
    return False


def _foreign_error(names: Sequence[str]) -> Refused:
    message = f"faults work only on servers that clusterboot started, and {join_few(names)} "
    message += f"{inflect('is', names)} not among them."
    hint = "use a cluster from 'clusterboot run', 'up --spawn', or the pytest fixtures without a topology"
    return Refused.of("not-a-test-cluster", message, hint=hint)


@contextmanager
def _open_requests(directory: Path) -> Iterator[int]:
    """Yield a descriptor for writing to the guardian's FIFO. Raises Refused if no guardian is running."""
    try:
        requests = os.open(directory / guardian.REQUESTS, os.O_WRONLY | os.O_NONBLOCK)
    except OSError as error:
        message = f"the throwaway cluster in {directory} is no longer running: {os_error_text(error)}."
        raise Refused.of("not-a-test-cluster", message, hint="start a new cluster") from None
    try:
        yield requests
    finally:
        os.close(requests)


class FaultLock:
    """Lets one fault at a time change a cluster. The system releases the lock if its holder dies."""

    def __init__(self, servers: Mapping[str, OwnServer]) -> None:
        """Open the lock of the cluster that has these servers."""
        any_server, *_ = servers.values()
        cluster_directory = any_server.directory.parent
        self._descriptor = os.open(cluster_directory / _LOCK_FILE, os.O_CREAT | os.O_RDWR, 0o600)

    def try_acquire(self) -> bool:
        """Take the lock if it is free, and return whether that worked."""
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        """Release the lock, even if this process has forked since."""
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        os.close(self._descriptor)
