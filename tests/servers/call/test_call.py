"""`clusterboot call` sends one command to all nodes, or to some of them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from clusterboot.core.call import call
from clusterboot.wire.replies import Rejected, Reply
from tests.harness.asking import with_views
from tests.servers.conftest import Start, Take
from tests.servers.pool import run


@pytest.mark.about("clusterboot")
@pytest.mark.smoke
def test_equal_answers_are_printed_once_and_errors_exit_with_5(nodes: Take) -> None:
    four = nodes(4)
    file = four.file(replicas=1)
    four.ready_up(file)
    a, b, c, d = four.addresses
    assert run("call", file, "--", "PING").out == "4 nodes\nPONG\n"
    assert run("call", file, "--node", c, "--", "PING").out == "PONG\n"
    replicas = run("call", file, "--replicas", "-o", "json", "--", "CONFIG", "GET", "maxmemory").json()
    assert replicas["answers"] == [{"nodes": [c, d], "reply": ["maxmemory", "0"]}]
    assert run("call", file, "--primaries", "--", "ECHO", "a\nb").out == "2 nodes\na\nb\n"

    four.ok(1, "CONFIG", "SET", "maxmemory", "1gb")
    lines = run("call", file, "--", "CONFIG", "GET", "maxmemory").out.splitlines()
    assert lines[0] == f"3 nodes: {a}, {c}, {d}"
    assert lines[3:] == [f"1 node: {b}", "maxmemory", "1073741824"]

    refused = run("call", file, "-o", "json", "--", "CONFIG", "SET", "no-such", "1", exit=5)
    assert (refused.named(), refused.json()["answers"]) == ([("call-refused", a, None)], [])
    assert "hunter2" not in run("call", file, "--", "CONFIG SET requirepass hunter2", exit=2).err

    [silent] = with_views([a], lambda fleet, _: call(fleet, [a], ("WAIT", "9", "0"), 0.05)).errors
    assert "if WAIT needs more time, raise --timeout" in (silent.hint or "")


@pytest.mark.about("forming")
def test_equal_settings_are_one_answer_although_each_server_has_its_own_order(nodes: Take) -> None:
    three = nodes(3)
    document = run("call", three.file(), "-o", "json", "--", "CONFIG", "GET", "maxmemory*").json()
    [answer] = document["answers"]
    assert answer["nodes"] == three.addresses
    assert answer["reply"][:2] == ["maxmemory", "0"]


@pytest.mark.parametrize("change", ["SETUSER app on >hunter2", "deluser app"])
def test_a_change_to_users_comes_with_a_reminder_to_save_it(start: Start, change: str) -> None:
    outcome = run("call", start(1).file(), "--", "ACL", *change.split())
    assert outcome.err == (
        "this change lasts until a server restarts; "
        "to make it permanent, call ACL SAVE if there is an aclfile, or else CONFIG REWRITE\n"
    )


def test_the_hint_for_a_busy_node_loses_no_keys() -> None:
    class Busy:
        async def ask(self, *_: object, timeout: float) -> list[Reply]:
            return [Rejected("BUSY Redis is busy. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.")]

    [busy] = asyncio.run(call(Busy(), ["a"], ("DBSIZE",), 1.0)).errors
    assert busy.code == "call-refused"
    assert "or run 'SCRIPT KILL' on it" in (busy.hint or "")
    assert busy.message == "a rejects DBSIZE: BUSY Redis is busy. You can only call SCRIPT KILL."


def test_a_password_that_a_server_repeats_is_not_shown(start: Start) -> None:
    file = start(1, kind="redis70", extra=["--rename-command", "CONFIG", ""]).file()
    refused = run("call", file, "--", "CONFIG", "SET", "masterauth", "hunter2", exit=5).err
    assert "unknown command 'CONFIG'" in refused
    assert "hunter2" not in refused
    refused = run("call", file, "-o", "json", "--", "CONFIG", "SET", "maxmemory", "1gb", exit=5)
    assert "this change lasts until a server restarts" not in refused.err


def test_a_dead_node_is_an_error_and_the_others_answer(start: Start) -> None:
    two = start(2, password="a secret")
    file = two.file(auth={"password": "a secret"})
    changed = run("call", file, "--", "CONFIG", "SET", "masterauth", "another")
    assert "CONFIG REWRITE makes it permanent" in changed.err
    two.file("topology.yaml", auth={"password": "a secret"})
    hold = ("--", "CONFIG", "SET", "repl-diskless-sync-delay", "3600")
    named, default = run("call", "topology.yaml", *hold, cwd=two.folder), run("call", *hold, cwd=two.folder)
    assert named.err == "this change lasts until a server restarts\n"
    assert default.err == f"using topology.yaml: the cluster at {two.addresses[0]} and 1 more\n{named.err}"
    assert default.out == named.out
    for setting in ("requirepass", "masterauth"):
        outcome = run("call", file, "--", "CONFIG", "GET", setting)
        assert outcome.out == f"2 nodes\n{setting}\n*****\n"
    two.servers.kill(1)
    outcome = run("call", file, "-o", "json", "--", "PING", exit=5)
    assert (outcome.codes(), outcome.json()["answers"]) == (
        ["connection-refused"],
        [{"nodes": two.addresses[:1], "reply": "PONG"}],
    )
    assert (
        run("call", file, "--primaries", "-o", "json", "--", "PING", exit=5).json()["answers"]
        == (outcome.json()["answers"])
    )
    # A successful SHUTDOWN has no reply, and the next call cannot connect.
    first_node = ("call", file, "--node", two.addresses[0])
    assert "rejects SHUTDOWN" in run(*first_node, "--", "SHUTDOWN", "SOON", exit=5).err
    assert run(*first_node, "--", "shutdown", "nosave").out == "(closed the connection)\n"
    assert run(*first_node, "-o", "json", "--", "SHUTDOWN", exit=5).codes() == ["connection-refused"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--", "no command was given."),
        ("PING", "'--' is missing before the command."),
        ("-- monitor", "MONITOR does not return a single reply."),
        ("-- client reply off", "CLIENT REPLY OFF does not return a single reply."),
        ("-- REPLCONF ACK 0", "REPLCONF ACK does not return a single reply."),
        ("--primaries --replicas -- PING", "--primaries, --replicas and --node cannot be combined."),
        ("--node x -- PING", "the topology has no node x."),
    ],
)
def test_wrong_arguments_and_commands_without_a_single_answer_are_refused(
    tmp_path: Path, words: str, message: str
) -> None:
    file = tmp_path / "t.yaml"
    file.write_text("version: 1\nnodes: [192.0.2.1:1]\n")
    assert run("call", file, *words.split(), exit=2).err.startswith(f"error: {message}")
