"""Mistakes in the arguments of `migrate` and `compare` are answered before any node is contacted."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.cli import run


@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("migrate 127.0.0.1:1", "the target is missing"),
        ("migrate 127.0.0.1:1 t.yaml", "add --yes"),
        ("migrate t.yaml 127.0.0.1:1 --yes", "must be a topology file"),
        ("migrate dump.rdb t.yaml --yes", "'clusterboot restore' copies a backup"),
        ("migrate 127.0.0.1:1-3 t.yaml --yes", "several servers"),
        ("migrate 127.0.0.1:1 t.yaml --max-pause 500", "give it in seconds"),
        ("migrate 127.0.0.1:1 t.yaml --undo --dry-run", "--undo only lifts the fence"),
        ("migrate 127.0.0.1:1 t.yaml --yes ./switch.sh", "put the command after '--'"),
        ("migrate 127.0.0.1:1 t.yaml --yes -- ./missing.sh", "missing.sh"),
        ("compare t.yaml", "name both sides"),
        ("compare t.yaml redis://user:hunter2@127.0.0.1:1", "not as a URL"),
    ],
)
def test_a_mistake_gets_a_usage_error(line, answer):
    Path("t.yaml").write_text("version: 1\nnodes: [127.0.0.1:2]\n")
    outcome = run(*line.split(), exit=2)
    assert answer in outcome.err
    assert "hunter2" not in outcome.err


@pytest.mark.parametrize(
    ("script", "answer"),
    [(b"true\n", "#!/bin/sh"), (b"#!/bin/sh\r\n", "line endings"), (b"#!/no/such/shell\n", "does not exist")],
)
def test_a_switch_script_that_cannot_start_is_refused_before_the_fence(script, answer):
    Path("switch").write_bytes(script)
    Path("switch").chmod(0o755)
    assert answer in run("migrate", "127.0.0.1:1", "t.yaml", "--dry-run", "--", "./switch", exit=2).err


def test_undo_does_not_ask_for_the_password_of_the_target_and_send_it_to_the_source():
    Path("old.yaml").write_text("version: 1\nnodes: [127.0.0.1:1]\n")
    outcome = run("migrate", "old.yaml", "t.yaml", "--ask-pass", "--undo", "-o", "json", exit=5)
    assert outcome.codes() == ["connection-refused"]


@pytest.mark.parametrize("words", [("--existing", "keep"), ("--existing=replace",)])
def test_existing_keys_cannot_be_kept_and_the_error_says_why(words):
    outcome = run("migrate", "127.0.0.1:1", "target.yaml", *words, exit=2)
    assert "cannot keep the target's keys, because it makes the target an exact copy" in outcome.err
    assert "clusterboot restore" in outcome.err
