"""How full nodes are, and when a warning should suggest balancing their memory."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.diagnosis.health import faults_among
from clusterboot.core.nodes.memory import is_full, memory_and_limit, memory_warnings, uneven_memory_warnings
from clusterboot.core.nodes.views import View
from clusterboot.errors import Problem
from clusterboot.topology import Topology
from tests.models.world import build, sketch


@pytest.mark.parametrize(
    ("info", "expected"),
    [
        ({"used_memory": "900", "mem_not_counted_for_evict": "100", "maxmemory": "1000"}, (800, 1000)),
        ({"used_memory": "900", "maxmemory": "0"}, (900, None)),
        ({}, (None, None)),
    ],
)
def test_memory_is_compared_with_maxmemory_as_the_server_does(
    info: dict[str, str], expected: tuple[int | None, int | None]
) -> None:
    assert memory_and_limit(View("a", "", (), info)) == expected


@pytest.mark.parametrize(
    ("node", "changed", "full"),
    [
        ("a", {}, True),
        # Exactly the limit is not too much, and replica buffers do not count.
        ("a", {"used_memory": "1000"}, False),
        ("a", {"mem_not_counted_for_evict": "1"}, False),
        ("a", {"maxmemory": "0"}, False),
        # A rejected client has gone, along with its buffers. If there is more room now, that was long ago.
        ("a", {"used_memory": "999", "errorstat_OOM": "count=1"}, True),
        ("a", {"used_memory": "9000000", "maxmemory": "10000001", "errorstat_OOM": "count=1"}, False),
        ("a", {"used_memory": "9000000", "maxmemory": "9900000", "errorstat_OOM": "count=1"}, False),
        # Keys of slots that have moved away are still being deleted.
        ("a", {"lazyfree_pending_objects": "7"}, False),
        ("a", {"cluster_slot_migration_active_trim_running": "1"}, False),
        # Any key with a TTL can be evicted, whatever its database.
        ("a", {"maxmemory_policy": "volatile-ttl"}, True),
        ("a", {"maxmemory_policy": "volatile-lru", "db9": "keys=5,expires=10,avg_ttl=0"}, False),
        ("a", {"maxmemory_policy": "allkeys-lfu"}, False),
        ("b", {"maxmemory_policy": "allkeys-lfu"}, True),  # it has no keys
        # INFO is hidden, or a server has its own policy.
        ("a", {"used_memory": "", "maxmemory": ""}, False),
        ("a", {"maxmemory_policy": ""}, False),
        ("a", {"maxmemory_policy": "new"}, False),
        # A replica ignores its maxmemory, and a node without slots gets no writes.
        ("c", {}, False),
        ("d", {}, False),
    ],
)
def test_a_primary_is_full_over_its_maxmemory_with_nothing_to_evict(
    node: str, changed: dict[str, str], full: bool
) -> None:
    world = build(sketch("a b c d"), "a:0-8191 a*5 b:8192-16383 c>a")
    over = {"used_memory": "1001", "maxmemory": "1000", "maxmemory_policy": "noeviction"}
    world[node].info = {**over, "db0": "keys=5,expires=0,avg_ttl=0", **changed}
    view = world.view(node)
    assert is_full(replace(view, cluster={**view.cluster, **changed})) == full


@pytest.mark.parametrize(
    ("nodes", "sizes", "message"),
    [
        (
            "a b c d",
            "a=95/100 b=40/100 c=60/100 d=95/100",
            "a uses 95% … no other primary uses more than 60%",
        ),
        # No primary is nearly full, only a replica.
        ("a b c d", "a=89/100 b=40/100 c=60/100 d=99/100", ""),
        # All are full, or would be.
        ("a b c d", "a=95/100 b=95/100 c=95/100 d=95/100", ""),
        ("a b c d", "a=99/100 b=74/100 c=73/100 d=99/100", ""),
        # Without a limit, or with INFO hidden, it is unknown how full the other nodes are.
        ("a b c d", "a=95/100 b=40/0 c=60/100 d=95/100", ""),
        ("a b c d", "a=95/100 b=0/0 c=60/100 d=95/100", ""),
        # Shares count, not bytes. A bigger machine gets more through its weight, or the same without one.
        (
            "a b c*4 d",
            "a=95/100 b=40/100 c=200/400 d=95/100",
            "a uses 95% … no other primary uses more than 50%",
        ),
        ("a b c d", "a=95/100 b=95/100 c=200/400 d=95/100", ""),
    ],
)
def test_a_nearly_full_primary_is_a_warning_while_others_have_room(
    nodes: str, sizes: str, message: str
) -> None:
    warnings = warnings_of(sketch(nodes), sizes)
    assert [problem.message for problem in warnings] == (
        [f"{message.replace('…', 'of its maxmemory, but')}."] if message else []
    )


@pytest.mark.parametrize(
    ("topology", "hint"),
    [
        (sketch("a b"), "set 'balance: memory' in the topology file, then run"),
        (sketch("a b", balance="load"), "set 'balance: memory' in the topology file, then run"),
        (sketch("a b", balance="memory"), "run"),
        (
            sketch("a:0-5460 b"),
            "set 'balance: memory' in the topology file, remove 'slots' from its nodes, then run",
        ),
        (sketch("a b", slots="none"), None),
        (sketch("a b", leaving=frozenset("b")), None),
    ],
)
def test_the_hint_depends_on_the_file(topology: Topology, hint: str | None) -> None:
    run = "'clusterboot up TOPOLOGY --rebalance' to balance memory use"
    assert [problem.hint for problem in warnings_of(topology, "a=95/100 b=40/100")] == (
        [f"{hint} {run}"] if hint else []
    )


def test_a_primary_that_refuses_writes_is_not_warned_about() -> None:
    world = build(sketch("a b"), "a:0-8191 b:8192-16383")
    world["b"].info = {"used_memory": "40", "maxmemory": "100"}
    for policy, codes in (("noeviction", []), ("", ["memory-uneven"])):
        world["a"].info = {"used_memory": "101", "maxmemory": "100", "maxmemory_policy": policy}
        assert [problem.code for problem in uneven_memory_warnings(sketch("a b"), world.views())] == codes


@pytest.mark.parametrize(
    ("used", "policy", "with_ttl", "faults"),
    [
        ("89 89", "noeviction", 0, []),
        ("90 89", "noeviction", 1000, ["memory-low"]),
        ("90 10", "noeviction", 0, ["memory-uneven"]),
        ("101 89", "noeviction", 0, []),  # it is not Ready instead
        ("100 100", "allkeys-lru", 0, []),
        ("100 10", "allkeys-lru", 0, []),
        ("100 100", "volatile-lru", 100, []),
        ("100 100", "volatile-lru", 99, ["memory-low"]),
        ("89 89", "volatile-lru", 0, []),
    ],
)
def test_a_nearly_full_primary_is_a_fault_only_if_it_cannot_evict(used, policy, with_ttl, faults):
    topology = sketch("a b c>a")
    world = build(topology, "a:0-8191 b:8192-16383 c>a")
    for name, size in zip("abc", [*used.split(), "99"], strict=True):
        world[name].keys = 1000
        world[name].info = {
            "used_memory": size,
            "maxmemory": "100",
            "maxmemory_policy": policy,
            "db0": f"keys=1000,expires={with_ttl},avg_ttl=0",
        }
    warnings = faults_among(memory_warnings(topology, world.views()))
    assert [(problem.code, problem.node) for problem in warnings] == [(code, "a") for code in faults]


def test_one_warning_names_the_nearly_full_primaries_with_the_fullest_first():
    world = build(sketch("a b"), "a:0-8191 b:8192-16383")
    for name, used in (("a", "91"), ("b", "97")):
        world[name].info = {"used_memory": used, "maxmemory": "100", "maxmemory_policy": "noeviction"}
    [problem] = memory_warnings(sketch("a b"), world.views())
    assert problem.message == (
        "b (97%) and a (91%) will reject writes at maxmemory, because their maxmemory-policy leaves "
        "little or nothing to evict."
    )


def warnings_of(top: Topology, sizes: str) -> list[Problem]:
    """The warnings about nodes that use "a=95/100" of their maxmemory; d is a replica."""
    world = build(
        top, "a:0-5460 b:5461-10922 c:10923-16383 d>a" if len(top.nodes) > 2 else "a:0-8191 b:8192-16383"
    )
    for word in sizes.split():
        used, _, limit = word[2:].partition("/")
        world[word[0]].info = {"used_memory": used, "maxmemory": limit}
    return [*uneven_memory_warnings(top, world.views())]
