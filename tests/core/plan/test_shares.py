"""Which slots move: the fewest that reach the topology's shares, and the same rest after a partial run."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, split_by_weight, union
from clusterboot.core.goal.differences import share_warnings
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.shares import (
    TOLERANCE_PERCENT,
    SlotsOrWeights,
    plan_moves,
    slot_shares,
    slots_or_weights,
)
from clusterboot.core.plan.steps import MoveSlots
from tests.core.plan.samples import Owned, after
from tests.models.world import examples, node, slots, topology


@st.composite
def clusters(draw: st.DrawFn) -> tuple[Owned, SlotsOrWeights]:
    """Owners of all slots, some retiring, and what the remaining ones want. Some own no slots."""
    names = [f"n{number}" for number in range(draw(st.integers(2, 7)))]
    order = draw(st.permutations(names))
    owned = dict.fromkeys(order, NO_SLOTS)
    if draw(st.booleans()):
        # As fresh nodes start, or a little off.
        weights = [draw(st.sampled_from([0, 1, 1, 1.01, 1.03, 2])) for _ in names]
        weights[0] = weights[0] or 1
        owned |= dict(zip(order, split_by_weight(ALL_SLOTS, weights), strict=True))
    else:
        cuts = sorted(draw(st.lists(st.integers(1, SLOT_COUNT - 1), max_size=12, unique=True)))
        for low, high in zip([0, *cuts], [*cuts, SLOT_COUNT], strict=True):
            name = draw(st.sampled_from(names))
            owned[name] |= Slots(((low, high - 1),))
    staying = [name for name in order if draw(st.integers(0, 3))] or [names[0]]
    wants: dict[str, Slots | float] = {}
    free = ALL_SLOTS
    for name in staying:
        if name != staying[-1] and not draw(st.integers(0, 4)):
            low = draw(st.integers(0, SLOT_COUNT - 1))
            given = Slots(((low, min(SLOT_COUNT - 1, low + draw(st.integers(0, 3000)))),)) & free
            wants[name] = given
            free -= given
        else:
            wants[name] = draw(st.sampled_from([1, 1.0, 1.01, 0.5, 2, 3.7, 100]))
    return owned, wants


def explicit(wants: SlotsOrWeights) -> Slots:
    return union(want for want in wants.values() if isinstance(want, Slots))


def deltas(steps: Sequence[MoveSlots]) -> dict[int, tuple[str, str]]:
    """The source and target of each slot that moves."""
    ways = {slot: (step.node, step.peer) for step in steps for slot in step.slots}
    assert len(ways) == sum(len(step.slots) for step in steps), "a slot moves once"
    return ways


def near(have: int, share: int) -> bool:
    return bool(have) and abs(have - share) <= max(1, share * TOLERANCE_PERCENT / 100)


def part(data: st.DataObject, steps: Sequence[MoveSlots]) -> list[MoveSlots]:
    """Any slots from any steps, because sources work in parallel and a run may be killed at any time."""
    done = []
    for step in steps:
        low = data.draw(st.integers(0, len(step.slots)))
        high = data.draw(st.integers(low, len(step.slots)))
        some = step.slots.take(high)[0] - step.slots.take(low)[0]
        if some:
            done.append(MoveSlots(step.node, step.peer, some))
    return done


@examples(60)
@given(clusters())
def test_after_the_moves_every_primary_has_its_slots(case: tuple[Owned, SlotsOrWeights]) -> None:
    owned, wants = case
    steps, share = plan_moves(owned, wants), slot_shares(wants)
    end = after(owned, steps)
    assert union(end.values()) == ALL_SLOTS
    assert list(share) == list(wants)
    assert sum(share.values()) == SLOT_COUNT
    for name in owned:
        want = wants.get(name, NO_SLOTS)
        if isinstance(want, Slots):
            assert end[name] == want
        elif not near(len(owned[name] - explicit(wants)), share[name]):
            assert abs(len(end[name]) - share[name]) <= 4, "a remainder from rounding is not moved"
        else:
            assert near(len(end[name]), share[name])
    assert plan_moves(end, wants) == (), "nothing is left to do"
    exact = after(owned, plan_moves(owned, wants, tolerance=0))
    assert {name: len(exact[name]) for name in wants} == share


@examples(60)
@given(clusters(), st.sampled_from([0, TOLERANCE_PERCENT]))
def test_no_fewer_slots_could_move(case: tuple[Owned, SlotsOrWeights], tolerance: int) -> None:
    """A node that ends up with more must receive slots, and an explicit slot must reach its node."""
    owned, wants = case
    steps = plan_moves(owned, wants, tolerance)
    end = after(owned, steps)
    pool = explicit(wants).complement()
    least = sum(max(0, len(owned[name] & pool) - len(end[name] & pool)) for name in owned)
    least += sum(len(want - owned[name]) for name, want in wants.items() if isinstance(want, Slots))
    assert sum(len(step.slots) for step in steps) == least
    if tolerance:
        assert least <= sum(len(step.slots) for step in plan_moves(owned, wants, 0))


@pytest.mark.slow
@examples(60)
@given(clusters(), st.data())
def test_a_new_plan_moves_no_slot_again(case: tuple[Owned, SlotsOrWeights], data: st.DataObject) -> None:
    """A run may finish sooner within the tolerance. No target becomes a source, and no source a target."""
    owned, wants = case
    moved: dict[int, tuple[str, str]] = {}
    for _ in range(data.draw(st.integers(1, 3))):
        done = part(data, plan_moves(owned, wants))
        assert not moved.keys() & deltas(done).keys()
        moved |= deltas(done)
        owned = after(owned, done)
    again = deltas(plan_moves(owned, wants))
    assert not moved.keys() & again.keys()
    given = set(explicit(wants))
    ways = {way for slot, way in (moved | again).items() if slot not in given}
    assert not {giver for giver, _ in ways} & {taker for _, taker in ways}


@pytest.mark.parametrize("count", [1, 3, 7, 100, 333, 1000, 1999])
@pytest.mark.parametrize("weights", [[1.0], [1.0, 2.0], [0.5, 1.25, 3.0]])
@pytest.mark.slow
def test_slots_of_fresh_nodes_do_not_move(count: int, weights: list[float]) -> None:
    """They are cut where the running sum is rounded, so they may differ by one from the share."""
    file = topology(*(node(f"n{number}", weight=weights[number % len(weights)]) for number in range(count)))
    owned = {name: spot.slots for name, spot in place_nodes(file).places.items()}
    assert plan_moves(owned, slots_or_weights(file.nodes)) == ()
    assert not [*share_warnings(owned, slots_or_weights(file.nodes))]


def three(**more: Slots) -> Owned:
    return {"a": slots("0-5460"), "b": slots("5461-10922"), "c": slots("10923-16383"), **more}


GIVEN: SlotsOrWeights = {"a": slots("0-99,16000-16383"), "b": 1, "c": 1}


@pytest.mark.parametrize(
    ("owned", "wants", "expected"),
    [
        (three(d=NO_SLOTS), dict.fromkeys("abcd", 1.0), "a d 4096-5460, b d 9557-10922, c d 15019-16383"),
        (three(), dict.fromkeys("ab", 1.0), "c a 13653-16383, c b 10923-13652"),
        (three(), GIVEN, "a b 2973-5460, a c 100-2972, c a 16000-16383"),
        (three(), {"a": NO_SLOTS, "b": 1.0, "c": 1.0}, "a b 2731-5460, a c 0-2730"),
        # An empty primary gets even a single slot, and keeps one too many.
        ({"a": ALL_SLOTS, "b": NO_SLOTS}, {"a": 1000.0, "b": 0.06}, "a b 16383"),
        ({"a": slots("0-16381"), "b": slots("16382-16383")}, {"a": 1000.0, "b": 0.06}, ""),
    ],
)
def test_the_highest_slots_of_a_giver_move_in_order(
    owned: Owned, wants: SlotsOrWeights, expected: str
) -> None:
    assert ", ".join(f"{step.node} {step.peer} {step.slots}" for step in plan_moves(owned, wants)) == expected


def resized(owned: Owned, count: int) -> tuple[Owned, tuple[MoveSlots, ...]]:
    wants = {f"n{number}": 1.0 for number in range(count)}
    owned = {**dict.fromkeys(wants, NO_SLOTS), **owned}
    steps = plan_moves(owned, wants)
    return {name: slots for name, slots in after(owned, steps).items() if slots}, steps


def fresh(count: int) -> Owned:
    return {f"n{number}": slots for number, slots in enumerate(split_by_weight(ALL_SLOTS, [1] * count))}


@pytest.mark.parametrize("count", [3, 5, 6, 50])
def test_doubling_splits_each_range_in_two(count: int) -> None:
    end, steps = resized(fresh(count), 2 * count)
    assert len(steps) == count
    assert {len(slots.ranges) for slots in end.values()} == {1}


@pytest.mark.parametrize("counts", [[6], [4], [5], [9], [4, 5, 6, 5, 4]])
def test_undoing_a_resize_restores_the_ranges(counts: list[int]) -> None:
    owned = fresh(3)
    for count in (*counts, 3):
        owned, _ = resized(owned, count)
    assert owned == fresh(3)


def test_the_neighbors_of_a_retiring_primary_extend_their_ranges() -> None:
    end = after(three(), plan_moves(three(), {"a": 1, "c": 1}))
    assert (str(end["a"]), str(end["c"])) == ("0-8191", "8192-16383")


@pytest.mark.parametrize(("before", "count"), [(3, 4), (3, 6), (6, 3)])
def test_an_interrupted_resize_ends_with_as_few_ranges(before: int, count: int) -> None:
    start, _ = resized(fresh(3), before)
    end, steps = resized(start, count)
    done = [MoveSlots(step.node, step.peer, step.slots.take(1000)[1]) for step in steps[1:]]
    resumed, _ = resized(after({**dict.fromkeys(end, NO_SLOTS), **start}, done), count)
    assert [len(slots.ranges) for slots in resumed.values()] == [len(slots.ranges) for slots in end.values()]


def test_single_slots_in_a_balanced_cluster_stay_until_it_is_resized() -> None:
    ranges = ["0-2730", "5461-8190", "10923-13653", "2731-5460,10922", "8192-10921", "8191,13654-16383"]
    owned = {f"n{number}": slots(text) for number, text in enumerate(ranges)}
    assert resized(owned, 6) == (owned, ())
    assert {len(slots.ranges) for slots in resized(owned, 3)[0].values()} == {1}


def test_shares_are_as_on_fresh_nodes() -> None:
    assert slot_shares({"b": 1, "a": 1.0, "c": 1}) == {"b": 5461, "a": 5462, "c": 5461}
    wants = slots_or_weights(
        (node("a", slots=slots("0-8191")), node("b"), node("c", weight=3.0), node("d", slots=NO_SLOTS))
    )
    assert slot_shares(wants) == {"a": 8192, "b": 2048, "c": 6144, "d": 0}


def test_primaries_within_two_percent_of_their_share_are_left_alone() -> None:
    """Of 4,096 slots that is 81. Primaries further off get slots from any surplus, furthest first."""
    sizes = {"a": 4096 + 81, "b": 4096 - 81, "c": 4096 + 30, "d": 4096 - 30}
    owned = dict(zip(sizes, split_by_weight(ALL_SLOTS, list(sizes.values())), strict=True))
    wants = dict.fromkeys("abcd", 1.0)
    assert plan_moves(owned, wants) == ()
    sizes |= {"b": 4096 - 91, "d": 4096 - 20}
    owned = dict(zip(sizes, split_by_weight(ALL_SLOTS, list(sizes.values())), strict=True))
    assert [(step.node, step.peer, len(step.slots)) for step in plan_moves(owned, wants)] == [
        ("a", "b", 81),
        ("c", "b", 10),
    ]


def test_invalid_owners_and_wants_raise_value_error() -> None:
    with pytest.raises(ValueError, match="one owner"):
        plan_moves({"a": slots("0-5")}, {"a": 1})
    with pytest.raises(ValueError, match="one owner"):
        plan_moves({"a": ALL_SLOTS, "b": slots("7")}, {"a": 1})
    with pytest.raises(ValueError, match="no primary can be given 16284 of the slots"):
        plan_moves({"a": ALL_SLOTS}, {"a": slots("0-99")})
    with pytest.raises(ValueError, match=r"\['c'\]"):
        plan_moves({"a": ALL_SLOTS}, {"a": 1, "c": 1})


def test_the_warning_about_shares_names_the_differences_and_the_flag() -> None:
    assert not [*share_warnings(three(), dict.fromkeys("abc", 1.0))]
    (problem,) = share_warnings(three(d=NO_SLOTS), dict.fromkeys("abcd", 1.0))
    assert (problem.code, problem.node) == ("shares-differ", "a")
    assert problem.message == (
        "slot distribution differs from the topology: a has 5461 slots instead of 4096, b has 5462 slots "
        "instead of 4096, c has 5461 slots instead of 4096 and d has 0 slots instead of 4096."
    )
    assert "--rebalance" in (problem.hint or "")
    swapped = {"a": slots("0-8191"), "b": slots("8192-16383")}
    (problem,) = share_warnings(swapped, {"a": slots("8192-16383"), "b": slots("0-8191")})
    assert (
        "a has 8192 slots meant for other nodes and b has 8192 slots meant for other nodes."
        in problem.message
    )
