"""The entries of clusterboot/explain.md, one for each problem code, as plain text."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from clusterboot.render.markdown import CODES_PAGE, plain_text

_PAGE = Path(__file__).parents[1] / "explain.md"
_DO_LABEL = r"\n+\*\*Do:\*\*"  # **Do:** at the start of a line
# The patterns below match entries after the page has been converted to text. A short entry is a table row:
#   | 'code' | message<br>message | text |
_ROW_ENTRY = r"^\| '(?P<row_code>[a-z-]+…?)' \| (?P<row_messages>.+?) \| (?P<row_text>.+) \|$"
# Any other entry has a heading:
#   ### 'code'
#   > message
#   text
_HEADING_ENTRY = (
    r"^### '(?P<code>[a-z-]+)'\n"
    r"(?P<quote>(?:>.*\n)*)"  # the lines that start with >
    r"(?P<text>(?:(?![#|]).*\n)*)"  # the lines up to the next heading or table
)
_ENTRY = f"(?m){_ROW_ENTRY}|{_HEADING_ENTRY}"  # either form; with (?m), ^ and $ match on every line
_LINK_BELOW = r"below \('clusterboot explain (?P<anchor>.*?)'\)"


class Entry(NamedTuple):
    """The explanation of a problem code.

    In `messages`, … stands for the parts that vary. `text` ends with what the user should do next.
    """

    code: str
    chapter: str
    messages: tuple[str, ...]
    text: str

    @property
    def code_prefix(self) -> str:
        """The prefix of all codes that share this entry, such as "topology-". Empty for a single code."""
        return self.code.removesuffix("…") if self.code.endswith("…") else ""


def read_entries() -> list[Entry]:
    """Return all entries in page order."""
    page = _PAGE.read_text(encoding="utf-8")
    page = re.sub(_DO_LABEL, "\n\nDo:", page)
    page = plain_text(page, CODES_PAGE)
    # After the introduction, each chapter's title is followed by its content.
    _introduction, *parts = re.split(r"(?m)^## (.*)$", page)
    chapters = parts[::2]
    contents = parts[1::2]
    entries = []
    for chapter, content in zip(chapters, contents, strict=True):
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
    for link in re.finditer(_LINK_BELOW, text):
        # Append the linked section to the text, because that section belongs to this entry.
        text = text.replace(link[0], "below")
        text += f"\n\n{_section(page, link['anchor'])}"
    return Entry(code=code, chapter=chapter, messages=tuple(messages), text=text)


def _section(page: str, anchor: str) -> str:
    """Return the text of the section that a link's anchor points to."""
    heading = anchor.replace("-", " ")
    heading_line = rf"(?i)\n### {heading}\n"  # ignores case, because an anchor is lowercase
    _, after_heading, *_ = re.split(heading_line, page)
    section, _, _ = after_heading.partition("\n#")
    return section.strip()
