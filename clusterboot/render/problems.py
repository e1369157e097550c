"""Problems as text: `error: sentence [code]` with its hint below, or `file:line:col: sentence [code]`.

If a file cannot be read at all, the problem has no line number, and its form is `error: file: sentence`.
Names are never truncated, because the reader of an error has to find the node.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence

from rich.console import Console

from clusterboot.errors import Exit, Problem
from clusterboot.render.grouping import Group, group_problems
from clusterboot.render.page import BAD, DIM, HEADING, WARN, Page, Part
from clusterboot.render.words import (
    MAX_HINT,
    MAX_MESSAGE,
    format_advice,
    is_note,
    is_routine,
    routine_summary,
    sanitize,
)

MAX_PER_CODE = 10  # problems shown per code; a network failure produces hundreds
_MAX_LINES = 30  # the most lines that are shown of one message
_NAME_LINES = 4  # terminal lines for listing the other nodes that have the same problem
_TYPICAL_NAME_WIDTH = 20
_EXPLAINED_EXITS = (Exit.REFUSED, Exit.NOT_READY, Exit.NODE)
# For these codes, `explain` adds nothing to the message.
_SELF_EXPLANATORY = ("out-of-time", "call-refused", "other-databases", "not-confirmed")
_NUMBERED_STEP = re.compile(r"\d\. ")

ERROR: Part = ("error:", BAD)
WARNING: Part = ("warning:", WARN)
NOTE: Part = ("note:", DIM)
REASON: Part = ("  ·", DIM)


def print_errors(console: Console, problems: Sequence[Problem], *, quiet: bool = False) -> None:
    """Print why a command failed. A problem in a file begins with `file:line:col:` instead of `error:`."""
    page = Page(console)
    add(page, problems, ERROR)
    if not quiet:
        _add_explain_hint(page, problems)
    # If the first problem is a timeout, it serves as the headline. The other problems are its reasons.
    if problems and problems[0].code == "out-of-time":
        page.has_headline = True
    page.print()


def print_warnings(console: Console, problems: Sequence[Problem]) -> None:
    """Print warnings. The warnings that need no action are summarized on one line."""
    page = Page(console)
    warnings = [problem for problem in problems if not is_note(problem)]
    notes = [problem for problem in problems if is_note(problem) and not is_routine(problem)]
    add(page, warnings, WARNING)
    add(page, notes, NOTE)
    if line := routine_summary(problems):
        page.line(NOTE, f" {line}")
    page.print()


def add(page: Page, problems: Sequence[Problem], label: Part) -> None:
    """Add problems to a page, each after `label` and with its hint below it.

    Problems that differ only in their node form a group, which is shown once. For each code, only the first
    `MAX_PER_CODE` groups are shown, followed by a count of the rest. Problems in a file are always shown. If
    consecutive problems have the same hint and code, the hint and code are printed only once. If `label` is
    `REASON`, the list may end with a pointer to `clusterboot explain`.
    """
    margin = "    " if label == REASON else "  "
    if page.console.is_terminal:
        room_for_names = _NAME_LINES * page.console.width
        max_names = room_for_names // _TYPICAL_NAME_WIDTH
    else:
        max_names = len(problems)  # a log lists every name, so that a search finds any node's problem
    shown = list(_groups_to_show(group_problems(problems)))
    for index, (group, omitted_count) in enumerate(shown):
        problem = group.problem
        hint = format_advice(problem)
        is_last = index == len(shown) - 1
        # If groups were omitted after this one, the line that counts them comes next instead of a group.
        is_followed_by_group = not is_last and omitted_count == 0
        if is_followed_by_group:
            next_group, _ = shown[index + 1]
            next_code = next_group.problem.code
            next_hint = format_advice(next_group.problem)
        else:
            next_code = next_hint = ""  # nothing is shared, so this group prints its own hint and code
        # A hint or code that consecutive groups share is printed with the last of these groups.
        shares_hint = hint == next_hint
        shares_hint_and_code = shares_hint and problem.code == next_code
        code_suffix = "" if shares_hint_and_code else f" [{sanitize(problem.code)}]"
        prefix = _message_prefix(problem, label)
        first_line, *other_lines = _safe_lines(problem.message)
        page.line(*prefix, first_line, (code_suffix, DIM), hang=len(margin))
        for line in other_lines:
            page.line((f"    {line}", DIM), hang=4)
        if other_nodes_line := group.other_nodes_line(max_names):
            page.line(margin, other_nodes_line, hang=len(margin))
        if omitted_count:
            more = f" and {omitted_count} more like these; -o json lists them all"
            page.line(label, (more, DIM), hang=len(margin))
        if hint and not shares_hint:
            _add_hint(page, hint, margin)
    if label == REASON:
        _add_explain_hint(page, problems)


def _add_hint(page: Page, hint: str, margin: str) -> None:
    # Hints are never truncated, because a command with a node missing is useless.
    first_line, *other_lines = hint.split("\n")
    # Wrapped text is aligned after the arrow or, in a numbered step, after the number.
    marker_width = len("→ 1. ") if _NUMBERED_STEP.match(first_line) else len("→ ")
    page.line((f"{margin}→ ", DIM), sanitize(first_line, MAX_HINT), hang=len(margin) + marker_width)
    for line in other_lines:
        if _NUMBERED_STEP.match(line):
            hang = len(margin) + len("  1. ")
        else:
            hang = None  # the line may be a command that users paste, so it must never wrap
        page.line(f"{margin}  ", sanitize(line, MAX_HINT), hang=hang)


def _add_explain_hint(page: Page, problems: Sequence[Problem]) -> None:
    """Add the `explain` command for the first problem that needs it. Usage errors and warnings never do."""
    for problem in problems:
        if problem.exit in _EXPLAINED_EXITS and problem.code not in _SELF_EXPLANATORY:
            page.line((f"  more: clusterboot explain {problem.code}", DIM))
            return


def _message_prefix(problem: Problem, label: Part) -> list[Part]:
    """Return the text before the message, with the location first, as compilers print it."""
    if problem.location is None:
        return [label, " "]
    location = problem.location._replace(file=sanitize(problem.location.file, MAX_MESSAGE))
    where: Part = (f"{location}:", HEADING)
    if location.line is None:
        return [label, " ", where, " "]
    # After a location with a line number, "error:" is omitted. Other labels, such as "warning:", are kept.
    return [where, " "] if label == ERROR else [where, " ", label, " "]


def _safe_lines(message: str) -> list[str]:
    """Return a message as safe lines. A message may have many lines if it quotes the tail of a server log."""
    lines = message.strip("\n").split("\n")
    if len(lines) > _MAX_LINES:
        kept = lines[: _MAX_LINES - 1]
        lines = [*kept, f"… ({len(lines) - len(kept)} more lines)"]
    return [sanitize(line, MAX_MESSAGE) for line in lines]


def _groups_to_show(groups: Sequence[Group]) -> Iterator[tuple[Group, int]]:
    """Yield the groups to show, each with the number of similar groups omitted after it."""
    total_by_code = Counter(group.problem.code for group in groups if group.problem.location is None)
    shown_by_code: Counter[str] = Counter()
    for group in groups:
        code = group.problem.code
        excess = total_by_code[code] - MAX_PER_CODE
        is_in_file = group.problem.location is not None
        # Never omit just one group, because a note about it would take as much room as the group itself.
        if is_in_file or excess <= 1:
            yield group, 0
        elif shown_by_code[code] < MAX_PER_CODE:
            shown_by_code[code] += 1
            is_last_shown = shown_by_code[code] == MAX_PER_CODE
            yield group, (excess if is_last_shown else 0)
