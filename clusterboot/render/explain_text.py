"""What `explain` prints: the entry of a code, a page of the manual, or the list of both."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import groupby

from clusterboot.render import markdown
from clusterboot.render.explanations import Entry
from clusterboot.render.manual import Topic
from clusterboot.render.page import DIM, HEADING, Column, Page, wrap_outside_quotes

# `explain` wraps at the width of a man page, because a pager would break longer lines in mid-word.
_MAX_WIDTH = 80
_CODE_STYLE = "cyan"
_INDENT_AND_LIST_MARKER = re.compile(r" *(?:- |\d+\. )?")


def add_entry(page: Page, entry: Entry) -> None:
    """Add what a code means."""
    page.line((entry.code, HEADING), (f"  {entry.chapter}", DIM))
    page.line()
    for message in entry.messages:
        _add_wrapped(page, f"  {message}", DIM, hang=2)
    page.line()
    for line in entry.text.split("\n"):
        _add_wrapped(page, line)


def add_topic(page: Page, topic: Topic) -> None:
    """Add a page of the manual, or a section."""
    for index, block in enumerate(markdown.blocks(topic.markdown, topic.page)):
        if index:
            page.line()
        for line in block.lines:
            if block.kind == "heading":
                page.line((line, HEADING))
                page.line(("─" * len(line), DIM), hang=None)
            elif block.kind == "code":
                page.line((line, _CODE_STYLE), hang=None)  # not indented, which would break YAML and scripts
            else:
                _add_wrapped(page, line)


def add_index(page: Page, entries: Sequence[Entry], pages: Sequence[Topic]) -> None:
    """Add all codes, chapter by chapter, and then the pages of the manual."""
    page.line("'clusterboot explain CODE' explains a message and what to do about it.")
    page.line("The code appears in brackets after the message.")
    page.line("'clusterboot explain PAGE | less' shows a page of the manual.")
    page.line("If the cluster is down, start with 'clusterboot explain worst-hour'.")
    page.start_details()
    for chapter, chapter_entries in groupby(entries, lambda entry: entry.chapter):
        page.line((chapter, HEADING))
        _add_wrapped(page, "  " + ", ".join(entry.code for entry in chapter_entries))
        page.line()
    page.line(("Pages of the manual", HEADING))
    page.table(Column("", [topic.name for topic in pages]), Column("", [topic.title for topic in pages]))


def _add_wrapped(page: Page, text: str, style: str = "", hang: int = 0) -> None:
    """Add a paragraph that is wrapped on any stream. `Page.line` would wrap it only on a terminal."""
    start = _INDENT_AND_LIST_MARKER.match(text)
    assert start is not None, "the pattern also matches an empty text"
    width = min(page.console.width, _MAX_WIDTH)
    shown = page.text(text).plain  # symbols get longer on an ASCII stream
    for line in wrap_outside_quotes(shown, width, hang=start.end() + hang):
        page.line((line, style), hang=None)
