"""The wrapper around every command. The result goes to stdout, and everything else to stderr.

With `-o json`, stdout gets exactly one document, even on failure. A failure also prints its reason as one
line on stderr. Tracebacks are shown only with --debug.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NoReturn, TextIO

from clusterboot import render
from clusterboot.cli import process
from clusterboot.errors import (
    SIGNAL_EXITS,
    ClusterbootError,
    Exit,
    Interrupted,
    Problem,
    usage_error,
    worst_exit,
)
from clusterboot.render import words

if TYPE_CHECKING:
    from rich.console import Console

    from clusterboot.core.diagnosis.health import Health
    from clusterboot.disk.log import LogFile
    from clusterboot.render.json import Document
    from clusterboot.render.page import Page
    from clusterboot.wire.traffic import Exchange, OnExchange

# The commands that talk to nodes. --verbose and --log apply only to these.
_CONNECTING_COMMANDS = {
    "up",
    "status",
    "down",
    "roll",
    "call",
    "run",
    "init",
    "fault",
    "backup",
    "restore",
    "compare",
    "migrate",
}


@dataclass
class Shell:
    """The global options and both output streams. `defaults` names options set by environment variables."""

    json: bool = False
    quiet: bool = False
    verbose: bool = False
    log: Path | None = None  # the path from --log
    debug: bool = False
    color: bool = True
    json_line: bool = False  # print each JSON document on a single line
    check: bool = False  # answer as a monitoring plugin does, also on failure
    defaults: frozenset[str] = frozenset()
    # Called for every command sent to a node. It prints --verbose output and writes to `log_file`.
    on_exchange: OnExchange | None = None
    log_file: LogFile | None = None  # the open log, once `run_command` has opened `log`
    # A command sets this at its first change, so that the JSON reports the change even if the command fails.
    changed: bool = False

    def ignore_env_default(self, option: Literal["output", "quiet"]) -> None:
        """Ignore an option if it came from an environment variable, but not if it is on the command line."""
        if option not in self.defaults:
            return
        if option == "output":
            self.json = False
        else:
            self.quiet = False

    def console(self, *, stderr: bool = False) -> Console:
        """Return a console for stdout, or for stderr."""
        # With --verbose, use no live screen: the screen and the verbose lines would overwrite each other.
        return render.page.console(stderr=stderr, no_color=not self.color, append_only=self.verbose)

    def show(self, document: Callable[[], Document], text: Callable[[Page], None]) -> None:
        """Print a result as JSON or, unless quiet, as text. Raises UsageError if writing to stdout fails."""
        if self.json:
            self.print_document(document())
        elif not self.quiet:
            with process.guard_stdout():
                page = render.page.Page(self.console())
                text(page)
                page.print()

    def print_document(self, document: Document) -> None:
        """Print the single JSON document. On failure, also print one line to stderr, even if quiet."""
        process.write_stdout(render.json.dumps(document, one_line=self.json_line) + "\n")
        if document["ok"]:
            return
        # Repeat the failure on stderr. Ansible, systemd and CI jobs show a failed command's stderr, and few
        # people read the JSON on stdout.
        problems = document["errors"] or document.get("reasons")
        if problems:
            with process.guard_stderr():
                # Use `print`, because a console would wrap the line. It also avoids importing rich.
                print(_error_line(problems), file=_safe_stderr())

    def show_check(self, document: Callable[[], Document], health: Health) -> int:
        """Print the result of `status --check`, and return its exit status. If quiet, "OK" is not printed."""
        if self.json:
            self.print_document(render.check.document(document()))
        elif health.level != "ok" or not self.quiet:
            process.write_stdout(render.check.line(health) + "\n")
        return render.check.EXIT_BY_LEVEL[health.level]

    def fail_check(self, problems: Sequence[Problem]) -> int:
        """Print why `status --check` cannot tell, and return its exit status."""
        from clusterboot.core.diagnosis.health import Health

        if self.log_file is not None:
            self.log_file.log_failure(problems)
        health = Health("unknown", summary="", problems=tuple(problems))
        try:
            return self.show_check(lambda: render.json.failure("status", problems), health)
        except ClusterbootError:  # stdout cannot be written
            self._print_errors(problems)
            return render.check.EXIT_BY_LEVEL[health.level]

    def note(self, text: str) -> None:
        """Print one line to stderr, unless quiet."""
        if not self.quiet:
            with process.guard_stderr():
                self.console(stderr=True).print(text, markup=False, soft_wrap=True)

    def warn(self, problems: Sequence[Problem]) -> None:
        """Print warnings to stderr, unless quiet; with `-o json` they are in the document instead."""
        if self.json or self.quiet:
            return
        if problems:
            with process.guard_stderr():
                render.problems.print_warnings(self.console(stderr=True), problems)

    def annotate(self, warnings: Sequence[Problem]) -> None:
        """Print warnings as annotations when running under GitHub Actions, unless quiet."""
        if words.on_github() and not self.quiet:
            with process.guard_stderr():
                for problem in warnings:
                    line = render.github.workflow_command("warning", problem.message, title=problem.code)
                    print(line, file=sys.stderr)

    @staticmethod
    def add_job_summary(text: Callable[[int], str]) -> None:
        """Append Markdown to the job summary when running under GitHub Actions.

        `text` is called with the number of bytes left, because all commands in a step share one file.
        """
        file = os.environ.get("GITHUB_STEP_SUMMARY")
        if file and words.on_github():
            # A summary that cannot be written is not an error.
            with suppress(OSError), open(file, "a", encoding="utf-8") as stream:  # noqa: PTH123
                bytes_left = render.github.MAX_SUMMARY_BYTES - stream.tell()
                stream.write(text(bytes_left))

    def print_reasons(self, problems: Sequence[Problem], warnings: Sequence[Problem] = ()) -> None:
        """Print the reasons for the exit status, but only with --quiet and without JSON.

        In every other mode, the output has already shown the reasons. If there are no `problems`, the reasons
        are the `warnings`, as with --strict.
        """
        already_shown = self.json or not self.quiet
        if already_shown:
            return
        if problems:
            self._print_errors(problems)
        elif warnings:
            with process.guard_stderr():
                render.problems.print_warnings(self.console(stderr=True), warnings)

    def fail(self, command: str, problems: Sequence[Problem], document: Document | None = None) -> Exit:
        """Print why a command failed, to stderr or as the JSON document, and return the exit status."""
        if self.log_file is not None:
            self.log_file.log_failure(problems)
        if words.on_github():
            with process.guard_stderr():
                for line in render.github.error_lines(problems):
                    print(line, file=sys.stderr)
        if self.json:
            try:
                failure = document or render.json.failure(command, problems)
                failure["changed"] |= self.changed  # the document or the shell may know of a change
                self.print_document(failure)
            except ClusterbootError as error:
                # The document cannot be written. The command may have failed with the same write error, so
                # print that error only once.
                without_duplicates = list(dict.fromkeys([*problems, *error.problems]))
                self._print_errors(without_duplicates)
        else:
            self._print_errors(problems)
        return worst_exit(problem.exit for problem in problems)

    def _print_errors(self, problems: Sequence[Problem]) -> None:
        with process.guard_stderr():
            render.problems.print_errors(self.console(stderr=True), problems, quiet=self.quiet)

    def run_command(self, command: str, work: Callable[[], int], *, error_status: int | None = None) -> int:
        """Run a command, print its errors, and return its exit status.

        If `error_status` is given, it is the exit status for every error except a signal.
        """
        process.catch_signals()
        try:
            wants_tracing = self.verbose or self.log is not None
            if wants_tracing and command in _CONNECTING_COMMANDS:
                self._start_tracing(command)
            status = work()
        except BrokenPipeError:
            raise  # the reader closed the pipe, which must not be reported as a failure
        except Exception as error:
            if self.debug:
                import traceback

                # Do not use a console, because the error may be that rich is missing from the installation.
                traceback.print_exc(file=_safe_stderr())
            if isinstance(error, Interrupted):
                # After an interrupt, do not wait for a slow reader of the output.
                process.set_output_timeout(seconds_left=lambda: 0.0)
            if self.check:
                status = self.fail_check(_problems_of(error))
            else:
                status = self.fail(command, _problems_of(error))
            if error_status is not None and status not in SIGNAL_EXITS:
                status = error_status
        if self.log_file is not None:
            self.log_file.log_exit(status)
            if loss_reason := self.log_file.loss_reason():
                with suppress(OSError):
                    print(f"clusterboot: the log is incomplete: {loss_reason}", file=sys.stderr)
        return status

    def _start_tracing(self, command: str) -> None:
        """Set up --verbose and --log. Raises UsageError if the log cannot be written."""
        listeners: list[OnExchange] = []
        if self.verbose:
            listeners.append(render.reporter.exchange_printer(self.console(stderr=True)))
        if self.log is not None:
            from clusterboot.disk.log import LogFile

            log_file = LogFile(self.log, os.getpid())
            arguments = _loggable_arguments(sys.argv[1:])
            log_file.log_start([command, *arguments])
            self.log_file = log_file
            listeners.append(log_file)

        def notify(exchange: Exchange) -> None:
            for on_exchange in listeners:
                on_exchange(exchange)

        self.on_exchange = notify


def _safe_stderr() -> TextIO | words.CiSafeStream:
    """Return stderr, in a form whose output a CI runner never reads as a command."""
    return words.CiSafeStream(sys.stderr) if words.under_ci_runner() else sys.stderr


def _error_line(problems: Sequence[Document]) -> str:
    """Return a document's first problem as one line, with a count of the remaining problems."""
    first, *others = problems
    place_parts = [first[key] for key in ("file", "line", "column") if first[key] is not None]
    place = ":".join(str(part) for part in place_parts)
    message, _, _quoted_server_log = first["message"].strip("\n").partition("\n")
    if place:
        message = f"{place}: {message}"
    line = f"error: {words.sanitize(message, words.MAX_MESSAGE)} [{first['code']}]"
    return f"{line} (and {len(others)} more)" if others else line


def _loggable_arguments(arguments: Sequence[str]) -> Sequence[str]:
    """Return only option names and file names, because anything else could be a misplaced secret."""
    loggable = []
    for word in arguments:
        if word == "--":
            break
        if word.startswith("-") or os.path.isfile(word):  # noqa: PTH113
            name, _, _value = word.partition("=")
            loggable.append(name)
    return loggable


def _problems_of(error: Exception) -> Sequence[Problem]:
    if isinstance(error, ClusterbootError):
        return error.problems
    if isinstance(error, ImportError):
        from clusterboot.local.installation import reinstall_remedy

        message = f"this clusterboot installation is broken: {error}."
        return [Problem("installation-broken", message, **reinstall_remedy())]
    if isinstance(error, FileNotFoundError) and _is_directory_deleted():
        message = "a relative path cannot be used, because the working directory has been deleted."
        return usage_error(message, "change to another directory, or use absolute paths").problems
    from clusterboot.disk.log import write_bug_report

    hint = write_bug_report(error)
    return [Problem("defect", f"internal error (a bug in clusterboot): {type(error).__name__}.", hint=hint)]


def _is_directory_deleted() -> bool:
    try:
        Path.cwd()
    except FileNotFoundError:
        return True
    return False


def flush_and_exit(status: int) -> NoReturn:
    """Flush the output, and exit with `status`.

    If a successful command's output is lost, print that error to stderr, and exit with the error's status.
    """
    try:
        with suppress(BrokenPipeError):  # the reader closed the pipe, which is not an error
            sys.stdout.flush()
            sys.stderr.flush()
    except OSError as error:
        # Report the lost output only after a success. A failed command has already reported its error.
        if status == Exit.DONE:
            # A new `Shell` prints the error as text, even after `-o json`. Only JSON needs a command's name.
            shell = Shell()
            problems = process.output_error(error).problems
            status = shell.fail(command="", problems=problems)
    # Avoid sys.exit, because threads that are waiting for DNS must not delay the exit.
    os._exit(status)
