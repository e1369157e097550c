"""Sentences about one node and about several."""

from __future__ import annotations

import pytest

from clusterboot.base.wording import inflect, introduce, with_verb


@pytest.mark.parametrize(
    ("singular", "plural"),
    [
        ("has", "have"),
        ("loses its", "lose their"),
        ("it may have newer data than its", "they may have newer data than their"),
    ],
)
def test_verbs_and_pronouns_agree_with_their_subjects(singular: str, plural: str) -> None:
    assert inflect(singular, ["a"]) == singular
    assert inflect(singular, ["a", "b"]) == plural


def test_a_clause_names_its_subjects() -> None:
    assert with_verb(["a"], "has lost its") == "a has lost its"
    assert with_verb(["a", "b", "c"], "has lost its") == "a, b and c have lost their"


def test_a_name_is_introduced_once_and_not_mistaken_for_a_longer_one() -> None:
    assert introduce("source", "a:700", "a:700 is down.") == "the source a:700 is down."
    assert introduce("source", "a:700", "a:7001 is down.") == "in the source a:700, a:7001 is down."
