"""`clusterboot run` gives the command a cluster, its streams and its signals, and exits with its status."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from clusterboot.cli import process
from clusterboot.errors import Interrupted, error_from
from clusterboot.local.guardian_client import CommandNotStarted, find_command
from tests.conftest import need
from tests.harness.cli import clusterboot
from tests.harness.marked import wait_until
from tests.harness.servers import Missing, binary, ports_in_a_row
from tests.testing.throwaway.traced_run import Ended, Running

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(sys.platform != "linux", reason="what is left of a run is looked for in /proc"),
]
BIG = 10 * 2**20
ONE = ("--primaries", "1", "--replicas", "0", "--")

# Checks that the cluster named in the environment is Ready, without using any of clusterboot's code.
PROBE = f"""
import json, os, sys
sys.path.insert(0, {str(Path(__file__).parents[3])!r})
from tests.harness.ready import why_not_ready
names = ("CLUSTERBOOT_NODES", "CLUSTERBOOT_URL", "REDIS_CLUSTER_NODES", "REDIS_URL")
nodes = os.environ["CLUSTERBOOT_NODES"].split(",")
print(json.dumps([[os.environ[name] for name in names], why_not_ready(nodes)]))
"""
# Prints that it has started, then the name of every signal it gets. It exits on the second signal.
LISTENER = """
import os, signal, sys, time
def heard(number, frame):
    # Not print: the next signal may come while it still writes, and a stream is not reentrant.
    os.write(1, signal.Signals(number).name.encode() + b"\\n")
    if number == signal.SIGUSR2:
        sys.exit(9)
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
    signal.signal(number, heard)
print("there", flush=True)
while True:
    time.sleep(0.1)
"""
# Gets SIGTERM at the first audit event of this name in `run_async`. Prints the exit status, and whether a
# second signal is ignored, because it would end the cleanup.
SIGNALLED_AT = """
import signal, sys
from clusterboot.cli import process
from clusterboot.errors import Interrupted
async def work():
    print("started")
def strike(event, arguments):
    if event in moments:
        moments.clear()
        signal.raise_signal(signal.SIGTERM)
moments = sys.argv[1:]
process.catch_signals()
sys.addaudithook(strike)
try:
    process.run_async(work())
except Interrupted as error:
    print(int(error.exit), signal.getsignal(signal.SIGINT) is signal.SIG_IGN)
"""
TOPOLOGY = """
version: 1
nodes:
  - {name: left, host: 10.0.0.1, port: 6379, bus_port: 7000, zone: a, slots: 0-99}
  - {name: right, host: 10.0.0.2, port: 6379, zone: b, slots: 100-16383, announce: {host: 192.0.2.1}}
  - {host: 10.0.0.3, port: 6379, zone: b, replica_of: left}
auth: {password_env: NOT_SET_HERE}
tls: true
servers: {config: {maxmemory: 64mb}}
"""


@pytest.fixture(scope="module")
def waiting(start: Callable[..., Running]) -> dict[str, Running]:
    """Runs whose commands print that they have started, and then wait for a test to act on them."""
    return {
        "listener": start(*ONE, sys.executable, "-c", LISTENER),
        "shell": start(*ONE, "sh", "-c", "echo there; sleep 600; true"),
        "unguarded": start(*ONE, "sh", "-c", "echo there; read line; exit 3"),
    }


@pytest.fixture(scope="module")
def at_once(waiting: dict[str, Running], place: Path, start: Callable[..., Running]) -> dict[str, Ended]:
    """Concurrent runs, each for a different test. Runs must not disturb each other in any case."""
    file = place / "shape.yaml"
    file.write_text(TOPOLOGY)
    (place / "garbage").write_bytes(b"\0\1\2")
    (place / "garbage").chmod(0o755)
    probe = [sys.executable, "-c", PROBE]
    words = (
        "sh",
        "-c",
        'grep SigIgn /proc/self/status; echo "$@"',
        *["sh", "-q", "-o", "json", "--help", "--", "--x"],
    )
    runs = {
        "six": start("--set", "maxmemory=77mb", "--keep-logs", place / "unkept", "--", *probe),
        "topology": start(file, "--info", place / "info.json", "--", *probe),
        "streams": start(*ONE, "sh", "-c", "cat; head -c 10485760 /dev/zero >&2; kill -9 $$"),
        "garbage": start(*ONE, place / "garbage"),
        "kept": start("--keep-logs", place / "kept", *ONE, "sh", "-c", "exit 7"),
        # `run` keeps no state, so it does not matter that the state directory cannot be created.
        "words": start(
            *(*ONE, *words),
            env={"CLUSTERBOOT_STATE": "/proc/none"},
            before=lambda: signal.signal(signal.SIGHUP, signal.SIG_IGN),
        ),
    }
    with suppress(Missing):
        runs["redis62"] = start("--server", binary("redis62"), *ONE, *probe)
    sent = os.urandom(2**20) * 10
    ended = {name: run.end(sent if name == "streams" else b"") for name, run in runs.items()}
    ended["streams"].run.sent = sent
    return ended


def test_runs_at_the_same_time_end_as_their_commands_do_and_leave_nothing(at_once: dict[str, Ended]) -> None:
    statuses = dict.fromkeys(at_once, 0) | {"streams": 137, "kept": 7, "garbage": 126}
    assert {name: ended.exit for name, ended in at_once.items()} == statuses, at_once
    for ended in at_once.values():
        ended.run.check_nothing_left()
    assert b"garbage cannot be executed: exec format error" in at_once["garbage"].err


@pytest.mark.smoke
def test_one_run_gives_its_command_a_ready_cluster_and_leaves_nothing(start: Callable[..., Running]) -> None:
    ended = start("--replicas", "0", "--", sys.executable, "-c", PROBE).end()
    _, why_not_ready = json.loads(ended.out)
    assert (ended.exit, why_not_ready) == (0, None)
    ended.run.check_nothing_left()


def test_the_command_finds_a_cluster_that_is_ready(at_once: dict[str, Ended]) -> None:
    for name, count in (("six", 6), ("topology", 3), ("redis62", 1)):
        if name not in at_once and os.environ.get("CLUSTERBOOT_REQUIRE_SERVERS") != "1":
            continue
        (nodes, url, same_nodes, same_url), why_not = json.loads(at_once[name].out)
        ports = [int(node.removeprefix("127.0.0.1:")) for node in nodes.split(",")]
        assert (why_not, len(ports)) == (None, count)
        assert url == f"redis://{nodes.split(',')[0]}"
        assert (same_nodes, same_url) == (nodes, url)
        assert all(10000 <= port <= 22000 for port in ports)


def test_the_streams_are_the_command_s_own(at_once: dict[str, Ended]) -> None:
    """10 MB of arbitrary bytes in and out, 10 MB on stderr, and not a single byte from clusterboot."""
    ended = at_once["streams"]
    assert len(ended.run.sent) == BIG
    assert ended.out == ended.run.sent, "they differ"
    assert ended.err == bytes(BIG)


def test_a_topology_gives_names_roles_and_slots_no_addresses(at_once: dict[str, Ended], place: Path) -> None:
    document = json.loads((place / "info.json").read_text())
    (nodes, url, *_), _ = json.loads(at_once["topology"].out)
    left, right, replica = document["nodes"]
    assert (left["name"], left["role"], left["slots"], left["zone"]) == ("left", "primary", "0-99", "a")
    assert (right["name"], right["role"], right["slots"]) == ("right", "primary", "100-16383")
    assert (replica["role"], replica["primary"]) == ("replica", "left")
    assert replica["name"] == replica["address"]
    assert [node["address"] for node in document["nodes"]] == nodes.split(",")
    assert (document["schema"], document["url"]) == (1, url)
    assert not list(place.glob(".*.json.*"))


def test_logs_are_kept_when_the_command_fails_and_only_then(at_once: dict[str, Ended], place: Path) -> None:
    [log] = (place / "kept").iterdir()
    assert "eady to accept connections" in log.read_text()
    assert f"the server logs are in {place / 'kept'}".encode() in at_once["kept"].err
    assert not (place / "unkept").exists()
    assert (at_once["six"].err, at_once["six"].out.count(b"\n")) == (b"", 1)


def test_a_command_has_its_options_and_the_signals_that_are_ignored(at_once: dict[str, Ended]) -> None:
    """As under nohup. Python itself ignores SIGPIPE and SIGXFSZ, but that must not affect the command."""
    ignored, options = at_once["words"].out.splitlines()
    assert options == b"-q -o json --help -- --x"
    # Signals 32 and 33 belong to the C library, and the process that started the tests may have ignored them.
    named = sum(1 << (number - 1) for number in signal.Signals)
    assert int(ignored.split()[1], 16) & named == 1 << (signal.SIGHUP - 1)


@pytest.mark.parametrize(
    ("args", "status", "said"),
    [
        (("--", "no-such-command-here"), 127, "error: no-such-command-here: command not found. [command-not"),
        (("--", "./plain"), 126, "the command ./plain cannot be executed: permission denied."),
        (("--", "./"), 126, "the command ./ cannot be executed: it is a directory."),
        (("--primaries", "0", "--", "true"), 125, "nodes from 0 primaries with 1 replica each"),
        (("no-such.yaml", "--", "true"), 125, "there is no such file"),
        (("no.yaml", "--primaries", "3", "--", "true"), 125, "topology file determines the number of nodes"),
        (("--server", "no-such-server", "--", "true"), 125, "no-such-server was not found on PATH"),
        (("--set", "port=1", "--", "true"), 125, "port is set by clusterboot"),
        (("--nonsense", "--", "true"), 125, "No such option: --nonsense"),
        (("-o", "json", "--", "true"), 125, "'run' has no JSON output"),
    ],
)
def test_a_command_that_cannot_run_is_reported_before_a_cluster_starts(
    args: tuple[str, ...], status: int, said: str, tmp_path: Path
) -> None:
    (tmp_path / "plain").write_text("#!/bin/sh\n")
    (tmp_path / "tmp").mkdir()
    ended = clusterboot("run", *args, cwd=tmp_path, env={"TMPDIR": str(tmp_path / "tmp"), "COLUMNS": "300"})
    assert (ended.exit, ended.out, said in ended.err) == (status, "", True), ended
    assert not list((tmp_path / "tmp").iterdir())


def test_a_folder_on_path_that_cannot_be_read_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    for name, status in (("ls", 127), ("/locked/ls", 126)):
        with monkeypatch.context() as patched:
            patched.setattr(os, "stat", refuse)
            with pytest.raises(CommandNotStarted) as caught:
                find_command(name)
        assert caught.value.status == status


def test_a_server_that_exits_is_125_with_its_output(start: Callable[..., Running], place: Path) -> None:
    ended = start("--set", "maxmemory=much", "--keep-logs", place / "dead", "--", "true").end()
    assert ended.exit == 125
    assert b"the server exited immediately" in ended.err
    assert b"maxmemory" in ended.err
    assert list((place / "dead").iterdir())
    ended.run.check_nothing_left()


def test_signals_reach_the_command_once_each(waiting: dict[str, Running]) -> None:
    run = waiting["listener"]
    assert run.line() == "there"
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
        run.kill(number)
        assert run.line() == number.name
    run.kill(signal.SIGUSR2)
    ended = run.end()
    assert (ended.exit, ended.out) == (9, b"SIGUSR2\n"), ended
    run.check_nothing_left()


def test_a_signal_that_the_command_does_not_catch_ends_it(waiting: dict[str, Running]) -> None:
    """The command has its own process group, so a shell's children are stopped along with it."""
    run = waiting["shell"]
    assert run.line() == "there"
    run.kill(signal.SIGTERM)
    assert run.end().exit == 128 + signal.SIGTERM
    run.check_nothing_left()


def test_a_signal_before_the_command_began_ends_the_run(start: Callable[..., Running]) -> None:
    runs = {number: start("--", "echo", "began") for number in (signal.SIGINT, signal.SIGTERM)}
    for number, run in runs.items():
        wait_until(run.ports, "its servers start")
        run.kill(number)
    for number, run in runs.items():
        ended = run.end()
        assert ended.exit in (128 + number, -number), ended
        assert ended.out == b""
        run.check_nothing_left()


def test_a_signal_whose_exception_is_swallowed_ends_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens if the signal arrives during a finalizer. Python prints such exceptions and continues."""
    monkeypatch.setattr(process, "_caught_signals", [])
    process.check_interrupted()
    handler = signal.getsignal(signal.SIGTERM)
    monkeypatch.setattr(signal, "signal", lambda *_: handler)
    with suppress(Interrupted):
        process._interrupt(signal.SIGTERM, None)
    with pytest.raises(Interrupted, match="SIGTERM"):
        process.check_interrupted()
    with pytest.raises(Interrupted, match="SIGTERM"):
        process.run_async(asyncio.sleep(0))


@pytest.mark.parametrize("moment", ["import", "socket.__new__"], ids=["importing asyncio", "creating it"])
def test_a_signal_while_the_event_loop_starts_prints_no_warning(moment: str) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", SIGNALLED_AT, moment],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.stdout, done.stderr) == ("143 True\n", "")


@pytest.mark.parametrize(("number", "status"), [(10, 138), (30, 158)], ids=["Linux", "macOS"])
def test_sigusr1_has_an_exit_status_whatever_its_number(number: int, status: int) -> None:
    error = error_from(process.interrupted_error(number).problems)
    assert isinstance(error, Interrupted)
    assert error.exit == status


def test_work_after_an_event_loop_is_interrupted_as_before(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, starting servers after a look at the running ones."""
    monkeypatch.setattr(process, "_caught_signals", [])
    handlers = {number: signal.getsignal(number) for number in process.stop_signals()}
    try:
        process.catch_signals()
        process.run_async(asyncio.sleep(0))
        for number in process.stop_signals():
            assert signal.getsignal(number) is process._interrupt
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def test_a_killed_guardian_leaves_nothing(waiting: dict[str, Running]) -> None:
    """The cluster is gone without its guardian, so the command is also stopped and the reason is printed."""
    run = waiting["unguarded"]
    assert run.line() == "there"
    os.kill(run.guardians()[0], signal.SIGKILL)
    ended = run.end()
    assert ended.exit == 125, ended
    assert b"the guardian of the throwaway cluster was killed" in ended.err
    run.check_nothing_left()


def test_tls_and_auth_reach_the_command_and_a_topology_s_own_get_a_note(
    start: Callable[..., Running], place: Path, redis_cli: str
) -> None:
    file, info, port = place / "secure.yaml", place / "secure.json", ports_in_a_row(1)
    file.write_text("version: 1\nnodes: [h:1]\ntls: true\nauth: {password_env: UNSET}\n")
    script = f'{redis_cli} -u "$REDIS_URL" --cacert "$CLUSTERBOOT_TLS_CA" --no-auth-warning ping'
    script += f' && {sys.executable} -m clusterboot status -q "$CLUSTERBOOT_TOPOLOGY"'
    options = ["--tls", "--auth", "--port", str(port), "--server", binary(need("redis70")), "--info", info]
    secure, plain = start(file, *options, "--", "sh", "-c", script), start(file, "--", "true")
    ended = secure.end()
    assert (ended.exit, ended.out, ended.err) == (0, b"PONG\n", b""), ended
    assert re.fullmatch(rf"rediss://default:\w{{32}}@127.0.0.1:{port}", json.loads(info.read_text())["url"])
    assert info.stat().st_mode & 0o777 == 0o600
    secure.check_nothing_left()
    assert b"ignores the topology's tls and auth; add --tls and --auth" in plain.end().err
