"""The errors that the API raises. Unlike the internal errors, they hold public `Problem` objects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from clusterboot import errors, render
from clusterboot.api.results import Problem, from_document
from clusterboot.base.option_names import PYTHON, OptionNames
from clusterboot.render import words


class ClusterbootError(errors.ClusterbootError):
    """A call has failed. `problems` says why, and `exit` is the exit status of the same command."""

    problems: tuple[Problem, ...]  # type: ignore[assignment]
    warnings: tuple[Problem, ...]  # type: ignore[assignment]

    def __init__(self, *problems: Problem) -> None:
        super().__init__()
        self.problems = problems
        self.args = ("\n".join(str(problem) for problem in problems),)  # what `str` shows

    def __reduce__(self) -> tuple[object, ...]:
        # By default, pickle and copy would call the constructor with the text in `args`.
        return type(self), self.problems, self.__dict__


class UsageError(ClusterbootError, errors.UsageError):
    """An argument is invalid, or something is missing on this machine."""


class TopologyError(ClusterbootError, errors.TopologyError):
    """The topology file is invalid or unreadable."""


class Refused(ClusterbootError, errors.Refused):
    """Continuing would be unsafe, or the fault is impossible."""


class OutOfTime(ClusterbootError, errors.OutOfTime):
    """The cluster did not become Ready in time."""


class NodeFailed(ClusterbootError, errors.NodeFailed):
    """A node is unreachable, rejects a command, or cannot start."""


_PUBLIC_CLASSES = {
    errors.UsageError: UsageError,
    errors.TopologyError: TopologyError,
    errors.Refused: Refused,
    errors.OutOfTime: OutOfTime,
    errors.NodeFailed: NodeFailed,
}


@contextmanager
def hints_for(file: Path | None, options: OptionNames = PYTHON) -> Iterator[None]:
    """Make the hints in the block name `file` and these `options`, and make the block's errors public.

    `file` is the topology file, or None if there is none.
    """
    with words.api_call(file, options):
        try:
            yield
        except ClusterbootError:
            raise  # an inner block has made it public
        except errors.ClusterbootError as error:
            # Raise a new error, so that the traceback has none of the inner frames. pytest would print the
            # arguments of those frames, and they may include a password.
            public = _public_class(error)(*map(_public_problem, error.problems))
            public.warnings = tuple(map(_public_problem, error.warnings))
            raise public from None


def _public_class(error: errors.ClusterbootError) -> type[ClusterbootError]:
    for internal, public in _PUBLIC_CLASSES.items():
        if isinstance(error, internal):
            return public
    return ClusterbootError


def _public_problem(problem: errors.Problem) -> Problem:
    document = {**render.json.problem(problem), "exit": problem.exit}
    return from_document(Problem, document)
