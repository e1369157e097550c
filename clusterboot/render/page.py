"""Lays out paragraphs and tables for one console with rich. The text is safe to display and has no markup.

On a terminal, paragraphs wrap and tables fit the width. Elsewhere lines are not wrapped, so that logs stay
searchable. A stream that is not UTF-8 gets ASCII in place of symbols and line-drawing characters.
"""

from __future__ import annotations

import math
import os
import re
import sys
import textwrap
from collections.abc import Iterator, Sequence
from typing import IO, NamedTuple, cast

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.segment import Segment, Segments
from rich.text import Text

from clusterboot.errors import Interrupted
from clusterboot.render.words import CiSafeStream, escape, under_ci_runner

Part = str | tuple[str, str]  # text, or text and its style

GOOD = "green"
BAD = "bold red"
WARN = "yellow"
DIM = "dim"
HEADING = "bold"

# If a table is too wide, columns with at least this `drop_rank` are dropped before any column shrinks.
OPTIONAL = 10
_UNLIMITED_WIDTH = 10**9
_COLUMN_GAP = 2
# Quoted text is meant to be typed, so it must not wrap.
_QUOTED_TEXT = re.compile(r"(?<!\w)'[^']+'(?!\w)")
_DOUBLE_QUOTED_TEXT = r'(?<!\w)"[^"]+"(?!\w)'
# During wrapping, this character replaces the spaces in text that must stay on one line.
_NO_BREAK_SPACE = "\ue000"
_COMMAND_NAME = r"(?:clusterboot|\w+-cli|chmod|[A-Z]{3,})"
_QUOTED_ARGUMENT = r" '[^']*'"
# Matches a command line in quotes. An argument may have quotes of its own: 'chmod +x 'my file''.
_COMMAND_IN_QUOTES = rf"(?<!\w)'{_COMMAND_NAME}(?= )(?:{_QUOTED_ARGUMENT}|[^'])*+'"
_AFTER_COLON_OR_RUN = r"(?:(?<=: )|(?<=, run ))"
_OWN_COMMAND_AT_END = (
    _AFTER_COLON_OR_RUN + r"clusterboot (?:up|down|status|call|run|roll|init|backup|restore) .*"
)
_ANY_COMMAND_AT_END = r"(?<=, run: ).*"
# A command stays on one line even if the terminal is narrower.
_COMMAND = re.compile(f"{_COMMAND_IN_QUOTES}|{_OWN_COMMAND_AT_END}|{_ANY_COMMAND_AT_END}")
_TO_ASCII = str.maketrans(
    {
        "→": ">",
        "▶": ">",
        "─": "-",
        "├": "+",
        "└": "`",
        "●": "*",
        "○": "o",
        "✗": "x",
        "✓": "v",
        "·": ".",
        "–": "-",
        "×": "x",
        "’": "'",
        "…": "~",  # keeps the width of a finished line; before the layout, `Page.text` uses "..." instead
    }
)


def console(*, stderr: bool = False, no_color: bool = False, append_only: bool = False) -> Console:
    """Return a console for stdout or stderr. With `append_only`, it never redraws lines.

    `no_color` and NO_COLOR (https://no-color.org) turn off bold as well as color. No meaning is lost, because
    the output never relies on style alone.
    """
    plain = no_color or bool(os.environ.get("NO_COLOR"))
    stream = sys.stderr if stderr else sys.stdout
    return Console(
        # Pass a file only if the stream must be wrapped. Without a file, rich looks up the current stdout or
        # stderr on every print.
        file=cast("IO[str]", CiSafeStream(stream)) if under_ci_runner() else None,
        stderr=stderr,
        force_interactive=False if append_only else None,
        color_system=None if plain else "auto",
        markup=False,
        emoji=False,
        highlight=False,
    )


def confirm(console: Console, question: str) -> bool:
    """Ask a yes/no question on a terminal. The default is no."""
    from rich.prompt import Confirm

    class YesOrNo(Confirm):
        def process_response(self, value: str) -> bool:
            letters = {"yes": "y", "no": "n"}
            answer = letters.get(value.strip().lower(), value)
            return super().process_response(answer)

    try:
        # Pass a `Text`, because rich would read a plain string as markup and drop the host of [fd00::1]:6379.
        prompt = Text(Page(console).text(question).plain)
        return YesOrNo.ask(prompt, console=console, default=False)
    except (EOFError, Interrupted) as error:
        console.print()  # end the line of the unanswered prompt
        if isinstance(error, Interrupted):
            raise
        return False


def wrap_outside_quotes(text: str, width: int, hang: int) -> list[str]:
    """Return the lines of a paragraph. Quoted text is never broken, so that it can be pasted."""
    quoted = f"{_DOUBLE_QUOTED_TEXT}|{_COMMAND_IN_QUOTES}|{_QUOTED_TEXT.pattern}"
    protected = re.sub(quoted, lambda match: match[0].replace(" ", _NO_BREAK_SPACE), text)
    lines = textwrap.wrap(
        protected, width, subsequent_indent=" " * hang, break_on_hyphens=False, break_long_words=False
    )
    return [line.replace(_NO_BREAK_SPACE, " ") for line in lines] or [""]


class Column(NamedTuple):
    """A table column. If the table is too wide, columns with a `drop_rank` are dropped, highest rank first.

    A column of rank 0 is never dropped. If `min_width` is set, the column may shrink to that width, and its
    cells are shortened in the middle. `right` aligns the cells to the right.
    """

    title: str
    cells: Sequence[Part | Text]
    drop_rank: int = 0
    right: bool = False
    min_width: int | None = None


class Page:
    """The text for one console, built up part by part. It is a rich renderable."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.parts: list[RenderableType] = []
        self.drawn_lines: list[list[Segment]] = []  # the lines, as they were last rendered
        self.has_headline = False  # whether the first line is a summary
        self._details_start = 0  # the index in `parts` where the details begin, or 0 if there are none
        self._last_line: list[RenderableType] = []  # once set: an empty line, and then the line itself
        self._ascii = console.options.ascii_only

    def line(self, *parts: Part, hang: int | None = 2) -> None:
        """Add a paragraph whose continuation lines are indented by `hang`. If `hang` is None, never wrap."""
        self.parts.append(_Paragraph(self.text(*parts), hang))

    def start_details(self) -> None:
        """Start the details section with an empty line. Everything added before it is called the summary."""
        self.has_headline = True
        self._details_start = len(self.parts)
        self.line()

    def set_last_line(self, *parts: Part, hang: int | None = None) -> None:
        """Set a line that is always printed last. It wraps only if `hang` is given."""
        empty_line = ""
        self._last_line = [empty_line, _Paragraph(self.text(*parts), hang)]

    def table(self, *columns: Column, indent: int = 2) -> None:
        """Add a table, omitting columns whose cells are all empty."""
        has_titles = any(column.title for column in columns)
        shown = []
        for column in columns:
            cells = [self.text(cell) if isinstance(cell, str | tuple) else cell for cell in column.cells]
            if not any(cells):
                continue
            if has_titles:
                cells.insert(0, self.text((column.title, DIM)))
            width = max(cell.cell_len for cell in cells)
            shown.append(_FilledColumn(column=column, cells=cells, width=width))
        if shown:
            self.parts.append(_Table(shown, indent))

    def text(self, *parts: Part) -> Text:
        """Return text that is safe for the console."""
        text = Text(overflow="ignore")
        for part in parts:
            if isinstance(part, str):
                shown = part
                style = ""
            else:
                shown, style = part
            # Callers sanitize and truncate external text. Escape it again in case a caller missed something.
            shown = escape(shown)
            if self._ascii:
                encoding = self.console.encoding
                shown = shown.replace("…", "...").translate(_TO_ASCII)
                shown = shown.encode(encoding, "backslashreplace").decode(encoding)
            text.append(shown, style or None)
        return text

    def print(self) -> None:
        """Write the whole page in one call.

        If a page with a headline is taller than the terminal, the summary is printed below the details, where
        it stays visible. If the summary alone is too tall, its first line is repeated at the end.
        """
        parts = [*self.parts, *self._last_line]
        may_reorder = self.has_headline and self.console.is_terminal
        if may_reorder and self._would_scroll(parts):
            parts = self._parts_with_summary_last()
        if lines := self._render(self.console.options, parts):
            self.console.print(Segments(_trim_padding(lines)), crop=False)

    def _parts_with_summary_last(self) -> list[RenderableType]:
        has_details = self._details_start > 0
        summary_end = self._details_start if has_details else len(self.parts)
        summary = self.parts[:summary_end]
        details = self.parts[summary_end:]
        parts: list[RenderableType] = []
        if details:
            empty_line, *content = details
            parts += [*content, empty_line]
        parts += [*summary, *self._last_line]
        if self._would_scroll([*summary, *self._last_line]):
            parts += ["", *summary[:1]]  # an empty line, and the headline again
        return parts

    def _would_scroll(self, parts: Sequence[RenderableType]) -> bool:
        """Return whether the first line will have scrolled off by the time the shell shows its prompt."""
        width, height = self.console.size
        lines = self._render(self.console.options, parts)
        # A line that is too long takes several rows, because the terminal wraps it.
        rows = 0
        for line in lines:
            rows += max(1, math.ceil(Segment.get_line_length(line) / width))
        return rows >= height

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        self.drawn_lines = self._render(options, self.parts)
        yield from _trim_padding(self.drawn_lines)

    def _render(self, options: ConsoleOptions, parts: Sequence[RenderableType]) -> list[list[Segment]]:
        if not self.console.is_terminal:
            options = options.update(width=_UNLIMITED_WIDTH)
        segments = self.console.render(Group(*parts), options)
        lines = list(Segment.split_lines(segments))
        if self._ascii:  # convert to ASCII again, because shortening a cell or a line adds an ellipsis
            return [_ascii_line(line) for line in lines]
        return lines


def _ascii_line(line: list[Segment]) -> list[Segment]:
    return [Segment(segment.text.translate(_TO_ASCII), segment.style) for segment in line]


def _trim_padding(lines: list[list[Segment]]) -> Iterator[Segment]:
    """Yield the lines without trailing padding, which would wrap if the window became narrower."""
    for line in lines:
        while line and line[-1].text.rstrip(" ") == "":
            line.pop()
        if line:
            line[-1] = Segment(line[-1].text.rstrip(" "), line[-1].style)
        yield from line
        yield Segment.line()


class _Paragraph(NamedTuple):
    text: Text
    hang: int | None

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        if self.hang is None or self.text.cell_len <= options.max_width:
            yield Text("", overflow="ignore", no_wrap=True).append_text(self.text)
            return
        width = max(8, options.max_width - self.hang)

        def protect_command(match: re.Match[str]) -> str:
            return match[0].replace(" ", _NO_BREAK_SPACE)

        def protect_quoted_text(match: re.Match[str]) -> str:
            quoted = match[0]
            if len(quoted) >= width:
                return quoted  # it does not fit on one line anyway
            return quoted.replace(" ", _NO_BREAK_SPACE)

        # Never break a command. If it were pasted from two lines, the shell would run the first half.
        text = self.text.copy()
        text.plain = _COMMAND.sub(protect_command, text.plain)
        text.plain = _QUOTED_TEXT.sub(protect_quoted_text, text.plain)
        # Wrap the first line and the rest separately, because only the first line has the full width.
        first = text.wrap(console, options.max_width)[0]
        remainder = text.plain[len(first) :].lstrip(" ")
        remainder_start = len(text) - len(remainder)
        continuation_lines = text[remainder_start:].wrap(console, width)
        lines = [first, *continuation_lines]
        for line in lines:
            line.plain = line.plain.replace(_NO_BREAK_SPACE, " ")
        line_break = Text("\n" + " " * self.hang, overflow="ignore", no_wrap=True)
        yield line_break.join(lines)


class _FilledColumn(NamedTuple):
    """A column with its cells as safe text, and the width of the widest cell."""

    column: Column
    cells: list[Text]
    width: int

    @property
    def min_width(self) -> int:
        if not self.column.min_width:
            return self.width
        return min(self.width, self.column.min_width)


def _drop_rank(filled: _FilledColumn) -> int:
    return filled.column.drop_rank


class _Table(NamedTuple):
    """A table with one multi-line text per column, which renders much faster than one text per cell."""

    columns: list[_FilledColumn]
    indent: int

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        from rich.padding import Padding
        from rich.table import Table

        shown = self._columns_that_fit(options.max_width)
        widths = self._narrowed_widths(shown, options.max_width)
        left_padding = (0, 0, 0, _COLUMN_GAP)  # top, right, bottom, left
        table = Table(box=None, show_header=False, padding=left_padding)
        # Joined text inherits the separator's `no_wrap` and `overflow`, so these apply to the whole column.
        line_end = Text("\n", no_wrap=True, overflow="ellipsis")
        texts = []
        for filled, width in zip(shown, widths, strict=True):
            table.add_column(justify="right" if filled.column.right else "left", width=width)
            texts.append(line_end.join(_shorten_middle(cell, width) for cell in filled.cells))
        table.add_row(*texts)
        # The gap before the first column is part of the indent.
        extra_indent = self.indent - _COLUMN_GAP
        if extra_indent > 0:
            yield Padding.indent(table, extra_indent)
        else:
            yield table

    def _columns_that_fit(self, max_width: int) -> list[_FilledColumn]:
        """Return the columns that remain after dropping some, by `drop_rank`, to fit into `max_width`."""
        shown = list(self.columns)
        for candidate in sorted(self.columns, key=_drop_rank, reverse=True):
            rank = candidate.column.drop_rank
            is_required = rank == 0
            is_only_column = len(shown) == 1
            if is_required or is_only_column:
                continue
            # An optional column is dropped before any column shrinks. Other columns are dropped only if
            # shrinking is not enough.
            if rank >= OPTIONAL:
                widths = [filled.width for filled in shown]
            else:
                widths = [filled.min_width for filled in shown]
            if self._total_width(widths) > max_width:
                shown.remove(candidate)
        return shown

    def _narrowed_widths(self, shown: Sequence[_FilledColumn], max_width: int) -> list[int]:
        """Return the column widths, reduced until the table fits `max_width` or no column can shrink."""
        widths = [filled.width for filled in shown]
        min_widths = [filled.min_width for filled in shown]
        excess = self._total_width(widths) - max_width
        for _ in range(excess):  # each pass takes one character from the widest shrinkable column
            shrinkable = [index for index, width in enumerate(widths) if width > min_widths[index]]
            if not shrinkable:
                break
            widest = max(shrinkable, key=lambda index: widths[index])
            widths[widest] -= 1
        return widths

    def _total_width(self, widths: Sequence[int]) -> int:
        return self.indent + sum(widths) + _COLUMN_GAP * (len(widths) - 1)


def _shorten_middle(text: Text, width: int) -> Text:
    """Shorten `text` in the middle, because node names differ at the start (host) or the end (number)."""
    if text.cell_len <= width:
        return text
    kept_length = width - 1  # the ellipsis takes one character
    tail_length = kept_length // 3
    head = text[: kept_length - tail_length]
    tail = text[len(text) - tail_length :]
    return head.append("…").append_text(tail)
