"""A hint is the user's next step, so the nodes and commands in or next to it are never shortened.

These tests check every message by reading the source. Shortened text (`wording.join_few`, "and 3 more") must
not end up in a hint, not even through a variable or another function.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from clusterboot.base.wording import inflect, join_few, join_words

ROOT = Path(__file__).resolve().parents[2] / "clusterboot"
Function = ast.FunctionDef | ast.AsyncFunctionDef
_STEPS = ("hint", "server_steps", "commands")


def test_joined_names_are_never_shortened() -> None:
    names = [f"n{index}" for index in range(12)]
    assert join_words(names) == "n0, n1, n2, n3, n4, n5, n6, n7, n8, n9, n10 and n11"
    assert join_words(names[:1]) == "n0"
    assert join_few(names) == "n0, n1, n2, n3, n4 and 7 more"


def test_verbs_agree_with_their_subjects() -> None:
    assert [inflect(word, "a") for word in ("is", "lists", "it")] == ["is", "lists", "it"]
    assert [inflect(word, "ab") for word in ("is", "lists", "it")] == ["are", "list", "they"]


@cache
def functions() -> list[tuple[Path, Function]]:
    """Every function in the source, with its file."""
    trees = {path: ast.parse(path.read_text()) for path in sorted(ROOT.rglob("*.py"))}
    return [(path, node) for path, tree in trees.items() for node in nodes(tree, Function)]


def nodes(tree: ast.AST, kind: Any) -> list[Any]:
    """All syntax tree nodes of one kind."""
    return [node for node in ast.walk(tree) if isinstance(node, kind)]


def called(tree: ast.AST) -> set[str]:
    """The names of all functions that an expression calls."""
    calls = [call.func for call in nodes(tree, ast.Call)]
    return {name.attr if isinstance(name, ast.Attribute) else getattr(name, "id", "") for name in calls}


def targets(assignment: ast.Assign | ast.AugAssign) -> set[str]:
    """The variables that an assignment sets."""
    names = assignment.targets if isinstance(assignment, ast.Assign) else [assignment.target]
    return {name.id for name in names if isinstance(name, ast.Name)}


def tainted(function: Function, value: ast.AST, shorteners: set[str]) -> bool:
    """Whether an expression contains text from one of `shorteners`, directly or through a variable."""
    # Another problem's hint is checked where that problem is created.
    hints = [attribute.value for attribute in nodes(value, ast.Attribute) if attribute.attr == "hint"]
    names = {name.id for name in nodes(value, ast.Name) if name not in hints}
    return bool(called(value) & shorteners) or any(
        called(assignment.value) & shorteners and names & targets(assignment)
        for assignment in nodes(function, ast.Assign | ast.AugAssign)
        if assignment.value is not value
    )


def all_shorteners() -> set[str]:
    """Every function that writes "and 3 more", and every function that returns such a result as text."""
    more = re.compile(r"and \{[^}]+\} more")
    names = {function.name for _, function in functions() if more.search(ast.unparse(function))}
    texts = [function for _, function in functions() if getattr(function.returns, "id", "") == "str"]
    size = 0
    while size < len(names):
        size = len(names)
        for function in texts:
            values = [statement.value for statement in nodes(function, ast.Return) if statement.value]
            if any(tainted(function, value, names) for value in values):
                names.add(function.name)
    return names


def hints() -> Iterator[tuple[str, Function, ast.expr]]:
    """Every hint in the source, including the steps to take before and after it.

    A hint is passed either as a keyword argument or in the position of the parameter with that name.
    """
    parameters = {
        (path, function.name): [arg.arg for arg in function.args.args] for path, function in functions()
    }
    places = {key: names.index("hint") for key, names in parameters.items() if "hint" in names}
    for path, function in functions():
        for call in nodes(function, ast.Call):
            place = places.get((path, getattr(call.func, "id", "")), len(call.args))
            named = [keyword.value for keyword in call.keywords if keyword.arg in _STEPS]
            for hint in (*named, *call.args[place : place + 1]):
                yield f"{path.name}:{hint.lineno}: {ast.unparse(hint)}", function, hint


@pytest.mark.slow
def test_no_hint_has_anything_shortened_in_it() -> None:
    shorteners, every_hint = all_shorteners(), list(hints())
    assert [where for where, function, hint in every_hint if tainted(function, hint, shorteners)] == []
    assert len(every_hint) > 100, "the reader of the source has found them"
    assert shorteners > {"join_few", "join_names", "cannot_reach_phrase"}
