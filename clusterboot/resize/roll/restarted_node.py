"""Waits for a node that `roll` restarts, and finds out whether it came back as it should."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.deadline import Deadline
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import Kind, NodeFailed, Problem, node_problem
from clusterboot.events import Note, Reporter
from clusterboot.wire.ask import INFO_PERSISTENCE, Asker
from clusterboot.wire.replies import loading_problem

_POLL_SECONDS = 0.1
# This advice is safe, because the server owns no slots, and so no replica syncs from it.
_START_STEP = "start it with its data (if it exits, see its log and 'clusterboot explain restart-failed')"
_SERVER_STEPS = {
    Cause.NOT_LISTENING: f"{_START_STEP}, and make sure that your command starts the server again",
    # The other nodes still log in to this node with the old password, and `roll` needs every node to work.
    Cause.WRONG_LOGIN: "start it again with the other nodes' password, which a restart must not change",
}


async def failed_command_problem(fleet: Asker, before: View, status: int) -> Problem:
    """Return the problem for a failed restart command. Its message says what state the server is in now."""
    problem, _ = await _why_not_back(fleet, before)
    if problem and problem.cause is Cause.HUNG_UP:
        # Ask again, because the connection that closed may have been the one to the old process.
        problem, _ = await _why_not_back(fleet, before)
    server_step = None
    hint = "fix the command (see its output), and finish its work on this node by hand"
    if problem is None or problem.cause is Cause.LOADING:
        state = "but the node has restarted"
    elif problem.kind is Kind.NOT_RESTARTED:
        state = "and the node has not restarted"
        hint = "fix the command (see its output)"
    elif problem.cause in Cause.MAYBE_DEAD:
        is_down = problem.cause is Cause.NOT_LISTENING
        state = "and the node is down" if is_down else "and the node does not answer"
        server_step = _START_STEP
    else:
        state = f"and {problem.message.removesuffix('.')}"
        server_step = problem.advice
    message = f"the command for {before.name} failed with exit status {status}, {state}."
    return node_problem("restart-failed", message, before.name, hint=hint, server_steps=server_step)


def restart_problems(before: View, after: View, finished: Iterable[View]) -> Iterator[Problem]:
    """Yield the reasons not to restart any more nodes, now that this one is back."""
    name = before.name
    if after.id != before.id:
        message = f"{name} lost its cluster-config-file and came back as a new node with a new ID."
        hint = f"add 'retire: [\"{before.id}\"]' to the topology and run '{REBALANCE}'; "
        hint += "make sure that every node's data directory survives a restart"
        yield node_problem("restarted-empty", message, name, hint=hint)
    if after.me.slots:
        message = f"{name} owned slots while it restarted, so any keys that it had not saved are lost."
        hint = "before you continue, find out what else is moving slots or starting failovers"
        yield node_problem("restarted-serving", message, name, hint=hint)
    finished_versions = {(view.kind, view.version) for view in finished}
    if finished_versions and (after.kind, after.version) not in finished_versions:
        message = f"{name} restarted with {after.kind} {after.version}, unlike the nodes restarted before it."
        hint = "install the same version on this node before you continue"
        yield node_problem("restarted-other-version", message, name, hint=hint)


async def wait_until_back(fleet: Asker, before: View, seconds: float, report: Reporter) -> None:
    """Wait until a server is a new process and has loaded its data.

    Raises NodeFailed after `seconds` without progress, or if a problem cannot clear on its own.
    """
    deadline = Deadline(seconds, bounded=False)
    reported: set[str] = set()
    while True:
        problem, loaded_bytes = await _why_not_back(fleet, before)
        if problem is None:
            return
        if problem.cause is Cause.LOADING:
            condition = "has loaded its data"
        elif problem.kind is Kind.NOT_RESTARTED:
            condition = "restarts"
        else:
            condition = "is back"
        if condition not in reported:
            reported.add(condition)
            report(Note(f"waiting until {before.name} {condition}"))
        # Progress means more loaded bytes, or a problem that has not been seen yet. A server that keeps
        # crashing only repeats its earlier problems, so the wait times out.
        deadline.note_progress(loaded_bytes, key=problem.code)
        may_clear = problem.kind is Kind.NOT_RESTARTED or problem.cause in Cause.MAY_CLEAR
        if deadline.expired or not may_clear:
            raise NodeFailed(problem)
        await asyncio.sleep(_POLL_SECONDS)


async def _why_not_back(fleet: Asker, before: View) -> tuple[Problem | None, int]:
    """Return why a server is not back yet (None once it is), and its loaded bytes (0 unless loading)."""
    name = before.name
    try:
        replies = await fleet.ask(name, ("INFO", "server"), INFO_PERSISTENCE)
    except NodeFailed as failed:
        [problem] = failed.problems
        if problem.cause in _SERVER_STEPS:
            problem = problem.with_hint(server_steps=_SERVER_STEPS[problem.cause])
        return problem, 0
    fields = parse_fields(*replies)
    has_restarted = "run_id" in fields and fields["run_id"] != before.run_id
    if not has_restarted:
        message = f"{name} has not restarted: it is still the same process."
        hint = "check the command's output, and make sure that it restarts this server"
        problem = node_problem("not-restarted", message, name, hint=hint, kind=Kind.NOT_RESTARTED)
        return problem, 0
    if fields.get("loading") == "1":
        return loading_problem(name), to_int(fields.get("loading_loaded_bytes", ""))
    return None, 0
