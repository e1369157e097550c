"""Start and stop spawned clusters. 'up --spawn' starts their servers, which run until 'down' stops them.

Each cluster has a record, which is a file in the state directory (see `spawned`). The record is first written
before anything starts. The PID of each new process is added before that process becomes a server (see
`launch`). As a result, every running server is on record, even if clusterboot is killed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from clusterboot.base.addresses import Endpoint, is_loopback
from clusterboot.base.command_lines import DOWN
from clusterboot.disk import records
from clusterboot.disk.records import Record
from clusterboot.disk.topology_file import STDIN
from clusterboot.errors import Problem, node_problem, raise_problems
from clusterboot.local import ipv6, process, shutdown, spawn_plan, spawned
from clusterboot.local.binary import Binary, find_server
from clusterboot.local.certificates import prepare_certificates
from clusterboot.local.launch import start
from clusterboot.local.server import SAVED_OFFSET, Server, any_server_answers, is_answering, prepare_restart
from clusterboot.local.settings import with_module_paths
from clusterboot.local.spawn_plan import StartMode
from clusterboot.local.spawned import SpawnedCluster, SpawnedNode
from clusterboot.topology import Topology


class SpawnResult(NamedTuple):
    """The result of `spawn`.

    `names` are the nodes that were started, and `server` is their version, such as "Valkey 9.1.2". Both are
    empty if all servers were already running. `keys_loaded` means that all local servers were restarted with
    their saved keys. `data_kept` means that the keys stay on disk until 'down' runs without --keep-data.
    `warnings` are about running servers that differ from the topology. `certificates` are the files that were
    created for the topology's `tls`. `foreign` are the nodes at whose address some other server answered.
    """

    names: tuple[str, ...] = ()
    server: str = ""
    keys_loaded: bool = False
    data_kept: bool = False
    warnings: tuple[Problem, ...] = ()
    certificates: tuple[Path, ...] = ()
    foreign: tuple[str, ...] = ()


def spawn(
    topology: Topology,
    *,
    file: Path,
    timeout: float,
    passwords: Mapping[str, str],
    check: Callable[[Sequence[Server], Sequence[str]], None] = lambda empty, restarted: None,
) -> SpawnResult:
    """Start and record a local server for each loopback node that does not answer.

    `topology` was read from `file`, and `passwords` maps node names to passwords. If the cluster is still in
    use, a stopped server restarts from its directory as the same node. That is the case if other servers are
    running, if a fault has stopped a server, or if the data is kept (see `SpawnedCluster.in_use`). Otherwise
    all servers start empty.

    `check` can refuse the start by raising an error. Its first argument lists all servers that will start
    empty. Its second argument names the empty servers that restart as existing nodes.

    On any error, the servers that this call started are stopped, and the new ones are also removed. If a
    signal interrupts the call, the servers that are still running stay on record.

    Raises UsageError if a node cannot be spawned or there is no server binary. Raises NodeFailed if a port is
    taken, a server dies, or a previously spawned server does not answer. Raises OutOfTime after `timeout`
    seconds. Raises Refused if the servers were spawned on another machine, or if the record cannot be locked.
    """
    deadline = time.monotonic() + timeout
    spawned.remove_stale_clusters()
    key = spawned.cluster_key(file, topology.all_nodes)
    new_cluster = _new_cluster(topology, file)
    recorded = spawned.read_cluster(key) or new_cluster
    local_nodes = spawned.local_nodes(topology.nodes)
    topology = _resolve_modules(topology, file)
    has_tls = topology.tls is not None
    silent_nodes = [node for node in local_nodes if not any_server_answers(node.host, node.port, tls=has_tls)]
    warnings = spawn_plan.difference_warnings(topology, local_nodes, recorded.nodes, passwords)
    own_endpoints = {node.endpoint for node in recorded.nodes if node.running}
    answering = [node for node in local_nodes if node not in silent_nodes]
    foreign = tuple(node.name for node in answering if Endpoint(node.host, node.port) not in own_endpoints)
    nothing_started = SpawnResult(data_kept=recorded.data_kept, warnings=warnings, foreign=foreign)
    if not silent_nodes:
        return nothing_started
    spawn_plan.check_spawnable(topology, file, silent_nodes, passwords)
    binary = find_server(topology.servers.command)
    with records.lock_record(key, wait=timeout) as record:
        # Read the record again, because another run may have changed it before we got the lock.
        recorded = _reuse_or_discard_cluster(key) or new_cluster
        root = records.make_servers_directory(key)
        ipv6_ports = spawn_plan.ipv6_ports(topology)
        servers = []
        for node in silent_nodes:
            password = passwords.get(node.name)
            server = spawn_plan.server_for(topology, node, root, password, optional=binary.optional_settings)
            if ipv6_ports.isdisjoint(server.ports):
                server = ipv6.with_ipv6(server, binary)
            servers.append(server)
        plan = _checked_plan(servers, recorded)
        if not plan:  # the silent servers have started to answer by now
            return nothing_started
        servers_without_keys = [server for server, mode in plan.items() if mode in ("new", "empty")]
        restarted_empty = [server.name for server, mode in plan.items() if mode == "empty"]
        data_kept = recorded.data_kept or any(server.keeps_data for server in plan)
        try:
            certificates = _prepare_tls(topology, root)
            check(servers_without_keys, restarted_empty)
            # Keep the recorded nodes, but use the current name, file, machine and boot ID.
            cluster = new_cluster._replace(nodes=recorded.nodes, data_kept=data_kept)
            _start(plan, binary, deadline, record, cluster)
        except BaseException:
            _undo_start(plan, record, recorded)
            raise
    started_all_servers = len(plan) == len(local_nodes)
    return SpawnResult(
        names=tuple(server.name for server in plan),
        server=binary.title,
        keys_loaded=recorded.data_kept and started_all_servers,
        data_kept=data_kept,
        warnings=warnings,
        certificates=certificates,
        foreign=foreign,
    )


def _resolve_modules(topology: Topology, file: Path) -> Topology:
    """Return the topology with absolute paths for the modules that are given relative to `file`."""
    config = with_module_paths(topology.servers.config, [file.parent])
    servers = topology.servers._replace(config=config)
    return topology._replace(servers=servers)


def _prepare_tls(topology: Topology, root: Path) -> tuple[Path, ...]:
    """Check or create the servers' certificates, unless the user has set their own. Return the new files."""
    if topology.tls is None:
        return ()
    has_own_certificate = "tls-cert-file" in dict(topology.servers.config)
    if topology.tls.ca and has_own_certificate:
        return ()
    # The dict removes duplicate hosts and keeps their order.
    hosts = dict.fromkeys(node.host for node in topology.nodes if is_loopback(node.host))
    return prepare_certificates(topology.tls, hosts, root)


def _new_cluster(topology: Topology, file: Path) -> SpawnedCluster:
    """Return a new cluster for this machine. The cluster has no servers yet."""
    if str(file) == STDIN:
        default_name = "stdin"
        path = file
    else:
        default_name = file.stem
        path = file.resolve()
    return SpawnedCluster(
        name=topology.name or default_name,
        file=path,
        machine=spawned.machine_name(),
        boot=process.boot_id(),
        nodes=(),
    )


def _reuse_or_discard_cluster(key: str) -> SpawnedCluster | None:
    """Return the recorded cluster if it is in use. Otherwise, remove its directories and return None."""
    cluster = spawned.read_cluster(key)
    spawned.check_machine(key, cluster)
    if cluster is not None and cluster.in_use:
        return cluster
    spawned.remove_data(key)
    return None


def _checked_plan(servers: Sequence[Server], recorded: SpawnedCluster) -> dict[Server, StartMode]:
    """Return the servers to start, and how to start each of them.

    Raises NodeFailed if a running server does not answer, or if a killed server would not load its keys.
    """
    running_by_endpoint = {node.endpoint: node for node in recorded.nodes if node.running}
    plan = spawn_plan.plan_starts(servers, recorded, running_by_endpoint)
    problems = []
    for server in servers:
        if plan[server] == "running" and not is_answering(server):
            node = running_by_endpoint[server.endpoint]
            hint = f"if it is suspended, resume it with 'kill -CONT {node.pid}'; or run '{DOWN}', "
            hint += "which stops all servers in the cluster and deletes their keys"
            problems.append(shutdown.stuck_problem(node, hint))
    raise_problems(problems)
    unsaved = [server for server in servers if plan[server] not in ("running", "saved")]
    spawn_plan.check_aof_enabled(unsaved)
    return {server: mode for server, mode in plan.items() if mode != "running"}


def _start(
    plan: Mapping[Server, StartMode], binary: Binary, deadline: float, record: Record, cluster: SpawnedCluster
) -> None:
    """Start the servers in a plan, recording each server as part of `cluster` before it runs."""
    # The loop removes the plan's servers from this dict, which leaves the nodes that do not change.
    unchanged_by_endpoint = {node.endpoint: node for node in cluster.nodes}
    former_processes = []
    for server in plan:
        former = unchanged_by_endpoint.pop(server.endpoint, None)
        former_processes.append(former.process if former else None)

    def write_record(processes: Iterable[process.Process | None]) -> None:
        planned_nodes = [
            SpawnedNode(
                name=server.name,
                host=server.host,
                port=server.port,
                directory=server.directory,
                process=child,
                binary=binary.path,
                version=binary.title,
            )
            for server, child in zip(plan, processes, strict=True)
        ]
        updated = cluster._replace(nodes=(*unchanged_by_endpoint.values(), *planned_nodes))
        record.write(spawned.encode(updated))

    for server, mode in plan.items():
        prepare_restart(server.directory)
        # Once the server runs again, the keys that a fault saved may no longer be the latest.
        (server.directory / SAVED_OFFSET).unlink(missing_ok=True)
        # A new server counts as killed too, because it has not saved any keys either.
        spawn_plan.link_saved_keys(binary, server, killed=mode != "saved")
    # Keep the old PIDs on record until the new processes exist. An old PID shows that its server was killed.
    # Without the PID, a later run could assume that the server had saved its keys.
    write_record(former_processes)
    start(binary, list(plan), timeout=deadline - time.monotonic(), record=write_record)


def _undo_start(plan: Iterable[Server], record: Record, former: SpawnedCluster) -> None:
    """Undo a failed start by restoring the record of the `former` cluster.

    If any of the plan's servers is still running, the record stays as it is. That happens if a signal arrived
    after all servers had answered.
    """
    endpoints = {server.endpoint for server in plan}
    current = spawned.read_cluster(record.key)
    if current is not None:
        planned = [node for node in current.nodes if node.endpoint in endpoints]
        if any(node.running for node in planned):
            return
    if former.nodes:
        record.write(spawned.encode(former))
    else:  # the failed start was creating a new cluster
        spawned.remove_data(record.key)
        record.delete()


def stop(
    key: str | None, *, wait: float, save_timeout: float | None = None
) -> tuple[tuple[str, ...], tuple[str, ...]] | None:
    """Stop the spawned cluster with this key, and remove its data directories and its record.

    If `save_timeout` is set, the servers get that many seconds to write their keys to disk and exit. In that
    case nothing is removed, and a later `spawn` restarts the servers with those keys.

    Returns two tuples of names: the nodes that this call stopped, and the nodes that had already exited.
    Returns None if there is no such cluster. Waits up to `wait` seconds if another clusterboot process is
    using the cluster.

    Raises NodeFailed if a server does not stop. That server stays on record. Raises Refused for the same
    reasons as `records.lock_record` and `shutdown.stop_order`.
    """
    # Return before taking the lock, which would needlessly create the state directory.
    if key is None or records.read(key) is None:
        return None
    with records.lock_record(key, wait=wait) as record:
        cluster = spawned.read_cluster(key)
        if cluster is None:
            return None
        spawned.check_machine(key, cluster)
        running = [node for node in cluster.nodes if node.running]
        if save_timeout is None:
            _terminate(running)
            spawned.remove_data(key)
            record.delete()
        else:
            _save(record, cluster, running, deadline=time.monotonic() + save_timeout)
    stopped = tuple(node.name for node in running)
    exited = tuple(node.name for node in cluster.nodes if node not in running)
    return stopped, exited


def _terminate(running: Sequence[SpawnedNode]) -> None:
    name_by_process = {node.process: node.name for node in running if node.process is not None}
    survivors = process.terminate(list(name_by_process))
    problems = []
    for survivor in survivors:
        name = name_by_process[survivor]
        message = f"{name}: the server (process {survivor.pid}) did not stop."
        hint = f"kill it manually, then run '{DOWN}' again"
        problems.append(node_problem("server-not-stopped", message, name, hint=hint))
    raise_problems(problems)


def _save(record: Record, cluster: SpawnedCluster, running: Sequence[SpawnedNode], deadline: float) -> None:
    """Stop the servers and save their keys. Even if this fails, a later `spawn` never deletes those keys."""
    others_died = len(running) < len(cluster.nodes)
    replicas, primaries = shutdown.stop_order(running, others_died=others_died)
    record.write(spawned.encode(cluster._replace(data_kept=True)))
    try:
        for group in (replicas, primaries):
            shutdown.save_and_stop(group, deadline)
    finally:
        saved = [node for node in running if shutdown.exited_cleanly(node)]
        # Record the saved nodes without a process. That tells `spawn_plan.plan_starts` that they have saved.
        nodes = tuple(node._replace(process=None) if node in saved else node for node in cluster.nodes)
        record.write(spawned.encode(cluster._replace(data_kept=True, nodes=nodes)))
