"""The entries of clusterboot/explain.md, one for each problem code, as plain text."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

_PAGE = Path(__file__).parents[1] / "explain.md"
_MARKDOWN_TO_TEXT = (
    (r"\n+\*\*Do:\*\*", "\n\nDo:"),
    # A line break within a paragraph or a list item.
    (r"(?<!\n)\n(?!\n|- |\d+\. |[|>#]|\Z) *", " "),
    # Links to an entry, to a page, and to a section of a page.
    (r"\[`(.*?)`\]\(#.*?\)", r"\1 ('clusterboot explain \1')"),
    (r"\[\S+\.md\]\(\.\./(.*?)\)", r"\1"),
    (r"\[([^]]*)\]\(\.\./(.*?)\)", r"\1 (\2)"),
    (r"\*\*(.*?)\*\*", r"\1"),
    (r"`(.*?)`", r"'\1'"),
    (r"\\\|", "|"),
)
# Matched against the plain text. Short entries are table rows (code, messages, text); others have a heading.
_ENTRY = r"(?m)^\| '([a-z-]+…?)' \| (.+?) \| (.+) \|$|^### '([a-z-]+)'\n((?:>.*\n)*)((?:(?![#|]).*\n)*)"


class Entry(NamedTuple):
    """The explanation of a code. `messages` use … for variable parts, and `text` ends with the next step."""

    code: str
    chapter: str
    messages: tuple[str, ...]
    text: str

    @property
    def code_prefix(self) -> str:
        """The prefix of all codes that share this entry (`topology-…`), or empty for a single code."""
        return self.code[:-1] if self.code.endswith("…") else ""


def read_entries() -> list[Entry]:
    """Return all entries in page order."""
    page = _PAGE.read_text(encoding="utf-8")
    for markdown, plain in _MARKDOWN_TO_TEXT:
        page = re.sub(markdown, plain, page)
    _, *parts = re.split(r"(?m)^## (.*)$", page)
    entries = []
    for chapter, content in zip(parts[::2], parts[1::2], strict=True):
        for row, cell, step, heading, quote, body in re.findall(_ENTRY, content):
            text = step or body.strip()
            for title in re.findall(r"\[below\]\(#(.*?)\)", text):
                # The linked section belongs to this entry.
                part = re.split(rf"(?i)\n### {title.replace('-', ' ')}\n", page)[1].partition("\n#")[0]
                text = f"{text.replace(f'[below](#{title})', 'below')}\n\n{part.strip()}"
            messages = cell.split("<br>") if row else re.findall(r"> (.*?)(?:<br>)?\n", quote)
            entries.append(Entry(row or heading, chapter, tuple(messages), text))
    return entries
