"""The order in which nodes restart, which nodes are done, and what forbids a restart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.nodes.views import Views
from clusterboot.resize.roll.layouts import with_emptied_primary
from clusterboot.resize.roll.refusals import restart_refusals
from clusterboot.resize.roll.restart_order import (
    describe_step,
    plan_restarts,
    restarted_nodes,
    upgrade_note,
)
from tests.models.world import Server, World, slots, topology


def shards(versions: str = "", **info: str) -> Views:
    """The primaries a, b and c; d and e replicate a, f replicates b. `versions` has a digit for each node."""
    world = World(
        Server("a", slots=slots("0-5460")),
        Server("b", slots=slots("5461-10922")),
        Server("c", slots=slots("10923-16383")),
        *(Server(name, primary=primary) for name, primary in (("d", "a"), ("e", "a"), ("f", "b"))),
    )
    for server, version in zip(world.servers.values(), versions, strict=False):
        server.info["redis_version"] = f"{version}.0.0"
    for name, uptime in info.items():
        world[name].info["uptime_in_seconds"] = uptime
    return world.views()


def steps(views: Views, over: str = "") -> list[str]:
    return [describe_step(step) for step in plan_restarts(topology(*views), views, set(over))]


def test_replicas_come_first_then_a_failover_then_the_former_primary() -> None:
    assert steps(shards()) == [
        "move all slots off c, then restart it",
        "restart d",
        "restart e",
        "d takes over from a",
        "restart a",
        "restart f",
        "f takes over from b",
        "restart b",
    ]


def test_a_shard_that_is_half_done_comes_first() -> None:
    assert steps(shards(), "cdef")[:2] == ["d takes over from a", "restart a"]
    assert steps(shards(), "bcde")[0] == "restart f"
    assert steps(shards(), "abcdef") == []


@pytest.mark.parametrize(
    ("versions", "expected"), [("777777", ""), ("777877", "d"), ("788888", "bcdef"), ("888888", "")]
)
def test_an_upgrade_continues_with_the_older_versions(versions: str, expected: str) -> None:
    assert restarted_nodes(shards(versions), None, 1000.0) == {*expected}


def test_a_restart_continues_with_nodes_that_started_earlier() -> None:
    views = shards(a="5", b="10", c="11", d="500", f="0")
    assert restarted_nodes(views, 990.0, 1000.0) == {"a", "b", "f"}
    assert restarted_nodes(shards("778888", a="5", f="0"), 990.0, 1000.0) == {"f"}, (
        "who has the old version is not done"
    )


def test_named_nodes_restart_whatever_their_version() -> None:
    assert restarted_nodes(shards("777788"), None, 1000.0, ["a", "f"]) == set()
    # The command that continues a run has --since. Other nodes may be newer.
    assert restarted_nodes(shards("777788", a="5", b="500", f="0"), 990.0, 1000.0, ["a", "b"]) == {"a"}


def test_the_oldest_replica_takes_over_so_that_the_others_can_follow_it() -> None:
    assert steps(shards("777877"), "bcdef") == ["e takes over from a", "restart a"]
    assert steps(shards("777877"), "bcdf") == ["restart e", "d takes over from a", "restart a"]


def test_min_replicas_to_write_matters_only_in_shards_that_restart() -> None:
    views = shards()
    for over, codes in (("bcf", []), ("abcde", ["writes-would-stop"])):
        planned = plan_restarts(topology(*views), views, set(over))
        assert [problem.code for problem in restart_refusals(planned, views, {"b": 1})] == codes


def test_restarts_that_would_stop_reads_or_writes_are_refused() -> None:
    views = shards()
    todo = plan_restarts(topology(*views), views, set())
    assert list(restart_refusals(todo, views, dict.fromkeys(views, 0))) == []
    needed = dict.fromkeys(views, 1)
    assert [problem.code for problem in restart_refusals(todo, views, needed)] == ["writes-would-stop"]
    assert [problem.node for problem in restart_refusals(todo, views, needed)] == [
        "b"
    ]  # a has two replicas, c none
    alone = World(Server("a", slots=slots("0-16383"))).views()
    (problem,) = restart_refusals(plan_restarts(topology("a"), alone, set()), alone, {})
    assert problem.code == "no-replica"


def test_roles_stay_while_a_primary_is_emptied() -> None:
    views = shards()
    nodes = {node.name: node for node in with_emptied_primary(topology(*views), views, "c").nodes}
    assert [name for name, node in nodes.items() if node.slots is not None] == ["c"]
    followers = {name: node.replica_of for name, node in nodes.items() if node.role == "replica"}
    assert followers == {"d": "a", "e": "a", "f": "b"}


@pytest.mark.parametrize(
    ("info", "config", "needs"),
    [
        ({"redis_version": "7.0.15"}, {}, False),
        ({"redis_version": "8.0.2"}, {}, True),
        # It knows the setting, and starts with "no" whatever its configuration says.
        ({"redis_version": "8.10.2"}, {"cluster-bus-port-protected-mode": "no", "tls-cluster": "no"}, True),
        ({"redis_version": "8.10.2"}, {"tls-cluster": "yes"}, False),
        ({"redis_version": "8.12.0"}, {}, False),
        ({"redis_version": "7.2.4", "valkey_version": "9.1.2"}, {}, False),
    ],
)
def test_an_upgrade_to_redis_8_12_needs_a_new_setting(
    info: dict[str, str], config: dict[str, str], needs: bool
) -> None:
    view = replace(shards()["a"], info=info, config=config)
    assert ("'cluster-bus-port-protected-mode no'" in upgrade_note(view)) == needs


def test_the_hint_restores_each_nodes_own_min_replicas_to_write() -> None:
    views, needed = shards(), {"a": 2, "b": 1}
    for name, least in needed.items():
        views[name] = replace(views[name], config={"min-replicas-to-write": str(least)})
    [problem] = restart_refusals(plan_restarts(topology(*views), views, set()), views, needed)
    line = "clusterboot call TOPOLOGY --node {} -- CONFIG SET min-replicas-to-write {}".format
    assert problem.commands == (line("a --node b", 0),)
    assert problem.extra_lines[-2:] == (line("a", 2), line("b", 1))
