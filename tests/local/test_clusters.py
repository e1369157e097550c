"""Spawned clusters are recorded and reused, and only their own servers are stopped."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.cli.commands import up
from clusterboot.cli.process import interrupted_error
from clusterboot.cli.shell import Shell
from clusterboot.disk import records
from clusterboot.errors import NodeFailed, Refused, UsageError
from clusterboot.local import clusters, process, shutdown
from clusterboot.local.binary import Binary, find_server
from clusterboot.local.process import Process
from clusterboot.local.server import Server
from clusterboot.local.spawn_plan import link_saved_keys, plan_starts, server_for
from clusterboot.local.spawned import (
    SpawnedCluster,
    SpawnedNode,
    cluster_key,
    encode,
    machine_name,
    record_key_by_name,
    remove_stale_clusters,
    spawned_clusters,
)
from clusterboot.topology.model import Announce, Auth, Node, Tls, Topology
from clusterboot.topology.model import Servers as Settings
from tests.harness import servers as harness
from tests.harness.cli import clusterboot, environment, run
from tests.harness.marked import wait_until
from tests.harness.resp import call
from tests.harness.servers import Servers, free_ports
from tests.local.processes import fake, left_running

Make = Callable[..., Topology]


@pytest.fixture
def make(any_server: str) -> Make:
    """Make a topology of nodes on free ports."""

    def topology(count: int, command: Path | None = None) -> Topology:
        nodes = tuple(Node(f"127.0.0.1:{port}", "127.0.0.1", port) for port in free_ports(count))
        return Topology(nodes, servers=Settings(str(command or harness.binary(any_server))))

    return topology


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "orders.yaml"
    path.touch()
    return path


def spawn(
    topology: Topology, file: Path, timeout: float = 20, password: str = ""
) -> tuple[tuple[str, ...], str]:
    passwords = dict.fromkeys(names(topology), password) if password else {}
    return clusters.spawn(topology, file=file, timeout=timeout, passwords=passwords)[:2]


def stop(topology: Topology, file: Path) -> tuple[tuple[str, ...], tuple[str, ...]] | None:
    return clusters.stop(cluster_key(file, topology.nodes), wait=5)


def keep(topology: Topology, file: Path) -> tuple[tuple[str, ...], tuple[str, ...]] | None:
    return clusters.stop(cluster_key(file, topology.nodes), wait=5, save_timeout=20)


def the_cluster() -> SpawnedCluster:
    (cluster,), problems = spawned_clusters()
    assert problems == ()
    return cluster


def names(topology: Topology) -> tuple[str, ...]:
    return tuple(node.name for node in topology.nodes)


def node_id(node: Node) -> str:
    return str(call(node.address, "CLUSTER", "MYID"))


def kill(node: SpawnedNode) -> None:
    os.kill(node.process.pid, signal.SIGKILL)
    wait_until(lambda: not process._exists(node.process), "the server is gone")


def put(file: Path, /, *processes: Process | None, **change: Any) -> None:
    """Write the record of a cluster spawned for `file`, with one node per process."""
    nodes = tuple(
        SpawnedNode(f"127.0.0.1:{port}", "127.0.0.1", port, Path(), server, "valkey-server", "Valkey 9.1.2")
        for port, server in enumerate(processes, 1)
    )
    data = encode(SpawnedCluster(file.stem, file, machine_name(), process.boot_id(), nodes)) | change
    with records.lock_record(str(file), wait=0) as record:
        record.write(data)


ENDED = Process(2**22 + 1, "1", process.boot_id(), Path("/"))
ONE = Topology((Node("127.0.0.1:1", "127.0.0.1", 1),))


@pytest.mark.parametrize(
    ("recorded", "kept", "log", "running", "start"),
    [
        ([], False, "no", False, "new"),
        ([], True, "yes", False, "new"),
        ([ENDED], False, "no", True, "running"),
        ([ENDED], True, "yes", True, "running"),
        ([ENDED], False, "no", False, "empty"),
        ([ENDED], True, "no", False, "empty"),
        ([ENDED], True, "yes", False, "written"),
        ([None], True, "no", False, "saved"),
        ([None], True, "yes", False, "saved"),
        # A run was killed before it started this node.
        ([None], False, "no", False, "empty"),
    ],
)
def test_how_a_server_starts_depends_on_what_is_on_record(
    recorded: list[Process | None], kept: bool, log: str, running: bool, start: str
) -> None:
    nodes = tuple(SpawnedNode("a", "127.0.0.1", 1, Path(), process, "", "") for process in recorded)
    cluster = SpawnedCluster("orders", Path(), "", "", nodes, kept)
    server = Server("a", "127.0.0.1", 1, Path(), settings=(("appendonly", log),))
    added = replace(server, port=2)
    plan = plan_starts([added, server], cluster, {server.endpoint} if running else ())
    assert list(plan.items()) == [(added, "new"), (server, start)]


@pytest.mark.parametrize("version", ["6.2", "7.0"])
@pytest.mark.parametrize(
    ("old", "new", "log", "loads"),
    [
        ({}, {}, "", "dump.rdb"),
        ({}, {}, "appendonlydir/appendonly.aof.manifest", "dump.rdb"),
        ({"dbfilename": "a"}, {"dbfilename": '"b"'}, "", "b"),
        ({"dbfilename": "a"}, {"appendonly": "yes"}, "", "appendonly.aof"),
        ({}, {"appendonly": '"yes"', "appendfilename": "log"}, "log", "log"),
        ({"appendonly": "yes"}, {"appendonly": "yes"}, "appendonly.aof", None),
        # Redis 6.2 does not know about the directory where Redis 7 keeps its files.
        (
            {"appendonly": "yes"},
            {"appendonly": "yes"},
            "appendonlydir/appendonly.aof.manifest",
            {"6.2": "appendonly.aof"},
        ),
        ({"appendonly": "yes"}, {"appendonly": "yes", "appenddirname": "logs"}, "", "appendonly.aof"),
        # A killed run left an empty config file.
        (None, {"appendonly": "yes"}, "appendonly.aof", "appendonly.aof"),
    ],
)
def test_saved_keys_are_loaded_whatever_the_files_are_called_now(
    old: dict[str, str] | None,
    new: dict[str, str],
    log: str,
    loads: str | dict[str, str] | None,
    version: str,
    tmp_path: Path,
) -> None:
    """Otherwise a server would start empty and overwrite the saved keys when it stops."""
    server = Server("a", "127.0.0.1", 1, tmp_path, settings=tuple((old or {}).items()))
    server.write_config()
    if old is None:
        (tmp_path / "server.conf").write_text("")
    saved = tmp_path / (old or {}).get("dbfilename", "dump.rdb")
    saved.write_text("saved")
    if log:
        (tmp_path / log).parent.mkdir(exist_ok=True)
        (tmp_path / log).write_text("old")
    server = replace(server, settings=tuple(new.items()))
    link_saved_keys(Binary("redis-server", "Redis", version), server, killed=False)
    if file := loads.get(version) if isinstance(loads, dict) else loads:
        assert (tmp_path / file).read_text() == "saved"
        assert log == file or not (tmp_path / log).is_file(), "an old one would be loaded later"
    else:
        assert (tmp_path / log).read_text() == "old"
    assert saved.read_text() == "saved"  # a server that fails to start has not written its config file


def test_the_append_only_file_of_a_killed_server_stays(tmp_path: Path) -> None:
    """The append-only file may have been enabled with CONFIG SET."""
    server = Server("a", "127.0.0.1", 1, tmp_path)
    server.write_config()
    (tmp_path / "dump.rdb").write_text("saved")
    (log := tmp_path / "appendonly.aof").write_text("newer")
    server = replace(server, settings=(("appendonly", "yes"),))
    link_saved_keys(Binary("redis-server", "Redis", "6.2"), server, killed=True)
    assert log.read_text() == "newer"


def test_servers_are_reused_restarted_added_and_stopped_without_leftovers(
    server_kind: str, file: Path, state_folder: Path
) -> None:
    command = harness.binary(server_kind)
    nodes = tuple(Node(f"n{port}", "127.0.0.1", port) for port in free_ports(3))
    topology = Topology(nodes, servers=Settings(command))
    smaller = topology._replace(nodes=nodes[:2])
    title = find_server(command).title
    assert stop(topology, file) is None
    assert not state_folder.exists()

    assert spawn(smaller, file) == (names(smaller), title)
    assert (the_cluster().name, the_cluster().file) == ("orders", file)
    first, second = map(node_id, smaller.nodes)
    assert spawn(smaller, file) == ((), "")

    # A server that died restarts as the same node while others are running.
    kill(the_cluster().nodes[0])
    assert [node.running for node in the_cluster().nodes] == [False, True]
    assert spawn(smaller, file) == ((nodes[0].name,), title)

    # Either the new servers start alongside the existing ones, or nothing changes.
    record = records.read(str(file))
    taken = nodes[2].port
    with (
        socket.create_server(("127.0.0.1", taken)),
        pytest.raises(NodeFailed, match=f"port {taken} is in use"),
    ):
        spawn(topology, file)
    assert records.read(str(file)) == record
    assert spawn(topology, file)[0] == names(topology)[2:]
    assert [node_id(node) for node in smaller.nodes] == [first, second]

    kill(next(node for node in the_cluster().nodes if node.name == nodes[1].name))
    done = stop(topology, file)
    assert (set(done[0]), done[1]) == ({nodes[0].name, nodes[2].name}, (nodes[1].name,))
    assert left_running(state_folder) == []
    assert [path.name for path in sorted(state_folder.rglob("*"))] == ["servers", "spawned"]
    assert spawned_clusters() == ((), ())


def test_servers_have_what_the_file_says(make: Make, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They get a password (not recorded), an announced address, and the marker that CI runners look for."""
    monkeypatch.setenv("RUNNER_TRACKING_ID", "github_1")
    topology = make(2)
    announced, local = topology.nodes
    announced = announced._replace(
        announce=Announce("203.0.113.7", 30001, 40001), auth=Auth(password_env="PW")
    )
    topology = topology._replace(nodes=(announced, local._replace(host="localhost")))
    spawn(topology, file, password="s3cret")
    assert "NOAUTH" in call(announced.address, "CLUSTER", "INFO")
    assert call(f"127.0.0.1:{local.port}", "PING", password="s3cret") == "PONG"
    assert "203.0.113.7:30001@40001" in call(announced.address, "CLUSTER", "NODES", password="s3cret")
    assert "s3cret" not in json.dumps(records.read(str(file)))
    assert spawn(topology, file, password="s3cret") == ((), "")

    first, second = the_cluster().nodes
    if sys.platform == "linux":
        running = Path(f"/proc/{first.process.pid}")
        assert "RUNNER_TRACKING_ID=github_1" in (running / "environ").read_text()
        assert f"--port\0{first.port}\0" in (running / "cmdline").read_text()

    def warnings(topology: Topology) -> list[str]:
        passwords = dict.fromkeys(names(topology), "s3cret")
        spawned = clusters.spawn(topology, file=file, timeout=20, passwords=passwords)
        return [warning.message for warning in spawned.warnings]

    with (second.directory / "server.conf").open("a") as config:
        config.write(
            "cluster-bus-port-protected-mode no\n"
        )  # as in `with_unprotected_bus`, for the next Redis
    assert warnings(topology) == []
    titled = topology.servers._replace(config=(("set-proc-title", "yes"),))
    assert "(set-proc-title)" in warnings(topology._replace(servers=titled))[0]

    # A server that was restarted by hand, possibly with another version, still belongs to the cluster.
    kill(first)
    command = (first.binary, "server.conf")
    by_hand = subprocess.Popen(command, cwd=first.directory, stdout=subprocess.DEVNULL)
    try:
        wait_until(lambda: the_cluster().nodes[0].running, "the server is found")
        assert [node.version for node in the_cluster().nodes] == ["", first.version]
        [message] = warnings(topology._replace(servers=Settings("/bin/true")))
        assert message.startswith(
            f"1 spawned server runs {first.binary}, but servers.command is now /bin/true"
        )
        assert stop(topology, file) == (names(topology), ())
    finally:
        by_hand.kill()
        by_hand.wait()


@pytest.mark.parametrize(
    ("binary", "settings"),
    [
        (Binary("", "Valkey", "9.1.2"), {"cluster-announce-ip", "set-proc-title"}),
        (Binary("", "Redis", "6.0.16"), {"cluster-announce-ip"}),
        (Binary("", "Redis", "3.2.0"), set()),
        (Binary("keydb-server"), {"cluster-announce-ip"}),  # a fork of an older one
    ],
)
def test_a_server_gets_no_setting_that_it_does_not_know(binary: Binary, settings: set[str]) -> None:
    server = server_for(ONE, ONE.nodes[0], Path(), None, binary.optional_settings)
    assert set(dict(server.settings)) == settings


@pytest.mark.parametrize("log", ["no", "yes"])
def test_when_no_server_runs_all_start_empty_unless_they_write_to_disk(
    log: str, make: Make, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    topology = make(1)
    topology = topology._replace(servers=topology.servers._replace(config=(("appendonly", log),)))
    spawn(topology, file)
    former_id = node_id(topology.nodes[0])
    kill(node := the_cluster().nodes[0])
    start = clusters.start

    def on_record(*args: Any, **options: Any) -> None:
        # If this run is killed now, the next run must know which server was killed earlier.
        assert the_cluster().nodes[0].process == (node.process if log == "yes" else None)
        start(*args, **options)

    monkeypatch.setattr(clusters, "start", on_record)
    assert spawn(topology, file)[0] == names(topology)
    assert (node_id(topology.nodes[0]) == former_id) == (log == "yes")
    stop(topology, file)


def test_keys_that_are_kept_outlive_all_but_a_plain_down(
    any_server: str, file: Path, state_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The keys survive whatever happens to the servers, the machine and the settings in between."""
    [port] = free_ports(1)
    node = Node(f"127.0.0.1:{port}", "127.0.0.1", port)
    topology = Topology((node,), servers=Settings(harness.binary(any_server)))
    spawn(topology, file, password="s3 'cret\"")
    own_id = call(node.address, "CLUSTER", "MYID", password="s3 'cret\"")

    def ask(*command: str, password: str = "other") -> object:
        return call(node.address, *command, password=password)

    ask("CLUSTER", "ADDSLOTS", *map(str, range(16384)), password="s3 'cret\"")
    wait_until(lambda: ask("SET", "key", "value", password="s3 'cret\"") == "OK", "the key is written")

    # A server that cannot write to disk keeps running.
    in_the_way = the_cluster().nodes[0].directory / f"temp-{the_cluster().nodes[0].process.pid}.rdb"
    in_the_way.mkdir()
    with pytest.raises(NodeFailed, match="has not saved its keys: ERR "):
        keep(topology, file)
    assert ask("GET", "key", password="s3 'cret\"") == "value"
    in_the_way.rmdir()
    assert keep(topology, file) == (names(topology), ())
    assert left_running(state_folder) == []
    assert keep(topology, file) == ((), names(topology))

    # Simulate a reboot and a crash, with a server that reads only its append-only file.
    monkeypatch.setattr(process, "boot_id", lambda: "the next")
    remove_stale_clusters()
    spawn(topology, file, password="other")
    kill(the_cluster().nodes[0])
    changed = topology._replace(servers=topology.servers._replace(config=(("appendonly", '"YES"'),)))
    assert spawn(changed, file, password="other")[0] == names(topology)
    assert (ask("CLUSTER", "MYID"), ask("DBSIZE")) == (own_id, 1)

    # The append-only file is newer than the snapshot, no matter who enabled it.
    keep(changed, file)
    spawn(topology, file, password="other")
    ask("CONFIG", "SET", "appendonly", "yes")
    wait_until(lambda: ask("SET", "other", "value") == "OK", "the other key is written")
    wait_until(lambda: "aof_rewrite_in_progress:0" in str(ask("INFO", "persistence")), "the file is there")
    kill(the_cluster().nodes[0])
    spawn(changed, file, password="other")
    wait_until(lambda: ask("DBSIZE") == 2, "both are loaded")

    # Keys that were kept once also survive a crash.
    kill(the_cluster().nodes[0])
    with pytest.raises(NodeFailed, match="they exist only in its append-only file"):
        spawn(topology, file, password="other")
    spawn(changed, file, password="other")
    assert (ask("CLUSTER", "MYID"), ask("DBSIZE")) == (own_id, 2)
    stop(topology, file)
    assert [path.name for path in sorted(state_folder.rglob("*"))] == ["servers", "spawned"]


def test_up_says_that_keys_were_kept_and_how_they_stay(
    make: Make, file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    [node] = (topology := make(1)).nodes
    file.write_text(
        f"version: 1\nnodes: ['{node.address}']\nservers: {{command: {topology.servers.command}}}\n"
    )
    for kept in (False, True):
        started = run("up", file, "--spawn").err.partition("\n")[0]
        assert started.startswith("started 1 local server")
        assert ("with the saved keys" in started) == kept
        assert "1 spawned server stopped, its key" in run("down", file, "--keep-data").out

    def interrupt(work: Coroutine[object, object, object]) -> None:
        work.close()
        raise interrupted_error(signal.SIGINT)

    monkeypatch.setattr(up, "run_async", interrupt)
    up.up(Shell(json=True), file, spawn=True)
    [error] = json.loads(capsys.readouterr().out)["errors"]
    assert f"'clusterboot down {file} --keep-data' stops the local servers" in error["hint"]
    run("down", file)


def test_a_server_that_is_killed_while_it_saves_has_not_saved(
    make: Make, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    topology, send = make(1), shutdown.send
    spawn(topology, file)

    def and_die(endpoint: Endpoint, folder: Path, command: str, timeout: float) -> socket.socket:
        saves = command == "SHUTDOWN SAVE"
        connection = send(endpoint, folder, "PING" if saves else command, timeout)
        if saves:
            kill(the_cluster().nodes[0])
        return connection

    monkeypatch.setattr(shutdown, "send", and_die)
    with pytest.raises(NodeFailed, match="has not saved its keys: it was killed"):
        keep(topology, file)
    stop(topology, file)


@pytest.mark.parametrize(
    ("replies", "ended", "outcome"),
    [
        (("role:master", "role:slave", "role:master"), True, "b, a c"),
        (("role:master", "role:slave\nmaster_link_status:down"), False, "b, a"),
        (("role:master", "role:slave\nmaster_link_status:down"), True, "b .* may have the only copy of them"),
        (("role:master", "role:master\nloading:1"), False, "b .* still loading"),
        (("role:master", "-LOADING Redis is loading the dataset in memory"), False, "b .* still loading"),
        (("role:master", "-BUSY … call SCRIPT KILL or SHUTDOWN NOSAVE."), False, "b .* busy with a script"),
        (("role:master", "-NOAUTH Authentication required."), False, "b .*: NOAUTH Authentication required"),
        (("role:master", ""), False, "b does not answer"),
    ],
)
def test_replicas_end_first_unless_keys_would_be_lost(
    replies: tuple[str, ...], ended: bool, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = [SpawnedNode(name, "127.0.0.1", 1, Path(name), None, "", "") for name in "abc"[: len(replies)]]
    answers = {
        node.name: f"config_file:{node.directory.resolve()}/server.conf\n{reply}"
        if reply[:1].isalpha()
        else reply
        for node, reply in zip(nodes, replies, strict=True)
    }
    monkeypatch.setattr(shutdown, "send", lambda _, folder, *__: folder.name)
    monkeypatch.setattr(shutdown, "read_reply", answers.get)
    if "," in outcome:
        order = shutdown.stop_order(nodes, others_died=ended)
        assert ", ".join(" ".join(node.name for node in group) for group in order) == outcome
    else:
        with pytest.raises((NodeFailed, Refused), match=outcome):
            shutdown.stop_order(nodes, others_died=ended)


def test_a_stopped_process_is_reported_not_restarted_and_down_ends_it(
    make: Make, file: Path, state_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    topology = make(1)
    spawn(topology, file)
    stuck = the_cluster().nodes[0].process
    os.kill(stuck.pid, signal.SIGSTOP)
    with pytest.raises(
        NodeFailed, match=rf"but its spawned server is running \(process {stuck.pid}\)\."
    ) as caught:
        spawn(topology, file)
    assert f"'kill -CONT {stuck.pid}'" in str(caught.value.problems[0].hint)
    monkeypatch.setattr(shutdown, "_INFO_SECONDS", 0.1)
    with pytest.raises(NodeFailed, match="does not answer"):
        keep(topology, file)
    assert not the_cluster().data_kept
    assert stop(topology, file) == (names(topology), ())
    assert left_running(state_folder) == []


def test_spawns_at_the_same_time_start_each_server_once_and_leave_those_of_others_alone(
    make: Make, file: Path, any_server: str, servers: Callable[..., Servers]
) -> None:
    topology = make(3)
    foreign = servers(any_server, 1, ports=[topology.nodes[0].port], password="foreign")
    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(lambda _: spawn(topology, file), range(3)))
    assert sorted(started for started, _ in results) == [(), (), names(topology)[1:]]
    assert stop(topology, file) == (names(topology)[1:], ())
    assert foreign.call(0, "PING") == "PONG"


SPAWN = """
import os, signal
from pathlib import Path
from clusterboot.cli.process import catch_signals
from clusterboot.local import clusters, launch, process
from clusterboot.topology.model import *
catch_signals()
def then_die(work, calls=1):
    def done(*args, **options):
        nonlocal calls
        result, calls = work(*args, **options), calls - 1
        if calls == 0:
            os.kill(os.getpid(), {number})
        return result
    return done
{fault}
nodes = tuple(Node(name, "127.0.0.1", int(name.partition(":")[2])) for name in {names})
topology = Topology(nodes, servers=Servers({command!r}))
clusters.spawn(topology, file=Path({file!r}), timeout=60, passwords={{}})
"""
# The points at which a signal arrives.
EXISTS = "process.identify = then_die(process.identify, calls=2)  # of the second server"
ANSWERS = "clusters.start = then_die(clusters.start)"
UNRECORDED = """
start = clusters.start
def unrecorded(*args, record, **options):
    start(*args, **options, record=lambda processes: None)
clusters.start = then_die(unrecorded)
"""


def spawning(
    topology: Topology, file: Path, fault: str = "", number: int = signal.SIGKILL
) -> subprocess.Popen[bytes]:
    """Spawn in a separate process, which gets a signal at the point given by `fault`."""
    code = SPAWN.format(
        fault=fault,
        number=int(number),
        names=names(topology),
        command=topology.servers.command,
        file=str(file),
    )
    return subprocess.Popen([sys.executable, "-c", code], env=environment(), stderr=subprocess.DEVNULL)


def test_servers_without_a_recorded_pid_are_found(make: Make, file: Path, state_folder: Path) -> None:
    """A killed run of an earlier version leaves such servers behind."""
    topology = make(2)
    assert spawning(topology, file, UNRECORDED).wait(60) == -signal.SIGKILL
    assert [node.running for node in the_cluster().nodes] == [True, True]
    assert spawn(topology, file) == ((), "")
    assert stop(topology, file) == (names(topology), ())
    assert left_running(state_folder) == []


ENDING = [signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGKILL]


@pytest.mark.parametrize("number", ENDING)
def test_a_run_that_ends_before_its_servers_are_on_record_leaves_none(
    number: signal.Signals, make: Make, file: Path, tmp_path: Path, state_folder: Path, any_server: str
) -> None:
    # A real server may exit on its own when it finds that its directory was removed. Without exec, the
    # shell could fork just as it is stopped, and its child would miss the signal.
    slow = fake(tmp_path / "server", '[ "$1" = --version ] || exec sleep 100')
    topology = make(2, slow)
    spawning(topology, file, EXISTS, number).wait(60)
    wait_until(lambda: left_running(state_folder) == [], "nothing runs")
    fake(slow, f'exec {harness.binary(any_server)} "$@"')
    running = [node.running for cluster in spawned_clusters()[0] for node in cluster.nodes]
    assert running == [False, False] * (number == signal.SIGKILL)
    assert spawn(topology, file)[0] == names(topology)
    assert stop(topology, file) == (names(topology), ())
    assert left_running(state_folder) == []


@pytest.mark.parametrize("number", [signal.SIGTERM, *ENDING])
def test_a_run_that_ends_when_its_servers_answer_leaves_them_on_record(
    number: signal.Signals, make: Make, file: Path, state_folder: Path
) -> None:
    topology = make(2)
    spawning(topology, file, ANSWERS, number).wait(60)
    assert [node.running for node in the_cluster().nodes] == [True, True]
    assert stop(topology, file) == (names(topology), ())
    assert left_running(state_folder) == []


def test_an_interrupted_spawn_leaves_nothing(
    make: Make, file: Path, tmp_path: Path, state_folder: Path
) -> None:
    topology = make(2, fake(tmp_path / "server", '[ "$1" = --version ] || sleep 100'))
    with spawning(topology, file) as run:
        wait_until(lambda: len(left_running(state_folder)) >= 2, "the servers run")
        run.send_signal(signal.SIGINT)
    wait_until(lambda: left_running(state_folder) == [], "nothing runs")
    assert [path.name for path in sorted(state_folder.rglob("*"))] == ["servers", "spawned"]


@pytest.fixture
def sleeper(tmp_path: Path) -> Iterator[Process]:
    """A process in its own session, like a server, so that only the identity check protects it."""
    with subprocess.Popen(["/bin/sleep", "1000"], start_new_session=True, cwd=tmp_path) as child:
        yield process.identify(child.pid, tmp_path)
        assert child.poll() is None
        child.kill()


@pytest.mark.parametrize("forged", [{"start_time": "1"}, {}], ids=["pid", "pid and start"])
def test_a_process_with_its_pid_is_left_alone(
    forged: dict[str, str], file: Path, sleeper: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not forged and not process.IS_LINUX:
        pytest.skip("only its working directory tells such a process apart")
    put(file, sleeper._replace(**forged))
    (folder := the_cluster().nodes[0].directory).mkdir(parents=True)
    (folder / "server.pid").write_text(str(sleeper.pid))
    if forged:  # macOS does not report a process's working directory
        monkeypatch.setattr(process, "is_running", process._exists)
    assert not the_cluster().nodes[0].running
    assert stop(ONE, file) == ((), names(ONE))


def test_leftovers_from_before_a_reboot_are_swept_but_not_those_of_another_machine(tmp_path: Path) -> None:
    files = [tmp_path / name for name in ("ours", "theirs", "now", "kept")]
    changes = ({"boot": "-"}, {"boot": "-", "machine": "far"}, {}, {"boot": "-", "kept": True})
    for file, change in zip(files, changes, strict=True):
        put(file, ENDED, **change)
        records.make_servers_directory(str(file))
    remove_stale_clusters()
    assert [cluster.name for cluster in spawned_clusters()[0]] == ["kept", "now", "theirs"]
    assert [records.servers_directory(str(file)).exists() for file in files] == [False, True, True, True]
    for act in (lambda: stop(ONE, files[1]), lambda: spawn(ONE, files[1])):
        with pytest.raises(Refused, match="spawned on another machine, far"):
            act()


def test_a_record_of_the_wrong_shape_is_reported_by_every_command(file: Path) -> None:
    node = {"name": "a", "host": "h", "port": 1, "binary": "", "version": "", "pid": 12, "started": "1"}
    for change in (
        *({"nodes": {}}, {"nodes": [1]}, {"nodes": [{}]}, {"file": None}),
        *({"nodes": [node | wrong]} for wrong in ({"pid": "12"}, {"pid": True}, {"host": 7})),
    ):
        put(file, **change)
        for act in (lambda: stop(ONE, file), lambda: spawn(ONE, file)):
            with pytest.raises(Refused, match=r"the record .* cannot be used") as caught:
                act()
            assert "then remove the file" in (caught.value.problems[0].hint or "")
            assert "object" not in caught.value.problems[0].message, "that is Python's text, not a field"
        assert spawned_clusters() == ((), caught.value.problems)


def test_no_record_names_a_folder_outside_of_its_cluster(file: Path) -> None:
    put(file, ENDED)
    data = records.read(str(file)) or {}
    put(file, nodes=[{**data["nodes"][0], "host": "../../victim"}])
    assert the_cluster().nodes[0].directory.parent == records.servers_directory(str(file))


def test_a_cluster_is_found_by_its_name_the_path_of_a_file_that_is_gone_or_its_nodes(tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    first, second = files = [tmp_path / "orders.yaml", tmp_path / "b" / "orders.yaml"]
    put(first, ENDED)
    assert record_key_by_name("other") is None
    assert record_key_by_name("orders") == record_key_by_name(str(first)) == str(first)
    moved = tmp_path / "moved.yaml"
    assert cluster_key(moved, ONE.nodes) == str(first)
    others = [ONE.nodes[0]._replace(port=2)]
    assert cluster_key(moved, others) == str(moved)
    assert cluster_key(first, others) == str(first), "of the one that ended nothing is left"
    # 'up --spawn' has restarted the servers since the file was moved.
    moved.touch()
    put(first, ENDED, file=str(moved))
    assert cluster_key(moved, ONE.nodes) == str(first)
    put(first, ENDED)
    put(second, ENDED)
    with pytest.raises(UsageError, match="2 spawned clusters are named orders"):
        record_key_by_name("orders")
    assert [record_key_by_name(str(file)) for file in files] == list(map(str, files))
    for args, message in (
        ((tmp_path / "none.yaml",), "is neither a topology file nor the name of a spawned cluster."),
        ((first, "--reset", "--yes"), "there is no such file"),
        ((first, "--reset", "--keep-data"), "cannot be combined with --reset"),
    ):
        outcome = clusterboot("down", *args, env={"COLUMNS": "300"})
        assert (outcome.exit, message in outcome.err) == (2, True), outcome
    assert clusterboot("down", first, "-o", "json").json()["stopped"] == []
    assert the_cluster().file == second


def test_a_new_file_at_the_path_of_a_moved_one_has_a_cluster_of_its_own(make: Make, file: Path) -> None:
    first, second = make(1), make(1)
    moved = file.with_name("moved.yaml")

    def write(path: Path, topology: Topology) -> None:
        path.write_text(f"version: 1\nnodes: ['{topology.nodes[0].address}']\n")

    write(file, first)
    assert spawn(first, file)[0] == names(first)
    assert stop(first, file.with_name("copy.yaml")) is None, "the other file lists it too"
    file.rename(moved)
    write(file, second)
    assert stop(second, file) is None
    assert spawn(second, file)[0] == names(second)
    assert stop(second, file) == (names(second), ())
    assert stop(first, moved) == (names(first), ())
    assert spawned_clusters() == ((), ())


def test_everything_that_cannot_be_spawned_is_reported_at_once(
    any_server: str, file: Path, state_folder: Path
) -> None:
    ops = Node("ops", "127.0.0.1", 2, auth=Auth("ops", password_env="PW"))
    topology = Topology((*ONE.nodes, ops), tls=Tls(), servers=Settings(harness.binary(any_server)))
    with pytest.raises(UsageError) as caught:
        clusters.spawn(topology, file=file, timeout=1, passwords={"ops": "s3cret"})
    assert [problem.message for problem in caught.value.problems] == [
        "spawned servers cannot get a certificate from a public CA, and the topology has no tls.ca.",
        "servers with different passwords cannot be spawned yet.",
        "ops: a server with the user ops cannot be spawned yet.",
    ]
    assert not state_folder.exists()
