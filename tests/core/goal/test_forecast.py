"""A dry run announces what the real run produces, and says which redundancy it gives up."""

from __future__ import annotations

import re

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots
from clusterboot.core.goal.examine import examine
from clusterboot.core.goal.forecast import forecast_run
from clusterboot.core.goal.redundancy import redundancy_warnings
from clusterboot.render.forecast import summary
from tests.core.goal.live_clusters import P, R, add, assess, file, listed, look, running
from tests.core.goal.test_primaries import resizes
from tests.core.goal.test_stages import changes, strays
from tests.harness.problem_cases import codes_of
from tests.models.world import examples


def predict(world, top, *, rebalance=True):
    extended, views, leaving = look(world, top)
    goal = examine(extended, views, leaving, rebalance=rebalance)
    forecast = forecast_run(extended, goal, leaving.leavers, rebalance=rebalance)
    return forecast, list(redundancy_warnings(extended, forecast))


def run_rebalance(world, top):
    """Like a real run, this does not plan again between joining nodes and the next stage."""
    for _ in range(150):
        adopted, steps = assess(world, top)
        assert adopted.refusals == ()
        world.do(*steps)
        if not adopted.stages:
            return
        # The nodes that have just joined also have to forget the retiring ones.
        if not (steps and adopted.stages[0][0].kind == "forget"):
            world.do(*adopted.stages[0])
    raise AssertionError("no end")


def test_a_new_node_that_is_listed_first_does_not_take_over():
    world, top = changed(new="a", leave="p1")
    top = top._replace(nodes=top.nodes[::-1])
    forecast, _ = predict(world, top)
    assert forecast.after["a"].primary == "p1-1"
    assert not forecast.more_steps


def test_the_plan_that_follows_a_removal_is_announced():
    world, top = changed(shape=(1, 1), new="a b", leave="p1-1", primaries=1, replicas=0, b=P)
    forecast, _ = predict(world, top)
    run_rebalance(world, top)
    check(world, top, forecast)


def test_a_new_node_may_take_over_after_another_shard_has_failed_over():
    world, top = changed(new="a", leave="p2", p1=R, p1_1=P)
    top = top._replace(nodes=(top.nodes[-1], *top.nodes[:-1]))
    forecast, _ = predict(world, top)
    run_rebalance(world, top)
    check(world, top, forecast)


def check(world, top, forecast):
    announced = {name: (place.primary, place.slots) for name, place in forecast.after.items()}
    assert announced == {name: (world[name].primary, world[name].slots) for name in top.names}


def changed(shape=(3, 1), new="", leave="", primaries=None, replicas=1, **keys):
    world = running(*shape)
    add(world, *new.split())
    top = file(world, [name for name in world.servers if name not in leave.split()], leave=leave, **keys)
    return world, top._replace(primaries=primaries, replicas=replicas)


SAME = "6 nodes, 3 primaries, 3 replicas"
ZONES = {
    name: {"zone": zone}
    for name, zone in zip(["p1", "p2", "p3", "p1_1", "p2_1", "p3_1", "a", "b"], "xyzyzxxy", strict=True)
}


@pytest.mark.parametrize(
    ("change", "headline"),
    [
        ({}, SAME),
        ({"new": "a"}, "6 → 7 nodes, 3 primaries, 3 → 4 replicas"),
        ({"new": "a b"}, "6 → 8 nodes, 3 → 4 primaries, 3 → 4 replicas; 4,096 slots move"),
        (
            {"shape": (4, 1), "leave": "p4 p4-1"},
            "8 → 6 nodes, 4 → 3 primaries, 4 → 3 replicas; 4,096 slots move",
        ),
        ({"new": "a", "leave": "p1"}, f"{SAME}; 1 node is replaced, 1 replica takes over"),
        ({"p1": {"weight": 2.0}}, f"{SAME}; 2,731 slots move"),
        ({"p1": {"slots": Slots.parse("0-99")}}, f"{SAME}; 5,361 slots move"),
        ({"p1": R, "p1_1": P}, f"{SAME}; 1 replica takes over"),
        ({"p1_1": {"replica_of": "p2"}}, f"{SAME}; 2 replicas move"),
        ({"shape": (6, 0), "primaries": 3}, "6 nodes, 6 → 3 primaries, 0 → 3 replicas; 8,192 slots move"),
        ({"shape": (3, 2), "leave": "p1-1 p2-1 p3-1"}, "9 → 6 nodes, 3 primaries, 6 → 3 replicas"),
        ({"shape": (1, 0), "new": "a", "replicas": 0}, "1 → 2 nodes, 1 → 2 primaries; 8,192 slots move"),
    ],
)
def test_a_harmless_change_is_announced_without_a_warning(change, headline):
    world, top = changed(**change)
    forecast, warnings = predict(world, top)
    assert (summary(forecast), warnings) == (headline, [])
    run_rebalance(world, top)
    check(world, top, forecast)


def test_plain_up_announces_only_that_new_nodes_join():
    world, top = changed(new="a", primaries=6)
    forecast, _ = predict(world, top, rebalance=False)
    assert summary(forecast) == "6 → 7 nodes, 3 → 4 primaries, 3 replicas"
    world.do(*assess(world, top, rebalance=False)[1])
    check(world, top, forecast)


def test_slots_that_depend_on_a_measurement_are_not_announced():
    world, top = changed(shape=(4, 1), leave="p4 p4-1")
    for server in world.servers.values():
        server.keys = 5
    forecast, _ = predict(world, top._replace(balance="memory"))
    assert summary(forecast) == "8 → 6 nodes, 4 → 3 primaries, 4 → 3 replicas; slots may move"
    assert forecast.more_steps
    assert forecast.changes_roles


def follow(world, top, hint):
    top = top._replace(**{key: int(value) for key, value in re.findall(r"'(\w+): (\d+)'", hint)})
    if more := re.search(r"list (\d+) more", hint):
        names = [f"more{number}" for number in range(int(more[1]))]
        add(world, *names)
        top = top._replace(nodes=(*top.nodes, *(listed(world, name) for name in names)))
    return top


@pytest.mark.slow
@pytest.mark.parametrize("afterward", [False, True])
@pytest.mark.parametrize(
    ("change", "code", "edit"),
    [
        ({"leave": "p1"}, "few-primaries", "list 1 more node under 'nodes'"),
        ({"leave": "p1"}, "few-primaries", "set 'primaries: 3' and 'replicas: 0'"),
        ({"leave": "p1 p1-1"}, "few-primaries", "list 2 more nodes under 'nodes'"),
        ({"primaries": 1}, "few-primaries", "set 'primaries: 3'"),
        ({"shape": (3, 0), "replicas": 0, "leave": "p1"}, "few-primaries", "list 1 more node under 'nodes'"),
        ({"primaries": 6}, "replicas-given-up", "set 'primaries: 3'"),
        ({"primaries": 6, "replicas": 0}, "replicas-given-up", "set 'primaries: 3'"),
        ({"primaries": 4, "new": "a"}, "replicas-given-up", "set 'primaries: 3'"),
        (
            {"leave": "p1", "primaries": 3, "replicas": 0},
            "replicas-given-up",
            "list 1 more node under 'nodes'",
        ),
        (
            {"shape": (3, 2), "replicas": 2, "new": "a b", "primaries": 4},
            "replicas-given-up",
            "list 1 more node under 'nodes'",
        ),
        ({"new": "a b", **ZONES}, "single-point-of-failure", "set 'primaries: 3'"),
    ],
)
def test_the_suggested_edit_keeps_what_a_change_gives_up(change, code, edit, afterward):
    world, top = changed(**change)
    forecast, [warning] = predict(world, top)
    assert warning.code == code
    assert edit in re.split(", or |, | in the topology", warning.hint)
    if afterward:
        run_rebalance(world, top)
    edited = follow(world, top, edit)
    second, _ = predict(world, edited)
    run_rebalance(world, edited)
    check(world, edited, second)
    everyone = edited._replace(nodes=edited.all_nodes)
    assert code not in codes_of(redundancy_warnings(everyone, forecast._replace(after=second.after)))


def test_a_primary_without_slots_does_not_count_for_a_failover():
    _, [warning] = predict(*changed(shape=(3, 0), replicas=0, p1={"slots": NO_SLOTS}))
    assert warning.code == "few-primaries"
    assert "undo this change" in warning.hint


@pytest.mark.parametrize("change", [{"primaries": 6}, {"shape": (1, 1), "new": "a", "primaries": 3}])
def test_unassigned_slots_hide_neither_the_outcome_nor_its_warning(change):
    world, top = changed(**change)
    world["p1"].slots = Slots.parse("0-99")
    assert assess(world, top)[0].target.slots == ALL_SLOTS, "no stage starts until the cluster is Ready"
    forecast, [warning] = predict(world, top)
    assert warning.code == "replicas-given-up"
    run_rebalance(world, top)
    check(world, top, forecast)


@pytest.mark.parametrize(("primaries", "warnings"), [(3, []), (2, ["with only 2 primaries"])])
def test_a_retiring_primary_counts_until_it_is_drained(primaries, warnings):
    adopted, _ = assess(*changed(shape=(primaries, 1), leave="p1"), rebalance=False)
    few = [problem for problem in adopted.target.warnings if problem.code == "few-primaries"]
    assert [problem.message.partition(",")[0] for problem in few] == warnings


@examples(150)
@given(st.one_of(changes(), strays(), resizes()))
@pytest.mark.slow
def test_any_rebalance_ends_as_announced(case):
    world, top = case
    assume(not assess(world, top)[0].refusals)
    forecast, warnings = predict(world, top)
    run_rebalance(world, top)
    check(world, top, forecast)
    for warning in warnings[:1]:
        run_rebalance(world, follow(world, top, warning.hint.split(", or ")[0]))
