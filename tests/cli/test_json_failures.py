"""With `-o json`, a command that fails says why in one line on stderr."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from clusterboot.cli.process import interrupted_error
from clusterboot.cli.shell import Shell
from clusterboot.errors import node_problem
from tests.harness.cli import run


@pytest.mark.parametrize("quiet", [(), ("-q",)])
@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("up --nope", "No such option: --nope. [usage]"),
        ("up good.yaml --exit-code", "--exit-code needs --dry-run. [usage]"),
        ("plan bad.yaml", "bad.yaml:3:1: unknown key 'aaa'"),
        ("validate good.yaml none.yaml", "none.yaml: cannot read the topology file: there is no such file"),
    ],
)
def test_a_failure_is_one_document_and_one_line(
    tmp_path: Path, words: str, line: str, quiet: tuple[str, ...]
) -> None:
    (tmp_path / "good.yaml").write_text("version: 1\nnodes: [127.0.0.1:1]\n")
    (tmp_path / "bad.yaml").write_text("version: 1\nnodes: [127.0.0.1:1]\naaa: 1\nzzz: 1\n")
    outcome = run(*words.split(), "-o", "json", *quiet, cwd=tmp_path, env={"COLUMNS": "20"}, exit=2)
    code, *others = outcome.codes()
    [shown] = outcome.err.splitlines()
    assert shown.startswith(f"error: {line}")
    assert shown.endswith(f"[{code}] (and 1 more)" if others else f"[{code}]")


def test_success_prints_nothing_on_stderr_even_with_warnings() -> None:
    outcome = run("validate", "-", "-o", "json", stdin="version: 1\nnodes: [127.0.0.1:1]\n")
    assert (outcome.codes("warnings"), outcome.err) == (["few-primaries"], "")


def test_an_interrupted_command_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    Shell(json=True).fail("up", interrupted_error(signal.SIGTERM).problems)
    line = "error: stopped by SIGTERM; no node settings were left changed. [interrupted]\n"
    assert capsys.readouterr().err == line


def test_text_from_a_node_stays_text(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TF_BUILD", "True")
    message = "a says \x1b[2J\r\u202e [bold] ##vso[task.complete]\n::error::its log"
    Shell(json=True).fail("up", [node_problem("refused", message)])
    out, err = capsys.readouterr()
    assert json.loads(out)["exit"] == 5
    assert err == "error: a says \\x1b[2J\\r\\u202e [bold] ## vso[task.complete] [refused]\n"
