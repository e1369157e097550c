"""`roll`: restart or upgrade nodes one at a time, with a command that the user supplies."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Annotated, NamedTuple

from clusterboot import render
from clusterboot.base.passwords import mask_command, mask_password, may_hold_password
from clusterboot.base.wording import count_of, join_few
from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag, option
from clusterboot.cli.connect import (
    ConnectOptions,
    default_file,
    limit_each_write,
    load_access,
    note_default_file,
)
from clusterboot.cli.parameters import timeout_option
from clusterboot.cli.process import run_async, without_option
from clusterboot.cli.shell import Shell
from clusterboot.errors import RESUME_HINT, ClusterbootError, Exit, Interrupted, Problem, usage_error
from clusterboot.runner.accepted_codes import checked_codes
from clusterboot.runner.access import open_fleet

if TYPE_CHECKING:
    from clusterboot.core.results import RollResult
    from clusterboot.resize.roll.restart_order import Group
    from clusterboot.topology import Topology


@command("clusterboot roll topology.yaml --dry-run -- docker restart redis-{port}")
def roll(
    shell: Shell,
    path: parameters.File = None,
    *,
    nodes: Annotated[
        list[str] | None, option("--node", "Restart only this node; can be repeated.", "NAME")
    ] = None,
    since: Annotated[
        str | None,
        option(
            "--since",
            "Skip nodes that started after this time. The first run prints the value to use.",
            "TIME",
        ),
    ] = None,
    ephemeral_disks: Annotated[
        bool,
        flag("--ephemeral-disks", "Disks never outlive a restart: take back nodes that lose their files."),
    ] = False,
    accept: parameters.Accept = None,
    dry_run: Annotated[bool, flag("--dry-run", "Print the steps; change nothing.")] = False,
    timeout: Annotated[
        float | None, timeout_option("How long to wait without progress. Your command has no time limit.")
    ] = None,
    ask_pass: parameters.AskPass = False,
    user_command: Sequence[str] = (),
) -> Exit:
    """Restart or upgrade all nodes, one at a time. The cluster keeps serving clients.

    After '--', give the command that restarts one node, such as 'ssh {host} systemctl restart redis'. It runs
    on this machine, without a shell, with {host}, {port}, {name} and {zone} filled in.

    Nodes that get the same command restart together, so './reboot.sh {host}' runs once for each host.

    A replica takes over from each primary before that primary restarts. Without --node, nodes that run a
    newer version than the rest are skipped, so you can resume an interrupted upgrade by rerunning the same
    command.
    """
    file = path or default_file()
    from clusterboot.core.acceptance import Acceptance
    from clusterboot.disk.added_keys import record_added_keys
    from clusterboot.disk.kept_values import KeptValues
    from clusterboot.resize.roll import roll as operation
    from clusterboot.resize.roll.request import RollRequest

    if not user_command:
        example = "clusterboot roll FILE -- ssh {host} sudo systemctl restart redis"
        raise usage_error("no command was given.", f"put it after '--': {example}")
    accepted_codes = checked_codes(accept or [])
    since_timestamp = None if since is None else _parse_time(since)
    commands_for = partial(_restart_commands, user_command, nodes or ())
    # Building the commands also checks them, so `load_access` builds them once before the password prompt.
    access = load_access(file, ConnectOptions(timeout, ask_pass), check=commands_for)
    topology = access.topology
    deadline = access.deadline
    commands = commands_for(topology)
    chosen_names = commands.chosen if nodes else ()  # empty without --node, which means all nodes
    note_default_file(shell.note, file, topology)
    # A roll has no limit on its total time: --timeout applies to each wait without progress, and the user's
    # command has no limit. So each write of progress output gets the full --timeout too.
    limit_each_write(deadline)
    # The resume command always has --since, so that it skips the nodes restarted since the first run began.
    first_run_start = time.time() if since_timestamp is None else since_timestamp
    passwords = access.passwords
    restarter = _Restarter(
        shell, commands.argv_by_name, _resumption(user_command, first_run_start, passwords)
    )

    async def work() -> tuple[RollResult, list[Problem]]:
        """Return the result, and the warnings that were already printed during the run."""
        helper = access.helper(deadline.seconds, shell.log_file, heartbeats=True)
        # Never use a live screen, because the command's output appears between the progress lines.
        console = render.page.console(stderr=True, no_color=not shell.color, append_only=True)
        with render.live.reporter(console, quiet=shell.quiet, groups=True) as report:
            async with open_fleet(access, seconds=None, on_exchange=shell.on_exchange) as fleet:
                request = RollRequest(
                    topology,
                    fleet,
                    report,
                    all_groups=commands.groups,
                    before_step=restarter.begin,
                    restart=restarter.restart,
                    seconds=deadline.seconds,
                    time=time.time,
                    since=since_timestamp,
                    nodes=chosen_names,
                    dry_run=dry_run,
                    ephemeral_disks=ephemeral_disks,
                    helper=helper,
                    save_value=KeptValues().save,
                    record_added=record_added_keys,
                    acceptance=Acceptance(accepted_codes, report),
                )
                result = await operation.roll(request)
                return result, report.warnings

    try:
        result, printed_warnings = run_async(work())
    except ClusterbootError as error:
        return _fail(shell, error, restarter)
    shell.warn([problem for problem in result.warnings if problem not in printed_warnings])
    command_by_name = {name: mask_command(argv, passwords) for name, argv in commands.argv_by_name.items()}
    shell.show(
        document=lambda: render.json.roll(result),
        text=lambda page: render.text.roll(page, result, command_by_name),
    )
    return Exit.DONE


class _Commands(NamedTuple):
    """The nodes that must restart, the groups of all nodes, and each node's command."""

    chosen: tuple[str, ...]
    groups: tuple[Group, ...]
    argv_by_name: Mapping[str, list[str]]


def _restart_commands(command: Sequence[str], nodes: Sequence[str], topology: Topology) -> _Commands:
    """Fill in the command for these `nodes`, or for all. Raises if the command cannot work."""
    from clusterboot.cli.node_arguments import chosen_nodes
    from clusterboot.cli.programs import check_programs
    from clusterboot.resize.roll.groups import find_groups
    from clusterboot.resize.user_command import fill_placeholders

    without_retiring = topology._replace(retire=())  # so that --node cannot name a retiring node
    names = tuple(dict.fromkeys(chosen_nodes(nodes, without_retiring)))
    groups = find_groups(command, topology, names)
    argv_by_name = {node.name: fill_placeholders(command, node) for node in topology.nodes}
    check_programs(argv_by_name[name][0] for name in names)
    return _Commands(names, groups, argv_by_name)


def _fail(shell: Shell, error: ClusterbootError, restarter: _Restarter) -> Exit:
    """Print why a run failed, what it had done so far, and how to resume it.

    If no step has begun, or if `error` has no partial result, raise `error` for the usual report instead.
    """
    from clusterboot.core.results import RollResult

    so_far = error.partial_result
    if not restarter.begun or not isinstance(so_far, RollResult):
        raise error
    restarts = [step for step in so_far.steps if step.kind == "restart"]
    if restarts:
        shell.note(f"{count_of(len(restarts), 'node')} restarted so far")
    first, *others = error.problems
    introduction, line = restarter.resumption
    problems = [first.with_resume_command(line, introduction)]
    problems += [problem.with_rerun_as("continue as shown above") for problem in others]
    return shell.fail("roll", problems, render.json.roll(so_far, problems))


class _Resumption(NamedTuple):
    """How to resume a run: words, and the line to paste if it can be shown."""

    introduction: str
    line: str | None = None


def _resumption(command: Sequence[str], since: float, passwords: Collection[str]) -> _Resumption:
    since_option = ["--since", _format_time(since)]
    if may_hold_password(command, passwords):
        return _Resumption(f"rerun the same command with '{' '.join(since_option)}' before '--'")
    own_words = list(takewhile(lambda word: word != "--", sys.argv[1:]))
    arguments = [*without_option(own_words, "--since"), *since_option, "--", *command]
    return _Resumption(RESUME_HINT, shlex.join(["clusterboot", *arguments]))


class _Restarter:
    """Runs the user's command for one group at a time."""

    def __init__(self, shell: Shell, argv_by_name: Mapping[str, list[str]], resumption: _Resumption) -> None:
        self._shell = shell
        self._argv_by_name = argv_by_name
        self.resumption = resumption
        self.begun = False  # whether the first step has begun

    def begin(self) -> None:
        """Say how to resume the run, before its first change."""
        if not self.begun:
            introduction, line = self.resumption
            ending = f"\n{line}" if line else "."
            self._shell.note(f"If this run is killed, {introduction}{ending}")
        self.begun = True
        self._shell.changed = True

    async def restart(self, group: Group, descriptors: Sequence[int]) -> int:
        """Run the user's command for a group, and return its exit status.

        The file `descriptors` stay open as long as the command runs.
        """
        import asyncio

        from clusterboot.resize.user_command import run_command

        try:
            status = await run_command(self._argv_by_name[group[0]], descriptors=descriptors)
        except asyncio.CancelledError:
            stopped = Interrupted()
            stopped.activity = f"running the command for {join_few(group)}, which continues in the background"
            raise stopped from None
        assert status is not None, "the command has no time limit"
        return status


def _parse_time(text: str) -> float:
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        hint = f"use this format: --since {_format_time(time.time())}"
        raise usage_error(f"--since {mask_password(text)} is not a valid time.", hint) from None


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(int(seconds)).astimezone().isoformat()
