"""For servers that have only `requirepass`, following each hint verbatim leads to a Ready cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli import environment, program
from tests.harness.terminal import answered
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, run

pytestmark = [pytest.mark.about("clusterboot"), pytest.mark.server]

SECRET = 'it\'s $a "secret"'


def only_requirepass(start: Start, count: int) -> Nodes:
    nodes = start(count, password=SECRET)
    nodes.configure({"masterauth": ""})
    return nodes


def script(hint: str, folder: Path) -> str:
    """Return the lines below a hint as a script that can find clusterboot."""
    assert "secret" not in hint.replace(str(folder), "")
    program(folder / "bin/clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    _, *lines = hint.splitlines()
    assert lines, hint
    return "\n".join((f"PATH={folder}/bin:{os.environ['PATH']}", *lines))


def paste(hint: str, folder: Path, env: dict[str, str]) -> None:
    """Paste the lines below a hint into a shell, twice."""
    for _ in range(2):
        command = ["sh", "-ec", script(hint, folder)]
        subprocess.run(command, env=environment() | env, check=True, timeout=60)


def only_hint(file: Path, code: str, status: int, env: dict[str, str], command: str = "up") -> str:
    document = run(command, file, "-o", "json", env=env, exit=status).json()
    problems = [*document["errors"], *document.get("reasons", ()), *document["warnings"]]
    [hint] = {problem["hint"] for problem in problems if problem["code"] == code}
    return str(hint)


def assert_ready(file: Path, env: dict[str, str]) -> None:
    outcome = run("up", file, "-o", "json", env=env)
    assert outcome.json()["ready"]
    assert "primary-without-masterauth" not in outcome.codes("warnings")


def test_the_first_hint_is_the_only_one(start: Start, tmp_path: Path) -> None:
    file = only_requirepass(start, 6).file(replicas=1)
    hint = only_hint(file, "auth-required", 5, {})
    [(line, variable)] = re.findall(r"add '(auth: \{password_env: (\w+)\})' to the topology", hint)
    assert run("up", file, "-o", "json", exit=5).json()["errors"][0]["commands"] == [], "it has a condition"
    file.write_text(f"{file.read_text()}{line}\n")
    paste(hint, tmp_path, {variable: SECRET})
    assert_ready(file, {variable: SECRET})


@pytest.mark.parametrize(
    ("auth", "first"),
    [
        ({"password_env": "ORDERS"}, ""),
        ({"username": "default", "password_file": "pass word"}, ""),
        ({"password": SECRET}, "set the environment variable MASTERAUTH to the password, "),
        (
            {"username": "ops", "password_env": "PASSWORD"},
            "set the environment variable MASTERAUTH to the password of the user default, ",
        ),
    ],
    ids=["variable", "file", "inline", "ACL user"],
)
def test_the_hint_reads_the_password_where_the_topology_has_it(
    start: Start, tmp_path: Path, auth: dict[str, str], first: str
) -> None:
    two = only_requirepass(start, 2)
    two.user("+@all")
    (tmp_path / "pass word").write_text(f"{SECRET}\n")
    file, env = two.file(replicas=1, auth=auth), {"ORDERS": SECRET, "PASSWORD": "pw"}
    hint = only_hint(file, "masterauth-missing", 3, env)
    assert hint.startswith(f"{first}run this, ")
    assert ("If the default user is off" in hint) == (auth.get("username") == "ops")
    paste(hint, tmp_path, env | ({"MASTERAUTH": SECRET} if first else {}))
    assert_ready(file, env)


def test_each_node_gets_the_password_of_the_other_node_in_its_shard(start: Start, tmp_path: Path) -> None:
    two = only_requirepass(start, 2)
    two.ok(1, "CONFIG", "SET", "requirepass", "another secret")
    entries: list[Any] = two.entries(auth=[{"password_env": "A"}, {"password_env": "B"}])
    file, env = two.file(nodes=entries, replicas=1), {"A": SECRET, "B": "another secret"}
    paste(only_hint(file, "masterauth-missing", 3, env), tmp_path, env)
    assert_ready(file, env)
    run("call", file, "--node", "b", "--", "CLUSTER", "FAILOVER", env=env)
    two.until(lambda: two.info(0, "replication").get("master_link_status") == "up", "a replicates b")


def test_after_a_typed_password_the_line_asks_for_it_too(start: Start, tmp_path: Path) -> None:
    file = only_requirepass(start, 2).file(replicas=1)
    typing = {"prompt": "Password: ", "text": f"{SECRET}\n"}
    status, shown = answered("up", file, "--ask-pass", **typing)
    assert (status, "set the environment variable MASTERAUTH" in shown) == (3, True), shown
    line = re.findall(r"clusterboot call .*\"", shown)[0]
    (tmp_path / "typed").write_text(SECRET)
    lines = script(f'hint\nMASTERAUTH="$(cat {tmp_path}/typed)"\n{line}', tmp_path)
    for _ in range(2):
        assert answered("-ec", lines, program="sh", **typing)[0] == 0
    assert answered("up", file, "--ask-pass", **typing)[0] == 0


def test_the_hints_for_a_running_cluster_use_the_same_variable(start: Start, tmp_path: Path) -> None:
    two = start(2, password=SECRET)
    file, env = two.file(replicas=1, auth={"password_env": "ORDERS"}), {"ORDERS": SECRET}
    assert_ready(file, env)
    two.ok(0, "CONFIG", "SET", "masterauth", "")
    hint = only_hint(file, "primary-without-masterauth", 0, env, "status")
    by_member = run("status", two.addresses[0], "--password-env", "ORDERS", env=env)
    assert 'CONFIG SET masterauth "${ORDERS:?}"' in by_member.err
    refused = run("roll", file, "-o", "json", "--", "echo", "{port}", env=env, exit=3).json()["errors"]
    assert [(error["code"], error["hint"]) for error in refused] == [("masterauth-missing", hint)]
    paste(hint, tmp_path, env)
    assert_ready(file, env)
    two.ok(1, "CONFIG", "SET", "masterauth", "wrong")
    two.ok(0, "CLIENT", "KILL", "TYPE", "replica")
    paste(only_hint(file, "replica-turned-away", 4, env, "status"), tmp_path, env)
    assert_ready(file, env)
