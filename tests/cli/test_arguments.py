"""Swapped or missing arguments and unknown options get a hint that works for the command that was used."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from clusterboot.base import manifest
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.cli.app import COMMANDS
from clusterboot.cli.commands.restore import _origin_warnings
from clusterboot.cli.equivalents import COMMAND_HINTS, OPTION_HINTS, equivalent
from clusterboot.topology import Node, Topology
from tests.harness.cli import run

SERVER_URL_HINT = "for an ACL user, add --username NAME; for TLS, name a topology file"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A directory with t.yaml and two backups, whose names do not sort by age."""
    (tmp_path / "t.yaml").write_text("version: 1\nnodes: [127.0.0.1:1]\n")
    for name, day, node in (("wed", 1, "127.0.0.1:1"), ("thu", 2, "a")):
        (backup := tmp_path / "all" / name).mkdir(parents=True)
        shard = manifest.Shard("1.rdb", ALL_SLOTS, node, "Redis", 9, 0, "")
        (backup / "manifest.json").write_text(manifest.dumps(f"2026-01-0{day}T00:00:00Z", [shard]))
    return tmp_path


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("restore t.yaml all/wed", "\nclusterboot restore all/wed t.yaml"),
        ("restore --dry-run t.yaml 1.rdb 2.rdb --existing=keep", "2.rdb t.yaml --existing keep --dry-run"),
        ("restore t.yaml 127.0.0.1:2 --password-env hunter2", "restore 127.0.0.1:2 t.yaml --dry-run"),
        ("restore t.yaml redis://:hunter2@127.0.0.1:2", "restore HOST:PORT t.yaml --dry-run"),
        ("restore all/wed 127.0.0.1:2", "--from 127.0.0.1:2', and name that file last"),
        ("restore t.yaml u.yaml all/wed", "the file of the cluster to write to"),
        ("restore t.yaml all --existing replace", "the file of the cluster to write to"),
        ("restore t.yaml all/wed --existing replace", "all/wed t.yaml --existing replace --dry-run"),
        ("restore default:x/hunter2@localhost t.yaml", "for TLS, name a topology file"),
        ("restore x/hunter2@127.0.0.1:2 t.yaml", "for TLS, name a topology file"),
        ("restore all/wed default:x/hunter2@127.0.0.1", "and name that file last"),
        ("restore redis://:hunter2@127.0.0.1:2/3 t.yaml", SERVER_URL_HINT),
        ("restore 127.0.0.1:2/3 t.yaml", SERVER_URL_HINT),
        ("restore s3://bucket/dump.rdb t.yaml", "to this machine, and name the copy"),
        ("restore https://me:hunter2@localhost/old.yaml t.yaml", "to this machine, and name the copy"),
        ("restore all/wed t.yaml --db 3", "use --database N"),
        ("restore all/wed t.yaml --pattern a*", "--match 'tenant:42:*'"),
        ("backup t.yaml new --match a*", "'clusterboot restore --match PATTERN' takes some"),
        ("restore all/wed", "restore all/wed TARGET.yaml"),
        ("restore all/wed t.yaml --password-env X", "password_env: NAME}'"),
        ("restore 127.0.0.1:2 t.yaml --username u", "add --password-env"),
        ("restore 127.0.0.1:2 t.yaml --password-env hunter2", "give its name without '$'"),
        ("backup new t.yaml", "\nclusterboot backup t.yaml new"),
        ("backup new 127.0.0.1:1", "--from 127.0.0.1:1\nclusterboot backup cluster.yaml new"),
        ("backup new", "backup TOPOLOGY new"),
        ("init --from t.yaml 127.0.0.1:1", "FILE --from HOST:PORT'"),
        ("t.yaml up", "'clusterboot up …'"),
        ("--password-env X status", "put it after 'status'"),
    ],
)
def test_wrong_arguments_get_the_right_command(folder: Path, words: str, hint: str) -> None:
    outcome = run(*words.split(), "-ojson", cwd=folder, exit=2)
    [problem] = outcome.json()["errors"]
    assert problem["hint"].endswith(hint)
    assert not problem["commands"]
    assert "hunter2" not in outcome.out + outcome.err
    assert not (folder / "new").exists()


def test_a_folder_of_backups_names_the_newest(folder: Path) -> None:
    (folder / "all/bad").mkdir()
    (folder / "all/bad/manifest.json").write_text("{")
    document = run("restore", "all", "t.yaml", "-ojson", cwd=folder, exit=3).json()
    [problem] = document["errors"]
    assert (document["source"], document["target"]) == (["all"], "t.yaml")
    assert problem["message"].startswith("cannot restore all into t.yaml: all is not a backup itself")
    assert problem["hint"].endswith("the newest is all/thu")


def test_the_topology_in_a_backup_is_its_origin_unless_it_was_edited(folder: Path) -> None:
    def messages(backup: str, port: int) -> str:
        file, topology = folder / backup / "topology.yaml", Topology((Node("a", "127.0.0.1", port),))
        return "".join(problem.message for problem in _origin_warnings(file, topology))

    assert messages("all/wed", 1).endswith("the cluster that the backup came from.")
    assert messages("all/thu", 2).endswith("unless you changed its addresses.")
    assert messages("all/wed", 2) == messages(".", 1) == ""


def test_no_hint_advises_an_option_that_its_command_lacks() -> None:
    options = {name: {word for param in COMMANDS[name].params for word in param.opts} for name in COMMANDS}
    assert not options.keys() & " ".join(COMMAND_HINTS).split()
    wrong = [(word, name) for name in options for word in {*" ".join(OPTION_HINTS).split()} - options[name]]
    hints = [(equivalent(word, name) or "", name) for word, name in wrong]
    line = re.compile(rf"'(?:clusterboot )?({'|'.join(options)}) (.*?)'")
    for hint, command in (*hints, *((hint, "ls") for hint in COMMAND_HINTS.values())):
        for name, text in (*line.findall(hint), (command, line.sub("", hint))):
            assert {*re.findall(r"--\w[\w-]*", text)} <= options[name], (command, hint)
    assert "HOST:PORT" not in str(equivalent("--port", "run"))
    assert "-o json" not in str(equivalent("--json", "run"))
