"""Which cases a turn of CI runs."""

from __future__ import annotations

import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.harness.turns import ROTATING_KINDS, TURNS, left_out, left_out_of_table, turn_of


def cases(pattern: str, *kinds: str) -> dict[str, str]:
    return {pattern.format(kind): kind for kind in kinds}


def running(kinds: dict[str, str], turn: int) -> set[str]:
    return kinds.keys() - left_out(kinds, turn)


@pytest.mark.parametrize("count", range(1, len(ROTATING_KINDS) + 1))
def test_each_turn_runs_one_kind_and_all_kinds_run_equally_often(count: int) -> None:
    kinds = cases("test_a[{}]", *ROTATING_KINDS[:count])
    runs: Counter[str] = Counter()
    for turn in range(TURNS):
        [case] = running(kinds, turn)
        runs[case] += 1
    assert runs == dict.fromkeys(kinds, TURNS // count)


def test_each_value_of_another_parameter_runs_in_every_turn_whatever_else_is_selected() -> None:
    with_aof = cases("test_a[{}-AOF]", "redis70", "valkey91")
    with_rdb = cases("test_a[{}-RDB]", "redis70", "valkey91")
    for turn in range(TURNS):
        assert running(with_rdb | with_aof, turn) == running(with_aof, turn) | running(with_rdb, turn)


def test_special_kinds_and_kinds_with_their_own_parameters_always_run() -> None:
    kinds = cases("test_a[{}]", "redis70", "redis70-tls", "redis82")
    kinds |= {"test_b[redis70-0]": "redis70", "test_b[valkey91-1]": "valkey91"}
    for turn in range(TURNS):
        assert left_out(kinds, turn) == set()


def test_every_turn_has_a_similar_share_of_each_kind() -> None:
    kinds: dict[str, str] = {}
    for number in range(100):
        kinds |= cases(f"test_{number}[{{}}]", *ROTATING_KINDS)
    for turn in range(TURNS):
        shares = Counter(kinds[case] for case in running(kinds, turn))
        assert all(15 <= shares[kind] <= 35 for kind in ROTATING_KINDS), shares


def test_each_case_of_a_large_table_runs_in_one_turn() -> None:
    table = {f"test[{number}]" for number in range(46)}
    by_turn = [table - left_out_of_table(table, turn) for turn in range(TURNS)]
    assert sorted(case for cases in by_turn for case in cases) == sorted(table)
    assert {len(cases) for cases in by_turn} == {3, 4}


def test_without_a_repository_the_source_chooses_the_turn(tmp_path: Path) -> None:
    module = tmp_path / "clusterboot/module.py"
    module.parent.mkdir()
    turns = set()
    for version in range(100):
        module.write_text(f"VERSION = {version}\n")
        turns.add(turn_of(tmp_path))
    assert turns == set(range(TURNS))


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_the_commit_chooses_the_turn(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    turns = set()
    for digit in "12345":
        (tmp_path / ".git/HEAD").write_text(f"{digit * 40}\n")
        turns.add(turn_of(tmp_path))
    assert len(turns) > 1
