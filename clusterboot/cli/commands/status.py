"""`status`: report whether a cluster is Ready and, if not, why.

For a standalone server, it explains how to turn the server into a cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from clusterboot import render
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.cli import connect, process
from clusterboot.cli.connect import Access, ConnectOptions, load_access
from clusterboot.cli.node_arguments import Login, load_generated, parse_nodes, reword_for_options
from clusterboot.cli.shell import Shell
from clusterboot.core.observe.discovery import discover
from clusterboot.core.results import StandaloneResult, StatusResult
from clusterboot.core.status import status as read_status
from clusterboot.disk import records
from clusterboot.errors import Exit, Interrupted, Kind, NodeFailed, usage_error
from clusterboot.render import words
from clusterboot.topology import Auth, Topology

if TYPE_CHECKING:
    from clusterboot.wire.client import Fleet

# The default for --interval, in seconds. --watch also checks this often whether stdout's reader has gone.
WATCH_INTERVAL = 1.0
_HINTS = {
    "auth-required": "add --password-env NAME (the variable that holds the password) or --ask-pass",
    "no-password": "export the variable and give its name without '$', or use --ask-pass",
    **dict.fromkeys(
        ("connection-lost", "not-redis"),
        "check the port; if the cluster uses TLS, run 'clusterboot init --from HOST:PORT --tls' to write a "
        f"topology file for '{STATUS}'",
    ),
}


def status(
    shell: Shell,
    file: Path,
    options: ConnectOptions,
    *,
    login: Login = Login(),  # noqa: B008 - a value
    watch: bool = False,
    interval: float | None = None,
    strict: bool = False,
) -> Exit:
    """Report whether a cluster is Ready and, if not, why. With `watch`, repeat every `interval` seconds."""
    if interval is not None and not watch:
        raise usage_error("--interval needs --watch.", "add --watch, or omit --interval")
    if strict and watch:
        raise usage_error("--strict sets the exit status, but --watch never ends.", "use only one of them")
    shell.json_line = watch
    if watch:
        shell.ignore_env_default("quiet")
        if shell.quiet and not shell.json:
            raise usage_error("--watch with --quiet would show nothing.", "omit --watch or --quiet")
        options = options._replace(wait=0.0)  # --watch keeps polling anyway
    by_address = connect.is_node_address(file)
    _check_login(login, options, by_address=by_address)
    address = str(file).replace(":/", "://")  # Path keeps only one of a URL's two slashes
    access = _discover(shell, address, options, login) if by_address else load_access(file, options)
    if not isinstance(access, Access):
        shell.show(lambda: render.json.standalone(access), lambda to: render.text.standalone(to, access))
        shell.print_reasons(access.reasons)
        return Exit.NODE
    # --watch shows the warnings about the application only in JSON, so skip their queries otherwise.
    poller = _Poller(shell, access, options, for_clients=shell.json or not watch)
    if watch:
        return _watch(shell, poller.look_forever(), WATCH_INTERVAL if interval is None else interval)
    result = process.run_async(poller.look_once(access.deadline.remaining(), options.wait))
    findings = (problem for problem in result.warnings if problem.kind is not Kind.NOT_PERMITTED)
    counted = [problem for problem in findings if strict and not words.is_note(problem)]
    exit_status = Exit.MISSING if counted and result.exit is Exit.DONE else result.exit
    shell.warn(result.warnings)
    shell.show(lambda: render.json.status(result, exit_status), lambda page: render.text.status(page, result))
    shell.print_reasons(result.verdict.reasons, counted)
    if by_address and words.placeholder_was_shown():
        flags = login.flags() + (" --ask-pass" if options.ask_pass else "")
        shell.note(f"  TOPOLOGY stands for the file written by 'clusterboot init --from {file}{flags}'")
    return exit_status


class _Poller:
    """Looks at all nodes of a cluster, once or repeatedly."""

    def __init__(self, shell: Shell, access: Access, options: ConnectOptions, *, for_clients: bool) -> None:
        self._shell, self._access, self._options = shell, access, options
        recorded = records.lowered_settings(access.topology)
        self._read = partial(read_status, recorded=recorded, timed=True, for_clients=for_clients)

    async def look_once(self, seconds: float, wait: float = 0.0) -> StatusResult:
        """Connect and poll the nodes. If a signal interrupts --wait, the error says what it waited for."""
        quiet = self._shell.quiet or not wait
        with render.live.reporter(self._shell.console(stderr=True), quiet=quiet, groups=True) as report:
            try:
                async with connect.open_fleet(
                    self._access, seconds, on_exchange=self._shell.on_exchange
                ) as fleet:
                    return await self._look(fleet, seconds, wait=wait, report=report)
            except asyncio.CancelledError:
                stopped = Interrupted()
                stopped.activity = report.note
                raise stopped from None

    async def look_forever(self) -> AsyncGenerator[StatusResult, None]:
        """Yield one look after another, indefinitely."""
        if self._options.timeout is not None:
            # A `Fleet` has one deadline for everything it does, so each poll needs a new one.
            while True:
                yield await self.look_once(self._options.timeout)
        async with connect.open_fleet(self._access, None, on_exchange=self._shell.on_exchange) as fleet:
            while True:
                yield await self._look(fleet, self._options.time_limit(self._access.topology))

    async def _look(self, fleet: Fleet, seconds: float, **waiting: Any) -> StatusResult:
        result = await self._read(self._access.topology, fleet, seconds, **waiting)
        return with_local_facts(result, self._access)


def with_local_facts(result: StatusResult, access: Access) -> StatusResult:
    """Return the result with what only this machine knows: exposed passwords, and faults."""
    verdict = result.verdict._replace(reasons=access.with_heal_advice(result.verdict.reasons))
    return result._replace(verdict=verdict, warnings=(*result.warnings, *access.warnings))


def _print_json_line(result: StatusResult) -> None:
    """Print a result as one line of JSON."""
    process.write_unguarded(render.json.dumps(render.json.status(result), one_line=True) + "\n")


def _watch(shell: Shell, results: AsyncGenerator[StatusResult, None], interval: float) -> Exit:
    """Show each result until a signal arrives or stdout's reader is gone."""

    async def show_all() -> None:
        screen = nullcontext(_print_json_line) if shell.json else render.live.watch(shell.console(), interval)
        async with aclosing(results):
            with process.guard_stdout(), screen as show:
                async for result in results:
                    show(result)
                    if await _reader_leaves_within(interval):
                        return

    process.set_output_timeout(None)
    try:
        process.run_async(show_all())
    except Interrupted as stopped:
        return stopped.exit  # the normal way to stop watching
    return Exit.DONE


async def _reader_leaves_within(seconds: float) -> bool:
    """Wait for `seconds`, but return True early if stdout's reader goes away."""
    while seconds > 0:
        await asyncio.sleep(min(seconds, WATCH_INTERVAL))
        seconds -= WATCH_INTERVAL
        if process.is_reader_gone():
            return True
    return False


def _check_login(login: Login, options: ConnectOptions, *, by_address: bool) -> None:
    """Raise UsageError for options that conflict with each other or with a topology file."""
    login.check(by_address=by_address)
    if login.password_env is not None and options.ask_pass:
        raise usage_error("--ask-pass and --password-env cannot be combined.", "use only one of them")
    if login.username is not None and login.password_env is None and not options.ask_pass:
        raise usage_error("--username needs a password.", "add --password-env or --ask-pass")


def _discover(shell: Shell, source: str, options: ConnectOptions, login: Login) -> Access | StandaloneResult:
    """Discover a whole cluster from one member, or return a report if the server is not a cluster node."""
    from clusterboot.core.goal.describe import Answers, describe_cluster
    from clusterboot.core.observe.standalone_server import examine_server
    from clusterboot.topology.writer import live_cluster_yaml

    seed, *others = parse_nodes([source])
    if others:
        raise usage_error("'status' accepts only one address.", "give one node; it will find the rest")
    auth = None if login.password_env is None else Auth(password_env=login.password_env)
    seed_topology = Topology((seed._replace(auth=auth),))

    async def look(fleet: Fleet) -> Answers:
        return await discover(seed, fleet, member.deadline.remaining(), wait=options.wait)

    try:
        with reword_for_options(_HINTS):
            member = connect.read_node_access(seed_topology, login.username, options)
            answers = process.run_async(member.with_fleet(look, on_exchange=shell.on_exchange))
    except NodeFailed as error:
        if (
            error.problems[0].cause is not Cause.CLUSTER_DISABLED
            and error.problems[0].kind is not Kind.FENCED
        ):
            raise
        # A topology file without a password cannot have a username either.
        flags = login.flags() if login.password_env else ""
        examine_seed = partial(examine_server, seed_topology, login=flags, ask_pass=options.ask_pass)
        return process.run_async(member.with_fleet(examine_seed, on_exchange=shell.on_exchange))
    # Build the topology that 'init --from' would write, so that the usual topology rules apply and hints can
    # name the password variable.
    in_file = auth and auth._replace(username=login.username)
    topology = load_generated(live_cluster_yaml(describe_cluster(answers), source, in_file), source)
    credentials = dict.fromkeys((node.name for node in topology.all_nodes), member.credentials[seed.name])
    return Access(topology, credentials, member.deadline)
