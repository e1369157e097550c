"""A command's input and output (files, stdin, pipes that are not read, a log), and its timeout."""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from clusterboot.cli import connect, process
from clusterboot.cli.process import is_reader_gone
from clusterboot.cli.shell import Shell
from clusterboot.disk import topology_file
from clusterboot.errors import Exit, OutOfTime
from clusterboot.runner.access import TimeLimits
from clusterboot.topology import load
from clusterboot.wire.traffic import Exchange
from tests.harness.cli import clusterboot, launch


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "topology.yaml"
    path.write_text("version: 1\nnodes: [127.0.0.1:1]\n")
    return path


_poll = select.poll


class PollOfMacOS:
    """select.poll as on macOS (poll_nocancel in sys_generic.c): it reports nothing unless asked for an event.

    It returns POLLNVAL for anything that it cannot watch, which includes /dev/null in older versions.
    """

    def register(self, stream: Any, events: int) -> None:
        self._stream, self._events = stream, events

    def poll(self, timeout: int) -> list[tuple[int, int]]:
        number = self._stream.fileno()
        if not self._events & select.POLLOUT:
            return []
        if os.path.samestat(os.fstat(number), Path(os.devnull).stat()):
            return [(number, select.POLLNVAL)]
        linux = _poll()
        linux.register(number, select.POLLOUT)
        return [(number, select.POLLHUP if event & select.POLLERR else event) for _, event in linux.poll(0)]


@pytest.mark.parametrize("poll", [_poll, PollOfMacOS], ids=["here", "macOS"])
def test_only_a_closed_pipe_has_lost_its_reader(
    poll: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(select, "poll", poll)
    reader, writer = os.pipe()
    with (
        os.fdopen(writer, "w") as pipe,
        (tmp_path / "file").open("w") as file,
        Path("/dev/null").open("w") as null,
    ):
        gone = []
        for stream in (pipe, file, null):
            monkeypatch.setattr("sys.stdout", stream)
            gone.append(is_reader_gone())
        monkeypatch.setattr("sys.stdout", pipe)
        os.set_blocking(writer, False)
        while os.write(writer, b"x" * 4096) == 4096 and select.select([], [writer], [], 0)[1]:
            pass
        gone.append(is_reader_gone())  # the reader is asleep
        os.close(reader)
        assert (gone, is_reader_gone()) == ([False] * 4, True)


def test_watching_ends_when_its_reader_has_gone(file: Path) -> None:
    with launch("status", file, "--watch", "-o", "json") as process:
        assert process.stdout.readline().startswith("{")
        process.stdout.close()
        assert process.wait(20) == 0


NODES = "version: 1\nnodes: [127.0.0.1:1-3]\n"
MANY = "version: 1\nnodes: ['127.0.1.{1..250}:1']\n"
CAN_RESIZE_PIPES = hasattr(fcntl, "F_SETPIPE_SZ")
needs_small_pipe = pytest.mark.skipif(not CAN_RESIZE_PIPES, reason="only Linux can shrink a pipe")


@pytest.fixture
def piped(tmp_path: Path) -> Path:
    os.mkfifo(tmp_path / "pipe")
    path = tmp_path / "topology.yaml"
    path.write_text(f"{NODES}auth: {{password_file: pipe}}\n")
    return path


@pytest.mark.parametrize("command", ["up", "status", "down --reset --yes"])
def test_a_password_file_without_a_writer_ends_at_the_time_limit(piped: Path, command: str) -> None:
    outcome = clusterboot(*command.split(), piped, "--timeout", "0.5", "-o", "json")
    assert outcome.exit == Exit.NOT_READY, outcome
    [error] = outcome.json()["errors"]
    late = f"timed out while reading the password file {piped.parent}/pipe."
    assert (error["code"], error["message"]) == ("out-of-time", late)


def test_a_password_that_is_written_later_is_used(piped: Path) -> None:
    with launch("status", piped) as process:
        (piped.parent / "pipe").write_text("secret\n")  # blocks until the pipe is read
        assert "connection-refused" in process.communicate(timeout=30)[0]


def test_stdin_that_is_never_closed_ends_at_the_time_limit() -> None:
    with launch("status", "-", "--timeout", "0.5") as process:
        process.stdin.write(NODES)
        process.stdin.flush()
        assert process.wait(30) == Exit.NOT_READY
        assert "error: timed out while reading the topology file <stdin>" in process.stderr.read()


@pytest.mark.slow
@needs_small_pipe
@pytest.mark.parametrize("flags", [(), ("-o", "json")])
def test_a_result_that_nobody_reads_fails_at_the_time_limit(file: Path, flags: tuple[str, ...]) -> None:
    file.write_text(MANY)
    with launch("status", file, "--timeout", "1", *flags) as process:
        fcntl.fcntl(process.stdout, fcntl.F_SETPIPE_SZ, 4096)
        assert process.wait(30) == Exit.NOT_READY
        said = process.stderr.read()
        assert "error: cannot write the output: it was not read before the timeout." in said


@pytest.mark.slow
@needs_small_pipe
def test_without_a_limit_a_result_waits_for_its_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "topology.yaml").write_text(NODES)
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096)
    monkeypatch.setattr(TimeLimits, "seconds_for", lambda *_: 0.0)  # the default has expired
    with os.fdopen(writer, "w") as stream, os.fdopen(reader, "rb") as result:
        monkeypatch.setattr(sys, "stdout", process._with_time_limit(stream))
        connect.load_access(tmp_path / "topology.yaml", connect.ConnectOptions())
        late = threading.Timer(1.5, lambda: result.read(4096))
        late.start()
        Shell(json=True).show(lambda: {"ok": True, "long": "x" * 5_000}, lambda _: None)
        late.join()


def test_a_signal_ends_a_command_whose_result_nobody_reads(file: Path) -> None:
    # The result is twice the 64 KiB that a pipe holds on macOS, where test.yml adds only these addresses.
    file.write_text("version: 1\nnodes: ['127.0.0.{1..20}:1-6']\n")
    with launch("status", file, "-o", "json") as process:
        if CAN_RESIZE_PIPES:
            fcntl.fcntl(process.stdout, fcntl.F_SETPIPE_SZ, 4096)
        assert process.stdout.read(1) == "{"
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == Exit.SIGINT


def test_a_certificate_on_a_hanging_file_system_ends_at_the_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ca.pem").touch()
    topology = load(f"{NODES}tls: {{ca: ca.pem}}\n", str(tmp_path / "topology.yaml"))
    there = threading.Event()
    monkeypatch.setattr(Path, "read_bytes", lambda _: there.wait())
    with pytest.raises(OutOfTime, match=r"timed out while reading .*ca\.pem"):
        topology_file.read_passwords(topology, time_left=lambda: 0.1)
    there.set()


def test_a_topology_on_a_hanging_file_system_ends_at_the_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = threading.Event()
    monkeypatch.setattr(topology_file, "_read_file", lambda _: there.wait())
    with pytest.raises(OutOfTime, match=r"timed out while reading the topology file t\.yaml"):
        topology_file.read("t.yaml", 0.1)
    there.set()


VALID = "version: 1\nnodes: [192.0.2.1:7001-7003]\n"
WRONG = "version: 1\nnodes: [192.0.2.1:7001]\nprot: 1\n"


def test_a_topology_is_read_from_stdin(tmp_path: Path) -> None:
    file = tmp_path / "topology.yaml"
    file.write_text(VALID)
    for command in ("plan", "validate"):
        piped = clusterboot(command, "-", stdin=VALID)
        named = clusterboot(command, file).out.replace(f"up {file}", "up TOPOLOGY")
        assert piped.out == named.replace(str(file), "<stdin>")
    wrong = clusterboot("validate", "-", stdin=WRONG)
    assert (wrong.exit, wrong.err.split(" ")[0]) == (2, "<stdin>:3:1:")


@pytest.mark.parametrize("flags", [(), ("-o", "json")])
def test_the_schema_is_printed(flags: tuple[str, ...]) -> None:
    schema = json.loads(clusterboot("schema", *flags).out)
    assert schema["required"] == ["version", "nodes"]
    assert "$id" not in schema, "an address would send editors there"


def test_a_log_that_cannot_be_written_is_wrong_usage(file: Path) -> None:
    outcome = clusterboot("up", file, "--log", file.parent / "none" / "log", "-v", env={"COLUMNS": "400"})
    assert (outcome.exit, outcome.out) == (2, ""), outcome
    assert outcome.err.startswith("error: --log "), outcome
    assert "cannot be written: no such file or directory." in outcome.err


def test_commands_are_shown_without_progress_when_quiet(file: Path) -> None:
    outcome = clusterboot("up", file, "-q", "-v", "--log", file.parent / "log")
    first, *others = outcome.err.splitlines()
    assert first.startswith("127.0.0.1:1 CONNECT 127.0.0.1:1 → 127.0.0.1:1 cannot be reached"), outcome
    assert others[0].startswith("error: "), outcome
    lines = [json.loads(line) for line in (file.parent / "log").read_text().splitlines()]
    assert lines[0]["arguments"][:2] == ["up", str(file)]
    assert [line["problem"] for line in lines if "problem" in line] == ["connection-refused"]
    assert lines[-1]["exit"] == outcome.exit == 5


def test_quiet_status_prints_the_reasons_as_up_prints_its_errors(file: Path) -> None:
    file.write_text("version: 1\nnodes: [127.0.0.1:1]\n")
    up, status = (clusterboot(command, file, "-q") for command in ("up", "status"))
    assert (status.exit, status.out, status.err) == (up.exit, up.out, up.err)
    assert status.err.startswith("error: 127.0.0.1:1 cannot be reached"), status
    assert "more: clusterboot explain" not in status.err


def test_a_log_that_takes_no_more_is_told_once_and_changes_nothing(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    os.mkfifo(tmp_path / "log")
    reader = os.open(tmp_path / "log", os.O_RDONLY | os.O_NONBLOCK)
    shell = Shell(log=tmp_path / "log")

    def work() -> Exit:
        for _ in range(3000):
            shell.on_exchange(Exchange("a", "PING", "PONG", False, 0.0))
        return Exit.DONE

    assert shell.run_command("up", work) is Exit.DONE
    os.close(reader)
    assert capfd.readouterr().err.count("clusterboot: the log is incomplete: ") == 1


def test_the_log_names_options_and_files_but_no_values(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    words = ["run", str(file), "--set", "requirepass=canary", "--set=masterauth=canary", "--", "sh", "canary"]
    monkeypatch.setattr(sys, "argv", ["clusterboot", *words])
    log = file.parent / "log"
    Shell(log=log).run_command("run", lambda: 0)
    assert json.loads(log.read_text().splitlines()[0])["arguments"] == ["run", str(file), "--set", "--set"]
