"""When nodes or slots do not match the topology, following the hints verbatim recovers all keys."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.harness.resp import Connection
from tests.servers.conftest import Start, Take
from tests.servers.pool import Nodes, problems, run
from tests.servers.trio import fill, layout

pytestmark = pytest.mark.about("clusterboot")

KEYS = [f"key:{number}" for number in range(60)]


def ask(nodes: Nodes, members: Sequence[int], *command: str) -> list[list[Any]]:
    """Each member's reply to a command, sent once per key."""
    with ExitStack() as stack:
        connections = [stack.enter_context(Connection(nodes.addresses[index])) for index in members]
        words = ([word.replace("KEY", key) for word in command] for key in KEYS)
        return [[connection.call(*arguments) for connection in connections] for arguments in words]


def lost(nodes: Nodes, members: Sequence[int]) -> list[str]:
    """The keys that clients cannot read with the right values."""
    answers = ask(nodes, members, "GET", "KEY")
    return [key for key, replies in zip(KEYS, answers, strict=True) if f"value of {key}" not in replies]


def listing(nodes: Nodes, members: Sequence[int], **keys: object) -> Path:
    return nodes.file(nodes=[nodes.addresses[index] for index in members], **keys)


def serving(nodes: Nodes, members: Sequence[int]) -> None:
    """Join `members` into a cluster that has all the keys."""
    nodes.up(listing(nodes, members))
    assert all("OK" in replies for replies in ask(nodes, members, "SET", "KEY", "value of KEY"))


def fill_memory(nodes: Nodes) -> None:
    """Write 5 MB in 50 keys to the first node, and set its maxmemory below its memory usage."""
    for number in range(50):
        nodes.ok(0, "SET", f"big:{number}", "x" * 100_000)
    nodes.ok(0, "CONFIG", "SET", "maxmemory", int(nodes.info(0, "memory")["used_memory"]) - 200_000)
    assert str(nodes.call(0, "SET", "key", "value")).startswith("OOM ")


def refused(nodes: Nodes, file: Path, *flags: str) -> list[str]:
    """The distinct hints from a run that changes nothing. All messages must be short."""
    errors = problems(nodes.up(file, "-o", "json", *flags, exit=3))
    assert max(len(error["message"]) for error in errors) < 600, errors
    return list(dict.fromkeys(error["hint"] for error in errors))


def retire(file: Path, hint: str) -> Path:
    """Add a hint's line to the topology, and check that the hint includes the next command."""
    (line,) = re.findall(
        r"add '(retire: \[.*?\])' to the topology, then run 'clusterboot up [^']+ --rebalance'", hint
    )
    file.write_text(f"{file.read_text()}{line}\n")
    return file


def load(nodes: Nodes, index: int, backup: bytes | None) -> None:
    """Start a new node from a backup, or without any data."""
    nodes.servers.kill(index)
    folder = nodes.servers.folder / str(nodes.ports[index])
    for name in ("nodes.conf", "dump.rdb"):
        (folder / name).unlink(missing_ok=True)
    if backup is not None:
        (folder / "dump.rdb").write_bytes(backup)
    nodes.servers.restart(index)


def backup(nodes: Nodes, index: int) -> bytes:
    nodes.ok(index, "SAVE")
    return (nodes.servers.folder / str(nodes.ports[index]) / "dump.rdb").read_bytes()


def missed(nodes: Nodes, lost_id: str, flags: str) -> None:
    """Wait until the first two nodes show one of these flags for a lost node."""
    line = re.compile(f"{lost_id} .*({flags})[, ]")
    nodes.until(lambda: all(line.search(nodes.ok(i, "CLUSTER", "NODES")) for i in (0, 1)), "they miss it")


def test_members_that_were_deleted_from_the_file_leave_as_the_hints_say(nodes: Take) -> None:
    five = nodes(5)
    serving(five, range(4))
    file = listing(five, (0, 1, 4))  # a new node replaces two members
    (hint,) = refused(five, file)
    assert refused(five, file, "--rebalance") == refused(five, file, "--dry-run") == [hint]
    status = run("status", file, "-o", "json", exit=4)
    assert hint in [reason["hint"] for reason in status.json()["reasons"]]
    assert "slots-missing" not in status.codes("reasons"), "they do serve them"
    assert "two clusters" not in status.out.lower()
    assert retire(file, hint).read_text().count(five.addresses[3]) == 1

    leaving = five.addresses[3]
    (hint,) = refused(five, listing(five, (0, 1, 4), retire=[leaving]))
    (entry,) = re.findall(
        r"""add '"([^']*)"' to 'retire' in the topology, then run 'clusterboot up [^']+ --rebalance'""", hint
    )
    five.up(listing(five, (0, 1, 4), retire=[leaving, entry]), "--rebalance")
    assert lost(five, (0, 1, 4)) == []
    assert [five.ok(index, "DBSIZE") for index in (2, 3)] == [0, 0]


@pytest.mark.soak
def test_the_hint_resets_only_nodes_without_keys(any_nodes: Take) -> None:
    five = any_nodes(5)
    serving(five, range(3))
    five.ok(3, "CLUSTER", "ADDSLOTS", *range(16384))
    five.ok(4, "CLUSTER", "ADDSLOTS", *range(5, 11))
    strays = " and ".join(five.addresses[3:])
    file = listing(five, (3, 4, 0, 1, 2))
    down = problems(run("down", file, "--reset", "--yes", "-o", "json", exit=3))
    assert {error["code"] for error in down} == {"has-keys"}
    for error in down:
        assert error["hint"].startswith("if you still need these keys, do not reset the nodes")
        assert error["hint"].endswith(f"run CLUSTER RESET HARD on {strays}")
    (hint,) = refused(five, file)
    assert f"run CLUSTER RESET HARD on {strays}, which have no keys, then rerun the same command" in hint
    for index in (3, 4):
        five.ok(index, "CLUSTER", "RESET", "HARD")
    five.ready_up(file)
    assert lost(five, range(5)) == []


@pytest.mark.parametrize(
    "place", [3, pytest.param(2, marks=pytest.mark.soak)], ids=["on a new node", "in the old place"]
)
def test_a_lost_shard_that_was_restored_keeps_all_keys(server_kind: str, start: Start, place: int) -> None:
    nodes = start(4, kind=server_kind, node_timeout=1000)
    serving(nodes, range(3))
    lost_id, data = nodes.id(2), backup(nodes, 2)
    nodes.servers.kill(2)
    load(nodes, place, data)
    missed(nodes, lost_id, "fail|noaddr")
    members = (0, 1, place)
    file = listing(nodes, members)
    (hint,) = refused(nodes, file)
    assert hint.endswith(f"{nodes.addresses[place]} then takes its place and keeps all its keys")
    assert hint.startswith(f"1. if {nodes.addresses[2]} still has its data") is (place != 2)
    nodes.up(retire(file, hint), "--rebalance")
    assert lost(nodes, members) == []
    assert lost_id not in nodes.ok(0, "CLUSTER", "NODES")


def test_a_whole_cluster_that_was_restored_keeps_all_keys(server_kind: str, start: Start) -> None:
    nodes = start(3, kind=server_kind)
    serving(nodes, range(3))
    data = [backup(nodes, index) for index in range(3)]
    for index in range(3):
        load(nodes, index, data[index])
    file = listing(nodes, range(3))
    (hint,) = refused(nodes, file)
    assert "--rebalance'" in hint
    nodes.ready_up(file, "--rebalance")
    assert lost(nodes, range(3)) == []


@pytest.mark.about("moving")
def test_a_full_node_takes_writes_again_once_slots_have_moved_away(server_kind: str, start: Start) -> None:
    two = start(2, kind=server_kind, node_timeout=1000, slowlog=False)  # the log would use more memory
    serving(two, [0])
    fill_memory(two)
    for command, kind in (("status", "reasons"), ("up", "errors")):
        assert run(command, listing(two, [0]), "-o", "json", exit=4).codes(kind) == ["writes-refused"]
    two.ready_up(two.file(), "--rebalance")
    assert lost(two, range(2)) == []
    assert sum(two.ok(index, "DBSIZE") for index in range(2)) == len(KEYS) + 50
    assert ["OK" in replies for replies in ask(two, range(2), "SET", "KEY", "new")] == [True] * len(KEYS)


def test_a_node_whose_slots_were_taken_away_serves_its_keys_after_a_restart(start: Start) -> None:
    nodes = start(3, kind="redis70", node_timeout=500)  # newer servers drop a slot's keys along with it
    serving(nodes, (0,))
    nodes.ok(0, "CLUSTER", "DELSLOTS", *range(16384))
    file = nodes.file()
    (hint,) = refused(nodes, file)
    assert hint.startswith(f"1. run SAVE on {nodes.addresses[0]} and restart it")
    nodes.ok(0, "SAVE")
    nodes.servers.restart(0)
    nodes.ready_up(file)
    assert lost(nodes, range(3)) == []


def test_of_two_replicas_the_one_with_the_keys_takes_over(start: Start) -> None:
    """The other replica came back empty. If it took over, this replica would also be emptied."""
    four = start(4, node_timeout=1000)
    four.ready_up(layout(four, "0-8191", "8192-16383", 0, 0))
    keys = fill(four, 0, range(100), 100)
    four.wait_replicated(0, 2)
    four.servers.kill(0)
    four.servers.restart(2)
    file = four.file(nodes=four.addresses[1:])

    def advised() -> bool:
        status = run("status", file, "-o", "json", exit=None)
        return status.codes("reasons")[:1] == ["no-election"]

    four.until(advised, "all miss the primary")
    four.follow(file)
    assert [four.ok(3, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
