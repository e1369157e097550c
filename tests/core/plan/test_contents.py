"""Which slots move, based on their contents: only a primary's excess leaves it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, SLOT_COUNT, Slots, split_by_weight
from clusterboot.core.nodes.views import View
from clusterboot.core.plan.contents import (
    BalanceTotals,
    SlotUsage,
    balance_totals,
    moves_by_contents,
    no_stats_refusal,
    oversized_slots,
    stats_on_value,
)
from clusterboot.core.plan.steps import Failover, MoveSlots, Replicate
from clusterboot.errors import Exit
from clusterboot.topology.model import Balance
from tests.core.plan.samples import after
from tests.models.world import examples, slots

Owned = dict[str, Slots]
Weights = dict[str, float]


@st.composite
def loaded(draw: st.DrawFn) -> tuple[Owned, Weights, SlotUsage]:
    """Owners of all slots, some retiring or new, and slots of which a few hold nearly everything."""
    chance = Random(draw(st.integers(0, 2**32)))
    count = draw(st.integers(2, 9))
    names = [f"n{number}" for number in range(count)]
    weights = {name: draw(st.sampled_from([1.0, 1.0, 1.0, 0.5, 2.0])) for name in names}
    newcomers = draw(st.sampled_from([0, 0, 1, count // 2]))
    begin = [0.0] * newcomers + [weights[name] for name in names[newcomers:]]
    owned = dict(zip(names, split_by_weight(ALL_SLOTS, begin), strict=True))
    if draw(st.booleans()):  # scattered by earlier moves
        for _ in range(40):
            giver, taker = chance.sample(names[newcomers:] * 2, 2)
            low = chance.randrange(SLOT_COUNT)
            some = owned[giver] & Slots(((low, min(SLOT_COUNT - 1, low + chance.randrange(200))),))
            if giver != taker and some != owned[giver]:
                owned[giver] -= some
                owned[taker] |= some
    for name in draw(st.sampled_from([[], [], names[-1:], [names[0], names[-1]]])):
        if len(weights) > newcomers + 1:
            del weights[name]
    usual = draw(st.sampled_from([0, 10, 1000]))
    sizes = {slot: chance.randrange(usual) for slot in range(SLOT_COUNT)} if usual else {}
    for _ in range(draw(st.sampled_from([0, 3, 60, 1000]))):
        size = int(10_000 * chance.paretovariate(1.2))
        sizes[chance.randrange(SLOT_COUNT)] = size
    by = draw(st.sampled_from(["keys", "memory", "load"]))
    other = {slot: chance.randrange(1, 1000) for slot in sizes}
    return (
        owned,
        weights,
        SlotUsage(
            by,
            keys=sizes if by == "keys" else other,
            memory=sizes if by == "memory" else other,
            load=sizes if by == "load" else {},
        ),
    )


def parts(owned: Owned, weights: Weights, contents: SlotUsage) -> dict[str, float]:
    """Each remaining primary's data as a multiple of its share."""
    whole = contents.total(ALL_SLOTS) / sum(weights.values())
    return {name: contents.total(owned[name]) / (whole * weight) for name, weight in weights.items()}


@examples(300)
@given(loaded())
@pytest.mark.slow
def test_only_the_excess_of_a_primary_leaves_it(cluster: tuple[Owned, Weights, SlotUsage]) -> None:
    owned, weights, contents = cluster
    if not contents.total(ALL_SLOTS):
        return
    steps = moves_by_contents(owned, weights, contents)
    ends = after(owned, steps)
    assert len({(step.node, step.peer) for step in steps}) == len(steps)
    assert {name for name, slots in ends.items() if slots} == weights.keys()

    # No primary ends up fuller than the fullest was, or than an indivisible slot makes it.
    was, now = parts(owned, weights, contents), parts(ends, weights, contents)
    whole = contents.total(ALL_SLOTS) / sum(weights.values())
    leavers = owned.keys() - weights.keys()
    biggest = max(contents.sizes.values())
    if not leavers:
        assert max(now.values()) <= max(was.values()) + 1e-9
    assert max(now.values()) <= max(1.2, *was.values(), 1 + biggest / (whole * min(weights.values())))

    # Each primary gives up its excess, and at most one slot more. It may also make room for big slots.
    big_size = 0.05 * whole * min(weights.values())  # as in the planner: 5% of the smallest share
    big_slots = Slots.from_numbers(slot for slot, size in contents.sizes.items() if size >= big_size)
    for name, before in owned.items():
        given_away = contents.total(before - ends[name])
        held = contents.total(before | (ends[name] & big_slots))
        share = whole * weights.get(name, 0)
        assert given_away <= max(0, held - share) + biggest

    assert not moves_by_contents(ends, weights, contents)


def test_a_small_new_primary_gets_slots_although_all_keys_are_in_slots_too_big_for_it() -> None:
    owned = dict(zip("abcdef", split_by_weight(ALL_SLOTS, [0.0, *[1.0] * 5]), strict=True))
    weights = {**dict.fromkeys(owned, 1.0), "a": 0.5}
    usage = SlotUsage("keys", {3358: 11_000, 4218: 40_000, 15536: 59_000})
    ends = after(owned, moves_by_contents(owned, weights, usage))
    assert all(ends.values())
    assert not moves_by_contents(ends, weights, usage)


def test_a_primary_makes_room_for_a_slot_that_is_too_big_for_the_others() -> None:
    owned = dict(zip("abc", split_by_weight(ALL_SLOTS, [0.0, 2.0, 1.0]), strict=True))
    usage = SlotUsage("keys", {1290: 18_000, 2000: 16_000, 12821: 21_000})
    ends = after(owned, moves_by_contents(owned, {"a": 1.0, "b": 2.0, "c": 1.0}, usage))
    assert [usage.total(ends[name]) for name in "abc"] == [18_000, 21_000, 16_000]


def three(*sizes: int) -> tuple[Owned, Weights, SlotUsage]:
    """Three primaries with a third of the slots each, and these sizes spread over the slots of each."""
    owned = dict(zip("abc", split_by_weight(ALL_SLOTS, [1.0] * 3), strict=True))
    spread = {slot: size for name, size in zip("abc", sizes, strict=True) for slot in owned[name]}
    return owned, dict.fromkeys("abc", 1.0), SlotUsage("memory", {}, spread)


@pytest.mark.parametrize(
    ("by", "sizes", "moves"),
    [
        ("memory", (109, 100, 91), False),
        ("keys", (112, 94, 94), True),
        ("memory", (106, 106, 88), True),
        ("load", (118, 91, 91), False),
        ("load", (122, 89, 89), True),
    ],
)
@pytest.mark.slow
def test_moves_begin_where_a_primary_is_far_off_its_share(
    by: Balance, sizes: Sequence[int], moves: bool
) -> None:
    owned, weights, contents = three(*sizes)
    same = SlotUsage(by, contents.memory, contents.memory, contents.memory)
    steps = moves_by_contents(owned, weights, same)
    assert bool(steps) == moves
    if moves:
        assert max(parts(after(owned, steps), weights, same).values()) < 1.05


def test_of_equal_runs_the_one_with_fewer_ranges_moves() -> None:
    owned, weights, contents = three(150, 100, 50)
    [step] = moves_by_contents(owned, weights, contents)
    assert (step.node, step.peer, len(step.slots.ranges)) == ("a", "c", 1)
    assert step.slots.ranges[0][0] == 0  # a has no slots next to the last slots of c


@pytest.mark.slow
def test_slots_with_much_load_and_little_data_go_first() -> None:
    owned, weights, _ = three(0, 0, 0)
    load = dict.fromkeys(range(SLOT_COUNT), 1) | dict.fromkeys(range(1000, 1100), 40)
    memory = dict.fromkeys(range(SLOT_COUNT), 10) | dict.fromkeys(range(1000, 1050), 9_000)
    contents = SlotUsage("load", {}, memory, load)
    steps = moves_by_contents(owned, weights, contents)
    assert max(parts(after(owned, steps), weights, contents).values()) <= 1.05
    assert {slot for step in steps for slot in step.slots if slot < 5461}.isdisjoint(range(1000, 1050))


def test_a_slot_that_is_more_than_a_share_stays_alone_and_is_reported() -> None:
    owned, weights, contents = three(1000, 1000, 1000)
    contents = contents._replace(memory={**contents.memory, 5: 20_000_000, 9: 6_000_000})
    ends = after(owned, moves_by_contents(owned, weights, contents))
    has = {name: contents.total(slots) for name, slots in ends.items()}
    assert has["a"] == pytest.approx(20_000_000, rel=0.01)
    assert has["b"] == pytest.approx(has["c"], rel=0.06)
    assert oversized_slots(weights.values(), contents) == [5]


@pytest.mark.parametrize(
    "big",
    [
        # Small slots alone would fill the others, and leave both here.
        {1: 74, 2: 77},
        # The second slot would not leave on account of the first one's share.
        {1: 500, 2: 117},
    ],
)
def test_of_two_big_slots_one_leaves(big: Mapping[int, int]) -> None:
    owned = dict(zip("abcd", split_by_weight(ALL_SLOTS, [1.0] * 4), strict=True))
    weights = dict.fromkeys(owned, 1.0)
    sizes = dict.fromkeys(range(SLOT_COUNT), 10) | {slot: 1000 * size for slot, size in big.items()}
    contents = SlotUsage("memory", {}, sizes)
    ends = after(owned, moves_by_contents(owned, weights, contents))
    assert len({name for name, slots in ends.items() if slots & Slots(((1, 2),))}) == 2
    best = max(1, 4 * max(sizes.values()) / sum(sizes.values()))
    assert max(parts(ends, weights, contents).values()) < 1.06 * best


def test_tiny_improvements_do_not_move_slots() -> None:
    owned, weights, _ = three(0, 0, 0)
    sizes = {1: 560, 2: 560, 3: 10, 6000: 465, 7000: 465, 11000: 470, 12000: 470}
    assert moves_by_contents(owned, weights, SlotUsage("memory", {}, sizes)) == ()


def test_empty_slots_are_spread_too() -> None:
    owned = {"new": NO_SLOTS, **three(0, 0, 0)[0]}
    ends = after(owned, moves_by_contents(owned, dict.fromkeys(owned, 1.0), SlotUsage("keys", {16000: 7})))
    assert {name: len(slots) for name, slots in ends.items() if name != "c"} == pytest.approx(
        dict.fromkeys(("new", "a", "b"), SLOT_COUNT / 3), rel=0.06
    )
    assert 16000 in ends["c"]


def test_primaries_can_leave_even_if_one_slot_has_everything() -> None:
    owned = dict(zip("abcd", split_by_weight(ALL_SLOTS, [1.0] * 4), strict=True))
    ends = after(
        owned, moves_by_contents(owned, {"b": 1.0, "c": 1.0}, SlotUsage("memory", {}, {5000: 10**9}))
    )
    assert {name for name, slots in ends.items() if slots} == {"b", "c"}


def test_a_replica_that_takes_over_has_what_its_primary_had() -> None:
    owned, _, _ = three(0, 0, 0)
    steps = [Failover("a-1", "a"), MoveSlots("a-1", "b", slots("0"))]
    change = balance_totals(owned, steps, SlotUsage("keys", {0: 5, 1: 7}))
    assert change.after == {"a-1": 7, "b": 5, "c": 0}


def test_the_contents_of_each_primary_before_and_after_moves() -> None:
    owned, _, _ = three(0, 0, 0)
    contents = SlotUsage("keys", {0: 5, 1: 7, 16383: 1})
    steps = [Replicate("d", "a"), MoveSlots("a", "b", slots("0")), MoveSlots("c", "a", slots("16383"))]
    assert balance_totals(owned, steps, contents) == BalanceTotals(
        "keys", {"a": 12, "b": 0, "c": 1}, {"a": 8, "b": 5, "c": 0}
    )


@pytest.mark.parametrize(
    ("kind", "version", "word"),
    [
        *(("redis", (8, 0), ""), ("redis", (8, 2), "yes"), ("redis", (8, 6), "cpu")),
        *(("valkey", (7, 2), ""), ("valkey", (8, 0), "yes"), ("valkey", (9, 1), "yes")),
    ],
)
def test_load_is_counted_since_redis_8_2_and_valkey_8_0(
    kind: str, version: tuple[int, int], word: str
) -> None:
    fields = {f"{kind}_version": f"{version[0]}.{version[1]}.0"}
    view = View("a", "", (), {"redis_version": "7.2.4", "server_name": kind, **fields})
    assert stats_on_value(view) == word
    problem = no_stats_refusal(view)
    assert (problem.code, problem.exit, "permission to" in problem.message) == (
        *("load-not-counted", Exit.REFUSED),
        bool(word),
    )
