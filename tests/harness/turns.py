"""In CI, cases that repeat a test on another version of the server take turns.

`python -m tests.harness.turns` prints the turn of this commit, and `pytest --turn N` runs a turn.
"""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# A test on any other kind, such as one with TLS, names it for a special reason. Such a case always runs.
ROTATING_KINDS = ("redis62", "redis70", "redis810", "valkey91")
# Divisible by 2, 3 and 4, so all kinds of a test get the same number of turns.
TURNS = 12


def left_out(kinds: Mapping[str, str], turn: int) -> set[str]:
    """Return the cases that do not run in this turn. `kinds` maps the ID of each case to its kind of server.

    Of the cases whose IDs differ only in the kind, exactly one runs.
    """
    repeats: dict[str, list[str]] = {}
    for case, kind in kinds.items():
        if kind in ROTATING_KINDS:
            function, _, parameters = case.partition("[")
            test = f"{function}[{parameters.replace(kind, '')}"
            repeats.setdefault(test, []).append(case)
    resting: set[str] = set()
    for test, cases in repeats.items():
        # Each test starts at its own kind, so that every turn has a similar mix of servers.
        place = (turn + _stable_hash(test.encode())) % len(cases)
        chosen = sorted(cases)[place]
        resting.update(case for case in cases if case != chosen)
    return resting


def left_out_of_table(cases: Collection[str], turn: int) -> set[str]:
    """Return the cases of a large table that do not run in this turn. Each case runs in exactly one turn."""
    return set(cases).difference(sorted(cases)[turn::TURNS])


def turn_of(root: Path) -> int:
    """Return the turn of the commit in `root`. Without a commit, as in an sdist, the source decides."""
    if (root / ".git").exists():
        with suppress(OSError, subprocess.CalledProcessError):
            commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=root)
            return _stable_hash(commit) % TURNS
    source = b"".join(path.read_bytes() for path in sorted(root.glob("clusterboot/**/*.py")))
    return _stable_hash(source) % TURNS


def _stable_hash(data: bytes) -> int:
    """Return a number that, unlike `hash`, is the same in every process."""
    return int(hashlib.sha256(data).hexdigest(), 16)


if __name__ == "__main__":
    print(turn_of(ROOT))
