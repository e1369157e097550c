"""The text of the README, the docs and the Action, for tests that run or check it."""

from __future__ import annotations

import re
from typing import Any

import yaml

from tests.harness.cli import ROOT

README = (ROOT / "README.md").read_text()
PAGES = {page.stem: page.read_text() for page in sorted((ROOT / "docs").glob("*.md"))}
_READ = (
    *("*.md", "docs/*.md", "clusterboot/*.md", "examples/**/*", "topologies/*", "*.toml", "*.yml"),
    "clusterboot/**/*.py",
)
# Every documentation file, by its path from the root.
TEXTS = {
    str(file.relative_to(ROOT)): file.read_text()
    for place in _READ
    for file in ROOT.glob(place)
    # Skip the environment and caches that running the example leaves behind.
    if file.is_file() and not re.search(r"/(\.|__pycache__|node_modules)", str(file.relative_to(ROOT)))
}
_MESSAGES = TEXTS["clusterboot/explain.md"]
# Short entries are rows of a table: code, message, next step. The others have a heading.
ENTRIES = [
    *re.findall(r"^\| `([a-z-]+)` \| (.+) \| (.+) \|$", _MESSAGES, re.MULTILINE),
    *re.findall(r"^### `([a-z-]+)`\n((?:>.*\n)+)(?:(?!#).*\n)*?\*\*Do:\*\* (.+)", _MESSAGES, re.MULTILINE),
]
# No example may cause these warnings.
APPLICATION_CODES = {
    "users-differ",
    "settings-differ",
    "address-unusable",
    "shared-data-files",
    "not-compared",
}


def blocks(text: str, kind: str) -> list[str]:
    return re.findall(rf"```{kind}\n(.*?)```", text, re.DOTALL)


ACTION: dict[str, Any] = yaml.safe_load((ROOT / "action.yml").read_text())
INSTALL, UP = ACTION["runs"]["steps"]
