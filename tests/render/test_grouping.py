"""Equal problems are shown once with their nodes, and the commands in their hints can be pasted."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.errors import Problem
from clusterboot.events import Warnings
from clusterboot.render import problems
from clusterboot.render.grouping import group_problems
from clusterboot.render.live import LiveReporter
from clusterboot.render.reporter import LogReporter
from tests.render.paper import Clock, console, written

LOCKED = [Problem("locked", f"{name} requires a password.", name, hint="add it") for name in "abc"]


def shown(errors: list[Problem], *, terminal: bool = True) -> str:
    to = console(terminal=terminal)
    problems.print_errors(to, errors)
    return written(to)


def test_equal_problems_are_grouped_even_if_others_come_between_them() -> None:
    unseen = [Problem("unseen", f"{name} does not see x.", name, "x") for name in "ab"]
    assert shown([LOCKED[0], unseen[0], LOCKED[1], unseen[1], LOCKED[2]]).splitlines() == [
        "error: a requires a password. [locked]",
        "  Same on 2 more nodes: b, c",
        "  → add it",
        "error: a does not see x. [unseen]",
        "  Same on 1 more node: b",
    ]


def test_each_node_keeps_its_address() -> None:
    subjects = ("a at h:1 (10.0.0.1)", "b at h:2 (::1)", "h:3 (10.0.0.1)")
    [group] = group_problems(Problem("x", f"{text} is down.", text.split()[0]) for text in subjects)
    assert group.other_nodes == subjects[1:]


@pytest.mark.parametrize(
    "change", [{"code": "x"}, {"hint": "x"}, {"commands": ("x",)}, {"message": "b requires b password."}]
)
def test_any_other_difference_keeps_problems_separate(change: dict[str, object]) -> None:
    assert len(group_problems([LOCKED[0], LOCKED[1]._replace(**change)])) == 2


def test_a_log_names_every_node_and_a_terminal_says_where_the_rest_are() -> None:
    names = [f"n{number:03}" for number in range(500)]
    errors = [Problem("x", f"{name} is down.", name) for name in names]
    assert ", ".join(names[1:]) in shown(errors, terminal=False)
    assert "n016 and 483 more; -o json lists them all" in " ".join(shown(errors).split())


@pytest.mark.parametrize("output", ["terminal", "log", "github"])
def test_warnings_are_grouped_and_shown_as_soon_as_the_run_waits(output: str) -> None:
    to = console(terminal=output == "terminal")
    log = LogReporter(to, Clock(), groups=output == "github")

    async def run() -> None:
        with LiveReporter(to, Clock()) if output == "terminal" else log as report:
            Warnings(report).add(LOCKED)
            await asyncio.sleep(0)
            assert "Same on 2 more nodes: b, c" in written(to)
            Warnings(report).add([Problem("x", "the last warning.")])

    asyncio.run(run())
    assert written(to).count("requires a password") == written(to).count("the last warning") == 1


@pytest.mark.parametrize("hint", ["first check it, then run '{}' again", "give both paths, as in: {}"])
@pytest.mark.parametrize("file", ["deploy/" * 9 + "t.yaml", "'my own clusters/the big one.yaml'"])
def test_a_command_is_never_split_across_lines(hint: str, file: str) -> None:
    command = f"clusterboot up {file} --rebalance"
    assert command in shown([Problem("x", "no.", hint=hint.format(command))])
