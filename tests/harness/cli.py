"""Runs clusterboot as users do: as a process with an exit status, stdout and stderr."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.harness import forks
from tests.harness.forks import ROOT, Forked

# A run that takes longer counts as hanging. A healthy one can take a minute on an idle machine: `roll` waits
# 15 s for each shard's clients. Also, clusterboot's own limit of a minute has to expire first, and say why.
HANG_SECONDS = 180.0


@dataclass(frozen=True)
class Outcome:
    """The result of a command. Its repr is designed to be readable in a failed assertion's report."""

    args: tuple[str, ...]
    exit: int
    out: str
    err: str

    def __repr__(self) -> str:
        return (
            f"\n$ clusterboot {' '.join(self.args)}\nexit {self.exit}\n"
            f"--- stdout\n{self.out}\n--- stderr\n{self.err}\n---"
        )

    def json(self) -> Any:
        """Return stdout as JSON; fails unless it is exactly one document."""
        try:
            return json.loads(self.out)
        except ValueError as error:
            raise AssertionError(f"stdout is not exactly one JSON document ({error}): {self!r}") from None

    def named(self, kind: str = "errors") -> list[tuple[str, str | None, str | None]]:
        """Return code, node and peer of each error (`kind`: warnings, reasons) of the JSON document."""
        return [(problem["code"], problem["node"], problem["peer"]) for problem in self.json()[kind]]

    def codes(self, kind: str = "errors") -> list[str]:
        """Return the code of each error of the JSON document."""
        return [code for code, _, _ in self.named(kind)]


def signal_if_running(pid: int, number: int) -> None:
    """Send a signal to a process that may have exited since it was listed."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def runs(pid: int) -> bool:
    """Whether a process is running. An exited process may stay listed in a container without an init."""
    try:
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except ProcessLookupError:
        return False
    except FileNotFoundError:  # the process has just exited, or this system has no /proc
        return not Path("/proc").exists()


def program(file: Path, script: str) -> None:
    """Write a shell script that can be run as a program."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/sh\n{script}\n")
    file.chmod(0o755)


def environment() -> dict[str, str]:
    """Return this process's environment, with the project on Python's path from any directory."""
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path}


def launch(
    *args: str | Path,
    env: Mapping[str, str | None] | None = None,
    cwd: Path | None = None,
    module: str = "clusterboot",
) -> subprocess.Popen[str] | Forked:
    """Start clusterboot (or a module that drives it) in its own session and return the process.

    All three streams are pipes. `env` is added to this process's environment; None removes a variable.
    """
    words = [str(arg) for arg in args]
    merged = {**environment(), "COLUMNS": "120", **(env or {})}
    variables = {name: value for name, value in merged.items() if value is not None}
    if "PYTHONPATH" not in (env or {}) and forks.possible(variables):
        return Forked(module, words, variables, cwd)
    return subprocess.Popen(
        [sys.executable, "-m", module, *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=variables,
        cwd=cwd,
        start_new_session=True,
    )


def clusterboot(
    *args: str | Path,
    timeout: float = HANG_SECONDS,
    env: Mapping[str, str | None] | None = None,
    cwd: Path | None = None,
    stdin: str | None = None,
    module: str = "clusterboot",
) -> Outcome:
    """Run clusterboot until it exits. After `timeout` seconds, kill its process group and fail the test."""
    words = tuple(map(str, args))
    with launch(*args, env=env, cwd=cwd, module=module) as process:
        try:
            out, err = process.communicate(stdin, timeout)
        except BaseException as error:
            os.killpg(process.pid, signal.SIGKILL)
            out, err = process.communicate()
            if not isinstance(error, subprocess.TimeoutExpired):
                raise
            ended = Outcome(words, -signal.SIGKILL, out, err)
            raise AssertionError(f"not done after {timeout:g} s: {ended!r}") from None
    return Outcome(words, process.returncode, out, err)


def run(*words: str | Path, exit: int | None = 0, **options: Any) -> Outcome:  # noqa: A002
    """Run clusterboot and check its exit status. None accepts any status."""
    outcome = clusterboot(*words, **options)
    assert exit in (None, outcome.exit), outcome
    return outcome
