"""Which nodes write their files, and which keep them because they may be the last copy."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.nodes.data_files import Persistence, has_aof_move_bug, outdated_disk_warning
from tests.models.world import Server, World

AOF, CHANGED = {"aof_enabled": "1"}, {"rdb_changes_since_last_save": "7"}
RAN, PROBED = (
    "calls=2,usec=9,rejected_calls=0,failed_calls=1",
    "calls=1,usec=9,rejected_calls=0,failed_calls=1",
)


def disk(info, keys=0, config=()):
    return Persistence(World(Server("a", keys=keys)).views()["a"], info, dict(config))


@pytest.mark.parametrize(
    ("keys", "info", "commands"),
    [
        (5, AOF, ("SAVE", "BGREWRITEAOF")),
        (5, {}, ("SAVE",)),
        (0, {}, ()),
        (0, CHANGED, ("SAVE",)),
        (0, {"number_of_libraries": "1"}, ("SAVE",)),
        (0, {"cmdstat_cluster|syncslots": RAN}, ("SAVE",)),
        (0, CHANGED | {"cmdstat_flushall": RAN}, ()),
        (0, CHANGED | {"cmdstat_flushall": PROBED}, ("SAVE",)),
        (0, {"number_of_libraries": "1", "cmdstat_flushall": RAN}, ("SAVE",)),
        (0, CHANGED | AOF, ()),
    ],
)
def test_only_files_with_keys_that_are_safe_elsewhere_are_emptied(keys, info, commands) -> None:
    assert disk(info, keys).commands_after_reset == commands


@pytest.mark.parametrize(
    ("info", "faulty"),
    [
        ({"redis_version": "6.2.14", **AOF}, True),
        ({"redis_version": "6.2.14"}, False),
        ({"redis_version": "7.0.15", **AOF}, False),
        ({"valkey_version": "8.1.1", **AOF}, False),
        ({"valkey_version": "9.1.2", **AOF}, True),
    ],
)
def test_only_some_versions_need_a_rewrite_after_a_move(info, faulty) -> None:
    assert has_aof_move_bug(replace(disk({}).view, info=info)) == faulty


@pytest.mark.parametrize(
    ("info", "config", "remedy"),
    [
        (AOF, {}, "BGREWRITEAOF"),
        ({}, {"save": "3600 1"}, "BGSAVE"),
        ({}, {}, "BGSAVE"),
        ({}, {"save": ""}, None),
    ],
)
def test_the_remedy_deletes_no_key_that_the_node_has_received_since(info, config, remedy) -> None:
    problem = outdated_disk_warning(disk(info, config=config), "it rejected it")
    assert problem.commands == ((f"redis-cli -h 10.0.0.1 -p 7001 {remedy}",) if remedy else ())
    assert ("delete its dump.rdb" in problem.advice) == (remedy is None)
