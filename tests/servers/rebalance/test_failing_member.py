"""A member that has just come back is still flagged as failing. With --wait, a rebalance waits for that."""

from __future__ import annotations

import re

import pytest

from clusterboot.errors import Refused
from tests.harness.asking import failing_rebalance
from tests.harness.cli import launch
from tests.servers.conftest import Start
from tests.servers.pool import finish, read_until


@pytest.fixture
def flagged(start: Start):
    """Three primaries. The last one answers, but stays flagged until the node timeout is lowered again."""
    three = start(3, node_timeout=1000)
    three.ready_up(three.file())

    def lines_about_the_last() -> list[str]:
        lines = [line for index in (0, 1) for line in three.ok(index, "CLUSTER", "NODES").splitlines()]
        return [line for line in lines if f":{three.ports[2]}@" in line]

    three.servers.stop(2)
    three.until(lambda: all(re.search(",fail[ ,]", line) for line in lines_about_the_last()), "it is flagged")
    for index in (0, 1):
        three.ok(index, "CONFIG", "SET", "cluster-node-timeout", "600000")
    three.servers.cont(2)
    three.until(lambda: all(" connected" in line for line in lines_about_the_last()), "it is linked again")
    three.reset_slowlog()
    return three


def uneven_file(three):
    return three.file(nodes=three.entries(weight=[1.1, 1, 1]))


def test_nothing_moves_until_the_flag_has_cleared(flagged) -> None:
    file = uneven_file(flagged)
    for flags in ((), ("--wait", "3"), ("--wait", "3", "--dry-run")):
        refused = flagged.up(file, "--rebalance", "-o", "json", *flags, exit=3)
        assert refused.codes() == ["member-failing"]
        assert ("waiting: " in refused.err) == bool(flags)
    with launch("up", file, "--rebalance", "--wait", "120", "-o", "json") as process:
        read_until(process, process.stderr, "as failing")
        assert flagged.changes() == {}
        flagged.configure({"cluster-node-timeout": "2000"})
        outcome = finish(process)
    assert outcome.exit == 0, outcome
    assert "slots-move" in [step["kind"] for step in outcome.json()["steps"]]


def test_all_checks_are_repeated_during_the_wait(flagged, start: Start) -> None:
    stranger = start(1)
    with launch("up", uneven_file(flagged), "--rebalance", "--wait", "3600", "-o", "json") as process:
        read_until(process, process.stderr, "as failing")
        flagged.ok(0, "CLUSTER", "MEET", "127.0.0.1", stranger.ports[0])
        outcome = finish(process)
    assert outcome.exit == 3, outcome
    assert "stranger" in outcome.codes()
    assert flagged.sent("CLUSTER", "SETSLOT") == []


def test_the_rebalance_inside_roll_does_not_wait_although_roll_waits_for_nodes(flagged) -> None:
    file = uneven_file(flagged)
    events = []
    refused = failing_rebalance(file, Refused, lambda event, task: events.append(event), wait=30)
    assert [problem.code for problem in refused.problems] == ["member-failing"]
    assert "waiting" not in str(events)
