"""Waits for the nodes that `roll` restarts, and finds out whether they came back as they should."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import duration, inflect, join_few, with_verb
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Kind, NodeFailed, Problem, node_problem
from clusterboot.events import Note, Reporter
from clusterboot.wire.ask import INFO_PERSISTENCE, Asker, poll_while
from clusterboot.wire.replies import loading_problem

_POLL_SECONDS = 0.1
# The exit status of ssh if it cannot connect or loses its connection, as it does when the host reboots.
_SSH_FAILED = 255
# This advice is safe, because the server owns no slots, and so no replica syncs from it.
_START_STEP = "start it with its data (if it exits, see its log and 'clusterboot explain restart-failed')"
_REBOOT_STEP = "if its host is still rebooting, wait for it, and allow more time with --timeout"
_SSH_HINT = "if a reboot ended ssh, wait for the host, and use the script in 'clusterboot explain upgrade'"
_SERVER_STEPS = {
    Cause.TIMED_OUT: _REBOOT_STEP,
    Cause.NO_ROUTE: _REBOOT_STEP,
    Cause.NOT_LISTENING: f"{_START_STEP}, and make sure that your command starts the server again",
    # The other nodes still log in to this node with the old password, and `roll` needs every node to work.
    Cause.WRONG_LOGIN: "start it again with the other nodes' password, which a restart must not change",
}


async def failed_command_problem(fleet: Asker, before: Views, status: int) -> Problem:
    """Return the problem for a group's failed command. Its message says what state the servers are in now."""
    states = await _states(fleet, before)
    worst = _worst_failure(states.values())
    names = list(before)  # the nodes that are in the worst state
    if worst is not None:
        names = [name for name, problem in states.items() if problem and problem.cause is worst.cause]
    if len(names) < len(before):
        subject = join_few(names)
    else:
        subject = "the node" if len(names) == 1 else "the nodes"
    server_step = None
    hint = "fix the command (see its output), and finish its work there by hand"
    if worst is None:
        state = f"but {subject} {inflect('has', names)} restarted"
    elif worst.kind is Kind.NOT_RESTARTED:
        state = f"and {subject} {inflect('has', names)} not restarted"
        hint = "fix the command (see its output)"
    elif worst.cause is Cause.NOT_LISTENING:
        state = f"and {subject} {inflect('is', names)} down"
        server_step = _start_step(names)
    elif worst.cause in Cause.MAYBE_DEAD:
        state = f"and {subject} {inflect('does', names)} not answer"
        server_step = _start_step(names)
    else:
        state = f"and {worst.message.removesuffix('.')}"
        server_step = worst.advice
    if status == _SSH_FAILED:
        server_step = None
        hint = f"{_SSH_HINT}. Otherwise, {hint}"
    message = f"the command for {join_few(list(before))} failed with exit status {status}, {state}."
    return node_problem("restart-failed", message, names[0], hint=hint, server_steps=server_step)


def _worst_failure(states: Iterable[Problem | None]) -> Problem | None:
    """Return the problem of a server that is unusable, or else of one that has not restarted."""
    failures = [problem for problem in states if problem and problem.cause is not Cause.LOADING]
    for problem in failures:
        if problem.kind is not Kind.NOT_RESTARTED:
            return problem
    return failures[0] if failures else None


def _start_step(names: Collection[str]) -> str:
    if len(names) == 1:
        return _START_STEP
    return "start them with their data (if one exits, see its log and 'clusterboot explain restart-failed')"


async def _states(fleet: Asker, before: Views) -> dict[str, Problem | None]:
    """Return why each server is not back, or None if it is."""

    async def state_of(view: View) -> Problem | None:
        problem, _ = await _why_not_back(fleet, view)
        if problem and problem.cause is Cause.HUNG_UP:
            # Ask again, because the connection that closed may have been the one to the old process.
            problem, _ = await _why_not_back(fleet, view)
        return problem

    problems = await asyncio.gather(*map(state_of, before.values()))
    return dict(zip(before, problems, strict=True))


def restart_problems(restarted: Views, required: Collection[str], finished: Views) -> Iterator[Problem]:
    """Yield the reasons not to restart any more nodes, now that these are back."""
    for name, view in restarted.items():
        if view.me.slots:
            message = f"{name} owned slots while it restarted, so any keys that it had not saved are lost."
            hint = "before you continue, find out what else is moving slots or starting failovers"
            yield node_problem("restarted-serving", message, name, hint=hint)
    versions = {(view.kind, view.version) for view in finished.values()}
    for name, view in restarted.only(required).items():
        if versions and (view.kind, view.version) not in versions:
            message = (
                f"{name} restarted with {view.kind} {view.version}, unlike the nodes restarted before it."
            )
            hint = "install the same version on this node before you continue"
            yield node_problem("restarted-other-version", message, name, hint=hint)
        versions.add((view.kind, view.version))


async def wait_for_group(
    fleet: Asker,
    before: Views,
    required: Collection[str],
    seconds: float,
    report: Reporter,
    record: Callable[[str], None],
) -> None:
    """Wait until the `required` servers are back and the others answer. `record` those that have restarted.

    Raises NodeFailed as `wait_until_back` does.
    """
    restarted = []
    neighbors = [name for name in before if name not in required]
    # If the command has left its work running in the background, a neighbor's restart may still be to come.
    # That neighbor must not get its slots back too early.
    in_background = bool(neighbors) and not await _have_restarted(fleet, before.only(required))
    try:
        for name in required:
            await wait_until_back(fleet, before[name], seconds, report)
            restarted.append(name)
        if in_background:
            await _allow_restart(fleet, before.only(neighbors), seconds, report)
        for name in neighbors:
            if await wait_until_back(fleet, before[name], seconds, report, must_restart=False):
                restarted.append(name)
    except NodeFailed as failed:
        states = await _states(fleet, before)
        restarted = [name for name, problem in states.items() if problem is None]
        missed = [name for name in required if name not in restarted]
        if not restarted or not missed or failed.problems[0].kind is not Kind.NOT_RESTARTED:
            raise
        message = f"the command restarted {join_few(restarted)}, but not {join_few(missed)}."
        hint = "make it restart all these servers, or put {host} and {port} in it to restart one at a time"
        raise NodeFailed.of("not-restarted", message, node=missed[0], hint=hint) from None
    finally:
        for name in restarted:
            record(name)


async def _have_restarted(fleet: Asker, before: Views) -> bool:
    states = await _states(fleet, before)
    return all(problem is None or problem.cause is Cause.LOADING for problem in states.values())


async def _allow_restart(fleet: Asker, before: Views, seconds: float, report: Reporter) -> None:
    """Wait until these servers have restarted, but at most `seconds`."""

    async def is_pending() -> bool:
        return not await _have_restarted(fleet, before)

    if await is_pending():
        report(Note(f"waiting up to {duration(seconds)} in case {with_verb(list(before), 'restarts')} too"))
        await poll_while(is_pending, seconds)


async def wait_until_back(
    fleet: Asker, before: View, seconds: float, report: Reporter, *, must_restart: bool = True
) -> bool:
    """Wait until a server is a new process and has loaded its data, and return True.

    Without `must_restart`, return False as soon as the old process answers. Raises NodeFailed after `seconds`
    without progress, or if a problem cannot clear on its own.
    """
    deadline = Deadline(seconds, bounded=False)
    reported: set[str] = set()
    while True:
        problem, loaded_bytes = await _why_not_back(fleet, before)
        if problem is None:
            return True
        if problem.kind is Kind.NOT_RESTARTED and not must_restart:
            return False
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
