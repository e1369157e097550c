"""The frame around every command: its result goes to stdout, everything else to stderr.

With `-o json` stdout is exactly one document, on failure too; one line on stderr then says why. Tracebacks
are shown only with --debug.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NoReturn

from clusterboot import render
from clusterboot.commands.process import catch_signals, limit_output, to_stderr, unwritable, write, writing
from clusterboot.errors import SIGNALS, ClusterbootError, Exit, Interrupted, Problem, worst
from clusterboot.render import words

if TYPE_CHECKING:
    from rich.console import Console

    from clusterboot.disk.log import LogFile
    from clusterboot.render.json import Document
    from clusterboot.render.page import Page
    from clusterboot.wire.traffic import Exchange, OnExchange

# Commands that talk to nodes: what --verbose and --log are about.
_TALKING = frozenset({"up", "status", "down", "roll", "call", "run", "init", "backup", "restore"})


@dataclass
class Shell:
    """The global options, and the two streams; `defaults` names those options that come from variables."""

    json: bool = False
    quiet: bool = False
    verbose: bool = False
    log: Path | None = None
    debug: bool = False
    color: bool = True
    json_line: bool = False
    defaults: frozenset[str] = frozenset()
    # What learns of each command that is sent to a node, and the part of it that is the file of --log.
    tap: OnExchange | None = None
    log_file: LogFile | None = None
    # A command sets this at its first change, so that its JSON says so however it fails.
    changed: bool = False

    def without(self, option: Literal["output", "quiet"]) -> None:
        """Ignore an option that comes from a variable; an option on the command line stays."""
        if option in self.defaults:
            setattr(self, "json" if option == "output" else option, False)

    def console(self, *, stderr: bool = False) -> Console:
        """Return a console for stdout, or for stderr."""
        # Lines of --verbose and a screen that is redrawn would destroy each other.
        return render.page.console(stderr=stderr, no_color=not self.color, still=self.verbose)

    def result(self, document: Callable[[], Document], text: Callable[[Page], None]) -> None:
        """Print a result as JSON or text (not if quiet); raises UsageError if stdout cannot be written to."""
        if self.json:
            self.print_document(document())
        elif not self.quiet:
            with writing():
                page = render.page.Page(self.console())
                text(page)
                page.print()

    def print_document(self, document: Document) -> None:
        """Print the one JSON document; for a failure also one line on stderr, even if quiet."""
        write(render.json.dumps(document, line=self.json_line) + "\n")
        # Ansible, systemd and CI jobs show stderr of a failed command, and few people read its JSON.
        if not document["ok"] and (problems := document["errors"] or document.get("reasons")):
            with to_stderr():
                # Not on a console: that would wrap the line, and JSON output does not need rich.
                print(_why(problems), file=words.Defused(sys.stderr) if words.obeyed() else sys.stderr)

    def note(self, text: str) -> None:
        """Print one line to stderr, unless quiet."""
        if not self.quiet:
            with to_stderr():
                self.console(stderr=True).print(text, markup=False, soft_wrap=True)

    def warn(self, problems: Sequence[Problem]) -> None:
        """Print warnings to stderr, unless quiet; with `-o json` they are in the document instead."""
        if problems and not self.json and not self.quiet:
            with to_stderr():
                render.problems.warnings(self.console(stderr=True), problems)

    @staticmethod
    def summarise(text: Callable[[int], str]) -> None:
        """Append Markdown to the job summary of GitHub Actions, if this is such a job.

        `text` takes the number of bytes that are left: the commands of a step share one file.
        """
        file = os.environ.get("GITHUB_STEP_SUMMARY")
        if file and words.on_github():
            # A summary that cannot be written is not an error.
            with suppress(OSError), open(file, "a", encoding="utf-8") as stream:  # noqa: PTH123
                stream.write(text(render.github.MAX_SUMMARY - stream.tell()))

    def reasons(self, problems: Sequence[Problem]) -> None:
        """Print why a cluster is not Ready, where nothing else shows it: if quiet, without JSON."""
        if problems and self.quiet and not self.json:
            self._print_errors(problems)

    def fail(self, command: str, problems: Sequence[Problem], document: Document | None = None) -> Exit:
        """Print why a command failed, to stderr or as the one JSON document; return the exit status."""
        if self.log_file is not None:
            self.log_file.failed(problems)
        if words.on_github():
            with to_stderr():
                for line in render.github.error_lines(problems):
                    print(line, file=sys.stderr)
        if self.json:
            try:
                failure = document or render.json.failure(command, problems)
                failure["changed"] |= self.changed
                self.print_document(failure)
            except ClusterbootError as unwritten:
                # A command that failed for the same reason has reported it.
                self._print_errors(list(dict.fromkeys([*problems, *unwritten.problems])))
        else:
            self._print_errors(problems)
        return worst(problem.exit for problem in problems)

    def _print_errors(self, problems: Sequence[Problem]) -> None:
        with to_stderr():
            render.problems.errors(self.console(stderr=True), problems, quiet=self.quiet)

    def guard(self, command: str, work: Callable[[], int], *, failed: int | None = None) -> int:
        """Run a command and print its errors; return its exit status, or `failed` for all but a signal."""
        catch_signals()
        try:
            if command in _TALKING and (self.verbose or self.log):
                self._listen(command)
            status = work()
        except BrokenPipeError:
            raise
        except Exception as error:
            if self.debug:
                import traceback

                # Not on a console, which an installation without rich does not have.
                traceback.print_exc(file=words.Defused(sys.stderr) if words.obeyed() else sys.stderr)
            if isinstance(error, Interrupted):
                limit_output(lambda: 0.0)  # a user who stops a command does not wait for a reader
            status = self.fail(command, _problems_of(error))
            status = status if failed is None or status in SIGNALS else failed
        if self.log_file is not None:
            self.log_file.end(status)
            if lost := self.log_file.lost():
                with suppress(OSError):
                    print(f"clusterboot: the log is not complete: {lost}", file=sys.stderr)
        return status

    def _listen(self, command: str) -> None:
        """Begin with --verbose and --log. Raises UsageError if the log cannot be written."""
        taps: list[OnExchange] = [render.reporter.printer(self.console(stderr=True))] if self.verbose else []
        if self.log is not None:
            from clusterboot.disk.log import LogFile

            log_file = LogFile(self.log, os.getpid())
            log_file.start([command, *_without_values(sys.argv[1:])])
            self.log_file = log_file
            taps.append(log_file)

        def tell(exchange: Exchange) -> None:
            for tap in taps:
                tap(exchange)

        self.tap = tell


def _why(problems: Sequence[Document]) -> str:
    """Return the first problem of a document as one line, with the number of the others."""
    first, *others = problems
    place = ":".join(str(first[key]) for key in ("file", "line", "column") if first[key] is not None)
    # Further lines quote the log of a server.
    message = first["message"].strip("\n").partition("\n")[0]
    text = words.clean(f"{place}: {message}" if place else message, words.MAX_MESSAGE)
    return f"error: {text} [{first['code']}]" + (f" (and {len(others)} more)" if others else "")


def _without_values(arguments: Sequence[str]) -> Sequence[str]:
    """Return the options without their values, and the files: the rest may be a secret that went astray."""
    words = takewhile(lambda word: word != "--", arguments)
    return [word.partition("=")[0] for word in words if word.startswith("-") or os.path.isfile(word)]  # noqa: PTH113


def _problems_of(error: Exception) -> Sequence[Problem]:
    if isinstance(error, ClusterbootError):
        return error.problems
    if isinstance(error, ImportError):
        from clusterboot.disk.installation import reinstall

        message = f"this installation of clusterboot is broken: {error}."
        return [Problem("installation-broken", message, **reinstall())]
    from clusterboot.disk.log import report

    hint = report(error)
    return [Problem("defect", f"this is a defect of clusterboot itself: {type(error).__name__}.", hint=hint)]


def leave(status: int) -> NoReturn:
    """End the process with `status`, unless its output is lost: then with 2, and the reason on stderr."""
    try:
        with suppress(BrokenPipeError):  # the reader has gone, which is not an error
            sys.stdout.flush()
            sys.stderr.flush()
    except OSError as error:
        # A command that failed has reported it.
        if status == Exit.DONE:
            status = Shell().fail("", unwritable(error).problems)
    # Not sys.exit: threads that wait for a name server must not delay the exit.
    os._exit(status)
