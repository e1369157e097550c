"""`up`: make a topology's nodes into a Ready cluster."""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Mapping, Sequence, Sized
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from clusterboot import render
from clusterboot.base.addresses import is_loopback
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import DOWN, REBALANCE, STATUS
from clusterboot.base.passwords import mask_command
from clusterboot.base.wording import count_of, join_words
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
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.errors import ClusterbootError, Exit, Problem, Refused, raise_problems, usage_error
from clusterboot.render import words
from clusterboot.runner.accepted_codes import checked_codes
from clusterboot.runner.access import Access

if TYPE_CHECKING:
    from clusterboot.core.results import UpResult
    from clusterboot.core.up.request import StopCommand
    from clusterboot.events import Reporter
    from clusterboot.local.clusters import SpawnResult
    from clusterboot.local.server import Server
    from clusterboot.render.reporter import Clock, RunReporter
    from clusterboot.topology import Credential, Topology


@command(
    "clusterboot up topology.yaml",
    "clusterboot up topology.yaml --dry-run",
    "clusterboot up local.yaml --spawn",
    "clusterboot up topology.yaml --rebalance",
)
def up(
    shell: Shell,
    path: parameters.File = None,
    *,
    dry_run: Annotated[
        bool, flag("--dry-run", "Print the steps that the live nodes still need; change nothing.")
    ] = False,
    exit_code: Annotated[
        bool,
        flag(
            "--exit-code",
            "With --dry-run: exit with status 6 if changes are needed. "
            "With --rebalance, that includes moving slots or replicas, but not failovers that only spread "
            "the primaries.",
        ),
    ] = False,
    strategy: parameters.Strategy = None,
    meet_only: Annotated[
        bool, flag("--meet-only", "Only join the nodes; assign no slots or replicas.")
    ] = False,
    no_boost: Annotated[
        bool, flag("--no-boost", "Do not lower the timers on fresh nodes; joining is much slower.")
    ] = False,
    spawn: Annotated[
        bool, flag("--spawn", "First start a local server for each loopback node that does not answer.")
    ] = False,
    rebalance: Annotated[
        bool,
        flag("--rebalance", "Also move slots to match the topology, and remove the nodes under 'retire'."),
    ] = False,
    take_over: Annotated[
        list[str] | None,
        option(
            "--take-over",
            "With --rebalance: treat this node as permanently lost, and promote its replica; "
            "can be repeated.",
            "NODE",
        ),
    ] = None,
    accept: parameters.Accept = None,
    wait: parameters.Wait = 0.0,
    timeout: Annotated[
        float | None,
        timeout_option(
            "Timeout for the run.",
            more=", and more for many nodes with TLS, plus --wait. With --rebalance, the default timeout "
            "restarts whenever there is progress",
        ),
    ] = None,
    ask_pass: parameters.AskPass = False,
    user_command: Sequence[str] = (),
) -> Exit:
    """Join the nodes into a cluster, and exit once it is usable. Safe to rerun at any time.

    For example, 'clusterboot up topology.yaml' connects to the running servers in that file, joins them with
    CLUSTER MEET, waits until every node sees every other, and sets up slots and replicas.

    With --rebalance, you can give a command that stops a retired server after TOPOLOGY and '--', such as
    'ssh {host} systemctl stop redis'. It runs on this machine, without a shell, with {host}, {port} and
    {name} filled in.
    """
    from clusterboot.runner.up import new_job, run_up
    from clusterboot.topology.address import client_address

    file = path or default_file()
    lost_nodes = take_over or []
    if exit_code and not dry_run:
        raise usage_error("--exit-code needs --dry-run.", "add --dry-run, or omit --exit-code")
    _check_options(
        lost_nodes=lost_nodes,
        stop_command=user_command,
        spawn=spawn,
        dry_run=dry_run,
        rebalance=rebalance,
        meet_only=meet_only,
    )
    accepted_codes = checked_codes(accept or [])
    options = ConnectOptions(timeout, ask_pass, wait)
    check = partial(_check_rebalance, user_command) if rebalance else None
    access = load_access(file, options, strategy, check)
    stop = _new_stop_command(user_command, access) if user_command else None
    if rebalance:
        note_default_file(shell.note, file, access.topology)
    job = new_job(access, options.limits, rebalance=rebalance, dry_run=dry_run)
    if not access.deadline.bounded:  # `new_job` lifts the total limit for --rebalance without --timeout
        limit_each_write(access.deadline)
    spawned = None
    if spawn:
        spawned = _start_servers(shell, file, access)
        job = job._replace(warnings=job.warnings + spawned.warnings)
        shell.changed = bool(spawned.names)
    job = job._replace(
        mesh_only=meet_only,
        boost=not no_boost,
        local=spawn,
        take_over=tuple(client_address(node) for node in lost_nodes),
        stop=stop,
        accepted_codes=accepted_codes,
    )
    open_screen = partial(_open_screen, shell, has_stop_command=stop is not None)
    # Print the result or the error only after the screen is cleared and the event loop has stopped.
    try:
        result = run_async(run_up(job, open_screen, on_exchange=shell.on_exchange, log=shell.log_file))
    except ClusterbootError as error:
        if stop:
            error.problems = tuple(_with_stop_reminder(problem) for problem in error.problems)
        return _fail(shell, error, spawned)
    started_count = len(spawned.names) if spawned else 0
    result = result._replace(started=started_count)
    status = Exit.MISSING if exit_code and result.has_drift else Exit.DONE
    _print_result(shell, result, access, status)
    return status


def _check_options(
    lost_nodes: Sized, stop_command: Sized, *, spawn: bool, dry_run: bool, rebalance: bool, meet_only: bool
) -> None:
    """Raise UsageError for options that conflict or that need another option."""
    if spawn and dry_run:
        message = "--dry-run changes nothing, so it cannot be combined with --spawn, which starts servers."
        raise usage_error(message, "use only one of them; 'clusterboot plan' needs no servers")
    if rebalance and meet_only:
        message = (
            "--rebalance moves slots, so it cannot be combined with --meet-only, which only joins nodes."
        )
        raise usage_error(message, "use only one of them")
    if lost_nodes and not rebalance:
        raise usage_error("--take-over needs --rebalance.", "add --rebalance, or omit --take-over")
    if stop_command and not rebalance:
        message = "the command after '--' stops retired servers, so it needs --rebalance."
        raise usage_error(message, "add --rebalance before '--', or omit the command")


def _check_rebalance(stop_command: Sequence[str], topology: Topology) -> None:
    """Raise UsageError if the topology has no slots to rebalance, or if the stop command cannot work."""
    from clusterboot.runner.up import check_rebalance

    check_rebalance(topology)
    if stop_command:
        _check_stop_command(stop_command, topology)


def _check_stop_command(command: Sequence[str], topology: Topology) -> None:
    from clusterboot.cli.programs import check_programs
    from clusterboot.core.safety.leaving import addressed_entries, shared_command_refusals
    from clusterboot.resize.user_command import check_placeholders, fill_placeholders

    check_placeholders(command, fields=("host", "port", "name"))
    retiring = addressed_entries(topology)
    argv_for = partial(fill_placeholders, command)
    # The program must exist even if no node is retiring. In that case, check it with the first node.
    samples = retiring or [topology.nodes[0]]
    check_programs(argv_for(node)[0] for node in samples)
    refusals = shared_command_refusals(argv_for, retiring=retiring, staying=topology.nodes)
    raise_problems(refusals)  # returns if there are none


def _new_stop_command(command: Sequence[str], access: Access) -> StopCommand:
    from clusterboot.core.up.request import StopCommand
    from clusterboot.resize.user_command import fill_placeholders, run_command

    passwords = access.passwords
    argv_for = partial(fill_placeholders, command)
    return StopCommand(
        argv=argv_for,
        shown=lambda node: mask_command(argv_for(node), passwords),
        run=run_command,
    )


def _start_servers(shell: Shell, file: Path, access: Access) -> SpawnResult:
    """Start a server for each loopback node that lacks one, and print how many were started."""
    from clusterboot.local.clusters import spawn

    topology = access.topology
    if not any(is_loopback(node.host) for node in topology.nodes):
        message = "no node in this topology has a loopback address, so there is nothing to spawn."
        raise usage_error(message, "omit --spawn and start the servers yourself")

    def check_replacements(empty_servers: Sequence[Server], restarted: Sequence[str]) -> None:
        """Raise Refused if an empty server would replace a primary that other nodes still know."""
        from clusterboot.core.observe.look import look_at
        from clusterboot.core.safety.unlisted_nodes import replacement_refusals

        endpoints = {server.name: server.endpoint for server in empty_servers}
        others = [node.name for node in topology.nodes if node.name not in endpoints]
        if not endpoints or not others:
            return
        look_at_others = partial(look_at, names=others)
        look = run_async(access.with_fleet(look_at_others, on_exchange=shell.on_exchange))
        problems = list(replacement_refusals(endpoints, look.views, restarted))
        if problems:
            raise Refused(*problems)

    if access.needs_healing:
        _heal(shell, file, access)
    passwords = {}
    for name, (_username, password) in access.credentials.items():
        if password is not None:
            passwords[name] = password
    seconds_left = access.deadline.remaining()
    result = spawn(topology, file=file, timeout=seconds_left, passwords=passwords, check=check_replacements)
    if result.certificates:
        created = join_words([str(certificate) for certificate in result.certificates])
        shell.note(words.sanitize(f"created {created}", words.MAX_MESSAGE))
    if result.names:
        with_keys = " with the saved keys" if result.keys_loaded else ""
        shell.note(f"started {count_of(len(result.names), 'local server')}{with_keys}: {result.server}")
    return result


def _heal(shell: Shell, file: Path, access: Access) -> None:
    """Undo the faults that `clusterboot fault` has applied to the cluster."""
    from clusterboot.testing.faults.fault import Fault, apply_fault

    fault = Fault("heal")
    heal = partial(apply_fault, fault, file, access.topology, access.credentials, deadline=access.deadline)
    healed = run_async(access.with_fleet(heal, on_exchange=shell.on_exchange))
    shell.warn(healed.warnings)
    shell.note("healed the cluster, because servers were down after a fault")


def _with_stop_reminder(problem: Problem) -> Problem:
    """If the hint suggests `up --rebalance`, remind the user to add the stop command again.

    Hints never repeat the stop command, because it may contain a secret.
    """
    if problem.suggests(REBALANCE):
        return problem.with_remarks("add your stop command again")
    return problem


def _open_screen(shell: Shell, *, has_stop_command: bool) -> AbstractContextManager[Reporter]:
    from clusterboot.render.deferred import deferred_reporter

    # A live screen would overwrite the lines of --verbose, and the output and prompts of a stop command.
    append_only = shell.verbose or has_stop_command

    def open_reporter(clock: Clock) -> RunReporter:
        console = render.page.console(stderr=True, no_color=not shell.color, append_only=append_only)
        return render.live.reporter(console, quiet=shell.quiet, groups=True, clock=clock)

    # Open the screen immediately if other output has to appear in order with the steps.
    if append_only:
        return open_reporter(time.monotonic)
    return deferred_reporter(open_reporter)


def _print_result(shell: Shell, result: UpResult, access: Access, status: Exit) -> None:
    # Print only the routine warnings here. All other warnings were printed when they were found.
    shell.warn(words.routine_warnings(result.warnings))
    if result.dry_run:
        shell.annotate(result.given_up)  # the warnings about redundancy that a real run would give up
    shell.add_job_summary(lambda size: render.github.job_summary(result, max_bytes=size))
    connect = _connect_hint(result, access.credentials)
    shell.show(
        document=lambda: render.json.up(result, status=status),
        text=lambda page: render.text.up(page, result, verbose=shell.verbose, connect=connect),
    )


def _connect_hint(result: UpResult, credentials: Mapping[str, Credential]) -> str | None:
    """Return how to connect to the Ready cluster, or None if the run is not interactive."""
    if result.dry_run or not result.ready:
        return None
    interactive = sys.stdout.isatty() and not os.environ.get("CI")
    if not interactive:
        return None
    serving = {row.name for row in result.nodes if row.slots}
    node = next(node for node in result.topology.nodes if node.name in serving)
    if shutil.which("redis-cli"):
        program = "redis-cli"
    elif shutil.which("valkey-cli"):
        program = "valkey-cli"
    else:
        return f"clients connect to {node.address}"
    _username, password = credentials[node.name]
    has_password = password is not None
    line = render.script.connect_command(program, node, result.topology.tls, password=has_password)
    return f"connect: {line}"


def _offering_other_ports(problem: Problem, spawned: SpawnResult) -> Problem:
    """Offer other ports if the problem's server may be unrelated, such as the machine's own Redis."""
    if problem.node not in spawned.foreign:
        return problem
    if problem.cause in Cause.CLUSTER_DISABLED | Cause.NOT_REDIS:
        hint = "choose other ports in the topology, because --spawn did not start this server. "
        return problem.with_hint(f"{hint}If it is meant to join, see '{STATUS}'")
    if problem.cause is Cause.WRONG_LOGIN:  # it may well be a node of this cluster
        return problem.with_remarks("if this server is not meant to join, choose other ports in the topology")
    return problem


def _fail(shell: Shell, error: ClusterbootError, spawned: SpawnResult | None) -> Exit:
    """Print why a run failed. The JSON and the job summary also include what the run had done so far."""
    from clusterboot.core.results import UpResult

    if spawned:
        error.problems = tuple(_offering_other_ports(problem, spawned) for problem in error.problems)
    if spawned and spawned.names:
        first, *others = error.problems
        keep_data = " --keep-data" if spawned.data_kept else ""
        remark = f"'{DOWN}{keep_data}' stops the local servers that were started"
        error.problems = (first.with_remarks(remark), *others)
    problems = error.problems
    outcome = error.partial_result
    if not isinstance(outcome, UpResult):  # there is no partial result to report
        return shell.fail("up", problems, render.json.failure("up", problems, error.warnings))
    shell.add_job_summary(lambda size: render.github.job_summary(outcome, problems, max_bytes=size))
    if not shell.json:
        for line in words.rebalance_lines(outcome):
            shell.note(line)
    return shell.fail("up", problems, render.json.up(outcome, problems))
