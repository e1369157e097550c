"""Nodes that lost nodes.conf: every node, even a replica, claims its keys' slots, and no key is given up."""

from __future__ import annotations

from dataclasses import replace

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import DropSlots, Meet, plan_steps
from clusterboot.core.safety.absent_nodes import retire_remedy
from clusterboot.core.safety.rescue import give_up_keys_remedy
from clusterboot.core.safety.separate_clusters import plan_slot_drops, with_merge_caution
from clusterboot.errors import Problem
from clusterboot.topology import Tls, Topology
from tests.harness.problem_cases import sections, shown
from tests.models.world import World, build, sketch, slots, stranger

FOUR = sketch("a b c d", replicas=1)


def torn() -> tuple[World, Views]:
    """a and c have keys of one shard, b and d of the other; c has fewer than a, and d more than b."""
    world = build(FOUR, "a:0-8191 b:8192-16383 c:0-8191 d:8192-16383 a*9 b*5 c*8 d*7")
    views = world.views()
    for name, other in (("c", "a"), ("b", "d")):
        views[name] = replace(views[name], copy_of=other)
    return world, views


def test_a_copy_gives_up_its_slots_before_it_meets_the_original_and_keeps_its_keys() -> None:
    world, views = torn()
    freed, drops = plan_slot_drops(views)
    assert drops == (DropSlots("b", "d", slots("8192-16383")), DropSlots("c", "a", slots("0-8191")))
    adopted = adopt_cluster(FOUR, freed, rebalance=True)
    assert adopted.refusals == ()
    steps = plan_steps(FOUR, adopted.target, freed).steps
    assert {type(step) for step in steps} >= {Meet}
    # As a replica it would start empty, so the keys that only it has are moved to the owner first.
    assert {name for name, spot in adopted.target.places.items() if spot.role == "primary"} == set("abcd")
    world.do(*drops, *steps)
    assert (world["a"].slots | world["d"].slots, world["b"].slots | world["c"].slots) == (ALL_SLOTS, NO_SLOTS)


def test_without_the_flag_both_copies_are_named_with_their_keys() -> None:
    _, views = torn()
    assert shown(adopt_cluster(FOUR, views).refusals) == sections("adopt.txt")["nodes that lost nodes conf"]


def test_any_advice_that_would_also_merge_keys_says_so() -> None:
    _, views = torn()
    joined = build(FOUR, "a:0-16383 a*9", "abcd").views()
    for remedy in (retire_remedy(["old"]), give_up_keys_remedy("old", views)):
        ghost = Problem("ghost", "a lists a node that is gone.", **remedy)
        announced = with_merge_caution(ghost, views)
        assert "keys and older values may come back" in announced.message + announced.advice
        assert with_merge_caution(ghost, joined) == ghost


def test_keys_that_are_not_a_copy_may_belong_to_another_cluster() -> None:
    world = build(FOUR, "a:0-8191 b:8192-16383 c:0-5,9 a*9 b*5 c*8", "ab")
    for version, command in (("7.0.15", "DELSLOTSRANGE 0 5 9 9"), ("6.2.14", "DELSLOTS 0 1 2 3 4 5 9")):
        world["c"].info["redis_version"] = version
        [overlap] = adopt_cluster(FOUR, world.views(), rebalance=True).refusals
        assert str(overlap.server_steps).startswith("if the data on c (8 keys) is an unwanted leftover")
        assert len(overlap.advice.split()) <= 60
        assert overlap.commands[0] == f"clusterboot call TOPOLOGY --node c -- CLUSTER {command}"


TWO_CLUSTERS = "a:0-8191 b:8192-16383 c:0-8191 d:8192-16383 a*9 c*8"


def refusal_of(world: World, topology: Topology = FOUR) -> Problem:
    [overlap] = adopt_cluster(topology, world.views()).refusals
    assert (overlap.code, overlap.commands) == ("slots-overlap", ()), "no script merges clusters"
    return overlap


def restoring(topology: Topology, *names: str) -> tuple[str, ...]:
    addresses = [node.address for node in topology.nodes if node.name in names]
    return tuple(f"clusterboot restore {address} TOPOLOGY --existing keep" for address in addresses)


def test_the_hint_names_restore_as_the_way_to_merge_clusters_with_keys() -> None:
    overlap = refusal_of(build(FOUR, TWO_CLUSTERS, "ab cd"))
    assert overlap.hint == (
        "remove c and d from 'nodes', because each cluster needs its own topology. To merge the clusters, do "
        "that first, then copy the keys into the cluster of a (its existing keys are not overwritten):"
    )
    assert overlap.extra_lines == restoring(FOUR, "c")


def test_all_other_clusters_are_named_at_once() -> None:
    six = sketch("a b c d e f")
    overlap = refusal_of(build(six, f"{TWO_CLUSTERS} e:0-9 f:10-16383 e*1", "ab cd ef"), six)
    assert str(overlap.hint).startswith("remove c, d, e and f from 'nodes'")
    assert overlap.extra_lines == restoring(six, "c", "e")


def test_a_source_with_tls_needs_a_file() -> None:
    overlap = refusal_of(build(FOUR, TWO_CLUSTERS, "ab cd"), FOUR._replace(tls=Tls()))
    assert "list c and d in a new file source-1.yaml, with the 'auth' and 'tls'" in str(overlap.hint)
    assert overlap.extra_lines == ("clusterboot restore source-1.yaml TOPOLOGY --existing keep",)


def test_keys_are_copied_into_the_cluster_that_can_read_them() -> None:
    world = build(FOUR, TWO_CLUSTERS, "ab cd")
    for name, version in zip("abcd", ("7.0.15", "7.0.15", "7.4.1", "7.4.1"), strict=True):
        world[name].info["redis_version"] = version
    assert refusal_of(world).extra_lines == restoring(FOUR, "a")


def test_restore_is_not_named_for_a_cluster_that_lacks_slots() -> None:
    overlap = refusal_of(build(FOUR, "a:0-8191 b:8192-16383 c:0-9 d:10-19 a*9 c*8", "ab cd"))
    assert overlap.advice == "remove c and d from 'nodes', because each cluster needs its own topology"


def test_one_server_with_old_keys_is_emptied_before_a_formed_cluster_is_reset() -> None:
    [problem] = adopt_cluster(FOUR, build(FOUR, "a:0-8191 b:8192-16383 c:0-5,9 c*8", "ab").views()).refusals
    assert problem.advice.startswith("1. if the data on c (8 keys) is an unwanted leftover")


HALVES = "a:0-8191 b:8192-16383"


def half_formed(text: str = f"{HALVES} a*1") -> World:
    """The bus port of a was closed, so a lists the nodes that it has met, and they do not list a."""
    world = build(FOUR, text, "bcd")
    world["a"].knows |= set("bcd")
    return world


def refusal_codes(world: World) -> list[str]:
    return [problem.code for problem in adopt_cluster(FOUR, world.views()).refusals]


def test_an_empty_group_joins_the_group_with_keys_that_already_lists_it() -> None:
    assert refusal_codes(half_formed()) == []


def test_an_empty_group_that_the_group_with_keys_does_not_list_is_refused() -> None:
    assert refusal_codes(build(FOUR, f"{HALVES} a*1", "bcd")) == ["two-clusters-with-keys"]
    assert refusal_codes(half_formed(f"{HALVES} b*1")) == ["two-clusters-with-keys"]


def test_a_listed_group_is_refused_if_it_has_keys_too() -> None:
    assert refusal_codes(half_formed(f"{HALVES} a*1 b*1")) == ["two-clusters-with-keys"]


def test_a_listed_group_is_refused_if_a_slot_has_two_owners() -> None:
    assert "two-clusters-with-keys" in refusal_codes(half_formed("a:0-9000 b:8192-16383 a*1"))


def test_a_listed_group_is_refused_if_its_slots_are_listed_with_another_owner() -> None:
    world = half_formed()
    world["a"].lines = (stranger(1, flags=("master", "fail"), slots=slots("9000")),)
    assert "two-clusters-with-keys" in refusal_codes(world)
