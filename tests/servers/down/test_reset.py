"""`down --reset --yes` resets running nodes to fresh ones, or changes nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.cli import Outcome
from tests.harness.terminal import CTRL_C, answered
from tests.servers.conftest import Take
from tests.servers.pool import TIMERS, Nodes, run

pytestmark = pytest.mark.about("clusterboot")


def _down(file: Path, *flags: str, exit: int = 0) -> Outcome:  # noqa: A002
    return run("down", file, "--reset", "--yes", "-o", "json", *flags, exit=exit)


def _single(nodes: Nodes) -> None:
    """Check that each node knows only itself, owns no slots, is a primary and has its original timers."""
    for index in range(nodes.count):
        (line,) = nodes.ok(index, "CLUSTER", "NODES").splitlines()
        fields = line.split()
        # Redis 6.2 shows `nofailover` for a moment longer.
        assert set(fields[2].split(",")) - {"nofailover"} == {"myself", "master"}, line
        assert (fields[3], fields[6], len(fields)) == ("-", "0", 8), line
        assert nodes.ok(index, "DBSIZE") == 0
    assert nodes.all_timers() == [TIMERS] * nodes.count


@pytest.mark.about("growing")
def test_after_a_reset_the_nodes_stay_alone_and_up_works_again(nodes: Take) -> None:
    four = nodes(4)
    file = four.file(replicas=1)
    four.ready_up(file)
    ids = [four.id(index) for index in range(4)]
    document = _down(file).json()
    assert document["reset"] == four.addresses
    assert (document["stopped"], document["gone"], document["left"]) == ([], [], [])
    _single(four)
    assert not set(ids) & {four.id(index) for index in range(4)}
    four.reset_slowlog()
    four.ready_up(file)
    assert [len(meets) for meets in four.servers.meets().values()] == [3]


@pytest.mark.smoke
def test_keys_and_functions_are_deleted_only_with_flush(nodes: Take) -> None:
    two = nodes(2)
    file = two.file(replicas=1)
    two.ready_up(file)
    two.ok(0, "SET", "foo", "1")
    two.until(lambda: two.ok(1, "DBSIZE") == 1, "the replica has the key")
    two.reset_slowlog()
    assert _down(file, exit=3).named() == [("has-keys", address, None) for address in two.addresses]
    assert two.changes() == {}
    assert answered("down", file, "--reset", prompt="[y/n]", text="y\n")[0] == 3, "before the question"
    two.ok(0, "DEL", "foo")
    two.until(lambda: two.ok(1, "DBSIZE") == 0, "the replica has no key")
    if two.kind != "redis62":
        two.ok(0, "FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() end)")
        two.until(lambda: two.ok(1, "FUNCTION", "LIST"), "the replica has the function")
        _down(file)
        # A replica that was reset never has any functions.
        assert [len(two.ok(index, "FUNCTION", "LIST")) for index in range(2)] == [1, 0]
        two.ready_up(file)
    two.ok(0, "SET", "foo", "1")
    _down(file, "--flush")
    _single(two)
    if two.kind != "redis62":
        assert two.ok(0, "FUNCTION", "LIST") == []


def test_a_reset_asks_at_a_terminal(any_nodes: Take) -> None:
    two = any_nodes(2)
    file = two.file()
    two.ready_up(file)
    two.reset_slowlog()
    question = f"This removes {' and '.join(two.addresses)} ({file}) from their cluster. Continue?"
    for text, status, message in (
        ("n\n", 3, "nothing was changed"),
        ("\n", 3, "nothing was changed"),
        ("\x04", 3, "nothing was changed"),
        # By then the first look has finished, and its event loop, which handled signals, is closed.
        (CTRL_C, 130, "stopped by SIGINT"),
        ("yes\n", 0, ""),
    ):
        assert two.changes() == {}
        ended, output = answered("down", file, "--reset", prompt="[y/n]", text=text)
        # The terminal may wrap a long path anywhere.
        assert question.replace(" ", "") in "".join(output.split())
        assert (ended, message in output) == (status, True), output
    assert two.changes() != {}


def test_the_question_counts_a_replicated_key_once(any_nodes: Take) -> None:
    two = any_nodes(2)
    file = two.file(replicas=1)
    two.ready_up(file)
    two.ok(0, "MSET", "{a}1", "x", "{a}2", "x")
    two.ok(0, "WAIT", "1", "5000")
    ended, output = answered("down", file, "--reset", "--flush", prompt="[y/n]", text="n\n")
    assert "deletes all their data: 2 keys and any functions." in " ".join(output.split())
    assert (ended, two.ok(0, "DBSIZE")) == (3, 2)
