"""Text from files and from the network never reaches a terminal unfiltered."""

from __future__ import annotations

import json as standard
import unicodedata
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core import results
from clusterboot.core.diagnosis.verdict import Verdict
from clusterboot.errors import Exit, Location, Problem
from clusterboot.render import json, plan_text, problems, script, text
from clusterboot.render.page import Page
from clusterboot.render.words import sanitize
from clusterboot.topology import Node, Topology
from tests.render.paper import console, draw, formed, node_rows, valid, verdict, written

HOSTILE = (
    "\x1b[2J\x1b]0;owned\x07",
    "\x9b31m",
    "a\rb\bc\x7f",
    "line\nerror: forged",
    "\u202egnp.exe\u202c\u2066x\u2069",
    "[red]markup[/red] [link=http://x]y[/link] :smile:",
    "zero\u200bwidth\ufeff\u00ad\u2060",
    "\ud800 lone \udfff",
    "e" + "\u0301" * 50,
    "\U000e0041\U000e0042tags",
    "x" * 9_000,
    "\x00\x01\x02",
    "\u2028\u2029\u0085",
    "{} %s {0} \\x1b \\",
)


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("redis-0.svc:6379", "redis-0.svc:6379"),
        ("größe-数", "größe-数"),
        ("\x1b[31m", r"\x1b[31m"),
        ("a\nb\r\tc\x00", r"a\nb\r\tc\x00"),
        ("\x9b31m\x7f", r"\x9b31m\x7f"),
        ("\u202eabc", r"\u202eabc"),
        ("a\u200bb\ufeff", r"a\u200bb\ufeff"),
        ("a\u00a0b\u3000c", r"a\xa0b\u3000c"),
        ("\ud800", r"\ud800"),
        ("\U000e0041", r"\U000e0041"),
        ("e\u0301\u0301\u0301\u0301", "e\u0301\u0301\\u0301\\u0301"),
        ("[bold]x[/]", "[bold]x[/]"),
        ("", ""),
    ],
)
def test_what_is_invisible_or_active_is_spelled_out(given: str, shown: str) -> None:
    assert sanitize(given) == shown


def test_a_long_text_loses_its_middle() -> None:
    assert sanitize("a" * 50 + "b" * 50, 9) == "aaaa…bbbb"
    assert sanitize("a" * 10**7, 256).count("a") == 255


@given(st.text(st.characters(exclude_categories=()), max_size=200))
@settings(max_examples=300, derandomize=True, deadline=None)
@pytest.mark.slow
def test_nothing_that_a_terminal_obeys_comes_through(given: str) -> None:
    shown = sanitize(given, 4000)
    assert shown.isprintable()
    shown.encode("utf-8")


def hostile_screens(evil: str) -> dict[str, Callable[[Page], None]]:
    """Every text function, with `evil` wherever a text may come from outside."""
    problem = Problem(evil, evil, evil, evil, evil, Exit.NODE)
    in_file = problem._replace(location=Location(evil, 1, 1))
    other = evil + "2"
    topology = Topology(
        (Node(evil, evil, 1, 2, evil), Node(other, evil, 2, None, evil)), name=evil, replicas=1
    )
    missing = {evil: (other,)}
    rows = tuple(row._replace(version=evil, state=evil) for row in node_rows(topology, missing))
    not_ready = Verdict(False, False, verdict(topology).nodes, 0, 2, ALL_SLOTS, (problem,) * 3)
    boost = results.BoostReport(True, {evil: evil}, 2, 1, evil)
    up = formed(topology)._replace(verdict=not_ready, nodes=rows, boost=boost, warnings=(problem,))
    places = up.target.places
    forecast = results.Forecast({other: places[other]._replace(primary=evil + "3")}, places)
    cluster = results.ClusterRow(
        evil, evil, evil, (results.ServerRow(evil, 1, True), results.ServerRow(evil, 2, False))
    )

    return {
        "validated": lambda to: plan_text.validated(to, valid(topology), evil),
        "plan": lambda to: plan_text.plan(to, valid(topology._replace(strategy="chain"))),
        "up": lambda to: text.up(to, up),
        "dry-run": lambda to: text.up(to, up._replace(dry_run=True, forecast=forecast, given_up=(problem,))),
        "status": lambda to: text.status(to, results.StatusResult(topology, not_ready, rows)),
        "down": lambda to: text.down(to, results.DownResult((evil,), (evil,), (evil,), (evil,))),
        "ls": lambda to: text.ls(to, results.LsResult((cluster,))),
        "problems": lambda to: problems.print_errors(to.console, [problem, in_file] * 2),
    }


def assert_printable(shown: str) -> None:
    for char in shown:
        assert char == "\n" or char.isprintable(), f"U+{ord(char):04X} came through"


def assert_harmless(shown: str) -> None:
    assert_printable(shown)
    stacked = 0
    for char in shown:
        stacked = stacked + 1 if unicodedata.combining(char) else 0
        assert stacked <= 2
    # Outside text never starts a line, where it could pass for a clusterboot message.
    assert not any(line.startswith("error: forged") for line in shown.splitlines())


@pytest.mark.parametrize("evil", HOSTILE, ids=range(len(HOSTILE)))
@pytest.mark.slow
def test_hostile_text_is_harmless_on_every_screen(evil: str) -> None:
    # A dumb terminal, so that nothing moves the cursor and every character can be checked.
    for show in hostile_screens(evil).values():
        for to in (console(terminal=False), console(40, term="dumb"), console(term="dumb", encoding="ascii")):
            draw(show, to)
            assert_harmless(written(to))
            assert len(written(to)) < 1_000_000


def test_markup_is_shown_not_interpreted() -> None:
    to = console(80, color=True)
    problems.print_errors(to, [Problem("x", "[red]no[/red] [link=http://x]y[/link] :smile:")])
    assert "[red]no[/red] [link=http://x]y[/link] :smile:" in written(to)


def test_json_and_the_comments_of_a_script_are_harmless_too() -> None:
    for evil in HOSTILE:
        document = json.dumps(json.failure("up", [Problem("x", evil, evil, evil, evil, Exit.NODE)]))
        assert_printable(document)
        assert standard.loads(document.encode("utf-8"))["errors"][0]["message"] == evil
        topology = Topology((Node(evil[:999], "10.0.0.1", 1), Node(evil[:999] + "2", "10.0.0.2", 2)))
        shown = script.script(topology, valid(topology).plan, evil)
        assert_harmless(shown.replace("\t", " "))
        assert shown.isascii()


@given(st.lists(st.tuples(st.text(max_size=60), st.sampled_from(["", "red", "bold"])), max_size=8))
@settings(max_examples=200, derandomize=True, deadline=None)
@pytest.mark.slow
def test_wrapping_loses_no_word(parts: list[tuple[str, str]]) -> None:
    shown = [(sanitize(text), style) for text, style in parts]
    to = console(40)
    page = Page(to)
    page.line(*shown, hang=4)
    page.print()
    assert written(to).split() == "".join(text for text, _ in shown).split()
