"""Servers start together and privately, and nothing is left behind if one of them fails."""

from __future__ import annotations

import shutil
import socket
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from clusterboot.errors import Exit, NodeFailed, OutOfTime, UsageError
from clusterboot.local import launch, process
from clusterboot.local.binary import Binary, find_server
from clusterboot.local.launch import exited_problem
from clusterboot.local.process import Process
from clusterboot.local.server import Server, check_ports, check_supported
from tests.harness import servers as harness
from tests.harness.marked import wait_until
from tests.harness.resp import call
from tests.harness.servers import Servers, free_ports
from tests.local.processes import fake, left_running, make_zombie

Begin = Callable[..., list[Process]]
NewServers = Callable[..., list[Server]]


@pytest.fixture
def begin(monkeypatch: pytest.MonkeyPatch) -> Iterator[Begin]:
    """Wrap `launch.start` so that its servers are stopped at the end of the test."""
    begun: list[Process] = []

    def start(binary: str | Path, servers: Sequence[Server], timeout: float = 20) -> list[Process]:
        processes: list[Process] = []

        def record(started: Sequence[Process | None]) -> None:
            processes[:] = filter(None, started)

        launch.start(find_server(str(binary)), servers, timeout=timeout, record=record)
        begun.extend(processes)
        return processes

    yield start
    assert process.terminate(begun) == []


@pytest.fixture
def new_servers(tmp_path: Path) -> NewServers:
    return lambda count: [
        Server(f"n{port}", "127.0.0.1", port, tmp_path / str(port)) for port in free_ports(count)
    ]


@pytest.mark.about("starting")
@pytest.mark.every_turn
def test_servers_have_their_own_settings_and_private_folders(
    server_kind: str, begin: Begin, new_servers: NewServers
) -> None:
    password = "a b\"c'd\\e#$ü%\t1"
    given = (("maxmemory", "64mb"), ("appendonly", "yes"), ("save", "900 1"))
    plain, locked, custom = new_servers(3)
    locked = replace(locked, password=password)
    free = next(port for port in free_ports(4) if port not in (plain.port, locked.port, custom.port))
    custom = replace(custom, settings=given, bus_port=None if server_kind == "redis62" else free)
    assert password not in repr(locked)
    processes = begin(harness.binary(server_kind), [plain, locked, custom])
    assert len({process.pid for process in processes}) == 3
    assert password.encode() not in Path(f"/proc/{processes[1].pid}/cmdline").read_bytes()
    for server, save in ((plain, ""), (locked, ""), (custom, "900 1")):

        def ask(*words: str, server: Server = server) -> object:
            return call(f"127.0.0.1:{server.port}", *words, password=server.password)

        assert "cluster_known_nodes:1" in str(ask("CLUSTER", "INFO"))
        assert f"@{server.ports[1]}" in str(ask("CLUSTER", "NODES"))
        assert ask("CONFIG", "GET", "save") == ["save", save]
        assert ask("CONFIG", "GET", "bind") == ["bind", "127.0.0.1"]
        assert ask("CONFIG", "GET", "masterauth") == ["masterauth", server.password or ""]
        assert ask("CONFIG", "GET", "maxmemory") == ["maxmemory", str(64 << 20) if save else "0"]
        assert stat.S_IMODE(server.directory.stat().st_mode) == 0o700
        assert {stat.S_IMODE(path.stat().st_mode) & 0o077 for path in server.directory.iterdir()} == {0}


def test_a_server_on_ipv6_loopback(any_server: str, begin: Begin, tmp_path: Path) -> None:
    if not harness.free("::1", 0):
        pytest.skip("this machine has no IPv6 loopback")
    [port] = free_ports(1)
    begin(harness.binary(any_server), [Server("six", "::1", port, tmp_path / "six")])
    assert call(f"[::1]:{port}", "PING") == "PONG"


def test_every_port_that_servers_cannot_have_is_named() -> None:
    first, second = free_ports(2)
    servers = [
        Server("a", "127.0.0.1", first, Path()),
        Server("b", "127.0.0.1", first + 10000, Path(), bus_port=second),
        Server("c", "192.0.2.1", second, Path(), bus_port=first),
    ]
    with (
        socket.create_server(("127.0.0.1", first)),
        socket.create_server(("127.0.0.1", second)),
        pytest.raises(NodeFailed) as caught,
    ):
        check_ports(servers)
    messages = [problem.message for problem in caught.value.problems]
    assert messages[:3] == [
        f"a: its port {first} is in use on 127.0.0.1.",
        f"b: its port {first + 10000} is also the bus port of a.",
        f"b: its bus port {second} is in use on 127.0.0.1.",
    ]
    assert messages[3].startswith(f"c: its port {second} cannot be used on 192.0.2.1: ")


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere TIME-WAIT keeps no port from a server")
def test_a_port_in_time_wait_is_not_reported_as_listening() -> None:
    with socket.create_server(("127.0.0.1", 0), reuse_port=False) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        port = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client:
            server, _ = listener.accept()
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
            server.close()  # The side that closes first is in TIME-WAIT afterwards.
            assert client.recv(1) == b""
    waiting = Server("a", "127.0.0.1", port, Path("/nowhere"), bus_port=free_ports(1)[0])
    with pytest.raises(NodeFailed, match="nothing is listening on its port") as caught:
        check_ports([waiting])
    (problem,) = caught.value.problems
    assert (problem.code, problem.hint) == ("port-in-use", "retry in a minute, or choose another port")


@pytest.mark.about("starting")
def test_a_port_that_is_taken_at_the_last_moment_is_named_and_nothing_is_left(
    server_kind: str,
    new_servers: NewServers,
    servers: Callable[..., Servers],
    begin: Begin,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Either another such server takes the port and would answer instead, or the bus port is taken."""
    monkeypatch.setattr("clusterboot.local.launch.check_ports", lambda servers: None)
    first, second = new_servers(2)
    servers(server_kind, 1, ports=[first.port])
    bus = second.port + 10000
    with pytest.raises(NodeFailed, match=f"its port {first.port} is in use"):
        begin(harness.binary(server_kind), [first, second])
    with (
        socket.create_server(("127.0.0.1", bus)),
        pytest.raises(NodeFailed, match=f"bus port {bus} is in use"),
    ):
        begin(harness.binary(server_kind), [second])
    assert left_running(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (
            "echo first; echo 'libssl.so.3: not found' >&2; exit 3",
            r"the server exited immediately \(exit status 3\): first / libssl\.so\.3: not found\.$",
        ),
        # Like a real server, this one prints the line that it rejects.
        ("cat server.conf; echo bad password ge/heim; exit 1", r"requirepass \*+ / .*bad password \*+\.$"),
        ('[ "$1" = --version ] || { echo still loading; sleep 100; }', r"in 0.1 s; .*: still loading"),
    ],
    ids=["exits", "prints its password", "never answers"],
)
def test_a_server_that_does_not_start_is_reported_with_its_output_and_leaves_nothing(
    script: str, message: str, begin: Begin, new_servers: NewServers, tmp_path: Path
) -> None:
    servers = [replace(server, password="ge/heim") for server in new_servers(1)]
    with pytest.raises((NodeFailed, OutOfTime), match=message) as caught:
        begin(fake(tmp_path / "server", script), servers, timeout=0.1 if "sleep" in script else 20)
    assert "heim" not in str(caught.value.problems)
    wait_until(lambda: not left_running(tmp_path), "the children of the script are gone")
    assert [path.name for path in tmp_path.iterdir()] == ["server"]


def test_a_refused_setting_is_reported_and_the_other_servers_are_stopped(
    any_server: str, begin: Begin, new_servers: NewServers, tmp_path: Path
) -> None:
    good, bad = new_servers(2)
    bad = replace(bad, settings=(("maxmemory", "64zb"),))
    with pytest.raises(NodeFailed, match=f"^{bad.name}: the server exited immediately .*maxmemory"):
        begin(harness.binary(any_server), [good, bad])
    assert left_running(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


def test_a_server_that_refuses_an_open_bus_starts_again_with_the_setting_unless_the_user_has_it(
    require: Callable[[str], str], begin: Begin, new_servers: NewServers
) -> None:
    server = harness.binary(require("redis812"))
    plain, custom = new_servers(2)
    begin(server, [plain, replace(custom, settings=(("tls-cluster", "no"),))])
    assert call(str(plain.endpoint), "PING") == call(str(custom.endpoint), "PING") == "PONG"
    with pytest.raises(
        NodeFailed, match=r"\(exit status 1\): cluster-bus-port-protected-mode is .* blocks it"
    ):
        begin(server, [replace(new_servers(1)[0], settings=(("cluster-bus-port-protected-mode", "yes"),))])


def test_settings_that_a_server_cannot_have_are_refused() -> None:
    settings = (("maxmemory", "64mb\nport 1"),)
    server = Server("a", "127.0.0.1", 7001, Path(), bus_port=7002, settings=settings)
    with pytest.raises(UsageError, match="line break") as caught:
        check_supported(Binary("", "Redis", "6.2.14"), [server])
    assert "cannot use bus port 7002. Before Redis 7.0" in caught.value.problems[1].message
    assert caught.value.problems[1].hint == "remove bus_port, or use a newer server"
    assert caught.value.exit is Exit.USAGE
    # Above 55535, port + 10000 is not a valid port.
    with pytest.raises(UsageError, match="cannot use bus port 7002") as caught:
        check_supported(Binary("", "Redis", "6.2.14"), [replace(server, port=56001, settings=())])
    assert caught.value.problems[0].hint == "use a port up to 55535, or use a newer server"


def test_a_process_is_identified_by_its_start_and_a_zombie_does_not_count() -> None:
    folder = Path.cwd()
    with subprocess.Popen(["/bin/sleep", "1000"]) as child:
        identity = process.identify(child.pid, folder)
        assert identity is not None
        assert process.identify(child.pid, folder) == identity
        make_zombie(child)
        assert process.identify(child.pid, folder) is None
    assert process.identify(child.pid, folder) is None


@pytest.mark.skipif(not process.IS_LINUX, reason="needs /proc")
def test_a_process_exists_until_its_last_thread_has_exited() -> None:
    code = "import ctypes, os, threading; threading.Thread(target=os.read, args=(0, 1)).start(); "
    code += "ctypes.CDLL(None).pthread_exit(0)"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE) as child:
        wait_until(lambda: ") Z " in Path(f"/proc/{child.pid}/stat").read_text(), "the main thread exits")
        identity = process.identify(child.pid, Path.cwd())
        child.kill()
    assert identity is not None


_ADVICE = f"WARNING Memory overcommit must be enabled! {'See below. ' * 30}"


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (
            ["# Server initialized", f"# {_ADVICE}", "# Can't load module: aborting"],
            "Server initialized / Can't",
        ),
        (["* Running mode=cluster", "# Failed opening Unix socket", "- Bye"], "Failed opening Unix socket."),
        (["* Configuration loaded", f"# {_ADVICE}"], f"Configuration loaded / {_ADVICE[:40]}"),
        ([f"# >>> 'maxmemory {'9' * 700}'", "# not a number"], ">>> 'maxmemory 999"),
    ],
    ids=["6.2", "7.2 and later", "killed", "long"],
)
def test_the_errors_at_the_end_of_its_log_say_why_a_server_exited(
    lines: list[str], reason: str, tmp_path: Path
) -> None:
    log = "".join(f"4711:M 21 Nov 2026 01:16:00.123 {line}\n" for line in lines)
    (tmp_path / "log").write_text(log)
    message = exited_problem(Server("a", "127.0.0.1", 7001, tmp_path), 1).message
    assert message.startswith(f"a: the server exited immediately (exit status 1): {reason}")


def test_a_log_has_no_password_and_a_full_disk_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "cluster" / "7001"
    folder.mkdir(parents=True)
    (folder / "log").write_text("at line 4\n>>> 'requirepass S3CRET x'\nwrong number of arguments\n")
    server = Server("a", "127.0.0.1", 7001, folder, settings=(("requirepass", "S3CRET x"), ("save", "60 1")))
    assert "'requirepass *****'" in exited_problem(server, 1).message
    assert "servers.config" in str(exited_problem(server, 1).hint)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    assert exited_problem(server, 1).hint == f"free up space, because the disk that holds {tmp_path} is full"
