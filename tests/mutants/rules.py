"""The rules that keep users safe (rules.txt): the code that enforces each rule, and the code without it."""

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


_COMMENT, *_BLOCKS = Path(__file__).with_name("rules.txt").read_text().strip("\n").split("\n\n")
RULES = tuple(map(_read, _BLOCKS))
