"""What `restore`, `compare` and `migrate` share: connections to both sides, and advice about the target."""

from __future__ import annotations

import resource
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from clusterboot import render
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import DOWN
from clusterboot.cli.connect import ConnectOptions, limit_only_stalls
from clusterboot.cli.node_arguments import Login
from clusterboot.cli.shell import Shell
from clusterboot.cli.sources import SourceAccess, live_access
from clusterboot.data.restore.target import StandaloneSession
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import WatchedSession
from clusterboot.errors import ClusterbootError, Exit, Problem, usage_error, warning
from clusterboot.local.spawned import cluster_key, read_cluster
from clusterboot.runner.access import open_fleet
from clusterboot.topology import Topology

if TYPE_CHECKING:
    from clusterboot.render.reporter import RunReporter

_HINTS_AFTER_WRITES = {
    Cause.OUT_OF_MEMORY: "raise the node's maxmemory",
    Cause.REFUSED: "correct this on the node",
}


class OpenSides(NamedTuple):
    """What `open_sides` has opened. A side is the source or the target.

    `report` is the screen. `sessions` has the source's session, and then the target's if there is a target.
    `run` is the session of the whole run, which uses the nodes and the deadline of the last side.
    """

    report: RunReporter
    run: Session
    sessions: list[WatchedSession]


def load_sides(paths: Sequence[Path], options: ConnectOptions, login: Login) -> list[SourceAccess]:
    """Load the access to a live source, and to the target if there is one.

    The last side's deadline is the deadline of the whole run.
    """
    # Prompt only for the last side's password. That password must not be sent anywhere else.
    without_prompt = options._replace(ask_pass=False)
    sides = [live_access(path, without_prompt, login) for path in paths[:-1]]
    sides.append(live_access(paths[-1], options, login))
    if options.timeout is None:
        limit_only_stalls(sides[-1].access.deadline)
    return sides


def session_class_for(target: Topology, *, to_standalone: bool) -> type[Session]:
    """Return the kind of session that writes to this target. Raises UsageError."""
    if not to_standalone:
        return Session
    if len(target.all_nodes) > 1:
        message = f"--to-standalone needs a target with one node, but its file lists {len(target.all_nodes)}."
        hint = "check the order of the arguments. List only the primary, because its replicas are found"
        raise usage_error(message, hint)
    return StandaloneSession


@asynccontextmanager
async def open_sides(
    shell: Shell, sides: Sequence[SourceAccess], session_class: type[Session] = Session
) -> AsyncIterator[OpenSides]:
    """Open the screen, and connect to the sides from `load_sides`."""
    raise_file_limit()
    with render.live.reporter(shell.console(stderr=True), quiet=shell.quiet, groups=True) as report:
        async with AsyncExitStack() as stack:
            fleets = []
            for side in sides:
                opening = open_fleet(side.access, seconds=None, on_exchange=shell.on_exchange)
                fleets.append(await stack.enter_async_context(opening))
            last_access = sides[-1].access
            run_session = session_class(last_access.topology, fleets[-1], report, last_access.deadline)
            sessions = []
            has_only_source = len(sides) == 1
            roles = ["source"] if has_only_source else ["source", "target"]
            for side, fleet, role in zip(sides, fleets, roles, strict=True):
                session = WatchedSession(
                    run_session,
                    side.name,
                    side.access.topology,
                    fleet,
                    has_file=side.has_file,
                    login=side.login,
                )
                session.side = role
                session.warn(side.access.warnings)
                sessions.append(session)
            yield OpenSides(report=report, run=run_session, sessions=sessions)


def raise_file_limit() -> None:
    """Allow as many open files as possible, because a `Fleet` raises the limit only enough for itself."""
    with suppress(OSError, ValueError):
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        new_soft_limit = hard_limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_soft_limit, hard_limit))


def problem_after_writes(problem: Problem) -> Problem:
    """Adjust a problem's hint and exit status for a run that has already written to the target."""
    # Replace the usual hints, which end with "rerun the same command". A rerun would be refused, because the
    # target now has keys. A problem with `server_steps` has advice of its own.
    if problem.cause in _HINTS_AFTER_WRITES and not problem.server_steps:
        problem = problem.with_hint(_HINTS_AFTER_WRITES[problem.cause])
    # Do not exit with status 3 (refused), because that status promises that nothing was changed.
    if problem.exit is Exit.REFUSED:
        problem = problem._replace(exit=Exit.NODE)
    return problem


def spawned_warnings(file: Path, topology: Topology) -> Iterator[Problem]:
    """Yield a warning if the cluster was started by `up --spawn`."""
    with suppress(ClusterbootError):  # an unreadable state directory must not stop the copy
        spawned_cluster = read_cluster(cluster_key(file, topology.all_nodes))
        if spawned_cluster:
            message = "'up --spawn' started this cluster, so 'down' deletes its keys, even restored ones."
            yield warning("target-spawned", message, hint=f"stop it with '{DOWN} --keep-data' to keep them")
