"""The rules that keep users safe, from one file for each package in rules/.

    the rule | module | its tests
    -the lines that enforce it
    +what is there without it

Each rule is taken out in turn, and a test that needs no server has to fail then. Its text must occur exactly
once in the module, so the list stays true when the code changes.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Rule:
    """A rule that `text` enforces in `module`. Replacing `text` with `without` breaks the rule."""

    name: str
    module: str
    text: str
    without: str
    tests: tuple[str, ...]


def _read(block: str) -> Rule:
    head, *lines = block.split("\n")
    name, module, tests = head.split(" | ")
    text, without = ("\n".join(line[1:] for line in lines if line[0] == sign) for sign in "-+")
    return Rule(name, module, text, without, tuple(f"tests/{test}" for test in tests.split()))


_FILES = sorted(Path(__file__).with_name("rules").glob("*.txt"))
RULES = tuple(_read(block) for file in _FILES for block in file.read_text().strip("\n").split("\n\n"))
