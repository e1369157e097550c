"""`roll`: restart or upgrade nodes one at a time, with a command that the user supplies."""

from __future__ import annotations

import asyncio
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import datetime
from itertools import takewhile
from pathlib import Path

from clusterboot import render
from clusterboot.base.passwords import mask_password
from clusterboot.base.wording import count_of
from clusterboot.commands.connect import ConnectOptions, load_access, note_default_file, open_fleet
from clusterboot.commands.node_arguments import chosen_nodes
from clusterboot.commands.process import run_async, set_output_timeout, without_option
from clusterboot.commands.shell import Shell
from clusterboot.disk.added_keys import record_added_keys
from clusterboot.disk.kept_values import KeptValues
from clusterboot.errors import RESUME_HINT, ClusterbootError, Exit, Interrupted, Problem, usage_error
from clusterboot.local import guardian_client
from clusterboot.operations import roll as operation
from clusterboot.results import RollResult
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import poll_while

_PLACEHOLDERS = ("host", "port", "name", "zone")
# A word in braces, other than a shell's ${word}, curl's %{word} or a template's {{word}}.
_BRACED_WORD = re.compile(r"(?<![$%{])\{( ?[A-Za-z_]{1,12} ?)\}")
# Runs a command and exits with its status. If a signal killed it, the status is 128 + n, as in a shell.
_WRAPPER_SCRIPT = """
import subprocess, sys
try:
    status = subprocess.call(sys.argv[1:])
except OSError as failed:
    sys.exit(f"{sys.argv[1]}: {failed.strerror}")
sys.exit(status if status >= 0 else 128 - status)
"""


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
    argv = {node.name: _fill_placeholders(command, node) for node in topology.nodes}
    lines = {name: shlex.join(argv[name]) for name in names}
    if len({*lines.values()}) < len(lines):
        _check_placeholders(command)
        hint = "identify the node in the command with {name}, or with both {host} and {port}"
        raise usage_error("the command is the same for several nodes.", hint)
    guardian_client.find_command(argv[names[0]][0])
    return lines


def _check_placeholders(command: Sequence[str]) -> None:
    """Raise UsageError for a word in braces that is not a placeholder.

    Call this only for a command that cannot work anyway. The word may belong to it, as in xargs -I{PORT}.
    """
    for word in _BRACED_WORD.findall(" ".join(command)):
        meant = [field for field in _PLACEHOLDERS if sorted(field) == sorted(word.strip().lower())]
        if word not in _PLACEHOLDERS:
            hint = f"did you mean {{{meant[0]}}}?" if meant else "use {host}, {port}, {name} or {zone}"
            raise usage_error(f"{{{word}}} in the command is not a placeholder.", hint)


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
        process = _start_command(_fill_placeholders(self._command, node), descriptors)

        async def running() -> bool:
            return process.poll() is None

        try:
            await poll_while(running)
        except asyncio.CancelledError:
            stopped = Interrupted()
            stopped.activity = f"running the command for {node.name}, which continues in the background"
            raise stopped from None
        return process.returncode


def _start_command(argv: Sequence[str], descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start the user's command, and make it ignore Ctrl-C.

    An interrupted command could leave the server stopped or half installed. The command does not get stdout,
    which is for clusterboot's result, or stdin, which a calling script may be reading in a loop.

    A wrapper process keeps `descriptors` open while the command runs. The command cannot do that itself,
    because ssh and sudo close descriptors, and a newly started server must not inherit them.
    """
    signums = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)
    handlers = {signum: signal.signal(signum, signal.SIG_IGN) for signum in signums}
    try:
        wrapper = (sys.executable, "-I", "-S", "-c", _WRAPPER_SCRIPT)
        return subprocess.Popen([*wrapper, *argv], stdin=subprocess.DEVNULL, stdout=2, pass_fds=descriptors)
    finally:
        for signum, handler in handlers.items():
            signal.signal(signum, handler)


def _fill_placeholders(command: Sequence[str], node: Node) -> list[str]:
    """Fill in the command's placeholders for a node. Other braces, as in docker's --format, are kept."""
    argv = list(command)
    for field in _PLACEHOLDERS:
        argv = [word.replace(f"{{{field}}}", str(getattr(node, field) or "")) for word in argv]
    return argv


def _parse_time(text: str) -> float:
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        hint = f"use this format: --since {_format_time(time.time())}"
        raise usage_error(f"--since {mask_password(text)} is not a valid time.", hint) from None


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(int(seconds)).astimezone().isoformat()
