"""With -o json, every command prints exactly one document to stdout, and it includes the exit status.

tests/render/test_json covers the documents' other keys, and tests/promises covers all exit statuses.
"""

from __future__ import annotations

import signal
import socket
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli import Outcome, clusterboot, launch
from tests.servers.pool import finish

COMMANDS = ("validate", "plan", "up", "status", "down", "ls")
COMMON = {"schema", "command", "ok", "exit", "errors", "warnings"}
PROBLEM = {"code", "message", "node", "peer", "hint"}
FILE = "version: 1\nnodes: [127.0.0.1:1]\n"
# The commands that connect to nodes, with the flags that they need in order to connect.
ASKING = {"up": (), "status": (), "down": ("--reset", "--yes")}


def holds(outcome: Outcome, command: str, status: int) -> Any:
    """Check the guarantees that apply to every document, and return the document."""
    document = outcome.json()
    assert outcome.exit == status, outcome
    assert document.keys() >= COMMON, outcome
    assert (document["schema"], document["command"]) == (1, command)
    assert (document["exit"], document["ok"]) == (status, status == 0)
    problems = [*document["errors"], *document["warnings"], *document.get("reasons", [])]
    for problem in problems:
        assert problem.keys() >= PROBLEM
        assert problem["code"]
        assert problem["message"].endswith((".", ":", "\n")) or "file" in problem
    assert bool(document["errors"] or document.get("reasons")) == (status != 0), outcome
    assert "Traceback" not in outcome.err
    return document


def broken(what: str, *arguments: str | Path) -> Outcome:
    return clusterboot(what, *arguments, module="tests.servers.drivers.failing_run")


@pytest.mark.parametrize("command", COMMANDS)
def test_internal_errors_and_signals_are_one_document_in_every_command(tmp_path: Path, command: str) -> None:
    file = tmp_path / "topology.yaml"
    file.write_text(FILE)
    words = [command, *([] if command == "ls" else [file]), *ASKING.get(command, ()), "-o", "json"]
    (error,) = holds(broken("defect", *words), command, 1)["errors"]
    assert error["message"] == "internal error (a bug in clusterboot): RuntimeError."
    assert "report" in error["hint"]
    name, status = ("SIGINT", 130) if command in ("up", "plan", "ls") else ("SIGTERM", 143)
    (error,) = holds(broken(name, *words), command, status)["errors"]
    assert error["code"] == "interrupted"


def test_an_internal_error_leaves_a_report_without_the_text_of_exceptions(
    state_folder: Path,
) -> None:
    errors = broken("defect", "ls").err
    assert "Traceback" not in errors
    file = state_folder / "defect.txt"
    assert f"save {file}, and report the bug where you got clusterboot" in " ".join(errors.split())
    assert (file.stat().st_mode & 0o777, state_folder.stat().st_mode & 0o777) == (0o600, 0o700)
    text = file.read_text()
    assert "\nRuntimeError\n" in text
    assert 'failing_run.py", line ' in text
    assert "a defect" not in text.replace('raise RuntimeError("a defect")', "")
    file.unlink()
    file.symlink_to(state_folder / "elsewhere")
    assert "rerun with --debug, save the output" in broken("defect", "ls").err
    shown = broken("defect", "ls", "--debug", "-o", "json")
    assert ("RuntimeError: a defect" in shown.err, shown.json()["exit"]) == (True, 1)


@pytest.mark.parametrize("command", ASKING)
def test_unreachable_nodes_and_signals_during_a_connection_are_one_document(
    tmp_path: Path, command: str
) -> None:
    file, words = tmp_path / "topology.yaml", (*ASKING[command], "-o", "json")
    file.write_text(FILE)
    holds(clusterboot(command, file, *words), command, 5)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(30)
        file.write_text(f"version: 1\nnodes: ['127.0.0.1:{silent.getsockname()[1]}@1']\n")
        with launch(command, file, *words) as process, silent.accept()[0]:
            process.send_signal(signal.SIGTERM if command == "up" else signal.SIGINT)
            ended = finish(process, 20)
    errors = holds(ended, command, 143 if command == "up" else 130)["errors"]
    assert [error["code"] for error in errors] == ["interrupted"]
