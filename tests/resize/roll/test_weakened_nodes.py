"""The ways in which a restart can weaken a node. Each has its own code, repair and cost."""

from __future__ import annotations

import pytest

from clusterboot.resize.roll.weakened_nodes import weakened_risks
from tests.core.application.clusters import SIX
from tests.core.safety.test_fitness import CLOSED, OPEN, setup, with_config

AOF = {"appendonly": "yes", "save": ""}
RDB = {"appendonly": "no", "save": "900 1"}
NEITHER = {"appendonly": "no", "save": ""}
PRIMARY = with_config(setup("a", limit=100), masterauth="")


def weakened(before, after, primary=PRIMARY):
    return list(weakened_risks(before, after, primary.view, SIX))


@pytest.mark.parametrize(
    ("before", "after", "loss", "repair", "lost"),
    [
        (AOF, RDB, "AOF (appendonly)", "appendonly yes", "the writes since the last save"),
        ({**RDB, "appendonly": "yes"}, NEITHER, "AOF (appendonly)", "appendonly yes", "all keys"),
        (RDB, NEITHER, "save points (save)", 'save "900 1"', "all keys"),
    ],
)
def test_a_restart_must_not_drop_persistence(before, after, loss, repair, lost):
    [(problem, cost, _)] = weakened(setup("d", settings=before), setup("d", settings=after))
    assert (problem.code, problem.message) == ("weaker-after-restart", f"since its restart, d has no {loss}.")
    assert problem.advice == (
        f"run 'clusterboot call TOPOLOGY --node d -- CONFIG SET {repair}', and only then add that to the "
        "config files"
    )
    assert cost == f"a power cut can lose {lost}"
    assert weakened(setup("d", settings=after), setup("d", settings=before)) == []


def test_without_config_only_a_lost_aof_is_known():
    assert weakened(setup("d", aof="1"), setup("d", aof="0"))
    assert not weakened(setup("d", settings=RDB), setup("d"))


def test_a_restart_must_not_open_a_user():
    [(problem, cost, _)] = weakened(setup("d", CLOSED), setup("d", OPEN))
    assert problem.message == "since its restart, d lets anybody get at keys as the user default."
    assert (problem.code, cost) == ("user-open", "its keys need no password")
    assert "SETUSER" not in problem.advice, "it would open the rules that the other nodes still have"


def test_a_password_that_replicas_send_has_to_go_at_runtime_first():
    primary = with_config(PRIMARY, masterauth="set", masteruser="")
    [(problem, cost, _)] = weakened(setup("d", CLOSED), setup("d", OPEN), primary)
    assert not cost
    assert problem.advice.endswith("see 'Change a setting' in 'clusterboot explain upgrade'")


def test_a_replica_that_was_always_small_is_not_weakened():
    [risk] = weakened(setup("d", limit=100), setup("d", limit=40))
    assert risk.problem.code == "too-little-memory"
    assert not weakened(setup("d", limit=40), setup("d", limit=40))
    assert not weakened(setup("d", limit=100), setup("d", limit=60))
