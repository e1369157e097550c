"""Handles the process's signals and standard streams, including closed streams, full disks and broken pipes.

A terminating signal cancels work that runs in an event loop. Outside an event loop, it raises an exception.
"""

from __future__ import annotations

import errno
import io
import os
import select
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, TextIO, TypeVar

from clusterboot.base.background import call_with_timeout
from clusterboot.base.signals import STOP_SIGNALS
from clusterboot.errors import Exit, Interrupted, Kind, OutOfTime, Problem, UsageError

T = TypeVar("T")

# Output is written in chunks of this size.
_CHUNK_BYTES = 64 * 1024
# The program that reads the output gets at least this long per chunk, even after the deadline.
_MIN_CHUNK_SECONDS = 1.0

# `set_output_timeout` sets the next two variables. While `_seconds_left` is None, writes have no time limit.
_seconds_left: Callable[[], float] | None = None
_lift_timeout_for_result = False
# The terminating signals that have arrived, inside or outside an event loop.
_caught_signals: list[int] = []


def without_option(arguments: Sequence[str], name: str) -> list[str]:
    """Return the command-line arguments without any use of the option `name` and its value."""
    for index, word in enumerate(arguments):
        option, _, _value = word.partition("=")
        if option == name:
            length = 1 if "=" in word else 2  # --name=value is one word, and --name value is two
            later = arguments[index + length :]
            return [*arguments[:index], *without_option(later, name)]
    return list(arguments)


def set_output_timeout(seconds_left: Callable[[], float] | None, *, results: bool = True) -> None:
    """Make writes to stdout and stderr fail if the output is not read in time.

    `seconds_left` returns the remaining seconds; None removes the limit. Without a limit, a stalled reader or
    a terminal paused with Ctrl-S would block a command forever. If `results` is false, the limit is lifted
    when the result is printed, so that a slow reader cannot make a command fail after its work is done.
    """
    global _seconds_left, _lift_timeout_for_result
    _seconds_left = seconds_left
    _lift_timeout_for_result = not results


class _TimedOutput(io.FileIO):
    """stdout or stderr. After one write times out, all later writes fail too."""

    _timed_out = False

    def write(self, data: Any, /) -> int:
        if _seconds_left is None:
            return super().write(data)  # an ordinary write, without a time limit
        chunk = bytes(data[:_CHUNK_BYTES])
        if not self._timed_out:
            try:
                seconds = max(_seconds_left(), _MIN_CHUNK_SECONDS)
                return call_with_timeout(seconds, lambda: os.write(self.fileno(), chunk))
            except TimeoutError:
                self._timed_out = True
        # Either this write or an earlier one has timed out.
        raise TimeoutError(errno.ETIMEDOUT, "it was not read before the timeout")


def open_streams() -> None:
    """Replace any closed standard stream, so that a file opened later does not get the stream's descriptor.

    A stream is closed after `>&-`, for example, and Python then sets it to None. Writing to a closed stdout
    still fails, as it does in other programs.
    """
    # A replacement for stdout is read-only, so that writing to it fails.
    streams = ((0, "stdin", os.O_RDONLY), (1, "stdout", os.O_RDONLY), (2, "stderr", os.O_WRONLY))
    for fd, name, flags in streams:
        try:
            os.fstat(fd)
        except OSError:  # the descriptor is closed
            replacement = os.open(os.devnull, flags)  # this gets the lowest free number, which is `fd`
            os.set_inheritable(replacement, True)
        if getattr(sys, name) is None:
            mode = "r" if name == "stdin" else "w"
            stream = open(fd, mode, closefd=False)  # noqa: SIM115
            setattr(sys, name, stream)
    sys.stdout = _with_time_limit(sys.stdout)
    sys.stderr = _with_time_limit(sys.stderr)


def _with_time_limit(stream: TextIO) -> TextIO:
    """Return a copy of `stream` that honors `set_output_timeout`."""
    raw = _TimedOutput(stream.fileno(), "w", closefd=False)
    buffered = io.BufferedWriter(raw)
    return io.TextIOWrapper(
        buffered, encoding=stream.encoding, errors=stream.errors, line_buffering=bool(stream.line_buffering)
    )


def write_stdout(text: str) -> None:
    """Write to stdout as UTF-8, whatever the locale. Raises UsageError if the write fails."""
    with guard_stdout():
        write_unguarded(text)


def write_unguarded(text: str) -> None:
    """Write to stdout as UTF-8, whatever the locale. Raises OSError, even for a broken pipe."""
    sys.stdout.flush()
    sys.stdout.buffer.write(text.encode())
    sys.stdout.buffer.flush()


@contextmanager
def guard_stdout() -> Iterator[None]:
    """Turn a stdout error, such as a full disk, into UsageError. A broken pipe is ignored."""
    if _lift_timeout_for_result:  # whatever goes to stdout is the result
        set_output_timeout(None)
    try:
        with ignoring_closed_pipe():
            yield
    except OSError as error:
        raise output_error(error) from error


@contextmanager
def ignoring_closed_pipe() -> Iterator[None]:
    """Ignore a closed pipe (`| head`), so that the command keeps its exit status.

    This also catches SystemExit, because rich reacts to a closed pipe by exiting with status 1.
    """
    try:
        yield
    except (BrokenPipeError, SystemExit):
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                try:
                    stream.flush()
                except BrokenPipeError:
                    # Discard the rest of this stream's output, so that later writes do not fail.
                    devnull = os.open(os.devnull, os.O_WRONLY)
                    os.dup2(devnull, stream.fileno())


@contextmanager
def guard_stderr() -> Iterator[None]:
    """Ignore errors while writing to stderr. Only the exit status can then report the outcome."""
    with ignoring_closed_pipe(), suppress(OSError):
        yield


def output_error(error: OSError) -> OutOfTime | UsageError:
    """Return the error for a failed write to stdout: OutOfTime if the output was not read in time."""
    error_class = OutOfTime if isinstance(error, TimeoutError) else UsageError
    hint = "anything that the command did remains in effect; redirect its output elsewhere"
    return error_class.of(
        "output-unwritable", f"cannot write the output: {error.strerror or error}.", hint=hint
    )


def is_reader_gone() -> bool:
    """Return whether stdout's reader has closed the pipe, without writing to it."""
    poller = select.poll()
    # Request POLLOUT, because macOS reports a closed pipe only then. POLLNVAL does not count as closed: macOS
    # returns it for any file that it cannot poll. In older versions, /dev/null is such a file (poll_nocancel
    # in sys_generic.c).
    poller.register(sys.stdout, select.POLLOUT)
    pipe_closed = select.POLLERR | select.POLLHUP
    return any(event & pipe_closed for _, event in poller.poll(0))


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that stop a command after cleanup. SIGHUP is excluded if it is ignored (nohup)."""
    numbers = list(STOP_SIGNALS)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        numbers.remove(signal.SIGHUP)
    return tuple(numbers)


def catch_signals() -> None:
    """Make signals raise Interrupted during work outside an event loop, such as starting servers."""
    for signum in stop_signals():
        signal.signal(signum, _interrupt)


def _interrupt(signum: int, _: object) -> None:
    _caught_signals.append(signum)
    check_interrupted()


def check_interrupted() -> None:
    """Raise Interrupted if a signal was caught, even if that was raised before.

    The first Interrupted is lost if the signal arrives while a finalizer runs, because Python swallows
    exceptions in finalizers (sys.unraisablehook).
    """
    if _caught_signals:
        # Ignore all further signals, so that holding down Ctrl-C does not cut the cleanup short.
        for signum in stop_signals():
            signal.signal(signum, signal.SIG_IGN)
        raise interrupted_error(_caught_signals[0])


def run_async(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion. A terminating signal cancels it, so that its cleanup runs.

    Raises Interrupted after a signal, once the cleanup is done. A second signal has no effect.
    """
    # A signal may keep `main` from starting. Close it then, or Python warns that it was never awaited.
    with closing(main), _collecting_signals(), _wakeup_pipe() as wakeup_fd:
        check_interrupted()
        result = _run_until_signal(main, wakeup_fd)
    check_interrupted()  # a signal may have come too late to cancel `main`
    return result


@contextmanager
def _collecting_signals() -> Iterator[None]:
    """Make signals raise nothing, and only record them. An exception could leave a loop half built."""
    previous_handlers = {signum: signal.getsignal(signum) for signum in stop_signals()}
    try:
        for signum in previous_handlers:
            signal.signal(signum, lambda number, _: _caught_signals.append(number))
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, signal.SIG_IGN if _caught_signals else handler)


@contextmanager
def _wakeup_pipe() -> Iterator[int]:
    """Yield a descriptor from which the number of each signal can be read."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    previous = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    try:
        yield reader
    finally:
        signal.set_wakeup_fd(previous)
        os.close(reader)
        os.close(writer)


def _run_until_signal(main: Coroutine[Any, Any, T], wakeup_fd: int) -> T:
    """Run `main` in a new event loop. The first terminating signal in `wakeup_fd` cancels `main`.

    Do not use the loop's own signal handlers. A loop that is ending drops the signals that it has not
    read yet, and then resets the handlers, so that a signal would kill the process without any cleanup.
    """
    # Import asyncio late: --version does not need it, and `run` starts its servers before it needs asyncio.
    import asyncio

    async def run_cancelable() -> T:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        assert task is not None

        def on_signal() -> None:
            [signum] = os.read(wakeup_fd, 1)
            if signum in STOP_SIGNALS:
                loop.remove_reader(wakeup_fd)  # a second signal must not cancel the cleanup
                task.cancel()

        if _caught_signals:  # it arrived while the loop was starting
            raise asyncio.CancelledError
        loop.add_reader(wakeup_fd, on_signal)
        return await main

    try:
        return asyncio.run(run_cancelable())
    except asyncio.CancelledError:
        if not _caught_signals:
            raise
        raise interrupted_error(_caught_signals[0]) from None
    except Interrupted as error:
        if not _caught_signals:
            raise
        # `main` turned its cancellation into this error, which does not name the signal yet.
        stopped = interrupted_error(_caught_signals[0], error.problems, error.activity)
        stopped.warnings = error.warnings
        stopped.partial_result = error.partial_result
        raise stopped from None


def interrupted_error(signum: int, problems: Sequence[Problem] = (), activity: str = "") -> Interrupted:
    """Return the error for the signal `signum`.

    `activity` is what the run was doing at the time. `problems` lists anything that the cleanup left behind.
    """
    has_unreverted = any(problem.kind is Kind.NOT_REVERTED for problem in problems)
    settings_note = "" if has_unreverted else "; no node settings were left changed"
    cause = signal_and_activity(signum, activity)
    hint = "rerun the same command to resume"
    problem = Problem(
        "interrupted", f"stopped by {cause}{settings_note}.", hint=hint, exit=Exit(128 + signum)
    )
    error = Interrupted(problem, *problems)
    error.activity = activity
    return error


def signal_and_activity(signum: int, activity: str) -> str:
    """Return what stopped a run and when, as in "SIGINT while running your command"."""
    name = signal.Signals(signum).name
    return f"{name} while {activity}" if activity else name
