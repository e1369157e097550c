"""Survivors of a mutation run, and the entries of survivors.txt, which say what may survive."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

FILE = Path(__file__).with_name("survivors.txt")
_STRING = re.compile(r'"(?:[^"\\]|\\.)*"')


@dataclass(frozen=True)
class Survivor:
    """A change that no test noticed: its function, and the lines that it removed and added."""

    function: str
    removed: tuple[str, ...]
    added: tuple[str, ...]

    @classmethod
    def of(cls, name: str, difference: str) -> Survivor:
        """Parse a mutant's name and diff, as mutmut shows them."""
        lines = difference.splitlines()
        body = lines[next(i for i, line in enumerate(lines) if line.startswith("@@")) :]
        return cls(
            spelled(name),
            tuple(line[1:].strip() for line in body if line.startswith("-")),
            tuple(line[1:].strip() for line in body if line.startswith("+")),
        )

    @property
    def difference(self) -> str:
        """The change in readable form."""
        removed, added = (f"  - {line}" for line in self.removed), (f"  + {line}" for line in self.added)
        return "\n".join([*removed, *added])


def spelled(name: str) -> str:
    """`revert.Reverter.run` for `clusterboot.core.control.revert.xǁRestoringǁrun__mutmut_7`."""
    module, mangled = name.split(".")[-2:]
    mangled = mangled.rpartition("__mutmut_")[0]
    return f"{module}.{mangled[2:].replace('ǁ', '.') if 'ǁ' in mangled else mangled[2:]}"


@dataclass(frozen=True)
class Entry:
    """One line of survivors.txt: `function | text | reason`.

    `function` may have wildcards. `text` matches a removed line, or an added line if it follows a `+`.
    """

    function: str
    text: str
    reason: str
    line: str

    def of(self, modules: Iterable[str]) -> bool:
        """Whether it is about one of `modules`, and so needs a survivor there."""
        return self.function.split(".")[0] in {module.rpartition("/")[2] for module in modules}

    def fits(self, survivor: Survivor) -> bool:
        """Whether it is about this survivor."""
        lines = survivor.added if self.text.startswith("+") else survivor.removed
        text = self.text.removeprefix("+").strip()
        return fnmatchcase(survivor.function, self.function) and any(text in line for line in lines)


def read(text: str | None = None) -> list[Entry]:
    """Return the entries of survivors.txt, or of `text`. Raises ValueError for one without a reason."""
    entries = []
    for line in (FILE.read_text() if text is None else text).splitlines():
        if line.strip() and not line.startswith("#"):
            parts = [part.strip() for part in line.split(" | ")]
            if len(parts) != 3 or not all(parts):
                raise ValueError(f"not 'function | text | reason': {line}")
            entries.append(Entry(*parts, line))
    return entries


def accepted(survivor: Survivor, entries: Iterable[Entry]) -> Entry | None:
    """Return the entry that allows a survivor, or None."""
    return next((entry for entry in entries if entry.fits(survivor)), None)


def explained(survivor: Survivor) -> str | None:
    """Return the reason why a survivor needs no entry, or None.

    Sentences, meaning strings that contain a space, may change. Hints, and the node that a problem is about,
    are covered by server tests and output tests (tests/servers/up/test_hints.py, tests/render).
    """
    removed, added = " ".join(survivor.removed), " ".join(survivor.added)
    if _plain(removed) == _plain(added):
        pairs = zip(_STRING.findall(removed), _STRING.findall(added), strict=False)
        if all(" " in old for old, new in pairs if old != new):
            return "wording"
    if removed.startswith(("hint=", "node=", "peer=")):
        return "what a problem shows besides its code and message"
    return None


def _plain(line: str) -> str:
    return line.replace("XX", "").lower()
