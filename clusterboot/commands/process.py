"""The process of a command: its streams (closed ones, full disks, readers that have gone) and its signals.

A signal that ends a command cancels work in an event loop; other work gets an exception.
"""

from __future__ import annotations

import errno
import io
import os
import select
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn, TextIO, TypeVar

from clusterboot.background import within
from clusterboot.errors import SIGNALS, Exit, Interrupted, Kind, OutOfTime, Problem, UsageError

T = TypeVar("T")

# Bytes that are written at a time, and the seconds that a reader has for each of these parts, also after the
# deadline.
_PART, _LEAST_SECONDS = 64 * 1024, 1.0

_seconds_left: Callable[[], float] | None = None
_results_wait = False
# The signals that `_interrupt` handled.
_caught: list[int] = []


def without_option(arguments: Sequence[str], name: str) -> list[str]:
    """Return the arguments of a command line without an option and its value."""
    for place, word in enumerate(arguments):
        if word.partition("=")[0] == name:
            return [*arguments[:place], *arguments[place + (1 if "=" in word else 2) :]]
    return [*arguments]


def limit_output(left: Callable[[], float] | None, *, results: bool = True) -> None:
    """Let output fail if nobody reads it in the seconds that are `left`; with None it waits.

    Otherwise a reader that sleeps, or a terminal that Ctrl-S has stopped, holds up a command for ever.
    Without `results` the limit applies only while the command works: a slow reader does not make a command
    fail that has done its work.
    """
    global _seconds_left, _results_wait
    _seconds_left, _results_wait = left, not results


class _Output(io.FileIO):
    """stdout or stderr; once nobody has read it in time, it takes no more."""

    _lost = False

    def write(self, data: Any, /) -> int:
        if _seconds_left is None:
            return super().write(data)
        part = bytes(data[:_PART])
        try:
            if not self._lost:
                return within(max(_seconds_left(), _LEAST_SECONDS), lambda: os.write(self.fileno(), part))
        except TimeoutError:
            self._lost = True
        raise TimeoutError(errno.ETIMEDOUT, "nobody has read it within the time limit")


def open_streams() -> None:
    """Replace closed standard streams (`>&-`), None in Python: the next file would get their number.

    Writing to stdout then fails, as in other programs.
    """
    streams = {"stdin": os.O_RDONLY, "stdout": os.O_RDONLY, "stderr": os.O_WRONLY}
    for number, (name, flags) in enumerate(streams.items()):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(os.open(os.devnull, flags), True)  # the lowest free number
        if getattr(sys, name) is None:
            setattr(sys, name, open(number, "w" if number else "r", closefd=False))  # noqa: SIM115
    sys.stdout, sys.stderr = _output(sys.stdout), _output(sys.stderr)


def _output(stream: TextIO) -> TextIO:
    """Return a stream like `stream` that `limit_output` applies to."""
    raw = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(raw, stream.encoding, stream.errors, line_buffering=bool(stream.line_buffering))


def write(text: str) -> None:
    """Write to stdout as UTF-8, in every locale; raises UsageError if it cannot be written."""
    with writing():
        send(text)


def send(text: str) -> None:
    """Write to stdout as UTF-8, in every locale; raises OSError, also when the reader has gone away."""
    sys.stdout.flush()
    sys.stdout.buffer.write(text.encode())
    sys.stdout.buffer.flush()


@contextmanager
def writing() -> Iterator[None]:
    """Turn an error of stdout, such as a full disk, into UsageError; ignore that its reader has gone."""
    if _results_wait:
        limit_output(None)
    try:
        with ignoring_closed_pipe():
            yield
    except OSError as error:
        raise unwritable(error) from error


@contextmanager
def ignoring_closed_pipe() -> Iterator[None]:
    """Ignore a closed pipe (`| head`), for which rich exits with 1; the exit status stays the command's."""
    try:
        yield
    except (BrokenPipeError, SystemExit):
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                try:
                    stream.flush()
                except BrokenPipeError:
                    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


@contextmanager
def to_stderr() -> Iterator[None]:
    """Ignore that stderr cannot be written to: only the exit status is left then."""
    with ignoring_closed_pipe(), suppress(OSError):
        yield


def unwritable(error: OSError) -> OutOfTime | UsageError:
    """Return the error for a stdout that cannot be written to; OutOfTime where nobody reads it."""
    kind = OutOfTime if isinstance(error, TimeoutError) else UsageError
    hint = "what the command did is done; send its output elsewhere"
    return kind.of("output-unwritable", f"cannot write the output: {error.strerror or error}.", hint=hint)


def reader_gone() -> bool:
    """Return whether the reader of stdout has gone away, without writing to it."""
    watched = select.poll()
    # macOS reports a closed pipe only where POLLOUT is asked for. POLLNVAL is what it cannot watch, in older
    # versions /dev/null (poll_nocancel in sys_generic.c).
    watched.register(sys.stdout, select.POLLOUT)
    return any(event & (select.POLLERR | select.POLLHUP) for _, event in watched.poll(0))


def ending_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that end a command after its clean-up; without SIGHUP if it is ignored (nohup)."""
    numbers = [signal.Signals(number - 128) for number in SIGNALS]
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return tuple(number for number in numbers if not (ignored and number is signal.SIGHUP))


def catch_signals() -> None:
    """Let signals raise Interrupted in work outside of an event loop, such as starting servers."""
    for number in ending_signals():
        signal.signal(number, _interrupt)


def _interrupt(number: int, _: object) -> NoReturn:
    _caught.append(number)
    # Only once: a key held down must not cut the clean-up short.
    for other in ending_signals():
        signal.signal(other, signal.SIG_IGN)
    raise interrupted(number)


def check_interrupted() -> None:
    """Raise Interrupted if it was swallowed because a finalizer was running (sys.unraisablehook)."""
    if _caught:
        raise interrupted(_caught[0])


def run_async(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to its end; a signal that ends a command cancels it, so that its clean-up runs.

    Raises Interrupted after a signal, once the clean-up is done. A second signal changes nothing.
    """
    # Imported late: --version needs none of it, and `run` starts its servers first.
    import asyncio

    if _caught:
        main.close()
    check_interrupted()
    caught: list[signal.Signals] = []
    handlers = {number: signal.getsignal(number) for number in ending_signals()}

    async def guarded() -> T:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        assert task is not None

        def stop(number: signal.Signals) -> None:
            if not caught:
                caught.append(number)
                task.cancel()

        for number in handlers:
            loop.add_signal_handler(number, stop, number)
        return await main

    try:
        return asyncio.run(guarded())
    except asyncio.CancelledError:
        if not caught:
            raise
        raise interrupted(caught[0]) from None
    except Interrupted as cut_short:
        stopped = interrupted(caught[0], cut_short.problems, cut_short.waiting)
        stopped.warnings, stopped.outcome = cut_short.warnings, cut_short.outcome
        raise stopped from None
    finally:
        # The event loop leaves the defaults, which would end the process in the middle of what comes next.
        for number, handler in handlers.items():
            signal.signal(number, signal.SIG_IGN if caught else handler)


def interrupted(number: int, problems: Sequence[Problem] = (), waiting: str = "") -> Interrupted:
    """Return the error for a signal that came while `waiting`; `problems` are what the clean-up has left."""
    unrestored = any(problem.kind is Kind.NOT_RESTORED for problem in problems)
    restored = "" if unrestored else "; no setting of any node is left changed"
    how = f"{signal.Signals(number).name}{f' while {waiting}' if waiting else ''}{restored}"
    hint = "run the same command again: it goes on from here"
    problem = Problem("interrupted", f"stopped by {how}.", hint=hint, exit=Exit(128 + number))
    return Interrupted(problem, *problems)
