"""Survivors are read from the output of mutmut, and survivors.txt says which may survive."""

from __future__ import annotations

import pytest

from tests.harness.modules import ALL
from tests.mutants.__main__ import DECIDING, PLACING, REVERTING
from tests.mutants.survivors import Survivor, accepted, explained, read, spelled

_SHOWN = """# clusterboot.core.control.revert.xǁRestoringǁrun__mutmut_7: survived
--- clusterboot/core/control/revert.py
+++ clusterboot/core/control/revert.py
@@ -7,5 +7,5 @@
     more = 1
-    limit = 1.5
+    limit = 2.5
"""


def survivor(removed: str, added: str) -> Survivor:
    return Survivor("boost.f", (removed,), (added,))


def test_a_survivor_is_read_from_what_mutmut_shows() -> None:
    parsed = Survivor.of("clusterboot.core.control.revert.xǁRestoringǁrun__mutmut_7", _SHOWN)
    assert parsed == Survivor("revert.Restoring.run", ("limit = 1.5",), ("limit = 2.5",))
    assert parsed.difference == "  - limit = 1.5\n  + limit = 2.5"
    assert spelled("clusterboot.core.nodes.borrowed.x__low__mutmut_12") == "borrowed._low"


@pytest.mark.parametrize(
    ("removed", "added", "reason"),
    [
        ('f"{a} is lost: "', 'f"XX{a} is lost: XX"', "wording"),
        ('say("one word", key="a")', 'say("ONE WORD", key="a")', "wording"),
        ('say("one word", key="a")', 'say("one word", key="A")', None),
        ('info["role"]', 'info["XXroleXX"]', None),
        ("limit = 1", "limit = 2", None),
        ('hint="do it",', "hint=None,", "what a problem shows besides its code and message"),
        ("exit=Exit.REFUSED,", "exit=None,", None),
    ],
)
def test_only_changed_sentences_and_hints_need_no_entry(removed: str, added: str, reason: str | None) -> None:
    assert explained(survivor(removed, added)) == reason


def test_an_entry_fits_a_function_and_a_removed_or_added_line() -> None:
    entries = read("# not this\n\nboost.* | limit = 1 | equivalent\nboost.f | + limit = 3 | as well\n")
    assert accepted(survivor("limit = 1", "limit = 2"), entries) == entries[0]
    assert accepted(survivor("limit = 2", "limit = 3"), entries) == entries[1]
    assert accepted(survivor("limit = 3", "limit = 2"), entries) is None
    assert accepted(Survivor("borrowed.f", ("limit = 1",), ()), entries) is None


def test_every_entry_has_a_reason_and_is_about_a_mutated_module() -> None:
    assert all(entry.of([*REVERTING, *DECIDING]) for entry in read())
    with pytest.raises(ValueError, match="not 'function"):
        read("boost.f | limit = 1 | ")


def test_all_mutated_modules_exist() -> None:
    assert {*REVERTING, *DECIDING, *PLACING} <= {module for module, _ in ALL}
