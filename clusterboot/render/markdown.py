"""Converts the Markdown of the manual and of explain.md to text for a terminal. Pure.

rich can render Markdown too, but it wraps and pads commands, which could then not be pasted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Literal, NamedTuple

_PARAGRAPH_END = r"\n|\Z"
_LIST_ITEM = r" *- |\d+\. "
_TABLE_QUOTE_OR_HEADING = r"[|>#]"
# A single line break and the indent after it. This does not match where a paragraph ends, or before a list
# item, a table, a quote or a heading.
_BREAK_WITHIN_PARAGRAPH = rf"(?<!\n)\n(?!{_PARAGRAPH_END}|{_LIST_ITEM}|{_TABLE_QUOTE_OR_HEADING}) *"
_LINK = r"\[(?P<label>[^][]*)\]\((?P<path>[^)#]*)#?(?P<anchor>[^)]*)\)"
_BOLD = r"\*\*(.*?)\*\*"
_INLINE_CODE = r"`(.*?)`"
_ESCAPED = r"\\([|*])"
_CODE_BLOCK = r"(?ms)^ *```\w*\n(.*?)^ *```$"
_SCREENSHOT = r"(?s)<picture>.*?</picture>"
_CELL_BORDER = r"(?<!\\)\|"

CODES_PAGE = "explain"


class Block(NamedTuple):
    """Lines that belong together. In prose, each line is a whole paragraph or list item."""

    kind: Literal["heading", "prose", "code"]
    lines: list[str]


def anchor_of(heading: str) -> str:
    """Return the anchor by which links refer to a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def plain_text(markdown: str, page: str) -> str:
    """Return prose from `page` without markup, and with each paragraph on one line."""
    text = re.sub(_BREAK_WITHIN_PARAGRAPH, " ", markdown)
    text = re.sub(_LINK, lambda link: _link_text(link, page), text)
    text = re.sub(_BOLD, r"\1", text)
    text = re.sub(_INLINE_CODE, _quoted, text)
    return re.sub(_ESCAPED, r"\1", text)


def _quoted(inline_code: re.Match[str]) -> str:
    code = inline_code[1]
    return f'"{code}"' if "'" in code else f"'{code}'"


def _link_text(link: re.Match[str], page: str) -> str:
    label = link["label"]
    target = _link_target(link["path"] or f"{page}.md", link["anchor"])
    if label.endswith(".md"):
        return target
    return f"{label} ({target})"


def _link_target(path: str, anchor: str) -> str:
    """Return the command that shows what a link points to, or else where to find it."""
    if path.startswith("https:"):
        return path
    file = path.removeprefix("../docs/").removeprefix("../clusterboot/")
    if file.startswith("../"):
        return f"{file.removeprefix('../')} in the source repository"
    page = file.removesuffix(".md")
    if page == CODES_PAGE:
        topic = anchor
    elif anchor:
        topic = f"{page}/{anchor}"  # not #, which is a pattern in some zsh setups
    else:
        topic = page
    return f"'clusterboot explain {topic}'" if topic else "'clusterboot explain'"


def blocks(markdown: str, page: str) -> Iterator[Block]:
    """Yield the blocks of a text from `page`. Code stays exactly as it is."""
    parts = re.split(_CODE_BLOCK, re.sub(_SCREENSHOT, "", markdown))
    for index, part in enumerate(parts):
        is_code = index % 2 == 1
        if is_code:
            yield Block("code", part.splitlines())
            continue
        for paragraph in part.split("\n\n"):
            if paragraph.strip():
                yield _prose_block(paragraph.strip("\n"), page)


def _prose_block(paragraph: str, page: str) -> Block:
    if paragraph.startswith("#"):
        return Block("heading", [plain_text(paragraph.lstrip("# "), page)])
    if paragraph.startswith("|"):
        return Block("prose", [plain_text(line, page) for line in _table_as_list(paragraph)])
    chart_as_link = paragraph.removeprefix("!")
    return Block("prose", plain_text(chart_as_link, page).splitlines())


def _table_as_list(table: str) -> Iterator[str]:
    """Yield a list item for each row, because cells with whole sentences do not fit side by side."""
    titles, _rule, *rows = (_cells(line) for line in table.splitlines())
    for row in rows:
        marker = "-"
        for title, cell in zip(titles, row, strict=True):
            if cell:
                yield f"{marker} {title}: {cell}" if title else f"{marker} {cell}"
                marker = " "


def _cells(line: str) -> list[str]:
    return [cell.strip().replace("<br>", ", ") for cell in re.split(_CELL_BORDER, line)[1:-1]]
