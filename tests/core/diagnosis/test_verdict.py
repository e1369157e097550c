"""The verdict: every reason why a cluster is not Ready, and for which slots clients get answers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.core.diagnosis.reasons import Findings, find_symptoms
from clusterboot.core.diagnosis.verdict import Judge, NodeHealth, served_slots, served_suffix
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.nodes.clones import same_id_refusal
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.placement import Place, place_nodes
from clusterboot.core.plan.steps import AddSlots, Meet, Replicate, plan_steps
from clusterboot.errors import Exit, Problem
from tests.harness.problem_cases import codes_of, sections, shown
from tests.models.world import Server, World, fresh, judged, slots, stranger, topology

NAMES = "abcdef"
TOP = topology(*NAMES, replicas=1)
TARGET = place_nodes(TOP)


def ready() -> World:
    world = fresh(TOP)
    world.do(*plan_steps(TOP, TARGET).steps)
    return world


def judge(views: Views, *, mesh_only: bool = False) -> Judge:
    return Judge(TARGET, views.id_by_name, mesh_only=mesh_only)


def test_a_cluster_is_ready_after_all_steps_of_its_plan() -> None:
    views = ready().views()
    verdict = judged(judge(views), views)
    assert (verdict.ready, verdict.mesh, verdict.reasons) == (True, True, ())
    assert (verdict.links, verdict.total_links, verdict.ready_count, len(verdict.covered)) == (
        30,
        30,
        6,
        16384,
    )


def relist(view: View, name: str, **changes: Any) -> View:
    """The view with changes in its line about node `name`."""
    peers = tuple(peer._replace(**changes) if peer.port == PORTS[name] else peer for peer in view.peers)
    return replace(view, peers=peers)


Change = Callable[[Views], None]


def lists(teller: str, name: str, **changes: Any) -> Change:
    """Change how `teller` lists node `name`, which may be itself."""
    return lambda views: views.update({teller: relist(views[teller], name, **changes)})


def says(name: str, **fields: Any) -> Change:
    return lambda views: views.update({name: replace(views[name], **fields)})


def lists_too(name: str, *peers: Peer, but: str = "-") -> Change:
    """Make `name` also list these peers, and drop node `but` from its list."""

    def change(views: Views) -> None:
        others = (peer for peer in views[name].peers if peer.port != PORTS.get(but))
        views[name] = replace(views[name], peers=(*others, *peers))

    return change


PORTS = dict(zip(NAMES, range(7001, 7007), strict=True))
SHAKING = stranger(1, flags=("handshake",))
DOWN = {"role": "slave", "master_link_status": "down"}
UP = "\n  → run 'clusterboot up TOPOLOGY' to make the missing changes"
MISCONF, DENIED = "MISCONF Errors writing to the AOF file", "NOPERM this user has no permissions"
REASONS: dict[str, Change] = {
    "one does not list another": lists_too("a", but="b"),
    "one lists only itself": lambda v: says("a", peers=v["a"].peers[:1])(v),
    "a link is down": lists("a", "b", connected=False),
    "another has failed": lists("c", "b", flags=frozenset({"master", "fail"})),
    "another may have failed": lists("c", "b", flags=frozenset({"master", "fail?"})),
    "another has no address": lists("c", "b", flags=frozenset({"master", "noaddr"})),
    "another is a handshake": lists("c", "b", flags=frozenset({"master", "handshake"})),
    "a handshake": lists_too("b", SHAKING),
    "a handshake with the node that is missing": lists_too("b", SHAKING, but="a"),
    "strangers": lists_too("b", stranger(2), stranger(1)),
    "a replica that one takes for a primary": lists("e", "d", flags=frozenset({"master"}), primary_id=None),
    "a replica of a stranger": lists("e", "d", primary_id="f" * 40),
    "slots of another": lists("e", "a", slots=slots("0-5459")),
    "one slot is missing": lists("a", "a", slots=slots("0-5459")),
    "many slots are missing": lists("a", "a", slots=slots(",".join(map(str, range(0, 5461, 2))))),
    "more slots than planned": lists("b", "b", slots=slots("5460-10922")),
    "the state is fail": says("f", cluster={"cluster_state": "fail"}),
    "a replica out of sync": says("f", info=DOWN),
    "a primary that cannot save": says("a", misconf=MISCONF),
    "primaries that may not be able to save": lambda v: v.update(
        {name: replace(v[name], misconf=DENIED) for name in "ab"}
    ),
    "a replica that cannot save": says("f", misconf=MISCONF),
    "a primary with fewer replicas than it wants": lambda v: says(
        "a", info={**v["a"].info, "min_slaves_good_slaves": "1"}, config={"min-replicas-to-write": "2"}
    )(v),
    "a primary without the replica that it wants, as far as INFO tells": lambda v: says(
        "a", info={**v["a"].info, "min_slaves_good_slaves": "0"}, config={}
    )(v),
    "a replica that syncs": says("f", info={**DOWN, "master_sync_in_progress": "1"}),
}


@pytest.mark.parametrize("name", REASONS)
def test_each_change_makes_a_cluster_not_ready_for_its_reason(name: str) -> None:
    """A judge does not remember earlier views: the unchanged cluster is Ready before and after."""
    views = ready().views()
    cluster_judge, changed = judge(views), Views(views)
    REASONS[name](changed)
    assert cluster_judge.verdict(views).ready
    verdict = judged(cluster_judge, changed)
    assert not verdict.ready
    assert verdict.mesh == (verdict.reasons[0].code not in ("not-seen", "handshake", "stranger"))
    assert shown(verdict.reasons) == sections("health.txt")[name]
    assert cluster_judge.verdict(views).ready


def test_a_primary_without_slots_and_a_user_without_permission_do_not_mean_that_writes_are_refused() -> None:
    world = ready()
    world["a"].slots = NO_SLOTS
    views = world.views()
    assert replace(views["a"], misconf=MISCONF).writable
    assert replace(views["f"], misconf=DENIED).writable


def test_refused_writes_are_reported_along_with_other_problems_unless_only_a_mesh_is_wanted() -> None:
    views = ready().views()
    says("a", misconf=MISCONF)(views)
    assert judged(judge(views, mesh_only=True), views).reasons == ()
    away = {"f": Problem("connection-refused", "f cannot be reached.", "f", exit=Exit.NODE)}
    answering = Views({name: view for name, view in views.items() if name != "f"})
    reasons = judged(judge(views, mesh_only=True), answering, away).reasons
    assert codes_of(reasons)[:2] == ["connection-refused", "writes-refused"]
    assert reasons[1].commands == ("clusterboot call TOPOLOGY --node a -- BGSAVE SCHEDULE",)
    assert served_suffix(served_slots(views, {}, {})) == "", "clients can still read"
    views = ready().views()
    says("a", info={**views["a"].info, "min_slaves_good_slaves": "0"}, config={})(views)
    assert served_suffix(served_slots(views, {}, {})) == "", "also if it lacks replicas"


def test_a_node_with_a_clone_still_counts_as_a_replica_and_may_be_unable_to_save() -> None:
    views = ready().views()
    primary = TARGET.primary_of["f"]
    says(primary, info={**views[primary].info, "min_slaves_good_slaves": "0"}, config={})(views)
    says("f", info=DOWN, misconf=MISCONF)(views)
    clone = same_id_refusal(views["f"], {Endpoint("10.0.0.9", 7009): views["f"]})
    unsaved, too_few = find_symptoms(Findings(judge(views).verdict(views), judge(views), views, (clone,)))
    assert (unsaved.code, unsaved.node) == ("writes-refused", "f")
    assert (too_few.hint, too_few.commands) == ("wait until its replicas are in sync", ())


def halfway(*undone: str) -> World:
    """A mesh after all steps of the plan, but without the REPLICATE or the slots of these nodes."""
    world = fresh(TOP)
    world.join(*NAMES)
    steps = [step for step in plan_steps(TOP, TARGET).steps if isinstance(step, AddSlots | Replicate)]
    world.do(*(step for step in steps if step.node not in undone))
    return world


def test_a_mesh_without_slots_and_replicas_has_two_reasons() -> None:
    views = halfway(*NAMES).views()
    assert shown(judged(judge(views), views).reasons) == (
        f"not ready slots-missing: no node serves slots 0-16383 (16384 of 16384).{UP}\n"
        "not ready replicas-missing of d: 3 nodes are not replicas of their primaries yet: "
        f"d of a, e of b and f of c.{UP}"
    )


def test_a_planned_primary_that_is_a_replica_is_reported_along_with_its_missing_slots() -> None:
    views = ready().views()
    for name in NAMES:
        me = {"myself"} if name == "a" else set()
        views[name] = relist(views[name], "a", flags=frozenset({"slave"} | me), slots=NO_SLOTS)
    messages = [reason.message for reason in judged(judge(views), views).reasons]
    assert "a lists roles or slots for itself that differ from the plan." in messages
    assert "no node serves slots 0-5460 (5461 of 16384)." in messages


def test_a_member_outside_the_file_is_a_stranger_unless_it_leaves_and_its_slots_are_served() -> None:
    views = ready().views()
    member = stranger(1, slots=slots("5460"))
    for name in NAMES:
        views[name] = replace(views[name], peers=(*views[name].peers, member))
    ids = {name: view.id for name, view in views.items()}
    assert Judge(TARGET, ids, gone=frozenset({member.id})).verdict(views).ready
    for name in NAMES:
        views[name] = relist(views[name], "a", slots=slots("0-5459"))
    codes = {*codes_of(judged(judge(views), views).reasons)}
    assert "slots-missing" not in codes, "it serves the slot"
    assert "stranger" in codes


@pytest.mark.parametrize("primary", [None, "a"])
def test_a_missing_replica_is_reported_once_though_all_nodes_list_it(primary: str | None) -> None:
    world = halfway("e")
    world["e"].primary = primary
    views = world.views()
    assert shown(judged(judge(views), views).reasons) == (
        f"not ready replicas-missing of e and b: e is not a replica of b yet.{UP}"
    )


def test_nodes_that_differ_from_the_others_about_a_missing_replica_are_reported_too() -> None:
    views = halfway("e").views()
    views["a"] = relist(views["a"], "e", flags=frozenset({"slave"}), primary_id=views["c"].id)
    views["d"] = relist(views["d"], "b", slots=slots("5461-10000"))
    views["f"] = replace(views["f"], cluster={"cluster_state": "fail"})
    assert [reason.message for reason in judged(judge(views), views).reasons] == [
        "a lists roles or slots for e that differ from the plan.",
        "d lists roles or slots for b that differ from the plan.",
        "e is not a replica of b yet.",
        "f reports cluster_state:fail.",
    ]


def test_a_missing_replica_that_does_not_see_its_primary_is_reported_as_not_seeing_it() -> None:
    views = halfway("e").views()
    lists_too("e", but="b")(views)
    assert codes_of(judged(judge(views), views).reasons) == ["not-seen"]


def test_a_mesh_is_ready_without_roles_slots_and_sync() -> None:
    views = fresh(TOP).views()
    verdict = judged(judge(views, mesh_only=True), views)
    assert (verdict.mesh, verdict.links, verdict.total_links) == (False, 0, 30)
    assert {*codes_of(verdict.reasons)} == {"not-seen"}
    world = fresh(TOP)
    world.join(*NAMES)
    views = world.views()
    verdict = judged(judge(views, mesh_only=True), views)
    assert (verdict.ready, verdict.mesh, verdict.reasons) == (True, True, ())
    full = judge(views).verdict(views)
    assert (full.ready, full.mesh) == (False, True)


def test_a_node_with_a_new_id_is_missed_by_the_others_but_lacks_no_link_to_itself() -> None:
    world = ready()
    earlier_judge = judge(world.views())
    world["f"].id = "f" * 40
    verdict = earlier_judge.verdict(world.views())
    assert {health.unseen for health in verdict.nodes.values()} == {("f",)}
    assert (verdict.links, verdict.total_links) == (25, 30)


def test_handshakes_are_counted_apart_from_unlisted_nodes() -> None:
    world = ready()
    world["a"].lines = (stranger(1, flags=["handshake"]), stranger(2, flags=["handshake"]), stranger(3))
    views = world.views()
    assert judge(views).health(views["a"]) == NodeHealth(unlisted=(stranger(3).id,), handshakes=2)


def test_with_a_node_away_there_is_neither_a_mesh_nor_a_ready_cluster() -> None:
    views = ready().views()
    cluster_judge = judge(views)
    silent = Problem("not-answering", "f does not answer.", node="f", exit=Exit.NODE)
    verdict = judged(cluster_judge, views.only("abcde"), {"f": silent})
    assert (verdict.ready, verdict.mesh, verdict.reasons) == (False, False, (silent,))
    # An earlier view of the node does not matter.
    assert not cluster_judge.verdict(views, {"f": silent}).ready


@pytest.mark.parametrize("file", ["gbcdef", "bcdefg"])
@pytest.mark.parametrize("replicas", ["d", "dh"])
def test_the_replica_of_a_dead_primary_keeps_its_keys_and_takes_over(file: str, replicas: str) -> None:
    """This holds even if the dead node's replacement comes before the replica in the topology."""
    world = ready()
    for name in ("g", "h"):
        world.add(Server(name, port=PORTS["f"] + 1 + "gh".index(name)))
    if replicas == "dh":
        world.join(*"abcdefh")
        world["h"].primary = "a"
    for name in "bcdefh":
        world[name].cut = {"a"}
    top = topology(*file, *replicas[1:], replicas=1)
    for newcomer in ("", "g"):
        world.join(*"bcdef", *replicas[1:], *newcomer)
        views = world.views({node.name for node in top.nodes})
        target = adopt_cluster(top, views).target
        assert Place("primary", None, slots("0-5460")) in [target.places[name] for name in replicas]
        assert not {"primaries-differ", "primary-without-slots"} & {*codes_of(target.warnings)}
        steps = plan_steps(top, target, views).steps
        assert [step.node for step in steps if not isinstance(step, Meet)] == ["g"], steps
        assert all(isinstance(step, Meet | Replicate) for step in steps)
        verdict = Judge(target, {name: view.id for name, view in views.items()}).verdict(views)
        assert "roles-disagree" not in codes_of(verdict.reasons)


def test_a_former_primary_that_has_just_come_back_is_not_counted_as_a_primary() -> None:
    """It has not heard yet that its replica has taken over."""
    world = ready()
    world["d"].primary, world["d"].slots = None, world["a"].slots
    assert {*codes_of(adopt_cluster(TOP, world.views()).target.warnings)} <= {"replica-same-host"}


ALL, SOME, NOTHING = ", all slots served", ", 5,461 slots not served", ", no slots served"


def four_nodes() -> World:
    """Primaries a, b and c, with d as a replica of a."""
    world = World(
        Server("a", port=1, slots=slots("0-5460")),
        Server("b", port=2, slots=slots("5461-10922")),
        Server("c", port=3, slots=slots("10923-16383")),
        Server("d", port=4, primary="a"),
    )
    world.join(*"abcd")
    return world


def unserved_text(world: World, away: str = "", *, deaf: bool = False, unseen: str = "") -> str:
    """The text about unserved slots if the nodes `away` do not answer and the others do not see `unseen`."""
    views = world.views(set("abcd") - set(away))
    nodes = {name: NodeHealth(unseen=tuple(set(unseen) - {name})) for name in views}
    return served_suffix(served_slots(views, nodes, {world[name].id: deaf for name in away}))


@pytest.mark.parametrize(
    ("away", "deaf", "flags", "cut", "text"),
    [
        ("", False, "", "", ALL),
        ("a", True, "", "bcd", SOME),
        ("a", True, "", "", ""),  # only clusterboot cannot connect
        ("a", False, "fail", "bcd", SOME),
        ("a", False, "fail?", "bcd", ""),  # the nodes that suspect it may be a minority
        ("a", False, "", "", ""),  # it may be serving clients and just have a different password
        ("d", False, "", "abc", ALL),  # a replica
        ("abcd", True, "", "", ""),
    ],
)
def test_only_certainly_unserved_slots_count(away: str, deaf: bool, flags: str, cut: str, text: str) -> None:
    world = four_nodes()
    for name in away:
        world[name].flags = frozenset(filter(None, [flags]))
    for name in cut:
        world[name].cut = set(away)
    assert unserved_text(world, away, deaf=deaf, unseen=away if cut else "") == text


def test_no_slots_are_served_if_all_nodes_say_that_the_cluster_is_down() -> None:
    """By default they report that if even one slot is not served (cluster-require-full-coverage)."""
    world = four_nodes()
    world["c"].slots = slots("10923-16382")
    assert unserved_text(world) == NOTHING


def test_slots_do_not_count_as_served_if_the_nodes_do_not_see_each_other() -> None:
    """Each node serves its own slots if cluster-require-full-coverage is 'no'."""
    assert unserved_text(four_nodes(), unseen="c") == ""


def test_an_unlisted_node_may_serve_slots_unless_nothing_listens_there() -> None:
    views = World(Server("a")).views()
    assert [served_suffix(served_slots(views, {}, {"b": deaf})) for deaf in (False, True)] == ["", NOTHING]


def test_a_single_slot_is_written_in_the_singular() -> None:
    assert served_suffix(Slots.of([(1, 16383)])) == ", 1 slot not served"
