"""Reads the pages of the manual, for `explain`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from clusterboot.render.markdown import anchor_of

_PACKAGE = Path(__file__).parents[1]
_SECTION_HEADING = r"(?m)^(?P<level>##+) (?P<title>.*)$"


class Topic(NamedTuple):
    """A page of the manual, or a section. `name` is PAGE or PAGE/SECTION."""

    name: str
    title: str
    markdown: str

    @property
    def page(self) -> str:
        """The name of the page that has this text."""
        return self.name.partition("/")[0]


def read_pages() -> list[Topic]:
    """Return all pages, sorted by name."""
    # A wheel has the pages inside the package. In a clone, they are next to it.
    directory = _PACKAGE / "docs"
    if not directory.is_dir():
        directory = _PACKAGE.parent / "docs"
    pages = []
    for file in sorted(directory.glob("*.md")):
        markdown = file.read_text(encoding="utf-8")
        title = markdown.partition("\n")[0].removeprefix("# ")
        pages.append(Topic(file.stem, title, markdown))
    return pages


def read_topics() -> dict[str, Topic]:
    """Return all pages and their sections, by name."""
    topics = {}
    for page in read_pages():
        topics[page.name] = page
        for heading in re.finditer(_SECTION_HEADING, page.markdown):
            section = _section(page, heading)
            topics.setdefault(section.name, section)  # a link leads to the first heading with its anchor
    return topics


def _section(page: Topic, heading: re.Match[str]) -> Topic:
    """Return the section that begins at a heading, with its subsections."""
    level = len(heading["level"])
    before_next_section = rf"\n(?=#{{2,{level}}} )"
    markdown, *_ = re.split(before_next_section, page.markdown[heading.start() :])
    title = heading["title"].replace("`", "")
    return Topic(f"{page.name}/{anchor_of(title)}", title, markdown)


def topic_name(typed: str) -> str:
    """Return the name of a topic, even if it was typed as a link, such as docs/resize.md#add-nodes."""
    return typed.removeprefix("docs/").replace(".md", "").replace("#", "/")
