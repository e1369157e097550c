"""`up`: make a topology's nodes into a Ready cluster."""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence, Sized
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from clusterboot import render
from clusterboot.base.addresses import is_loopback
from clusterboot.base.command_lines import DOWN, REBALANCE
from clusterboot.base.passwords import mask_command
from clusterboot.base.wording import count_of, join_words
from clusterboot.cli.connect import (
    Access,
    ConnectOptions,
    limit_only_stalls,
    load_access,
    note_default_file,
    open_fleet,
)
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.core.up.request import StopCommand, UpRequest
from clusterboot.errors import (
    ClusterbootError,
    Exit,
    Problem,
    Refused,
    error_from,
    raise_problems,
    usage_error,
)
from clusterboot.render import words
from clusterboot.topology.address import client_address

if TYPE_CHECKING:
    from clusterboot.core.results import UpResult
    from clusterboot.events import Reporter
    from clusterboot.local.clusters import SpawnResult
    from clusterboot.local.server import Server
    from clusterboot.render.reporter import Clock, RunReporter
    from clusterboot.topology import Credential, Strategy, Topology


def up(
    shell: Shell,
    file: Path,
    options: ConnectOptions,
    *,
    dry_run: bool = False,
    exit_code: bool = False,
    strategy: Strategy | None = None,
    mesh_only: bool = False,
    boost: bool = True,
    spawn: bool = False,
    rebalance: bool = False,
    take_over: tuple[str, ...] = (),
    stop_command: Sequence[str] = (),
) -> Exit:
    """Make a topology's nodes into a Ready cluster."""
    if exit_code and not dry_run:
        raise usage_error("--exit-code needs --dry-run.", "add --dry-run, or omit --exit-code")
    _check_options(
        take_over, stop_command, spawn=spawn, dry_run=dry_run, rebalance=rebalance, mesh_only=mesh_only
    )
    check = partial(check_rebalance, stop_command) if rebalance else lambda topology: None
    access = load_access(file, options, strategy, check)
    stop = _stop_command(stop_command, access) if stop_command else None
    if rebalance:
        note_default_file(shell.note, file, access.topology)
    request = new_request(access, options, rebalance=rebalance)
    spawned = None
    if spawn:
        spawned = _start_servers(shell, file, access)
        request = partial(request, warnings=request.keywords["warnings"] + spawned.warnings)
        shell.changed = bool(spawned.names)
    lost = tuple(map(client_address, take_over))
    request = partial(request, mesh_only=mesh_only, boost=boost, local=spawn, take_over=lost, stop=stop)
    return _run_and_print(
        shell, access, request, spawned, stop, rebalance=rebalance, dry_run=dry_run, exit_code=exit_code
    )


def new_request(access: Access, options: ConnectOptions, *, rebalance: bool) -> partial[UpRequest]:
    """Return the request of a run, still without its connections and its reporter."""
    request = partial(UpRequest, access.topology, deadline=access.deadline, wait=options.wait)
    if not rebalance:
        return partial(request, warnings=access.warnings)
    from clusterboot.disk.added_keys import record_added_keys
    from clusterboot.disk.kept_values import KeptValues

    if options.timeout is None:
        limit_only_stalls(access.deadline)
    values = KeptValues()
    request = partial(request, save_value=values.save, record_added=record_added_keys)
    return partial(request, warnings=access.warnings + values.old_file_warnings())


def _start_servers(shell: Shell, file: Path, access: Access) -> SpawnResult:
    """Start a server for each loopback node that lacks one, and print how many were started."""
    from clusterboot.local.clusters import spawn

    topology, credentials, deadline, *_ = access
    if not any(is_loopback(node.host) for node in topology.nodes):
        message = "no node in this topology has a loopback address, so there is nothing to spawn."
        raise usage_error(message, "omit --spawn and start the servers yourself")

    def check(empty: Sequence[Server], restarted: Sequence[str]) -> None:
        """Raise Refused if an empty server would replace a primary that other nodes still know."""
        from clusterboot.core.observe.look import look_at
        from clusterboot.core.safety.unlisted_nodes import replacement_refusals

        endpoints = {server.name: server.endpoint for server in empty}
        others = [node.name for node in topology.nodes if node.name not in endpoints]
        if others and endpoints:
            look = run_async(
                access.with_fleet(lambda fleet: look_at(fleet, others), on_exchange=shell.on_exchange)
            )
            if problems := list(replacement_refusals(endpoints, look.views, restarted)):
                raise Refused(*problems)

    if access.needs_healing:
        from clusterboot.testing.faults.fault import Fault, apply_fault

        heal = partial(apply_fault, Fault("heal"), file, topology, credentials, deadline=deadline)
        healed = run_async(access.with_fleet(heal, on_exchange=shell.on_exchange))
        shell.warn(healed.warnings)
        shell.note("healed the cluster, because servers were down after a fault")
    passwords = {name: password for name, (_, password) in credentials.items() if password is not None}
    result = spawn(topology, file=file, timeout=deadline.remaining(), passwords=passwords, check=check)
    if result.certificates:
        shell.note(
            words.sanitize(f"created {join_words([*map(str, result.certificates)])}", words.MAX_MESSAGE)
        )
    if result.names:
        keys = " with the saved keys" if result.keys_loaded else ""
        shell.note(f"started {count_of(len(result.names), 'local server')}{keys}: {result.server}")
    return result


def _run_and_print(
    shell: Shell,
    access: Access,
    request: partial[UpRequest],
    spawned: SpawnResult | None,
    stop: StopCommand | None,
    *,
    rebalance: bool,
    dry_run: bool,
    exit_code: bool,
) -> Exit:
    # Print nothing until the screen is cleared and the event loop has stopped.
    try:
        screen = partial(_open_screen, shell, live=stop is None)
        result = run_async(
            connect_and_run(shell, access, request, screen, rebalance=rebalance, dry_run=dry_run)
        )
    except ClusterbootError as error:
        if stop:
            error.problems = tuple(map(_with_stop_reminder, error.problems))
        return _fail(shell, error, spawned)
    result = result._replace(started=len(spawned.names) if spawned else 0)
    status = Exit.MISSING if exit_code and result.had_work else Exit.DONE
    _print_result(shell, result, access, status)
    return status


def _check_options(
    take_over: Sized, stop_command: Sized, *, spawn: bool, dry_run: bool, rebalance: bool, mesh_only: bool
) -> None:
    """Raise UsageError for options that conflict or that need another option."""
    if spawn and dry_run:
        message = "--dry-run changes nothing, so it cannot be combined with --spawn, which starts servers."
        raise usage_error(message, "use only one of them; 'clusterboot plan' needs no servers")
    if rebalance and mesh_only:
        message = "--rebalance moves slots, so it cannot be combined with --meet-only, "
        message += "which only joins nodes."
        raise usage_error(message, "use only one of them")
    if take_over and not rebalance:
        raise usage_error("--take-over needs --rebalance.", "add --rebalance, or omit --take-over")
    if stop_command and not rebalance:
        message = "the command after '--' stops retired servers, so it needs --rebalance."
        raise usage_error(message, "add --rebalance before '--', or omit the command")


def check_rebalance(stop_command: Sequence[str], topology: Topology) -> None:
    """Raise UsageError if the topology has no slots for --rebalance to move, or the command cannot work."""
    if topology.slots == "none":
        message = "--rebalance moves slots, but this topology has 'slots: none'."
        raise usage_error(message, "omit --rebalance, or remove 'slots: none' from the topology")
    if stop_command:
        _check_stop_command(stop_command, topology)


def _check_stop_command(command: Sequence[str], topology: Topology) -> None:
    from clusterboot.core.safety.leaving import addressed_entries, shared_command_refusals
    from clusterboot.local.guardian_client import find_command
    from clusterboot.resize.user_command import check_placeholders, fill_placeholders

    check_placeholders(command, ("host", "port", "name"))
    retiring, argv = addressed_entries(topology), partial(fill_placeholders, command)
    for node in retiring or topology.nodes[:1]:
        find_command(argv(node)[0])
    raise_problems(shared_command_refusals(argv, retiring, topology.nodes))


def _stop_command(command: Sequence[str], access: Access) -> StopCommand:
    from clusterboot.resize.user_command import fill_placeholders, run_command

    passwords = {password for _, password in access.credentials.values() if password}
    argv = partial(fill_placeholders, command)
    return StopCommand(argv, lambda node: mask_command(argv(node), passwords), run_command)


def _with_stop_reminder(problem: Problem) -> Problem:
    """Remind the user of the stop command, which hints never repeat because it may contain a secret."""
    names_rerun = any(REBALANCE in text for text in (problem.advice, *problem.commands))
    return problem.with_remarks("add your stop command again" if names_rerun else "")


def _open_screen(shell: Shell, *, live: bool) -> AbstractContextManager[Reporter]:
    from clusterboot.render.deferred import deferred_reporter

    # A live screen would overwrite the lines of --verbose, and the output and prompts of a stop command.
    append_only = shell.verbose or not live

    def open_screen(clock: Clock) -> RunReporter:
        console = render.page.console(stderr=True, no_color=not shell.color, append_only=append_only)
        return render.live.reporter(console, quiet=shell.quiet, groups=True, clock=clock)

    # Open the screen immediately if other output has to appear in order with the steps.
    return open_screen(time.monotonic) if append_only else deferred_reporter(open_screen)


async def connect_and_run(
    shell: Shell,
    access: Access,
    request: Callable[..., UpRequest],
    open_screen: Callable[[], AbstractContextManager[Reporter]],
    *,
    rebalance: bool,
    dry_run: bool,
) -> UpResult:
    """Connect, and run the request built for these connections. Raises if the cluster is not Ready."""
    from clusterboot.disk import records
    from clusterboot.wire.ask import FIRST_QUERIES

    topology, deadline = access.topology, access.deadline
    # The helper process reverts node settings if this run dies or hangs. A run without an overall time limit
    # sends it heartbeats to show that it is still working.
    heartbeats = not deadline.bounded
    helper = access.helper(deadline.seconds, shell.log_file, heartbeats=heartbeats)
    if not dry_run:
        helper.launch()
    try:
        async with open_fleet(
            access, None if heartbeats else deadline.remaining(), on_exchange=shell.on_exchange
        ) as fleet:
            await fleet.prefetch(*FIRST_QUERIES)
            # These imports take as long as all earlier ones together, so do them while the nodes answer.
            from clusterboot.core.up import up as operation
            from clusterboot.core.up.final_result import set_marks
            from clusterboot.core.up.run import NoRebalance

            stages = NoRebalance
            if rebalance:
                from clusterboot.resize.rebalance.rebalance import Rebalance

                stages = Rebalance
            with open_screen() as report:
                # Earlier versions recorded the original values of lowered settings on disk. Store these
                # values on the nodes instead, as marks (see `nodes/borrowed`).
                recorded = records.lowered_settings(topology)
                if recorded and not dry_run:
                    records.forget_lowered_settings(topology, await set_marks(fleet, recorded))
                    recorded = {}  # any node that still has no mark has rejected it
                work = operation.dry_run if dry_run else operation.up
                result = await work(request(fleet, report, helper=helper, recorded_settings=recorded), stages)
    except ClusterbootError as error:
        error.problems = access.with_heal_advice(error.problems)
        raise
    finally:
        # Stop the helper if the run never needed it, for example because the cluster was already Ready.
        helper.kill_if_unused()
    if not (dry_run or result.verdict.ready):  # this happens only if a node's memory is full
        not_done = error_from(result.verdict.reasons)
        not_done.partial_result = result
        raise not_done
    return result


def _print_result(shell: Shell, result: UpResult, access: Access, status: Exit) -> None:
    # All other warnings were printed when they were found.
    shell.warn([problem for problem in result.warnings if words.is_routine(problem)])
    if result.dry_run:
        shell.annotate(result.given_up)
    shell.add_job_summary(lambda size: render.github.job_summary(result, max_bytes=size))
    connect = _connect_hint(result, access.credentials)
    shell.show(
        lambda: render.json.up(result, status=status),
        lambda page: render.text.up(page, result, verbose=shell.verbose, connect=connect),
    )


def _connect_hint(result: UpResult, credentials: Mapping[str, Credential]) -> str | None:
    """Return how to connect to the Ready cluster, or None if the run is not interactive."""
    if not result.ready or result.dry_run or not sys.stdout.isatty() or os.environ.get("CI"):
        return None
    serving = {row.name for row in result.nodes if row.slots}
    node = next(node for node in result.topology.nodes if node.name in serving)
    program = next(filter(shutil.which, ("redis-cli", "valkey-cli")), None)
    if program is None:
        return f"clients connect to {node.address}"
    password = credentials[node.name][1] is not None
    return f"connect: {render.script.connect_command(program, node, result.topology.tls, password=password)}"


def _fail(shell: Shell, error: ClusterbootError, spawned: SpawnResult | None) -> Exit:
    """Print why a run failed. The JSON and the job summary also include what it had done so far."""
    from clusterboot.core.results import UpResult

    if spawned and spawned.names:
        first, *others = error.problems
        keys = " --keep-data" if spawned.data_kept else ""
        stop = f"'{DOWN}{keys}' stops the local servers that were started"
        error.problems = (first.with_remarks(stop), *others)
    problems, outcome = error.problems, error.partial_result
    if not isinstance(outcome, UpResult):
        return shell.fail("up", problems, render.json.failure("up", problems, error.warnings))
    shell.add_job_summary(lambda size: render.github.job_summary(outcome, problems, size))
    if not shell.json:
        for line in words.rebalance_lines(outcome):
            shell.note(line)
    return shell.fail("up", problems, render.json.up(outcome, problems))
