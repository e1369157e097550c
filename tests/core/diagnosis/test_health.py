"""A monitor can tell an outage from lost redundancy."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.diagnosis.health import Service, health_of, service_of
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import Failover
from clusterboot.core.safety.empty_restarts import empty_restart_warnings
from clusterboot.errors import Kind, Urgency, node_problem, not_ready, warning
from clusterboot.render import check
from tests.core.goal.live_clusters import add, running
from tests.harness.problem_cases import codes_of

SERVED = Service("ok", "all slots served")


def service(world, away=(), code="connection-refused", *, seen=False):
    """What clients get while the nodes in `away` fail with `code`. With `seen`, peers reach them."""
    if not seen:
        for server in world.servers.values():
            server.cut = set(away)
    views = world.views([name for name in world.servers if name not in away])
    ids = {name: server.id for name, server in world.servers.items()}
    problems = {name: node_problem(code, "it fails.", name) for name in away}
    return service_of(views, problems, ids, mesh_only=False)


@pytest.mark.parametrize(
    ("away", "code", "seen", "level"),
    [
        ("", "", False, "ok"),
        ("p1-1", "connection-refused", False, "ok"),
        ("p1-1", "wrong-password", True, "ok"),
        ("p1", "connection-refused", False, "critical"),
        ("p1", "connect-timeout", False, "critical"),
        ("p1", "not-answering", True, "critical"),
        ("p1", "loading", True, "critical"),
        ("p1", "busy", True, "critical"),
        ("p1", "connect-timeout", True, "unknown"),
        ("p1", "wrong-password", True, "unknown"),
        ("p1", "max-clients", False, "unknown"),
        ("p1 p2 p3 p1-1 p2-1 p3-1", "connection-refused", False, "unknown"),
    ],
)
def test_only_a_primary_that_cannot_serve_is_an_outage(away, code, seen, level):
    assert service(running(3, 1), away.split(), code, seen=seen).level == level


def test_an_outage_names_its_slots_and_their_owner():
    assert service(running(3, 1), ["p2", "p3-1"]) == Service("critical", "5,462 slots not served", ["p2"])


def test_a_dead_primary_is_no_outage_once_its_replica_has_taken_over():
    world = running(3, 1)
    world.do(Failover("p1-1", "p1"))
    assert service(world, ["p1"]) == SERVED


@pytest.mark.parametrize(
    ("code", "level"), [("wrong-password", "unknown"), ("connection-refused", "critical")]
)
def test_a_new_node_says_nothing_about_members_that_run(code, level):
    world = running(3, 0)
    members = list(world.servers)
    add(world, "new")
    assert service(world, members, code).level == level


@pytest.mark.parametrize(
    ("changes", "summary"),
    [
        ({"info": {"min_slaves_good_slaves": "0"}}, "p1 refuses writes"),
        (
            {"info": {"used_memory": "9", "maxmemory": "8", "maxmemory_policy": "noeviction"}},
            "p1 refuses writes",
        ),
        ({"misconf": "MISCONF"}, "p1 refuses writes"),
        ({"cluster": {"cluster_state": "fail"}}, "5,461 slots not served"),
    ],
)
def test_a_primary_that_answers_can_be_critical(changes, summary):
    views = dict(running(3, 1).views())
    views["p1"] = replace(views["p1"], **changes)
    changed = Views(views)
    assert service_of(changed, {}, changed.id_by_name, mesh_only=False) == Service(
        "critical", summary, ["p1"]
    )


@pytest.mark.parametrize(
    ("reasons", "warnings", "level"),
    [
        ([], [], "ok"),
        ([], [warning("a", "", kind=kind) for kind in (Kind.FAILOVER, Kind.NOTE, Kind.NOT_PERMITTED)], "ok"),
        ([], [warning("a", "")], "warning"),
        ([not_ready("a", "")], [], "warning"),
        ([not_ready("a", "", urgency=Urgency.KEYS_IN_DANGER)], [], "critical"),
        ([not_ready("a", "", urgency=Urgency.CLONE)], [], "critical"),
        ([not_ready("a", "", urgency=Urgency.CLONE, kind=Kind.LISTED_TWICE)], [], "unknown"),
        ([], [warning("a", "", kind=Kind.KEYS_AT_RISK)], "critical"),
        ([], [warning("a", "", kind=Kind.KEYS_UNSERVED)], "critical"),
    ],
)
def test_with_all_slots_served_only_a_risk_to_keys_is_critical(reasons, warnings, level):
    assert health_of(SERVED, reasons, warnings).level == level


def test_the_line_names_the_cause_of_the_outage_and_stays_one_line():
    reasons = [node_problem("x", "b is down.", "b"), node_problem("y", "a said 1|2\x1b.\nits log", "a")]
    health = health_of(Service("critical", "9 slots not served", ["a"]), reasons, [])
    assert check.line(health) == "CRITICAL: 9 slots not served; a said 1/2\\x1b. [y] (and 1 more)"
    assert check.line(health_of(SERVED, [], [])) == "OK: all slots served"


EMPTY_START = {"uptime_in_seconds": "90", "rdb_last_load_keys_loaded": "0", "second_repl_offset": "-1"}


@pytest.mark.parametrize(
    ("info", "keys", "other_keys", "warns"),
    [
        ({}, 0, 1000, True),
        ({}, 400, 1000, True),
        ({"rdb_last_load_keys_loaded": None}, 0, 1000, True),
        ({"rdb_last_load_keys_loaded": None}, 1, 1000, False),
        ({}, 600, 1000, False),
        ({}, 0, 2, False),
        ({"uptime_in_seconds": "3600"}, 0, 1000, False),
        ({"rdb_last_load_keys_loaded": "7"}, 7, 1000, False),
        ({"second_repl_offset": "15"}, 0, 1000, False),
        ({"aof_enabled": "1"}, 0, 1000, False),
        ({"aof_enabled": "1", "aof_base_size": "0", "redis_version": "6.2.14"}, 9, 1000, True),
        ({"imported_keys": "1"}, 0, 1000, False),
        ({"stats_reset": "1"}, 0, 1000, False),
    ],
)
def test_a_primary_that_restarted_empty_is_reported_while_it_lacks_most_keys(info, keys, other_keys, warns):
    world = running(3, 1)
    world["p1"].info = {name: value for name, value in (EMPTY_START | info).items() if value is not None}
    world["p1"].keys = keys
    world["p2"].keys = world["p3"].keys = other_keys
    assert codes_of(empty_restart_warnings(world.views())) == (["shard-emptied"] if warns else [])


def test_a_new_primary_has_not_restarted():
    world = running(3, 1)
    world["p1"].info = EMPTY_START
    world["p2"].keys = world["p3"].keys = 1000
    views = dict(world.views())
    views["p1"] = replace(views["p1"], cluster={"cluster_stats_messages_meet_received": "1"})
    assert list(empty_restart_warnings(Views(views))) == []
