"""`status`: report whether a cluster is Ready and, if not, why.

For a standalone server, it explains how to turn the server into a cluster.
"""

from __future__ import annotations

import shlex
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from clusterboot import render
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.cli import parameters, process
from clusterboot.cli.app import command, flag, option
from clusterboot.cli.connect import ConnectOptions, default_file, load_access, read_node_access
from clusterboot.cli.parameters import argument, timeout_option
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, Interrupted, Kind, NodeFailed, usage_error
from clusterboot.render import words
from clusterboot.runner.access import Access, open_fleet
from clusterboot.runner.file_or_address import is_node_address

if TYPE_CHECKING:
    from clusterboot.cli.cluster_at_address import ClusterAtAddress
    from clusterboot.cli.node_arguments import Login
    from clusterboot.core.results import StandaloneResult, StatusResult
    from clusterboot.events import Reporter
    from clusterboot.runner.status import StatusReader
    from clusterboot.wire.client import Fleet

# The default for --interval, in seconds.
WATCH_INTERVAL = 1.0
# Even with a longer interval, --watch checks this often whether stdout's reader has closed the pipe.
_PIPE_CHECK_SECONDS = 1.0
_PORT_HINT = (
    "check the port; if the cluster uses TLS, run 'clusterboot init --from HOST:PORT --tls' to write a "
    f"topology file for '{STATUS}'"
)
_HINTS = {
    "auth-required": "add --password-env NAME (the variable that holds the password) or --ask-pass; if the "
    "default user is off, also --username",
    "no-password": "export the variable and give its name without '$', or use --ask-pass",
    "connection-lost": f"{_PORT_HINT}. Also check any proxy or sidecar in front of the server",
    "not-redis": _PORT_HINT,
}


@command("clusterboot status topology.yaml", "clusterboot status 127.0.0.1:7001")
def status(
    shell: Shell,
    path: Annotated[
        Path | None,
        argument(
            "The topology file ('-' for stdin), or the address of any cluster node. Default: topology.yaml.",
            metavar="TOPOLOGY|HOST:PORT",
        ),
    ] = None,
    *,
    watch: Annotated[bool, flag("--watch", "Keep checking until you press Ctrl-C.", "-w")] = False,
    interval: Annotated[
        float | None,
        option("--interval", "With --watch: the time between checks. Default: 1.", "SECONDS", minimum=0.1),
    ] = None,
    strict: Annotated[
        bool, flag("--strict", "Exit with status 6 if the cluster is Ready but has warnings.")
    ] = False,
    check: Annotated[
        bool,
        flag("--check", "Print one line, and exit with 0 (OK), 1 (warning), 2 (critical) or 3 (unknown)."),
    ] = False,
    wait: parameters.Wait = 0.0,
    timeout: Annotated[
        float | None,
        timeout_option("Timeout for the run or, with --watch, for each check.", more=", plus --wait"),
    ] = None,
    username: parameters.Username = None,
    password_env: parameters.PasswordEnv = None,
    ask_pass: parameters.AskPass = False,
) -> int:
    """Report whether the cluster is Ready and, if not, why. Lists every reason and changes nothing."""
    from clusterboot.cli.node_arguments import Login
    from clusterboot.runner.status import StatusReader

    file = path or default_file()
    if interval is not None and not watch:
        raise usage_error("--interval needs --watch.", "add --watch, or omit --interval")
    if strict and watch:
        raise usage_error("--strict sets the exit status, but --watch never ends.", "use only one of them")
    if check and (strict or watch):
        other = "--strict" if strict else "--watch"
        raise usage_error(f"--check and {other} cannot be combined.", "use only one of them")
    shell.json_line = watch
    if watch:
        shell.ignore_env_default("quiet")
        if shell.quiet and not shell.json:
            raise usage_error("--watch with --quiet would show nothing.", "omit --watch or --quiet")
        wait = 0.0  # --watch keeps polling anyway
    options = ConnectOptions(timeout, ask_pass, wait)
    login = Login(username, password_env)
    by_address = is_node_address(file)
    _check_login(login, options, by_address=by_address)
    rediscover = None
    if by_address:
        from clusterboot.cli.cluster_at_address import ClusterAtAddress

        address = str(file).replace(":/", "://")  # Path keeps only one of a URL's two slashes
        cluster = ClusterAtAddress(address, login)
        discovered = _discover(shell, cluster, options)
        if not isinstance(discovered, Access):  # the server is not a cluster node
            return _print_standalone(shell, discovered)
        access = discovered
        rediscover = cluster.topology
        wait = max(0.0, wait - access.deadline.elapsed)  # discovering has used a part of it
    else:
        access = load_access(file, options)
    # `for_clients` adds checks for problems that only applications notice. Skip these checks for the text
    # output of --watch, which does not show their warnings.
    shows_client_warnings = shell.json or not watch
    reader = StatusReader(
        access,
        for_clients=shows_client_warnings,
        watching=watch,
        rediscover=rediscover,
        on_exchange=shell.on_exchange,
    )
    if watch:
        results = _look_forever(shell, reader, options)
        return _watch(shell, results, interval or WATCH_INTERVAL)
    seconds = access.deadline.remaining()
    result = process.run_async(_look_once(shell, reader, seconds=seconds, wait=wait))
    if check:
        return shell.show_check(lambda: render.json.status(result), result.health)
    exit_status = _print_result(shell, result, strict=strict)
    if by_address and words.placeholder_was_shown():
        _explain_placeholder(shell, file, login, ask_pass=ask_pass)
    return exit_status


def _explain_placeholder(shell: Shell, address: Path, login: Login, *, ask_pass: bool) -> None:
    """Say what TOPOLOGY means in the hints, because the user gave an address and may have no file."""
    flags = login.flags()
    if ask_pass:
        flags += " --ask-pass"
    init_line = f"clusterboot init --from {shlex.quote(str(address))}{flags}"
    shell.note(f"  TOPOLOGY stands for the file written by '{init_line}'")


def _print_standalone(shell: Shell, result: StandaloneResult) -> int:
    if shell.check:
        return shell.fail_check(result.reasons)
    shell.show(
        document=lambda: render.json.standalone(result),
        text=lambda page: render.text.standalone(page, result),
    )
    shell.print_reasons(result.reasons)
    return Exit.NODE


def _print_result(shell: Shell, result: StatusResult, *, strict: bool) -> Exit:
    """Print the result of one look, and return the exit status.

    With `strict`, warnings make the command fail even if the cluster is Ready.
    """
    from clusterboot.core.diagnosis.health import faults_among

    counted_warnings = faults_among(result.warnings) if strict else []
    exit_status = result.exit
    if counted_warnings and exit_status is Exit.DONE:
        exit_status = Exit.MISSING
    shell.warn(result.warnings)
    shell.show(
        document=lambda: render.json.status(result, exit_status),
        text=lambda page: render.text.status(page, result),
    )
    shell.print_reasons(result.verdict.reasons, warnings=counted_warnings)
    return exit_status


async def _look_once(shell: Shell, reader: StatusReader, seconds: float, wait: float = 0.0) -> StatusResult:
    with _progress_of_wait(shell, wait) as report:
        return await reader.connect_and_look(seconds, wait, report)


@contextmanager
def _progress_of_wait(shell: Shell, wait: float) -> Iterator[Reporter]:
    """Yield a reporter. If a signal interrupts the block, the error says what was still awaited."""
    import asyncio

    quiet = shell.quiet or shell.check or wait == 0  # only a wait has progress to show
    with render.live.reporter(shell.console(stderr=True), quiet=quiet, groups=True) as report:
        try:
            yield report
        except asyncio.CancelledError:
            stopped = Interrupted()
            stopped.activity = report.note
            raise stopped from None


async def _look_forever(
    shell: Shell, reader: StatusReader, options: ConnectOptions
) -> AsyncGenerator[StatusResult, None]:
    """Yield one look after another, indefinitely."""
    if options.timeout is not None:
        # Open a new `Fleet` for each look, because a `Fleet` has one deadline for everything that it does.
        while True:
            yield await _look_once(shell, reader, options.timeout)
    else:
        seconds_per_look = options.limits.seconds_for(reader.access.topology)
        async with open_fleet(reader.access, seconds=None, on_exchange=shell.on_exchange) as fleet:
            while True:
                yield await reader.look(fleet, seconds_per_look)


def _print_json_line(result: StatusResult) -> None:
    """Print a result as one line of JSON."""
    process.write_unguarded(render.json.dumps(render.json.status(result), one_line=True) + "\n")


def _watch(shell: Shell, results: AsyncGenerator[StatusResult, None], interval: float) -> Exit:
    """Show each result until a signal arrives or stdout's reader is gone."""

    async def show_all() -> None:
        # Entering either context gives the function that shows one result.
        screen = nullcontext(_print_json_line) if shell.json else render.live.watch(shell.console(), interval)
        async with aclosing(results):
            with process.guard_stdout(), screen as show:
                async for result in results:
                    show(result)
                    stdout_is_closed = await _stdout_closes_within(interval)
                    if stdout_is_closed:
                        return

    process.set_output_timeout(None)
    try:
        process.run_async(show_all())
    except Interrupted as stopped:
        return stopped.exit  # the normal way to stop watching
    return Exit.DONE


async def _stdout_closes_within(seconds: float) -> bool:
    """Wait for `seconds`, but return True early if stdout's reader goes away."""
    import asyncio

    while seconds > 0:
        pause = min(seconds, _PIPE_CHECK_SECONDS)
        await asyncio.sleep(pause)
        seconds -= pause
        if process.is_reader_gone():
            return True
    return False


def _check_login(login: Login, options: ConnectOptions, *, by_address: bool) -> None:
    """Raise UsageError for options that conflict with each other or with a topology file."""
    login.check(by_address=by_address)
    if login.password_env is not None and options.ask_pass:
        raise usage_error("--ask-pass and --password-env cannot be combined.", "use only one of them")
    has_password = login.password_env is not None or options.ask_pass
    if login.username is not None and not has_password:
        raise usage_error("--username needs a password.", "add --password-env or --ask-pass")


def _discover(shell: Shell, cluster: ClusterAtAddress, options: ConnectOptions) -> Access | StandaloneResult:
    """Discover a whole cluster from one member, or return a report if the server is not a cluster node."""
    from clusterboot.cli.node_arguments import reword_for_options
    from clusterboot.core.observe.standalone_server import examine_server
    from clusterboot.topology import Topology

    login = cluster.login
    seed_topology = Topology(nodes=(cluster.seed,))

    async def find_members(access: Access, fleet: Fleet) -> Topology:
        with _progress_of_wait(shell, options.wait) as report:
            return await cluster.topology(fleet, access.deadline.remaining(), options.wait, report)

    try:
        with reword_for_options(_HINTS):
            seed_access = read_node_access(seed_topology, login.username, options)
            from_seed = partial(find_members, seed_access)
            topology = process.run_async(seed_access.with_fleet(from_seed, on_exchange=shell.on_exchange))
    except NodeFailed as error:  # `read_node_access` contacts no node, so `seed_access` is already set
        problem = error.problems[0]
        # If `migrate` has fenced a standalone server, the problem names the fence instead.
        is_standalone = problem.cause is Cause.CLUSTER_DISABLED or problem.kind is Kind.FENCED
        if not is_standalone:
            raise
        # Pass on the login options only with --password-env, because a topology file cannot have a username
        # whose password comes from --ask-pass.
        login_flags = login.flags() if login.password_env else ""
        examine_seed = partial(examine_server, seed_topology, login=login_flags, ask_pass=options.ask_pass)
        return process.run_async(seed_access.with_fleet(examine_seed, on_exchange=shell.on_exchange))
    # The seed's login is the only one known, so use it for every node.
    credentials = {node.name: seed_access.credentials[cluster.seed.name] for node in topology.all_nodes}
    return Access(topology, credentials, seed_access.deadline)
