"""`restore`: copy keys from a backup, or from a live server or cluster, into a cluster."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

from clusterboot import render
from clusterboot.base.wording import join_few
from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag, option
from clusterboot.cli.completions import any_path
from clusterboot.cli.connect import ConnectOptions, limit_only_stalls, load_access
from clusterboot.cli.parameters import argument
from clusterboot.cli.process import guard_stderr, run_async, without_option
from clusterboot.cli.shell import Shell
from clusterboot.errors import RESUME_HINT, ClusterbootError, Exit, OutOfTime, Problem, warning
from clusterboot.render import words
from clusterboot.runner.access import open_fleet

if TYPE_CHECKING:
    from clusterboot.cli.node_arguments import Login
    from clusterboot.data.results import OnExisting, RestoreResult
    from clusterboot.data.selection import Selection
    from clusterboot.local.binary import Binary
    from clusterboot.topology import Topology


class _Arguments(NamedTuple):
    """The command's arguments; `file` is the target's topology file."""

    sources: Sequence[Path]
    file: Path
    existing: OnExisting | None
    server: str | None
    dry_run: bool
    to_standalone: bool
    login: Login
    selection: Selection
    options: ConnectOptions

    def flags(self) -> str:
        """Return the options that a corrected command must repeat, each preceded by a space.

        --to-standalone is left out, because the corrected command may have another target.
        """
        flags = ""
        # Repeat the login options only if the variable of --password-env exists. Otherwise the user may have
        # given the password itself instead of a variable name.
        if self.login.password_env and self.login.password_env in os.environ:
            flags += self.login.flags()
        if self.existing:
            flags += f" --existing {shlex.quote(self.existing)}"
        if self.server:
            flags += f" --server {shlex.quote(self.server)}"
        flags += self.selection.flags
        if self.options.ask_pass:
            flags += " --ask-pass"
        # With --existing, make the corrected command a dry run. The correction is only a guess, and
        # --existing turns off the check that protects a target with keys.
        if self.dry_run or self.existing is not None:
            flags += " --dry-run"
        return flags


@command(
    "clusterboot restore backups/monday topology.yaml --dry-run",
    "clusterboot restore 10.0.0.9:6379 topology.yaml",
)
def restore(
    shell: Shell,
    sources: Annotated[
        list[Path],
        argument(
            "A backup directory, RDB files, or a live server or cluster (HOST:PORT or its topology file).",
            complete=any_path,
            metavar="SOURCE",
        ),
    ],
    file: Annotated[Path, argument("The topology file of the cluster to write to, or '-' for stdin.")],
    *,
    existing: Annotated[
        Literal["keep", "replace"] | None,
        option(
            "--existing",
            "Allow a target cluster that has keys. If a key exists in both, keep or replace the target's "
            "key.",
        ),
    ] = None,
    database: Annotated[
        list[int] | None, option("--database", "Copy only database N, into database 0.", "N", minimum=0)
    ] = None,
    match: Annotated[
        list[str] | None, option("--match", "Copy only matching keys, and no functions.", "PATTERN")
    ] = None,
    server: Annotated[
        str | None, option("--server", "The server binary that loads the RDB files.", "PATH")
    ] = None,
    dry_run: Annotated[
        bool, flag("--dry-run", "Print what would be restored and whether it fits; change nothing.")
    ] = False,
    to_standalone: parameters.ToStandalone = False,
    timeout: parameters.ProgressTimeout = None,
    username: parameters.Username = None,
    password_env: parameters.PasswordEnv = None,
    ask_pass: parameters.AskTargetPass = False,
) -> Exit:
    """Copy keys from a backup or a live server into a cluster."""
    from clusterboot.cli.argument_order import check_restore_order, check_standalone_target
    from clusterboot.cli.node_arguments import Login
    from clusterboot.cli.sources import check_arguments, parse_selection
    from clusterboot.data.results import RestoreResult
    from clusterboot.disk.topology_file import display_name

    login = Login(username, password_env)
    selection = parse_selection(database, match)
    options = ConnectOptions(timeout, ask_pass)
    arguments = _Arguments(
        sources=sources,
        file=file,
        existing=existing,
        server=server,
        dry_run=dry_run,
        to_standalone=to_standalone,
        login=login,
        selection=selection,
        options=options,
    )
    if to_standalone:
        check_standalone_target(file)
    check_restore_order(sources, file, arguments.flags())
    check_arguments(sources, file, login)
    shown_sources = join_few([display_name(source) for source in sources])
    direction = f"{selection.describe(shown_sources)} into {display_name(file)}"
    source_names = [str(source) for source in sources]
    resume = _resume_command(sys.argv[1:], existing)
    try:
        result = _run(shell, arguments, resume)
    except ClusterbootError as error:
        if isinstance(error.partial_result, RestoreResult):
            so_far = error.partial_result
        else:
            so_far = RestoreResult(dry_run=dry_run)
        # After a timeout, leave --timeout out of the resume command. The next run starts at the first key
        # again, so it would time out too.
        if isinstance(error, OutOfTime):
            without_timeout = without_option(sys.argv[1:], "--timeout")
            resume = _resume_command(without_timeout, existing)
        if shell.changed:
            problems = _with_resume_command(error.problems, resume)
        else:
            problems = _with_direction(error.problems, direction)
        wrote_keys = shell.changed and so_far.keys > 0
        if wrote_keys and not shell.json:
            shell.note(f"at least {words.large_count(so_far.keys, 'key')} restored so far")
        document = render.json.restore(so_far, source_names, str(file), problems)
        return shell.fail("restore", problems, document)
    shell.show(
        document=lambda: render.json.restore(result, source_names, str(file)),
        text=lambda page: render.transfers.restore(page, result, direction),
    )
    return Exit.DONE


def _run(shell: Shell, arguments: _Arguments, resume: str) -> RestoreResult:
    from clusterboot.cli.copying import raise_file_limit, session_class_for, spawned_warnings
    from clusterboot.cli.sources import is_live, live_sources
    from clusterboot.data.restore import restore as operation
    from clusterboot.data.sources.live_session import LiveSession
    from clusterboot.data.sources.rdb_files import rdb_files
    from clusterboot.local.binary import find_server, installed_servers

    file = arguments.file
    options = arguments.options
    live_sides = list(live_sources(arguments.sources, options, arguments.login))
    # Read the target after the sources. The file that is read last is the one that hints name, and its
    # deadline is the one that applies.
    access = load_access(file, options)
    if options.timeout is None:
        limit_only_stalls(access.deadline)
    topology = access.topology
    session_class = session_class_for(topology, to_standalone=arguments.to_standalone)
    files = rdb_files([source for source in arguments.sources if not is_live(source)])

    def find_when_needed(server: str) -> Iterator[Binary]:
        """Yield the one binary. As a generator, this looks for it only when it is first asked for."""
        yield find_server(server)

    # With or without --server, look up the server binary lazily, because a live source needs no binary.
    binaries: Iterator[Binary]
    if arguments.server:
        binaries = find_when_needed(arguments.server)
    else:
        binaries = installed_servers(topology.servers.command, option="--server PATH")
    console = shell.console(stderr=True)
    if live_sides:
        raise_file_limit()

    def before_write() -> None:
        shell.changed = True
        line = f"If this run is killed, {RESUME_HINT}\n{words.escape(resume)}"
        if not shell.quiet:
            with guard_stderr():
                # Print to the live screen's console, so that the screen is drawn below the message.
                console.print(line, markup=False, soft_wrap=True)

    async def work() -> RestoreResult:
        with render.live.reporter(console, quiet=shell.quiet, groups=True) as report:
            async with (
                open_fleet(access, seconds=None, on_exchange=shell.on_exchange) as fleet,
                AsyncExitStack() as stack,
            ):
                session = session_class(
                    topology, fleet, report, access.deadline, selection=arguments.selection
                )
                session.warn((*access.warnings, *spawned_warnings(file, topology)))
                session.warn(_origin_warnings(file, topology))
                live_sessions = []
                for source in live_sides:
                    opening = open_fleet(source.access, seconds=None, on_exchange=shell.on_exchange)
                    source_fleet = await stack.enter_async_context(opening)
                    live_session = LiveSession(
                        session,
                        source.name,
                        source.access.topology,
                        source_fleet,
                        has_file=source.has_file,
                        login=source.login,
                    )
                    live_session.warn(source.access.warnings)
                    live_sessions.append(live_session)
                request = operation.RestoreRequest(
                    live_sources=live_sessions,
                    files=files,
                    binaries=binaries,
                    existing=arguments.existing,
                    dry_run=arguments.dry_run,
                    before_write=before_write,
                    on_exchange=shell.on_exchange,
                    command_with=partial(_command_with, sys.argv[1:]),
                )
                return await operation.restore(session, request)

    return run_async(work())


def _with_direction(problems: Sequence[Problem], direction: str) -> tuple[Problem, ...]:
    """Return the problems, with the source and the target named in the first refusal."""
    reworded = list(problems)
    for index, problem in enumerate(problems):
        if problem.exit is Exit.REFUSED:
            reworded[index] = problem._replace(message=f"cannot restore {direction}: {problem.message}")
            break
    return tuple(reworded)


def _with_resume_command(problems: Sequence[Problem], resume: str) -> tuple[Problem, ...]:
    """Return the problems of a run that failed after its first write, with the `resume` command added."""
    from clusterboot.cli.copying import problem_after_writes

    reworded = [problem_after_writes(problem) for problem in problems]
    first, *others = reworded
    first = first.with_resume_command(resume)
    first = first._replace(commands=(*first.commands, resume))  # `commands` is the list for scripts
    return (first, *others)


def _resume_command(argv: Sequence[str], existing: OnExisting | None) -> str:
    """Return the command line that resumes the run, with '--existing keep' if --existing was not given.

    '--existing replace' is left as it is, because the remaining keys must be replaced too.
    """
    if existing:
        return _command_with(argv)
    return _command_with(argv, "--existing", "keep")


def _command_with(argv: Sequence[str], *options: str) -> str:
    """Return 'clusterboot' followed by `argv`, with `options` added before any '--'."""
    end_of_options = argv.index("--") if "--" in argv else len(argv)
    return shlex.join(["clusterboot", *argv[:end_of_options], *options, *argv[end_of_options:]])


def _origin_warnings(file: Path, topology: Topology) -> Iterator[Problem]:
    """Yield a warning if the target `file` is a backup's topology file and still lists a backed-up node."""
    from clusterboot.base.manifest import TOPOLOGY_FILE
    from clusterboot.data.sources.rdb_files import backup_senders

    if file.name != TOPOLOGY_FILE:
        return
    senders = backup_senders(file.parent)
    for node in topology.nodes:
        if node.name in senders or node.address in senders:
            # If a node has a name, the manifest records only that name. A match by name is not certain,
            # because the user may have given the node a new address in the file.
            message = f"the target {file} is the cluster that the backup came from"
            message += "." if node.address in senders else ", unless you changed its addresses."
            hint = "to restore into another cluster, name that cluster's topology file last"
            yield warning("target-is-origin", message, node.name, hint=hint)
            return
