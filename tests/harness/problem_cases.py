"""Problems as text. tests/harness/cases/*.txt have a section for each case, checked and edited by hand.

== name of the case
refused code of node and peer: message
  → hint
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from clusterboot.errors import Exit, Problem

CASES = Path(__file__).parent / "cases"
_WORDS = {Exit.REFUSED: "refused", Exit.DONE: "warning", Exit.NODE: "failed", Exit.NOT_READY: "not ready"}


def sections(file: str) -> dict[str, str]:
    """The text of every section of a file by its name."""
    parts = (CASES / file).read_text().split("== ")[1:]
    return {name: text.strip() for name, _, text in (part.partition("\n") for part in parts)}


def codes_of(problems: Iterable[Problem]) -> list[str]:
    """The codes of the problems, in order."""
    return [problem.code for problem in problems]


def brief(problems: Iterable[Problem]) -> list[str]:
    """Each problem as "code node peer"."""
    return [" ".join(filter(None, (problem.code, problem.node, problem.peer))) for problem in problems]


def shown(problems: Iterable[Problem]) -> str:
    """The problems in the format of a section, with messages, hints and commands."""
    lines = []
    for problem in problems:
        about = " and ".join(filter(None, (problem.node, problem.peer)))
        lines.append(
            f"{_WORDS[problem.exit]} {problem.code}{' of ' + about if about else ''}: {problem.message}"
        )
        if problem.hint:
            lines.append(f"  → {problem._replace(server_steps=None).advice}")
        if problem.server_steps:
            lines.append(f"    first: {problem.server_steps}")
        lines += problem.unmentioned_commands
    return "\n".join(lines)
