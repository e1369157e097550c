"""Handles the process's signals and standard streams, including closed streams, full disks and broken pipes.

A terminating signal cancels work that runs in an event loop, and raises an exception in any other work.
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

from clusterboot.base.background import within
from clusterboot.errors import SIGNALS, Exit, Interrupted, Kind, OutOfTime, Problem, UsageError

T = TypeVar("T")

# Output is written in chunks of `_PART` bytes. The program that reads it gets at least `_LEAST_SECONDS` per
# chunk, even after the deadline.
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
    """Make writes to stdout and stderr fail if the output is not read in time.

    `left` returns the remaining seconds; None removes the limit. Without a limit, a stalled reader or a
    terminal paused with Ctrl-S would block a command forever. If `results` is false, the limit is lifted when
    the result is printed, so that a slow reader cannot make a command fail after its work is done.
    """
    global _seconds_left, _results_wait
    _seconds_left, _results_wait = left, not results


class _Output(io.FileIO):
    """stdout or stderr. After one write times out, all later writes fail too."""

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
        raise TimeoutError(errno.ETIMEDOUT, "it was not read before the timeout")


def open_streams() -> None:
    """Replace any closed standard streams, so that a file opened later does not get their descriptor.

    A stream is closed after `>&-`, for example, and Python then sets it to None. Writing to a closed stdout
    still fails, as it does in other programs.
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
    """Return a copy of `stream` that honors `limit_output`."""
    raw = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(raw, stream.encoding, stream.errors, line_buffering=bool(stream.line_buffering))


def write(text: str) -> None:
    """Write to stdout as UTF-8, whatever the locale. Raises UsageError if the write fails."""
    with writing():
        send(text)


def send(text: str) -> None:
    """Write to stdout as UTF-8, whatever the locale. Raises OSError, even for a broken pipe."""
    sys.stdout.flush()
    sys.stdout.buffer.write(text.encode())
    sys.stdout.buffer.flush()


@contextmanager
def writing() -> Iterator[None]:
    """Turn a stdout error, such as a full disk, into UsageError. A broken pipe is ignored."""
    if _results_wait:
        limit_output(None)
    try:
        with ignoring_closed_pipe():
            yield
    except OSError as error:
        raise unwritable(error) from error


@contextmanager
def ignoring_closed_pipe() -> Iterator[None]:
    """Ignore a closed pipe (`| head`), so that the command keeps its exit status. rich would exit with 1."""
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
    """Ignore errors while writing to stderr. Only the exit status can then report the outcome."""
    with ignoring_closed_pipe(), suppress(OSError):
        yield


def unwritable(error: OSError) -> OutOfTime | UsageError:
    """Return the error for a failed write to stdout: OutOfTime if the output was not read in time."""
    kind = OutOfTime if isinstance(error, TimeoutError) else UsageError
    hint = "anything that the command did remains in effect; redirect its output elsewhere"
    return kind.of("output-unwritable", f"cannot write the output: {error.strerror or error}.", hint=hint)


def reader_gone() -> bool:
    """Return whether stdout's reader has closed the pipe, without writing to it."""
    watched = select.poll()
    # macOS reports a closed pipe only if POLLOUT is requested. It returns POLLNVAL for files that it cannot
    # poll, which in older versions includes /dev/null (poll_nocancel in sys_generic.c).
    watched.register(sys.stdout, select.POLLOUT)
    return any(event & (select.POLLERR | select.POLLHUP) for _, event in watched.poll(0))


def ending_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that stop a command after cleanup. SIGHUP is excluded if it is ignored (nohup)."""
    numbers = [signal.Signals(number - 128) for number in SIGNALS]
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return tuple(number for number in numbers if not (ignored and number is signal.SIGHUP))


def catch_signals() -> None:
    """Make signals raise Interrupted during work outside an event loop, such as starting servers."""
    for number in ending_signals():
        signal.signal(number, _interrupt)


def _interrupt(number: int, _: object) -> NoReturn:
    _caught.append(number)
    # Raise only once, so that holding down Ctrl-C does not cut the cleanup short.
    for other in ending_signals():
        signal.signal(other, signal.SIG_IGN)
    raise interrupted(number)


def check_interrupted() -> None:
    """Raise Interrupted again if a signal was caught earlier.

    Python swallows the first exception if the signal arrives while a finalizer runs (sys.unraisablehook).
    """
    if _caught:
        raise interrupted(_caught[0])


def run_async(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion. A terminating signal cancels it, so that its cleanup runs.

    Raises Interrupted after a signal, once the cleanup is done. A second signal has no effect.
    """
    # Imported late, because --version does not need it and `run` starts its servers first.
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
        # The event loop resets the handlers to their defaults, so the next signal would kill the process
        # without any cleanup.
        for number, handler in handlers.items():
            signal.signal(number, signal.SIG_IGN if caught else handler)


def interrupted(number: int, problems: Sequence[Problem] = (), waiting: str = "") -> Interrupted:
    """Return the error for the signal `number`.

    `waiting` is what the run was doing at the time. `problems` lists anything that the cleanup left behind.
    """
    unrestored = any(problem.kind is Kind.NOT_RESTORED for problem in problems)
    restored = "" if unrestored else "; no node settings were left changed"
    how = f"{signal.Signals(number).name}{f' while {waiting}' if waiting else ''}{restored}"
    hint = "rerun the same command to resume"
    problem = Problem("interrupted", f"stopped by {how}.", hint=hint, exit=Exit(128 + number))
    return Interrupted(problem, *problems)
