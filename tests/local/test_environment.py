"""Servers start although the user's locale is not installed, and nothing else gets another locale."""

from __future__ import annotations

import json
import locale

import pytest

from clusterboot.local.environment import with_usable_locale
from tests.conftest import need
from tests.harness.cli import run
from tests.harness.servers import binary, free_ports

MISSING = "xx_YY.UTF-8"
VARIABLES = ("LC_ALL", "LC_COLLATE", "LANG")
ONLY_LANG = {**dict.fromkeys(VARIABLES), "LANG": MISSING}


@pytest.mark.parametrize(
    ("variables", "changes"),
    [
        ({}, {}),
        ({"LANG": "POSIX"}, {}),
        ({"LANG": MISSING, "LC_COLLATE": "C"}, {}),
        *(({name: MISSING}, {"LC_ALL": "C"}) for name in VARIABLES),
    ],
)
def test_only_a_missing_locale_is_replaced(variables, changes, monkeypatch):
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert with_usable_locale(variables) == variables | changes


def test_the_locale_of_this_process_stays(monkeypatch):
    """With the pytest fixtures, this process is the user's."""
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    before = locale.setlocale(locale.LC_COLLATE)
    with_usable_locale({})
    assert locale.setlocale(locale.LC_COLLATE) == before


@pytest.mark.server
def test_run_starts_its_servers_and_its_command_keeps_the_locale():
    options = ("--server", binary(need("redis810")), "--primaries", "1", "--replicas", "0")
    outcome = run("run", *options, "--", "sh", "-c", 'echo "$LANG ${LC_ALL-unset}"', env=ONLY_LANG)
    assert outcome.out == f"{MISSING} unset\n"


@pytest.mark.server
def test_spawned_servers_start(tmp_path):
    servers = {"command": binary(need("redis810"))}
    file = tmp_path / "local.yaml"
    file.write_text(
        json.dumps({"version": 1, "nodes": [f"127.0.0.1:{free_ports(1)[0]}"], "servers": servers})
    )
    assert run("up", file, "--spawn", "-o", "json", env=ONLY_LANG).json()["ready"]
    run("down", file)
