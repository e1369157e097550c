"""How open slots are handled, case by case: a small table of views and the resulting actions."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.open_slots import (
    Settlement,
    confirmed_stale_slots,
    disputed_slots,
    move_state,
    open_slots,
    plan_settlement,
    stale_open_slots,
)
from tests.models.world import slots as s

IDS = {name: name * 40 for name in "abcdef"}


def views(text: str) -> Views:
    """Nodes with their slots and marks, as in "a 0-9 7->b | b 10-19 7-<a". Names stand for IDs.

    `@5` is an epoch (default 1), `>a` a primary, `!` a former replica, and `v8.6.0` a version. `a=0-6,8-9`
    gives a's slots as this node lists them, if that differs from what a reports.
    """
    nodes = {name: words for name, *words in map(str.split, text.split(" | "))}
    made = {}
    for name, words in nodes.items():
        version = next((word[1:] for word in words if word[0] == "v"), "8.2.0")
        info = {
            "role": "master",
            "second_repl_offset": "7" if "!" in words else "-1",
            "redis_version": version,
        }
        made[name] = View(name, "10.0.0.1", parse_nodes(_lines(name, nodes)), info)
    return Views(made)


def _lines(lister: str, nodes: dict[str, list[str]]) -> str:
    """What one node answers to CLUSTER NODES."""
    listed = {word[0]: word[2:].split(",") for word in nodes[lister] if "=" in word}
    lines = []
    for name in sorted({*nodes, *listed}):
        words = nodes.get(name, [])
        primary, epoch = (next((w[1:] for w in words if w[0] == sign), "") for sign in ">@")
        flags = ("myself," if name == lister else "") + ("slave" if primary else "master")
        served = listed.get(name) or [word for word in words if re.fullmatch(r"[\d-]+", word)]
        opened = [f"[{w[:-1]}-{IDS[w[-1]]}]" for w in words if re.match(r"\d+-[<>]", w) and name == lister]
        fields = [IDS[name], "10.0.0.1:7001@17001", flags, IDS.get(primary, "-"), "0", "0", epoch or "1"]
        lines.append(" ".join([*fields, "connected", *served, *opened]))
    return "\n".join(lines)


def counted(text: str) -> dict[str, dict[int, int]]:
    """Key counts by node and slot. "a7 b8*3" is one key in slot 7 of a, and three in slot 8 of b."""
    keys: dict[str, dict[int, int]] = {}
    for name, slot, count in re.findall(r"(\w)(\d+)(?:\*(\d+))?", text):
        keys.setdefault(name, {})[int(slot)] = int(count or 1)
    return keys


def described(settlement: Settlement) -> str:
    """The actions, as in "tell b c 7, move a b 8" (tell b that c serves 7). `left` names whose keys count."""
    names = {node_id: name for name, node_id in IDS.items()}
    assert not settlement.problems
    return ", ".join(
        (
            *(f"give {step.node} {step.slots}" for step in settlement.add_slots),
            *(f"tell {step.node} {names[step.owner_id]} {step.slots}" for step in settlement.set_owners),
            *(f"left {step.node} {''.join(step.valid_on)} {step.slots}" for step in settlement.leftovers),
            *(f"clear {step.node} {step.slots}" for step in settlement.set_stable),
            *(f"move {step.node} {step.peer} {step.slots}" for step in settlement.moves),
        )
    )


# What the nodes report, the keys that they have, and the actions.
CASES = [
    # Nothing is open.
    ("a 0-9 | b 10-19", "", ""),
    # Both ends are marked.
    ("a 0-9 7->b 8->b | b 10-19 7-<a 8-<a | c 20-29", "a7 b7", "move a b 7-8"),
    # Both ends are marked, nothing has moved, and the target would not read it.
    ("a 0-9 7->b v8.6.0 | b 10-19 7-<a", "a7", "clear b 7, clear a 7"),
    # Only the target is marked, and nothing has moved.
    ("a 0-9 | b 10-19 7-<a", "a7", "clear b 7"),
    # Only the target is marked, and has keys: the source has failed over and back.
    ("a 0-9 | b 10-19 7-<a", "a7 b7", "move a b 7"),
    # A mark names a third node: copies that were being deleted.
    ("a 0-9 | b 10-19 7-<c | c 20-29", "a7 b7", "left b a 7, clear b 7"),
    # No mark, and both were promoted: both ends have failed over.
    ("a 0-9 ! | b 10-19 !", "a7 b7", "move a b 7"),
    # No mark, and one was promoted: a copy.
    ("a 0-9 | b 10-19 !", "a7 b7", "left b a 7"),
    # Unassigned slots go to the node that has most of their keys.
    ("a 0-9 | b 10-19", "a25*3 b25*1", "give a 25, tell b a 25, left b a 25"),
    # SETSLOT NODE has reached the source only.
    (
        "a 0-6 8-9 b=7,10-19 | b 10-19 7-<a a=0-9 | c 20-29 a=0-9",
        "b7",
        "give b 7, tell c b 7, clear b 7",
    ),
    # The same without a key.
    ("a 0-6 8-9 b=7,10-19 | b 10-19 7-<a a=0-9", "", "give b 7, clear b 7"),
    # The same, and the target has lost its mark.
    ("a 0-6 8-9 b=7,10-19 | b 10-19 a=0-9", "b7", "give b 7"),
    # The same, and the source has keys again after a failover, so the move continues.
    ("a 0-6 8-9 b=7,10-19 | b 10-19 7-<a a=0-9", "a7 b7*3", "give a 7, move a b 7"),
    # Only the source is marked, and nothing has moved.
    ("a 0-9 7->b | b 10-19", "a7", "clear a 7"),
    # Only the source is marked, and the target has keys.
    ("a 0-9 7->b | b 10-19", "b7", "move a b 7"),
    # The source failed over: the target still lists the dead one.
    ("a >c | b 10-19 7-<a a=7 c=0-6,8-9 | c 0-9 @5", "b7 c7", "tell b c 7, move c b 7"),
    # The source failed over before a key had moved.
    ("a >c | b 10-19 7-<a a=7 c=0-6,8-9 | c 0-9 @5", "c7", "tell b c 7, clear b 7"),
    # The target failed over: its replica has the keys and no mark.
    ("a 0-9 7->b | b >c | c 10-19 @5", "a7 c7", "move a c 7"),
    # The target failed over before a key had moved.
    ("a 0-9 7->b | b >c | c 10-19 @5", "a7", "clear a 7"),
    # The target is no longer listed, but a primary has the keys.
    ("a 0-9 7->f | c 10-19 @5", "a7 c7", "move a c 7"),
    # The target serves the slot, and the others have not heard.
    ("a 0-9 7->b b=10-19 | b 7 10-19 @5 a=0-6,8-9 | c 20-29 a=0-9 b=10-19", "b7", "tell a b 7, tell c b 7"),
    # The owner still has its mark as a target.
    ("a 0-6 | b 7 10-19 7-<a @5", "b7", "clear b 7"),
    # A source has its mark, and gave the slot away.
    ("a 0-6 7->b | b 7 10-19 @5", "b7", "tell a b 7"),
    # Another node imports as well, without keys.
    ("a 0-9 7->b | b 10-19 7-<a | c 7-<a", "b7", "clear c 7, move a b 7"),
    # A former replica of the target has keys too.
    ("a 0-9 7->b | b 10-19 7-<a | c 20-29 @5", "a7 b7 c7", "left c ab 7, move a b 7"),
    # One more node imports, and has keys.
    (
        "a 0-9 7->b 8->b | b 7-<a 8-<a | c 7-<a 8-<a",
        "b7 b8 c7 c8",
        "left c ab 7-8, clear c 7-8, move a b 7-8",
    ),
    # The target has no keys, but a node outside the move does.
    ("a 0-9 7->b | b 7-<a | c 10-19", "c7", "left c a 7, move a b 7"),
    # A source has its mark and keys, and gave the slot away.
    ("a 0-6 7->b | b 7 @5", "a7 b7", "tell a b 7, left a b 7"),
    # No slot is open, and a node without slots has keys.
    ("a 0-9 | b 10-19 | c", "a7 c7 c12", "left c a 7, left c b 12"),
    # A Valkey replica repeats its primary's marks.
    ("a 0-9 7->b | b 10-19 7-<a | c 7->b >a", "", "move a b 7"),
    # A replica keeps marks that its primary no longer has.
    ("a 0-9 | b 10-19 | c 7->b 8-<b >a", "a7", "clear a 7-8"),
    # A replica keeps the mark of a slot that is now moving to its primary.
    ("a 0-9 7->b | b 10-19 | c 7->a >b", "b7", "move a b 7"),
]


@pytest.mark.parametrize(("nodes", "keys", "expected"), CASES)
def test_open_and_disputed_slots_are_settled(nodes: str, keys: str, expected: str) -> None:
    assert described(plan_settlement(views(nodes), counted(keys))) == expected


UNCLEAR = "It is unclear which keys are valid, because b and c also hold some."


@pytest.mark.parametrize(
    ("nodes", "keys", "code", "message"),
    [
        (
            *("a 0-9 | b 7-<f 8-<f | c 7-<f 8-<f", "b7 b8 c7 c8", "open-slot-unclear"),
            f"Slots 7-8 are open from an unfinished move off a. {UNCLEAR}",
        ),
        (
            *("a 0-9 7->f | b 10-19 | c 20-29", "b7 c7", "open-slot-unclear"),
            f"Slot 7 is open from an unfinished move off a. {UNCLEAR}",
        ),
        (
            *("a 0-9 7->f | b 10-19", "a7", "open-slot-lost"),
            f"Slot 7 is open from an unfinished move from a to node {'f' * 40}, which is gone. Any keys that "
            "were already moved exist only on that node.",
        ),
        (
            *("a 0-6 | b 10-19 7-<f", "", "open-slot-unclear"),
            f"Slot 7 is open from an unfinished move, and no node serves it. {'f' * 40} may have the keys "
            "but does not answer.",
        ),
        (
            *("a 0-9 7->b v8.6.0 | b 10-19 7-<a", "a7 b7", "versions-cannot-move"),
            "slots cannot move from a to b: redis 8.2.0 cannot read the data format of redis 8.6.0.",
        ),
    ],
)
def test_slots_whose_keys_are_unclear_are_refused(nodes: str, keys: str, code: str, message: str) -> None:
    settlement = plan_settlement(views(nodes), counted(keys))
    assert [(problem.code, problem.message) for problem in settlement.problems] == [(code, message)]
    assert all(problem.hint for problem in settlement.problems)


def test_a_slot_without_owner_waits_for_nodes_that_may_have_its_keys() -> None:
    for listed, keys, heir in (("a 0-6 7->b f=7 | b 10-19", "", "a"), ("a 0-6 f=7 | b 7-<a", "b7", "b")):
        (problem,) = plan_settlement(views(listed), counted(keys)).problems
        assert (problem.node, problem.peer) == (heir, IDS["f"])
        assert f"'CLUSTER SETSLOT n NODE {IDS[heir]}'" in str(problem.server_steps)
    # A replica that is about to be elected gets them all.
    assert described(plan_settlement(views("a 0-9 f=20-29 | b 10-19 f=20-29"), {})) == ""


def test_an_old_owner_that_still_claims_a_slot_is_told_but_gets_no_keys() -> None:
    disputed = views("a 0-9 b=10-19 | b 7 10-19 @5 a=0-6,8-9")
    assert not open_slots(disputed)
    assert disputed_slots(disputed) == s("7")
    assert described(plan_settlement(disputed, counted("a7"))) == "tell a b 7"


def test_old_marks_of_replicas_are_those_that_two_looks_share() -> None:
    left, moving = views("a 0-9 | b 10-19 | c 7->b 8->b >a"), views("a 0-9 8->b | b 10-19 | c 7->b >a")
    assert stale_open_slots(left) == {"c": s("7-8")}
    assert confirmed_stale_slots(left, moving) == {"c": s("7")}
    assert confirmed_stale_slots(moving, views("a 0-9 | c 8->b >a")) == {}
    behind = replace(left["c"], info={"role": "slave", "master_link_status": "down"})
    assert stale_open_slots(left.with_views({"c": behind})) == {}, "it may still hear that the move has ended"


def test_marks_differ_where_a_mark_or_an_owner_differs() -> None:
    before = move_state(views("a 0-9 7->b | b 10-19 7-<a"))
    assert move_state(views("a 0-9 7->b b= | b 10-19 7-<a")) == before
    for other in ("a 0-9 7->b 8->b | b 10-19 7-<a", "a 0-9 7->b | b 10-19", "a 0-8 7->b | b 9-19 7-<a"):
        assert move_state(views(other)) != before
