"""A primary that has lost most of its keys in a restart is reported, and one that never had many is not."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.diagnosis.health import Service, health_of
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.lossy_restarts import lossy_restart_warnings
from tests.core.goal.live_clusters import running
from tests.harness.problem_cases import codes_of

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
        ({"rdb_last_load_keys_expired": "900"}, 0, 1000, False),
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
    assert codes_of(lossy_restart_warnings(world.views())) == (["shard-emptied"] if warns else [])


def test_a_new_primary_has_not_restarted():
    world = running(3, 1)
    world["p1"].info = EMPTY_START
    world["p2"].keys = world["p3"].keys = 1000
    views = dict(world.views())
    views["p1"] = replace(views["p1"], cluster={"cluster_stats_messages_meet_received": "1"})
    assert list(lossy_restart_warnings(Views(views))) == []


def test_an_empty_shard_is_no_loss_if_another_is_empty_too():
    world = running(3, 1)
    world["p1"].info = EMPTY_START
    world["p2"].keys = 1000
    assert list(lossy_restart_warnings(world.views())) == []


@pytest.mark.parametrize(
    ("info", "config", "level"),
    [
        ({}, {"save": "3600 1"}, "critical"),
        ({"aof_enabled": "1", "aof_base_size": "0", "redis_version": "6.2.14"}, {"save": ""}, "critical"),
        ({}, {}, "critical"),
        ({}, {"save": ""}, "warning"),
    ],
    ids=["save points", "an AOF", "CONFIG is refused", "neither"],
)
def test_an_emptied_shard_is_critical_unless_it_has_no_persistence(info, config, level):
    world = running(3, 1)
    world["p1"].info = EMPTY_START | info
    world["p2"].keys = world["p3"].keys = 1000
    views = dict(world.views())
    views["p1"] = replace(views["p1"], config=config)
    warnings = list(lossy_restart_warnings(Views(views)))
    assert health_of(Service("ok", ""), [], warnings).level == level


OLD_FILE = {
    "uptime_in_seconds": "90",
    "rdb_last_load_keys_loaded": "100",
    "second_repl_offset": "61",
    "total_net_repl_input_bytes": "0",
    "sync_partial_ok": "0",
    "sync_full": "1",
    "repl_backlog_size": "1048576",
}
OVERFLOW = {"rdb_last_load_keys_expired": "300", "repl_backlog_size": "16384"}


@pytest.mark.parametrize(
    ("primary", "replica", "keys", "warns"),
    [
        pytest.param({}, {}, 100, True, id="a crash"),
        pytest.param({"sync_partial_ok": "1"}, {}, 100, False, id="a clean restart"),
        pytest.param({"second_repl_offset": "-1"}, {}, 100, False, id="Redis 6.2, or no replica back then"),
        pytest.param({"sync_full": "0"}, {}, 100, False, id="and CONFIG RESETSTAT"),
        pytest.param(OVERFLOW, {}, 100, False, id="or expired keys that overflow the backlog"),
        pytest.param({"aof_enabled": "1"}, {}, 100, False, id="an AOF"),
        pytest.param({"total_net_repl_input_bytes": "9"}, {}, 100, False, id="a promotion"),
        pytest.param({"uptime_in_seconds": "3600"}, {}, 100, False, id="an hour later"),
        pytest.param({"rdb_last_load_keys_expired": "900"}, {}, 100, False, id="its keys had expired"),
        pytest.param({"rdb_last_load_keys_loaded": "900"}, {}, 100, False, id="clients deleted them"),
        pytest.param({}, {}, 600, False, id="refilled"),
        pytest.param({}, {"uptime_in_seconds": "80"}, 100, False, id="the replica has restarted too"),
        pytest.param({}, {"role": "slave", "master_link_status": "down"}, 100, False, id="not synced yet"),
    ],
)
def test_a_primary_that_fell_back_to_an_old_rdb_file_is_reported(primary, replica, keys, warns):
    world = running(3, 1)
    world["p1"].info = OLD_FILE | primary
    world["p1-1"].info = {"uptime_in_seconds": "86400"} | replica
    world["p1"].keys = keys
    world["p2"].keys = world["p3"].keys = 1000
    assert codes_of(lossy_restart_warnings(world.views())) == (["shard-rolled-back"] if warns else [])
