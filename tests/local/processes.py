"""Fake server programs, and a check for processes that were left running."""

from __future__ import annotations

from pathlib import Path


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


def fake(path: Path, text: str = "") -> Path:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path
