"""Loading any file yields either a topology or problems that are safe to print.

Every run uses the same files. Failures found by longer runs are kept in `cases/`.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from clusterboot.errors import Exit, Problem, TopologyError
from clusterboot.topology import load
from tests.topology.samples import FULL

PASTED = [
    *("\u00a0\u200b\ufeff\u00ad\u2028\x85\r\n\t–−：，１“’с{}[]:,'\"- =<>|*&!@#`~\0\x07é😀\ufffe\ud800"),
    *("", "{{ x }}", "${X}", "\n```\n", "\n=======\n", "\x1b[0m", "u:hunter2@h:1", "redis://u:hunter2@h:1"),
    *("null", "true", "-1", "65536", "1e30", ".nan", "{}", "{a: 1}", "[[a:1]]", "h{0..999999999}:1-65535"),
]


def attempt(text: str) -> None:
    """Load `text`, and check that any problems are safe to print."""
    problems: tuple[Problem, ...] = ()
    try:
        load(text, "t.yaml")
    except TopologyError as error:
        problems = error.problems or (Problem("none", "a refusal without a problem"),)
    for problem in problems:
        assert problem.exit is Exit.USAGE
        assert (problem.message + (problem.hint or "").replace("\n", "")).isprintable()
        assert len(problem.message) < 500
        assert problem.location.line is None or 1 <= problem.location.line <= len(text.splitlines()) + 1
        assert problem.location.column is None or problem.location.column >= 1
        assert "hunter2" not in repr(problem)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_a_damaged_file_loads_or_has_readable_problems(seed: int) -> None:
    random = Random(seed)
    with suppress(TopologyError):
        load(random.randbytes(100), "t.yaml")
    for _ in range(250):
        text = FULL
        for _ in range(random.randint(1, 4)):
            start = random.randrange(len(text))
            text = text[:start] + random.choice(PASTED) + text[start + random.choice([0, 1, 4, 8]) :]
        attempt(text)
