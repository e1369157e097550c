"""The code for macOS, as far as any system can run it."""

import errno
import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from clusterboot.local import process
from clusterboot.local.server import bind_error
from tests.harness.servers import free_ports
from tests.local.processes import make_zombie


@pytest.fixture(autouse=True)
def programs(monkeypatch):
    """Take the branch for macOS, and return the list of the programs that it starts."""
    process.boot_id()  # the cache must get this system's real answer
    started = []
    real = process._command_output

    def record(*command):
        started.append(command[0])
        return real(*command)

    monkeypatch.setattr(process, "IS_LINUX", False)
    monkeypatch.setattr(process, "_command_output", record)
    return started


def test_one_ps_tells_running_paused_and_exited_processes_apart(programs):
    children = [subprocess.Popen(["sleep", "1000"]) for _ in range(4)]
    _, paused, zombie, gone = children
    try:
        known = [process.identify(child.pid, Path()) for child in children]
        paused.send_signal(signal.SIGSTOP)
        os.waitpid(paused.pid, os.WUNTRACED)
        make_zombie(zombie)
        gone.kill()
        gone.wait()
        programs.clear()
        snapshot = process.Snapshot([child.pid for child in children])
    finally:
        for child in children:
            child.kill()
            child.wait()
    assert [snapshot.is_running(identity) for identity in known] == [True, True, False, False]
    assert [snapshot.is_paused(identity) for identity in known[:2]] == [False, True]
    assert not snapshot.is_running(known[0]._replace(start_time="another process with this PID"))
    assert programs == ["ps"]


def test_processes_are_found_without_a_path(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    assert process.identify(os.getpid(), Path()) is not None


def test_a_start_time_keeps_the_spacing_that_records_have(monkeypatch):
    output = "812 Ss   Fri Jan  1 09:05:00 2027    \n90210 T+   Thu Dec 31 23:59:59 2026"
    monkeypatch.setattr(process, "_command_output", lambda *_: output)
    assert process.identify(812, Path()).start_time == "Fri Jan  1 09:05:00 2027"


def test_a_port_with_a_listener_is_in_use_even_if_it_can_be_bound(monkeypatch):
    taken, free = free_ports(2)
    with socket.create_server(("0.0.0.0", taken)):
        monkeypatch.setattr(socket.socket, "bind", lambda *_: None)  # it succeeds on macOS
        assert bind_error("127.0.0.1", taken).errno == errno.EADDRINUSE
        assert bind_error("127.0.0.1", free) is None
