"""The list of safety rules fits the code. `make mutants` takes each of them out."""

from __future__ import annotations

from tests.harness.modules import ROOT
from tests.mutants.rules import RULES


def test_the_text_of_each_rule_occurs_once_in_its_module() -> None:
    stale = [rule.name for rule in RULES if (ROOT / f"{rule.module}.py").read_text().count(rule.text) != 1]
    assert stale == []
