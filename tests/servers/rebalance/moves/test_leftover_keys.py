"""Keys on a node that does not own their slots are deleted, saved or moved, so that no key is lost.

Redis 8.4 and later hides such keys, and deletes them on startup. Valkey 8 only deletes them, and Redis 8.2
does neither.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.harness.cli import clusterboot
from tests.harness.resp import Error
from tests.harness.servers import DELETES_KEYS, parts
from tests.servers.pool import Nodes, problems
from tests.servers.rebalance.moves.leftovers import QUICK, Settle, left_over
from tests.servers.rebalance.moves.leftovers import settled as settled
from tests.servers.trio import begin_moves, fill, keys_in, layout, marks, migrate, on

pytestmark = pytest.mark.about("clusterboot copying")


_SLOTS = range(8000, 8010)
# A slot that many tests move to another node.
_SLOT = range(1584, 1585)
_HALVES, _ELSEWHERE = ("0-8191", "8192-16383", "none"), ("0-1583,1585-8191", "1584,8192-16383", "none")


def copies(keys: list[str]) -> list[tuple[object, ...]]:
    """Return commands that write the same values as `fill`."""
    return [("SET", key, f"value of {key}") for key in keys]


def test_leftover_copies_are_deleted_on_all_nodes(trio: Nodes, settled: Settle) -> None:
    keys = fill(trio, 0, _SLOTS, 50)
    left_over(trio, 1, _SLOTS, *copies(keys))
    begin_moves(trio, 0, 2, _SLOTS)
    migrate(trio, 0, 2, keys[:25])
    others = fill(trio, 0, _SLOT, 5)
    vector = ("VADD", keys_in(_SLOT, 6)[5], "VALUES", 2, 1, 1, "element")
    # Redis 8.0 and later has this type, which comes from a module.
    vectors = [] if isinstance(trio.call(0, *vector), Error) else [vector]
    left_over(trio, 2, _SLOT, *copies(others), *vectors)
    saved: list[Mapping[str, object]] = []
    assert settled(trio.addresses, saved)
    assert len(saved) <= len(vectors), "two of them may differ"
    assert [trio.ok(index, "DBSIZE") for index in range(3)] == [5 + len(vectors), 0, 50]
    assert marks(trio, range(3)) == 0


@on("redis70")
def test_the_hint_restores_a_leftover_key_that_no_other_node_has(trio: Nodes, state_folder: Path) -> None:
    keys = fill(trio, 0, _SLOTS, 10)
    odd = [f'{keys[0]}"\\ \x01ü{number}' for number in range(2)]
    trio.ok(0, "SET", odd[0], "newer")
    trio.ok(2, "CLUSTER", "BUMPEPOCH")  # a node without an epoch counts as new, and its keys are served
    left_over(trio, 2, _SLOTS, *copies([*keys, *odd]))
    outcome = trio.ready_up(layout(trio, *_HALVES), "--rebalance", "-o", "json", module=QUICK)
    assert [trio.ok(index, "DBSIZE") for index in range(3)] == [11, 0, 0]
    assert marks(trio, range(3)) == 0
    [warning] = problems(outcome, "warnings", "values-kept")
    [file] = (state_folder / "kept").iterdir()
    assert str(file) in warning["message"]
    assert file.stat().st_mode & 0o777 == 0o600
    assert sorted(json.loads(line)["key"] for line in file.read_text().splitlines()) == odd
    if shutil.which(f"{parts(trio.kind)[0]}-cli"):
        command = warning["hint"].partition(": ")[2]
        subprocess.run(["/bin/sh", "-c", command], check=True, capture_output=True, timeout=10)
        assert {trio.call(index, "GET", "NEW-KEY") for index in range(3)} & {f"value of {key}" for key in odd}


@pytest.mark.parametrize(
    ("server_kind", "info"),
    [("redis70", "-info"), ("redis82", "+info"), ("redis810", "+info")],
    indirect=["server_kind"],
)
def test_the_keys_of_an_unassigned_slot_move_to_its_new_owner(trio: Nodes, info: str) -> None:
    """The keys move even if the user is not allowed to run INFO and so cannot see them."""
    keys = fill(trio, 0, _SLOT, 5)
    for index in range(3):
        trio.ok(index, "CLUSTER", "DELSLOTS", *_SLOT)
        trio.ok(index, "ACL", "SETUSER", "ops", "on", ">secret", "~*", "+@all", info)
    file = layout(trio, *_ELSEWHERE, auth={"username": "ops", "password": "secret"})
    trio.ready_up(file, "--rebalance", module=QUICK)
    assert [trio.ok(1, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
    assert marks(trio, range(3)) == 0


@pytest.mark.about("hiding")
@pytest.mark.every_turn
def test_a_leftover_key_does_not_reappear_when_its_slot_moves(trio: Nodes) -> None:
    keys = fill(trio, 0, _SLOT, 5)
    trio.ok(1, "CLUSTER", "BUMPEPOCH")  # as if it had owned the slot
    left_over(trio, 1, _SLOT, ("SET", f"{keys[0]}old", "x"))
    for command in ("status", "up"):
        codes = clusterboot(command, trio.file(), "-o", "json").codes("warnings")
        assert ("keys-unserved" in codes) == (trio.kind in DELETES_KEYS), (command, codes)
    outcome = trio.ready_up(layout(trio, *_ELSEWHERE), "--rebalance", "-o", "json", module=QUICK)
    assert "clients cannot reach some keys: checking" in outcome.err
    assert "values-kept" in outcome.codes("warnings"), outcome
    assert [trio.ok(1, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
    assert [trio.ok(index, "DBSIZE") for index in range(3)] == [0, 5, 0]
