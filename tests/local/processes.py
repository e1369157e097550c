"""Fake server programs, zombies, and a check for processes that were left running."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.harness.marked import wait_until


def left_running(folder: Path) -> list[str]:
    """Return the processes whose working directory is in `folder`."""
    pids = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            if (entry / "cwd").readlink().is_relative_to(folder):
                pids.append(entry.name)
        except OSError:
            continue
    return pids


def make_zombie(child: subprocess.Popen[bytes]) -> None:
    """Kill a child and wait until it has exited, without reaping it."""
    child.kill()
    # On macOS, Python before 3.13 has no os.waitid.
    read_state = ["ps", "-o", "state=", "-p", str(child.pid)]
    wait_until(lambda: subprocess.check_output(read_state).strip().startswith(b"Z"), "the child is a zombie")


def fake(path: Path, text: str = "") -> Path:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path
