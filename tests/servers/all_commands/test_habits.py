"""Conventions from other tools: a default file, and a line on stderr when a JSON command fails."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.servers import binary, ports_in_a_row
from tests.servers.conftest import Start, Take
from tests.servers.pool import run

pytestmark = [pytest.mark.about("clusterboot"), pytest.mark.server]


def test_call_roll_and_down_take_the_file_of_the_working_directory(any_server: str, tmp_path: Path) -> None:
    port = ports_in_a_row(2)
    nodes = f"nodes: [127.0.0.1:{port}-{port + 1}]\nservers: {{command: {binary(any_server)}}}\n"
    (tmp_path / "topology.yaml").write_text(f"version: 1\nreplicas: 1\n{nodes}")
    try:
        run("up", "--spawn", cwd=tmp_path)
        assert "restart" in run("roll", "--dry-run", "--", "echo", "{port}", cwd=tmp_path).out
        refused = run("down", "--reset", "--yes", cwd=tmp_path, exit=2).err
        assert "name the file, as in: clusterboot down topology.yaml --reset" in refused
        assert "cluster_known_nodes:2" in run("call", "--", "CLUSTER", "INFO", cwd=tmp_path).out
        assert len(run("down", "-o", "json", cwd=tmp_path).json()["stopped"]) == 2
    finally:
        run("down", "topology.yaml", cwd=tmp_path)


def test_with_json_one_line_on_stderr_says_why_a_command_failed(any_nodes: Take) -> None:
    file = any_nodes(3).file()
    for words, status, kind in ((["status"], 4, "reasons"), (["call", "--", "NOPE"], 5, "errors")):
        outcome = run("-q", "-o", "json", words[0], file, *words[1:], exit=status)
        first, *others = outcome.json()[kind]
        more = f" (and {len(others)} more)" if others else ""
        assert outcome.err == f"error: {first['message']} [{first['code']}]{more}\n"
    assert run("up", file, "--dry-run", "--exit-code", "-q", "-o", "json", exit=6).err == ""


def test_with_json_one_line_says_that_up_is_out_of_time(start: Start) -> None:
    two = start(2)
    file = two.file(replicas=1)
    # The replica cannot be in sync until this delay has passed.
    two.configure({"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "100"})
    outcome = run("up", file, "--no-boost", "--timeout", "4", "-q", "-o", "json", exit=4)
    [line] = outcome.err.splitlines()
    assert line.startswith(f"error: {outcome.json()['errors'][0]['message']} [out-of-time] (and ")
