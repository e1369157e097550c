"""Shell completion of commands, options and topology files."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.harness.cli import clusterboot

NODES = "version: 1\nnodes: [127.0.0.1:7001]\nauth: {password: canary}\n"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "more").mkdir()
    for name in ("a.yaml", "b.yml", "more/c.yaml"):
        (tmp_path / name).write_text(NODES)
    (tmp_path / "values.yaml").write_text("image: x\n")
    return tmp_path


def _completed(folder: Path, line: str) -> list[str]:
    """Return the completions that bash gets for the last word of `line`."""
    words = line.split(" ")
    env = {
        "_CLUSTERBOOT_COMPLETE": "complete_bash",
        "COMP_WORDS": line,
        "COMP_CWORD": str(len(words) - 1),
        "XDG_STATE_HOME": str(folder / "state"),
    }
    outcome = clusterboot(env=env, cwd=folder)
    assert (outcome.exit, outcome.err) == (0, ""), outcome
    return outcome.out.split()


def test_topology_files_are_completed_and_other_files_are_not(folder: Path) -> None:
    assert _completed(folder, "clusterboot up ") == ["a.yaml", "b.yml", "more/c.yaml"]
    assert _completed(folder, "clusterboot -q up --dry-run more/") == ["more/c.yaml"]
    assert _completed(folder, "clusterboot validate a.yaml b") == ["b.yml"]
    assert _completed(folder, "clusterboot up no/such") == []
    assert _completed(folder, "clusterboot backup a") == ["a.yaml"]
    # If there are no suggestions, the shell completes all files and directories.
    assert (
        _completed(folder, "clusterboot backup a.yaml ") == _completed(folder, "clusterboot restore ") == []
    )


def test_a_name_in_which_a_shell_would_run_something_is_not_offered(folder: Path) -> None:
    for name in ("a$(touch x).yaml", "a b.yaml", "a;b.yaml", "a`x`.yaml"):
        (folder / name).write_text(NODES)
    assert _completed(folder, "clusterboot up a") == ["a.yaml"]


def test_commands_options_and_values_are_completed(folder: Path) -> None:
    assert _completed(folder, "clusterboot s") == ["status", "schema"]
    assert _completed(folder, "clusterboot up a.yaml --dr") == ["--dry-run"]
    assert _completed(folder, "clusterboot plan --format m") == ["mermaid"]
    assert _completed(folder, "clusterboot restore monday a.yaml --existing r") == ["replace"]
    assert _completed(folder, "clusterboot explain connection-") == ["connection-lost", "connection-refused"]
    assert _completed(folder, "clusterboot explain wor") == ["worst-hour"]
    assert _completed(folder, "clusterboot explain resize/add-n") == ["resize/add-nodes"]


def test_bash_of_macos_gets_the_script_and_no_complaint_in_each_new_shell(tmp_path: Path) -> None:
    (tmp_path / "bash").write_text("#!/bin/sh\necho '3.2.57(1)-release'\n")
    (tmp_path / "bash").chmod(0o755)
    outcome = clusterboot("completion", "bash", env={"PATH": f"{tmp_path}:{os.environ['PATH']}"})
    assert (outcome.exit, outcome.err) == (0, ""), outcome
    # Use only options that bash 3.2 supports. 'nosort' and 'compopt' need version 4.
    assert "complete -o default -F _clusterboot_completion clusterboot" in outcome.out


@pytest.mark.parametrize("name", ["bash", "zsh", "fish"])
def test_the_script_is_one_that_the_shell_accepts(name: str) -> None:
    script = clusterboot("completion", name, env={"CLUSTERBOOT_OUTPUT": "json"})
    assert "_CLUSTERBOOT_COMPLETE" in script.out
    if shell := shutil.which(name):
        subprocess.run([shell, "-n"], input=script.out, text=True, check=True, capture_output=True)
