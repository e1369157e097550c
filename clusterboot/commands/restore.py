"""`restore`: write the keys of a backup into a cluster."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from clusterboot import render
from clusterboot.command_lines import DOWN
from clusterboot.commands.connect import (
    ConnectOptions,
    connected,
    limit_only_standstill,
    names_node,
    read_access,
)
from clusterboot.commands.process import run_async, to_stderr
from clusterboot.commands.shell import Shell
from clusterboot.disk.rdb_files import rdb_files
from clusterboot.errors import RESUME, ClusterbootError, Exit, Problem, usage_error, warning
from clusterboot.local.binary import find_server, installed_servers
from clusterboot.local.spawned import key_of, read_cluster
from clusterboot.render import words
from clusterboot.restore import Request, Restore
from clusterboot.results import Existing, RestoreResult
from clusterboot.topology import Topology
from clusterboot.transfer.session import Session


def restore(
    shell: Shell,
    sources: Sequence[Path],
    file: Path,
    options: ConnectOptions,
    *,
    existing: Existing | None,
    server: str | None,
    dry_run: bool,
) -> Exit:
    """Restore backup folders or RDB files into the cluster of a topology, and print what was restored."""
    if any(map(names_node, sources)):
        # The address is not repeated: it may have a password in it.
        raise usage_error("a source is the address of a server.", "name a backup folder, or RDB files")
    access = read_access(file, options)
    if options.timeout is None:
        limit_only_standstill(access.deadline)
    topology, files = access.topology, rdb_files(sources)
    binaries = (
        [find_server(server)] if server else installed_servers(topology.servers.command, "--server PATH")
    )
    resume = _resuming_command(existing)
    console = shell.console(stderr=True)
    runs: list[Restore] = []

    def begin() -> None:
        shell.changed = True
        if not shell.quiet:
            with to_stderr():  # through the console of the live screen, which draws below it
                console.print(
                    f"If this run is killed, {RESUME}\n{words.spell(resume)}", markup=False, soft_wrap=True
                )

    async def work() -> None:
        with render.live.reporter(console, quiet=shell.quiet, groups=True) as report:
            async with connected(access, None, tap=shell.tap) as fleet:
                session = Session(topology, fleet, report, access.deadline)
                session.warn((*access.warnings, *_spawned(file, topology)))
                runs.append(Restore(session, Request(files, binaries, existing, dry_run, begin, shell.tap)))
                await runs[0].run()

    names = [str(source) for source in sources]
    try:
        run_async(work())
    except ClusterbootError as failed:
        if not shell.changed:
            raise
        return _fail(shell, failed.problems, runs[0].result, names, resume)
    result = runs[0].result
    shell.result(lambda: render.json.restore(result, names), lambda page: render.text.restore(page, result))
    return Exit.DONE


def _fail(
    shell: Shell, problems: Sequence[Problem], result: RestoreResult, names: list[str], resume: str
) -> Exit:
    """Print why a run failed after its first write, and how to continue."""
    if not shell.json:
        shell.note(f"{words.large(result.keys, 'key')} restored before this")
    # Exit status 3 would promise that nothing was changed.
    first, *others = (
        problem._replace(exit=Exit.NODE) if problem.exit is Exit.REFUSED else problem for problem in problems
    )
    problems = (first.resumed_with(resume)._replace(commands=(*first.commands, resume)), *others)
    return shell.fail("restore", problems, render.json.restore(result, names, problems))


def _resuming_command(existing: Existing | None) -> str:
    """Return the command line that continues the run. After `replace`, it has to replace the rest too."""
    arguments = sys.argv[1:]
    place = arguments.index("--") if "--" in arguments else len(arguments)
    option = [] if existing else ["--existing", "keep"]
    return shlex.join(["clusterboot", *arguments[:place], *option, *arguments[place:]])


def _spawned(file: Path, topology: Topology) -> Iterator[Problem]:
    """Yield a warning if `up --spawn` has started the cluster."""
    with suppress(ClusterbootError):  # a restore does not depend on the state folder
        if read_cluster(key_of(file, topology.reached)):
            message = "'up --spawn' has started this cluster: 'down' deletes its keys, the restored ones too."
            yield warning("target-spawned", message, hint=f"stop it with '{DOWN} --keep-data' to keep them")
