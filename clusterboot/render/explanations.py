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
# Matched against the plain text. Short entries are table rows; others have a heading, and quoted messages.
_ROW_ENTRY = r"^\| '(?P<row_code>[a-z-]+…?)' \| (?P<row_messages>.+?) \| (?P<row_text>.+) \|$"
_HEADING_ENTRY = r"^### '(?P<code>[a-z-]+)'\n(?P<quote>(?:>.*\n)*)(?P<text>(?:(?![#|]).*\n)*)"
_ENTRY = f"(?m){_ROW_ENTRY}|{_HEADING_ENTRY}"


class Entry(NamedTuple):
    """The explanation of a code. `messages` use … for variable parts, and `text` ends with the next step."""

    code: str
    chapter: str
    messages: tuple[str, ...]
    text: str

    @property
    def code_prefix(self) -> str:
        """The prefix of all codes that share this entry (`topology-…`), or empty for a single code."""
        return self.code.removesuffix("…") if self.code.endswith("…") else ""


def read_entries() -> list[Entry]:
    """Return all entries in page order."""
    page = _PAGE.read_text(encoding="utf-8")
    for markdown, plain in _MARKDOWN_TO_TEXT:
        page = re.sub(markdown, plain, page)
    # After the introduction, each chapter's title is followed by its content.
    _, *parts = re.split(r"(?m)^## (.*)$", page)
    titles = parts[::2]
    contents = parts[1::2]
    entries = []
    for chapter, content in zip(titles, contents, strict=True):
        entries += [_entry(match, chapter, page) for match in re.finditer(_ENTRY, content)]
    return entries


def _entry(match: re.Match[str], chapter: str, page: str) -> Entry:
    if match["row_code"]:
        code = match["row_code"]
        messages = match["row_messages"].split("<br>")
        text = match["row_text"]
    else:
        code = match["code"]
        messages = re.findall(r"> (.*?)(?:<br>)?\n", match["quote"])
        text = match["text"].strip()
    for anchor in re.findall(r"\[below\]\(#(.*?)\)", text):
        # The linked section belongs to this entry.
        text = text.replace(f"[below](#{anchor})", "below")
        text += f"\n\n{_section(page, anchor)}"
    return Entry(code=code, chapter=chapter, messages=tuple(messages), text=text)


def _section(page: str, anchor: str) -> str:
    """Return the text of the section that a link's anchor points to."""
    heading = anchor.replace("-", " ")
    _, after_heading, *_ = re.split(rf"(?i)\n### {heading}\n", page)
    section, _, _ = after_heading.partition("\n#")
    return section.strip()
