"""`restore`: copy keys from a backup, or from a live server or cluster, into a cluster."""

from __future__ import annotations

import os
import resource
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from clusterboot import render
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import DOWN
from clusterboot.base.manifest import TOPOLOGY_FILE
from clusterboot.base.wording import join_few
from clusterboot.cli.argument_order import check_restore_order
from clusterboot.cli.connect import ConnectOptions, limit_only_stalls, load_access, open_fleet
from clusterboot.cli.node_arguments import Login
from clusterboot.cli.process import guard_stderr, run_async, without_option
from clusterboot.cli.shell import Shell
from clusterboot.cli.sources import check_arguments, is_live, live_sources
from clusterboot.data.restore import restore as operation
from clusterboot.data.results import OnExisting, RestoreResult
from clusterboot.data.selection import Selection
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.rdb_files import backup_senders, rdb_files
from clusterboot.disk.topology_file import display_name
from clusterboot.errors import RESUME_HINT, ClusterbootError, Exit, OutOfTime, Problem, warning
from clusterboot.local.binary import find_server, installed_servers
from clusterboot.local.spawned import cluster_key, read_cluster
from clusterboot.render import words
from clusterboot.topology import Topology

_HINTS = {Cause.OUT_OF_MEMORY: "raise the node's maxmemory", Cause.REFUSED: "correct this on the node"}


class RestoreArguments(NamedTuple):
    """The command's arguments; `file` is the target's topology file."""

    sources: Sequence[Path]
    file: Path
    existing: OnExisting | None
    server: str | None
    dry_run: bool
    login: Login
    selection: Selection

    def flags(self, options: ConnectOptions) -> str:
        """Return the options that a corrected command must repeat, each preceded by a space."""
        # A name that is not in the environment may be the password itself.
        flags = self.login.flags() if (self.login.password_env or "") in os.environ else ""
        given = {"--existing": self.existing, "--server": self.server}
        flags += "".join(f" {name} {shlex.quote(value)}" for name, value in given.items() if value)
        flags += self.selection.flags
        # The correction is a guess, and --existing turns off the check that protects a target with keys.
        dry_run = self.dry_run or self.existing is not None
        return flags + " --ask-pass" * options.ask_pass + " --dry-run" * dry_run


def restore(shell: Shell, arguments: RestoreArguments, options: ConnectOptions) -> Exit:
    """Restore all sources into a topology's cluster, and print what was restored."""
    sources, file, existing, _, dry_run, login, selection = arguments
    check_restore_order(sources, file, arguments.flags(options))
    check_arguments(sources, file, login)
    direction = f"{selection.describe(join_few([*map(display_name, sources)]))} into {display_name(file)}"
    names, resume = [str(source) for source in sources], _resume_command(sys.argv[1:], existing)
    try:
        result = _run(shell, arguments, options, resume)
    except ClusterbootError as error:
        so_far = error.partial_result
        outcome = so_far if isinstance(so_far, RestoreResult) else RestoreResult(dry_run=dry_run)
        # Drop --timeout: the next run starts at the first key again, so it would time out too.
        if isinstance(error, OutOfTime):
            resume = _resume_command(without_option(sys.argv[1:], "--timeout"), existing)
        if shell.changed:
            problems = _with_resume_command(error.problems, resume)
        else:
            problems = _with_direction(error.problems, direction)
        if outcome.keys and shell.changed and not shell.json:
            shell.note(f"at least {words.large_count(outcome.keys, 'key')} restored so far")
        return shell.fail("restore", problems, render.json.restore(outcome, names, str(file), problems))
    shell.show(
        lambda: render.json.restore(result, names, str(file)),
        lambda to: render.transfers.restore(to, result, direction),
    )
    return Exit.DONE


def _run(shell: Shell, arguments: RestoreArguments, options: ConnectOptions, resume: str) -> RestoreResult:
    sources, file, existing, server, dry_run, login, selection = arguments
    live = [*live_sources(sources, options, login)]
    access = load_access(file, options)  # read last, so that hints name this file and its deadline applies
    if options.timeout is None:
        limit_only_stalls(access.deadline)
    topology, files = access.topology, rdb_files([source for source in sources if not is_live(source)])
    # The server binary is looked up lazily in both cases, because a live source needs none.
    installed = installed_servers(topology.servers.command, "--server PATH")
    binaries = map(find_server, [server]) if server else installed
    console, command_with = shell.console(stderr=True), partial(_command_with, sys.argv[1:])
    if live:
        raise_file_limit()

    def on_first_write() -> None:
        shell.changed = True
        line = f"If this run is killed, {RESUME_HINT}\n{words.escape(resume)}"
        if not shell.quiet:
            with guard_stderr():  # use the live screen's console, so that the screen is drawn below this line
                console.print(line, markup=False, soft_wrap=True)

    async def work() -> RestoreResult:
        with render.live.reporter(console, quiet=shell.quiet, groups=True) as report:
            async with (
                open_fleet(access, None, on_exchange=shell.on_exchange) as fleet,
                AsyncExitStack() as stack,
            ):
                session = Session(topology, fleet, report, access.deadline, selection)
                session.warn((*access.warnings, *spawned_warnings(file, topology)))
                session.warn(_origin_warnings(file, topology))
                sessions = []
                for name, source_access, has_file, flags in live:
                    source_fleet = await stack.enter_async_context(
                        open_fleet(source_access, None, on_exchange=shell.on_exchange)
                    )
                    source = LiveSession(
                        session,
                        name,
                        source_access.topology,
                        source_fleet,
                        has_file=has_file,
                        login=flags,
                    )
                    source.warn(source_access.warnings)
                    sessions.append(source)
                request = operation.RestoreRequest(
                    sessions,
                    files,
                    binaries,
                    existing,
                    dry_run,
                    on_first_write,
                    shell.on_exchange,
                    command_with,
                )
                return await operation.restore(session, request)

    return run_async(work())


def raise_file_limit() -> None:
    """Allow as many open files as possible. Each `Fleet` asks only for enough for its own connections."""
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)


def _with_direction(problems: Sequence[Problem], direction: str) -> tuple[Problem, ...]:
    """Return the problems, with the source and the target named in the first refusal."""
    first = next((problem for problem in problems if problem.exit is Exit.REFUSED), None)
    prefix = f"cannot restore {direction}: "
    return tuple(
        problem._replace(message=prefix + problem.message) if problem is first else problem
        for problem in problems
    )


def _with_resume_command(problems: Sequence[Problem], resume: str) -> tuple[Problem, ...]:
    """Return why a run failed after its first write, with the command that resumes it."""
    first, *others = map(problem_after_writes, problems)
    fix, undo = first.extra_lines[: len(first.commands)], first.extra_lines[len(first.commands) :]
    if fix and fix == first.commands:  # a temporary setting has to last until the resumed run is over
        first = first._replace(extra_lines=(*fix, resume, *undo))
    return first.with_resume_command(resume)._replace(commands=(*first.commands, resume)), *others


def problem_after_writes(problem: Problem) -> Problem:
    """Return a problem as it is reported once the target has been written to."""
    # The usual hints end with "rerun the same command", but the rerun would be refused because the cluster
    # has keys by then.
    problem = problem.with_hint(_HINTS[problem.cause]) if problem.cause in _HINTS else problem
    # Exit status 3 would promise that nothing was changed.
    return problem._replace(exit=Exit.NODE) if problem.exit is Exit.REFUSED else problem


def _resume_command(arguments: Sequence[str], existing: OnExisting | None) -> str:
    """Return the command line that resumes the run, with '--existing keep' if --existing was not given.

    '--existing replace' is left as it is, because the remaining keys must be replaced too.
    """
    return _command_with(arguments, *(() if existing else ("--existing", "keep")))


def _command_with(arguments: Sequence[str], *options: str) -> str:
    index = arguments.index("--") if "--" in arguments else len(arguments)
    return shlex.join(["clusterboot", *arguments[:index], *options, *arguments[index:]])


def _origin_warnings(file: Path, topology: Topology) -> Iterator[Problem]:
    """Yield a warning if the target's file is part of a backup, unless it was edited to list other nodes."""
    senders = backup_senders(file.parent) if file.name == TOPOLOGY_FILE else set()
    if node := next((node for node in topology.nodes if senders & {node.name, node.address}), None):
        message = f"the target {file} is the cluster that the backup came from"
        # The manifest has only the names of named nodes, and those may have been given new addresses.
        message += "." if node.address in senders else ", unless you changed its addresses."
        hint = "to restore into another cluster, name that cluster's topology file last"
        yield warning("target-is-origin", message, node.name, hint=hint)


def spawned_warnings(file: Path, topology: Topology) -> Iterator[Problem]:
    """Yield a warning if the cluster was started by `up --spawn`."""
    with suppress(ClusterbootError):  # a restore does not depend on the state directory
        if read_cluster(cluster_key(file, topology.all_nodes)):
            message = "'up --spawn' started this cluster, so 'down' deletes its keys, even restored ones."
            yield warning("target-spawned", message, hint=f"stop it with '{DOWN} --keep-data' to keep them")
