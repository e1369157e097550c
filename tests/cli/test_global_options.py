"""Global options work in every usual form and position, even if the rest of the command line is invalid."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from clusterboot.cli import app as cli
from clusterboot.cli.app import app
from clusterboot.cli.shell import Shell
from tests.harness.cli import clusterboot


def what_would_run(shell: Shell, name: str, work: Any) -> tuple[object, ...]:
    [context] = work.args
    return name, context.params["path"], context.params["nodes"], context.obj


@pytest.mark.parametrize("line", ["{} call t.yaml", "call {} t.yaml", "call t.yaml {}"])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("-ojson", Shell(json=True)),
        ("-o json", Shell(json=True)),
        ("--output=json", Shell(json=True)),
        ("--output json -otext", Shell()),
        ("-qv", Shell(quiet=True, verbose=True)),
        ("-qojson", Shell(quiet=True, json=True)),
        ("-vo json", Shell(verbose=True, json=True)),
        ("--debug --no-color", Shell(debug=True, color=False)),
        ("--log status", Shell(log=Path("status"))),
        ("--log=run", Shell(log=Path("run"))),
        ("--log -q", Shell(log=Path("-q"))),
    ],
)
def test_every_form_works_in_every_position(
    monkeypatch: pytest.MonkeyPatch, line: str, options: str, expected: Shell
) -> None:
    calls, shell = [], Shell()
    monkeypatch.setattr(cli, "shell", shell)
    monkeypatch.setattr(cli, "flush_and_exit", calls.append)
    monkeypatch.setattr(Shell, "run_command", what_would_run)
    app(f"{line.format(options)} --node --debug -- ECHO -v -- x".split(), standalone_mode=False)
    assert calls == [("call", Path("t.yaml"), ["--debug"], ["ECHO", "-v", "--", "x"])]
    assert shell == expected


@pytest.mark.parametrize(
    ("words", "command", "message"),
    [
        ("up --nope -ojson", "up", "No such option: --nope."),
        ("--nope up --output=json", "up", "No such option: --nope."),
        ("-qojson up -xo", "up", "No such option: -x."),
        ("status --nope -wojson", "status", "No such option: --nope."),
        ("--log run call -x -ojson -- -otext", "call", "No such option: -x."),
        ("up --ask-pass=hunter2 -ojson", "up", "Option '--ask-pass' does not take a value."),
        ("up t.yaml --ask-pass hunter2 -ojson", "up", "--ask-pass takes no value."),
        ("up --timeout -o json", "up", "'--timeout': Input should be a valid number"),
        ("ls -ojson --log", "ls", "Option '--log' requires an argument."),
        ("plan --format=ops:hunter2@a -ojson", "plan", "'*****@a' is not one of"),
        ("plan --format=it's:hunter2@a -ojson", "plan", '"*****@a" is not one of'),
        ("""plan --format='a"b:hunter2@a -ojson""", "plan", "'*****@a' is not one of"),
        ("up --timeout ops:hunter2@a -ojson", "up", "Invalid value for '--timeout': "),
        ("backup --ask-pass hunter2 -ojson", "backup", "--ask-pass takes no value"),
        ("restore --ask-pass hunter2 -ojson", "restore", "--ask-pass takes no value"),
        ("ls ops:hunter2@a -ojson", "ls", "unexpected argument: *****@a."),
        ("ops:hunter2@a -ojson", "clusterboot", "No such command '*****@a'."),
        ("stauts -ojson", "clusterboot", "Did you mean 'status'?"),
        ("-ojson", "clusterboot", "Missing command."),
        ("restore t.yaml -ojson", "restore", "Missing argument 'SOURCE'."),
        ("completion -ojson", "completion", "Missing argument 'SHELL'."),
    ],
)
def test_a_usage_error_is_a_document_of_the_right_command(words: str, command: str, message: str) -> None:
    outcome = clusterboot(*words.split())
    assert (outcome.exit, outcome.json()["command"], outcome.codes()) == (2, command, ["usage"])
    assert message in outcome.json()["errors"][0]["message"]
    assert "hunter2" not in outcome.out + outcome.err


@pytest.mark.parametrize("words", ["--log up run -ojson --nope", "--nope run -qv", "run -oops:hunter2@a"])
def test_a_usage_error_of_run_leaves_stdout_empty_and_exits_with_125(words: str) -> None:
    outcome = clusterboot(*words.split(), "--", "true")
    assert (outcome.exit, outcome.out) == (125, "")
    assert "hunter2" not in outcome.err


def test_the_last_option_wins_and_two_dashes_end_the_options(tmp_path: Path) -> None:
    (tmp_path / "-q").write_text("version: 1\nnodes: [127.0.0.1:1-3]\n")
    env = {"CLUSTERBOOT_OUTPUT": "xml", "CLUSTERBOOT_QUIET": "Off"}
    outcome = clusterboot("-ojson", "validate", "-otext", "--", "-q", cwd=tmp_path, env=env)
    assert outcome.out.startswith("-q is valid: 3 nodes"), outcome


@pytest.mark.parametrize(
    ("variable", "reason"),
    [("OUTPUT", "'*****@a' is not one of"), ("QUIET", "valid boolean"), ("TIMEOUT", "valid number")],
)
def test_a_wrong_value_in_a_variable_names_the_variable(variable, reason):
    name = f"CLUSTERBOOT_{variable}"
    outcome = clusterboot("status", "t.yaml", env={name: "ops:hunter2@a"})
    assert outcome.exit == 2
    assert outcome.err.startswith(f"error: Invalid value in {name}: ")
    assert reason in outcome.err
    assert f"correct or unset {name}" in outcome.err
    assert "hunter2" not in outcome.err


def test_an_option_before_the_command_wins_over_its_variable():
    assert clusterboot("-ojson", "ls", env={"CLUSTERBOOT_OUTPUT": "text"}).json()["clusters"] == []


def test_an_option_after_the_command_wins_over_a_wrong_variable():
    assert clusterboot("ls", "-ojson", env={"CLUSTERBOOT_OUTPUT": "xml"}).json()["clusters"] == []
