"""A pause counts only if a client has asked for it, and it outlasts all planned work."""

from __future__ import annotations

import pytest

from clusterboot.core.diagnosis.blocked_writes import blocked_write_problems
from clusterboot.core.diagnosis.health import service_of
from clusterboot.core.diagnosis.verdict import served_slots
from clusterboot.data.migrate.cutover_timing import LONGEST_PAUSE
from tests.core.goal.live_clusters import running


def paused(name, reason, seconds):
    world = running(3, 1)
    world[name].info = {"paused_reason": reason, "paused_timeout_milliseconds": str(1000 * seconds)}
    return world.views()


@pytest.mark.parametrize(
    ("name", "reason", "seconds", "counts"),
    [
        pytest.param("p1", "client_pause", LONGEST_PAUSE + 1, True, id="left paused"),
        pytest.param("p1", "client_pause", LONGEST_PAUSE, False, id="the longest cutover"),
        pytest.param("p1", "failover_in_progress", 600, False, id="a failover"),
        pytest.param("p1", "slot_migration_in_progress", 600, False, id="a slot move"),
        pytest.param("p1-1", "client_pause", LONGEST_PAUSE, False, id="a replica, briefly"),
    ],
)
def test_only_a_primary_that_is_left_paused_is_critical(name, reason, seconds, counts):
    views = paused(name, reason, seconds)
    assert [problem.node for problem in blocked_write_problems(views)] == (["p1"] if counts else [])
    assert service_of(views, {}, views.id_by_name, mesh_only=False).level == ("critical" if counts else "ok")
    assert (served_slots(views, {}, {}) is None) == counts, "if only reads work, no slots count as served"


def test_the_hint_ends_the_pause():
    [problem] = blocked_write_problems(paused("p1", "client_pause", 90))
    assert problem.message == "p1 has paused all writes for another 90 s (CLIENT PAUSE)."
    assert problem.commands == ("clusterboot call TOPOLOGY --node p1 -- CLIENT UNPAUSE",)


def test_a_paused_replica_is_reported_although_clients_are_served():
    views = paused("p1-1", "client_pause", 90)
    [problem] = blocked_write_problems(views)
    assert "loses them if it is elected" in problem.message
    assert problem.commands == ("clusterboot call TOPOLOGY --node p1-1 -- CLIENT UNPAUSE",)
    assert service_of(views, {}, views.id_by_name, mesh_only=False).level == "ok"
