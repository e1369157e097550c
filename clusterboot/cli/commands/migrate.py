"""`compare` and `migrate`, which both take one live source and a target."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from clusterboot import render
from clusterboot.base.causes import Cause
from clusterboot.cli.commands.restore import problem_after_writes, raise_file_limit, spawned_warnings
from clusterboot.cli.connect import ConnectOptions, limit_only_stalls, open_fleet
from clusterboot.cli.node_arguments import Login
from clusterboot.cli.process import guard_stderr, run_async, without_option
from clusterboot.cli.shell import Shell
from clusterboot.cli.sources import SourceAccess, check_live_arguments, live_access
from clusterboot.data.compare import compare as comparing
from clusterboot.data.migrate import migrate as operation
from clusterboot.data.migrate.cutover_timing import LONGEST_PAUSE
from clusterboot.data.migrate.refusals import CHECK_SOURCE, RESTORE_LINE
from clusterboot.data.results import CompareResult, MigrateResult, RestoreResult
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import WatchedSession
from clusterboot.disk.topology_file import STDIN, display_name
from clusterboot.errors import (
    SIGNAL_EXITS,
    ClusterbootError,
    Exit,
    Interrupted,
    Kind,
    NodeFailed,
    OutOfTime,
    Problem,
    usage_error,
)
from clusterboot.events import FollowProgress
from clusterboot.local.guardian_client import find_command
from clusterboot.render import words
from clusterboot.resize.user_command import check_interpreter, run_command

if TYPE_CHECKING:
    from clusterboot.render.reporter import RunReporter

# These replace hints that name options of `restore`.
_HINTS = {
    "functions-differ": "change or delete that library on one side",
    "versions-cannot-load": "use a target with the source's server, in the same or a newer version",
}


class MigrateArguments(NamedTuple):
    """The command's arguments. `file` is the target's topology, and `command` switches the clients."""

    source: Path
    file: Path | None
    command: Sequence[str]
    login: Login
    discard: bool
    max_pause: float
    yes: bool
    undo: bool
    dry_run: bool


@asynccontextmanager
async def _connect(
    shell: Shell, *sides: SourceAccess
) -> AsyncIterator[tuple[RunReporter, Session, list[WatchedSession]]]:
    """Yield the screen, the run's session, which has the last side's nodes and deadline, and both sides."""
    raise_file_limit()
    with render.live.reporter(shell.console(stderr=True), quiet=shell.quiet, groups=True) as report:
        async with AsyncExitStack() as stack:
            opening = (open_fleet(side.access, None, on_exchange=shell.on_exchange) for side in sides)
            fleets = [await stack.enter_async_context(fleet) for fleet in opening]
            run = Session(sides[-1].access.topology, fleets[-1], report, sides[-1].access.deadline)
            sessions = []
            for (name, access, has_file, login), fleet, side in zip(
                sides, fleets, ("source", "target"), strict=False
            ):
                sessions.append(
                    WatchedSession(run, name, access.topology, fleet, has_file=has_file, login=login)
                )
                sessions[-1].side = side
                sessions[-1].warn(access.warnings)
            yield report, run, sessions


def _load(paths: Sequence[Path], options: ConnectOptions, login: Login) -> list[SourceAccess]:
    """Read the source, and the target if there is one. The last one has the run's deadline."""
    # A password entered at the prompt is for the last one, and must not be sent anywhere else.
    sides = [live_access(path, options._replace(ask_pass=False), login) for path in paths[:-1]]
    sides.append(live_access(paths[-1], options, login))
    if options.timeout is None:
        limit_only_stalls(sides[-1].access.deadline)
    return sides


def compare(shell: Shell, source: Path, target: Path, options: ConnectOptions, login: Login) -> Exit:
    """Compare the keys of two servers or clusters, and print the differences."""
    check_live_arguments([source, target], login)
    sides = _load([source, target], options, login)

    async def work() -> CompareResult:
        async with _connect(shell, *sides) as (_, run, (first, second)):
            run.topology = run.topology._replace(nodes=())  # after a timeout, each side names its own nodes
            return await comparing.compare(run, first, second)

    result = run_async(work())
    shown = display_name(source), display_name(target)
    shell.show(
        lambda: render.json.compare(result, str(source), str(target)),
        lambda page: render.transfers.compare(page, result, *shown),
    )
    if result.counts:
        shell.print_reasons([Problem("keys-differ", f"{words.differing_keys(result)}.", exit=Exit.MISSING)])
    return result.exit


def migrate(shell: Shell, arguments: MigrateArguments, options: ConnectOptions) -> Exit:
    """Migrate a source into a topology's cluster, or lift the source's fence, and print the result."""
    source, file = arguments.source, arguments.file
    paths = [source] if arguments.undo or file is None else [source, file]
    check_live_arguments(paths, arguments.login, target_is_file=len(paths) > 1)
    _check_options(arguments)
    # --ask-pass is for the target, which --undo does not contact.
    options = options._replace(ask_pass=options.ask_pass and not arguments.undo)
    run = _Run(shell, arguments, _load(paths, options, arguments.login), ask_pass=options.ask_pass)
    names = str(source), str(file) if file else None

    def text(page: render.page.Page) -> None:
        if arguments.undo or file is None:
            render.transfers.undo(page, run.result, display_name(source))
        else:
            shown = display_name(source), display_name(file)
            render.transfers.migrate(page, run.result, *shown, switched=bool(arguments.command))

    try:
        run_async(run.work())
        shell.show(lambda: render.json.migrate(run.result, *names), text)
    except ClusterbootError as error:
        problems = run.explain(error)
        fenced = run.result.fenced or any(problem.kind is Kind.FENCED for problem in problems)
        document = render.json.migrate(run.result._replace(fenced=fenced), *names, problems)
        return shell.fail("migrate", problems, document)
    return Exit.DONE


def _check_options(arguments: MigrateArguments) -> None:
    if arguments.undo:
        if arguments.dry_run or arguments.discard or arguments.command:
            message = "--undo only lifts the fence, so it takes no --dry-run, --existing or command."
            raise usage_error(message, "name only the source")
        return
    if arguments.file is None:
        raise usage_error("the target is missing.", "add the topology file of the cluster to write to")
    if arguments.max_pause > LONGEST_PAUSE:
        message = f"--max-pause must be at most {LONGEST_PAUSE}."
        raise usage_error(message, "give it in seconds, as in --max-pause 0.5")
    if arguments.command:
        check_interpreter(find_command(arguments.command[0]))  # later, writes would be failing
    can_ask = sys.stdin.isatty() and STDIN not in map(str, (arguments.source, arguments.file))
    if not (can_ask or arguments.yes or arguments.dry_run):
        message = "'migrate' asks before it cuts over, but there is no terminal."
        raise usage_error(message, "add --yes to cut over as soon as the target is ready")


class _Run:
    """One run of `migrate`: its questions, the user's command, and the command lines in its hints."""

    def __init__(
        self, shell: Shell, arguments: MigrateArguments, sides: Sequence[SourceAccess], *, ask_pass: bool
    ) -> None:
        self._shell, self._arguments, self._sides, self._ask_pass = shell, arguments, sides, ask_pass
        self._source = shlex.quote(sides[0].name)
        self._undo_line = f"clusterboot migrate {self._source}{arguments.login.flags()} --undo"
        self._undo_note = "From the cutover on, even if this run is killed, the source refuses writes. "
        self._undo_note += f"To undo that:\n{words.escape(self._undo_line)}"
        self.result = MigrateResult(RestoreResult(dry_run=arguments.dry_run))
        self._report: RunReporter

    async def work(self) -> None:
        """Run the operation. Its result is kept at once, because a signal may still come after it."""
        async with _connect(self._shell, *self._sides) as (self._report, run, sessions):
            try:
                self.result = await self._operate(run, *sessions)
            except ClusterbootError as error:
                if isinstance(error.partial_result, MigrateResult):
                    self.result = error.partial_result
                raise

    async def _operate(
        self, run: Session, source: WatchedSession, target: WatchedSession | None = None
    ) -> MigrateResult:
        arguments = self._arguments
        if target is None:
            return await operation.undo(run, source)
        run.warn(spawned_warnings(Path(target.name), run.topology))
        options = arguments.discard, arguments.max_pause, arguments.dry_run
        hooks = self._before_write, self._confirm, self._switch
        return await operation.migrate(run, operation.MigrateRequest(source, target, *options, *hooks))

    def _before_write(self) -> None:
        self._shell.changed = True

    async def _confirm(self, progress: Callable[[], FollowProgress]) -> None:
        with self._report.paused():
            if self._undo_note:
                self._shell.note(self._undo_note)
            self._undo_note = ""
            while not self._arguments.yes:
                lag = words.following(progress()).capitalize()
                answer = await _ask(f"{lag}. Cut over now? [y/n, Enter to refresh] ")
                if answer in ("y", "yes"):
                    return
                if answer in ("n", "no", None):
                    raise OutOfTime.of("not-confirmed", "the cutover was not confirmed.")

    async def _switch(self) -> None:
        if not (command := self._arguments.command):
            return
        try:
            with self._report.paused():
                status = await run_command(command)
        except asyncio.CancelledError:
            stopped = Interrupted()
            stopped.activity = "running your command, which continues in the background"
            raise stopped from None
        if status:
            raise NodeFailed.of(
                "switch-failed", f"the command that switches the clients exited with status {status}."
            )

    def explain(self, error: ClusterbootError) -> tuple[Problem, ...]:
        """Return why the run has failed, with the state of the source and the next step."""
        result, (first, *others) = self.result, map(self._reworded, error.problems)
        if first.exit in SIGNAL_EXITS and result.fenced:
            first = first._replace(message=first.message.partition("; ")[0].removesuffix(".") + ".")
        if result.saving:
            return _with_saving_hint(first), *others
        if result.fenced and not self._arguments.undo:
            return first.with_hint(_fenced_hint(result), extra_lines=(self._undo_line,)), *others
        if self._shell.changed and not self._shell.json:
            self._shell.note("The source is not fenced. The target has an incomplete copy.")
        if not self._shell.changed or first.kind is Kind.NEEDS_RESTORE:
            return first, *others
        line = _rerun_line(sys.argv[1:], error)
        if first.exit in SIGNAL_EXITS or not first.advice:
            return first.with_hint("start over with:", extra_lines=(line,)), *others
        lines = (*first.extra_lines, *first.unmentioned_commands, line)
        check = CHECK_SOURCE if first.source == self._sides[0].name else ""
        return first.with_remarks(check, "then start over with:")._replace(extra_lines=lines), *others

    def _reworded(self, problem: Problem) -> Problem:
        if (hint := _HINTS.get(problem.code)) and not problem.commands:
            problem = problem.with_hint(hint)
        if problem.kind is Kind.FENCED:
            problem = problem._replace(extra_lines=(self._undo_line,))
        if problem.kind is Kind.NEEDS_RESTORE:
            problem = problem._replace(extra_lines=self._restore_lines(problem.extra_lines))
        return problem_after_writes(problem) if self._shell.changed else problem

    def _restore_lines(self, templates: Sequence[str]) -> tuple[str, ...]:
        target = shlex.quote(self._sides[-1].name) + " --ask-pass" * self._ask_pass
        restore = f"clusterboot restore {self._source} {target}{self._arguments.login.flags()}"
        lines = tuple(line.replace(RESTORE_LINE, restore) for line in templates)
        if not self._shell.changed:
            return lines
        # The incomplete copy has keys that the source has deleted since.
        return f"clusterboot call {target} --primaries -- FLUSHALL  # deletes the incomplete copy", *lines


def _with_saving_hint(problem: Problem) -> Problem:
    """Return a problem from after the switch, when neither the fence nor the copy must be undone."""
    advice = "the cutover is done, so use the target, but keep the source until the target has saved"
    # The hints for signals, timeouts and lost connections are about a rerun, which the fence would refuse.
    has_remedy = problem.exit is Exit.NODE and problem.cause is Cause.OTHER
    return problem.with_remarks(advice) if has_remedy else problem.with_hint(advice)


def _fenced_hint(result: MigrateResult) -> str:
    if result.pause_seconds is None:
        return "the source may still refuse writes, and the target may be incomplete. Lift the fence:"
    hint = "the target is complete and the source refuses writes, so make sure that the clients switch. "
    return hint + "Or go back to the source; writes to the target are not copied back:"


def _rerun_line(arguments: Sequence[str], error: ClusterbootError) -> str:
    """Return the command line that starts over, with the keys that this run has left on the target."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    own = without_option(arguments[:end], "--existing")
    own = without_option(own, "--timeout") if isinstance(error, OutOfTime) else own
    return shlex.join(["clusterboot", *own, "--existing", "discard", *arguments[end:]])


async def _ask(question: str) -> str | None:
    """Return a line from the terminal, or None at its end. Other tasks keep running."""
    with guard_stderr():
        print(question, end="", file=sys.stderr, flush=True)
    loop, typed, line = asyncio.get_running_loop(), asyncio.Event(), b""
    loop.add_reader(0, typed.set)
    try:
        await typed.wait()
        with guard_stderr():  # the terminal may be gone
            line = os.read(0, 4096)
    finally:
        loop.remove_reader(0)
        if not line.endswith(b"\n"):
            with guard_stderr():
                print(file=sys.stderr)
    return line.decode(errors="replace").strip().lower() if line else None
