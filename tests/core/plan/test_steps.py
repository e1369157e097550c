"""The plan: the fewest MEETs that connect all nodes, and the same remaining steps after any prefix of it."""

from __future__ import annotations

from typing import Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import Plan, Replicate, SetEpoch, connected_groups, plan_steps
from clusterboot.core.safety.preflight import node_refusals
from clusterboot.topology import Topology
from tests.core.plan.samples import topologies
from tests.models.world import World, examples, fresh, judged, slots, stranger, topology


def again(top: Topology, world: World) -> Plan:
    """Plan as a second run would. Fails if the plan is refused."""
    views = world.views(listed.name for listed in top.nodes)
    adopted = adopt_cluster(top, views)
    assert (*node_refusals(top, views), *adopted.refusals) == ()
    return plan_steps(top, adopted.target, views)


def is_ready(top: Topology, world: World) -> bool:
    views = world.views()
    verdict = judged(
        Judge(adopt_cluster(top, views).target, views.id_by_name, mesh_only=top.slots == "none"), views
    )
    assert verdict.ready == (verdict.reasons == ())
    return verdict.ready


@pytest.mark.slow
@examples(30)
@given(topologies())
def test_after_any_first_steps_of_a_plan_the_others_are_planned_again(top: Topology) -> None:
    steps = plan_steps(top, place_nodes(top)).steps
    world = fresh(top)
    for done, step in enumerate(steps):
        assert again(top, world).steps == steps[done:]
        assert not is_ready(top, world)
        world.do(step)
    assert again(top, world) == Plan((), 1)
    assert is_ready(top, world)


@examples(150)
@given(topologies(), st.data())
def test_a_run_that_lost_steps_is_finished_by_the_next_one(top: Topology, data: st.DataObject) -> None:
    """Steps go to all nodes at the same time, and the steps for unreachable nodes are lost."""
    world = fresh(top)
    away = {listed.name for listed in top.nodes if data.draw(st.booleans(), label=listed.name)}
    for step in plan_steps(top, place_nodes(top)).steps:
        known = not isinstance(step, Replicate) or step.primary in world[step.node].knows
        if step.node not in away and known:
            world.do(step)
    rest = again(top, world)
    world.do(*rest.steps)
    assert len(rest.meets) == rest.groups - 1
    assert again(top, world) == Plan((), 1)
    assert is_ready(top, world)


@examples(200)
@given(st.lists(st.integers(0, 5), min_size=1, max_size=14), st.sampled_from(["star", "chain"]), st.data())
def test_groups_are_connected_by_the_fewest_meets(
    labels: list[int], strategy: Literal["star", "chain"], data: st.DataObject
) -> None:
    """Nodes with the same label know each other. One-sided views, handshakes and unlisted nodes join none."""
    label = {f"n{index}": number for index, number in enumerate(labels)}
    top = topology(*label, strategy=strategy, slots="none")
    world = fresh(top)
    groups = [[name for name in label if label[name] == number] for number in dict.fromkeys(labels)]
    for members in groups:
        world.join(*members)
    some = st.sampled_from(list(label))
    for name, other in data.draw(st.lists(st.tuples(some, some), max_size=8)):
        if label[name] != label[other] and name not in world[other].knows:
            world[name].knows.add(other)
        world[name].lines = (stranger(1, flags=("handshake",)), stranger(2))
    views = world.views()
    assert connected_groups(views) == groups
    missing = plan_steps(top, place_nodes(top), views)
    assert (missing.groups, len(missing.meets)) == (len(groups), len(groups) - 1)
    assert missing.steps == missing.meets
    world.do(*missing.meets)
    assert len(connected_groups(world.views())) == 1


@pytest.mark.parametrize(
    ("strategy", "joined", "meets"),
    [
        ("star", "bc", "ba bd be"),
        ("star", "bcd", "da de"),
        ("chain", "bc", "ab cd de"),
    ],
)
def test_the_hub_is_in_the_largest_group(strategy: str, joined: str, meets: str) -> None:
    top = topology(*"abcde", hub="d", slots="none", strategy=strategy)
    world = fresh(top)
    world.join(*joined)
    assert (
        " ".join(meet.node + meet.peer for meet in plan_steps(top, place_nodes(top), world.views()).meets)
        == meets
    )


def test_nodes_that_list_each_other_at_old_addresses_only_are_met_again() -> None:
    top = topology("a", "b", "c", slots="none")
    world = fresh(top)
    world.join("a", "b", "c")
    for name in world.servers:
        world[name].cut = set("abc") - {name}
    assert [(m.node, m.peer) for m in plan_steps(top, place_nodes(top), world.views()).meets] == [
        ("a", "b"),
        ("a", "c"),
    ]
    assert connected_groups(world.views(), connected=False) == [["a", "b", "c"]]
    world["b"].cut = {"a"}
    assert connected_groups(world.views()) == [["a"], ["b", "c"]], "one side that is connected is enough"


def test_only_a_lone_primary_without_epoch_that_gets_slots_gets_an_epoch() -> None:
    top = topology("a", "b", "c", "d", "e")
    world = fresh(top)
    world["a"].epoch = 3
    world.join("b", "d")
    for name in "ae":
        world[name].slots = place_nodes(top).places[name].slots
    epochs = [step for step in again(top, world).steps if isinstance(step, SetEpoch)]
    assert epochs == [SetEpoch("c", 4)], "3 is taken"


@pytest.mark.parametrize(("names", "expected"), [("ab", [SetEpoch("a", 1)]), ("a", [])])
def test_a_converted_server_gets_an_epoch_once_others_join_it(names, expected) -> None:
    top = topology(*names, replicas=len(names) - 1)
    world = fresh(top)
    world["a"].slots = place_nodes(top).places["a"].slots
    assert [step for step in again(top, world).steps if isinstance(step, SetEpoch)] == expected


def test_new_replicas_and_replicas_at_old_addresses_replicate() -> None:
    top = topology(*"abcd", replicas=1)
    world = fresh(top)
    world["a"].slots, world["b"].slots = slots("0-8191"), slots("8192-16383")
    world.join(*"abcd")
    world["c"].primary = "b"
    assert again(top, world).steps == (Replicate("d", "a"),), "c is kept where it is, d fills the gap"
    world["d"].primary = "a"
    assert again(top, world).steps == ()
    world["c"].info = {"role": "slave", "master_link_status": "down", "master_host": "10.9.9.9"}
    assert again(top, world).steps == (Replicate("c", "b"),), "c looks for b where that was before"


def test_nodes_that_are_connected_only_through_others_are_one_group() -> None:
    world = fresh(topology("a", "b", "c", "d"))
    for name, other in (("a", "b"), ("a", "c"), ("b", "d")):
        world[name].knows.add(other)
        world[other].knows.add(name)
    assert connected_groups(world.views()) == [["a", "b", "c", "d"]]
