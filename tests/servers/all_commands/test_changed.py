"""`changed` in each command's JSON is true if and only if something was or would be changed."""

from __future__ import annotations

from tests.harness.cli import run


def changed(*words, **options):
    return run(*words, "-o", "json", **options).json()["changed"]


def test_commands_say_whether_they_change_something(any_nodes, tmp_path):
    nodes = any_nodes(2)
    file = nodes.file()
    assert changed("init", tmp_path / "new.yaml")
    assert not changed("init", "-")
    assert changed("up", file, "--dry-run")
    assert changed("up", file)
    for words in (
        ["validate"],
        ["plan"],
        ["status"],
        ["up"],
        ["up", "--rebalance"],
        ["up", "--dry-run"],
        ["down"],
    ):
        assert not changed(*words, file), words
    assert not changed("ls")
    assert run("roll", file, "--dry-run", "-o", "json", "--", "echo", "{port}").json()["changed"]

    def call(*command, **options):
        return run("call", file, "-o", "json", "--", *command, **options).json()["changed"]

    assert call("CONFIG", "SET", "maxmemory", "0")
    assert not call("config", "get", "maxmemory")
    assert not call("CONFIG", "SET", "no-such-setting", "0", exit=5)

    # An open slot is cleared without any step or move.
    nodes.ok(1, "CLUSTER", "SETSLOT", 7, "IMPORTING", nodes.id(0))
    assert changed("up", file, "--rebalance", module="tests.servers.drivers.short_waits")
    nodes.ok(0, "SET", "b", "1")
    assert not changed("down", file, "--reset", "--yes", exit=3)
    assert changed("down", file, "--reset", "--yes", "--flush")
