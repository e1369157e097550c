"""Unusable nodes are reported before anything is changed, and the hints solve the problems."""

from __future__ import annotations

import re
from contextlib import suppress

import pytest

from tests.harness.resp import Connection, Error
from tests.servers.conftest import Start, Take
from tests.servers.pool import problems, run


@pytest.mark.parametrize(("kind", "others"), [("redis70", 0), ("valkey91", 1)])
def test_the_hint_keeps_the_keys_of_a_standalone_server(kind: str, others: int, start: Start) -> None:
    """The keys are only in memory. `others` is the number of keys outside database 0."""
    settings = {"cluster-enabled": "no"}

    def extra(index: int) -> list[str]:
        return [word for name, value in settings.items() for word in (f"--{name}", value)] if index else []

    two = start(2, kind=kind, extra=extra)
    keys = [f"k{number}" for number in range(200)]
    with Connection(two.addresses[1]) as connection:
        for key in keys:
            assert connection.call("SET", key, key) == "OK"
        assert connection.call("SELECT", 3) == "OK"
        for _ in range(others):
            assert connection.call("SET", "key", "x") == "OK"
        [problem] = two.up(two.file(), "-o", "json", exit=5).json()["errors"]
        assert (problem["code"], problem["node"]) == ("cluster-disabled", two.addresses[1])
        assert f"{200 + others} keys" in problem["message"]
        assert two.servers.changing(0) == []
        settings |= dict(setting.split() for setting in re.findall(r"'([a-z-]+ \w+)'", problem["hint"]))
        with suppress(ConnectionError):
            for command in re.findall(r"'([A-Z][^']+)'", problem["hint"]):
                assert not isinstance(connection.call(*command.split()), Error), command
    assert two.servers.processes[1].wait(10) == 0
    two.servers.restart(1)
    assert f"{200 + others} keys on {two.addresses[1]}" in two.up(two.file(), "--dry-run").out
    two.ready_up(two.file())
    assert [two.ok(1, "GET", key) for key in keys] == keys
    assert sum(map(int, re.findall(r"keys=(\d+)", two.ok(1, "INFO", "keyspace")))) == 200 + others


@pytest.mark.about("clusterboot")
@pytest.mark.smoke
def test_slots_that_a_node_lists_for_another_owner_are_refused(
    nodes: Take,
) -> None:
    three = nodes(3)
    three.ready_up(three.file())
    three.ok(0, "CLUSTER", "DELSLOTS", *range(100))
    slots = ("100-5460", "0-99,5461-10922", "10923-16383")
    file = three.file(nodes=three.entries(slots=slots))
    three.reset_slowlog()
    assert three.up(file, "-o", "json", exit=3).named() == [("slots-held", "b", "a")]
    assert three.changes() == {}
    for index in (1, 2):
        three.ok(index, "CLUSTER", "DELSLOTS", *range(100))
    three.ready_up(file)


@pytest.mark.about("clusterboot")
def test_the_hint_restores_a_slot_that_only_its_owner_gave_away(nodes: Take) -> None:
    three = nodes(3)
    file = three.file()
    three.ready_up(file)
    other = three.id(1)
    three.ok(0, "CLUSTER", "SETSLOT", 7, "NODE", other)
    # A second slot, which is open, does not hide this slot's problem.
    three.ok(0, "CLUSTER", "SETSLOT", 9, "MIGRATING", other)
    (hint,) = {problem["hint"] for problem in problems(three.up(file, "-o", "json", exit=3))}
    assert hint == f"clear them with CLUSTER DELSLOTS on {three.addresses[0]}, then retry"
    three.ok(0, "CLUSTER", "DELSLOTS", 7)
    three.ready_up(file, "--rebalance")


def test_a_replica_with_too_few_databases_mixes_up_keys_and_is_not_ready(start: Start) -> None:
    """The replica's link is always up. After the hint is followed verbatim, it has the right data."""
    options = {0: ["--cluster-databases", "2"], 1: []}
    pair = start(2, kind="valkey91", extra=lambda index: [*options[index], "--repl-diskless-sync-delay", "0"])
    file = pair.file(replicas=1)
    pair.ready_up(file)
    for database in (0, 1):
        pair.ok(0, "EVAL", f"redis.call('select', {database}) redis.call('set', KEYS[1], {database})", 1, "k")
    pair.until(lambda: pair.ok(1, "INFO", "keyspace").count("keys=") == 1, "it has written something")
    assert run("status", file, "-o", "json", exit=4).codes("reasons") == ["too-few-databases"]
    assert run("up", file, "-o", "json", exit=3).codes() == ["too-few-databases"]

    options[1] = options[0]
    pair.servers.kill(1)
    (pair.servers.home(1) / "dump.rdb").unlink(missing_ok=True)
    pair.servers.restart(1)
    run("up", file)
    assert pair.ok(1, "INFO", "keyspace").count("keys=1") == 2
