"""--rebalance reaches what the file asks for, stage by stage, in a pure model of the servers."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, split_by_weight
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.placement import declared_role
from clusterboot.core.plan.shares import slot_shares, slots_or_weights
from clusterboot.core.plan.steps import Failover, Forget, MoveSlots, Replicate, Reset, Step
from clusterboot.topology import RetireEntry, Topology
from clusterboot.topology.model import Balance
from tests.core.goal.live_clusters import (
    REFUSALS,
    P,
    R,
    add,
    assess,
    file,
    kinds,
    listed,
    live,
    moved,
    owners,
    retire_entry,
    running,
)
from tests.harness.problem_cases import brief, codes_of, shown
from tests.models.world import World, examples, stranger, topology


def test_a_primary_with_its_replica_leaves_and_is_drained_first() -> None:
    world = running(4, 1)
    names = [name for name in world.servers if not name.startswith("p4")]
    steps = live(world, file(world, names, leave="p4 p4-1"))
    assert kinds(steps) == ["slots-move", "forget", "reset"]
    assert [step.node for step in steps if isinstance(step, Reset)] == ["p4-1", "p4"]
    assert moved(steps) == 4096
    assert {step.node for step in steps if isinstance(step, Forget)} == {
        *names,
        "p4",
    }  # it forgets its replica


def test_a_cluster_without_keys_is_balanced_by_load_before_its_load_is_counted() -> None:
    world = running(4, 0)
    top = file(world, ["p1", "p2", "p3"], leave="p4")._replace(balance="load", replicas=0)

    def codes_and_kinds(contents: SlotUsage | None) -> tuple[list[str], list[str]]:
        adopted, _ = assess(world, top, contents)
        return codes_of(adopted.refusals), kinds([step for stage in adopted.stages for step in stage])

    all_kinds = ["slots-move", "forget", "reset"]
    assert codes_and_kinds(None) == ([], all_kinds)
    for server in world.servers.values():
        server.keys = 5
    # Now the load decides what moves, and Redis 7.0 cannot count it.
    assert codes_and_kinds(None) == (["load-not-counted"] * 4, [])
    assert codes_and_kinds(SlotUsage("load", {})) == ([], all_kinds)


@pytest.mark.parametrize(("balance", "rebalance"), [("load", False), ("keys", True)])
def test_only_a_rebalance_by_load_needs_primaries_that_count_their_load(
    balance: Balance, rebalance: bool
) -> None:
    world = running(3, 1)
    world["p1"].keys = 5
    top = file(world, world.servers)._replace(balance=balance)
    assert assess(world, top, rebalance=rebalance)[0].refusals == ()


def test_a_load_that_a_primary_cannot_count_is_refused_along_with_other_problems() -> None:
    world = running(3, 2)
    world["p1"].keys = 5
    world["p2"].info = {"redis_version": "8.2.0"}
    # Two replicas that replicate each other.
    world["p3"].slots, world["p3"].primary = NO_SLOTS, "p3-1"
    refusals = assess(world, file(world, world.servers)._replace(balance="load", replicas=2))[0].refusals
    assert [(refusal.code, refusal.node) for refusal in refusals] == [
        ("replica-without-primary", "p3"),
        ("load-not-counted", "p1"),
    ]


@pytest.mark.parametrize("rebalance", [False, True])
def test_only_a_rebalance_gives_slots_to_a_primary_without_any(rebalance: bool) -> None:
    """This holds even before the slots are measured, when it is not yet known which of them will move."""
    world = running(3, 0)
    add(world, "new")
    world["p1"].keys = 5
    world.join(*world.servers)
    top = file(world, world.servers, new=P)._replace(balance="keys", replicas=0)
    warnings = assess(world, top, rebalance=rebalance)[0].target.warnings
    assert codes_of(warnings) == ([] if rebalance else ["primary-without-slots"])


def test_a_replica_leaves_only_after_a_drained_primary_has_taken_its_place() -> None:
    world = running(4, 1)
    stay = ("p1", "p2", "p3", "p1-1", "p2-1", "p4")
    [refusal] = assess(world, file(world, stay, leave="p3-1 p4-1"))[0].refusals
    assert str(refusal.hint).startswith("set 'primaries: 3' in the topology")
    top = file(world, stay, leave="p3-1 p4-1", p4=R)
    adopted, _ = assess(world, top)
    assert kinds([*adopted.stages[0]]) == ["slots-move"]
    world.do(*adopted.stages[0])
    assert assess(world, top)[1] == (Replicate("p4", "p3"),)
    assert kinds(live(world, top)) == ["forget", "reset"]


@pytest.mark.parametrize("zones", ["abbacddc", "abbacdeffedc"])
def test_a_replica_stays_in_its_shard_until_its_replacement_has_joined(zones: str) -> None:
    """Zone d retires. The replica that this frees is in the same zone as the primary that needs one."""
    world = running(len(zones) // 2, 1)
    zone_of = dict(zip(world.servers, zones, strict=True))
    nodes = [listed(world, name, zone=zone) for name, zone in zone_of.items() if zone != "d"]
    retire = tuple(retire_entry(world, name) for name, zone in zone_of.items() if zone == "d")
    top = topology(*nodes, replicas=1, retire=retire)
    drain, (replacement, replaced), _ = assess(world, top)[0].stages
    assert kinds([*drain]) == ["slots-move"]
    assert replacement.primary == world[replaced.node].primary
    world.do(*drain)
    assert assess(world, top)[0].stages[0] == (replacement, replaced)


def test_the_replica_of_a_leaving_primary_takes_over_if_a_primary_would_be_missing() -> None:
    world = running(3, 1)
    add(world, "n1")
    steps = live(world, file(world, ["p2", "p2-1", "p3", "p3-1", "p1-1", "n1"], leave="p1"))
    assert kinds(steps) == ["failover", "forget", "reset"]
    assert Failover("p1-1", "p1") in steps
    assert world["n1"].primary == "p1-1"


def test_a_dead_member_is_forgotten_by_its_id_and_a_newcomer_takes_its_place() -> None:
    world = running(3, 1)
    dead = stranger(1, flags=("master", "fail"))
    for server in world.servers.values():
        server.lines = (dead,)
    world["p1-1"].knows, world["p1-1"].primary, world["p1-1"].lines = set(), None, ()
    for server in world.servers.values():
        server.knows.discard("p1-1")
    top = topology(
        *(listed(world, name) for name in world.servers), replicas=1, retire=(RetireEntry(dead.id, dead.id),)
    )
    adopted, _ = assess(world, top, rebalance=False)
    assert adopted.refusals == ()
    steps = live(world, top)
    assert kinds(steps) == ["forget"]
    assert world["p1-1"].primary == "p1"
    assert not any(server.lines for server in world.servers.values())


def test_half_of_the_primaries_or_needed_replicas_must_not_leave() -> None:
    world = running(3, 1)
    top = file(world, ("p3", "p3-1", "p1-1", "p2-1"), leave="p1 p2")
    assert shown(assess(world, top)[0].refusals) == REFUSALS["most primaries leave"]
    top = file(world, ("p1", "p2", "p3", "p2-1", "p3-1"), leave="p1-1")
    assert shown(assess(world, top)[0].refusals) == REFUSALS["a needed replica leaves"]
    assert assess(world, top, rebalance=False)[0].refusals == ()
    world = running(4, 0)
    too_many = assess(world, file(world, ["p4"], leave="p1 p2 p3")._replace(replicas=0))[0].refusals[0]
    assert too_many.hint.startswith("use two runs, and in the first, list p3 under 'nodes'")
    top = file(world, world.servers, p1=R, p2=R, p3=R)
    assert shown(assess(world, top)[0].refusals) == REFUSALS["most primaries become replicas"]
    world = running(4, 1)
    stay = [name for name in world.servers if name != "p1-1"]
    refusals = assess(world, file(world, stay, leave="p1-1", p1=P, p2=P, p3=P, p4=P))[0].refusals
    assert shown(refusals) == REFUSALS["a primary could replace the replica that leaves"]
    live(world, file(world, stay, leave="p1-1", p2=P, p3=P, p4=P)._replace(primaries=3))
    assert sorted(owners(world)) == ["p2", "p3", "p4"]


def test_an_only_primary_can_leave() -> None:
    world = running(1, 2)
    live(world, file(world, ["p1-1", "p1-2"], leave="p1"))
    assert sorted(owners(world)) == ["p1-1"]


def test_a_leaving_primary_is_succeeded_by_its_replica_that_the_file_calls_primary() -> None:
    world = running(4, 1)
    keys = {"p3": P, "p4": P, "p2_1": P, "p1_1": R, "p3_1": R, "p4_1": R}
    top = file(world, ["p3", "p4", "p1-1", "p2-1", "p3-1", "p4-1"], leave="p1 p2", **keys)
    steps = live(world, top)
    assert [step for step in steps if isinstance(step, Failover)] == [Failover("p2-1", "p2")]
    assert world["p1-1"].primary in ("p3", "p4", "p2-1")
    assert sorted(owners(world)) == ["p2-1", "p3", "p4"]


def failed_over(world: World, strays: dict[str, str]) -> None:
    """Fail over each primary in `strays` to its first replica; it comes back as a replica of another node."""
    for name in strays:
        world.do(Failover(f"{name}-1", name))
    for name, primary in strays.items():
        world[name].primary = primary


PARTS = {f"p{n}": {"slots": part} for n, part in enumerate(split_by_weight(ALL_SLOTS, [1.0] * 3), 1)}
BACK: list[Step] = [Replicate("p1", "p1-1"), Failover("p1", "p1-1")]


@pytest.mark.parametrize(
    ("keys", "strays", "steps"),
    [
        pytest.param({"p1": P, "p2": P, "p3": P}, {"p1": "p2"}, BACK, id="its successor has no role"),
        pytest.param({"p1": P, "p2": P}, {"p1": "p2"}, BACK, id="no primary with a replica is replaced"),
        pytest.param({"p1_1": R, "p2_1": R, "p3_1": R}, {"p1": "p2"}, BACK, id="only replicas have roles"),
        pytest.param(
            {f"p{n}_1": {"replica_of": f"p{n}"} for n in (1, 2, 3)}, {"p1": "p2"}, BACK, id="by replica_of"
        ),
        pytest.param(
            PARTS,
            {"p1": "p2-1", "p2": "p1-1"},
            [*BACK, Replicate("p2", "p2-1"), Failover("p2", "p2-1")],
            id="each primary goes back to its own slots",
        ),
        pytest.param(PARTS, {"p1": "p1-1"}, [Failover("p1", "p1-1")], id="in its own shard"),
        pytest.param(
            {"p1": R, "p1_1": P, "p2": P, "p3": P}, {}, [Failover("p1-1", "p1")], id="the file swaps"
        ),
        pytest.param(
            {"p1_1": {"replica_of": "p2"}, "p2_1": {"replica_of": "p1"}},
            {},
            [Replicate("p1-1", "p2"), Replicate("p2-1", "p1")],
            id="the file swaps replicas",
        ),
    ],
)
def test_roles_follow_the_file_without_moving_slots(
    keys: dict[str, dict[str, object]], strays: dict[str, str], steps: list[Step]
) -> None:
    world = running(3, 1)
    failed_over(world, strays)
    top = file(world, world.servers, **keys)
    warnings = assess(world, top, rebalance=False)[0].target.warnings
    assert ("shares-differ" in codes_of(warnings)) == (len(strays) == 2)
    assert sorted(live(world, top), key=str) == sorted(steps, key=str)


def test_a_former_primary_goes_back_to_its_own_shard_not_to_one_that_leaves() -> None:
    world = running(4, 1)
    failed_over(world, {"p1": "p4"})
    stay = [name for name in world.servers if not name.startswith("p4")]
    steps = live(world, file(world, stay, leave="p4 p4-1", p1=P))
    assert [step for step in steps if isinstance(step, Failover)] == [Failover("p1", "p1-1")]
    assert moved(steps) == 4096
    assert sorted(owners(world)) == ["p1", "p2", "p3"]


def test_a_former_primary_does_not_go_back_if_it_cannot_read_the_data() -> None:
    world = running(3, 1)
    failed_over(world, {"p1": "p2"})
    world["p1-1"].info = {"redis_version": "7.4.0"}
    top = file(world, world.servers, p1=P, p2=P, p3=P)
    assert brief(assess(world, top)[0].refusals) == ["role-out-of-reach p1 p2"]


@st.composite
def strays(draw: st.DrawFn) -> tuple[World, Topology]:
    """A cluster that matches its file except for failovers. Former primaries are replicas in any shard."""
    shards, replicas = draw(st.integers(2, 5)), draw(st.integers(1, 2))
    world = running(shards, replicas)
    heads = [f"p{n}" for n in range(1, shards + 1)]
    keys: dict[str, dict[str, object]] = {}
    for head in heads:
        keys[head] = draw(st.sampled_from([{}, P, {"slots": world[head].slots}]))
        for number in range(1, replicas + 1):
            keys[f"{head}-{number}"] = draw(st.sampled_from([{}, R, {"replica_of": head}]))
    nodes = [listed(world, name, **keys[name]) for name in draw(st.permutations(list(world.servers)))]
    failed = draw(st.lists(st.sampled_from(heads), unique=True))
    primaries = [f"{head}-1" if head in failed else head for head in heads]
    failed_over(world, {head: draw(st.sampled_from(primaries)) for head in failed})
    return world, topology(*nodes, replicas=replicas)


@pytest.mark.slow
@examples(150)
@given(strays(), st.booleans())
def test_a_rebalance_restores_roles_without_moving_slots(case: tuple[World, Topology], cut_off: bool) -> None:
    world, top = case
    shards = len(owners(world))
    steps = live(world, top, cut_off=cut_off)
    assert moved(steps) == 0
    assert len(owners(world)) == shards
    for node in top.nodes:
        if role := declared_role(node):
            assert (world[node.name].primary is None) == (role == "primary"), steps
        assert node.replica_of in (None, world[node.name].primary), steps
    followers = Counter(server.primary for server in world.servers.values() if server.primary)
    assert set(followers.values()) == {top.replicas}, steps
    assert live(world, top) == []


def test_a_replica_becomes_an_additional_primary_only_with_the_key() -> None:
    world = running(3, 1)
    top = file(world, world.servers, p1=P, p2=P, p3=P, p1_1={"slots": Slots.parse("0-99")})
    adopted, _ = assess(world, top)
    assert shown(adopted.refusals) == REFUSALS["a replica is to be one more primary"]
    adopted, _ = assess(world, top, rebalance=False)
    assert adopted.refusals == ()
    [hint] = [warning.hint for warning in adopted.target.warnings if warning.code == "failed-over"]
    assert str(hint).startswith("set 'primaries: 4' in the topology, then run")


def test_slots_stay_though_the_file_gives_them_to_a_replica() -> None:
    world = running(1, 2)
    top = file(world, world.servers, p1=P, p1_1={"slots": Slots.parse("0-8191")})
    adopted, steps = assess(world, top, rebalance=False)
    assert (adopted.refusals, steps) == ((), ())


@st.composite
def changes(draw: st.DrawFn) -> tuple[World, Topology]:
    """A cluster, and a file that removes and adds members, with weights, zones and some roles."""
    primaries, replicas = draw(st.integers(2, 5)), draw(st.integers(0, 2))
    world = running(primaries, replicas)
    shards = draw(st.lists(st.sampled_from(range(1, primaries + 1)), unique=True, max_size=primaries // 2))
    leaving = [f"p{n}" for n in shards]
    if draw(st.booleans()):
        leaving += [f"p{n}-{r}" for n in shards for r in range(1, replicas + 1)]
    add(world, *[f"n{n}" for n in range(1, draw(st.integers(0, 4)) + 1)])
    stay = [name for name in world.servers if name not in leaving]
    spelled = draw(st.booleans())
    roles = st.sampled_from([None, None, "primary", "replica"]) if spelled else st.none()
    role_of = {name: draw(roles) for name in stay}
    assume(set(role_of.values()) != {"replica"})
    heads = [name for name in stay if role_of[name] == "primary"]
    weight, zone = st.sampled_from([1.0, 2.0, 0.5]), st.sampled_from("xyz")
    nodes = []
    for name, role in role_of.items():
        primary = draw(st.sampled_from([None, *heads])) if role == "replica" else None
        keys = {"role": role} if primary is None else {"replica_of": primary}
        nodes.append(listed(world, name, weight=draw(weight), zone=draw(zone), **keys))
    if spelled or len(stay) // (1 + replicas) < primaries - len(shards):
        replicas = 0
    return world, topology(
        *nodes, replicas=replicas, retire=tuple(retire_entry(world, name) for name in leaving)
    )


@pytest.mark.parametrize("cut_off", [False, True])
def test_replicas_that_have_to_swap_primaries_in_a_ring_do_so(cut_off: bool) -> None:
    world = running(3, 1)
    zones = {"p1": "x", "p2": "y", "p3": "z", "p1-1": "x", "p2-1": "y", "p3-1": "z"}
    top = topology(*(listed(world, name, zone=zones[name]) for name in world.servers), replicas=1)
    steps = live(world, top, cut_off=cut_off)
    assert len(steps) <= 4
    replicas = [server for server in world.servers.values() if server.primary]
    assert all(zones[replica.name] != zones[replica.primary] for replica in replicas)


def test_a_rebalance_ends_though_each_run_is_killed_after_one_step() -> None:
    world = running(4, 2)
    zones = zip(world.servers, "yxyzxzzyyxzx", strict=True)
    top = topology(*(listed(world, name, zone=zone) for name, zone in zones), replicas=2)
    live(world, top, cut_off=True)


@examples(120)
@given(changes(), st.booleans())
@pytest.mark.slow
def test_a_rebalance_reaches_what_the_file_says(case: tuple[World, Topology], cut_off: bool) -> None:
    world, top = case
    adopted, _ = assess(world, top)
    if adopted.refusals:
        codes = {"retire-too-few-left", "retire-too-many", "role-out-of-reach"}
        assert {*codes_of(adopted.refusals)} <= codes
        return
    steps = live(world, top, cut_off=cut_off)
    times = Counter(slot for step in steps if isinstance(step, MoveSlots) for slot in step.slots)
    # Primaries are spread once the shards are final. A successor with another weight then gets another share.
    weights = {node.name: node.weight for node in top.nodes}
    spreading = [step for step in steps if isinstance(step, Failover) and step.spreads]
    changes_weight = any(weights[step.node] != weights[step.peer] for step in spreading)
    assert max(times.values(), default=0) <= (2 if changes_weight else 1)
    retired = {entry.name for entry in top.retire}
    assert not any(world[name].slots or world[name].knows for name in retired)
    assert not any(retired & server.knows for server in world.servers.values())
    role_of = {node.name: declared_role(node) for node in top.nodes}
    for node in top.nodes:
        role = "replica" if world[node.name].primary else "primary"
        assert node.name.startswith("n") or role_of[node.name] in (None, role), steps
        assert node.replica_of in (None, world[node.name].primary)
    for step in steps:
        if isinstance(step, Failover) and not step.spreads:
            assert step.peer in retired or role_of[step.node] or role_of[step.peer], "no reason in the file"
    primaries = [node for node in top.nodes if world[node.name].primary is None]
    for name, share in slot_shares(slots_or_weights(primaries)).items():
        assert abs(len(world[name].slots) - share) <= max(1, share * 0.02 + 1)
    assert sum(map(len, owners(world).values())) == SLOT_COUNT
    assert live(world, top) == []


@examples(300)
@given(st.one_of(strays(), changes()))
@pytest.mark.slow
def test_a_warning_names_rebalance_exactly_if_a_rebalance_has_stages(case: tuple[World, Topology]) -> None:
    world, top = case
    (plain, missing), (rebalanced, _) = assess(world, top, rebalance=False), assess(world, top)
    assume(not (plain.refusals or rebalanced.refusals or missing or top.retire))
    # Some hints name --rebalance only as the step after replacing a node or a key in the file.
    hints = [warning.hint or "" for warning in plain.target.warnings]
    named = any("--rebalance" in hint and not hint.startswith("replace ") for hint in hints)
    assert named == bool(rebalanced.stages)


def test_every_warning_of_an_interrupted_shrink_says_to_resume_it() -> None:
    world = running(6, 0)
    top = file(world, world.servers)._replace(primaries=3)
    world.do(MoveSlots("p4", "p3", world["p4"].slots.take(500)[0]))
    warnings = assess(world, top, rebalance=False)[0].target.warnings
    hints = {warning.code: warning.advice for warning in warnings}
    assert [*hints] == ["primaries-differ", "replicas-fewer"]
    assert all(hint.startswith("run 'clusterboot up TOPOLOGY --rebalance'") for hint in hints.values())


@pytest.mark.parametrize(
    ("version", "line", "has_replica", "first"),
    [
        ("valkey_version", {}, False, "forget"),
        ("redis_version", {}, False, "slots-move"),
        ("valkey_version", {"slots": Slots.parse("0")}, False, "slots-move"),
        ("valkey_version", {}, True, "slots-move"),
    ],
    ids=["replaced", "Redis", "a member lists its slots", "a member lists its replica"],
)
def test_valkey_forgets_a_dead_primary_before_the_moves_if_no_member_needs_it(
    version: str, line: dict[str, object], has_replica: bool, first: str
) -> None:
    world = running(3, 0)
    dead = world.peer("p1", "p2")._replace(id="d" * 40, port=7009, flags=frozenset({"master", "fail"}))
    dead = dead._replace(slots=NO_SLOTS, connected=False)
    replica = dead._replace(id="e" * 40, port=7010, flags=frozenset({"slave", "fail"}), primary_id=dead.id)
    for server in world.servers.values():
        server.info, server.lines = {version: "9.1.2"}, (dead,)
    world["p3"].lines = (dead._replace(**line), *([replica] if has_replica else []))
    top = file(world, world.servers, p1={"weight": 2})
    adopted, _ = assess(world, top._replace(replicas=0, retire=(RetireEntry(dead.id, dead.id),)))
    assert [stage[0].kind for stage in adopted.stages] == [first, *{"forget", "slots-move"} - {first}]
