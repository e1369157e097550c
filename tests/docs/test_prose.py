"""Docs, messages and comments avoid some unidiomatic phrases, and refer only to code that exists."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, TEXTS
from tests.harness.cli import ROOT

# A phrase to avoid, and what to write instead.
PHRASES = {
    r"after this page": "start with the content",
    r"for good\b": "permanently",
    r"by (?:itself|themselves)": "on its own, automatically, temporary",
    r"(?:goes|go|going|went) on(?: with| from|[.,;:?])": "continue",
    r"(?:is|are) to (?:be|become|get|have|leave|move|replicate|serve)\b": "should, would, will",
    r"shares? out": "distribute, balance",
    r"meanwhile": "while …",
    r"anew": "again",
    r"whoever": "the node, the run, the user",
    r'folders?\b(?!":)': "directory",  # but it is the name of a JSON field
    r"host names?": "hostname",
    r"time to live": "TTL",
    r"in vain": "without success, or what failed",
    r"speaks? against": "the drawbacks",
    r"passing trouble": "temporary failures",
}
SOURCES = {name: text for name, text in TEXTS.items() if re.fullmatch(r"clusterboot/.*\.py", name)}
_COMMENT = re.compile(r'""".*?"""|(?:^|  )# [^\n]*', re.DOTALL | re.MULTILINE)
_CODE = set(re.findall(r"(?=\b(\w+\.\w+))", "".join(_COMMENT.sub("", text) for text in SOURCES.values())))
_REFERENCE = re.compile(r"`(?:clusterboot[./])?([A-Za-z_]\w*(?:[./][A-Za-z_]\w*)*)`")
# Names from other programs, from the packaging and from the tests.
_EXTERNAL = {
    *("propagateNow", "propagateSyncSlotsFinish", "Redis.execute_command", "yaml.compose", "secure", "uvx"),
    *("embedded", "smoke", "CASES", "DIFFER", "preflight.txt", "health.txt"),
}


@cache
def prose(name: str, text: str) -> str:
    """Return the words of a file; for Python, its comments and strings."""
    if name.endswith(".py"):
        constants = (node.value for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant))
        strings = [value for value in constants if isinstance(value, str) and " " in value]
        text = " | ".join([*strings, *re.findall(r"(?m)(?:^|  )# (.*)", text)])
    return " ".join(re.sub(r"`[^`\n]*`", "`", text).split())


@pytest.mark.parametrize("phrase", PHRASES)
@pytest.mark.slow
def test_no_text_has_the_phrase(phrase: str) -> None:
    pattern = re.compile(rf"\b{phrase}", re.IGNORECASE)
    hits = {name: hit[0] for name, text in TEXTS.items() if (hit := pattern.search(prose(name, text)))}
    assert hits == {}, f"write: {PHRASES[phrase]}"


@cache
def _names() -> dict[str, set[str]]:
    """Return the names in each module and package, and under "" all names."""
    names = defaultdict(set)
    for name, text in SOURCES.items():
        path, words = Path(name), re.findall(r"\w+", _COMMENT.sub("", text))
        names[path.parent.name if path.stem == "__init__" else path.stem].update(words)
        parts = path.with_suffix("").parts
        for parent, child in pairwise(parts):
            names[parent].add(child)
        names[""].update(words, parts)
    return dict(names)


def _exists(reference: str) -> bool:
    parts = re.split(r"[./]", reference.removesuffix(".py"))
    # The attributes of a class are looked up in the whole source.
    owners = ["", *("" if part[0].isupper() else part for part in parts[:-1])]
    in_source = all(name in _names().get(owner, ()) for owner, name in zip(owners, parts, strict=True))
    return in_source or reference in _EXTERNAL or reference in _CODE or (ROOT / reference).exists()


def dead_references(text: str) -> list[str]:
    """Return the names in backticks, such as `plan/steps` or `views.Peer`, that the source does not have."""
    return [reference for reference in _REFERENCE.findall(text) if not _exists(reference)]


@pytest.mark.slow
def test_a_dead_reference_is_found() -> None:
    dead = ["observe.Asker", "core.groups", "views.parse_nodes", "forming/steps", "no_such_function"]
    text = " ".join(f"`{reference}`" for reference in (*dead, "ask.Asker", "plan/steps", "Problem.hint"))
    assert dead_references(text) == dead


def test_comments_refer_only_to_code_that_exists() -> None:
    texts = {name: " ".join(_COMMENT.findall(text)) for name, text in SOURCES.items()}
    texts |= {page: PAGES[page] for page in ("architecture", "decisions")}
    assert {name: dead for name, text in texts.items() if (dead := dead_references(text))} == {}
