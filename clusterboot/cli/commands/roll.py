"""`roll`: restart or upgrade nodes one at a time, with a command that the user supplies."""

from __future__ import annotations

import asyncio
import shlex
import sys
import time
from collections.abc import Sequence
from datetime import datetime
from itertools import takewhile
from pathlib import Path

from clusterboot import render
from clusterboot.base.passwords import mask_password
from clusterboot.base.wording import count_of
from clusterboot.cli.connect import ConnectOptions, load_access, note_default_file, open_fleet
from clusterboot.cli.node_arguments import chosen_nodes
from clusterboot.cli.process import run_async, set_output_timeout, without_option
from clusterboot.cli.shell import Shell
from clusterboot.core.results import RollResult
from clusterboot.disk.added_keys import record_added_keys
from clusterboot.disk.kept_values import KeptValues
from clusterboot.errors import RESUME_HINT, ClusterbootError, Exit, Interrupted, Problem, usage_error
from clusterboot.local import guardian_client
from clusterboot.resize.roll import roll as operation
from clusterboot.resize.user_command import check_placeholders, fill_placeholders, run_command
from clusterboot.topology import Node, Topology


def roll(
    shell: Shell,
    file: Path,
    command: list[str],
    options: ConnectOptions,
    *,
    nodes: Sequence[str] = (),
    since: str | None,
    dry_run: bool,
) -> Exit:
    """Restart `nodes`, or every node, with the user's command, and print what was done."""
    if not command:
        example = "clusterboot roll FILE -- ssh {host} sudo systemctl restart redis"
        raise usage_error("no command was given.", f"put it after '--': {example}")
    since_seconds = None if since is None else _parse_time(since)
    access = load_access(file, options, check=lambda topology: _restart_commands(command, nodes, topology))
    commands = _restart_commands(command, nodes, access.topology)
    topology, deadline = access.topology, access.deadline
    note_default_file(shell.note, file, topology)
    # The limit applies to each wait without progress. The user's command has no limit.
    set_output_timeout(lambda: deadline.seconds, results=False)
    restarter = _Restarter(shell, command, time.time() if since_seconds is None else since_seconds)

    async def work() -> tuple[RollResult, list[Problem]]:
        """Return the result, and the warnings that were printed when they were found."""
        helper = access.helper(deadline.seconds, shell.log_file, heartbeats=True)
        # Never use a live screen, because the command's output appears between the progress lines.
        console = render.page.console(stderr=True, no_color=not shell.color, append_only=True)
        with render.live.reporter(console, quiet=shell.quiet, groups=True) as report:
            async with open_fleet(access, None, on_exchange=shell.on_exchange) as fleet:
                request = operation.RollRequest(
                    topology,
                    fleet,
                    report,
                    restarter.restart,
                    deadline.seconds,
                    time.time,
                    since=since_seconds,
                    nodes=tuple(commands) if nodes else (),
                    dry_run=dry_run,
                    helper=helper,
                    save_value=KeptValues().save,
                    record_added=record_added_keys,
                )
                return await operation.roll(request), report.warnings

    try:
        result, printed = run_async(work())
    except ClusterbootError as error:
        return _fail(shell, error, restarter)
    shell.warn([problem for problem in result.warnings if problem not in printed])
    shell.show(lambda: render.json.roll(result), lambda to: render.text.roll(to, result, commands))
    return Exit.DONE


def _restart_commands(command: Sequence[str], nodes: Sequence[str], topology: Topology) -> dict[str, str]:
    """Return the restart command line for each node, by name. Raises UsageError if it cannot work."""
    names = chosen_nodes(nodes, topology._replace(retire=()))
    argv = {node.name: fill_placeholders(command, node) for node in topology.nodes}
    lines = {name: shlex.join(argv[name]) for name in names}
    if len({*lines.values()}) < len(lines):
        # Only now, because a word in braces may belong to a working command, as in xargs -I{PORT}.
        check_placeholders(command)
        hint = "identify the node in the command with {name}, or with both {host} and {port}"
        raise usage_error("the command is the same for several nodes.", hint)
    guardian_client.find_command(argv[names[0]][0])
    return lines


def _fail(shell: Shell, error: ClusterbootError, restarter: _Restarter) -> Exit:
    """Print why a run failed, what it had done so far, and how to resume it."""
    if not restarter.begun or not isinstance(error.partial_result, RollResult):
        raise error
    if restarted := sum(step.kind == "restart" for step in error.partial_result.steps):
        shell.note(f"{count_of(restarted, 'node')} restarted so far")
    first, *others = error.problems
    problems = (first.with_resume_command(restarter.resume_command), *others)
    return shell.fail("roll", problems, render.json.roll(error.partial_result, problems))


class _Restarter:
    """Runs the user's command for one node at a time. `resume_command` resumes the run."""

    def __init__(self, shell: Shell, command: Sequence[str], since: float) -> None:
        self._shell = shell
        self._command = command
        self.begun = False
        arguments = without_option([*takewhile(lambda word: word != "--", sys.argv[1:])], "--since")
        arguments += ["--since", _format_time(since), "--", *command]
        self.resume_command = shlex.join(["clusterboot", *arguments])

    async def restart(self, node: Node, descriptors: Sequence[int]) -> int:
        """Run the command for a node, with these descriptors open, and return its exit status."""
        if not self.begun:
            self._shell.note(f"If this run is killed, {RESUME_HINT}\n{self.resume_command}")
        self.begun = self._shell.changed = True
        try:
            status = await run_command(fill_placeholders(self._command, node), descriptors=descriptors)
        except asyncio.CancelledError:
            stopped = Interrupted()
            stopped.activity = f"running the command for {node.name}, which continues in the background"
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
