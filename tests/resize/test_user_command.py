"""The user's command finishes whatever happens to clusterboot, and is refused if it cannot start."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.cli import environment, program, run
from tests.harness.marked import wait_until

RUNNER = """
import asyncio, sys
from clusterboot.resize.user_command import run_command
sys.exit(asyncio.run(run_command(["sh", "-ec", sys.argv[1]])))
"""


def start_command(script, stderr):
    argv = [sys.executable, "-c", RUNNER, script]
    return subprocess.Popen(argv, stderr=stderr, env=environment(), start_new_session=True)


@pytest.mark.parametrize(
    ("open_output", "number"),
    [(os.pipe, signal.SIGINT), (os.openpty, signal.SIGHUP)],
)
def test_a_command_finishes_after_its_output_has_gone(open_output, number):
    os.mkfifo("go")
    reader, writer = open_output()
    script = "echo first; cat go; seq 100000; echo more >&2; touch finished"
    with start_command(script, writer) as process:
        os.close(writer)
        first_line = os.read(reader, 100)
        os.close(reader)
        os.killpg(process.pid, number)
        Path("go").write_text("go\n")
    wait_until(Path("finished").exists, "the command has finished", 30)
    assert first_line.strip() == b"first"


def test_all_output_arrives_and_a_started_server_is_not_waited_for():
    os.mkfifo("go")
    with start_command("cat go & echo out; echo err >&2; exit 7", subprocess.PIPE) as process:
        assert process.wait(60) == 7
        Path("go").write_text("later\n")
        assert process.stderr.read() == b"out\nerr\nlater\n"


@pytest.mark.parametrize(
    ("command", "content", "fault"),
    [
        ("roll", b"true\n", "does not name its interpreter"),
        ("roll --dry-run", b"#!/bin/sh\r\ntrue\r\n", "has Windows line endings"),
        ("roll", b"#!/usr/bin/env no-such-shell\n", "does not exist"),
        pytest.param(
            "roll",
            b"#!/usr/bin/env sh -e\n",
            "passes options",
            marks=pytest.mark.skipif(sys.platform != "linux", reason="other systems split that line"),
        ),
        ("roll", "#!/bin/sh\n".encode("utf-16"), "byte order mark"),
        ("up --rebalance", "#!/bin/sh\n".encode("utf-8-sig"), "byte order mark"),
        ("up --rebalance --dry-run", b"#!/no/sh\0\n", "does not exist"),
    ],
)
def test_a_script_that_cannot_start_is_refused_before_connecting(command, content, fault):
    Path("t.yaml").write_text("version: 1\nnodes: [127.0.0.1:1-2]\nretire: [127.0.0.1:3]\n")
    for name in "123":
        program(Path(name), "true")
    for name in "23":  # the first node's script works
        Path(name).write_bytes(content)
    assert fault in run(*command.split(), "t.yaml", "--", "./{port}", exit=2).err
