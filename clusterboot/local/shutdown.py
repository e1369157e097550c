"""Stop spawned servers with their keys saved: SHUTDOWN SAVE writes them whatever `save` is set to."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from contextlib import suppress

from clusterboot.command_lines import STATUS, UP
from clusterboot.errors import Exit, Problem, from_problems, node_problem
from clusterboot.local.server import LOG, PIDFILE, is_of, read_reply, send, unsaved
from clusterboot.local.spawned import SpawnedNode

# Seconds for an answer before anything is stopped.
_ANSWER = 3.0
_POLL = 0.01


def stuck(node: SpawnedNode, hint: str) -> Problem:
    """Return the problem that a spawned server runs and does not answer."""
    message = f"{node.name} does not answer, but its spawned server runs (process {node.pid})."
    return node_problem("server-stuck", message, node.name, hint=hint)


def in_order(running: Sequence[SpawnedNode], *, ended: bool) -> tuple[list[SpawnedNode], list[SpawnedNode]]:
    """Return the replicas and the primaries of running servers: stopped in this order, they lose no keys.

    Replicas stop first: then none of them can be elected, and no primary waits for one. With `ended`, other
    servers of the cluster have died: a replica of one of these may have the only copy of its keys, and the
    primary would come back empty. Raises NodeFailed or Refused with every reason not to stop them.
    """
    replicas: list[SpawnedNode] = []
    primaries: list[SpawnedNode] = []
    problems: list[Problem] = []
    for node in running:
        reply = ""
        with suppress(OSError):
            reply = read_reply(send(node.endpoint, node.folder, "INFO", _ANSWER))
        info = set(reply.splitlines())
        if not reply.startswith("-") and not is_of(node.folder, reply):
            # Nobody, or another server on its port.
            hint = f"resume it with 'kill -CONT {node.pid}' if it is stopped, then run this again: no server "
            hint += "was stopped"
            problems.append(stuck(node, hint))
        elif reply.startswith("-LOADING") or "loading:1" in info:
            problems.append(unsaved(node.name, "it is still loading them", "run this again in a moment"))
        elif reply.startswith("-BUSY"):
            # The reply itself offers SHUTDOWN NOSAVE.
            hint = "wait for it, or end it with SCRIPT KILL or FUNCTION KILL; then run this again"
            problems.append(unsaved(node.name, "it is busy with a script or a function", hint))
        elif reply.startswith("-"):
            hint = "give it the password back with which it was started, then run this again"
            problems.append(unsaved(node.name, reply[1:], hint))
        elif ended and {"role:slave", "master_link_status:down"} <= info:
            why = "it replicates a server that has ended, and may have their only copy"
            hint = "wait up to half a minute until it has taken over, then run this again; if it does not, "
            hint += f"'{STATUS}' says what to do"
            problems.append(unsaved(node.name, why, hint)._replace(exit=Exit.REFUSED))
        (replicas if "role:slave" in info else primaries).append(node)
    if problems:
        raise from_problems(problems)
    return replicas, primaries


def save_and_end(nodes: Sequence[SpawnedNode], end: float) -> None:
    """Stop servers together, and wait until `end` of the monotonic clock.

    Raises NodeFailed with all that have not saved their keys; a server that cannot save them keeps running.
    """
    again = f"run this again, or '{UP} --spawn' to start the others again"
    problems: list[Problem] = []
    asked: list[tuple[SpawnedNode, socket.socket]] = []
    for node in nodes:
        try:
            asked.append((node, send(node.endpoint, node.folder, "SHUTDOWN SAVE", _left(end))))
        except OSError:
            problems.append(stuck(node, again))
    for node, connection in asked:
        connection.settimeout(_left(end))
        error = read_reply(connection)[1:]
        while not error and node.running and _left(end) > _POLL:
            time.sleep(_POLL)
        log = f"its log tells more: {node.folder / LOG}"
        if error:
            problems.append(unsaved(node.name, error, f"make room if its disk is full, then {again}; {log}"))
        elif node.running:
            hint = "it ends when it is done; --timeout waits longer"
            problems.append(unsaved(node.name, "it is still writing them", hint))
        elif not has_saved(node):
            hint = f"'{UP} --spawn' starts it again; {log}"
            problems.append(unsaved(node.name, "it was killed", hint))
    if problems:
        raise from_problems(problems)


def has_saved(node: SpawnedNode) -> bool:
    """Return whether a server has ended as it was asked to: it removes its pid file after it has saved."""
    return not (node.running or (node.folder / PIDFILE).exists())


def _left(end: float) -> float:
    return max(_POLL, end - time.monotonic())
