"""Which versions and data have to avoid atomic moves, and that the manual lists each known bug."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from clusterboot.core.nodes import known_bugs
from clusterboot.core.nodes.known_bugs import KnownBug, atomic_move_risk, store_elements_differently
from clusterboot.core.nodes.views import view_of_version
from tests.harness.cli import ROOT


def running(server):
    return view_of_version(*server.split())


@pytest.mark.parametrize(
    ("source", "target", "databases", "used", "harm"),
    [
        ("valkey 9.1.2", "valkey 9.1.2", 1, "xadd xdel select", ""),
        ("valkey 9.1.2", "valkey 9.1.2", 4, "", "wrong database"),
        ("valkey 9.0.0", "valkey 9.1.3", 2, "", "wrong database"),
        ("valkey 9.0.7", "valkey 9.0.6", 2, "", "wrong database"),
        ("valkey 9.0.7", "valkey 9.1.3", 2, "", ""),
        ("valkey 9.0.3", "valkey 9.1.2", 1, "xadd", ""),
        ("redis 8.10.2", "redis 8.10.2", 1, "xadd xtrim xack del", ""),
        ("redis 8.10.2", "redis 8.10.2", 1, "xdel", "lose a stream"),
        ("redis 8.8.0", "redis 8.12.0", 1, "xdelex", "lose a stream"),
        ("redis 8.6.2", "redis 8.10.11", 1, "xackdel", "lose a stream"),
        ("redis 8.6.2", "redis 8.6.2", 1, "xadd xdel", ""),
        ("redis 8.12.0", "redis 8.12.0", 1, "xadd xdel", ""),
        ("redis 8.8.0", "redis 8.10.2", 1, "xadd", ""),
        ("redis 8.6.2", "redis 8.12.0", 1, "", ""),
        ("redis 8.6.2", "redis 8.10.3", 1, "", "corrupt a stream"),
        ("redis 8.10.4", "redis 8.10.3", 1, "", "corrupt a stream"),
        ("redis 8.8.4", "redis 8.12.0", 1, "", "corrupt a stream"),
    ],
)
def test_only_affected_versions_with_affected_data_are_at_risk(source, target, databases, used, harm):
    risk = atomic_move_risk(running(source), running(target), used.split(), several_databases=databases > 1)
    assert (harm in risk, bool(risk)) == (True, bool(harm))


@pytest.mark.parametrize(
    ("server", "policy", "maxmemory", "is_at_risk"),
    [
        ("valkey 9.0.3", "allkeys-lru", "100", True),
        ("valkey 9.1.2", "volatile-ttl", "100", True),
        ("valkey 9.1.2", "allkeys-lru", "0", False),
        ("valkey 9.1.2", "noeviction", "100", False),
        ("valkey 9.2.2", "allkeys-lru", "100", False),
        ("redis 8.6.2", "allkeys-lru", "100", False),
    ],
)
def test_a_target_that_may_evict_keys_is_at_risk_on_valkey(server, policy, maxmemory, is_at_risk):
    source = running(server)
    target = replace(source, info={**source.info, "maxmemory_policy": policy, "maxmemory": maxmemory})
    assert ("evicted keys" in atomic_move_risk(source, target, [], several_databases=False)) == is_at_risk
    assert atomic_move_risk(target, source, [], several_databases=False) == ""


def test_versions_store_long_elements_in_one_of_two_ways():
    longer = ["redis 6.2.14", "redis 8.6.7", "valkey 8.1.1", "valkey 9.0.9", "valkey 9.1.3"]
    longer += ["redis 8.8.5", "redis 8.10.4", "redis 8.12.0", "redis 10.0.0"]
    shorter = ["redis 8.8.0", "redis 8.8.4", "redis 8.10.0", "redis 8.10.3", "valkey 9.1.0", "valkey 9.1.2"]
    for first in longer + shorter:
        for second in longer + shorter:
            expected = (first in longer) != (second in longer)
            assert store_elements_differently(running(first), running(second)) == expected


def test_the_manual_links_to_the_source_of_each_bug():
    page = (ROOT / "docs/servers.md").read_text()
    bugs = [bug for bug in vars(known_bugs).values() if isinstance(bug, KnownBug)]
    numbers = {number for bug in bugs for number in re.findall(r"#(\d+)", bug.source)}
    assert len(numbers) >= len(bugs) > 0
    assert numbers <= set(re.findall(r"github\.com/[\w/-]+/(\d+)\)", page))
