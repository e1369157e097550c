"""A look reads the settings that a view keeps and no needless password, and the past of young nodes only."""

from __future__ import annotations

from dataclasses import replace
from fnmatch import fnmatchcase
from unittest.mock import AsyncMock

import pytest

from clusterboot.core.nodes.replication_history import restarted_recently
from clusterboot.core.observe.survey import (
    _CONFIG_PATTERNS,
    _KEPT_SETTINGS,
    _MIN_REPLICAS,
    _SECRETS,
    _needs_history,
    _with_history,
)
from clusterboot.wire.replies import Rejected
from tests.core.goal.live_clusters import running


def is_read(setting):
    return any(fnmatchcase(setting, pattern) for pattern in _CONFIG_PATTERNS)


def test_a_pattern_matches_each_kept_setting():
    read_only_if_needed = _MIN_REPLICAS[-1]
    assert {setting for setting in (*_KEPT_SETTINGS, *_SECRETS) if not is_read(setting)} == {
        read_only_if_needed
    }


def test_no_pattern_matches_the_password_of_a_key_file():
    assert not any(map(is_read, ("tls-key-file-pass", "tls-client-key-file-pass")))


def member_after_a_meet(name="p1", **info):
    world = running(2, 1)
    world[name].info = {"uptime_in_seconds": "90", "rdb_last_load_keys_loaded": "7", **info}
    return replace(world.views()[name], cluster={"cluster_stats_messages_meet_received": "1"})


@pytest.mark.parametrize(
    ("info", "is_asked"),
    [({}, True), ({"uptime_in_seconds": "3600"}, False), ({"redis_version": "6.2.14"}, False)],
)
def test_a_healthy_node_is_asked_about_its_past_only_while_that_can_show_a_restart(info, is_asked):
    assert _needs_history(member_after_a_meet(**info)) == is_asked


@pytest.mark.parametrize(
    ("name", "stats", "has_restarted"),
    [
        ("p1", "cmdstat_info:calls=9,failed_calls=0", True),
        ("p1", "cmdstat_cluster|addslotsrange:calls=1,failed_calls=0", False),
        ("p1", "cmdstat_cluster|setslot:calls=1,failed_calls=0", False),
        pytest.param("p1", "cmdstat_cluster|set-config-epoch:calls=1,failed_calls=0", False, id="converted"),
        pytest.param("p1", "cmdstat_cluster|setslot:calls=1,failed_calls=1", True, id="an ACL probe"),
        pytest.param("p1", "cmdstat_cluster|migration:calls=1,failed_calls=0", True, id="a look at tasks"),
        pytest.param("p1", "cmdstat_config|resetstat:calls=1,failed_calls=0", False, id="no evidence"),
        pytest.param("p1", Rejected("ERR unknown section"), False, id="no statistics"),
        ("p1-1", "cmdstat_info:calls=9,failed_calls=0", True),
        ("p1-1", "cmdstat_cluster|replicate:calls=1,failed_calls=0", False),
    ],
)
async def test_a_node_has_restarted_if_no_command_gave_it_its_role(name, stats, has_restarted):
    fleet = AsyncMock()
    fleet.ask.return_value = [stats]
    assert restarted_recently(await _with_history(fleet, member_after_a_meet(name))) == has_restarted
