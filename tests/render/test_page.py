"""The layout, which lets no active content through, a node's state in one word, and each step's format."""

from __future__ import annotations

import json as standard
import re
import typing
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.cells import cell_len

from clusterboot.base.slots import Slots
from clusterboot.core.diagnosis.verdict import NodeHealth
from clusterboot.core.plan.steps import (
    AddSlots,
    BumpEpoch,
    Detach,
    DropSlots,
    Failover,
    MoveSlots,
    Plan,
    Replicate,
    SetEpoch,
    Step,
    TakeOver,
)
from clusterboot.core.results import PlannedMove
from clusterboot.render import json, plan_text, words
from clusterboot.render.page import OPTIONAL, Column, Page
from tests.render.moving import grown, steps
from tests.render.paper import console, golden, written

ROWS = (("127.0.0.1:7001", "primary", "0-16383", "valkey 9.1.2"), ("127.0.0.1:7002", "replica", "", "x"))


def table(width: int, rows: list[tuple[str, str, str, str]] | None = None) -> list[str]:
    to = console(width)
    page = Page(to)
    nodes, roles, slots, servers = zip(*(rows or ROWS), strict=True)
    page.table(
        Column("node", nodes, min_width=8),
        Column("role", roles, 1),
        Column("slots", slots),
        Column("server", servers, OPTIONAL),
    )
    page.print()
    return written(to).splitlines()


def test_a_table_drops_optional_columns_then_shrinks_then_drops_more() -> None:
    golden("table", "\n\n".join("\n".join(table(width)) for width in (80, 44, 30)) + "\n")
    assert not [line for line in table(24) if "primary" in line or cell_len(line) > 24]


def test_nothing_active_gets_past_even_when_a_caller_forgot_to_clean_it() -> None:
    to = console()
    page = Page(to)
    page.line("\x1b[31m", ("\u202e", "bold"))
    page.line("a\nb")
    page.table(Column("", ["\x07"]), Column("", ["\x9b"]))
    page.print()
    assert written(to) == "\\x1b[31m\\u202e\na\\nb\n  \\x07  \\x9b\n"


@given(
    st.integers(8, 60),
    st.lists(
        st.tuples(*[st.text(st.characters(categories=["L", "N", "P"]), max_size=40)] * 4),
        min_size=1,
        max_size=5,
    ),
)
@settings(max_examples=150, derandomize=True, deadline=None)
@pytest.mark.slow
def test_every_width_and_text_makes_a_table(width: int, rows: list[tuple[str, str, str, str]]) -> None:
    shown = table(width, rows)
    # A table with only empty cells is not shown.
    assert len(shown) == (len(rows) + 1 if any(any(row) for row in rows) else 0)


@pytest.mark.parametrize(
    ("unseen", "alone"),
    [
        ({"a": "", "b": "", "c": ""}, ""),
        ({"a": "c", "b": "c", "c": "ab"}, "c"),
        ({"a": "c", "b": "c", "c": ""}, "c"),
        ({"a": "b", "b": "a", "c": ""}, ""),
        ({"a": "", "b": "acd", "c": "abd", "d": "abc"}, ""),
        ({"a": "bcd", "b": "acd", "c": "abd", "d": "abc"}, ""),
        ({"a": "cd", "b": "cd", "c": "abd", "d": "abc", "e": "cd"}, "cd"),
        ({"a": "b", "b": "a"}, ""),
        ({"a": ""}, ""),
    ],
    ids=["mesh", "cut off", "one way", "a pair", "star begins", "fresh", "two cut off", "two fresh", "one"],
)
def test_a_node_that_no_other_sees_stands_out(unseen: Mapping[str, str], alone: str) -> None:
    assert words.isolated_nodes({name: tuple(missed) for name, missed in unseen.items()}) == {*alone}
    healths = {name: NodeHealth(unseen=tuple(missed)) for name, missed in unseen.items()}
    joining = {name for name, state in words.node_states(healths).items() if state == "joining"}
    assert joining == {name for name, missed in unseen.items() if {*missed} - {*alone} or name in alone}


@pytest.mark.parametrize(
    ("hint", "typed"),
    [
        ("run 'clusterboot up TOPOLOGY': it does it", "run 'clusterboot up a.yaml': it does it"),
        ("'clusterboot up TOPOLOGY --rebalance' moves it", "'clusterboot up a.yaml --rebalance' moves it"),
        ("'clusterboot down TOPOLOGY --reset --yes'", "'clusterboot down a.yaml --reset --yes'"),
        ("run 'clusterboot down b.yaml'", "run 'clusterboot down b.yaml'"),
        ("run this:\nclusterboot call TOPOLOGY -- PING", "run this:\nclusterboot call a.yaml -- PING"),
        ("run 'clusterboot ls'", "run 'clusterboot ls'"),
        ("run 'clusterboot up --help'", "run 'clusterboot up --help'"),
    ],
)
def test_commands_that_need_a_file_have_it(hint: str, typed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(words, "_hint_file", {})
    words.set_hint_file("a.yaml")
    assert words.with_file(hint) == typed
    words.set_hint_file("-")
    assert "a.yaml" not in words.with_file(hint)


KINDS = {kind._field_defaults["kind"]: kind for kind in typing.get_args(Step)}
ONE_EACH = {
    step.kind: step
    for step in (
        *steps(grown()),
        SetEpoch("a", 1),
        BumpEpoch("a", Slots.of([(99, 99)])),
        Detach("d", "a", "RESET SOFT"),
        AddSlots("a", Slots.of([(0, 99)])),
        DropSlots("b", "a", Slots.of([(0, 99)])),
        TakeOver("b", "c", votes=False, keys=1009, silence=12),
    )
}
DOC = (Path(__file__).parents[2] / "docs" / "json.md").read_text()


def drawn(planned: Sequence[Step], moves: Sequence[PlannedMove] = (), width: int = 80) -> str:
    to = console(width)
    page = Page(to)
    plan_text.add_steps(page, Plan(tuple(planned), 1), moves, big=False)
    page.print()
    return written(to)


def test_every_kind_has_a_word_and_the_sample_has_every_kind() -> None:
    assert set(words.STEP_NAMES) == set(KINDS) == set(ONE_EACH)


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_has_a_json_form_which_is_documented(kind: str) -> None:
    form = json.step(ONE_EACH[kind])
    assert form["kind"] == kind
    assert list(form) == ["kind", *KINDS[kind]._fields[:-1]]
    section = DOC.partition("\n## Steps\n")[2].partition("\n## ")[0]
    row = re.search(rf"^\| `{kind}` \| ([^|]*) \|", section, re.MULTILINE)
    assert row
    assert re.findall("`([a-z_]+)`", row[1]) == list(form)[1:]
    (block,) = re.findall(r"```json\n(.*?)```", section, re.DOTALL)
    (example,) = (step for step in standard.loads(block) if step["kind"] == kind)
    assert list(example) == list(form)
    assert [type(value) for value in example.values()] == [type(value) for value in form.values()]


def test_a_move_that_was_not_measured_is_shown_without_keys() -> None:
    shown = drawn([step for step in steps(grown()) if step.kind == "slots-move"])
    assert "4 slot moves: 3,280 slots\n" in shown
    assert "keys" not in shown


def test_steps_are_shown_in_the_order_of_the_plan() -> None:
    move = MoveSlots("b", "a", Slots.of([(0, 99)]))
    shown = drawn([Replicate("c", "a"), Detach("d", "a", "RESET HARD"), move, Replicate("b", "a")])
    assert re.findall(r"^  1 (\w+)", shown, re.MULTILINE) == ["REPLICATE", "promotion", "slot", "REPLICATE"]
    assert "d  drops its copy of a's data (RESET HARD)" in shown


@pytest.mark.parametrize("width", [40, 80, 100])
@pytest.mark.parametrize("host", ["10.0.0.{}", "redis-cluster-{}.redis.production.svc.cluster.local"])
def test_no_name_is_cut_in_a_table_of_moves_and_failovers(host: str, width: int) -> None:
    nodes = [f"{host.format(number)}:6379" for number in range(4)]
    moves = [MoveSlots(nodes[0], peer, Slots.of([(0, 1999)])) for peer in nodes[1:]]
    transfers = [PlannedMove(move, {1: 1_234_567}, "atomic") for move in moves]
    shown = drawn([Failover(nodes[2], nodes[3]), *moves], transfers, width)
    assert "…" not in shown
    assert shown.count(nodes[0]) == 3
    assert shown.count(nodes[3]) == 2
    for word in ("2,000", "1,234,567", "atomic"):
        assert shown.count(word) == 3
