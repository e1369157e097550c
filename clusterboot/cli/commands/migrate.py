"""`migrate`: move a live server or cluster into a cluster, or lift the source's fence."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from clusterboot import render
from clusterboot.base.causes import Cause
from clusterboot.base.passwords import may_hold_password
from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag, option
from clusterboot.cli.connect import ConnectOptions
from clusterboot.cli.parameters import argument
from clusterboot.cli.process import guard_stderr, run_async, signal_and_activity, without_option
from clusterboot.cli.shell import Shell
from clusterboot.errors import (
    SIGNAL_EXITS,
    ClusterbootError,
    Exit,
    Interrupted,
    Kind,
    NodeFailed,
    OutOfTime,
    Problem,
    Refused,
    error_from,
    usage_error,
)
from clusterboot.render import words

if TYPE_CHECKING:
    from clusterboot.cli.node_arguments import Login
    from clusterboot.cli.sources import SourceAccess
    from clusterboot.data.results import Discarded, MigrateResult
    from clusterboot.data.session import Session
    from clusterboot.data.sources.live_session import WatchedSession
    from clusterboot.events import FollowProgress
    from clusterboot.render.reporter import RunReporter

# The usual hints for these codes name options of `restore`, so `migrate` shows these hints instead.
_HINT_BY_CODE = {
    "functions-differ": "change or delete that library on one side",
    "versions-cannot-load": "use a target with the source's server, in the same or a newer version",
}


@command(
    "clusterboot migrate 10.0.0.9:6379 topology.yaml --dry-run",
    "clusterboot migrate 10.0.0.9:6379 topology.yaml -- ./switch-clients.sh",
)
def migrate(
    shell: Shell,
    source: parameters.LiveSource,
    target: Annotated[Path | None, argument("The topology file of the cluster to write to.")] = None,
    *,
    existing: Annotated[
        Literal["discard"] | None,
        option("--existing", "Allow a target that has keys. They are all overwritten or deleted."),
    ] = None,
    max_pause: Annotated[
        float,
        option(
            "--max-pause",
            "How long writes may wait during the cutover. Default: 0.5.",
            "SECONDS",
            minimum=0.05,
        ),
    ] = 0.5,
    yes: Annotated[
        bool, flag("--yes", "Discard keys and cut over without a prompt; required if there is no terminal.")
    ] = False,
    undo: Annotated[
        bool, flag("--undo", "Only let the source accept writes again. Nothing is copied back.")
    ] = False,
    dry_run: Annotated[
        bool, flag("--dry-run", "Print what would stop the migration; change nothing.")
    ] = False,
    to_standalone: parameters.ToStandalone = False,
    timeout: parameters.ProgressTimeout = None,
    username: parameters.Username = None,
    password_env: parameters.PasswordEnv = None,
    ask_pass: parameters.AskTargetPass = False,
    user_command: Sequence[str] = (),
) -> Exit:
    """Move a server or cluster into a cluster while clients write.

    It copies all keys, follows the source's writes, compares both sides, and cuts over. From then on, the
    source refuses writes. After '--', give the command that switches your clients to the target. It runs on
    this machine, without a shell, as soon as the target is complete.
    """
    from clusterboot.cli.argument_order import check_standalone_target
    from clusterboot.cli.copying import load_sides, spawned_warnings
    from clusterboot.cli.node_arguments import Login
    from clusterboot.cli.sources import check_live_arguments
    from clusterboot.data.migrate import migrate as operation

    login = Login(username, password_env)
    discard = existing is not None  # 'discard' is the only value of --existing
    used_target = None if undo else target  # --undo ignores a target
    paths = [source] if used_target is None else [source, used_target]
    if to_standalone and used_target:
        check_standalone_target(used_target)
    check_live_arguments(paths, login, target_is_file=used_target is not None)
    if undo:
        has_migration_options = dry_run or discard or bool(user_command)
        if has_migration_options:
            message = "--undo only lifts the fence, so it takes no --dry-run, --existing or command."
            raise usage_error(message, "name only the source")
    else:
        must_ask = not yes and not dry_run
        _check_cutover(source, target, max_pause, user_command, must_ask=must_ask)
    # --ask-pass is for the target, which --undo does not contact.
    options = ConnectOptions(timeout, ask_pass=ask_pass and not undo)
    sides = load_sides(paths, options, login)
    run = _Run(
        shell,
        sides,
        login,
        user_command,
        yes=yes,
        undo=undo,
        dry_run=dry_run,
        ask_pass=options.ask_pass,
        to_standalone=to_standalone and not undo,
    )

    async def operate(
        session: Session, source_side: WatchedSession, target_side: WatchedSession | None
    ) -> MigrateResult:
        if target_side is None:  # only --undo has no target
            return await operation.undo(session, source_side)
        session.warn(spawned_warnings(Path(target_side.name), session.topology))
        request = operation.MigrateRequest(
            source=source_side,
            target=target_side,
            discard=discard,
            max_pause=max_pause,
            dry_run=dry_run,
            before_write=run.before_write,
            attended=not yes,
            confirm_discard=run.confirm_discard,
            confirm=run.confirm,
            switch=run.switch,
        )
        return await operation.migrate(session, request)

    try:
        run_async(run.work(operate))
        run.print_result(source, target)
    except ClusterbootError as error:
        return run.fail(error, source, target)
    return Exit.DONE


def _check_cutover(
    source: Path, target: Path | None, max_pause: float, user_command: Sequence[str], *, must_ask: bool
) -> None:
    """Raise UsageError if the cutover could not work with these arguments."""
    from clusterboot.cli.programs import check_programs
    from clusterboot.data.migrate.cutover_timing import LONGEST_PAUSE
    from clusterboot.disk.topology_file import STDIN

    if target is None:
        raise usage_error("the target is missing.", "add the topology file of the cluster to write to")
    if max_pause > LONGEST_PAUSE:
        message = f"--max-pause must be at most {LONGEST_PAUSE}."
        raise usage_error(message, "give it in seconds, as in --max-pause 0.5")
    if user_command:
        # Check now that the user's command can start. It runs only after the cutover, when the source already
        # refuses writes.
        check_programs([user_command[0]])
    topology_from_stdin = STDIN in (str(source), str(target))
    can_ask = sys.stdin.isatty() and not topology_from_stdin
    if must_ask and not can_ask:
        message = "'migrate' asks before it cuts over, but there is no terminal."
        raise usage_error(message, "add --yes to cut over as soon as the target is ready")


class _Run:
    """One run of `migrate`: its questions, the user's command, and what it prints at the end."""

    def __init__(
        self,
        shell: Shell,
        sides: Sequence[SourceAccess],
        login: Login,
        user_command: Sequence[str],
        *,
        yes: bool,
        undo: bool,
        dry_run: bool,
        ask_pass: bool,
        to_standalone: bool,
    ) -> None:
        from clusterboot.data.results import MigrateResult, RestoreResult

        self._shell = shell
        self._sides = sides
        self._login = login
        self._user_command = user_command
        self._yes = yes
        self._undo = undo
        self._ask_pass = ask_pass
        self._to_standalone = to_standalone
        self._quoted_source = shlex.quote(sides[0].name)
        self._undo_line = f"clusterboot migrate {self._quoted_source}{login.flags()} --undo"
        self._undo_line_shown = False
        self._result = MigrateResult(RestoreResult(dry_run=dry_run))
        self._report: RunReporter  # set by `work`

    async def work(
        self, operate: Callable[[Session, WatchedSession, WatchedSession | None], Awaitable[MigrateResult]]
    ) -> None:
        """Connect to the sides, run `operate`, and store its result in `_result`.

        The result is stored rather than returned, because a signal may still arrive after `operate` has
        finished.
        """
        from clusterboot.cli.copying import open_sides, session_class_for
        from clusterboot.data.results import MigrateResult

        session_class = session_class_for(self._sides[-1].access.topology, to_standalone=self._to_standalone)
        async with open_sides(self._shell, self._sides, session_class) as (report, session, side_sessions):
            self._report = report
            source_side = side_sessions[0]
            target_side = None if self._undo else side_sessions[1]
            try:
                self._result = await operate(session, source_side, target_side)
            except ClusterbootError as error:
                if isinstance(error.partial_result, MigrateResult):
                    self._result = error.partial_result
                raise

    def before_write(self) -> None:
        self._shell.changed = True

    async def confirm_discard(self, discarded: Discarded) -> None:
        """Return if the user agrees to delete the target's keys. Raises Refused."""
        target = words.escape(self._sides[-1].name)
        extra_keys = f"{words.large_count(discarded.deleted, 'key')} that the source lacks"
        question = f"In {target}, delete {extra_keys}, and overwrite {discarded.overwritten:,}"
        with self._report.paused():
            answer = await _ask(f"{question}? [y/N] ")
        if answer not in ("y", "yes"):
            raise Refused.of("not-confirmed", "nothing was changed.")

    async def confirm(
        self, progress: Callable[[], FollowProgress], obstacles: Sequence[Problem], no_way_back: str
    ) -> None:
        """Return once the cutover may begin.

        This is called again if a new warning follows the answer, or if `obstacles` prevent the cutover.
        """
        with self._report.paused():
            if not self._undo_line_shown:
                note = "From the cutover on, even if this run is killed, the source refuses writes. "
                note += f"To undo that:\n{words.escape(self._undo_line)}"
                self._shell.note(note)
                if no_way_back:
                    self._shell.note(words.escape(f"Once clients write to the target, {no_way_back}."))
                self._undo_line_shown = True
            if self._yes:
                return
            self._show_obstacles(obstacles)
            while True:
                lag = words.following(progress()).capitalize()
                answer = await _ask(f"{lag}. Cut over now? [y/n, Enter to refresh] ")
                if answer in ("y", "yes"):
                    return
                input_has_ended = answer is None
                if input_has_ended or answer in ("n", "no"):
                    if obstacles:  # they are why the user gives up, and their hints say what else to try
                        raise error_from(obstacles)
                    # Do not raise Refused, whose exit status promises that nothing was changed.
                    raise OutOfTime.of("not-confirmed", "the cutover was not confirmed.")

    def _show_obstacles(self, obstacles: Sequence[Problem]) -> None:
        """Print why the question is asked again. Like the question, this ignores --quiet."""
        from clusterboot.data.migrate.postponing import postponed_warning

        outlook = "clusterboot keeps following, so answer y to try again"
        warnings = [postponed_warning(obstacle, outlook) for obstacle in obstacles]
        if warnings:
            with guard_stderr():
                render.problems.print_warnings(self._shell.console(stderr=True), warnings)

    async def switch(self) -> None:
        """Run the user's command that switches the clients, if one was given."""
        import asyncio

        from clusterboot.resize.user_command import run_command

        if not self._user_command:
            return
        try:
            with self._report.paused():
                status = await run_command(self._user_command)
        except asyncio.CancelledError:
            stopped = Interrupted()
            stopped.activity = "running your command, which continues in the background"
            raise stopped from None
        if status:
            raise NodeFailed.of(
                "switch-failed", f"the command that switches the clients exited with status {status}."
            )

    def print_result(self, source: Path, target: Path | None) -> None:
        from clusterboot.disk.topology_file import display_name

        result = self._result

        def text(page: render.page.Page) -> None:
            if self._undo or target is None:
                render.transfers.undo(page, result, display_name(source))
            else:
                switched = bool(self._user_command)
                render.transfers.migrate(
                    page, result, display_name(source), display_name(target), switched=switched
                )

        target_name = str(target) if target else None
        self._shell.show(document=lambda: render.json.migrate(result, str(source), target_name), text=text)

    def fail(self, error: ClusterbootError, source: Path, target: Path | None) -> Exit:
        """Print why the run has failed, with the state of the source and the next step."""
        reworded = [self._reworded(problem) for problem in error.problems]
        if self._result.saving:
            reworded = [_without_rerun(problem) for problem in reworded]
        first, *others = reworded
        problems = (self._with_next_step(first, error), *others)
        fenced = self._result.fenced or any(problem.kind is Kind.FENCED for problem in problems)
        target_name = str(target) if target else None
        result = self._result._replace(fenced=fenced)
        document = render.json.migrate(result, str(source), target_name, problems)
        return self._shell.fail("migrate", problems, document)

    def _with_next_step(self, problem: Problem, error: ClusterbootError) -> Problem:
        """Return `problem`, the first problem of `error`, with advice that fits how far the run has come."""
        result = self._result
        if isinstance(error, Interrupted) and result.fenced:
            # Replace the usual message, which says that no node settings were left changed. The fence is a
            # changed setting.
            signum = problem.exit - 128  # a signal's exit status is 128 plus its number
            how = signal_and_activity(signum, error.activity)
            problem = problem._replace(message=f"stopped by {how}.")
        if result.saving:
            return self._with_saving_hint(problem, error)
        if result.fenced and not self._undo:
            return problem.with_hint(_fenced_hint(result), extra_lines=(self._undo_line,))
        if not self._shell.changed:  # nothing was written to the target
            return problem
        return self._with_start_over(problem, error)

    def _with_saving_hint(self, problem: Problem, error: ClusterbootError) -> Problem:
        """Return `problem` with advice for a run that stopped while the target was saving its keys."""
        if all(map(_leaves_target_intact, error.problems)):
            advice = "the cutover is done, so use the target, but keep the source until the target has saved"
            return problem.with_remarks(advice)
        advice = (
            "the target may have lost writes, so keep the source, fenced. Once the target is Ready, "
            "'compare' shows the differences. 'restore' brings back missing keys, also deleted ones, and "
            "repairs no changed values:"
        )
        lines = (f"clusterboot compare {self._both_sides}", self._restore_line(["--existing", "keep"]))
        return problem.with_remarks(advice)._replace(extra_lines=lines)

    def _with_start_over(self, problem: Problem, error: ClusterbootError) -> Problem:
        """Tell the user that the copy is incomplete, and return `problem` with the way to start over."""
        from clusterboot.data.migrate.refusals import CHECK_SOURCE

        if not self._shell.json:
            self._shell.note("The source is not fenced. The target has an incomplete copy.")
        if problem.kind is Kind.NEEDS_RESTORE:  # `_reworded` has already added the commands
            return problem
        is_about_source = problem.source == self._sides[0].name
        if is_about_source:
            problem = problem.with_remarks(CHECK_SOURCE)
        passwords = {password for side in self._sides for password in side.access.passwords}
        if may_hold_password(self._user_command, passwords):
            return problem.with_next_run(_rerun_words(error), command=None)
        return problem.with_next_run("start over with:", _rerun_line(sys.argv[1:], error))

    def _reworded(self, problem: Problem) -> Problem:
        """Return the problem with the hint, the command lines and the exit status that fit this run."""
        from clusterboot.cli.copying import problem_after_writes

        hint = _HINT_BY_CODE.get(problem.code)
        if hint and not problem.commands:
            problem = problem.with_hint(hint)
        if problem.kind is Kind.FENCED:
            problem = problem._replace(extra_lines=(self._undo_line,))
        if problem.kind is Kind.NEEDS_RESTORE:
            problem = problem._replace(extra_lines=self._restore_lines(problem.restore_options))
        return problem_after_writes(problem) if self._shell.changed else problem

    @property
    def _target_words(self) -> str:
        target = shlex.quote(self._sides[-1].name)
        return f"{target} --ask-pass" if self._ask_pass else target

    @property
    def _both_sides(self) -> str:
        """The source, the target and their login options, for the command line of another command."""
        return f"{self._quoted_source} {self._target_words}{self._login.flags()}"

    def _restore_line(self, options: Sequence[str]) -> str:
        plain_restore = f"clusterboot restore {self._both_sides}"
        if self._to_standalone:  # the user has given it for this same target
            plain_restore += " --to-standalone"
        return " ".join((plain_restore, *options))

    def _restore_lines(self, options: Sequence[str]) -> tuple[str, ...]:
        """Return the command lines that copy the keys with `restore` and its `options` instead."""
        restore = self._restore_line(options)
        if not self._shell.changed:
            return (restore,)
        # Flush the target before the restore. The incomplete copy may have keys that the source has since
        # deleted.
        flush_command = "FLUSHDB" if self._to_standalone else "FLUSHALL"  # spare a server's other databases
        flush = f"clusterboot call {self._target_words} --primaries -- {flush_command}"
        return (f"{flush}  # deletes the incomplete copy", restore)


def _without_rerun(problem: Problem) -> Problem:
    """Return a problem of the last save, without any advice to run `migrate` again.

    Clients may have switched by then, and a new migration would discard their writes.
    """
    return problem if problem.cause is Cause.CANNOT_SAVE else problem.with_hint(None)


def _leaves_target_intact(problem: Problem) -> bool:
    """Whether a problem of the last save gives no reason to think that a node has lost its memory."""
    return problem.exit in SIGNAL_EXITS or problem.cause is Cause.CANNOT_SAVE


def _fenced_hint(result: MigrateResult) -> str:
    if result.pause_seconds is None:  # the cutover did not finish
        return "the source may be fenced, and the target may be incomplete. Lift the fence:"
    hint = "the target is complete and the source refuses writes, so make sure that the clients switch. "
    return hint + "Or go back to the source; writes to the target are not copied back:"


def _rerun_line(arguments: Sequence[str], error: ClusterbootError) -> str:
    """Return the command line that starts over. That command discards the keys that this run has copied."""
    end_of_options = arguments.index("--") if "--" in arguments else len(arguments)
    own_words = without_option(arguments[:end_of_options], "--existing")
    if isinstance(error, OutOfTime):  # the same --timeout might stop the next run too
        own_words = without_option(own_words, "--timeout")
    return shlex.join(["clusterboot", *own_words, "--existing", "discard", *arguments[end_of_options:]])


def _rerun_words(error: ClusterbootError) -> str:
    """Describe `_rerun_line`, for a command that must not be shown."""
    words = "start over: rerun the same command with '--existing discard' before '--'"
    return f"{words}, and without any --timeout" if isinstance(error, OutOfTime) else words


async def _ask(question: str) -> str | None:
    """Ask a question on the terminal, and return the answer in lowercase, or None if the input has ended.

    Other tasks keep running while this waits.
    """
    import asyncio

    with guard_stderr():
        print(question, end="", file=sys.stderr, flush=True)
    loop = asyncio.get_running_loop()
    stdin_descriptor = 0
    readable = asyncio.Event()
    line = b""
    loop.add_reader(stdin_descriptor, readable.set)
    try:
        await readable.wait()
        # The terminal may be gone. `guard_stderr` ignores that error for a read too, so `line` stays empty.
        with guard_stderr():
            line = os.read(stdin_descriptor, 4096)
    finally:
        loop.remove_reader(stdin_descriptor)
        if not line.endswith(b"\n"):  # Enter was not pressed, so the cursor is still on the question's line
            with guard_stderr():
                print(file=sys.stderr)
    if not line:
        return None
    return line.decode(errors="replace").strip().lower()
