"""Which nodes with a new ID rejoin their shards."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.resize.roll.new_ids import new_id_problems, unfinished_rejoin
from tests.models.world import Server, World, sketch, slots

TOPOLOGY = sketch("a b c>b d>a")


def before_and_after():
    """Return the views before the replicas c and d lose their IDs, and the world after that."""
    world = World(
        Server("a", slots=slots("0-99")),
        Server("b", slots=slots("100-16383")),
        Server("c", primary="b"),
        Server("d", primary="a"),
    )
    world.join(*"abcd")
    before = world.views()
    old_lines = tuple(world.peer(name, "a")._replace(connected=False) for name in "dc")
    for name in "ab":
        world[name].knows -= {"c", "d"}
        world[name].lines = old_lines
    for name in "cd":
        world.add(Server(name, id=name * 40))
    world.add(Server("x"))
    return before, world


@pytest.mark.parametrize(
    ("name", "changes", "persistent", "message"),
    [
        ("c", {}, "", None),
        ("c", {"knows": {"a"}}, "", None),
        ("c", {}, "cd", "c and d came back without their ID and data."),
        ("d", {"keys": 2}, "", "d came back with a new ID, and has 2 keys."),
        ("d", {"slots": slots("7")}, "", "d came back with a new ID, and claims slots."),
        ("c", {"knows": {"x"}}, "", "c came back with a new ID, and knows nodes of another cluster."),
        ("b", {"info": {"run_id": "new"}}, "", "c came back with a new ID, and its primary b has failed."),
    ],
)
def test_only_an_empty_replica_of_a_healthy_primary_rejoins(name, changes, persistent, message):
    before, world = before_and_after()
    world.add(replace(world[name], **changes))
    problems = new_id_problems(["c", "d"], before, world.views().only("abcd"), persistent)
    assert next((problem.message for problem in problems), None) == message


@pytest.mark.parametrize(
    ("changes", "restarted", "primary_of"),
    [
        ({}, "cd", {"c": "b", "d": "a"}),
        ({"primary": "a"}, "cd", {"d": "b"}),
        ({}, "c", None),
        ({}, "", None),
        ({"keys": 1}, "cd", None),
        ({"knows": {"x"}}, "cd", None),
    ],
)
def test_a_resumed_run_takes_back_only_what_has_restarted(changes, restarted, primary_of):
    _, world = before_and_after()
    world.add(replace(world["c"], **changes))
    rejoin = unfinished_rejoin(TOPOLOGY, world.views().only("abcd"), restarted)
    assert (rejoin and rejoin.primary_of) == primary_of
