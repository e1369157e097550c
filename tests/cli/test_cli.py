"""The arguments and environment variables that the CLI accepts, and how it reports invalid ones."""

from __future__ import annotations

import importlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Coroutine
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
from typer.main import get_command

from clusterboot.cli.app import app
from clusterboot.cli.commands import up as up_command
from clusterboot.cli.connect import ConnectOptions, load_access
from clusterboot.cli.process import interrupted_error, without_option
from clusterboot.cli.shell import Shell
from clusterboot.core.results import UpResult
from clusterboot.core.up import up as up_operation
from clusterboot.errors import Exit, NodeFailed
from clusterboot.local.clusters import SpawnResult
from clusterboot.render import explanations
from clusterboot.topology import Node
from tests.docs.pages import ENTRIES
from tests.harness.cli import ROOT, clusterboot, environment
from tests.render.moving import rebalanced
from tests.render.paper import formed, local

WIDE = {"COLUMNS": "200"}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "topology.yaml"
    path.write_text("version: 1\nnodes: [192.0.2.1:7001-7003]\n")
    return path


@pytest.mark.parametrize(
    ("command", "flags", "message"),
    [
        ("up", ("--spawn", "--dry-run"), "--dry-run changes nothing, so it cannot be combined with --spawn"),
        ("up", ("--spawn",), "no node in this topology has a loopback address"),
        (
            "up",
            ("--rebalance", "--meet-only"),
            "--rebalance moves slots, so it cannot be combined with --meet-only",
        ),
        ("up", ("--rebalance", "none"), "--rebalance moves slots, but this topology has 'slots: none'."),
        ("up", ("--exit-code",), "--exit-code needs --dry-run."),
        ("status", ("--interval", "2"), "--interval needs --watch."),
        ("status", ("--watch", "--quiet"), "--watch with --quiet would show nothing."),
        ("status", ("-w", "--quiet"), "--watch with --quiet would show nothing."),
        (
            "status",
            ("--password-env", "X"),
            "--password-env is only for HOST:PORT. A topology file has its own",
        ),
        ("down", ("--yes",), "--yes needs --reset."),
        ("down", ("--reset",), "--reset permanently removes every node"),
        ("down", ("--flush",), "--flush needs --reset."),
    ],
)
def test_contradicting_flags_are_refused(
    file: Path, command: str, flags: tuple[str, ...], message: str
) -> None:
    if flags[-1] == "none":
        file.write_text(f"{file.read_text()}slots: none\n")
    outcome = clusterboot(command, file, *(flag for flag in flags if flag != "none"), env=WIDE)
    assert (outcome.exit, outcome.out) == (2, ""), outcome
    assert outcome.err.startswith(f"error: {message}"), outcome


@pytest.mark.parametrize("rebalance", [False, True])
@pytest.mark.parametrize("timeout", [None, 7.0])
def test_the_default_of_timeout_bounds_a_rebalance_only_while_nothing_moves(
    file: Path,
    monkeypatch: pytest.MonkeyPatch,
    rebalance: bool,
    timeout: float | None,
) -> None:
    """An explicit timeout applies to the whole run, its connections and the helper process."""
    asked = []

    async def up(request: up_operation.UpRequest, stages) -> UpResult:
        asked.append((request, stages))
        raise NodeFailed.of("x", "no.")

    monkeypatch.setattr(up_operation, "up", up)
    up_command.up(Shell(quiet=True), file, timeout=timeout, rebalance=rebalance)
    [(request, stages)] = asked
    bounded = timeout is not None or not rebalance
    assert (stages.has_stages, request.deadline.seconds) == (rebalance, timeout or 60.0)
    assert request.deadline.bounded == bounded
    assert (request.fleet._deadline is not None) == bounded
    assert request.helper._heartbeats != bounded


@pytest.mark.parametrize(
    ("changes", "where", "programs", "said"),
    [
        ({}, "terminal", "redis-cli valkey-cli", "connect: redis-cli -c -p 7001"),
        ({}, "terminal", "valkey-cli", "connect: valkey-cli -c -p 7001"),
        ({}, "terminal", "", "clients connect to 127.0.0.1:7001"),
        ({}, "pipe", "redis-cli", None),
        ({}, "CI", "redis-cli", None),
        ({"dry_run": True}, "terminal", "redis-cli", None),
        ({"mesh_only": True}, "terminal", "redis-cli", None),
        ({"topology": local(3, slots="none")}, "terminal", "redis-cli", None),
    ],
)
def test_a_user_at_a_terminal_learns_how_to_connect(
    monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any], where: str, programs: str, said: str | None
) -> None:
    command = up_command
    monkeypatch.setenv("CI", "true" if where == "CI" else "")
    monkeypatch.setattr(command.sys.stdout, "isatty", lambda: where != "pipe")
    monkeypatch.setattr(command.shutil, "which", lambda name: name if name in programs else None)
    result = formed()._replace(**changes)
    credentials = dict.fromkeys((node.name for node in result.topology.nodes), (None, None))
    assert command._connect_hint(result, credentials) == said


def test_a_run_that_failed_tells_what_it_had_moved(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def up(request: up_operation.UpRequest, stages) -> UpResult:
        failed = NodeFailed.of("x", "no.")
        failed.partial_result = rebalanced()
        raise failed

    monkeypatch.setattr(up_operation, "up", up)
    assert up_command.up(Shell(), file, rebalance=True) is Exit.NODE
    shown = capsys.readouterr().err
    assert shown.startswith("4,096 slots with 50,000 keys moved in 2.0 s\n")
    assert shown.endswith("error: no. [x]\n  more: clusterboot explain x\n")
    assert up_command.up(Shell(json=True), file, rebalance=True) is Exit.NODE
    shown = capsys.readouterr().out
    assert json.loads(shown)["moved"] == {"slots": 4096, "keys": 50_000, "seconds": 2.04}
    assert json.loads(shown)["retired"][0] == "127.0.0.1:7009"


def test_a_node_that_is_known_only_by_its_id_has_the_password_of_most_nodes(file: Path) -> None:
    file.write_text(
        "version: 1\nnodes: [10.0.0.1:1, 10.0.0.2:1, {host: 10.0.0.3, port: 1, auth: {password: b}}]\n"
        "auth: {username: ops, password: a}\n"
    )
    access = load_access(file, ConnectOptions())
    assert [access.credential(node) for node in access.topology.nodes] == [
        ("ops", "a"),
        ("ops", "a"),
        (None, "b"),
    ]
    assert access.credential(Node("cb0d4aa4" * 5, "10.0.0.4", 1)) == ("ops", "a")


def test_the_file_of_the_working_directory_is_the_default(file: Path) -> None:
    for command in ("validate", "plan"):
        assert (
            clusterboot(command, cwd=file.parent).out == clusterboot(command, file.name, cwd=file.parent).out
        )
    file.rename(file.with_name("other.yaml"))
    for command in ("up", "validate", "plan", "down"):
        for address in ("redis://ops:hunter2@192.0.2.1:7001", "a:1" * 2000):  # too long for a file name
            outcome = clusterboot(command, address, env=WIDE)
            assert outcome.exit == 2, outcome
            assert "needs a topology file, not a node address" in outcome.err
            assert "hunter2" not in outcome.err
    url = clusterboot("status", "redis://192.0.2.1:7001", env=WIDE)
    assert url.err.splitlines()[1:] == ["  → use this instead: 192.0.2.1:7001"], url
    for command in ("validate", "plan", "up", "status", "down", "call -- PING", "roll -- echo {name}"):
        outcome = clusterboot(*command.split(), cwd=file.parent, env=WIDE)
        assert outcome.exit == 2, outcome
        assert outcome.err.startswith("error: no topology file was given, and there is no topology.yaml in")
        assert ("a spawned cluster from 'clusterboot ls'" in outcome.err) == (command == "down")


@pytest.mark.parametrize("host", ["localhost", "localhost:1/0", "[::1]:1"])
def test_a_password_with_a_slash_is_not_taken_for_a_path(host: str) -> None:
    outcome = clusterboot("up", f"ops:a/hunter2@{host}", env=WIDE)
    assert "not a node address" in outcome.err
    assert "hunter2" not in outcome.err


@pytest.mark.parametrize("words", ["call CONFIG GET x", "call AUTH hunter2", "roll systemctl restart redis"])
def test_a_command_without_file_and_dashes_is_not_taken_for_a_file(file: Path, words: str) -> None:
    outcome = clusterboot(*words.split(), cwd=file.parent, env=WIDE)
    assert outcome.exit == 2
    assert outcome.err.splitlines() == [
        "error: '--' is missing before the command. [usage]",
        f"  → put the command after '--': clusterboot {words.split()[0]} topology.yaml -- COMMAND",
    ]
    assert "put it after '--'" in clusterboot(*words.split()[:2], cwd=file.parent, env=WIDE).err


def test_the_hint_for_missing_dashes_names_no_other_cluster() -> None:
    assert "clusterboot roll FILE -- COMMAND" in clusterboot("roll", "orders.yaml", "ssh", env=WIDE).err


@pytest.mark.parametrize(
    ("habit", "option"),
    [
        ("help", "--help"),
        ("help help", "--help"),
        ("help up", "up --help"),
        ("--no-color help call", "call --help"),
        ("help run", "run --help"),
        ("version", "--version"),
        ("-V", "--version"),
    ],
)
def test_help_and_version_are_commands_too(habit: str, option: str) -> None:
    outcome = clusterboot(*habit.split())
    assert (outcome.exit, outcome.err, outcome.out) == (0, "", clusterboot(*option.split()).out)


def test_init_asks_whether_replicas_was_meant_as_a_total() -> None:
    for replicas, status in (("3", 0), ("6", 2)):
        outcome = clusterboot("init", "-", "--replicas", replicas, env=WIDE)
        assert outcome.exit == status
        assert "  → 'replicas' is per primary; did you mean 1?\n" in outcome.err


def test_a_plan_can_be_seen_with_the_other_strategy(file: Path) -> None:
    meets = [
        [(step["node"][-1], step["peer"][-1]) for step in document["plan"]["steps"] if step["kind"] == "meet"]
        for strategy in ("star", "chain")
        if (document := clusterboot("plan", file, "--strategy", strategy, "-o", "json").json())
    ]
    assert meets == [[("1", "2"), ("1", "3")], [("1", "2"), ("2", "3")]]


def test_an_interrupt_after_spawning_says_how_to_stop_the_servers(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = importlib.import_module("clusterboot.cli.commands.up")

    def interrupt(work: Coroutine[object, object, object]) -> None:
        work.close()
        raise interrupted_error(signal.SIGINT)

    monkeypatch.setattr(command, "run_async", interrupt)
    for started, hinted in (("ab", True), ("", False)):
        monkeypatch.setattr(command, "_start_servers", lambda *_, names=started: SpawnResult((*names,)))
        assert command.up(Shell(json=True), file, spawn=True) == Exit.SIGINT
        [error] = json.loads(capsys.readouterr().out)["errors"]
        assert (f"'clusterboot down {file}' stops the local servers" in error["hint"]) == hinted


# One command for each way of printing: text, a document, help, a version, a script, several files.
PRINTING = ("validate FILE", "plan FILE -o json", "ls --help", "--version", "schema", "validate FILE FILE")


def redirected(
    words: str, file: Path, redirection: str, stdout: int = subprocess.PIPE
) -> subprocess.CompletedProcess[str]:
    """Run clusterboot the way a shell would."""
    command = f'exec "$0" -m clusterboot {words.replace("FILE", str(file))} {redirection}'
    return subprocess.run(
        ["sh", "-c", command, sys.executable],
        stdout=stdout,
        stderr=subprocess.PIPE,
        text=True,
        timeout=60,
        env=environment(),
    )


@pytest.mark.parametrize("words", PRINTING)
@pytest.mark.slow
def test_output_that_cannot_be_written_is_one_sentence(file: Path, words: str) -> None:
    done = redirected(words, file, ">/dev/full")
    said = "error: cannot write the output: No space left on device. [output-unwritable]\n"
    assert (done.returncode, done.stderr.count("\n")) == (2, 2), done
    assert done.stderr.startswith(said), done


@pytest.mark.parametrize("words", PRINTING)
@pytest.mark.slow
def test_a_reader_that_has_gone_changes_no_exit_status(file: Path, words: str) -> None:
    reader, unread = os.pipe()
    os.close(reader)
    with os.fdopen(unread):
        gone = redirected(words, file, "", unread)
    assert (gone.returncode, gone.stderr) == (0, "")


@pytest.mark.parametrize(
    ("words", "redirection", "status"),
    [
        ("validate FILE --quiet", ">&-", 0),
        ("validate FILE", ">&-", 2),
        ("plan none.yaml -o json", ">&- 2>&- <&-", 2),
        ("plan none.yaml", "2>/dev/full", 2),
    ],
)
@pytest.mark.slow
def test_closed_streams_change_no_status(file: Path, words: str, redirection: str, status: int) -> None:
    assert redirected(words, file, redirection).returncode == status


COMMANDS = (
    "init",
    "validate",
    "plan",
    "up",
    "status",
    "roll",
    "call",
    "backup",
    "restore",
    "compare",
    "migrate",
    "run",
    "fault",
    "ls",
    "down",
    "explain",
    "schema",
    "completion",
)


def test_without_a_command_the_help_is_shown_and_the_status_is_2() -> None:
    alone, outcome = clusterboot(env={"COLUMNS": "80"}), clusterboot("-h", env={"COLUMNS": "80"})
    assert (alone.exit, alone.err, alone.out) == (2, "", outcome.out)
    assert alone.out.startswith("Usage: clusterboot [OPTIONS] COMMAND [ARGS]...\n")
    _options, *groups = re.findall(r"^(\w.*):\n((?:  .*\n)+)", outcome.out, re.MULTILINE)
    assert [purpose for purpose, _ in groups] == [
        *(
            "Form or resize a cluster",
            "Check and maintain it",
            "Copy data",
            "Test and develop",
            "Help and setup",
        )
    ]
    overview = "".join(lines for _, lines in groups).splitlines()
    assert [line.split()[0] for line in overview] == list(COMMANDS), outcome
    assert all(line.endswith(".") and not line.endswith("...") for line in overview), outcome
    examples = dedent(outcome.out.split("Examples:\n")[1])
    assert examples in (ROOT / "README.md").read_text(), "the tests of the docs run these"


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        *((command, "[OPTIONS] [TOPOLOGY]") for command in ("plan", "down")),
        ("up", "[OPTIONS] [TOPOLOGY] [-- STOP_COMMAND [ARGS]...]"),
        ("status", "[OPTIONS] [TOPOLOGY|HOST:PORT]"),
        ("backup", "[OPTIONS] TOPOLOGY DIR"),
        ("restore", "[OPTIONS] SOURCE... TOPOLOGY"),
        ("compare", "[OPTIONS] SOURCE TARGET"),
        ("migrate", "[OPTIONS] SOURCE [TOPOLOGY] [-- COMMAND [ARGS]...]"),
        *((command, "[OPTIONS]") for command in ("ls", "schema")),
        ("explain", "[OPTIONS] [CODE|PAGE]"),
        ("validate", "[OPTIONS] [TOPOLOGY]..."),
        ("init", "[OPTIONS] [FILE|HOST:PORT]..."),
        ("completion", "[OPTIONS] SHELL"),
        ("fault", "[OPTIONS] VERB [KEY|NODE] [TOPOLOGY]"),
        *((command, "[OPTIONS] [TOPOLOGY] -- COMMAND [ARGS]...") for command in ("roll", "call", "run")),
    ],
)
def test_the_help_shows_arguments_and_global_options(command: str, arguments: str) -> None:
    outcome = clusterboot(command, "--help", env=WIDE).out
    assert outcome.splitlines()[0] == f"Usage: clusterboot {command} {arguments}"
    flags = " ".join(outcome.split()).partition("Global options, before or after the command: ")[2]
    output = "" if command == "run" else "-o/--output text|json, "
    assert flags.startswith(f"{output}-q/--quiet, -v/--verbose, --log FILE, --no-color, --debug. Examples: ")


def test_the_help_of_up_begins_with_a_plain_example_and_explains_the_strategies() -> None:
    text = " ".join(clusterboot("up", "--help").out.split())
    assert "'clusterboot up topology.yaml' connects" in text.partition("--rebalance")[0]
    assert "Examples: clusterboot up topology.yaml clusterboot up " in text
    assert "In a star, one node meets all others. In a chain, each node meets the next." in text


def test_the_examples_of_the_help_are_command_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    begun = []
    monkeypatch.setattr(Shell, "run_command", lambda _, name, __, **options: begun.append(name))
    monkeypatch.setattr("clusterboot.cli.app.flush_and_exit", lambda _: None)
    every = get_command(app)
    for name, command in every.commands.items():  # type: ignore[attr-defined]
        examples = command.epilog.partition("Examples:\n")[2].splitlines()
        assert 1 <= len(examples) <= 4
        for example in examples:
            assert len(example) < 78, "with the margin it fits into 80 columns"
            words = re.findall(r"clusterboot ([^>)]+)", example)[0]
            every.main(words.split(), standalone_mode=False)
            assert begun.pop() == name


def test_relative_paths_of_stdin_start_at_the_working_directory(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("x\n")
    (tmp_path / "secret").chmod(0o644)
    text = "version: 1\nnodes: [h:1]\nauth: {password_file: secret}\n"
    outcome = clusterboot("validate", "-", stdin=text, cwd=tmp_path)
    assert "\nwarning: secret contains a password and is readable by other users." in outcome.err, outcome


def test_several_files_are_all_checked(file: Path) -> None:
    bad, missing = (file.with_name(name) for name in ("bad.yaml", "missing.yaml"))
    bad.write_text("version: 1\nnodes: [192.0.2.1:7001]\nprot: 1\n")
    outcome = clusterboot("validate", bad, file, missing)
    assert outcome.exit == 2
    assert outcome.out.startswith(f"{file} is valid: 3 nodes")
    assert f"{bad}:3:1: unknown key 'prot'" in outcome.err
    assert f"{missing}: cannot read the topology file" in outcome.err
    document = clusterboot("validate", bad, file, missing, "-o", "json").json()
    assert (document["ok"], document["exit"], document["plan"]) == (False, 2, None)
    assert [error["file"] for error in document["errors"]] == [str(bad), str(missing)]
    checked = [(entry["file"], entry["ok"]) for entry in document["files"]]
    assert checked == [(str(bad), False), (str(file), True), (str(missing), False)]
    assert document["files"][1].keys() - {"file"} == clusterboot("validate", file, "-o", "json").json().keys()
    bad.write_text("version: 1\nnodes: [192.0.2.1:7001]\n")
    outcome = clusterboot("validate", bad, bad)
    warning = f"warning: {bad}: with only 1 primary, there is no majority"
    assert (outcome.exit, outcome.err.count(warning)) == (0, 2), outcome


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("start", "clusterboot up --spawn"),
        ("help start", "clusterboot up --spawn"),
        ("--cluster create 10.0.0.1:6379", "clusterboot init HOST:PORT..."),
        ("-f topology.yaml up", "clusterboot up FILE"),
        ("down --file topology.yaml", "clusterboot down FILE"),
        ("status --json", "-o json"),
        ("status -p 7001", "clusterboot status 127.0.0.1:7001"),
        ("up --cluster-replicas 1", "clusterboot init --replicas N"),
        ("up --tls", "clusterboot init --from HOST:PORT --tls"),
        ("up -a hunter2", "password_env"),
        ("down --password-env NAME", "password_env"),
        ("exec topology.yaml", "clusterboot call TOPOLOGY -- COMMAND"),
    ],
)
def test_words_of_other_tools_get_a_hint_with_the_command_here(words: str, meant: str) -> None:
    outcome = clusterboot(*words.split(), env=WIDE)
    assert f"'{meant}'" in outcome.err.splitlines()[1], outcome
    assert "Did you mean" not in outcome.err
    assert "hunter2" not in outcome.err
    assert outcome.exit == 2


@pytest.mark.parametrize("words", ["pytest", "echo hi", "--replicas 0 echo hi", "sh -c true"])
def test_a_command_without_two_dashes_gets_a_hint(words: str) -> None:
    outcome = clusterboot("run", *words.split(), env=WIDE)
    assert outcome.exit == 125
    assert outcome.err.splitlines() == [
        "error: no command was given. [usage]",
        "  → put it after '--': clusterboot run -- pytest -q",
    ]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("plan FILE --format x", "'--format': 'x' is not one of 'table', 'json', 'commands', 'mermaid'."),
        ("ls -o xml", "'--output' / '-o': 'xml' is not one of 'text', 'json'."),
        (
            "status FILE --timeout abc",
            "'--timeout': Input should be a valid number, unable to parse string as a number.",
        ),
        ("status FILE --timeout 0", "'--timeout': Input should be greater than or equal to 0.1."),
        ("up FILE --timeout nan", "'--timeout': Input should be greater than or equal to 0.1."),
        (
            "run --replicas 1.5 -- true",
            "'--replicas': Input should be a valid integer, unable to parse string as an integer.",
        ),
        ("run a b -- true", "unexpected argument: b."),
        ("ls a", "unexpected argument: a."),
        ("call FILE CONFIG SET requirepass hunter2", "'--' is missing before the command."),
        ("backup", "Missing argument 'TOPOLOGY'."),
        ("ls --nope", "No such option: --nope."),
        (
            "explain conection-refused",
            "unknown code or page 'conection-refused'; did you mean 'connection-refused'?",
        ),
    ],
)
def test_wrong_values_are_reported_in_plain_english(file: Path, words: str, message: str) -> None:
    outcome = clusterboot(*words.replace("FILE", str(file)).split(), env=WIDE)
    shown = outcome.err.splitlines()[0].removeprefix("error: ").removeprefix("Invalid value for ")
    assert shown == f"{message} [usage]"
    assert outcome.exit == (125 if words.startswith("run") else 2)


def test_a_code_is_explained_with_the_entry_of_the_docs() -> None:
    explained = clusterboot("explain", "[CONNECTION-refused]", env={"CLUSTERBOOT_QUIET": "1"}).out
    [long_line] = [line for line in explained.splitlines() if len(line) > 80]
    assert re.fullmatch(r" +'--repl-diskless-sync [^']+'\.", long_line), "what is pasted stays on one line"
    assert explained.startswith("connection-refused  Nodes that cannot be reached\n\n  … cannot be reached: ")
    assert "\nDo: Follow the hint from 'clusterboot status'" in explained
    for code, shown in (("topology-role", "topology-…"), ("topology-unreadable", "topology-unreadable")):
        assert clusterboot("explain", code).out.startswith(f"{shown}  ")
    beyond_the_hint = ("password_file", "--ask-pass", "username", "masteruser")
    assert all(word in clusterboot("explain", "auth-required").out for word in beyond_the_hint)
    listed = clusterboot("explain").out
    [explained] = clusterboot("explain", "keys-unserved", "-o", "json").json()["entries"]
    assert "('values-kept' ('clusterboot explain values-kept'))" in explained["text"]
    entries = explanations.read_entries()
    assert {entry.code for entry in entries} - {"topology-…"} == {code for code, _, _ in ENTRIES}
    for entry in entries:
        assert f"  {entry.code}," in listed or f" {entry.code}" in listed
        assert entry.messages, entry
        text = "\n".join((*entry.messages, entry.text))
        assert not re.search(r"(?m)`|\*\*|\]\(|<br>|^[#>|]|  ", text), entry


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "unneeded"),
    [
        ("explain ghost -o json", "rich yaml asyncio redis"),
        ("validate FILE", "asyncio redis clusterboot.core.diagnosis"),
        ("schema", "rich yaml asyncio redis"),
        ("ls -o json", "rich yaml asyncio redis"),
        ("plan FILE -o json --strategy chain", "rich asyncio redis concurrent.futures"),
    ],
)
def test_a_command_loads_only_what_it_needs(file: Path, words: str, unneeded: str) -> None:
    arguments = words.replace("FILE", str(file)).split()
    line = [sys.executable, "-X", "importtime", "-m", "clusterboot", *arguments]
    done = subprocess.run(line, capture_output=True, text=True, cwd=ROOT, env=environment(), timeout=60)
    loaded = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert done.returncode == 0, done
    assert "clusterboot.cli.main" in loaded
    assert not loaded & {*unneeded.split()}


def modules_after(statements: str) -> set[str]:
    """The modules that a new Python process has loaded after these statements."""
    line = [sys.executable, "-c", f"import sys; {statements}; print(*sys.modules)"]
    return set(subprocess.check_output(line, text=True, cwd=ROOT, timeout=60).split())


@pytest.mark.slow
def test_status_starts_without_the_engine_of_up() -> None:
    loaded = modules_after("import clusterboot.cli.commands.status, clusterboot.runner.status")
    assert "clusterboot.core.up" not in loaded


def test_looking_up_a_command_imports_no_other_command() -> None:
    loaded = modules_after("from clusterboot.cli.main import COMMANDS; COMMANDS['up']")
    commands = {name for name in loaded if name.startswith("clusterboot.cli.commands.")}
    assert commands == {"clusterboot.cli.commands.up"}


def test_every_command_has_its_own_file_and_imports_its_engine_only_when_it_runs() -> None:
    """--help imports all of these files, and a command imports its own before it handles signals."""
    files = {path.stem for path in (ROOT / "clusterboot/cli/commands").glob("[a-z]*.py")}
    assert files == set(COMMANDS)
    loaded = modules_after("from clusterboot.cli.main import COMMANDS; list(COMMANDS.values())")
    packages = {name.split(".")[1] for name in loaded if name.startswith("clusterboot.")}
    assert packages == {"base", "errors", "render", "runner", "cli"}
    assert not loaded & {"pydantic", "rich", "yaml", "asyncio", "redis"}


def test_variables_stand_for_options_and_options_win(file: Path) -> None:
    json = {"CLUSTERBOOT_OUTPUT": "json"}
    assert clusterboot("validate", file, env=json).json()["ok"]
    assert " is valid: 3 nodes" in clusterboot("validate", file, "-o", "text", env=json).out
    assert clusterboot("validate", file, env={"CLUSTERBOOT_QUIET": "1"}).out == ""
    # This also applies to parser errors.
    assert clusterboot("validate", file, "--nope", env=json).json()["errors"][0]["code"] == "usage"
    assert clusterboot("validate", file, "--nope", "-o", "text", env=json).out == ""


def test_a_variable_is_ignored_by_commands_without_its_option(file: Path) -> None:
    json = {"CLUSTERBOOT_OUTPUT": "json"}
    assert clusterboot("plan", file, "--format", "mermaid", env=json).out.startswith("flowchart LR")
    assert clusterboot("plan", file, "--format", "mermaid", "-o", "json").json()["ok"]
    assert clusterboot("completion", "bash", env=json).exit == 0


def test_a_variable_with_a_wrong_value_is_named(file: Path) -> None:
    outcome = clusterboot("status", file, env={**WIDE, "CLUSTERBOOT_TIMEOUT": "soon"})
    assert outcome.exit == 2
    assert "CLUSTERBOOT_TIMEOUT" in outcome.err, outcome


def test_run_ignores_the_variable_for_json() -> None:
    """The stdout of `run` belongs to the user's command."""
    outcome = clusterboot("run", "--", "no-such-command", env={"CLUSTERBOOT_OUTPUT": "json"})
    assert (outcome.exit, outcome.out) == (127, ""), outcome


def test_a_resume_command_loses_every_use_of_an_option() -> None:
    arguments = ["restore", "--timeout", "5", "backup", "--timeout=9", "--yes"]
    assert without_option(arguments, "--timeout") == ["restore", "backup", "--yes"]


def test_on_windows_the_command_says_where_it_runs() -> None:
    on_windows = "import sys; from clusterboot.__main__ import main; sys.platform = 'win32'; main()"
    line = [sys.executable, "-c", on_windows, "--version"]
    done = subprocess.run(line, capture_output=True, text=True, cwd=ROOT, timeout=60)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "error: clusterboot does not run on Windows. Run it in WSL 2 or in a container.\n"
