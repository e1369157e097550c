"""Empties the disks of retired nodes, and stops their servers with the user's command.

A reset server answers CLUSTERDOWN, and many clients look for another node only once that server has stopped.
The server's disk has to be emptied first. Otherwise the server would load its old keys at its next start, and
claim their slots.

A reset changes a node's ID, so a later run cannot recognize a retired server by its ID. Instead, the server's
address must be listed under `retire`, and the server must have no keys, slots or peers. It must also have had
peers at some time since it started.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from math import inf

from clusterboot.base.causes import Cause
from clusterboot.base.slots import union
from clusterboot.base.wording import duration, join_few
from clusterboot.core.control.persistence import persist, read_persistence
from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.data_files import REWRITE_AOF, Persistence, with_deletion_advice
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, group_pairs
from clusterboot.core.observe.look import end_of_waiting, look_at
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import StopReport
from clusterboot.core.safety.leaving import addressed_entries, shared_command_refusals
from clusterboot.core.up.request import StopCommand
from clusterboot.core.up.run import Run, Work, forecast_for, poll_goal
from clusterboot.errors import Exit, Kind, NodeFailed, Problem, node_problem, raise_problems, warning
from clusterboot.events import Note, Phase
from clusterboot.topology import Node
from clusterboot.wire.ask import POLL_SECONDS, Asker, now
from clusterboot.wire.permissions import queued_permission_problem

# Max seconds for a server to exit after its command, which may only have sent a signal.
_EXIT_SECONDS = 10.0
# A server counts as stopped once it has stayed down for this many seconds. A shorter wait could miss an
# automatic restart, which systemd and Docker do after 0.1 s by default.
_DOWN_SECONDS = 2.0
_RESTARTED = "was started again"


class RetiredServers:
    """The servers that this run or an earlier one has reset."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._command = run.request.stop
        self._nodes = {node.name: node for node in addressed_entries(run.request.topology)}
        # The servers that this run has reset or tried to stop. A label is how the report shows a server: by
        # its name if it is in `_nodes`, or else by its address.
        self._handled_label_by_name: dict[str, str] = {}
        self._stopped: set[str] = set()
        self._occupied: set[str] = set()  # the entries under `retire` where another server may be running
        self._problems: list[Problem] = []

    def report(self) -> StopReport:
        """Return the servers that were stopped, that still run, and that the command has yet to stop."""
        labels = {name: name for name in self._run.members.leaving.empty}
        labels.update(self._handled_label_by_name)
        running = tuple(label for name, label in labels.items() if name not in self._stopped)
        due = {}
        if self._command is not None:
            due = {name: self._command.shown(self._nodes[name]) for name in chain(*self._due_groups())}
        stopped = tuple(name for name in self._nodes if name in self._stopped)
        return StopReport(stopped=stopped, running=running, due=due)

    def check_command(self) -> None:
        """Refuse a stop command that would also stop a member. Warn about the servers that it must skip."""
        run = self._run
        if self._command is None:
            return

        def resolved(nodes: Iterable[Node]) -> list[Node]:
            # Compare IP addresses, because the topology may have two names for one machine.
            return [node._replace(host=run.fleet.ip(node.name)) for node in nodes]

        retiring = resolved(self._nodes[name] for name in chain(*self._due_groups()))
        members = resolved(run.members.listed.nodes)
        raise_problems(shared_command_refusals(self._command.argv, retiring, members))
        run.warn(_occupied_warning(name) for name in run.members.leaving.occupied if name in self._nodes)

    async def missing_permissions(self, goal: Goal) -> list[Problem]:
        """Return a problem for each server that could not be stopped, because its AOF would keep its keys.

        The AOF of a drained shard needs no rewrite, because it has logged the removal of each key.
        """
        run = self._run
        views = goal.views
        with_aof = [view for view in views.only({*chain(*self._due_groups())}).values() if _logs_keys(view)]
        if not with_aof:
            return []
        steps = forecast_for(run, goal).steps
        moves = [step for step in steps if isinstance(step, MoveSlots)]
        problems = []
        for view in with_aof:
            sent = union(step.slots for step in moves if step.node in views.shard_of(view))
            if views.primary_of(view).me.slots - sent:
                problems.append(await queued_permission_problem(run.fleet, view.name, (REWRITE_AOF,)))
        return [problem for problem in problems if problem]

    def next_work(self) -> Work | None:
        """Return the work that stops the servers that an earlier run left running, or None if there are none.

        Raises an error if any stop has failed.
        """
        raise_problems(self._problems)
        return self._resume if self._due_groups() else None

    async def _resume(self, goal: Goal) -> Goal:
        await self._run.acquire_lock(goal.views)
        self._run.report(Phase("retire", "stop the retired servers"))
        await self.empty_and_stop(disks={})  # an earlier run did the resets
        return await poll_goal(self._run)

    def _due_groups(self) -> list[list[str]]:
        """Return the servers that the command has yet to stop, grouped by their command line."""
        if self._command is None:
            return []
        leaving = self._run.members.leaving
        # Remember the occupied entries, because later looks skip a server that did not answer.
        self._occupied.update(leaving.occupied)
        retired = {*leaving.empty, *self._handled_label_by_name}
        retired.update(leaver.name for leaver in leaving.leavers if leaver.node)
        argvs_and_names = ((tuple(self._command.argv(node)), name) for name, node in self._nodes.items())
        names_by_argv = group_pairs(argvs_and_names)
        groups = []
        for names in names_by_argv.values():
            if self._occupied.intersection(names):
                continue  # the command could also stop a server that is not the retired one
            due = [name for name in names if name in retired and name not in self._stopped]
            if due:
                groups.append(due)
        return groups

    async def empty_and_stop(self, disks: Mapping[str, Persistence]) -> None:
        """Empty the servers' disks, and stop each server as soon as possible.

        `disks` has each server's persistence state from before its reset. A failed stop holds up neither the
        other servers nor the removal. `next_work` raises the failure afterward.
        """
        run = self._run
        groups = self._due_groups()
        due = list(chain(*groups))
        leavers = (leaver for leaver in run.members.leaving.leavers if leaver.name in disks)
        addresses = {leaver.name: leaver.node.address for leaver in leavers if leaver.node}
        for name in disks:
            self._handled_label_by_name[name] = name if name in self._nodes else addresses[name]
        for name in due:
            self._handled_label_by_name[name] = name
        # Empty only the disks of the servers that are not due to stop. `_stop` empties the other disks.
        other_disks = [disk for name, disk in disks.items() if name not in due]
        writes = [persist(run.fleet, disk, disk.commands_after_reset) for disk in other_disks]
        warnings_by_disk = await asyncio.gather(*writes)
        for warnings in warnings_by_disk:
            run.warn(warnings)
        if self._command:
            # Mark these servers as away. Otherwise later looks would wait for them to come back.
            run.members = run.members._replace(away=run.members.away.union(due))
            stops = [self._stop(self._command, names, disks) for names in groups]
            problems_by_group = await asyncio.gather(*stops)
            for problems in problems_by_group:
                self._problems += problems
            run.deadline.note_progress()

    async def _stop(
        self, command: StopCommand, names: Sequence[str], disks: Mapping[str, Persistence]
    ) -> Sequence[Problem]:
        """Empty and stop the servers that share a command line, and return what went wrong."""
        run = self._run
        writes = (_empty_disk(run, name, disks.get(name)) for name in names)
        disk_problems = await asyncio.gather(*writes)
        if any(disk_problems):
            return [problem for problem in disk_problems if problem]
        look = await look_at(run.fleet, names)
        in_use = []
        for name in names:
            answers_as_fresh = name not in look.away and look.views.only([name]).fresh
            if not answers_as_fresh:
                in_use.append(name)
        if in_use:
            return [_in_use_problem(name) for name in in_use]
        run.report(Note(f"running the stop command for {join_few(names)}"))
        run.deadline.note_progress()
        command_seconds = end_of_waiting(wait=inf, until=run.deadline.end) - now()  # nearly all the time left
        argv = command.argv(self._nodes[names[0]])  # the same for all of `names`
        status = await command.run(argv, command_seconds)
        run.deadline.note_progress()
        exit_seconds = _EXIT_SECONDS if status == 0 else 0  # expect no late exit after a failed command
        exit_deadline = end_of_waiting(wait=exit_seconds, until=run.deadline.end)
        checks = [_why_not_stopped(run.fleet, look.views[name], until=exit_deadline) for name in names]
        reasons = await asyncio.gather(*checks)
        problems = []
        for name, why_not_stopped in zip(names, reasons, strict=True):
            if why_not_stopped is None:
                self._stopped.add(name)
            if why_not_stopped or status != 0:
                problems.append(_stop_problem(name, why_not_stopped, status, command_seconds))
        return problems


def _logs_keys(view: View) -> bool:
    return view.info.get("aof_enabled") == "1" and view.key_count > 0


async def _empty_disk(run: Run, name: str, disk: Persistence | None) -> Problem | None:
    """Empty a server's files, or return why that failed. `disk` is None if an earlier run did the reset."""
    fleet = run.fleet
    try:
        if disk:
            problems = await persist(fleet, disk, disk.commands_after_reset)
        else:
            views = (await look_at(fleet, [name])).all_views
            if not views.fresh:
                return _in_use_problem(name)
            disk = await read_persistence(fleet, views[name])
            problems = await persist(fleet, disk, disk.commands_after_earlier_reset)
        if problems and not disk.has_aof:
            # No probe shows in advance that SAVE is denied. But dump.rdb is easy to delete after the stop.
            run.warn(map(with_deletion_advice, problems))
            return None
    except NodeFailed as failed:
        problems = failed.problems
    problem = next(iter(problems), None)
    if problem is None:
        return None
    problem = problem._replace(message=f"{problem.message} Its stop command was not run.", exit=Exit.NODE)
    if problem.kind is Kind.KEYS_AT_RISK:
        # The hint asks the user to fix the files. A rerun could not tell whether that has happened, so the
        # user has to stop the server too.
        return problem.with_remarks("then stop it yourself")
    return problem


async def _why_not_stopped(fleet: Asker, before: View, until: float) -> str | None:
    """Wait for a server to exit by `until` and to stay down. Return None if it does, or else its state."""
    down_since: float | None = None
    while down_since is None or now() - down_since < _DOWN_SECONDS:
        try:
            replies = await fleet.ask(before.name, ("INFO", "server"))
            fields = parse_fields(*replies)
            if "run_id" in fields and fields["run_id"] != before.run_id:
                return _RESTARTED
            down = False
        except NodeFailed as failed:
            down = failed.problems[0].cause in Cause.UNREACHABLE
        if not down:
            if now() >= until:
                return "is still running"
            down_since = None
        elif down_since is None:
            down_since = now()
        await asyncio.sleep(POLL_SECONDS)
    return None


def _stop_problem(name: str, why_not_stopped: str | None, status: int | None, seconds: float) -> Problem:
    if status is None:
        outcome = f"timed out after {duration(seconds)}"
        fix = "fix the command or raise --timeout"
    elif status != 0:
        outcome = f"failed with exit status {status}"
        fix = "fix the command (see its output)"
    else:
        outcome = "succeeded"
        fix = "make the command stop its service or container"
    have_both_failed = why_not_stopped is not None and status != 0
    conjunction = "and" if have_both_failed else "but"
    server_state = why_not_stopped or "has stopped"
    message = f"the stop command for {name} {outcome}, {conjunction} the server {server_state}."
    if why_not_stopped == _RESTARTED:  # suggest no rerun: it would not recognize the restarted server
        hint = "stop its service or container now, because its clients get CLUSTERDOWN"
    elif why_not_stopped is None:
        hint = "see the command's output, and finish any other work of it by hand"
    else:
        hint = f"stop the server now, because its clients get CLUSTERDOWN. Or {fix}, and rerun"
    return node_problem("stop-failed", message, name, hint=hint)


def _in_use_problem(name: str) -> Problem:
    message = f"{name} was not stopped, because it no longer answers as an empty server without peers."
    return node_problem("stop-failed", message, name, hint="rerun the same command")


def _occupied_warning(name: str) -> Problem:
    message = f"the stop command does not run for {name}: the server there may not be the retired one."
    hint = "if it is the retired server, stop it yourself. Then delete its entry under 'retire'"
    return warning("stop-skipped", message, name, hint=hint)
