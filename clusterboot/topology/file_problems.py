"""Collect the problems in one file and raise them together."""

from __future__ import annotations

from typing import NoReturn

from clusterboot.errors import Exit, Location, Problem, TopologyError
from clusterboot.topology.excerpts import Span
from clusterboot.topology.typos import typo_in_value

MAX_PROBLEMS = 100
# A line and a column. A problem with the whole file has the empty tuple as its position, so it sorts first.
_Position = tuple[int, int] | tuple[()]


class Problems:
    """The problems in one file, without duplicates and limited to `MAX_PROBLEMS`.

    `is_yaml` is False once the YAML parser has failed.
    """

    def __init__(self, file: str) -> None:
        self._file = file
        self._problems: dict[tuple[_Position, str], Problem] = {}  # by position and message
        self.warnings: tuple[Problem, ...] = ()
        self.is_yaml = True
        self._overflowed = False

    def __bool__(self) -> bool:
        return bool(self._problems)

    def add(
        self,
        code: str,
        message: str,
        span: Span | None,
        *,
        hint: str | None = None,
        node: str | None = None,
        peer: str | None = None,
        secret: bool = False,
        option_message: str | None = None,
    ) -> None:
        """Add a problem at a position in the file, or for the whole file if `span` is None.

        If there is a typo at that position, the typo is reported instead. `secret` means that the text at
        that position may be a password.
        """
        if span and (typo := typo_in_value(span, message, secret)):
            if option_message:  # the message for options must mention the typo too
                option_typo = typo_in_value(span, option_message, secret)
                option_message = option_typo.message if option_typo else None
            message, span, hint = typo
        position: _Position = (span.line, span.column) if span else ()
        if (position, message) in self._problems:
            return
        if self.is_full():  # this also records that a problem was left out
            return
        location = Location(self._file, *position)  # an empty position adds no line or column
        problem = Problem(code, message, node=node, peer=peer, hint=hint, exit=Exit.USAGE, location=location)
        self._problems[position, message] = problem._replace(option_message=option_message)

    def warn(self, code: str, message: str, span: Span, node: str | None, hint: str) -> None:
        """Add a warning about something that is valid, but probably a mistake."""
        location = Location(self._file, line=span.line, column=span.column)
        # The exit status is that of success, because a warning does not make a run fail.
        problem = Problem(code, message, node=node, hint=hint, exit=Exit.DONE, location=location)
        self.warnings += (problem,)

    def fail(self, code: str, message: str, span: Span | None, hint: str | None = None) -> NoReturn:
        """Add a problem that prevents further checks, and raise TopologyError with all problems."""
        self.add(code, message, span, hint=hint)
        self.raise_if_any()
        raise AssertionError("a problem was added")  # unreachable, but NoReturn needs it

    def is_full(self) -> bool:
        """Return whether there are already `MAX_PROBLEMS` problems. Call this only with another one to add.

        True counts as leaving that problem out, so `raise_if_any` then notes that the file has more problems.
        """
        self._overflowed = len(self._problems) >= MAX_PROBLEMS
        return self._overflowed

    def raise_if_any(self) -> None:
        """Raise TopologyError with all problems in file order, or return if there are none."""
        if not self._problems:
            return
        problems = [self._problems[key] for key in sorted(self._problems)]
        if self._overflowed:
            more = f"there are more problems; only the first {MAX_PROBLEMS} found are listed"
            code = "topology-more-problems"
            hint = "fix the problems above first"
            whole_file = Location(self._file)
            problems.append(Problem(code, more, hint=hint, exit=Exit.USAGE, location=whole_file))
        raise TopologyError(*problems) from None
