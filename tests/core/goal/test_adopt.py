"""What a run refuses, keeps and changes in a live cluster. See tests/harness/cases/adopt.txt for the text."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, split_by_weight
from clusterboot.core.diagnosis.verdict import failed_slots
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.goal.differences import replica_count_warnings, role_warnings
from clusterboot.core.goal.situation import current_places
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.placement import Place, Placement, place_nodes
from clusterboot.core.plan.steps import AddSlots, Meet, MoveSlots, Replicate, SetEpoch, Step, plan_steps
from clusterboot.topology import Topology
from tests.harness.problem_cases import brief, codes_of, sections, shown
from tests.models.world import Server, World, build, examples, sketch, slots, stranger, topology


def file(text: str, **keys: Any) -> Topology:
    """A topology in words, with each node on its own host, so that it causes no warning."""
    top = sketch(text, **keys)
    nodes = (node._replace(host=f"10.0.0.{index}") for index, node in enumerate(top.nodes, 1))
    return top._replace(nodes=tuple(nodes))


THREE = file("a b c")
SIX = file("a b c d e f", replicas=1)
SPELLED = file("a=primary b=primary c=primary d>a e>b f>c")
FORMED = "a:0-5460 b:5461-10922 c:10923-16383 d>a e>b f>c"  # what SIX and SPELLED produce on fresh nodes
SWAPPED = "d:0-5460 b:5461-10922 c:10923-16383 a>d e>b f>c"
QUARTERS = "a:0-4095 b:4096-8191 c:8192-12287 d:12288-16383"
# The topology, the slots, primaries and keys of its servers, and which of them know each other.
CASES = {
    "fresh nodes": (THREE, "", ""),
    "a ready cluster with keys on replicas too": (SIX, f"{FORMED} a*10 d*10 b*10 e*10", "abcdef"),
    "ours half built in two groups goes on": (THREE, "a:0-5460 c:10923-16383", ""),
    "ours half built with parts of shares goes on": (THREE, "a:0-99 b:5461-5500", ""),
    "slots that this topology gives to another in two groups": (THREE, "a:100-5460 b:0-99", ""),
    "two groups that overlap": (THREE, "a:0-5460 b:0-10922", ""),
    "two groups one of them with data": (THREE, "a:0-5460 c:10923-16383 a*7", ""),
    "many groups are not all listed": (
        *(file("a b c d e f g h"), "a:0 b:2048 c:4096 d:6144 e:8192 f:10240 g:12288 h:14336 h*1", ""),
    ),
    "a newcomer joins a group that has all slots and data": (THREE, "a:0-8191 b:8192-16383 a*1000", "ab"),
    "keys on a primary without slots": (THREE, "b*3", ""),
    "more primaries than the file comes to": (file("a b c d", replicas=1), QUARTERS, "abcd"),
    "one primary where the file comes to two": (file("a b"), "a:0-16383 b>a", "ab"),
    "fewer primaries than the file comes to": (SIX, "a:0-8191 b:8192-16383 c>a d>b e>a f>b", "abcdef"),
    "a replica by the file serves": (file("a b c d>a"), QUARTERS, "abcd"),
    "explicit slots are elsewhere": (
        *(file("a:0-99 b c"), "a:0-49,100-200 b:50-99,201-8191 c:8192-16383", "abc"),
    ),
    "slots on a node that is to have none": (file("a: b c"), "a:0-5 b:6-8191 c:8192-16383", "abc"),
    "a node without slots that has a replica": (
        *(file("a: b c d>a e>b"), "b:0-8191 c:8192-16383 d>a e>b", "abcde"),
    ),
    "explicit slots follow a failover": (file("a:0-5460 b c d e f", replicas=1), SWAPPED, "abcdef"),
    "a failover of roles that are spelled out": (SPELLED, SWAPPED, "abcdef"),
    "a failover of roles that were placed": (SIX, SWAPPED, "abcdef"),
    "a replica that moved": (SPELLED, f"{FORMED} d>b", "abcdef"),
    "an old primary that comes back empty": (SPELLED, SWAPPED.replace("a>d ", ""), "bcdef"),
    "replicas of each other": (SIX, f"{FORMED} d>e e>d f>e d*3", "abcdef"),
    "a mesh only takes slots and keys as they are": (file("a b c", slots="none"), "a:0-5 b:9 c*3", ""),
    "a mesh only refuses an overlap": (file("a b", slots="none"), "a:0-5 b:5-9", ""),
}


@pytest.mark.parametrize("name", CASES)
def test_the_refusals_and_warnings_of_every_case(name: str) -> None:
    top, text, joined = CASES[name]
    adopted = adopt_cluster(top, build(top, text, joined).views())
    assert shown((*adopted.refusals, *adopted.target.warnings)) == sections("adopt.txt").get(name)


def steps_of(top: Topology, world: World) -> tuple[Step, ...]:
    adopted = adopt_cluster(top, world.views())
    assert adopted.refusals == ()
    return plan_steps(top, adopted.target, world.views()).steps


@pytest.mark.parametrize(
    ("top", "text", "joined", "steps"),
    [
        # A replica of a replica is pointed at their common primary.
        (SIX, f"{FORMED} e>d f>e", "abcdef", (Replicate("e", "a"), Replicate("f", "a"))),
        # A primary without slots that has a replica stays a primary and gets its share.
        (SIX, f"{FORMED} a:", "abcdef", (AddSlots("a", slots("0-5460")),)),
        # An old primary that comes back empty replicates the node that took over.
        (
            *CASES["an old primary that comes back empty"],
            (Meet("b", "a", "10.0.0.1", 7001), Replicate("a", "d")),
        ),
    ],
)
def test_the_plan_has_what_is_missing(top: Topology, text: str, joined: str, steps: tuple[Step, ...]) -> None:
    assert steps_of(top, build(top, text, joined)) == steps


def test_a_primary_that_was_reset_gets_its_epoch_and_slots_again() -> None:
    world = build(THREE, "b:5461-10922 c:10923-16383")
    world["b"].epoch, world["c"].epoch = 2, 3
    assert steps_of(THREE, world)[:2] == (SetEpoch("a", 1), AddSlots("a", slots("0-5460")))


def test_a_replica_is_refused_unless_it_lists_its_primary() -> None:
    world = build(THREE)
    world["c"].lines, world["c"].flags = (stranger(1),), frozenset({"slave"})
    views = world.views()
    me = views["c"].me._replace(primary_id=stranger(1).id)
    views["c"] = replace(views["c"], peers=(me, stranger(1)))
    assert adopt_cluster(THREE, views).refusals == ()
    views["c"] = replace(views["c"], peers=(me._replace(primary_id=None),))
    [refusal] = adopt_cluster(THREE, views).refusals
    assert refusal.message == "c is a replica but has no known primary."
    assert refusal.hint == "reset c, which has 0 keys:"
    assert refusal.commands[0].endswith("--node c -- CLUSTER RESET HARD")


def test_only_refusals_that_a_failover_may_resemble_need_a_second_look() -> None:
    adopted = adopt_cluster(SIX, build(SIX, f"{FORMED} d>e e>d", "abcdef").views())
    assert codes_of(adopted.refusals) == ["replica-without-primary"]
    assert adopted.unconfirmed == {*adopted.refusals}
    adopted = adopt_cluster(THREE, build(THREE, "a:0-5460 b:0-10922").views())
    assert adopted.refusals
    assert not adopted.unconfirmed


@pytest.mark.parametrize("layout", ["auto", "none"])
def test_no_rebalance_joins_a_node_that_would_lose_its_keys_to_a_higher_epoch(layout: str) -> None:
    world = restored_shard()
    world["c"].epoch = 1
    adopted = adopt_cluster(THREE._replace(slots=layout), world.views(), rebalance=True)
    assert brief(adopted.refusals) == brief(adopted.unconfirmed) == ["slots-held a c"]


def test_a_node_under_retire_that_owns_slots_apart_from_the_others_is_refused() -> None:
    views = build(THREE, "a:0-99 c:200-299").views()
    top = THREE._replace(leaving=frozenset("c"))
    assert brief(adopt_cluster(top, views).refusals) == ["two-clusters c"]


def test_of_replicas_that_follow_each_other_the_one_with_most_keys_is_to_be_promoted() -> None:
    views = build(SIX, f"{FORMED} d>e e>d f>e d*3 e*5", "abcdef").views()
    [refusal] = adopt_cluster(SIX, views).refusals
    assert refusal.hint == "promote e, which has 5 keys:"
    assert refusal.commands[0].endswith("--node e -- CLUSTER FAILOVER TAKEOVER")


def test_one_replica_takes_over_from_a_dead_primary_and_the_others_follow_it() -> None:
    world = build(SIX, f"{FORMED} d>a e>a f>a d*3 e*5 f*4", "abcdef")
    living = [node for node in SIX.nodes if node.name != "a"]
    spots = adopt_cluster(SIX._replace(nodes=tuple(living)), world.views("bcdef")).target.places
    [heir] = [name for name in "def" if spots[name].role == "primary"]
    assert spots[heir].slots == slots("0-5460")
    assert {spots[name].primary for name in "def" if name != heir} == {heir}


def test_a_replica_with_keys_stays_a_replica_in_a_rebalance() -> None:
    views = build(SIX, f"{FORMED} a*10 d*10", "abcdef").views()
    assert adopt_cluster(SIX, views, rebalance=True).target.places["d"].primary == "a"


def test_a_node_that_imports_its_first_slots_does_not_become_a_replica() -> None:
    """It may have keys of these slots already, which it would lose as a replica."""
    views = build(SPELLED, FORMED.replace("d>a ", ""), "abcdef").views()
    me = views["d"].me._replace(importing=((1, "x"),))
    views["d"] = replace(views["d"], peers=(me, *views["d"].peers[1:]), databases={0: 3})
    refusals = adopt_cluster(SPELLED, views).refusals
    assert brief(refusals) == ["resharding d a"]
    assert str(refusals[0].hint).startswith("wait for the move to finish")


def test_slots_that_their_owner_has_lost_are_refused() -> None:
    world = build(THREE, "b:5461-10922 c:10923-16383", "abc")
    views = world.views()
    old = views["b"].me._replace(slots=slots("0-10922"), flags=frozenset({"master"}))
    views["a"] = replace(views["a"], peers=(views["a"].me, world.peer("c", "a"), old))
    [refusal] = adopt_cluster(THREE, views).refusals
    assert brief([refusal]) == ["slots-held a b"]
    clear = "clear them with CLUSTER DELSLOTS on a, then retry"
    assert refusal.hint == f"assign them to b again with CLUSTER ADDSLOTS, or {clear}"
    assert "slots-held" not in codes_of(adopt_cluster(THREE, views, rebalance=True).refusals)
    moved = replace(views["b"], peers=(*views["b"].peers, stranger(1, slots=old.slots)))
    refusals = adopt_cluster(THREE, Views({**views, "b": moved})).refusals
    assert [refusal.hint for refusal in refusals if refusal.code == "slots-held"] == [clear]
    me = views["c"].me._replace(importing=tuple((slot, "x") for slot in range(5460)))
    importing = replace(views["c"], peers=(me, *views["c"].peers[1:]))
    adopted = adopt_cluster(THREE, views.with_views({"c": importing}))
    unclaimed, held = adopted.refusals
    assert unclaimed.message == "no node serves slots 0-5459, because a move to or from c was interrupted."
    assert unclaimed.commands == ("clusterboot up TOPOLOGY --rebalance",)
    assert "should own slot 5460," in held.message
    assert unclaimed in adopted.unconfirmed, "a running move looks the same for a moment"


@pytest.mark.parametrize(("version", "named"), [("7.0.15", "a"), ("6.2.14", "a and d")])
def test_only_an_old_replica_is_told_to_delete_slots(version, named):
    world = build(SIX, "b:5461-10922 c:10923-16383 d>a e>b f>c", "abcdef")
    world["d"].info["redis_version"] = version
    views = world.views()
    outdated = world.peer("b", "a")._replace(slots=slots("0-10922"))
    for name in "ad":
        peers = tuple(outdated if peer.id == outdated.id else peer for peer in views[name].peers)
        views[name] = replace(views[name], peers=peers)
    [refusal] = adopt_cluster(SIX, views).refusals
    assert refusal.hint.endswith(f"CLUSTER DELSLOTS on {named}, then retry")


def test_busy_slots_are_refused_on_a_node_that_is_listed_after_complete_primaries() -> None:
    world = build(THREE, "a:0-5460 b:5461-10922", "abc")
    views = world.views()
    outdated = world.peer("b", "c")._replace(slots=slots("5461-16383"))
    views["c"] = replace(views["c"], peers=(views["c"].me, world.peer("a", "c"), outdated))
    assert brief(adopt_cluster(THREE, views).refusals) == ["slots-held c b"]


def test_nodes_that_all_own_the_same_slots_are_only_compared_with_the_first() -> None:
    top = file("a b c d e f g h i j k l")
    world = build(top, " ".join(f"{node.name}:0-16383" for node in top.nodes))
    refusals = brief(adopt_cluster(top, world.views()).refusals)
    assert [line for line in refusals if line.startswith("slots-overlap")] == [
        f"slots-overlap a {name}" for name in "bcdefghijkl"
    ]


def test_a_cluster_with_data_is_not_refused_though_its_nodes_lost_every_connection() -> None:
    world = build(THREE, "a:0-5460 b:5461-10922 c:10923-16383 a*5 b*5 c*5", "abc")
    for name in "abc":
        world[name].cut = set("abc") - {name}
    assert adopt_cluster(THREE, world.views()).refusals == ()


def test_a_cluster_of_mixed_versions_is_compared_with_the_placement_that_differs_less() -> None:
    """In SIX, two nodes have failed over judging by the file alone, but only one if versions count."""
    four = file("a b c d", replicas=1)
    for top, text, old, failed_over in (
        (four, "c:0-8191 d:8192-16383", "cd", 0),
        (SIX, "c:0-5460 d:5461-10922 e:10923-16383 a>c f>d b>e", "d", 1),
    ):
        world = build(top, text, "abcdef" if failed_over else "")
        for name in old:
            world[name].info["redis_version"] = "6.2.14"
        adopted = adopt_cluster(top, world.views())
        assert adopted.refusals == ()
        assert codes_of(adopted.target.warnings).count("failed-over") == failed_over


def test_slots_on_another_node_than_planned_cause_a_warning_and_only_a_rebalance_moves_them() -> None:
    top = file("a:0-9 b:10-19 c:20-16383")
    views = build(top, "a:10-19 b:0-9 c:20-16383", "abc").views()
    adopted = adopt_cluster(top, views)
    assert (adopted.refusals, adopted.stages) == ((), ())
    assert codes_of(adopted.target.warnings) == ["shares-differ"]
    assert adopted.target.places["a"].slots == slots("10-19")
    [moves] = adopt_cluster(top, views, rebalance=True).stages
    assert moves == (MoveSlots("a", "b", slots("10-19")), MoveSlots("b", "a", slots("0-9")))


def test_keys_of_a_member_without_slots_are_refused_except_by_a_rebalance() -> None:
    views = build(THREE, "a:0-8191 b:8192-16383 c*3", "abc").views()
    [refusal] = adopt_cluster(THREE, views).refusals
    assert brief([refusal]) == ["keys-without-slots c"]
    assert "up TOPOLOGY --rebalance" in str(refusal.hint)
    assert (refusal.server_steps, refusal.commands) == (None, (REBALANCE,))
    assert adopt_cluster(THREE, views, rebalance=True).refusals == ()
    # A node that joins with keys becomes a primary: as a replica it would lose them.
    four = file("a b c d", replicas=1)
    for keys, role in (("", "replica"), (" d*3", "primary")):
        adopted = adopt_cluster(
            four, build(four, f"a:0-8191 b:8192-16383 c>a{keys}", "abc").views(), rebalance=True
        )
        assert (adopted.refusals, adopted.target.places["d"].role) == ((), role)


def test_a_rebalance_does_not_warn_about_what_it_changes() -> None:
    for text, joined, code in (
        (SWAPPED, "abcdef", "failed-over"),
        (f"{FORMED} d>b", "abcdef", "replicas-fewer"),
        ("a:0-8191 b:8192-16383 d>a e>b f>a", "abcdef", "primary-without-slots"),
    ):
        views = build(SPELLED, text, joined).views()
        assert code in codes_of(adopt_cluster(SPELLED, views).target.warnings)
        adopted = adopt_cluster(SPELLED, views, rebalance=True)
        assert (adopted.refusals, adopted.target.warnings, bool(adopted.stages)) == ((), (), True)


@pytest.mark.parametrize(("old", "upgrades"), [(12, True), (13, False)])
def test_a_primary_that_cannot_read_the_others_data_is_upgraded_before_it_gets_slots(
    old: int, upgrades: bool
) -> None:
    shares = ("0-5460", "5461-10922", "10923-16383")
    pins = {name: Place("primary", None, slots(share)) for name, share in zip("abc", shares, strict=True)}
    [warning] = place_nodes(file("a b c d"), pins, dict.fromkeys("abc", 13) | {"d": old}).warnings
    assert warning.code == "primary-without-slots"
    hint = "run 'clusterboot up TOPOLOGY --rebalance' to move slots there"
    first = "upgrade d, which cannot read the other nodes' data; then "
    assert warning.hint == first * upgrades + hint


def test_a_failing_member_forbids_only_a_rebalance_that_would_change_something() -> None:
    for flag in ("fail", "fail?"):
        for text, refusals in ((FORMED, ""), (SWAPPED, sections("refusals.txt")["a member is failing"])):
            world = build(SPELLED, text, "abcdef")
            world["f"].flags = frozenset({flag})
            assert shown(adopt_cluster(SPELLED, world.views(), rebalance=True).refusals) == refusals


def test_members_that_flag_each_other_because_they_have_no_links_do_not_forbid_a_rebalance() -> None:
    """The run's MEETs come first, and restore the links."""
    world = build(SPELLED, SWAPPED, "abcdef")
    world["f"].flags, world["f"].cut = frozenset({"fail?"}), set("abcde")
    for name in "abcde":
        world[name].cut = {"f"}
    adopted = adopt_cluster(SPELLED, world.views(), rebalance=True)
    assert adopted.stages
    assert adopted.refusals == ()


def test_without_a_rebalance_a_leaving_primary_still_counts_as_a_primary() -> None:
    top = file("a b c d e f g", replicas=1)._replace(leaving=frozenset("a"))
    [warning] = adopt_cluster(top, build(top, f"{FORMED} g>b", "abcdefg").views()).target.warnings
    assert warning.message.startswith("there are 2 primaries, but the topology calls for 3")


def test_a_failover_from_an_older_node_to_a_newer_one_causes_no_warning() -> None:
    """Node d has taken over from a. The numbers are their data formats."""
    pins = {name: Place("primary", None, slots(f"{index}")) for index, name in enumerate("dbc")}
    pins["a"] = Place("replica", "d")
    for old, new, nodes in ((9, 10, []), (10, 9, ["a"]), (9, 9, ["a"])):
        warnings = role_warnings(SIX, place_nodes(SIX), pins, {"a": old, "d": new})
        assert [warning.node for warning in warnings if warning.code == "failed-over"] == nodes


def test_a_leaving_replica_of_a_primary_without_slots_does_not_affect_the_other_replicas() -> None:
    """Node a has no slots left, and its replica d is retiring."""
    top = SIX._replace(leaving=frozenset("d"))
    adopted = adopt_cluster(top, build(SIX, "b:0-8191 c:8192-16383 d>a e>c f>b", "abcdef").views())
    assert {name: adopted.target.places[name].primary for name in "ef"} == {"e": "c", "f": "b"}


@pytest.mark.parametrize(
    ("owners", "leaving", "place"),
    [
        ("a:0-99 b:100-16383", "d", Place("replica", "a")),
        ("b:0-16383", "ad", Place("replica", "a")),
        ("b:0-16383", "d", None),
    ],
    ids=["its primary has slots", "its primary leaves too", "its primary is empty and stays"],
)
def test_a_leaving_replica_keeps_its_place_unless_its_primary_stays_empty(
    owners: str, leaving: str, place: Place | None
) -> None:
    views = build(SIX, f"{owners} d>a", "abcdef").views()
    places, _orphans = current_places(SIX._replace(leaving=frozenset(leaving)), views)
    assert places.get("d") == place


def test_a_replica_of_a_member_that_leaves_can_be_spared_for_another_primary() -> None:
    top = file("a b", replicas=1)
    pins = {"a": Place("primary", None, slots("0-16383")), "b": Place("replica", "gone")}
    [warning] = replica_count_warnings(top, place_nodes(top), Placement(pins), pins)
    assert (warning.node, warning.peer) == ("a", "b")


def restored_shard() -> World:
    """Nodes a and b serve slots and still list a lost node. Node c was started from its backup."""
    world = build(THREE, "a:0-5460 b:5461-10922 c:11000,12000 a*5 b*5 c*2", "ab")
    lost = stranger(1, flags=("master", "fail"), slots=slots("10923-16383"))
    for name in "ab":
        world[name].lines = (lost,)
    return world


def test_a_node_with_the_backup_of_a_lost_node_gets_all_its_slots_and_a_higher_epoch() -> None:
    views = restored_shard().views()
    leaves = THREE._replace(gone=frozenset({stranger(1).id}))
    assert codes_of(adopt_cluster(leaves, views).refusals) == ["two-clusters-with-keys"]
    adopted = adopt_cluster(leaves, views, rebalance=True)
    assert adopted.refusals == ()
    steps = plan_steps(THREE, adopted.target, views).steps
    assert steps[:2] == (SetEpoch("c", 10), AddSlots("c", slots("10923-10999,11001-11999,12001-16383")))
    assert [type(step) for step in steps[2:]] == [Meet]


def test_all_slots_of_a_lost_node_stay_together() -> None:
    """This holds even if a fresh node could get some of them."""
    world = restored_shard()
    lost = slots("10923-10999,11001-11999,12001-16383")
    assert failed_slots(world.views()) == lost
    world.add(Server("d", "10.0.0.4", 7004))
    four = file("a b c d")._replace(gone=frozenset({stranger(1).id}))
    spots = adopt_cluster(four, world.views(), rebalance=True).target.places
    assert (spots["c"].slots, spots["d"].slots) == (slots("10923-16383"), NO_SLOTS)


def test_a_node_with_the_backup_of_a_node_that_is_back_is_refused() -> None:
    world = restored_shard()
    for name in "ab":
        world[name].lines = (stranger(1, slots=slots("10923-16383")),)
    [refusal] = adopt_cluster(THREE, world.views()).refusals
    assert brief([refusal]) == ["slots-overlap 10.9.9.9:6379 c"]
    assert str(refusal.hint).startswith("remove c from 'nodes'")


@pytest.mark.parametrize("epoch", [1, 9])
def test_a_node_with_a_backup_does_not_join_if_its_epoch_cannot_be_raised(epoch: int) -> None:
    """SET-CONFIG-EPOCH works only on a node with epoch 0."""
    world = restored_shard()
    world["c"].epoch = epoch
    [refusal] = adopt_cluster(THREE, world.views(), rebalance=True).refusals
    assert brief([refusal]) == ["slots-held a c"]
    forget = f"clusterboot call TOPOLOGY --node a --node b -- CLUSTER FORGET {stranger(1).id}"
    assert refusal.commands == (forget, "clusterboot up TOPOLOGY --rebalance")


@pytest.mark.parametrize(
    ("text", "joined", "node", "peer"),
    [
        ("a:0-100 b:5461-5500 c:9-20", "", "a", "c"),
        # The refusal names the owners of the slots, not the first nodes of their groups.
        ("a:5000-5100 b:5461-5500 c:5470-5471", "ab", "b", "c"),
        ("a:5000-5100 b:5461-5500 c:11000-11010", "ab", "a", None),
    ],
)
def test_a_rebalance_joins_parts_of_a_cluster(text: str, joined: str, node: str, peer: str | None) -> None:
    views = build(THREE, f"{text} a*30 b*30 c*30", joined).views()
    [refusal] = adopt_cluster(THREE, views).refusals
    code = "slots-overlap" if peer else "two-clusters-with-keys"
    assert (refusal.code, refusal.node, refusal.peer) == (code, node, peer)
    assert peer or str(refusal.server_steps).startswith("make sure that these nodes belong to one cluster")
    assert codes_of(adopt_cluster(THREE, views, rebalance=True).refusals) == [code] * bool(peer)


def test_a_node_without_keys_is_not_to_be_reset_if_it_is_a_member_of_another_cluster() -> None:
    world = build(THREE, "a:0-16383 c:0-5460 a*1")
    [refusal] = adopt_cluster(THREE, world.views()).refusals
    assert "CLUSTER RESET HARD on c" in str(refusal.hint)
    world["c"].lines = (stranger(1, slots=slots("5461-16383")),)
    [refusal] = adopt_cluster(THREE, world.views()).refusals
    assert refusal.hint == "remove it from 'nodes'"


@examples(100)
@given(st.data())
def test_no_other_node_gets_the_slots_of_a_dead_primary(data: st.DataObject) -> None:
    """Its replicas may have the last copy of its keys, so they do not sync from another primary either."""
    primaries, replicas = "abcde"[: data.draw(st.integers(2, 5))], "fghijk"
    shares = split_by_weight(ALL_SLOTS, [1.0] * len(primaries))
    world = World(*(Server(name, port=7001 + n) for n, name in enumerate(primaries + replicas + "xy")))
    for name, share in zip(primaries, shares, strict=True):
        world[name].slots = share
    for name in replicas:
        world[name].primary = data.draw(st.sampled_from(primaries))
    world.join(*primaries, *replicas, *data.draw(st.sampled_from(["", "x"])))
    dead = data.draw(st.sets(st.sampled_from([world[name].primary for name in replicas])))
    living = data.draw(st.permutations([name for name in world.servers if name not in dead]))
    top = topology(*living, replicas=data.draw(st.integers(0, 2)))
    views = world.views(living)
    for rebalance in (False, True):
        adopted = adopt_cluster(top, views, rebalance=rebalance)
        assert not adopted.refusals
        for step in plan_steps(top, adopted.target, views).steps:
            assert not (isinstance(step, Replicate) and world[step.node].primary in dead), step
            assert not (isinstance(step, AddSlots) and any(step.slots & world[d].slots for d in dead)), step
