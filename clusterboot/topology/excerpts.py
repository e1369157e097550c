"""Parts of messages about a file: positions in it, and safely quoted values.

A value can contain a password or control characters, so messages quote it only through this module.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from clusterboot.base.passwords import PASSWORD_AFTER_KEYWORD

_MAX_QUOTED_LENGTH = 40


@dataclass(slots=True)
class Span:
    """A position in the file, and how the value at that position is written.

    `line` and `column` count from 1, and columns are counted in characters.

    `text` is a scalar's text before conversion, and is None for a list or a mapping. `unquoted` says whether
    the scalar is written without quotes or a tag. `source` is the value as it appears in the file. For a list
    or a mapping, `source` is only the opening bracket, if there is one.

    `keys` has the spans of a mapping's keys. `items` has the spans of the values in a mapping or a list.
    """

    line: int
    column: int
    text: str | None = None
    unquoted: bool = False
    source: str = ""
    keys: dict[str, Span] = field(default_factory=dict)
    items: dict[str | int, Span] = field(default_factory=dict)

    def at(self, *path: str | int) -> Span:
        """Return the span at `path` below this span. If a step is missing, return the last span reached."""
        span = self
        for step in path:
            if step not in span.items:
                break
            span = span.items[step]
        return span


def span_of_mark(mark: Any) -> Span:
    """Return the position of a YAML parser mark."""
    return Span(line=mark.line + 1, column=mark.column + 1)  # the parser counts from 0


def span_of_index(text: str, index: int, start: Span | None = None) -> Span:
    """Return the position of `text[index]`. `text` begins at `start`, by default the start of the file."""
    # splitlines finds the same lines as YAML. It also breaks at some control characters, but YAML rejects
    # those characters.
    lines = f"{text[:index]}^".splitlines()  # the ^ stands for the character at `index`
    if start is None:
        start = Span(line=1, column=1)
    column = len(lines[-1])
    is_on_first_line = len(lines) == 1
    if is_on_first_line:  # only the first line of `text` may begin in the middle of a line
        column += start.column - 1
    return Span(line=start.line + len(lines) - 1, column=column)


def may_have_password(text: str) -> bool:
    """Return whether `text` may contain a password before an @, as in user:password@host."""
    return any(char in text for char in "@＠﹫")  # '@', or its fullwidth or small form


def is_showable(text: str) -> bool:
    """Return whether `text` is safe to print as is, with no password and no unprintable characters."""
    if not text.isprintable() or may_have_password(text):
        return False
    return PASSWORD_AFTER_KEYWORD.search(text) is None


def excerpt(text: str) -> str:
    """Return at most 40 characters of `text` in single quotes, with unprintable characters escaped.

    Anything after a password keyword, as in 'requirepass x' or 'h:1 -a x', is masked.
    """
    masked = PASSWORD_AFTER_KEYWORD.sub(r"\1*****", text)
    shown = ""
    for char in truncate(masked, _MAX_QUOTED_LENGTH):
        if char.isprintable():
            shown += char
        else:
            shown += repr(char).strip("'")  # its escape, such as \x1b
    return f"'{shown}'"


def found_clause(text: str) -> str:
    """Return ", not 'text'", or an empty string if `text` may contain a password."""
    return "" if may_have_password(text) else f", not {excerpt(text)}"


def truncate(text: str, limit: int = 300) -> str:
    """Return `text`, truncated to `limit` characters."""
    return text if len(text) <= limit else text[: limit - 1] + "…"
