"""Which settings and data files get a warning, and which hints have a command."""

from __future__ import annotations

import re
from types import SimpleNamespace

import pytest

from clusterboot.core.application.settings import Layout, setting_warnings
from clusterboot.core.application.shared_files import shared_file_warnings
from clusterboot.core.diagnosis.health import faults_for_monitors
from clusterboot.core.goal.examine import examine
from clusterboot.core.nodes import borrowed
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.up.for_clients import _planned_layout
from tests.core.application.clusters import SHARDS, configured, messages, six
from tests.models.scripted import DEFAULT_SETTINGS
from tests.models.world import build, topology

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


@pytest.mark.parametrize(
    ("limit", "policy", "is_fault"),
    [
        ("97", "allkeys-lru", False),
        ("90", "allkeys-lru", True),
        ("97", "noeviction", True),
        ("0", "allkeys-lru", True),
    ],
)
def test_a_cache_does_not_mind_a_slightly_smaller_replica(limit, policy, is_fault):
    views = configured(
        six(), "info", abcdef={"maxmemory_policy": policy, "maxmemory": "100"}, d={"maxmemory": limit}
    )
    [problem] = setting_warnings(views, Layout(set("abc"), primary_by_replica(views), leaving=frozenset()))
    assert bool(faults_for_monitors([problem])) == is_fault


def test_new_nodes_are_the_odd_ones_even_if_they_are_many_and_the_old_ones_retire():
    [problem] = compare("a:0-16383", "a", a=AOF)
    assert problem.message.startswith("b and c have appendonly no, unlike a (yes)")


THREE = "a:0-5460 b:5461-10922 c:10923-16383"
TAKEN_OVER = "d:0-5460 e:5461-10922 f:10923-16383 a>d b>e c>f"
# Each row has the roles, the retiring nodes and the new nodes.
REPLACEMENTS = {
    "all, not yet joined": (THREE, "abc", "def"),
    "all, joined": (SHARDS, "abc", "def"),
    "all, taken over": (TAKEN_OVER, "abc", "def"),
    "all, outnumbered": (f"{TAKEN_OVER} g>d h>e i>f", "abc", "defghi"),
    "all with replicas": (SHARDS, "abcdef", "ghijkl"),
    "all replicas": (SHARDS, "def", "ghi"),
    "one host": (SHARDS, "af", "gh"),
    "one host, joined": (f"{SHARDS} g>a h>c", "af", "gh"),
}


def replace(roles, leaving, new, **settings):
    """Return the warnings of a rebalance that replaces the `leaving` nodes of three shards."""
    members = "".join(sorted(word[0] for word in roles.split()))
    names = sorted({*members, *new})
    replicas = (len(names) - len(leaving)) // 3 - 1
    top = topology(*names)._replace(leaving=frozenset(leaving), replicas=replicas, primaries=3)
    views = configured(build(top, roles, members).views(), **{"".join(names): NO_AOF})
    views = configured(views, **settings)
    run = SimpleNamespace(mesh_only=False, topology=top, rebalance=SimpleNamespace(has_stages=True))
    layout = _planned_layout(run, examine(top, views, rebalance=True))
    return [*setting_warnings(views, layout)]


@pytest.mark.parametrize(("roles", "leaving", "new"), REPLACEMENTS.values(), ids=REPLACEMENTS)
@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        (AOF | {"appendfsync": "always"}, NO_AOF | {"appendfsync": "everysec"}),
        ({"save": "60 1", "cluster-node-timeout": "5000"}, {"save": "", "cluster-node-timeout": "9000"}),
    ],
)
def test_new_nodes_get_the_settings_of_the_nodes_that_they_replace(roles, leaving, new, usual, odd):
    old = "".join(word[0] for word in roles.split() if word[0] not in new)
    problems = replace(roles, leaving, new, **{old: usual, new: odd})
    advice = {}
    for problem in problems:
        [command] = problem.commands
        nodes, setting, value = re.fullmatch(
            r".*TOPOLOGY (.*) -- CONFIG SET (\S+) '?(.*?)'?", command
        ).groups()
        assert sorted(nodes.split()[1::2]) == [*new]
        advice[setting] = value
    assert (advice, len(problems)) == (usual, len(usual))
    assert replace(roles, leaving, new, **{old + new: usual}) == []


@pytest.mark.parametrize(
    ("roles", "new", "login"),
    [
        (THREE, "defghi", {}),
        (f"{THREE} d: e: f: g>d h>e i>f", "defghi", {}),
        (THREE, "def", {"requirepass": "set", "masterauth": ""}),  # nodes that cannot sync get slot moves
    ],
)
def test_each_new_shard_needs_the_memory_of_the_one_that_it_replaces(roles, new, login):
    limits = {"abc": login | {"maxmemory": "200"}, new: login | {"maxmemory": "100"}}
    problems = replace(roles, "abc", new, **limits)
    assert sorted(problem.peer for problem in problems) == [*"abc"]
    assert all(
        problem.message.endswith("the replacement changes how much their shard can hold.")
        for problem in problems
    )


def test_what_new_nodes_are_told():
    old = AOF | {"appendfsync": "always", "maxmemory": "200"}
    new = {"appendfsync": "no", "maxmemory": "200"}
    aof, fsync, memory = replace(TAKEN_OVER, "abc", "def", abc=old, fed=new, d={"maxmemory": "0"})
    lost = "can lose writes that the retiring nodes would keep."
    assert (
        aof.message == f"d, e and f have appendonly no, unlike a and 2 other nodes (yes), so a restart {lost}"
    )
    assert fsync.message.endswith(f"(always), so a power failure {lost}")
    assert memory.message.startswith("d has maxmemory 0, unlike a (200)")
    assert memory.hint.startswith("set the retiring nodes' value on all that differ, first at runtime")


@pytest.mark.parametrize(
    ("replacement", "settings"),
    [
        ("all, joined", {"fed": AOF}),
        ("all, joined", {"abc": {"save": "60 1"}, "fed": AOF | {"save": ""}}),
        ("all, joined", {"abc": AOF | {"appendfsync": "no"}, "fed": AOF | {"appendfsync": "always"}}),
        ("all, joined", {"abc": {"maxmemory": "100"}, "fed": {"maxmemory": "200"}}),
        ("one host, joined", {"defh": AOF}),  # only on replicas
        ("one host, joined", {"af": AOF | {"cluster-node-timeout": "5000"}, "f": NO_AOF}),
        ("one host", {"af": {"cluster-node-timeout": "5000"}}),
        ("all replicas", {"def": {"cluster-node-timeout": "5000"}}),
    ],
)
def test_safer_new_nodes_and_odd_retiring_nodes_get_no_warning(replacement, settings):
    assert replace(*REPLACEMENTS[replacement], **settings) == []


@pytest.mark.parametrize(
    ("replacement", "with_aof"), [("one host, joined", "def"), ("all replicas", "defgi"), ("one host", "abc")]
)
def test_only_a_new_node_needs_an_aof_if_each_shard_had_one(replacement, with_aof):
    [problem] = replace(*REPLACEMENTS[replacement], **{with_aof: AOF})
    assert problem.message.startswith("h has appendonly no")


def test_a_planned_failover_between_nodes_that_stay_changes_no_shared_setup():
    views = configured(six(), abc=NO_AOF, fed=AOF)
    assert not any(setting_warnings(views, Layout("abcd", primary_by_replica(views))))


def test_no_hint_suggests_turning_persistence_off():
    [problem] = compare(a=AOF)
    assert problem.hint.startswith("turn it on for the other nodes too, first at runtime")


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
