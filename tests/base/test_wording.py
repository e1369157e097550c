"""Sentences about one node and about several."""

from __future__ import annotations

import pytest

from clusterboot.base.wording import agree, clause


@pytest.mark.parametrize(
    ("singular", "plural"),
    [
        ("has", "have"),
        ("loses its", "lose their"),
        ("it may have newer data than its", "they may have newer data than their"),
    ],
)
def test_verbs_and_pronouns_agree_with_their_subjects(singular: str, plural: str) -> None:
    assert agree(singular, ["a"]) == singular
    assert agree(singular, ["a", "b"]) == plural


def test_a_clause_names_its_subjects() -> None:
    assert clause(["a"], "has lost its") == "a has lost its"
    assert clause(["a", "b", "c"], "has lost its") == "a, b and c have lost their"
