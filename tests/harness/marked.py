"""Finds processes by a mark in their environment, which all their children inherit. Linux only."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from pathlib import Path

NAME = "CLUSTERBOOT_TEST_MARK"


def new_mark() -> dict[str, str]:
    """Return an environment variable that no other process has."""
    return {NAME: uuid.uuid4().hex}


def marked_processes(mark: dict[str, str]) -> dict[int, str]:
    """Return the PID and command line of every process that runs with `mark` in its environment."""
    variable = f"{NAME}={mark[NAME]}".encode()
    commands = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if variable in (process / "environ").read_bytes().split(b"\0"):
                commands[int(process.name)] = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode()
        except OSError:
            continue
    return commands


def wait_until(condition: Callable[[], object], what: str, deadline: float = 20.0) -> None:
    """Wait until `condition` returns something true; fails the test after `deadline` seconds."""
    end = time.monotonic() + deadline
    while not condition():
        assert time.monotonic() < end, f"after {deadline:g} s still not so: {what}"
        time.sleep(0.02)


def wait_gone(mark: dict[str, str], deadline: float) -> None:
    """Wait until no process with `mark` runs. After `deadline` seconds, fail the test and list the rest."""
    wait_until(lambda: not marked_processes(mark), f"no process runs with {mark}", deadline)
