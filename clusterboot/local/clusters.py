"""Start and stop spawned clusters: the servers that 'up --spawn' starts, on record until 'down' stops them.

The record is written before anything starts, and again with the pid of each process before it becomes a
server (`launch`). So every server that runs is on record, even if clusterboot is killed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from clusterboot.command_lines import DOWN
from clusterboot.disk import records
from clusterboot.disk.records import Record
from clusterboot.disk.topology_file import STDIN
from clusterboot.errors import NodeFailed, Problem, node_problem
from clusterboot.local import process, shutdown, spawn_plan, spawned
from clusterboot.local.binary import Binary, find_server
from clusterboot.local.launch import start
from clusterboot.local.server import PIDFILE, Server, answers, any_server_answers
from clusterboot.local.spawn_plan import Start
from clusterboot.local.spawned import SpawnedCluster, SpawnedNode
from clusterboot.topology import Topology


class Spawned(NamedTuple):
    """The nodes that `spawn` has started a server for, and that, such as "Valkey 9.1.2"; none if all had one.

    `loaded`: all local servers have the keys that were saved. `kept`: only a plain 'down' deletes their keys.
    `warnings` are about running ones that differ from the topology.
    """

    names: tuple[str, ...] = ()
    server: str = ""
    loaded: bool = False
    kept: bool = False
    warnings: tuple[Problem, ...] = ()


def spawn(
    topology: Topology,
    *,
    file: Path,
    timeout: float,
    passwords: Mapping[str, str],
    check: Callable[[Sequence[Server], Sequence[str]], None] = lambda empty, restarted: None,
) -> Spawned:
    """Start a local server for each loopback node that does not answer, and record them.

    `topology` was read from `file`; `passwords` are by node name. While other servers of the cluster run, one
    that died restarts as the same node, from its folder. So do all of a cluster that is kept; otherwise all
    start empty. `check` may refuse the servers that start empty, of which some are `restarted`. On any error,
    whatever this call started is stopped, and removed if it was new; after a signal, what still runs is on
    record.

    Raises UsageError for what cannot be spawned or when there is no server; NodeFailed when a port is taken,
    a server dies, or an earlier spawned one does not answer; OutOfTime after `timeout` seconds; Refused for
    servers of another machine, and as in `clusterboot.disk.records.locked`.
    """
    end = time.monotonic() + timeout
    spawned.sweep()
    key = spawned.key_of(file, topology.reached)
    new = _new_cluster(topology, file)
    recorded = spawned.read_cluster(key) or new
    local = spawned.local_nodes(topology.nodes)
    silent = [node for node in local if not any_server_answers(node.host, node.port)]
    warnings = spawn_plan.differences(topology, local, recorded.nodes, passwords)
    unchanged = Spawned(kept=recorded.kept, warnings=warnings)
    if not silent:
        return unchanged
    spawn_plan.check_spawnable(topology, silent, passwords)
    binary = find_server(topology.servers.command)
    with records.locked(key, wait=timeout) as record:
        recorded = _in_use(key) or new
        root = records.make_servers_folder(key)
        servers = [
            spawn_plan.server_for(topology, node, root, passwords.get(node.name), binary.optional_settings)
            for node in silent
        ]
        plan = _plan(servers, recorded)
        if not plan:
            return unchanged
        empty = [server for server, start in plan.items() if start in ("new", "empty")]
        kept = recorded.kept or any(server.keeps_data for server in plan)
        try:
            check(empty, [server.name for server in empty if plan[server] == "empty"])
            _start(plan, binary, end, record, new._replace(nodes=recorded.nodes, kept=kept))
        except BaseException:
            _undo(plan, record, recorded)
            raise
    names = tuple(server.name for server in plan)
    loaded = recorded.kept and len(plan) == len(local)
    return unchanged._replace(names=names, server=binary.title, loaded=loaded, kept=kept)


def _new_cluster(topology: Topology, file: Path) -> SpawnedCluster:
    """Return a cluster of this machine that has no servers yet."""
    name, path = ("stdin", file) if str(file) == STDIN else (file.stem, file.resolve())
    return SpawnedCluster(topology.name or name, path, spawned.machine(), process.boot(), ())


def _in_use(key: str) -> SpawnedCluster | None:
    """Return the cluster on record if it is in use; otherwise remove the folders that are left of it."""
    cluster = spawned.read_cluster(key)
    spawned.check_machine(key, cluster)
    if cluster is not None and cluster.in_use:
        return cluster
    spawned.remove(key)
    return None


def _plan(servers: Sequence[Server], recorded: SpawnedCluster) -> dict[Server, Start]:
    """Return the servers that have to start, and how.

    Raises NodeFailed for servers that run but do not answer, and for keys that would not be loaded.
    """
    running = {node.endpoint: node for node in recorded.nodes if node.running}
    plan = spawn_plan.plan_starts(servers, recorded, running)
    problems = []
    for server in servers:
        if plan[server] == "running" and not answers(server):
            node = running[server.endpoint]
            hint = f"resume it with 'kill -CONT {node.pid}' if it is stopped; or run '{DOWN}', "
            hint += "which ends all servers of its cluster and deletes their keys"
            problems.append(shutdown.stuck(node, hint))
    if problems:
        raise NodeFailed(*problems)
    spawn_plan.check_logs(server for server in servers if plan[server] not in ("running", "saved"))
    return {server: start for server, start in plan.items() if start != "running"}


def _start(
    plan: Mapping[Server, Start], binary: Binary, end: float, record: Record, cluster: SpawnedCluster
) -> None:
    """Start the servers of a plan, each on record as part of `cluster` before it runs."""
    others = {node.endpoint: node for node in cluster.nodes}
    former = [others.pop(server.endpoint, None) for server in plan]

    def write(processes: Iterable[process.Process | None]) -> None:
        nodes = [
            SpawnedNode(server.name, *server.endpoint, server.folder, child, binary.path, binary.title)
            for server, child in zip(plan, processes, strict=True)
        ]
        record.write(spawned.encode(cluster._replace(nodes=(*others.values(), *nodes))))

    for server, keys in plan.items():
        # `decode` may read it after a crash, and must find the pid of the new server only.
        (server.folder / PIDFILE).unlink(missing_ok=True)
        spawn_plan.load_saved(binary, server, killed=keys != "saved")
    # Until there are new processes, the record says which servers were killed.
    write(node and node.process for node in former)
    start(binary, list(plan), timeout=end - time.monotonic(), record=write)


def _undo(plan: Iterable[Server], record: Record, former: SpawnedCluster) -> None:
    """Put back the `former` cluster on record, unless the servers of a plan run.

    They do if a signal came when all of them answered: then they stay, on record.
    """
    endpoints = {server.endpoint for server in plan}
    cluster = spawned.read_cluster(record.key)
    if cluster is not None and any(node.running for node in cluster.nodes if node.endpoint in endpoints):
        return
    if former.nodes:
        record.write(spawned.encode(former))
    else:
        spawned.remove(record.key)
        record.delete()


def stop(
    key: str | None, *, wait: float, save: float | None = None
) -> tuple[tuple[str, ...], tuple[str, ...]] | None:
    """Stop the spawned cluster with this key, and remove the folders of its servers and its record.

    With `save`, the servers write their keys to disk first, within that number of seconds. Then nothing is
    removed, and `spawn` starts the servers again with these keys.

    Returns the names of the nodes whose servers it stopped, and of those that had ended before; None if there
    is no such cluster. Waits up to `wait` seconds for another clusterboot that works on it. Raises NodeFailed
    when a server does not end (it stays on record), Refused as in `records.locked` and `shutdown.in_order`.
    """
    # Without a record, the lock would create the state folder.
    if key is None or records.read(key) is None:
        return None
    with records.locked(key, wait=wait) as record:
        cluster = spawned.read_cluster(key)
        if cluster is None:
            return None
        spawned.check_machine(key, cluster)
        running = [node for node in cluster.nodes if node.running]
        if save is None:
            _end(running)
            spawned.remove(key)
            record.delete()
        else:
            _save(record, cluster, running, time.monotonic() + save)
    gone = tuple(node.name for node in cluster.nodes if node not in running)
    return tuple(node.name for node in running), gone


def _end(running: Sequence[SpawnedNode]) -> None:
    names = {node.process: node.name for node in running if node.process is not None}
    problems = []
    for survivor in process.end(names):
        name = names[survivor]
        message = f"{name}: its server (process {survivor.pid}) does not end."
        hint = f"kill it yourself, then run '{DOWN}' again"
        problems.append(node_problem("server-not-stopped", message, name, hint=hint))
    if problems:
        raise NodeFailed(*problems)


def _save(record: Record, cluster: SpawnedCluster, running: Sequence[SpawnedNode], end: float) -> None:
    """Stop servers with their keys on disk. Even if this fails, no later `spawn` removes these keys."""
    groups = shutdown.in_order(running, ended=len(running) < len(cluster.nodes))
    record.write(spawned.encode(cluster._replace(kept=True)))
    try:
        for group in groups:
            shutdown.save_and_end(group, end)
    finally:
        saved = list(filter(shutdown.has_saved, running))
        nodes = tuple(node._replace(process=None) if node in saved else node for node in cluster.nodes)
        record.write(spawned.encode(cluster._replace(kept=True, nodes=nodes)))
