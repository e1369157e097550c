"""Stop spawned servers and save their keys. SHUTDOWN SAVE writes them regardless of the `save` setting."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from contextlib import suppress

from clusterboot.base.command_lines import HEAL, STATUS, UP
from clusterboot.errors import Exit, Problem, node_problem, raise_problems
from clusterboot.local.server import PIDFILE, is_info_from, read_reply, send, unsaved_problem
from clusterboot.local.spawned import SpawnedNode

# Seconds that each server gets to answer INFO. This check runs before any server is stopped.
_INFO_SECONDS = 3.0
_POLL_SECONDS = 0.01


def stuck_problem(node: SpawnedNode, hint: str) -> Problem:
    """Return the problem for a spawned server that is running but does not answer.

    `hint` is used unless a fault has paused the server.
    """
    message = f"{node.name} does not answer, but its spawned server is running (process {node.pid})."
    if node.stopped_by_fault:
        hint = f"a fault has paused it: run '{HEAL}', then rerun the same command"
    return node_problem("server-stuck", message, node.name, hint=hint)


def stop_order(
    running: Sequence[SpawnedNode], *, others_died: bool
) -> tuple[list[SpawnedNode], list[SpawnedNode]]:
    """Split the running servers into replicas and primaries. Stopping them in that order loses no keys.

    Replicas stop first, so that none can be elected and no primary waits for a replica. Raises NodeFailed or
    Refused with every reason not to stop the servers.

    `others_died` means that other servers in the cluster have died. In that case, a replica that has lost the
    link to its primary must keep running. That replica may have the only copy of the keys, because its dead
    primary would come back empty.
    """
    replicas: list[SpawnedNode] = []
    primaries: list[SpawnedNode] = []
    problems: list[Problem] = []
    for node in running:
        reply = ""
        with suppress(OSError):
            connection = send(node.endpoint, node.directory, "INFO", _INFO_SECONDS)
            reply = read_reply(connection)
        info_lines = set(reply.splitlines())
        is_error = reply.startswith("-")
        is_replica = "role:slave" in info_lines
        has_lost_primary = is_replica and "master_link_status:down" in info_lines
        has_answered = is_error or is_info_from(node.directory, reply)
        if not has_answered:
            # Either nothing answered, or a different server is on its port.
            hint = f"if it is suspended, resume it with 'kill -CONT {node.pid}', then rerun the same "
            hint += "command; no server has been stopped"
            problems.append(stuck_problem(node, hint))
        elif reply.startswith("-LOADING") or "loading:1" in info_lines:
            problems.append(unsaved_problem(node.name, "it is still loading them", hint="retry in a moment"))
        elif reply.startswith("-BUSY"):
            # Do not quote the reply, because it suggests SHUTDOWN NOSAVE.
            hint = "wait for the script to finish, or stop it with SCRIPT KILL or FUNCTION KILL, then rerun "
            hint += "the same command"
            problems.append(unsaved_problem(node.name, "it is busy with a script or a function", hint))
        elif is_error:  # assume that any other error is about the password
            hint = "restore the password that the server was started with, then rerun the same command"
            reason = reply.removeprefix("-")
            problems.append(unsaved_problem(node.name, reason, hint))
        elif others_died and has_lost_primary:
            reason = "it replicates a server that has exited, and may have the only copy of them"
            hint = "wait up to 30 seconds for it to take over, then rerun the same command; if it does not "
            hint += f"take over, run '{STATUS}' for the next step"
            problem = unsaved_problem(node.name, reason, hint)
            problems.append(problem._replace(exit=Exit.REFUSED))
        if is_replica:
            replicas.append(node)
        else:
            primaries.append(node)
    raise_problems(problems)
    return replicas, primaries


def save_and_stop(nodes: Sequence[SpawnedNode], deadline: float) -> None:
    """Stop servers in parallel, and wait for them until the monotonic clock reaches `deadline`.

    Raises NodeFailed for every server that has not saved its keys. A server that cannot save keeps running.
    """
    retry_hint = f"rerun the same command, or run '{UP} --spawn' to restart the other servers"
    problems: list[Problem] = []
    asked: list[tuple[SpawnedNode, socket.socket]] = []
    for node in nodes:
        try:
            connection = send(node.endpoint, node.directory, "SHUTDOWN SAVE", _seconds_left(deadline))
            asked.append((node, connection))
        except OSError:
            problems.append(stuck_problem(node, retry_hint))
    for node, connection in asked:
        connection.settimeout(_seconds_left(deadline))
        # SHUTDOWN replies only if it fails.
        error = read_reply(connection).removeprefix("-")
        see_log = f"for details, see {node.log}"
        if error:
            hint = f"free up space if its disk is full, then {retry_hint}; {see_log}"
            problems.append(unsaved_problem(node.name, error, hint))
            continue
        _wait_for_exit(node, deadline)
        if node.running:
            hint = "it exits once it has finished; increase --timeout to wait longer"
            problems.append(unsaved_problem(node.name, "it is still writing them", hint))
        elif not exited_cleanly(node):
            hint = f"run '{UP} --spawn' to restart it; {see_log}"
            problems.append(unsaved_problem(node.name, "it was killed", hint))
    raise_problems(problems)


def _wait_for_exit(node: SpawnedNode, deadline: float) -> None:
    # Compare with `_POLL_SECONDS` instead of 0, because `_seconds_left` never returns less than that.
    while node.running and _seconds_left(deadline) > _POLL_SECONDS:
        time.sleep(_POLL_SECONDS)


def exited_cleanly(node: SpawnedNode) -> bool:
    """Return whether a server has shut down cleanly. A server removes its PID file only after saving."""
    if node.running:
        return False
    return not (node.directory / PIDFILE).exists()


def _seconds_left(deadline: float) -> float:
    """Return the time until `deadline`, but never 0, which would make a socket non-blocking."""
    return max(_POLL_SECONDS, deadline - time.monotonic())
