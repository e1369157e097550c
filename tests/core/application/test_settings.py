"""Which settings and data files get a warning, and which hints have a command."""

from __future__ import annotations

import pytest

from clusterboot.core.application.settings import Layout, setting_warnings
from clusterboot.core.application.shared_files import shared_file_warnings
from clusterboot.core.nodes import borrowed
from clusterboot.core.nodes.masterauth import primary_by_replica
from tests.core.application.clusters import SHARDS, configured, messages, six
from tests.models.scripted import DEFAULT_SETTINGS

AOF, NO_AOF = {"appendonly": "yes"}, {"appendonly": "no"}
FILES = {"dir": "/data", "dbfilename": "dump.rdb", "appendfilename": "x.aof", "save": "60 1"}


def compare(roles=SHARDS, leaving="", **settings):
    views = configured(configured(six(roles), abcdef=NO_AOF), **settings)
    return [*setting_warnings(views, Layout("abc", primary_by_replica(views), leaving))]


@pytest.mark.parametrize(
    ("setting", "usual", "odd", "harmless"),
    [
        ("appendonly", "yes", "no", True),
        ("appendonly", "no", "yes", False),
        ("save", "60 1", "", True),
        ("save", "", "60 1", False),
        ("maxmemory-policy", "allkeys-lru", "noeviction", False),
        ("notify-keyspace-events", "AE", "xE", True),
        ("notify-keyspace-events", "", "xE", False),
        ("cluster-node-timeout", "5000", "15000", True),
        ("cluster-require-full-coverage", "yes", "no", True),
    ],
)
def test_the_odd_node_is_named_and_gets_only_a_harmless_command(setting, usual, odd, harmless):
    [problem] = compare(bcdef={setting: usual}, a={setting: odd})
    assert problem.message.startswith(f"a has {setting} ")
    command = f"clusterboot call TOPOLOGY --node a -- CONFIG SET {setting} {usual}"
    assert [line.replace("'", "") for line in problem.commands] == [command] * harmless


def test_a_replica_needs_the_memory_of_its_primary():
    [problem] = compare(a={"maxmemory": "100"}, d={"maxmemory": "200"})
    effect = "so a failover changes how much their shard can hold."
    assert (problem.message, problem.commands) == (f"d has maxmemory 200, unlike a (100), {effect}", ())


def test_new_nodes_are_the_odd_ones_even_if_they_are_many_and_the_old_ones_retire():
    [problem] = compare("a:0-16383", "a", a=AOF)
    assert problem.message.startswith("b and c have appendonly no, unlike a (yes)")


def test_no_command_shares_an_aof_or_stops_a_node():
    coverage = "cluster-require-full-coverage"
    problems = compare(bc=AOF, ab=FILES) + compare("a:0 b:1 c:2", a={coverage: "no"}, bc={coverage: "yes"})
    assert [problem.commands for problem in problems] == [(), ()]


@pytest.mark.parametrize(
    "settings",
    [
        {"abc": AOF},
        {"fed": AOF},
        {"aef": AOF},  # the same, after a failover
        {"aef": AOF | {"appendfsync": "always"}, "bcd": AOF | {"appendfsync": "no"}},
        {"a": {"notify-keyspace-events": "AKE"}, "b": {"notify-keyspace-events": "g$lshzxetdKE"}},
        {"a": {"save": "60 1"}, "bc": {"save": "900 1"}},
        {"abc": AOF, "a": {"save": "60 1"}, "b": {"save": ""}},
        {"ad": {"maxmemory": "100"}, "bcef": {"maxmemory": "200"}},
        {"a": borrowed.lowered_values(DEFAULT_SETTINGS, 300 + borrowed.TIMEOUT_SUFFIX)},
        {"a": borrowed.boost_settings(6)},
        {"f": {"cluster-node-timeout": "5000"}, "leaving": "f"},
    ],
)
def test_deliberate_and_temporary_differences_get_no_warning(settings):
    assert compare(**settings) == []


@pytest.mark.parametrize(
    ("settings", "shared"),
    [
        ({}, "a and b may share /data/dump.rdb"),
        ({"ab": AOF}, "a and b may share /data/dump.rdb and /data/x.aof"),
        ({"ab": AOF, "a": {"dbfilename": "a.rdb"}}, "a and b may share /data/x.aof"),
        ({"abd": FILES | {"save": ""}}, "a, b and d may share /data/dump.rdb"),
        ({"ab": {"save": ""}}, ""),
        ({"a": {"dir": "/data/a"}}, ""),
        ({"ab": {"cluster-config-file": "nodes.conf"}}, ""),
    ],
)
def test_equal_paths_get_a_warning_unless_they_are_in_containers(settings, shared):
    views = configured(configured(six(), ab=FILES), **settings)
    expected = f"{shared}. If so, they overwrite each other's data, and a restart loses keys."
    assert messages(shared_file_warnings(views)) == [expected] * bool(shared)
    assert not any(shared_file_warnings(configured(views, "info", abd={"process_id": "1"})))
