"""The entries of clusterboot/explain.md, one for each problem code, as plain text."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

_PAGE = Path(__file__).parents[1] / "explain.md"
_PARAGRAPH_END = r"\n|\Z"
_LIST_ITEM = r"- |\d+\. "
_TABLE_QUOTE_OR_HEADING = r"[|>#]"
# A single line break and the indent after it. This does not match where a paragraph ends, or before a list
# item, a table, a quote or a heading.
_BREAK_WITHIN_PARAGRAPH = rf"(?<!\n)\n(?!{_PARAGRAPH_END}|{_LIST_ITEM}|{_TABLE_QUOTE_OR_HEADING}) *"
_LINK_TO_ENTRY = r"\[`(.*?)`\]\(#.*?\)"  # [`code`](#anchor)
_LINK_TO_PAGE = r"\[\S+\.md\]\(\.\./(.*?)\)"  # [json.md](../docs/json.md)
_LINK_TO_SECTION = r"\[([^]]*)\]\(\.\./(.*?)\)"  # [title](../docs/json.md#anchor)
_DO_LABEL = r"\n+\*\*Do:\*\*"  # **Do:** at the start of a line
_BOLD = r"\*\*(.*?)\*\*"  # **text**
_INLINE_CODE = r"`(.*?)`"
_ESCAPED_PIPE = r"\\\|"  # \| in a table cell
# Patterns and their replacements, which are applied in this order.
_MARKDOWN_TO_TEXT = (
    (_DO_LABEL, "\n\nDo:"),
    (_BREAK_WITHIN_PARAGRAPH, " "),
    (_LINK_TO_ENTRY, r"\1 ('clusterboot explain \1')"),
    (_LINK_TO_PAGE, r"\1"),
    (_LINK_TO_SECTION, r"\1 (\2)"),
    (_BOLD, r"\1"),
    (_INLINE_CODE, r"'\1'"),
    (_ESCAPED_PIPE, "|"),
)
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
    for pattern, replacement in _MARKDOWN_TO_TEXT:
        page = re.sub(pattern, replacement, page)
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
    for anchor in re.findall(r"\[below\]\(#(.*?)\)", text):
        # Append the linked section to the text, because that section belongs to this entry.
        text = text.replace(f"[below](#{anchor})", "below")
        text += f"\n\n{_section(page, anchor)}"
    return Entry(code=code, chapter=chapter, messages=tuple(messages), text=text)


def _section(page: str, anchor: str) -> str:
    """Return the text of the section that a link's anchor points to."""
    heading = anchor.replace("-", " ")
    heading_line = rf"(?i)\n### {heading}\n"  # ignores case, because an anchor is lowercase
    _, after_heading, *_ = re.split(heading_line, page)
    section, _, _ = after_heading.partition("\n#")
    return section.strip()
