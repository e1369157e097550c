"""`up` with the addresses that redis-cli would take."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.harness.cli import run


def advised(words: str) -> list[str]:
    return re.findall(r"(?m)^ {4}clusterboot (.*)", run(*words.split(), exit=2).err)


@pytest.mark.parametrize(
    ("words", "init", "then"),
    [
        ("up a:1 b:2 [::1]:3@4", "a:1 b:2 '[::1]:3@4'", "up topology.yaml"),
        ("up a:1,b:2 --cluster-replicas=1 --cluster-yes", "a:1 b:2 --replicas 1", "up topology.yaml"),
        ("up --wait 9 a:7001-7006 --dry-run", "a:7001-7006", "up topology.yaml --wait 9 --dry-run"),
        ("up a:1-3@11-13 b{1..3}:1@11", "a:1-3@11-13 'b{1..3}:1@11'", "up topology.yaml"),
        ("plan a{1..6}:1 --replicas 2", "'a{1..6}:1' --replicas 2", "plan topology.yaml"),
    ],
)
def test_the_commands_keep_the_nodes_and_the_options(words: str, init: str, then: str) -> None:
    assert advised(words) == [f"init topology.yaml {init}", then]


def test_an_existing_file_is_never_advised_because_it_may_be_another_cluster() -> None:
    Path("topology.yaml").touch()
    assert advised("up a:1 b:2") == ["init topology-2.yaml a:1 b:2", "up topology-2.yaml"]


@pytest.mark.parametrize(
    "words",
    [
        "up a:1 b:2 -a s3cret:1",
        "up a:1 b:2 --ask-pass s3cret",
        "up user:s3cret@a:1 b:2",
        "up t.yaml --rebalance --take-over a:1 --take-over b:2",
    ],
)
def test_passwords_and_the_values_of_options_are_no_nodes(words: str) -> None:
    outcome = run(*words.split(), exit=2)
    assert "s3cret" not in outcome.err
    assert "init topology.yaml" not in outcome.err
